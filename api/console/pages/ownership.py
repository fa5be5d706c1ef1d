"""Console pages and sections for the projects, origins, tags and notes of hosts, and for related domains."""

from typing import Final
from uuid import UUID

from api.console.components import Block, Chips, Column, Facts, Filters, Lines, Link, Pager, Table, Text, View
from api.console.formatting import plural, with_query
from api.console.forms import IDS, REASON, Done, Field, Form, Selection, get_selection, validate
from api.console.routing import Context, action, page
from api.ownership import routes as rest
from api.ownership.schemas import AnnotateHostRequest, DecideDomainsRequest, RelatedDomainQuery
from runlane.inventory.annotations import get_annotations
from runlane.inventory.lists.queries import Host
from runlane.inventory.projects.service import Project
from runlane.inventory.related_domains import RelatedStatus, get_related_domains
from runlane.workspaces.api_keys import Permission

_ACCEPT: Final = "/related-domains/accept"
_REJECT: Final = "/related-domains/reject"
_DOMAIN_COLUMNS: Final = (
    Column("Domain", "value", "m", sort="value"),
    Column("Evidence", lambda row: Lines(row.evidence, row.warning and f"Probably not yours. {row.warning}")),
)


def describe_projects(projects: list[Project]) -> dict[str, object]:
    """Return the cells for `Facts`. `projects` is sorted oldest first, and the first owner is in charge."""
    links = [Link(each.name, f"/projects/{each.id}") for each in projects]
    owner = next((each.owner for each in projects if each.owner), "Nobody" if projects else None)
    return {"Project": links or Link("None (unowned)", "/projects"), "Project owner": owner}


async def describe_ownership(context: Context, host: Host) -> list[Block | None]:
    """Return the sections of a host's page for its tags, note and origins."""
    columns = [
        Column(
            "Origin", lambda row: Lines(row.description, row.withdrawn_at and ["Withdrawn", row.withdrawn_at])
        ),
        Column("First seen", "first_seen", "m"),
        Column("Last seen", "last_seen", "m"),
    ]
    # An origin can be another project's host.
    origins = (
        []
        if context.access.principal.is_limited
        else (await rest.list_host_origins(context.access, host.id)).items
    )
    tags = Chips([Link(tag, with_query("/inventory", tag=tag)) for tag in host.tags])
    return [
        Facts({"Tags": tags}, "Tags") if host.tags else None,
        Text("Note", host.note, is_prose=True),
        Table(origins, columns, title="How it was found", has_export=False, wrap=True),
    ]


@action("/inventory/hosts/{host_id:uuid}/edit", Permission.TARGETS_WRITE, "Edit tags and note")
async def annotate_host(context: Context, host_id: UUID) -> Form:
    host = await get_annotations(context.access.conn, context.access.workspace_id, host_id)

    async def submit(body: AnnotateHostRequest) -> None:
        # A form omits a field that was emptied.
        request = AnnotateHostRequest(tags=body.tags or [], note=body.note or "")
        await rest.annotate_host(context.access, host_id, request)

    fields = [
        Field("tags", "Tags", "Separated by commas.", default=host.tags),
        Field("note", "Note", "Such as its owner or purpose.", kind="textarea", default=host.note),
    ]
    text = f"Runs, alerts, policies and projects can select {host.value} by its tags."
    return Form(text, submit, "Host saved.", model=AnnotateHostRequest, fields=fields)


@page("/related-domains", Permission.INVENTORY_READ, "Related domains")
async def list_related_domains(context: Context) -> View:
    query = context.query(RelatedDomainQuery)
    found = await rest.list_related_domains(context.access, query)
    bulk = {RelatedStatus.PENDING: [_ACCEPT, _REJECT], RelatedStatus.REJECTED: [_ACCEPT]}
    decided = Column("Decided", lambda row: Lines(row.decided_by, row.decided_at), "s")
    table = Table(
        found.items,
        [
            *_DOMAIN_COLUMNS,
            Column("First seen", "first_seen", "xs", sort="created_at"),
            Column("Last seen", "last_seen", "xs") if query.status is RelatedStatus.PENDING else decided,
        ],
        empty=f"No {query.status} domains. Scans find them in certificates and redirects.",
        bulk=bulk.get(query.status, []),
        wrap=True,
    )
    return View("Related domains", [Filters(RelatedDomainQuery, ["status"]), table, Pager(found.next)])


@action(_ACCEPT, Permission.TARGETS_WRITE, "Accept", "primary")
async def accept_domains(context: Context) -> Form:
    return await _confirm(context, is_accepted=True)


@action(_REJECT, Permission.TARGETS_WRITE, "Reject")
async def reject_domains(context: Context) -> Form:
    return await _confirm(context, is_accepted=False)


async def _confirm(context: Context, *, is_accepted: bool) -> Form:
    ids = list(map(str, get_selection(context.values)))
    domains = await get_related_domains(context.access.conn, context.access.workspace_id, ids)
    count = plural(len(domains), "domain")

    async def submit(body: Selection) -> Done:
        decide = rest.accept_related_domains if is_accepted else rest.reject_related_domains
        await decide(context.access, validate(DecideDomainsRequest, {"domains": ids, "reason": body.reason}))
        return Done(f"{'Accepted' if is_accepted else 'Rejected'} {count}.", "/related-domains")

    text = (
        f"Add {count} as targets? Accept only domains that you may scan."
        if is_accepted
        else f"Reject {count}? A rejected domain is never suggested again."
    )
    preview = Table(domains, _DOMAIN_COLUMNS, has_export=False, wrap=True)
    return Form(text, submit, model=Selection, fields=[IDS, REASON], preview=preview)
