"""Console forms that triage selected findings, or all that match the list's filters."""

from dataclasses import replace
from datetime import date
from typing import Final, get_args
from urllib.parse import parse_qs
from uuid import UUID

from api.console.components import SEVERITIES, Table
from api.console.formatting import humanize, plural
from api.console.forms import IDS, REASON, Done, Field, Form, get_selection, parse, report_bulk, validate
from api.console.pages.findings import FINDING_COLUMNS
from api.console.routing import Context, action
from api.inventory import routes as rest
from api.inventory.schemas import BulkTriageRequest, FindingFilters, FindingQuery
from api.schemas import RequestModel
from runlane.core.errors import Conflict
from runlane.inventory.findings.lifecycle import FindingStatus
from runlane.inventory.findings.triage import ManualStatus
from runlane.inventory.lists.queries import Finding
from runlane.workspaces.api_keys import Permission
from runlane.workspaces.members import list_member_names

_MAX_PREVIEWED: Final = 3
_CLEAR: Final = "none"
_DECISION: Final = (
    Field(
        "status",
        help="Resolved reports a fix and starts a retest, which decides.",
        choices={each: humanize(each) for each in get_args(ManualStatus)},
    ),
    Field("accepted_until", "Accept until", "An accepted risk reopens after this day.", kind="date"),
    Field(
        "severity_override",
        "Severity",
        choices={**{name: humanize(name) for name in SEVERITIES}, _CLEAR: "As reported"},
    ),
)
_REASON: Final = Field("reason", help="Required for a status or severity, and to move a due date.")
_COMMENT: Final = Field("comment", help="Write @name to notify a member.", kind="textarea")


class TriageForm(RequestModel):
    ids: tuple[UUID, ...] = ()
    matching: str = ""
    """The list's query string."""
    shown: int | None = None
    status: ManualStatus | None = None
    accepted_until: date | None = None
    severity_override: str | None = None
    reason: str | None = None
    assignee: str | None = None
    due_on: date | None = None
    remove_due_date: bool = False
    comment: str | None = None

    def to_request(self, **selection: object) -> BulkTriageRequest:
        changes = self.model_dump(include=set(BulkTriageRequest.model_fields), exclude_none=True)
        changes |= {name: None for name in ("assignee", "severity_override") if changes.get(name) == _CLEAR}
        if self.remove_due_date:
            changes.setdefault("due_on", None)
        if self.accepted_until:
            changes.setdefault("status", FindingStatus.ACCEPTED)
        return validate(BulkTriageRequest, changes | selection)


@action("/findings/triage", Permission.INVENTORY_WRITE, "Triage", "primary")
async def triage_findings(context: Context) -> Form:
    return await _selection_form(
        context, "Set the status or severity of", *_DECISION, replace(REASON, is_required=True)
    )


@action("/findings/assign", Permission.INVENTORY_WRITE, "Assign")
async def assign_findings(context: Context) -> Form:
    return await _selection_form(
        context, "Set the assignee or due date of", *await _owner_fields(context), _REASON
    )


@action("/findings/comment", Permission.INVENTORY_WRITE, "Comment")
async def comment_on_findings(context: Context) -> Form:
    return await _selection_form(context, "Add to the timeline of", replace(_COMMENT, is_required=True))


@action("/findings/triage-all", Permission.INVENTORY_WRITE, "Triage all matches")
async def triage_matches(context: Context) -> Form:
    access, values = context.access, parse_qs(context.values.get("matching", [""])[0].removeprefix("?"))
    access.principal.require(Permission.INVENTORY_READ)
    filters = parse(FindingFilters, values)
    counts = await rest.count_findings(access, filters)
    total = counts.total + counts.possible
    first = await rest.list_findings(access, parse(FindingQuery, values | {"limit": [str(_MAX_PREVIEWED)]}))

    async def submit(body: TriageForm) -> Done:
        if total > (body.shown or 0):  # Nobody should dismiss a finding that they have not seen.
            context.values = {**context.values, "shown": [str(total)]}
            raise Conflict(
                f"More findings match now: {total:,}. Check them and submit again.",
                code="finding.more_matches",
            )
        result = await rest.triage_findings(access, body.to_request(filter=filters))
        return report_bulk("Updated", result.changed, total, "finding", "changed")

    hidden = [Field("matching", kind="hidden"), Field("shown", kind="hidden", default=total)]
    return Form(
        f"Change {plural(total, 'finding')}, on all pages. Fields left empty are kept.",
        submit,
        model=TriageForm,
        fields=[*hidden, *_DECISION, _REASON, *await _owner_fields(context), _COMMENT],
        count=total,
        preview=_preview(first.items, total),
    )


async def _selection_form(context: Context, verb: str, *fields: Field) -> Form:
    ids = get_selection(context.values)
    findings: list[Finding] = [await rest.get_finding(context.access, each) for each in ids[:_MAX_PREVIEWED]]

    async def submit(body: TriageForm) -> Done:
        result = await rest.triage_findings(context.access, body.to_request(findings=ids))
        return report_bulk("Updated", result.changed, len(ids), "finding", "changed")

    preview = _preview(findings, len(ids)) if context.can(Permission.INVENTORY_READ) else None
    return Form(
        f"{verb} {plural(len(ids), 'finding')}.",
        submit,
        model=TriageForm,
        fields=[IDS, *fields],
        preview=preview,
    )


async def _owner_fields(context: Context) -> list[Field]:
    members = await list_member_names(context.access.conn, context.access.workspace_id)
    choices = {**{name: name for name in members}, _CLEAR: "Nobody"}
    return [
        Field("assignee", choices=choices),
        Field("due_on", "Due date", kind="date"),
        Field("remove_due_date"),
    ]


def _preview(findings: list[Finding], total: int) -> Table:
    columns = [replace(column, sort=None) for column in FINDING_COLUMNS[:2]]
    return Table(findings, columns, title=f"First {len(findings)}" if total > len(findings) else "")
