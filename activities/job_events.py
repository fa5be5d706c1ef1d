"""Builders for the events that report how job attempts ended. Performs no I/O."""

from collections.abc import Sequence
from datetime import UTC, datetime
from functools import lru_cache
from typing import TypedDict
from uuid import UUID

from runlane.bridge.events import (
    EVENT_CATALOG,
    TEMPLATE_ID,
    Envelope,
    EventTemplate,
    Leaf,
    TemplatedEvent,
    envelope,
)
from runlane.bridge.events.payloads import scanning
from runlane.core import names
from runlane.registry.lifecycle.states import JobVerb
from runlane.registry.scan_jobs.finalization import FinalizedAttempt, OpenAttempt

_JOB = EVENT_CATALOG.job


def build_job_events(decisions: Sequence[FinalizedAttempt], now: datetime) -> list[Envelope | TemplatedEvent]:
    """Build an event, such as `job.completed` or `job.failed`, for each job attempt in `decisions`.

    If the job will be retried, the event's `due_at` is `now` plus the retry delay.
    """
    return [_build_event(decision, now) for decision in decisions]


class _JobFields(TypedDict):
    job_id: UUID
    run_id: UUID
    step_id: str
    tool_id: str
    attempt: int


def _build_event(decision: FinalizedAttempt, now: datetime) -> Envelope | TemplatedEvent:
    job, transition, code = decision.attempt, decision.transition, decision.outcome.value
    if transition.verb is JobVerb.COMPLETE:
        return _build_completed_event(job, decision.summary)
    fields = _JobFields(
        job_id=job.job_id, run_id=job.run_id, step_id=job.step_id, tool_id=job.tool_id, attempt=job.attempt
    )
    failures = job.failures + transition.charged
    match transition.verb:
        case JobVerb.FAIL:
            failed = scanning.JobFailed(
                **fields, reason=transition.reason, error_code=code, failures=failures
            )
            return _wrap(_JOB.failed, failed, job)
        case JobVerb.REFUSE:
            return _wrap(_JOB.skipped, scanning.JobSkipped(**fields, reason=transition.reason), job)
        case JobVerb.RETRY:
            due_at = (now + transition.delay).astimezone(UTC).isoformat()
            retried = scanning.JobRetried(
                **fields, failures=job.failures + 1, due_at=due_at, error_code=code, retry_job_id=None
            )
            return _wrap(_JOB.retried, retried, job)
        case _:
            free_attempts = job.free_attempts + 1
            released = scanning.JobReleased(**fields, outcome=decision.outcome, free_attempts=free_attempts)
            return _wrap(_JOB.released, released, job)


def _build_completed_event(job: OpenAttempt, summary: dict[str, object]) -> TemplatedEvent:
    counts = _count(summary, "read"), _count(summary, "rejected"), _count(summary, "new")
    template = _build_completed_template(
        job.workspace_id, job.run_id, job.step_id, job.tool_id, job.attempt, counts
    )
    return TemplatedEvent(template, (job.job_id,))


@lru_cache
def _build_completed_template(
    workspace_id: UUID, run_id: UUID, step_id: str, tool_id: str, attempt: int, counts: tuple[int, int, int]
) -> EventTemplate:
    read, rejected, new = counts
    fields = _JobFields(job_id=TEMPLATE_ID, run_id=run_id, step_id=step_id, tool_id=tool_id, attempt=attempt)
    payload = scanning.JobCompleted(**fields, records=read - rejected, quarantined=rejected, new=new)
    subject = names.job_subject(TEMPLATE_ID)
    example = envelope(_JOB.completed, payload, workspace_id=workspace_id, subject=subject)
    return EventTemplate(example, ("job_id",), attempt)


def _wrap[JobPayloadT: scanning.JobPayload](
    leaf: Leaf[JobPayloadT], payload: JobPayloadT, job: OpenAttempt
) -> Envelope:
    subject = names.job_subject(job.job_id)
    return envelope(leaf, payload, workspace_id=job.workspace_id, subject=subject, ordinal=job.attempt)


def _count(summary: dict[str, object], name: str) -> int:
    value = summary.get(name, 0)
    return value if isinstance(value, int) else 0
