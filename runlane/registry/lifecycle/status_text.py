"""Pure rules for the sentence that says what a run, a step or one of its jobs is doing, why and until when.

The API, the console, the CLI and the SDK all show these sentences. `inspection.step_states` loads their
input.
Times are absolute, so that a sentence changes only when the state does.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from enum import StrEnum
from typing import Any, Final
from uuid import UUID

from runlane.core.redaction.scrub import scrub_text
from runlane.registry.lifecycle.blocked_reasons import BlockCode, BlockedReason
from runlane.registry.lifecycle.pending_reason import format_time
from runlane.registry.lifecycle.run_links import UnsettledChild
from runlane.registry.lifecycle.states import JOBS, JobStatus, RunStatus, StepStatus
from runlane_sdk._engine.job_specs import OUTCOME_UNKNOWN
from runlane_sdk._engine.step_graph import (
    UNSUCCESSFUL,
    WORKFLOW_TOOLS,
    Condition,
    WorkflowTool,
    find_upstream,
)
from runlane_sdk._engine.unread_values import describe_unread
from runlane_sdk.outcomes import CancelOutcome

_MAX_NAMES: Final = 5
_NUMBER: Final = re.compile(r"-?[\d,]+(\.\d+)?")
"""An element that would read as a count."""
_CANCELLATIONS: Final = {
    CancelOutcome.PENDING: "Cancellation requested. It may be too late if the running attempts succeed.",
    CancelOutcome.TOO_LATE: "Cancellation was requested too late to stop the run.",
}


class DisplayStatus(StrEnum):
    """A step's status as people see it. Those that need attention most come first."""

    OUTCOME_UNKNOWN = "outcome_unknown"  # a pivot that may or may not have taken effect
    UNDO_OWED = "undo_owed"
    BLOCKED = "blocked"
    RETRYING = "retrying"
    NEEDS_APPROVAL = "needs_approval"
    PAUSED = "paused"
    FAILED = "failed"
    RUNNING = "running"
    QUEUED = "queued"
    SNOOZED = "snoozed"  # its task has asked to be called again later
    WAITING = "waiting"  # for a time or a value
    NOT_STARTED = "not_started"
    UNDO_HELD = "undo_held"  # a pivot has kept it from running
    CANCELLED = "cancelled"
    PARTLY_FAILED = "partly_failed"
    UNDONE = "undone"
    RECOVERED = "recovered"  # completed, although a worker died during an attempt
    COMPLETED = "completed"
    SETTLED = "settled"
    SKIPPED = "skipped"


@dataclass(frozen=True, slots=True)
class StatusLine:
    status: DisplayStatus
    text: str
    until: datetime | None = None
    """The time of the next attempt, or the end of a wait."""

    def add(self, sentence: str) -> StatusLine:
        return replace(self, text=f"{self.text} {sentence}")


@dataclass(frozen=True, slots=True)
class JobState:
    """A job. For an unfinished task, `status` and the attempts are those of its work item."""

    id: UUID
    status: JobStatus
    subject: str | None = None
    """Its element or host."""
    attempt: int = 0
    last_attempt: int | None = None
    """The number of the attempt after which it fails, if its task declares a limit."""
    lost_attempt: int | None = None
    """The latest attempt whose worker died."""
    failures: int = 0
    snoozes: int = 0
    is_snoozed: bool = False
    """Whether its task has not been called since its latest snooze."""
    reason: str | None = None
    error: str = ""
    """One line: the latest error, or why it was skipped or cancelled."""
    warning: str | None = None
    wait_reason: str | None = None
    """Set if its task only waits for a free slot. Unlike a warning, it does not block the step."""
    limits: Sequence[str] = ()
    """The limits of a queued task, such as `concurrency=1`."""
    progress: object = None
    decision: Mapping[str, Any] | None = None
    child_id: UUID | None = None
    started_at: datetime | None = None
    due_at: datetime | None = None
    """None unless it is in the future."""


@dataclass(frozen=True, slots=True)
class StepState:
    step_id: str
    tool_id: str
    status: StepStatus
    needs: Sequence[str] = ()
    condition: Condition = Condition.SUCCESS
    for_each: str | None = None
    question: str | None = None
    settlement: str | None = None
    unless: str | None = None
    warning: str | None = None
    has_started: bool = True
    is_copied: bool = False
    is_paused: bool = False
    is_cancelling: bool = False
    is_partial: bool = False
    is_premature: bool = False
    """Whether it is an undo that began before a late success of its step."""
    has_late_success: bool = False
    """Whether a task that was given up has reported a success."""
    has_value: bool = False
    """Whether a `receive` step has been sent its value."""
    unread: int = 0
    """The number of values that its chain has ended without reading."""
    turn: str | None = None
    """Why it waits for other runs to end."""
    total: int = 0
    counts: Mapping[JobStatus, int] = field(default_factory=dict)
    """Once a scan step has ended, only its failed jobs are counted, or all if it has skipped every one."""
    due_at: datetime | None = None
    """When the next job of a scan step may start, if all are postponed."""
    job: JobState | None = None
    """The job that needs attention most."""

    @property
    def undoes(self) -> str | None:
        return self.needs[0] if self.condition is Condition.UNDO else None

    @property
    def is_too_early(self) -> bool:
        """Whether it is a premature undo that has completed, and that nobody has settled."""
        return self.is_premature and self.status is StepStatus.COMPLETED and not self.settlement

    @property
    def had_nothing_to_undo(self) -> bool:
        """Whether it is an undo that counts as completed although all of its tasks raised `Skip`."""
        is_completed_undo = bool(self.undoes) and self.status is StepStatus.COMPLETED
        return is_completed_undo and self.counts.keys() == {JobStatus.SKIPPED}

    @property
    def is_scan(self) -> bool:
        return self.tool_id not in WORKFLOW_TOOLS


@dataclass(frozen=True, slots=True)
class RunState:
    status: RunStatus
    steps: Sequence[StepState]
    """The ended ones come first, in the order in which they ended."""
    owed_undos: Sequence[str] = ()
    failure: str | None = None
    has_successor: bool = False
    is_redone: bool = False
    is_thin: bool = False
    """Whether retention has deleted its steps."""
    held_undos: Sequence[str] = ()
    unknown_pivots: Sequence[str] = ()
    is_past_pivot: bool = True
    """If it has `held_undos`, whether a pivot has taken effect or may have."""
    cancellation: CancelOutcome | None = None
    has_next: bool = False
    """Whether it has started the next run of its chain."""
    is_chain_cancelled: bool = False
    blocked_reasons: Sequence[BlockedReason] = ()
    unsettled_child: UnsettledChild | None = None

    def find_undo(self, step_id: str) -> StepState | None:
        return next((step for step in self.steps if step.undoes == step_id), None)


def describe_run(run: RunState) -> tuple[str | None, str]:
    """Return the step that needs attention most, and the run's sentence, which has that step's."""
    step_id, text = _describe_own_steps(run)
    if run.is_redone:
        text += " A newer run replaces it; see that run for the outcome."
    if (child := run.unsettled_child) and not child.is_owing:
        text += f" Child workflow {child.id} needs a decision, because of its irreversible step (pivot)."
    elif child:
        text += f" Child workflow {child.id} has a pending compensation."
    if unread := {step.step_id: step.unread for step in run.steps if step.unread}:
        text += f" {describe_unread(unread)}"
    return step_id, text


def _describe_own_steps(run: RunState) -> tuple[str | None, str]:
    notable = [step for step in run.steps if _is_notable(step)]
    if run.status is RunStatus.ACCEPTED:
        first = next((step.step_id for step in notable), None)
        turn = next((step.turn for step in run.steps if step.turn), None)
        return first, _end(turn or "The run has been accepted, and has not started yet.")
    is_done = all(step.status in (StepStatus.COMPLETED, StepStatus.SKIPPED) for step in run.steps)
    if run.blocked_reasons and is_done:
        return None, _describe_hold(run.blocked_reasons[0])
    could_not_start = run.failure and not any(step.has_started for step in run.steps)
    if could_not_start or not notable:
        text = run.failure or f"{run.status.capitalize()}."
        if run.cancellation:
            text += f" {_CANCELLATIONS[run.cancellation]}"
        if run.has_next:
            text += " The workflow continued in a new run."
        if run.is_thin:
            text += " The run's steps, input and results are past their retention period and were deleted."
        return None, text
    lines = {step.step_id: describe_step(step, run) for step in notable}
    order = list(DisplayStatus)
    current = min(notable, key=lambda step: (order.index(lines[step.step_id].status), step.job is None))
    step_id = current.step_id
    parts = [run.failure, f"Step {step_id}: {lines[step_id].text}"]
    settled = [s.step_id for s in run.steps if s.undoes and s.settlement and s is not current]
    failed = [s.step_id for s in notable if s.status is StepStatus.FAILED and s is not current]
    if failed := [name for name in failed if name not in settled]:
        label = "Also failed" if current.status is StepStatus.FAILED else "Failed earlier"
        parts.append(f"{label}: {_join(failed)}.")
    if others := [s.step_id for s in notable if s.status is StepStatus.RUNNING and s is not current]:
        parts.append(f"Also in progress: {_join(others)}.")
    undos = {
        s.undoes: s
        for s in run.steps
        if s.undoes and not s.is_partial and s.status is StepStatus.COMPLETED
        if not (s.is_too_early or s.settlement)
    }
    undos.pop(step_id, None)
    if undone := [name for name, undo in undos.items() if not undo.had_nothing_to_undo]:
        parts.append(f"Compensated steps: {_join(undone)}.")
    parts += [_describe_skipped_undo(undo) for undo in undos.values() if undo.had_nothing_to_undo]
    if settled:
        parts.append(f"Compensation resolved manually: {_join(settled)}.")
    if run.held_undos and run.is_redone:
        parts.append(f"Compensation is on hold ({_join(run.held_undos)}). Run it, or settle it manually.")
    elif run.held_undos:
        parts.append(
            f"Compensation is on hold ({_join(run.held_undos)}) {_explain_held_undos(run)}. "
            "Rerun from the failed step to continue, or from an undo step to compensate."
        )
    if run.cancellation:
        parts.append(_CANCELLATIONS[run.cancellation])
    if run.is_chain_cancelled and run.status is RunStatus.RUNNING:
        parts.append("The workflow was cancelled, so it will not repeat after this run.")
    if run.has_successor:
        parts.append("This run has been rerun; see the newer run for the outcome.")
    return step_id, " ".join(filter(None, parts))


def _explain_held_undos(run: RunState) -> str:
    if run.is_past_pivot:
        return "because the run reached an irreversible step (pivot)"
    return "until you decide, now that the pivot is recorded as having had no effect"


def _describe_hold(reason: BlockedReason) -> str:
    """Say why a run of a chain stays open, although its steps have ended."""
    if reason.code is BlockCode.PAUSED:
        return "Paused. Resume this run to start the workflow's next iteration."
    return _end(reason.text)


def _is_notable(step: StepState) -> bool:
    if step.is_too_early or step.has_late_success:
        return True
    return step.status in (StepStatus.RUNNING, *UNSUCCESSFUL) or bool(step.counts.get(JobStatus.FAILED))


def describe_step(step: StepState, run: RunState) -> StatusLine:
    """Say what a step is doing, as in "Attempt 1 of 10 failed: no route. Next attempt at …"."""
    if step.settlement and step.step_id not in run.unknown_pivots:
        return StatusLine(DisplayStatus.SETTLED, _end(f"Resolved manually by {step.settlement}"))
    if step.status is StepStatus.WAITING:
        return StatusLine(DisplayStatus.NOT_STARTED, _describe_start(step, run))
    if step.status is StepStatus.RUNNING:
        if step.job and step.job.is_snoozed and (approval := _find_open_approval(step, run)):
            text = f"Waiting for {approval} to be approved again, because a conversion has changed a value."
            return StatusLine(DisplayStatus.WAITING, text)
        return _describe_open_step(step)
    line = _describe_ended_step(step, run)
    if step.is_copied:
        line = line.add("This outcome is copied from an earlier run.")
    if step.has_late_success:
        line = line.add("An attempt succeeded after it was given up, and its result was discarded.")
    if step.step_id in run.unknown_pivots:
        text = (
            f"{line.text} This irreversible step (pivot) may have taken effect. Check whether it did and "
            f"record the outcome{'' if run.is_redone else ', or rerun the step'}."
        )
        return StatusLine(DisplayStatus.OUTCOME_UNKNOWN, text)
    if step.step_id in run.held_undos:
        text = (
            f"On hold {_explain_held_undos(run)}. Run this step only if you "
            f"still want to compensate {step.undoes}."
        )
        return StatusLine(DisplayStatus.UNDO_HELD, text)
    if step.is_too_early:
        return _describe_premature_undo(step, run)
    if step.step_id in run.owed_undos and step.status in UNSUCCESSFUL:
        remedy = "rerun this step, or settle it manually"
        if step.job and step.job.reason == OUTCOME_UNKNOWN:  # A rerun may be refused for lack of a result.
            remedy = "check what it did, and then resolve this step"
        text = f"{line.text} Step {step.undoes} still needs compensation: {remedy}."
        return StatusLine(DisplayStatus.UNDO_OWED, text)
    undo = run.find_undo(step.step_id)
    if undo is None or not (step.has_started or undo.has_started or undo.step_id in run.owed_undos):
        return line
    return _add_undo(line, step, undo, run)


def _find_open_approval(step: StepState, run: RunState) -> str | None:
    above = find_upstream({each.step_id: each.needs for each in run.steps}, step.step_id)
    approvals = (
        each for each in run.steps if each.tool_id == WorkflowTool.APPROVAL and each.step_id in above
    )
    return next((each.step_id for each in approvals if each.status is StepStatus.RUNNING), None)


def _describe_premature_undo(undo: StepState, run: RunState) -> StatusLine:
    text = f"This compensation began before an attempt of step {undo.undoes} succeeded late."
    if run.has_successor and undo.step_id not in run.owed_undos:
        return StatusLine(DisplayStatus(undo.status.value), f"{text} A rerun has taken it over.")
    when = "Once the run has ended, rerun" if run.status is RunStatus.RUNNING else "Rerun"
    return StatusLine(
        DisplayStatus.UNDO_OWED, f"{text} The effect may stand. {when} this step, or settle it manually."
    )


def _describe_skipped_undo(undo: StepState) -> str:
    return _explain(f"Nothing to compensate for {undo.undoes}", undo.job.error if undo.job else None)


def _add_undo(line: StatusLine, step: StepState, undo: StepState, run: RunState) -> StatusLine:
    if undo.step_id in run.held_undos:
        return line
    if undo.is_too_early:
        return line.add(f"The compensation {undo.step_id} came too early.")
    if undo.is_partial and undo.status is StepStatus.COMPLETED and not undo.had_nothing_to_undo:
        leftovers = "attempts with an unknown outcome were"
        if step.tool_id == WorkflowTool.RECEIVE:
            leftovers = "unused signal was" if undo.total <= 1 else "unused signals were"
        return line.add(f"The {leftovers} compensated by {undo.step_id}.")
    if undo.settlement:
        line = line.add(_end(f"The compensation {undo.step_id} was resolved manually by {undo.settlement}"))
    elif undo.had_nothing_to_undo:
        return line.add(_describe_skipped_undo(undo))
    elif undo.status is StepStatus.COMPLETED:
        line = line.add(f"Later compensated by {undo.step_id}.")
        if skipped := undo.counts.get(JobStatus.SKIPPED):
            line = line.add(f"{skipped:,} of {undo.total:,} elements needed no compensation.")
    elif undo.status is StepStatus.RUNNING:
        return line.add(f"{_describe_extent(undo)} yet: {undo.step_id} is in progress.")
    elif undo.status in UNSUCCESSFUL:
        where = " in this run (see the rerun)" if run.has_successor else ""
        return line.add(f"{_describe_extent(undo)}{where}: {undo.step_id} did not complete.")
    else:
        return line
    return (
        line
        if line.status is DisplayStatus.FAILED or undo.is_partial
        else replace(line, status=DisplayStatus.UNDONE)
    )


def _describe_extent(undo: StepState) -> str:
    undone = undo.counts.get(JobStatus.COMPLETED)
    return f"Only {undone:,} of {undo.total:,} compensated" if undone else "Not compensated"


def _describe_start(step: StepState, run: RunState) -> str:
    if step.undoes:
        return f"Compensates {step.undoes} if the run fails or is cancelled."
    if step.condition is Condition.FAILURE:
        return "Starts only if an earlier step fails."
    is_open = (StepStatus.WAITING, StepStatus.RUNNING)
    needs = [each.step_id for each in run.steps if each.step_id in step.needs and each.status in is_open]
    text = f"Starts after {_join(needs)}." if needs else "Has not started yet."
    return f"{text} The signal for this step has already arrived." if step.has_value else text


def _describe_open_step(step: StepState) -> StatusLine:
    if step.is_scan:
        line = _describe_open_scan(step)
    elif step.tool_id == WorkflowTool.CHILD:
        line = _describe_children(step)
    elif step.tool_id != WorkflowTool.TASK:
        line = _describe_timer(step)
    elif step.job is None:
        line = StatusLine(DisplayStatus.QUEUED, "Starting.")
    elif step.for_each or step.total > 1:
        line = describe_job(step.job)
        status = DisplayStatus.RUNNING if step.job.status in JOBS.terminal else line.status
        line = StatusLine(status, f"{_count_jobs(step)} {_with_subject(step.job)}", line.until)
    else:
        line = describe_job(step.job)
    if step.is_cancelling:
        line = line.add("The step was cancelled and is waiting for its running attempts to finish.")
    if step.is_paused:
        return replace(line, status=DisplayStatus.PAUSED, text=f"Paused. {line.text}")
    if step.warning and not (step.job and step.job.warning):
        return replace(line.add(_end(step.warning)), status=DisplayStatus.BLOCKED)
    return line


def _describe_open_scan(step: StepState) -> StatusLine:
    running = step.counts.get(JobStatus.IN_PROGRESS, 0)
    left = running + step.counts.get(JobStatus.PENDING, 0)
    text = f"{max(step.total - left, 0):,} of {step.total:,} finished, {running:,} running."
    if step.due_at and not running:
        text += f" The remaining jobs are postponed until {format_time(step.due_at)}."
        return StatusLine(DisplayStatus.WAITING, text, step.due_at)
    return StatusLine(DisplayStatus.RUNNING, text)


def _describe_children(step: StepState) -> StatusLine:
    job = step.job
    if step.turn and not step.for_each:
        return StatusLine(DisplayStatus.WAITING, _end(step.turn))
    if not step.for_each:
        text = f"Waiting for child workflow {job.child_id}." if job and job.child_id else "Starting."
        return StatusLine(DisplayStatus.RUNNING, text)
    running = step.counts.get(JobStatus.IN_PROGRESS, 0)
    line = StatusLine(DisplayStatus.RUNNING, f"{_count_jobs(step)} Child workflows running: {running:,}.")
    if step.turn:
        line = line.add(_end(step.turn))
    return line.add(_with_subject(job)) if job and job.status is JobStatus.FAILED else line


def _describe_timer(step: StepState) -> StatusLine:
    end = step.job.due_at if step.job else None
    expiry = f" Expires at {format_time(end)}." if end else ""
    if step.tool_id == WorkflowTool.APPROVAL:
        text = _explain("Waiting for approval", step.question) + expiry
        return StatusLine(DisplayStatus.NEEDS_APPROVAL, text, end)
    if step.tool_id == WorkflowTool.RETEST:
        return StatusLine(DisplayStatus.WAITING, f"Waiting for the retest of the finding.{expiry}", end)
    if step.tool_id == WorkflowTool.RECEIVE:
        text = "Signal received." if step.has_value else f"Waiting for a signal.{expiry}"
        return StatusLine(DisplayStatus.WAITING, text, end)
    text = f"Sleeping until {format_time(end)}." if end else "Waiting for the run to continue."
    return StatusLine(DisplayStatus.WAITING, text, end)


def _describe_ended_step(step: StepState, run: RunState) -> StatusLine:
    status = DisplayStatus(step.status.value)
    job = step.job
    if step.has_value and step.status is not StepStatus.COMPLETED:
        text = _explain_skip(step, run) if status is DisplayStatus.SKIPPED else f"{status.capitalize()}."
        return StatusLine(status, f"{text} The signal for this step had already arrived.")
    if step.had_nothing_to_undo:
        return StatusLine(DisplayStatus.SKIPPED, _describe_skipped_undo(step))
    if status is DisplayStatus.SKIPPED and job is None:
        return StatusLine(status, _explain_skip(step, run))
    if step.is_scan or step.for_each or step.total > 1:
        return _describe_ended_fan_out(step)
    if job is None:
        return StatusLine(status, f"{status.capitalize()}.")
    if (step.tool_id, status) == (WorkflowTool.RECEIVE, DisplayStatus.COMPLETED) and not step.is_copied:
        return StatusLine(
            status, "Signal received." if step.has_value else "Finished without receiving a signal."
        )
    line = describe_job(job)
    if job.status.value == step.status.value:
        return line
    if status is DisplayStatus.COMPLETED:
        return StatusLine(
            DisplayStatus.PARTLY_FAILED if job.status is JobStatus.FAILED else status, line.text
        )
    ending = " after its attempt had succeeded" if job.status is JobStatus.COMPLETED else ""
    return StatusLine(status, f"{status.capitalize()}{ending}.")


def _describe_ended_fan_out(step: StepState) -> StatusLine:
    line = StatusLine(DisplayStatus(step.status.value), _count_jobs(step))
    job = step.job
    if step.status is StepStatus.CANCELLED:
        text = _explain("Cancelled", job.error if job and job.status is JobStatus.CANCELLED else None)
        return replace(line, text=f"{text} {line.text}" if job else text)
    if step.status is StepStatus.COMPLETED:
        if step.counts.get(JobStatus.FAILED):
            line = StatusLine(
                DisplayStatus.PARTLY_FAILED, f"{line.text} That is within the step's failure tolerance."
            )
        elif step.is_scan and step.counts.keys() == {JobStatus.SKIPPED}:
            line = StatusLine(DisplayStatus.SKIPPED, f"{line.text} The step scanned nothing.")
        elif job and job.lost_attempt:
            line = replace(line, status=DisplayStatus.RECOVERED)
    if job and (job.status is JobStatus.FAILED or job.lost_attempt):
        return line.add(_with_subject(job))
    return line


def _explain_skip(step: StepState, run: RunState) -> str:
    if step.undoes:
        return f"Not needed: {step.undoes} did not have to be compensated."
    upstream = find_upstream({each.step_id: each.needs for each in run.steps}, step.step_id)
    if step.condition is Condition.FAILURE:
        if any(each.step_id in upstream and each.status is StepStatus.FAILED for each in run.steps):
            return "Not needed: the steps that it handles never started."
        return "Not needed: no earlier step failed."
    for status in (StepStatus.FAILED, StepStatus.CANCELLED, StepStatus.SKIPPED):
        for each in run.steps:
            if each.step_id in upstream and each.status is status:
                verb = "failed" if status is StepStatus.FAILED else f"was {status}"
                return f"Skipped, because {each.step_id} {verb}."
    return f"No longer needed, because step {step.unless} finished first." if step.unless else "Skipped."


def _count_jobs(step: StepState) -> str:
    """Count the ended jobs with the failures first, as in "2 of 60 failed, 58 completed."."""
    if not step.total:
        return "There was nothing to process." if not step.is_copied else f"{step.status.capitalize()}."
    order = (JobStatus.FAILED, JobStatus.COMPLETED, JobStatus.CANCELLED, JobStatus.SKIPPED)
    counts = [(step.counts[status], status) for status in order if step.counts.get(status)]
    if not counts:
        return f"{0 if step.status is StepStatus.RUNNING else step.total:,} of {step.total:,} finished."
    (count, status), *others = counts
    rest = "".join(f", {number:,} {name}" for number, name in others)
    return f"{count:,} of {step.total:,} {status}{rest}."


def _with_subject(job: JobState) -> str:
    text = describe_job(job).text
    if not job.subject:
        return text
    subject = f"Element {job.subject}" if _NUMBER.fullmatch(job.subject) else job.subject
    if job.status in (JobStatus.FAILED, JobStatus.COMPLETED):
        return f"{subject} {text[0].lower()}{text[1:]}"
    return f"{subject}: {text}"


def describe_job(job: JobState) -> StatusLine:
    """Say what a step is doing for one element or host."""
    line = _describe_ended_job(job) if job.status in JOBS.terminal else _describe_open_job(job)
    if job.lost_attempt:
        line = line.add(f"The worker crashed or stopped responding during attempt {job.lost_attempt}.")
        if job.status is JobStatus.COMPLETED:
            line = replace(line, status=DisplayStatus.RECOVERED)
    if job.warning:
        line = replace(line.add(job.warning), status=DisplayStatus.BLOCKED)
    return line


def _describe_open_job(job: JobState) -> StatusLine:
    if job.status is JobStatus.IN_PROGRESS:
        text = f"Running attempt {job.attempt}" if job.attempt > 1 else "Running"
        if job.started_at:
            text += f" since {format_time(job.started_at)}"
        line = StatusLine(DisplayStatus.RUNNING, _explain(text, describe_progress(job.progress)))
    elif job.due_at and job.is_snoozed:
        times = "once" if job.snoozes == 1 else f"{job.snoozes:,} times"
        text = f"The step asked to run again at {format_time(job.due_at)} (snoozed {times})."
        return StatusLine(DisplayStatus.SNOOZED, text, job.due_at)
    elif job.due_at and job.failures:
        limit = f" of {job.last_attempt}" if job.last_attempt else ""
        text = _explain(f"Attempt {job.attempt}{limit} failed", job.error)
        return StatusLine(
            DisplayStatus.RETRYING, f"{text} Next attempt at {format_time(job.due_at)}.", job.due_at
        )
    elif job.due_at:
        line = StatusLine(DisplayStatus.WAITING, f"Postponed until {format_time(job.due_at)}.", job.due_at)
    else:
        attempt = job.attempt if job.is_snoozed else job.attempt + 1
        text = f"Attempt {attempt} is queued" if attempt > 1 else "Queued"
        is_explained = job.warning or job.wait_reason
        if job.limits and not is_explained:
            text += f" until a worker is free and the step's limits allow it: {'; '.join(job.limits)}"
        elif not is_explained:
            text += " until a worker is free"
        line = StatusLine(DisplayStatus.QUEUED, f"{text}.")
        if job.wait_reason:
            line = line.add(job.wait_reason)
    return line.add(_explain("Last error", job.error)) if job.error else line


def _describe_ended_job(job: JobState) -> StatusLine:
    status = DisplayStatus(job.status.value)
    if job.decision:
        verb = "Approved" if job.decision["approved"] else "Refused"
        reason = scrub_text(job.decision["reason"] or "")  # Notifications quote this line.
        return StatusLine(status, _explain(f"{verb} by {job.decision['by']}", reason))
    text = status.capitalize()
    if job.attempt > 1 and status in (DisplayStatus.COMPLETED, DisplayStatus.FAILED):
        text += f" on attempt {job.attempt}"
    return StatusLine(status, _explain(text, job.error))


def describe_progress(progress: object) -> str:
    """Put a task's progress report into words, such as "rows (3 of 10)". Return "" without one."""
    match progress:
        case {"note": str(note), "done": int(done), "total": int(total)}:
            return f"{note} ({done:,} of {total:,})"
        case {"note": str(note), "done": int(done)}:
            return f"{note} ({done:,})"
        case {"note": str(note)}:
            return note
    return ""


def _explain(text: str, reason: str | None) -> str:
    return _end(f"{text}: {reason}" if reason else text)


def _end(text: str) -> str:
    return text if text.endswith((".", "?", "!", "…")) else f"{text}."


def _join(names: Sequence[str]) -> str:
    more = f" and {len(names) - _MAX_NAMES} more" if names[_MAX_NAMES:] else ""
    return ", ".join(names[:_MAX_NAMES]) + more
