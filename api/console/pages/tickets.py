"""A finding's tickets, and the form that creates or links one."""

from typing import Final
from uuid import UUID

from api.console.components import ExternalLink, Lines, Toned
from api.console.forms import Done, Field, Form
from api.console.routing import Context, action
from api.inventory import routes as rest
from api.inventory.schemas import TicketRequest
from runlane.alerts.integrations.tickets import FindingTicket, TicketState, list_offered_trackers
from runlane.inventory.lists.queries import get_finding
from runlane.workspaces.api_keys import Permission

_STATES: Final = {
    TicketState.REQUESTED: "Not created yet",
    TicketState.OPEN: "Open",
    TicketState.CLOSED: "Closed",
    TicketState.MISSING: "Deleted or moved",
}


def describe_ticket(ticket: FindingTicket, *, is_brief: bool = False) -> Lines:
    key = f"#{ticket.key}" if (ticket.key or "").isdecimal() else ticket.key or ""
    link = ticket.url and ExternalLink(ticket.url, key if is_brief else f"{ticket.integration} {key}")
    state = _STATES[ticket.state]
    if ticket.error:
        state = "Not in sync" if is_brief else f"{state}. {ticket.error}"
    is_faulty = ticket.error or ticket.state is TicketState.MISSING
    return Lines(link or ticket.integration, Toned(state, "warn") if is_faulty else state)


@action("/findings/{finding_id:uuid}/ticket", Permission.INVENTORY_WRITE, "Create or link ticket")
async def request_ticket(context: Context, finding_id: UUID) -> Form:
    access = context.access
    await get_finding(access.conn, access.workspace_id, finding_id)
    names = [each.name for each in await list_offered_trackers(access.conn, access.workspace_id, finding_id)]

    async def submit(body: TicketRequest) -> Done:
        ticket = await rest.request_ticket(access, finding_id, body)
        return Done(f"Queued for {ticket.integration}.", f"/findings/{finding_id}")

    fields = [
        Field("link", "Existing ticket", "Its URL, number or key. Leave this empty to create a ticket.")
    ]
    if names:
        choices = {name: name for name in names}
        fields.insert(
            0, Field("integration", "Tracker", "", choices=choices, default=names[0], is_required=True)
        )
    text = "Closing the ticket starts a retest, and a failed retest reopens it."
    return Form(text, submit, model=TicketRequest, fields=fields)
