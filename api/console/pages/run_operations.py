"""Console actions that cancel or rerun many runs, and the page that follows such an operation."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Final
from uuid import UUID

from api.console.components import Column, Facts, Lines, Link, Notice, Pager, Pairs, Status, Table, View
from api.console.filters import confirm_matches, get_filters
from api.console.formatting import elapsed, plural
from api.console.forms import IDS, REASON, Done, Field, Form, Selection, get_selection, parse
from api.console.pages.failures import preview_failures
from api.console.routing import Context, action, page
from api.dependencies import PageQuery
from api.run_operations import routes as rest
from api.runs.schemas import RunFilters
from api.schemas import ReasonRequest
from runlane.db.pagination import PageRequest
from runlane.registry.bulk import run_operations, run_plans
from runlane.registry.bulk.run_operations import RunAction, RunOperation, SkippedRun
from runlane.registry.bulk.run_plans import PlannedRuns, RunOperationPlan
from runlane.registry.inspection.listing import list_runs
from runlane.registry.inspection.queries import RunFilter
from runlane.workspaces.api_keys import Permission

_MAX_CHILDREN: Final = 50


@dataclass(frozen=True)
class _Wording:
    verb: str
    past: str


_WORDING: Final = {
    RunAction.CANCEL: _Wording("Cancel", "Cancelled"),
    RunAction.RERUN: _Wording("Rerun", "Reran"),
    RunAction.RERUN_FAILED: _Wording("Rerun", "Reran"),
}


class MatchingRuns(RunFilters, ReasonRequest):
    max_runs: int


def link_progress(operation: RunOperation) -> Link:
    text = f"{_WORDING[operation.action].past} {operation.changed:,} of {plural(operation.matched, 'run')}."
    if operation.skipped:
        text += f" Skipped {operation.skipped:,}."
    if left := operation.matched - operation.changed - operation.skipped:
        text += f" Stopped with {left:,} left." if operation.is_aborted else f" {left:,} to go."
    return Link(text, f"/runs/operations/{operation.id}")


async def _begin(
    context: Context, what: RunAction, filters: RunFilter, reason: str | None, max_runs: int
) -> Done:
    access = context.access
    operation = await run_operations.begin(
        access.conn, access.workspace_id, what, filters, access.audit_context(reason), max_runs=max_runs
    )
    progress = link_progress(operation)
    return Done(str(progress.text)) if operation.changed == operation.matched else Done("", progress.path)


async def _confirm_matching(context: Context, what: RunAction) -> Form:
    access, wording = context.access, _WORDING[what]
    given = get_filters(context, RunFilters)
    filters = parse(RunFilters, given).filters
    rest.authorize_filter(access, filters)
    plan = await run_plans.plan(access.conn, access.workspace_id, what, filters, access.audit_context(None))

    async def submit(body: MatchingRuns) -> Done:
        # If more match than the user saw, the form returns to confirm their number.
        context.values = {**context.values, "max_runs": [str(plan.matched)]}
        return await _begin(context, what, body.filters, body.reason, body.max_runs)

    statuses = what.select_statuses(filters)
    state = "open" if what is RunAction.CANCEL else " or ".join(statuses) or "ended"
    count = plan.matched - plan.known_skips
    form = confirm_matches(context, RunFilters, count, wording.verb, f"{state} run", submit, is_exact=True)
    shown = [Field("max_runs", kind="hidden", default=plan.matched)]
    if "until" not in given:
        shown.append(Field("until", kind="hidden", default=plan.until.isoformat()))
    return replace(
        form,
        text=" ".join([form.text, *_explain(what, filters, plan)]),
        model=MatchingRuns,
        fields=[*shown, *form.fields],
        preview=[
            _preview_plan(plan),
            await _preview_children(context, what, filters),
            None if what is RunAction.CANCEL else await preview_failures(context, given, filters),
        ],
        button=f"{wording.verb} {plural(count, 'run')}",
    )


async def _preview_children(context: Context, what: RunAction, filters: RunFilter) -> Table | None:
    """List the children that the reruns of their parents resume, whether or not they match the filter."""
    if what is not RunAction.RERUN_FAILED or not filters.lists_children:
        return None
    args = context.access.conn, context.access.workspace_id
    ids, total = await run_plans.list_resumed_children(*args, filters, _MAX_CHILDREN)
    if not ids:
        return None
    columns = [
        Column("Child", lambda run: Link(run.key or run.name, f"/runs/{run.id}"), "m"),
        Column("Status", "status_text"),
    ]
    return Table(
        (await list_runs(*args, RunFilter(ids=ids), PageRequest(len(ids)))).items,
        columns,
        title=f"This resumes {plural(total, 'child run')}",
        note=f"Only the first {len(ids)} are shown." if total > len(ids) else "",
        wrap=True,
    )


def _preview_plan(plan: RunOperationPlan) -> Table | None:
    def name(group: PlannedRuns) -> Lines:
        text = f"{group.workflow}: {plural(group.runs, 'run')}{' will be skipped' * group.is_skipped}"
        return Lines(
            Link(text, f"/runs/{group.run_ids[0]}") if group.runs == len(group.run_ids) == 1 else text,
            group.summary,
        )

    def list_steps(group: PlannedRuns) -> Pairs:
        return Pairs([(line.label, ", ".join(line.steps)) for line in group.lines])

    columns = [Column("Workflow", name, "m"), Column("Steps", list_steps)]
    return Table(plan.groups, columns, title="What will happen", wrap=True) if plan.groups else None


def _explain(what: RunAction, filters: RunFilter, plan: RunOperationPlan) -> Iterator[str]:
    if what is RunAction.CANCEL:
        yield "This cannot be undone."
    if what is RunAction.RERUN_FAILED and filters.lists_children and not filters.ids:
        yield "A child is rerun through its parent, which also runs its other unfinished children and steps."
    if plan.skipped_children:
        yield (
            f"This leaves out {plural(plan.skipped_children, 'child run')}, "
            "which only the rerun of a failed parent could resume."
        )
    if others := plan.known_skips - plan.skipped_children:
        yield f"As shown below, {plural(others, 'more run')} will be skipped."


async def _confirm_selected(context: Context, what: RunAction) -> Form:
    access, ids = context.access, get_selection(context.values)
    filters = RunFilter(ids=ids)

    async def submit(body: Selection) -> Done:
        return await _begin(context, what, filters, body.reason, len(ids))

    form = Form("Select at least one run.", submit, model=Selection, fields=[IDS, REASON])
    if not ids:
        return form
    plan = await run_plans.plan(access.conn, access.workspace_id, what, filters, access.audit_context(None))
    button = f"{_WORDING[what].verb} {plural(plan.matched - plan.known_skips, 'run')}"
    return replace(
        form,
        text=" ".join([f"{button}?", *_explain(what, filters, plan)]),
        button=button,
        preview=[_preview_plan(plan), await _preview_children(context, what, filters)],
    )


@action("/runs/cancel-all", Permission.RUNS_WRITE, "Cancel all open", "danger")
async def cancel_matching(context: Context) -> Form:
    return await _confirm_matching(context, RunAction.CANCEL)


@action("/runs/rerun-all-failed", Permission.RUNS_WRITE, "Rerun all failed")
@action("/runs/rerun-cause", Permission.RUNS_WRITE, "Rerun these runs")
async def rerun_matching_failures(context: Context) -> Form:
    return await _confirm_matching(context, RunAction.RERUN_FAILED)


@action("/runs/rerun-all", Permission.RUNS_WRITE, "Run all again")
async def rerun_matching(context: Context) -> Form:
    return await _confirm_matching(context, RunAction.RERUN)


@action("/runs/cancel", Permission.RUNS_WRITE, "Cancel runs", "danger")
async def cancel_selected(context: Context) -> Form:
    return await _confirm_selected(context, RunAction.CANCEL)


@action("/runs/rerun-failed", Permission.RUNS_WRITE, "Rerun failed steps")
async def rerun_selected_failures(context: Context) -> Form:
    return await _confirm_selected(context, RunAction.RERUN_FAILED)


@action("/runs/rerun", Permission.RUNS_WRITE, "Run again")
async def rerun_selected(context: Context) -> Form:
    return await _confirm_selected(context, RunAction.RERUN)


def _link_run(run: SkippedRun) -> Link | str:
    return Link(run.key or run.name, f"/runs/{run.run_id}") if run.name else "A deleted run"


@page("/runs/operations/{run_operation_id:uuid}", Permission.RUNS_READ)
async def show_operation(context: Context, run_operation_id: UUID) -> View:
    operation = await rest.get_run_operation(context.access, run_operation_id)
    skipped = await rest.list_skipped_runs(context.access, run_operation_id, context.query(PageQuery))
    progress = link_progress(operation)
    ended = "stopped" if operation.is_aborted else "done"
    status = Status(ended if operation.finished_at else "running")
    facts = {
        "Started by": operation.created_by,
        "Reason": operation.reason,
        "Started": operation.created_at,
        "Duration": elapsed(operation.created_at, operation.finished_at),
    }
    columns = [Column("Run", _link_run, "m"), Column("Reason", "detail")]
    return View(
        f"{_WORDING[operation.action].verb} {plural(operation.matched, 'run')}",
        [
            Notice(progress.text, "warn" if operation.skipped else status.tone),
            Facts(facts),
            Table(skipped.items, columns, title="Skipped", key="run_id", wrap=True),
            Pager(skipped.next),
        ],
        badges=[status],
        actions=[None if operation.finished_at else f"{progress.path}/abort"],
    )


@action("/runs/operations/{run_operation_id:uuid}/abort", Permission.RUNS_WRITE, "Stop")
async def abort_operation(context: Context, run_operation_id: UUID) -> Form:
    await rest.get_run_operation(context.access, run_operation_id)

    async def submit(body: ReasonRequest) -> Done:
        operation = await rest.abort_run_operation(context.access, run_operation_id, body)
        return Done("Stopped." if operation.is_aborted else "It had already finished.")

    return Form("Leave the remaining runs as they are? What has been done is not taken back.", submit)
