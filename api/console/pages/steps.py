"""The selected step on a run's page, with its arguments, attempts and logs, and the actions on a step."""

from collections.abc import Awaitable, Callable, Mapping
from datetime import UTC, datetime
from functools import partial
from textwrap import dedent
from typing import Final, Literal
from uuid import UUID

from pydantic import BaseModel

from api.console.components import (
    STATUS,
    Block,
    Column,
    ElementList,
    Facts,
    Heading,
    Lines,
    Link,
    Log,
    Mono,
    Notice,
    Status,
    Table,
    Text,
)
from api.console.formatting import clip, elapsed, plural, with_query
from api.console.forms import Done, Field, Form, invalid_fields, parse, validate
from api.console.graph_layout import describe_modifiers, get_description, get_step_status, link_step
from api.console.pages.jobs import format_result
from api.console.pages.large_values import list_large_values
from api.console.pages.work_items import list_attempts
from api.console.routing import Context, action
from api.console.run_charts import TimeBar
from api.dependencies import Access
from api.jobs.routes import list_jobs
from api.jobs.schemas import JobQuery
from api.runs import routes as rest
from api.runs.schemas import CancelRequest, RunDetail, SendValue, SettleStep, StepDetailQuery, StepRetried
from api.schemas import ReasonRequest
from runlane.core.errors import Refused
from runlane.core.parsed_text import parse_json
from runlane.db.connection import encode_json
from runlane.db.crud import require_found
from runlane.registry.inspection.queries import Step
from runlane.registry.inspection.step_details import MAX_JOBS, StepJob, StepJobDetail, describe_jobs
from runlane.registry.inspection.timeline import load_timeline
from runlane.registry.lifecycle.states import JOBS, JobStatus, StepStatus
from runlane.registry.lifecycle.status_text import DisplayStatus
from runlane.registry.runs import children, rerun
from runlane.registry.runs.action_plans import ActionPlan
from runlane.workspaces.api_keys import Permission
from runlane_sdk._engine.child_signals import get_own_step
from runlane_sdk._engine.reruns import RerunRequest
from runlane_sdk._engine.step_graph import TASK_PREFIX, WORKFLOW_TOOLS, Condition, WorkflowTool
from runlane_sdk._values.large_values import describe_references

_MAX_RESULT_CHARS: Final = 120
_UNEXPLAINED: Final = SettleStep.model_validate({"reason": "A preview"})


async def load_time_bars(context: Context, run: RunDetail) -> dict[str, TimeBar]:
    """Return a bar for each step that the run has started, by step ID."""
    timeline = await load_timeline(context.access.conn, context.access.workspace_id, run.id)
    ends = [spans[-1].end for spans in timeline.values() if spans]
    end = max([run.closed_at or datetime.now(UTC), *ends])
    return {step_id: TimeBar(spans, run.created_at, end) for step_id, spans in timeline.items() if spans}


def list_steps(run: RunDetail, bars: Mapping[str, TimeBar], selected: Step | None) -> Table:
    """Return a row for each step with its place in the run's time, in the order in which they started."""

    def describe(step: Step) -> Lines:
        is_shown_above = step is selected or is_in_summary(run, step)
        text = None if is_shown_above else _omit_obvious(step)
        result = _summarize_result(step)
        return Lines(link_step(run.id, step.step_id), Lines(text, result) if text else result)

    columns = [
        Column("Status", get_step_status, "s"),
        Column("Step", describe),
        Column("Timeline", lambda step: bars.get(step.step_id)),
        Column("Duration", lambda step: elapsed(step.opened_at, step.closed_at), "xs"),
    ]
    note = f"The timeline spans the run's {elapsed(run.created_at, run.closed_at)}." if bars else ""
    started = sorted(
        (step for step in run.steps if step.step_id in bars),
        key=lambda step: bars[step.step_id].spans[0].start,
    )
    copied = [step for step in run.steps if step.copied_from]
    others = [step for step in run.steps if not (step.step_id in bars or step.copied_from)]
    return Table(
        [*copied, *started, *others],
        columns,
        title="All steps",
        note=note,
        key="step_id",
        wrap=True,
        anchor="steps",
    )


def is_in_summary(run: RunDetail, step: Step) -> bool:
    """Return whether the sentence at the top of the run's page includes that of a step."""
    return not run.is_scan and step.step_id == run.current_step and step.status_text in run.status_text


def _omit_obvious(subject: Step | StepJob) -> str | None:
    """Return a sentence, unless it only repeats the status beside it."""
    return None if subject.status_text.lower() == f"{subject.display_status}." else subject.status_text


def _summarize_result(step: Step) -> Mono | None:
    if step.result is None or step.tool_id == WorkflowTool.APPROVAL:
        return None
    return Mono(clip(" ".join(format_result(step.result).split()), _MAX_RESULT_CHARS))


def select_step(run: RunDetail, step_id: str | None) -> Step | None:
    """Return the requested step, or else the one that needs attention, or else the last that has a result.

    Raises `step.not_found` for an unknown `step_id`.
    """
    steps = {step.step_id: step for step in run.steps}
    if wanted := step_id or run.current_step:
        return require_found(steps.get(wanted), "step", wanted)
    tasks = [step for step in run.steps if step.task and step.status is StepStatus.COMPLETED]
    recovered = [step for step in tasks if step.display_status is DisplayStatus.RECOVERED]
    return next(iter(recovered or tasks[::-1]), None)


async def _get_step(context: Context, run_id: UUID, step_id: str) -> tuple[RunDetail, Step]:
    run = await rest.get_run(context.access, context.resources, run_id)
    return run, require_found(select_step(run, step_id), "step", step_id)


async def load_step(context: Context, run: RunDetail, step: Step) -> list[Block | None]:
    """Return everything about a step that the member may read."""
    query = context.query(StepDetailQuery)
    notes = [
        Mono(step.task or step.workflow or step.tool_id),
        describe_modifiers(step),
        step.opened_at,
        elapsed(step.opened_at, step.closed_at),
        step.task and not step.closed_at and Link("Workers", f"/runs/{run.id}/workers"),
        step.copied_from and Link("Earlier run", link_step(step.copied_from, step.step_id).path),
    ]
    actions = _list_step_actions(context, run, step)
    refusal = None
    if run.closed_at and step.step_id in run.owed_undos:
        refusal = await _find_undo_refusal(context, run, step)
        if not refusal:
            actions.append(f"{link_step(run.id, step.step_id).path}/undo")
    if await _list_receivers(context, run, step):
        actions.append(f"{link_step(run.id, step.step_id).path}/signal")
    blocks: list[Block | None] = [Notice(refusal, "warn")] if refusal else []
    if step.tool_id == WorkflowTool.APPROVAL:
        blocks += await _describe_approval(context, run, step.step_id)
        if step.status is StepStatus.RUNNING and not context.can(Permission.RUNS_APPROVE):
            blocks.append(Notice(f"Deciding needs the permission '{Permission.RUNS_APPROVE}'."))
    elif not context.can(Permission.JOBS_READ):
        blocks.append(Text("Result", format_result(step.result)))
        blocks.append(await list_large_values(context, run.id, {"result": step.result}))
        blocks.append(Notice(f"The step's details need the permission '{Permission.JOBS_READ}'."))
    elif step.tool_id not in WORKFLOW_TOOLS:
        blocks.append(await _list_scan_jobs(context, run.id, step))
    else:
        detail = await rest.get_step(context.access, run.id, step.step_id, query)
        job = detail.selected
        if detail.matched > 1 or query.element:
            every = Link("List all", with_query("/jobs", run=step.copied_from or run.id, step=step.step_id))
            path = link_step(run.id, step.step_id).path
            blocks.append(ElementList(path, detail.jobs, detail.matched, job and job.id, every))
        if job:
            blocks += await _describe_job(context, run, step, job)
        if job and job.call and (job.status, job.display_status) == (JobStatus.IN_PROGRESS, "blocked"):
            actions.append(f"/work-items/{job.call.work_item_id}/release")
    text = None if is_in_summary(run, step) else _omit_obvious(step)
    description = get_description(step)
    title = step.step_id if description else step.name
    return [Heading(title, get_step_status(step), text, notes, actions, description), *blocks]


def _list_step_actions(context: Context, run: RunDetail, step: Step) -> list[str]:
    verbs = []
    if not step.closed_at and (step.tool_id not in WORKFLOW_TOOLS or context.access.may_enqueue):
        verbs.append("cancel")
    if (step.tool_id, step.status) == (WorkflowTool.APPROVAL, StepStatus.RUNNING):
        verbs += ["refuse", "approve"]
    if step.task and step.waits_until:
        verbs.append("retry")
    if run.closed_at and step.step_id in run.owed_undos:
        verbs.append("settle")
    if step.step_id in run.unknown_pivots or _is_correctable(run, step):
        verbs.append("record")
    path = link_step(run.id, step.step_id).path
    return [*list_unread_actions(run, step), *(f"{path}/{verb}" for verb in verbs)]


async def _find_undo_refusal(context: Context, run: RunDetail, undo: Step) -> str | None:
    request = RerunRequest(undo.step_id)
    try:
        await rerun.check_rerun(context.access.conn, context.access.workspace_id, run.id, request)
    except Refused as error:
        return error.detail
    return None


def _is_correctable(run: RunDetail, step: Step) -> bool:
    """Return whether a person can still record another result for a pivot. See `settlements.settle_step`."""
    if not (step.is_pivot and step.task and step.settlement) or run.successor_id or step.copied_from:
        return False
    return bool(step.jobs.get(JobStatus.COMPLETED)) or not (step.for_each or run.parent_id)


def list_unread_actions(run: RunDetail, step: Step) -> list[str]:
    """Return the action by which a step can deal with the unread signals of an ended run, if any."""
    if not run.closed_at or run.next_id or run.successor_id:
        return []
    path = link_step(run.id, step.step_id).path
    if step.step_id in map(get_own_step, run.unread_values):
        return [f"{path}/discard"]
    is_value_undo = step.condition is Condition.UNDO and step.needs[0] in run.unread_values
    return [f"{path}/undo"] if is_value_undo and not (run.owed_undos or step.settlement) else []


async def _describe_job(
    context: Context, run: RunDetail, step: Step, job: StepJobDetail
) -> list[Block | None]:
    blocks: list[Block | None] = []
    if job.subject:
        verb = "rerun" if job.status in JOBS.terminal else "cancel"
        actions = [f"/jobs/{job.id}/{verb}"] if context.access.may_enqueue and not step.closed_at else []
        is_in_sentence = any(
            f". {prefix}{job.subject} {job.status}" in step.status_text for prefix in ("", "Element ")
        )
        if actions or not is_in_sentence:
            text = None if is_in_sentence else _omit_obvious(job)
            blocks.append(Heading(job.subject, Status(job.display_status), text, actions=actions))
    if job.child_id:
        blocks.append(Facts({"Child": Link("Open its run", f"/runs/{job.child_id}")}, ""))
    error = job.error if step.task and job.status is not JobStatus.SKIPPED else None
    if error and error.strip() not in job.status_text:  # It has a traceback, or is longer than the sentence.
        blocks.append(Log("Error", _omit_repeated_message(error)))
    if job.call:
        blocks.append(Text("Arguments", describe_references(job.call.arguments)))
    blocks.append(Text("Result", format_result(job.result)))
    stored = {"result": job.result, "arguments": job.call and job.call.arguments}
    blocks.append(await list_large_values(context, run.id, stored))
    if job.call:
        blocks.append(Text("Last progress report", job.call.progress, is_prose=True))
        is_skipped = job.status is JobStatus.SKIPPED
        blocks += list_attempts(
            job.call.work_item_id, job.call.attempts, error, is_skipped=is_skipped, release=run.release
        )
    elif step.task and not context.can(Permission.WORK_ITEMS_READ):
        blocks.append(
            Notice(f"Arguments, attempts and logs need the permission '{Permission.WORK_ITEMS_READ}'.")
        )
    return blocks


def _omit_repeated_message(error: str) -> str:
    """Drop an error's first line if its traceback ends with the same."""
    message, _, traceback = error.partition("\n")
    return dedent(traceback) if message and traceback.rstrip().endswith(message) else error


async def _list_scan_jobs(context: Context, run_id: UUID, step: Step) -> Table:
    """Return the first jobs of a scan step, failures first."""
    access = context.access
    filters = {"run": run_id, "step": step.step_id}
    ids: list[UUID] = []
    for status in dict.fromkeys((JobStatus.FAILED, JobStatus.IN_PROGRESS, *JobStatus)):
        if step.jobs.get(status) and len(ids) < MAX_JOBS:
            query = validate(JobQuery, {**filters, "status": [status], "limit": MAX_JOBS - len(ids)})
            ids += [job.id for job in (await list_jobs(access, query)).items if job.id not in ids]
    columns = [
        STATUS,
        Column(
            "Job", lambda job: Lines(Link(job.subject or step.step_id, f"/jobs/{job.id}"), _omit_obvious(job))
        ),
    ]
    jobs = await describe_jobs(access.conn, access.workspace_id, ids)
    more = Link(f"All {plural(sum(step.jobs.values()), 'job')}", with_query("/jobs", **filters))
    return Table(jobs, columns, title="Jobs", more=more, wrap=True)


async def _confirm(
    context: Context,
    run_id: UUID,
    step_id: str,
    route: Callable[[Access, UUID, str, ReasonRequest], Awaitable[object]],
    texts: tuple[str, str, str],
) -> Form:
    """Build the form of an action on a step. `texts` are its verb, consequence and success message."""
    run, step = await _get_step(context, run_id, step_id)
    verb, consequence, message = texts

    async def submit(body: ReasonRequest) -> Done:
        result = await route(context.access, run_id, step_id, body)
        if isinstance(result, StepRetried) and result.warning:
            return Done(result.warning, f"/runs/{run_id}")
        return Done(message, f"/runs/{run_id}")

    text = f"{verb} the step {step_id} of {name_run(run)}? {consequence}"
    if step.tool_id != WorkflowTool.APPROVAL:
        return Form(text, submit)
    facts, _ = await _describe_approval(context, run, step_id)
    return Form(text, submit, preview=facts)


async def _describe_approval(context: Context, run: RunDetail, step_id: str) -> tuple[Facts, Table | None]:
    approval = await rest.get_approval(context.access, run.id, step_id)
    facts: dict[str, object] = {
        "Question": approval.question,
        **{
            f"Finding {number}" if number > 1 else "Finding": Link(each.summary, f"/findings/{each.id}")
            for number, each in enumerate(approval.findings, 1)
        },
        "Started by": run.started_by,
        "On behalf of": get_principal(run),
        "Supplied by": describe_suppliers(run),
        "Input": Mono(format_result(approval.input)) if approval.input else None,
    }
    for name, options in approval.overrides.items():
        facts |= {f"Override {name}.{option}": Mono(encode_json(value)) for option, value in options.items()}
    for each in approval.results:
        value = Mono(format_result(each.result) or "None")
        facts[f"Result of {each.label}"] = "Not known yet" if each.is_pending else value
    for step in approval.next_steps:
        runs = step.run.removeprefix(TASK_PREFIX)
        facts[f"Then {step.step_id}"] = Mono(f"{runs} {encode_json(step.config)}" if step.config else runs)
    if approval.refusal_steps:
        facts["A refusal runs"] = Mono(", ".join(step.step_id for step in approval.refusal_steps))
    results = {each.step_id: each.result for each in approval.results}
    return Facts(facts, "What this approval covers"), await list_large_values(context, run.id, results)


def name_run(run: RunDetail) -> str:
    """Name a run in a dialog. Only its key tells it from the other runs of its workflow."""
    return f"“{run.name}” (key {run.key})" if run.key else f"“{run.name}”"


def get_principal(run: RunDetail) -> str | None:
    """Name the person or key on whose behalf a run acts, if something else has started it."""
    return None if run.started_by in (run.created_by, f"{run.created_by} (rerun)") else run.created_by


def describe_suppliers(run: RunDetail) -> str | None:
    """Name those who supplied a run's input, unless that is only its starter."""
    return None if run.supplied_by == [run.created_by] else ", ".join(run.supplied_by)


@action("/runs/{run_id:uuid}/steps/{step_id}/approve", Permission.RUNS_APPROVE, "Approve", "primary")
async def approve_step(context: Context, run_id: UUID, step_id: str) -> Form:
    texts = "Approve", "The run then continues.", "Step approved."
    return await _confirm(context, run_id, step_id, rest.approve_step, texts)


@action("/runs/{run_id:uuid}/steps/{step_id}/refuse", Permission.RUNS_APPROVE, "Refuse", "danger")
async def refuse_step(context: Context, run_id: UUID, step_id: str) -> Form:
    texts = (
        "Refuse",
        "The run then fails, and of the later steps only those for clean-up run.",
        "Step refused.",
    )
    return await _confirm(context, run_id, step_id, rest.refuse_step, texts)


@action("/runs/{run_id:uuid}/steps/{step_id}/retry", Permission.WORK_ITEMS_WRITE, "Retry now", "primary")
async def retry_step(context: Context, run_id: UUID, step_id: str) -> Form:
    texts = (
        "Retry",
        "This ends its back-off. The attempt counts toward its limit.",
        "The next attempt is due.",
    )
    return await _confirm(context, run_id, step_id, rest.retry_step, texts)


@action("/runs/{run_id:uuid}/steps/{step_id}/cancel", Permission.RUNS_WRITE, "Cancel step", "danger")
async def cancel_step(context: Context, run_id: UUID, step_id: str) -> Form:
    run, _ = await _get_step(context, run_id, step_id)

    async def submit(body: ReasonRequest) -> Done:
        request = CancelRequest(reason=body.reason, shown=context.shown)
        result = await rest.cancel_step(context.access, run_id, step_id, request)
        return Done(f"Step cancelled. {result.continues or ''}".rstrip(), f"/runs/{run_id}")

    text = f"Cancel the step {step_id} of {name_run(run)}? This cannot be undone."
    return Form(text, submit, plan=partial(rest.preview_cancel_step, context.access, run_id, step_id))


class _Signal(BaseModel):
    step: str
    value: str
    key: str | None = None


async def _list_receivers(context: Context, run: RunDetail, step: Step) -> list[str]:
    """Return the `receive` steps of the one child that a step has, or will have."""
    if not step.workflow or step.for_each or run.closed_at or (step.closed_at and not run.chain_id):
        return []
    where = context.access.conn, context.access.workspace_id, step.workflow, run.release
    try:
        steps = (await children.find_workflow(*where)).definition.steps
    except Refused:  # The step will fail, and say why.
        return []
    return [each.step_id for each in steps if each.tool_id == WorkflowTool.RECEIVE]


@action("/runs/{run_id:uuid}/steps/{step_id}/signal", Permission.RUNS_WRITE, "Send signal to child")
async def signal_child(context: Context, run_id: UUID, step_id: str) -> Form:
    run, step = await _get_step(context, run_id, step_id)
    receivers = await _list_receivers(context, run, step)

    async def submit(body: _Signal) -> Done:
        request = {"value": _parse_value("value", body.value), "key": body.key, "child": step_id}
        sent = await rest.send_value(context.access, run_id, body.step, validate(SendValue, request))
        return Done("Signal sent." if sent.changed else "This signal had already been sent.")

    fields = [
        Field(
            "step",
            "Step of the child",
            choices={name: name for name in receivers},
            default=receivers[0] if len(receivers) == 1 else None,
        ),
        Field("value", help="As JSON. Put a text in double quotes.", kind="textarea"),
        Field("key", "Message key", "A message with the same key counts once. A loop requires a key."),
    ]
    text = (
        f"Send a signal to the child that the step {step_id} of {name_run(run)} runs. "
        "It is kept until that child has started."
    )
    return Form(text, submit, model=_Signal, fields=fields, button="Send signal")


def _parse_value(field_name: str, text: str) -> object:
    try:
        return parse_json(text)
    except ValueError as error:
        raise invalid_fields(
            {field_name: f"This is not JSON: {error}. Put a text in double quotes."}
        ) from None


@action("/runs/{run_id:uuid}/steps/{step_id}/settle", Permission.WORK_ITEMS_WRITE, "Settle")
async def settle_undo(context: Context, run_id: UUID, step_id: str) -> Form:
    run, _ = await _get_step(context, run_id, step_id)

    async def submit(body: SettleStep) -> Done:
        await rest.settle_step(context.access, run_id, step_id, body)
        return Done("Undo settled.", f"/runs/{run_id}")

    text = f"Settle the undo {step_id} of {name_run(run)} without running it? Its step then counts as undone."
    fields = [Field("reason", help="Why nothing is left to take back.")]
    plan = partial(rest.preview_settle, context.access, run_id, step_id, _UNEXPLAINED)
    return Form(text, submit, model=SettleStep, fields=fields, plan=plan)


@action("/runs/{run_id:uuid}/steps/{step_id}/discard", Permission.WORK_ITEMS_WRITE, "Discard unread signals")
async def discard_unread(context: Context, run_id: UUID, step_id: str) -> Form:
    run, _ = await _get_step(context, run_id, step_id)

    async def submit(body: SettleStep) -> Done:
        await rest.settle_step(context.access, run_id, step_id, body)
        return Done("Unread signals discarded.", f"/runs/{run_id}")

    text = f"Discard the unread signals for {step_id} of {name_run(run)}? They will not be compensated."
    fields = [Field("reason", help="Why nobody needs them.")]
    plan = partial(rest.preview_settle, context.access, run_id, step_id, _UNEXPLAINED)
    return Form(text, submit, model=SettleStep, fields=fields, plan=plan)


class _RecordedOutcome(BaseModel):
    outcome: Literal["took_effect", "no_effect"]
    result: str = "null"
    job: UUID | None = None
    reason: str


@action(
    "/runs/{run_id:uuid}/steps/{step_id}/record", Permission.WORK_ITEMS_WRITE, "Record outcome", "primary"
)
async def record_outcome(context: Context, run_id: UUID, step_id: str) -> Form:
    run, step = await _get_step(context, run_id, step_id)

    def build_request(body: _RecordedOutcome) -> SettleStep:
        request = {
            "took_effect": body.outcome == "took_effect",
            "result": _parse_value("result", body.result),
        }
        return validate(SettleStep, request | {"job": body.job, "reason": body.reason})

    async def plan() -> ActionPlan | None:
        if not context.value("outcome"):
            return None
        values = {field.name: context.values.get(field.name, ()) for field in fields}
        body = parse(_RecordedOutcome, values | {"reason": [_UNEXPLAINED.reason]})
        return await rest.preview_settle(context.access, run_id, step_id, build_request(body))

    async def submit(body: _RecordedOutcome) -> Done:
        await rest.settle_step(context.access, run_id, step_id, build_request(body))
        return Done("Outcome recorded. You can now rerun from the failed step.", f"/runs/{run_id}")

    fields = [
        Field("outcome"),
        Field(
            "result",
            "Result, if it took effect",
            "What its function would have returned, as JSON. Leave it empty only if that is None.",
            kind="textarea",
            default="",
        ),
        *(
            [Field("job", "Element ID", "The ID of the element that you have checked, if there are several.")]
            if step.for_each
            else []
        ),
        Field("reason", help="What you have found, and where."),
    ]
    pivot = f"pivot {step_id} of {name_run(run)}"
    text = f"The {pivot} may have taken effect. Ask the service that it calls, and record the answer."
    if step.settlement and step_id not in run.unknown_pivots:
        text = f"Correct the record of the {pivot}, which was made by {step.settlement}"
        fields[0] = Field("outcome", choices={"took_effect": "Took effect"}, default="took_effect")
    return Form(text, submit, model=_RecordedOutcome, fields=fields, plan=plan, can_replan=True)
