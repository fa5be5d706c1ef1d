"""A finding's tickets, and the form that creates or links one."""

from collections.abc import Sequence
from typing import Final
from uuid import UUID

from api.console.components import ExternalLink, Lines, Notice
from api.console.forms import Done, Field, Form
from api.console.routing import Context, action
from api.inventory import routes as rest
from api.inventory.schemas import TicketRequest
from runlane.alerts.integrations.tickets import FindingTicket, TicketState, list_offered_trackers
from runlane.inventory.queries import get_finding
from runlane.workspaces.api_keys import Permission

_STATES: Final = {
    TicketState.REQUESTED: "has not been created yet",
    TicketState.OPEN: "is open",
    TicketState.CLOSED: "is closed",
    TicketState.MISSING: "was deleted or moved",
}


def ticket_notices(tickets: Sequence[FindingTicket]) -> list[Notice]:
    return [
        Notice(
            Lines(
                f"The ticket in {each.integration} {_STATES[each.state]}. {each.error or ''}".strip(),
                each.url and ExternalLink(each.url),
            ),
            "warn" if each.error or each.state is TicketState.MISSING else "idle",
        )
        for each in tickets
    ]


async def ticket_actions(context: Context, finding_id: UUID) -> list[str]:
    trackers = await list_offered_trackers(context.access.conn, context.access.workspace_id, finding_id)
    return [f"/findings/{finding_id}/ticket"] if trackers else []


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
