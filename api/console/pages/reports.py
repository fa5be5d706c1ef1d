"""Console pages for comparing runs and downloading reports."""

from typing import Final
from uuid import UUID

from fastapi import Response

from api.console.components import (
    Column,
    Filters,
    Link,
    Notice,
    Pager,
    Severity,
    Stat,
    Stats,
    Status,
    Table,
    View,
    run_tabs,
)
from api.console.formatting import humanize, plural, with_query
from api.console.forms import Field, Form, parse
from api.console.routing import Context, action, page
from api.inventory.schemas import FindingFilters
from api.reports import routes as rest
from api.reports.schemas import DIFF_PAGE_SIZE, DiffQuery, ReportQuery
from api.runs.routes import get_run
from runlane.inventory.findings.lifecycle import DISMISSED_STATUSES, OPEN_STATUSES
from runlane.inventory.history import ChangeType
from runlane.inventory.lists.finding_groups import count_findings
from runlane.reports.formats import ReportFormat
from runlane.workspaces.api_keys import Permission

_PAGE_SIZE: Final = 50
_COLLECTIONS: Final = {"host": "/inventory/hosts", "service": "/inventory/services", "finding": "/findings"}
CHANGE_COLUMNS: Final = (
    Column("Change", lambda change: Status(change.change), "s"),
    Column("Kind", lambda change: humanize(change.kind), "xs"),
    Column("Location", lambda change: Link(change.location, f"{_COLLECTIONS[change.kind]}/{change.id}")),
    Column("Severity", lambda change: change.severity and Severity(change.severity), "xs"),
    Column("Details", lambda change: [text for text in (change.name, change.detail) if text]),
)


class ReportForm(ReportQuery):
    with_dismissed: bool = False


@page("/runs/{run_id:uuid}/changes", Permission.INVENTORY_READ)
async def show_changes(context: Context, run_id: UUID) -> View:
    query = context.query(DiffQuery)
    run = await get_run(context.access, context.resources, run_id)
    limit = DIFF_PAGE_SIZE if context.is_export else _PAGE_SIZE
    diff = await rest.diff_run(context.access, run_id, query.model_copy(update={"limit": limit}))
    stats = [
        Stat(
            Status(name),
            diff.totals[name],
            with_query(f"/runs/{run_id}/changes", change=name, kind=query.kind, base=query.base),
        )
        for name in ChangeType
    ]
    compared = [
        Link("Compared with an earlier run", f"/runs/{diff.previous_run_id}"),
        "counting only what was checked again.",
    ]
    blocks = [
        Notice(compared if diff.previous_run_id else "This is the first run of these targets."),
        Stats(stats),
        Filters(DiffQuery, ["change", "kind", "base"], {"base": "Compare with run ID"}),
        Table(diff.changes, CHANGE_COLUMNS, empty="Nothing has changed.", wrap=True),
        Pager(diff.next),
    ]
    # A comparison reads all of the run's observations, which is too costly to repeat on every event.
    return View(
        run.name,
        blocks,
        badges=[Status(run.status)],
        actions=[f"/report?run={run_id}"],
        tabs=run_tabs(run_id),
        is_live=False,
    )


@action("/report", Permission.INVENTORY_READ, "Download report")
async def download_report(context: Context) -> Form:
    given = {name: values for name in FindingFilters.model_fields if (values := context.values.get(name))}
    scope = [
        f"this {name.removesuffix('_id')}"
        if name in ("run", "target", "host_id", "service")
        else f"{name} {', '.join(values)}"
        for name, values in given.items()
    ]
    is_narrowed = bool(given.keys() & {"run", "status"})
    filters = parse(FindingFilters, given if is_narrowed else given | {"status": OPEN_STATUSES})

    async def submit(body: ReportForm) -> Response:
        is_open_only = not (is_narrowed or body.with_dismissed)
        query = body.model_copy(update={"status": list(OPEN_STATUSES)}) if is_open_only else body
        return await rest.download_report(context.access, context.resources, query)

    formats = Field("format", help="", choices={name: name.upper() for name in ReportFormat}, default="html")
    days = Field("days", "Days of progress", "", kind="hidden" if "run" in given else "")
    fields = [formats, days, *(Field(name, kind="hidden") for name in given)]
    text = f"The report covers {'; '.join(scope) or 'the whole workspace'}."
    if "run" in given:  # Its report has what the run saw, whatever has become of it.
        return Form(text, submit, model=ReportForm, fields=fields)
    access = context.access
    counts = await count_findings(access.conn, access.workspace_id, filters.resolve(access.principal))
    text += f" It has {plural(counts.total, 'finding' if is_narrowed else 'open finding')}"
    text += f", and lists {counts.possible:,} possible ones that no total counts." if counts.possible else "."
    if {"any", "resolved", "closed"}.intersection(filters.status):
        text += " SARIF leaves out resolved and closed findings."
    dismissed = sum(counts.status.get(status, 0) for status in DISMISSED_STATUSES)
    if dismissed and not is_narrowed:
        fields.append(Field("with_dismissed", f"Add accepted risks and false positives ({dismissed:,})"))
    return Form(text, submit, model=ReportForm, fields=fields)
