"""The waits, approvals, retests and `receive` steps of a test's runs."""

from collections.abc import Mapping
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any, Final

from runlane_sdk._engine.arguments import INPUT
from runlane_sdk._engine.definitions.control_options import DEFAULT_TIMEOUT, RetestOptions, parse_finding_id
from runlane_sdk._engine.linked_runs import KEY_REQUIRED
from runlane_sdk._engine.refusals import build_conflict
from runlane_sdk._engine.step_graph import StepStatus, WorkflowTool, list_undone
from runlane_sdk._engine.unread_values import require_reader
from runlane_sdk._values.durations import parse_duration, parse_end_time
from runlane_sdk._values.json_schemas import list_schema_errors
from runlane_sdk._values.round_trip import store
from runlane_sdk._values.untyped import as_plain_json, wrap
from runlane_sdk.errors import ApiError
from runlane_sdk.testing._chains import InlineChain, SentValue, is_same_json
from runlane_sdk.testing._runs import InlineRun, InlineStep, Job, JobStatus, Outcome
from runlane_sdk.testing._states import load_state, load_steps
from runlane_sdk.testing._store import RunStore, World

_TIMEOUT_REASONS: Final[dict[str, str]] = {
    WorkflowTool.APPROVAL: "not_approved",
    WorkflowTool.RETEST: "not_fixed",
    WorkflowTool.RECEIVE: "not_received",
}


def check_timer(world: World, run: InlineRun, step: InlineStep) -> None:
    """Start the clock of a running step, and end its job if it has a value or its time has already passed."""
    chain = run.links.chain
    if chain and step.uses(WorkflowTool.RECEIVE) and (sent := chain.take_value(step.id)):
        step.message = sent
        receive_value(run, step, Outcome(value=sent.value, snapshot=sent.snapshot))
        return
    for job in step.list_jobs(JobStatus.PENDING):
        now = world.now
        try:
            duration = _measure_timer(run, step, now)
        except ValueError as error:
            reason = "not_fixed" if step.uses(WorkflowTool.RETEST) else "no_time"
            job.end(Outcome(reason, str(error), exception=error))
            return
        # An instant wait would make a subscription loop for ever, and could never be called off.
        takes_time = duration and (world.is_time_frozen or chain or step.definition.unless)
        if step.uses(WorkflowTool.WAIT) and not takes_time:
            return  # The job stays pending, and is executed like a task that does nothing.
        job.status = JobStatus.IN_PROGRESS
        step.deadline = now + duration
        if not duration:
            time_out_step(step, now)


def _measure_timer(run: InlineRun, step: InlineStep, now: datetime) -> timedelta:
    config = step.config
    if step.uses(WorkflowTool.RETEST):
        options = RetestOptions.model_validate(config)
        parse_finding_id(_read_source(run, options.finding), options.finding)
        return options.timeout
    if until := config.get("until"):
        return parse_end_time(_read_source(run, until), now)
    duration = config.get("duration", config.get("timeout"))
    return DEFAULT_TIMEOUT if duration is None else parse_duration(duration)


def _read_source(run: InlineRun, source: str) -> object:
    """Return the JSON value of `$input.NAME` or of a step's result."""
    if source.startswith(INPUT):
        return as_plain_json(run.validated_input.get(source.partition(".")[2]))
    return as_plain_json(run.steps[source].value)


def _get_waiting_job(step: InlineStep) -> Job:
    if step.status is not StepStatus.RUNNING:
        code = "step.waiting" if step.is_open else "step.closed"
        raise build_conflict(f"Step '{step.id}' is {step.status}.", code)
    if not step.jobs[0].is_live:
        raise build_conflict(f"Step '{step.id}' was already decided or has timed out.", "step.closed")
    return step.jobs[0]


def time_out_step(step: InlineStep, now: datetime) -> None:
    """Let a step reach its deadline, as if it had started early enough for that."""
    job = _get_waiting_job(step)
    if step.opened_at and step.deadline:
        step.opened_at -= max(step.deadline - now, timedelta(0))
    if step.uses(WorkflowTool.WAIT) or step.config.get("optional"):
        job.end(Outcome())
    else:
        job.end(Outcome(_TIMEOUT_REASONS[step.definition.tool_id], "It timed out."))


def end_retest(step: InlineStep, result: str) -> None:
    if not step.uses(WorkflowTool.RETEST):
        raise build_conflict(f"Step '{step.id}' is not a retest.", "step.not_retest")
    job = _get_waiting_job(step)
    if result == "fixed":
        job.end(Outcome(value="The test has declared it fixed."))
    else:
        job.end(Outcome("not_fixed", f"The retest's result is {result}."))


def decide_approval(step: InlineStep, reason: str | None, *, is_approved: bool) -> None:
    if not step.uses(WorkflowTool.APPROVAL):
        raise build_conflict(f"Step '{step.id}' is not an approval.", "step.not_approval")
    job = _get_waiting_job(step)
    decision = {"approved": is_approved, "by": "test", "reason": reason}
    if is_approved:
        job.end(Outcome(value=decision))
    else:
        job.end(Outcome("refused", f"test refused: {reason}" if reason else "test refused.", decision))


def send_value(
    runs: RunStore,
    run: InlineRun,
    step: InlineStep,
    body: Mapping[str, Any],
    start_request: Mapping[str, Any] | None = None,
    *,
    is_for_key: bool = False,
) -> bool:
    """Give a `receive` step the value in a request, or queue it in a chain. Return False for a repetition."""
    if not step.uses(WorkflowTool.RECEIVE):
        raise build_conflict(f"Step '{step.id}' receives no value.", "step.not_receive")
    sent = replace(read_signal(step.id, step.config.get("schema", {}), body), start_request=start_request)
    is_new = (
        _queue_value(runs, run, run.links.chain, sent, is_for_key=is_for_key)
        if run.links.chain
        else _give_value(run, step, sent)
    )
    if is_new and run.key and sent.key:
        runs.messages[run.key, step.id, sent.key] = (sent, run)
    return is_new


def read_signal(step_id: str, schema: Mapping[str, Any], body: Mapping[str, Any]) -> SentValue:
    """Return the signal in a request, or raise `step.value`."""
    if errors := list_schema_errors(schema, body["value"], "value"):
        detail = f"The value does not fit step '{step_id}'. Correct the listed fields."
        raise ApiError(detail, status=422, code="step.value", fields=errors)
    return SentValue(step_id, body.get("key") or "", store(wrap(body["value"])), body.get("snapshot"))


def require_key(sent: SentValue) -> None:
    if not sent.key:
        raise ApiError(KEY_REQUIRED, status=422, code="step.key")


def _queue_value(
    runs: RunStore, run: InlineRun, chain: InlineChain, sent: SentValue, *, is_for_key: bool
) -> bool:
    require_key(sent)
    if chain.has_message(sent):
        return False
    if not (run.is_open or is_for_key):
        raise build_conflict("The workflow has stopped repeating, so the value was not kept.", "step.closed")
    require_reader(load_state(run, runs.world.now), sent.step_id, restarts=bool(sent.start_request))
    chain.add_value(sent)
    return True


def _give_value(run: InlineRun, step: InlineStep, sent: SentValue) -> bool:
    value = sent.value
    if step.received:
        if not is_same_json(step.received.value, value):
            raise build_conflict(f"Step '{step.id}' has already received another value.", "step.received")
        return False
    step.require_open()
    if step.jobs:
        _get_waiting_job(step)
    for earlier in run.earlier_runs:
        received = earlier.steps[step.id].received
        if received and is_same_json(received.value, value) and _is_undone(earlier, step.id):
            detail = (
                f"Run '{earlier.id}' has already received this value for step '{step.id}', and has undone it."
            )
            raise build_conflict(detail, "step.undone")
    receive_value(run, step, Outcome(value=value, snapshot=sent.snapshot))
    run.queue.record(sent)
    return True


def _is_undone(run: InlineRun, step_id: str) -> bool:
    steps = load_steps(run)
    return step_id in list_undone(steps) | list_undone(steps, partly=True)


def receive_value(run: InlineRun, step: InlineStep, received: Outcome) -> None:
    """Complete the job of a `receive` step, even if the step has not started."""
    step.received = received
    step.jobs = step.jobs or [Job(run.id)]
    step.is_admitted = True
    step.jobs[0].end(received)
