"""Console pages for runs, with a graph of their steps and actions such as cancelling."""

from collections import Counter
from collections.abc import Awaitable, Mapping
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import Final
from uuid import UUID

from fastapi import Response

from api.console.components import (
    SEVERITIES,
    Block,
    Chips,
    Column,
    ExternalLink,
    Facts,
    Lines,
    Link,
    Mono,
    Notice,
    SeverityCounts,
    Split,
    Status,
    Table,
    Text,
    View,
    id_link,
    run_tabs,
)
from api.console.formatting import as_text, duration, humanize, plural, precise_duration, sentence
from api.console.forms import REASON, Done, Field, Form, parse, scope_fields, validate
from api.console.graph_layout import lay_out, link_step
from api.console.pages.large_values import list_large_values
from api.console.pages.linked_runs import (
    link_latest_iteration,
    link_unsettled_child,
    load_children,
    load_parent,
    load_repetitions,
    load_unread_values,
)
from api.console.pages.run_list import format_run_duration, get_run_status
from api.console.pages.scan_form import INPUT, NO_REUSE, REPEATS_PIVOTS, build_start_form, list_key_fields
from api.console.pages.steps import (
    describe_suppliers,
    get_principal,
    list_steps,
    load_step,
    load_time_bars,
    name_run,
    select_step,
)
from api.console.routing import Context, action, page
from api.console.run_charts import TimeBar, describe_phase
from api.console.run_inputs import fill_input_fields, list_input_fields, list_number_options
from api.jobs.routes import get_run_pending_reasons
from api.jobs.schemas import StepQuery
from api.pauses.routes import list_pauses
from api.runs import routes as rest
from api.runs.reruns import RerunResponder
from api.runs.schemas import CancelRequest, RerunRun, RunDetail
from api.schemas import ReasonRequest
from runlane.core import names
from runlane.core.errors import Conflict, Refused
from runlane.inventory import history
from runlane.inventory.lists import counts
from runlane.inventory.lists.finding_groups import count_findings
from runlane.inventory.lists.queries import InventoryFilter
from runlane.registry.definitions.service import find_current_release, find_definition
from runlane.registry.inspection.outcome import RunOutcome, get_run_outcome, summarize_error
from runlane.registry.inspection.queries import Run, find_repeating_step, get_definition_source
from runlane.registry.inspection.release_fit import find_misfits
from runlane.registry.inspection.timeline import Phase
from runlane.registry.lifecycle.states import JOBS, RUNS, JobStatus, Priority, RunStatus, StepStatus
from runlane.registry.runs import action_plans, redone_runs, rerun
from runlane.registry.runs.action_plans import ActionPlan
from runlane.registry.runs.lookups import read_run
from runlane.registry.runs.run_states import load_state
from runlane.registry.scans.imports import get_import
from runlane.scanning.tools.login_sites import describe_login_sites
from runlane.workspaces.api_keys import Permission
from runlane_sdk._engine.reruns import RerunRequest
from runlane_sdk._engine.step_graph import WORKFLOW_TOOLS, list_undone
from runlane_sdk._values.large_values import describe_references, find_references
from runlane_sdk.outcomes import CancelOutcome

_MAX_CHECKED_JOBS: Final = 20
"""With more jobs in progress, only the dialog finds out whether it is too late to cancel a run."""
_EVIDENT_REFUSALS: Final = (
    "run.has_successor", "run.has_next", "run.is_child", "run.not_undone", "run.not_failed"
)  # fmt: skip
"""The page already links to what would work instead of these reruns."""


def is_blocked(run: Run) -> bool:
    """Return whether a run is held up by a problem. Waiting for an approval is none."""
    return not run.closed_at and any(reason.is_obstacle for reason in run.blocked_reasons)


def _count_unfinished(run: RunDetail) -> int:
    return sum(count for status, count in run.jobs.items() if status not in JOBS.terminal)


async def _count_exposures(context: Context, run: RunDetail) -> Counter[str]:
    """Count the exposures of the services that an ended scan saw, by severity."""
    if not (run.is_scan and run.closed_at and context.can(Permission.INVENTORY_READ)):
        return Counter()
    filters = InventoryFilter(run_id=run.id, kind="exposure")
    return Counter((await count_findings(context.access.conn, context.access.workspace_id, filters)).severity)


def _count_with_worst(by_severity: Mapping[str, int], noun: str) -> str:
    worst = ", ".join(f"{by_severity[name]:,} {name}" for name in SEVERITIES[:2] if name in by_severity)
    total = plural(sum(by_severity.values()), noun)
    return f"{total} ({worst})" if worst else total


@page("/runs/{run_id:uuid}", Permission.RUNS_READ)
@page("/runs/{run_id:uuid}/steps/{step_id}", Permission.RUNS_READ)
async def show_run(context: Context, run_id: UUID, step_id: str | None = None) -> View:
    access, path = context.access, f"/runs/{run_id}"
    run = await rest.get_run(access, context.resources, run_id)
    if run.thinned_at and not run.steps:
        notice = Notice(run.status_text, get_run_status(run).tone)
        key = run.key and Chips([run.key])
        return View(
            run.name,
            [
                await load_parent(context, run),
                await link_latest_iteration(context, run),
                notice,
                await load_repetitions(context, run),
                _describe_run(context, run, {}),
            ],
            badges=[get_run_status(run), key],
        )
    is_open = run.status not in RUNS.terminal
    is_paused = is_open and any(pause.run_id == run_id for pause in (await list_pauses(access)).items)
    outcome = None if is_open else await get_run_outcome(access.conn, access.workspace_id, run_id, 5)
    exposures = await _count_exposures(context, run)
    step = select_step(run, step_id)
    bars = await load_time_bars(context, run)
    details: list[Block | None] = [
        _describe_run(context, run, bars),
        Text("Input", describe_references(run.input)),
        await list_large_values(context, run_id, {"input": run.input}),
        Text("Overrides", run.overrides),
    ]
    repeating_step = None
    if run.chain_id:
        repeating_step = await find_repeating_step(access.conn, access.workspace_id, run_id)
    steps = list_steps(run, bars, step)
    problem, pending = await _explain_waiting(context, run) if is_open else (None, None)
    actions, refusals = await _list_actions(context, run)
    # Blocks whose height changes come last, so that live updates do not move the others.
    blocks: list[Block | None] = [
        await load_parent(context, run),
        Notice(Link("Open the newer run that replaces this one.", f"/runs/{run.redone_by}"))
        if run.redone_by
        else None,
        await link_latest_iteration(context, run),
        link_unsettled_child(run),
        problem,
        await _warn_if_stranded(context, run),
        *await _summarize(context, run, outcome, exposures),
        *(Notice(text) for text in refusals),
        replace(lay_out(run.steps, run_id, repeating_step), selected=step.step_id if step else None),
        await load_repetitions(context, run),
        await load_children(context, run),
        await load_unread_values(context, run),
        *([Split(await load_step(context, run, step), details)] if step else details),
        None if run.is_scan else steps,
        pending,
    ]
    if outcome is None:
        actions.insert(0, f"{path}/{'resume' if is_paused else 'pause'}")
    else:
        blocks.append(_explain_gaps(run, outcome) if run.is_scan else None)
        if run.kind == names.IMPORT_KIND:
            reasons = (await get_import(access.conn, access.workspace_id, run_id)).reasons
            columns = [Column("Reason", lambda row: row[0]), Column("Records", lambda row: row[1], "xs")]
            blocks.insert(0, Table(list(reasons.items()), columns, title="Not imported", wrap=True))
        if run.is_scan:
            actions.insert(0, f"/report?run={run_id}")
    if run.holds_key:
        actions.append(f"{path}/give-up")
    blocks.append(steps if run.is_scan else None)  # What a scan has missed matters more.
    if run.input and not (run.is_scan or run.targets_total or any(find_references(run.input))):
        actions.append(f"{path}/edit")
    badges: list[object] = [
        Status("paused") if is_paused else get_run_status(run),
        run.key and Chips([run.key]),
    ]
    if run.is_scan and context.can(Permission.INVENTORY_READ):
        seen = await counts.count_seen(access.conn, access.workspace_id, [run_id])
        if found := Counter(seen[run_id]) + exposures:
            badges.append(SeverityCounts(found, f"/findings?run={run_id}&status=any"))
    return View(run.name, blocks, badges=badges, actions=actions, tabs=run_tabs(run_id, is_scan=run.is_scan))


async def _list_actions(context: Context, run: RunDetail) -> tuple[list[str], list[str]]:
    """Return the ways to cancel or rerun a run that the engine would accept, and why it refuses others."""
    if not context.can(Permission.RUNS_WRITE):
        return [], []
    args = context.access.conn, context.access.workspace_id, run.id
    actions = []
    refusals = []

    async def offer(verb: str, check: Awaitable[object] | None, *, explains: bool = True) -> None:
        try:
            if check:
                await check
        except Refused as error:
            if explains and error.code not in _EVIDENT_REFUSALS:
                refusals.append(error.detail)
        else:
            actions.append(f"/runs/{run.id}/{verb}")

    if not run.closed_at:
        is_cheap = not run.is_scan and run.jobs.get(JobStatus.IN_PROGRESS, 0) <= _MAX_CHECKED_JOBS
        await offer("cancel", action_plans.plan_cancel(*args) if is_cheap else None)
    elif not (run.redone_by or run.owed_undos != run.held_undos):
        request = RerunRequest(
            pivots=[step.step_id for step in run.steps if step.is_pivot], is_confirmed=True
        )
        await offer("rerun", rerun.check_rerun(*args, request), explains=run.kind == names.IMPORT_KIND)
        has_failed_task = any(step.task and step.jobs.get(JobStatus.FAILED) for step in run.steps)
        if run.status is RunStatus.FAILED or has_failed_task:
            await offer("rerun-failed", rerun.check_rerun(*args, replace(request, failed=True)))
    if await _can_move(context, run):
        # A rehearsal locks the run, which must not hold up one that is making progress.
        move = RerunRun(current_release=True, confirmed=True)
        is_idle = run.closed_at or is_blocked(run)
        await offer("rerun-current", rest.preview_rerun(context.access, run.id, move) if is_idle else None)
    return actions, list(dict.fromkeys(refusals))


async def _warn_if_stranded(context: Context, run: RunDetail) -> Notice | None:
    """Warn of the remaining steps of an open run that the current release cannot execute."""
    workspace_id = context.access.workspace_id
    if run.closed_at or not run.release:
        return None
    current = await find_current_release(context.access.conn, workspace_id, run.definition_id)
    if current is None or current == run.release:
        return None
    async with context.resources.system_connection(workspace_id) as conn:
        misfits = await find_misfits(conn, workspace_id, run.id, current)
    if not misfits:
        return None
    reasons = " ".join(f"Step {step_id}: {reason}" for step_id, reason in islice(misfits.items(), 3))
    return Notice(
        f"The current release {current} cannot continue this run. {reasons} Keep a worker of {run.release} "
        "running until the run has ended, or deploy code that fits.",
        "warn",
    )


async def _can_move(context: Context, run: RunDetail) -> bool:
    """Return whether a run is unfinished, and another release has replaced its own."""
    if (
        not run.release
        or run.status is RunStatus.COMPLETED
        or run.successor_id
        or run.redone_by
        or run.parent_id
        or run.thinned_at
    ):
        return False
    current = await find_current_release(context.access.conn, context.access.workspace_id, run.definition_id)
    return context.access.may_enqueue and current not in (None, run.release)


async def _summarize(
    context: Context, run: RunDetail, outcome: RunOutcome | None, exposures: Counter[str]
) -> list[Notice]:
    if run.is_scan:
        return [*_explain_causes(run, outcome), await _describe_progress(context, run, outcome, exposures)]
    is_plain = run.status is RunStatus.COMPLETED and not run.current_step
    return [Notice(None if is_plain else run.status_text, Status(run.current_step_status or run.status).tone)]


def _explain_causes(run: RunDetail, outcome: RunOutcome | None) -> list[Notice]:
    if outcome is None:
        return [Notice(f"Blocked: {run.blocked_reason}" if is_blocked(run) else None, "bad")]
    return [
        Notice(
            Lines(cause.text, cause.step_id and Link("Show the step", link_step(run.id, cause.step_id).path)),
            "bad" if run.status is RunStatus.FAILED else "warn",
        )
        for cause in outcome.causes
    ] or [Notice(None)]


async def _describe_progress(
    context: Context, run: RunDetail, outcome: RunOutcome | None, exposures: Counter[str]
) -> Notice:
    if outcome and outcome.warning:
        return Notice(outcome.warning, "warn")
    total = sum(run.jobs.values())
    parts: list[object] = [f"{total - _count_unfinished(run):,} of {plural(total, 'job')} finished"]
    if outcome and context.can(Permission.INVENTORY_READ):
        new = await counts.count_new(context.access.conn, context.access.workspace_id, run.id)
        text = _count_with_worst(new, "new finding")
        if reopened := await history.count_reopened(context.access.conn, context.access.workspace_id, run.id):
            text += f"; {reopened:,} reopened"
        parts.insert(0, Link(text, f"/runs/{run.id}/changes?kind=finding"))
    if exposures:
        path = f"/findings?run={run.id}&kind=exposure&status=any"
        parts.insert(1, Link(_count_with_worst(exposures, "exposure"), path))
    parts += [
        Link(f"{count:,} {humanize(status).lower()}", f"/jobs?run={run.id}&status={status}")
        for status, count in run.jobs.items()
        if count and status != "completed"
    ]
    if run.status not in RUNS.terminal:
        left_s = (await rest.get_run_progress(context.access, context.resources, run.id)).estimate.left_s
        if left_s and not run.blocked_reason:
            parts.append(f"about {duration(left_s)} left")
    if outcome:
        parts += [f"{program.name} {program.status}" for program in outcome.programs]
        parts += describe_login_sites(outcome.login_sites)
    if outcome and outcome.rejected_records:
        parts.append(f"{plural(outcome.rejected_records, 'result')} rejected")
    if outcome and outcome.gaps:
        return Notice([*parts, "not everything was scanned (see below)"], "warn")
    return Notice(parts, get_run_status(run).tone)


def _explain_gaps(run: RunDetail, outcome: RunOutcome) -> Table:
    gaps = [gap for gap in outcome.gaps if gap.jobs]
    if unstarted := [gap for gap in outcome.gaps if not gap.jobs]:
        gaps.append(replace(unstarted[0], step_id=", ".join(gap.step_id for gap in unstarted)))
    columns = [
        Column("Step", "step_id", "s"),
        Column("Jobs", "jobs", "xs"),
        Column("Reason", lambda gap: f"{gap.description}. {gap.action}" if gap.action else gap.description),
        Column(
            "Examples",
            lambda gap: [
                Link(subject, f"/jobs/{job_id}") if job_id else subject
                for subject, job_id in {each.subject: each.job_id for each in gap.subjects}.items()
            ],
        ),
        Column(
            "Detail",
            lambda gap: next((summarize_error(each.detail) for each in gap.subjects if each.detail), None),
        ),
    ]
    return Table(gaps, columns, title="Not fully scanned", wrap=True)


def _name_longest_phase(run: RunDetail, bars: Mapping[str, TimeBar]) -> Link | None:
    """Link to the timeline with its largest part, such as "payment: waiting 41 s"."""
    parts = [(total, step_id, phase) for step_id, bar in bars.items() for phase, total in bar.seconds.items()]
    if not parts or run.is_scan:  # The steps of a scan overlap, and stay open for late hosts.
        return None
    seconds, step_id, phase = max(parts)
    text = precise_duration(seconds) if phase is Phase.UNKNOWN else describe_phase(phase, seconds).lower()
    return Link(f"{step_id}: {text}", f"/runs/{run.id}#steps")


def _link_starter(run: RunDetail) -> Link | str:
    if run.trigger == "schedule" and run.schedule_id:
        return Link(run.started_by, f"/schedules/{run.schedule_id}")
    if run.trigger == "parent":
        return Link(run.started_by, f"/runs/{run.parent_id}")
    if run.trigger == "repeat":
        return Link(run.started_by, f"/runs/{run.previous_id}")
    return Link(run.started_by, f"/events/{run.event_id}") if run.event_id else run.started_by


def _describe_run(context: Context, run: RunDetail, bars: Mapping[str, TimeBar]) -> Facts:
    targets: list[object] = [
        Link(value, f"/targets/{key}") for key, value in zip(run.targets, run.target_values, strict=False)
    ]
    if unlisted := run.targets_total - len(targets):
        targets.append(f"and {unlisted:,} more")
    facts: dict[str, object] = {
        "Workflow": run.definition_id
        and Link(f"Version {run.definition_version}", f"/workflows/{run.definition_id}"),
        "Release": run.release and Link(run.release, "/workflows/releases"),
        "Targets": targets,
        "Started by": _link_starter(run),
        "On behalf of": get_principal(run),
        "Supplied by": describe_suppliers(run),
        "Created": run.created_at,
        "Duration": format_run_duration(run),
        "Most time in": _name_longest_phase(run, bars),
        "Priority": humanize(list(Priority)[run.priority]),
        "Timeout": run.timeout_s and duration(run.timeout_s),
        "Scheduled for": run.scheduled_at,
        "Rerun of": id_link("/runs", run.rerun_of),
        "Rerun as": id_link("/runs", run.successor_id),
        "Replaced by": id_link("/runs", run.redone_by),
        "ID": Mono(run.id),
    }
    if run.compacted_jobs:
        facts["Compacted jobs"] = f"{run.compacted_jobs:,} found nothing new and are no longer listed"
    settings = context.resources.settings
    if settings.temporal_ui_url and context.can(
        Permission.PLATFORM_ADMIN
    ):  # Temporal's UI shows all tenants.
        url = names.run_workflow_url(settings.temporal_ui_url, settings.temporal_namespace, run.id)
        facts["History"] = ExternalLink(url, "Open in Temporal")
    return Facts(facts, "Run")


async def _explain_waiting(context: Context, run: RunDetail) -> tuple[Notice, Table]:
    """Return the problem of the run's Temporal workflow, and why the jobs of its scan steps are pending."""
    diagnosis = await get_run_pending_reasons(context.access, context.resources, run.id, StepQuery(step=None))
    scans = {step.step_id for step in run.steps if step.tool_id not in WORKFLOW_TOOLS}
    steps = [step for step in diagnosis.steps if step.step_id in scans]
    rows = [(step.step_id, group) for step in steps for group in step.groups if group.jobs]
    columns = [
        Column("Step", lambda row: row[0], "s"),
        Column("Jobs", lambda row: row[1].jobs, "xs"),
        Column("Reason", lambda row: sentence(row[1].explanation.text)),
    ]
    table = Table(rows, columns, title="Why jobs are waiting", wrap=True)
    return Notice(diagnosis.workflow_problem, "warn"), table


@action("/runs/{run_id:uuid}/cancel", Permission.RUNS_WRITE, "Cancel run", "danger")
async def cancel_run(context: Context, run_id: UUID) -> Form:
    run = await rest.get_run(context.access, context.resources, run_id)
    unfinished = f" and its {plural(_count_unfinished(run), 'unfinished job')}" if run.is_scan else ""
    text = f"Cancel {name_run(run)}{unfinished}? This cannot be undone."

    async def submit(body: ReasonRequest) -> Done:
        result = await rest.cancel_run(
            context.access, run_id, CancelRequest(reason=body.reason, shown=context.shown)
        )
        message = "Run cancelled. It ends after its clean-up steps." if result.clean_up else "Run cancelled."
        if result.outcome is CancelOutcome.PENDING:
            message = "Cancellation requested. It may be too late if the running attempts succeed."
        return Done(f"{message} {result.continues or ''}".rstrip())

    return Form(
        text, submit, count=_count_unfinished(run), plan=partial(rest.preview_cancel, context.access, run_id)
    )


@action("/runs/{run_id:uuid}/pause", Permission.RUNS_WRITE, "Pause", "secondary")
async def pause_run(context: Context, run_id: UUID) -> Form:
    run = await rest.get_run(context.access, context.resources, run_id)
    noun = "jobs" if run.is_scan else "attempts"
    text = f"Running {noun} of {name_run(run)} will finish. No new ones start until you resume it."

    async def submit(body: ReasonRequest) -> Done:
        pause = await rest.pause_run(context.access, run_id, body)
        return Done(f"Run paused. {pause.continues}")

    return Form(text, submit)


@action("/runs/{run_id:uuid}/resume", Permission.RUNS_WRITE, "Resume", "primary")
async def resume_run(context: Context, run_id: UUID) -> Form:
    run = await rest.get_run(context.access, context.resources, run_id)
    return Form(f"Resume {name_run(run)}?", partial(rest.resume_run, context.access, run_id), "Run resumed.")


@action("/runs/{run_id:uuid}/give-up", Permission.RUNS_WRITE, "Give up")
async def give_up_run(context: Context, run_id: UUID) -> Form:
    run = await rest.get_run(context.access, context.resources, run_id)
    text = (
        f"Give up the failed loop {name_run(run)}? The next signal for its key starts a new loop, without "
        "this one's state. Signals that are waiting stay listed as unread."
    )
    return Form(text, partial(rest.give_up_run, context.access, run_id), "Loop given up.")


async def _rerun(context: Context, run_id: UUID, body: RerunRun) -> Done:
    body = body.model_copy(update={"shown": context.shown})
    result = await rest.rerun_run(context.access, run_id, RerunResponder(Response()), body)
    return Done("Run started." if result.changed else "A rerun is in progress.", f"/runs/{result.run_id}")


@action("/runs/{run_id:uuid}/rerun", Permission.RUNS_WRITE, "Run again", "primary")
async def rerun_run(context: Context, run_id: UUID) -> Form:
    run = await rest.get_run(context.access, context.resources, run_id)
    steps = Field("from_step", choices={step.step_id: step.step_id for step in run.steps})
    targets = f" on {plural(run.targets_total, 'target')}" if run.targets_total else ""
    text = f"Repeat {name_run(run)}{targets}{' with the same input' if run.input else ''}."
    return await _build_rerun_form(context, run, text, steps)


@action("/runs/{run_id:uuid}/edit", Permission.RUNS_WRITE, "Edit input and run", "minor")
async def edit_input(context: Context, run_id: UUID) -> Form:
    args = context.access.conn, context.access.workspace_id
    run = await rest.get_run(context.access, context.resources, run_id)
    if any(find_references(run.input)):
        detail = "The input is too large for a form. Download it, and start a run with the SDK or the API."
        raise Conflict(detail, code="run.input")
    source = await get_definition_source(*args, run_id)
    definition = (await find_definition(*args, source)).definition
    inputs = fill_input_fields(list_input_fields(definition), run.input)
    version = "the current version of" if isinstance(source, str) else "the steps of"
    text = f"Start a new run with {version} “{definition.name}”. Every step runs."
    if run.overrides:
        text += " The new run has none of its overrides."
    fields = [
        *([replace(INPUT, default=as_text(run.input), kind="code")] if inputs is None else ()),
        *([Field("key", default=run.key)] if run.key and not definition.key else ()),
        *await _offer_correction(context, run),
        *list_key_fields(definition, has_key=bool(run.key)),
        *([NO_REUSE] if definition.reuse else ()),
        *(scope_fields() if definition.needs_targets else ()),
        Field("priority", default=list(Priority)[run.priority]),
        *list_number_options(definition),
    ]
    warning = await _warn_of_pivots(context, run)
    if warning:
        fields.append(REPEATS_PIVOTS)
    form = build_start_form(context, text, fields, inputs or (), source, run.id)
    return replace(form, button="Start run", preview=warning)


async def _warn_of_pivots(context: Context, run: RunDetail) -> Notice | None:
    """Say what a new run would do for a second time, if a run is past a pivot."""
    steps = (await load_state(context.access.conn, run.id)).steps
    pivots = [step.step_id for step in steps if step.is_pivot and step.has_effect]
    if not pivots:
        return None
    undone = list_undone(steps)
    tasks = (step for step in steps if step.runs_code and not step.undoes and step.step_id not in undone)
    repeated = [step.step_id for step in tasks if step.has_effect]
    return Notice(
        f"This run is past an irreversible step (pivot): {', '.join(pivots)}. The new run repeats the steps "
        f"that have taken effect or may have: {', '.join(repeated)}.",
        "warn",
    )


async def _offer_correction(context: Context, run: RunDetail) -> list[Field]:
    try:
        redone_runs.check_correctable(
            await read_run(context.access.conn, context.access.workspace_id, run.id)
        )
    except Conflict:
        return []
    note = "This run then links to the new one, and bulk reruns skip it."
    if run.parent_id:
        note += " A rerun of its parent takes the new run's result."
    if run.owed_undos or run.unknown_pivots:
        note += " It stays listed until you have settled its compensations and pivots."
    is_likely = run.status is not RunStatus.COMPLETED
    return [Field("is_correction", "The new run replaces this one", note, default=is_likely)]


async def _build_rerun_form(context: Context, run: RunDetail, text: str, *choices: Field) -> Form:
    """Add the plan, and the confirmations that a rerun needs if it has pivots or a newer run."""
    fields = list(choices)
    if pivots := {step.step_id: step.step_id for step in run.steps if step.is_pivot}:
        fields.append(Field("pivots", "Repeat pivots", choices=pivots, is_advanced=True))
    conn = context.access.conn
    newer = await rerun.find_newer_runs(conn, await read_run(conn, context.access.workspace_id, run.id))
    if run.redone_by:
        text += " A newer run replaces it."
    if newer or run.redone_by:
        text += " Check that no newer run has done the same work, which this rerun would repeat."
        fields.append(Field("confirmed", "Rerun it anyway", ""))

    async def plan() -> ActionPlan:
        values = {field.name: context.values.get(field.name, [str(field.default or "")]) for field in fields}
        body = parse(RerunRun, values | {"confirmed": ["true"]})
        return await rest.preview_rerun(context.access, run.id, body)

    columns = [
        Column("Status", lambda row: Status(row.status), "s"),
        Column("Key", lambda row: Link(row.key, f"/runs/{row.id}")),
    ]
    title = "Newer runs with the key of this run or of a child"
    return Form(
        text,
        partial(_rerun, context, run.id),
        preview=Table(list(newer.values()), columns, title=title, wrap=True) if newer else None,
        model=RerunRun,
        fields=[*fields, REASON],
        plan=plan,
        can_replan=any(field.choices for field in fields),
    )


@action("/runs/{run_id:uuid}/rerun-failed", Permission.RUNS_WRITE, "Rerun from the failed step", "primary")
async def rerun_failed_steps(context: Context, run_id: UUID) -> Form:
    run = await rest.get_run(context.access, context.resources, run_id)
    text = f"Continue {name_run(run)} from its failure."
    return await _build_rerun_form(context, run, text, Field("failed", kind="hidden", default="true"))


@action("/runs/{run_id:uuid}/rerun-current", Permission.RUNS_WRITE, "Rerun on the current release", "minor")
async def rerun_on_current_release(context: Context, run_id: UUID) -> Form:
    run = await rest.get_run(context.access, context.resources, run_id)
    text = f"Continue {name_run(run)} in a new run with the steps of the current release."
    if not run.closed_at:
        text += " This run ends."
    completed = {step.step_id: step.step_id for step in run.steps if step.status is StepStatus.COMPLETED}
    return await _build_rerun_form(
        context,
        run,
        text,
        Field("current_release", kind="hidden", default="true"),
        *([Field("from_step", choices=completed, is_advanced=True)] if completed else ()),
    )


@action("/runs/{run_id:uuid}/steps/{step_id}/undo", Permission.RUNS_WRITE, "Run undo", "primary")
async def run_undo(context: Context, run_id: UUID, step_id: str) -> Form:
    run = await rest.get_run(context.access, context.resources, run_id)
    request = validate(RerunRun, {"from_step": step_id})

    async def submit(body: ReasonRequest) -> Done:
        return await _rerun(context, run_id, request.model_copy(update={"reason": body.reason}))

    text = f"Run the undo {step_id} of {name_run(run)}? Check first that its step has had an effect."
    if step_id not in run.owed_undos:
        text = (
            f"Run the undo {step_id} of {name_run(run)} for each unread signal? "
            "No run can read them afterwards."
        )
    if step_id in run.held_undos:
        text = f"Compensate {name_run(run)} instead of going on with it?"
    return Form(text, submit, plan=partial(rest.preview_rerun, context.access, run_id, request))
