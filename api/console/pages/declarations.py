"""The console page on which owners say which ports and sites are meant to be public."""

from typing import Final
from uuid import UUID

from api.console.components import Chips, Column, Filters, Lines, Link, Notice, Pager, Status, Table, View
from api.console.formatting import plural
from api.console.forms import IDS, REASON, Done, Field, Form, get_selection, scope_fields, validate
from api.console.pages.policies import load_network_field, load_networks
from api.console.routing import Context, action, page
from api.declarations import routes as rest
from api.declarations.schemas import Declaration, DeclarationOptions, NewDeclaration, PortDecisions
from api.inventory.schemas import EntryQuery
from api.schemas import SCOPE_PARAMS, ReasonRequest, ScopeParams
from runlane.core.hosts import format_endpoint
from runlane.db.crud import require_found
from runlane.inventory.intents import Decision
from runlane.registry.policies.declarations import Choice
from runlane.scanning.tools.intent import Access
from runlane.workspaces.api_keys import Permission

PATH: Final = "/exposure"
_ACCESS: Final[dict[str | None, str]] = {
    Access.OPEN: "Opens without a login",
    Access.LOGIN: "Asks for a login",
    Access.UNKNOWN: "Cannot tell",
}
_DECISIONS: Final[dict[Decision | None, str]] = {
    Decision.PUBLIC: "Accepted as a public site",
    Decision.OPEN: "Accepted as an open port",
    Decision.LOGIN: "Private: must ask for a login",
    Decision.CLOSED: "Private: must be closed",
}
_PORT_COLUMNS: Final = (
    Column("Standing", lambda row: Status(row.standing), "s"),
    Column("Port", lambda row: Link(format_endpoint(row.host, row.port), f"/inventory/services/{row.id}")),
    Column("Service", lambda row: Lines(row.service, row.title)),
    Column("Site", lambda row: _ACCESS.get(row.access), "s"),
    Column("Decision", lambda row: _DECISIONS.get(row.decision), "s"),
)
_CHOICES: Final = {
    Choice.INTENDED: (
        "Accept",
        "Accept {} as intended. A site that opens without a login may stay so, and its finding ends.",
    ),
    Choice.PRIVATE: (
        "Mark private",
        "Mark {} as private. A site must then ask for a login. Any other port must be closed, and so must a "
        "site whose login a scan cannot see.",
    ),
    Choice.UNDECIDED: ("Undo decision", "Leave {} to the declarations again."),
}


class DeclarationForm(DeclarationOptions, ScopeParams):
    pass


class DecisionForm(ReasonRequest):
    ids: list[UUID]


@page(PATH, Permission.RUNS_READ, "Exposure")
async def show_exposure(context: Context) -> View:
    declared = (await rest.list_declarations(context.access)).items
    networks = await load_networks(context) if context.can(Permission.TARGETS_READ) else {}

    def describe_hosts(row: Declaration) -> str:
        network = networks.get(str(row.network_id), row.network_id)
        return f"{row.scope} in the network {network}" if network else str(row.scope)

    declarations = Table(
        declared,
        [
            Column("Applies to", describe_hosts),
            Column("Ports that may be open", lambda row: (row.ports or "any").replace(",", ", ")),
            Column("Login", lambda row: "Required" if row.requires_login else "Optional"),
            Column("Public paths", lambda row: Chips(row.public_paths), "s"),
            Column("Saved by", "created_by", "s"),
        ],
        title="Declarations",
        note="A scan reports each departure from them as a finding. A host must satisfy all that cover it.",
        empty="Nothing is declared, so scans cannot know what should be private.",
        buttons=[f"{PATH}/declarations/new"],
        actions=lambda row: [f"{PATH}/declarations/{row.id}/{verb}" for verb in ("edit", "delete")],
        wrap=True,
        has_export=False,
    )
    if not context.can(Permission.INVENTORY_READ):
        return View("Exposure", [declarations])
    found = await rest.list_open_ports(context.access, context.query(EntryQuery))
    ports = Table(
        found.items,
        _PORT_COLUMNS,
        title="Open ports",
        note="Select ports to accept them or mark them private. That overrides the declarations for them.",
        empty="No open port was found.",
        bulk=[f"{PATH}/{choice}" for choice in _CHOICES],
    )
    filters = Filters(EntryQuery, ["search", "access", "project", "tag", "port"])
    return View("Exposure", [declarations, filters, ports, Pager(found.next)])


@action(f"{PATH}/declarations/new", Permission.POLICIES_WRITE, "Declare")
async def create_declaration(context: Context) -> Form:
    network = await load_network_field(context, "Cover only this network.")
    text = "Say what the selected hosts, or all hosts, may expose. It replaces one for the same selection."
    fields = [*scope_fields(), *_rule_fields(), network, REASON]

    async def submit(body: DeclarationForm) -> View:
        return await _save(context, body.model_dump(exclude=set(SCOPE_PARAMS)) | {"scope": body.scope})

    return Form(text, submit, model=DeclarationForm, fields=fields)


@action(f"{PATH}/declarations/{{declaration_id:uuid}}/edit", Permission.POLICIES_WRITE, "Edit")
async def edit_declaration(context: Context, declaration_id: UUID) -> Form:
    row = await _get(context, declaration_id)
    kept = {"scope": row.scope, "network": row.network_id and str(row.network_id)}
    return Form(
        f"Change what {row.scope} may expose. Findings that this allows end, but not as fixed.",
        lambda body: _save(context, body.model_dump() | kept),
        model=DeclarationOptions,
        fields=[*_rule_fields(row), REASON],
        button="Save",
    )


@action(f"{PATH}/declarations/{{declaration_id:uuid}}/delete", Permission.POLICIES_WRITE, "Remove", "danger")
async def delete_declaration(context: Context, declaration_id: UUID) -> Form:
    row = await _get(context, declaration_id)
    return Form(
        f"Remove the declaration for {row.scope}? Its findings end, but not as fixed.",
        lambda body: rest.delete_declaration(context.access, declaration_id, body.reason),
        "Declaration removed.",
    )


async def _decide(choice: Choice, context: Context) -> Form:
    ids = get_selection(context.values)

    async def submit(body: DecisionForm) -> Done:
        request = validate(PortDecisions, {"services": ids, "choice": choice, "reason": body.reason})
        await rest.decide_ports(context.access, request)
        return Done(f"Saved the decision for {plural(len(ids), 'port')}.")

    text = _CHOICES[choice][1].format(plural(len(ids), "port"))
    return Form(text, submit, model=DecisionForm, fields=[IDS, REASON])


@action(f"{PATH}/{Choice.INTENDED}", Permission.POLICIES_WRITE, _CHOICES[Choice.INTENDED][0])
async def accept_ports(context: Context) -> Form:
    return await _decide(Choice.INTENDED, context)


@action(f"{PATH}/{Choice.PRIVATE}", Permission.POLICIES_WRITE, _CHOICES[Choice.PRIVATE][0])
async def mark_ports_private(context: Context) -> Form:
    return await _decide(Choice.PRIVATE, context)


@action(f"{PATH}/{Choice.UNDECIDED}", Permission.POLICIES_WRITE, _CHOICES[Choice.UNDECIDED][0])
async def undo_port_decisions(context: Context) -> Form:
    return await _decide(Choice.UNDECIDED, context)


def _rule_fields(row: Declaration | None = None) -> list[Field]:
    paths = "One per line, such as /docs. Each covers what is below it, but / is only the front page."
    return [
        Field(
            "ports",
            "Ports that may be open",
            "Such as 80,443, or none. Empty for any.",
            default=row and row.ports,
        ),
        Field("requires_login", "Its sites must ask for a login", "", default=row and row.requires_login),
        Field(
            "public_paths",
            "Paths that need no login",
            paths,
            kind="textarea",
            default=row and row.public_paths,
        ),
    ]


async def _get(context: Context, declaration_id: UUID) -> Declaration:
    rows = {row.id: row for row in (await rest.list_declarations(context.access)).items}
    return require_found(rows.get(declaration_id), "declaration", declaration_id)


async def _save(context: Context, values: dict[str, object]) -> View:
    saved = await rest.set_declaration(context.access, validate(NewDeclaration, values))
    text = f"The inventory shows {plural(saved.violation_count, 'violation')}."
    if saved.violation_count:
        text += " Each becomes a finding when a scan confirms it."
    if saved.findings_ended:
        text += f" The change has ended {plural(saved.findings_ended, 'finding')}."
    title = "Violations" if len(saved.violations) == saved.violation_count else "First violations"
    table = Table(saved.violations, _PORT_COLUMNS[:-1], title=title, has_export=False)
    return View("Declaration saved", [Notice(text), table, Notice(Link("Back to exposure", PATH))])
