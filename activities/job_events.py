"""Events for finalized job attempts. No I/O."""

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import TypedDict, TypeVar
from uuid import UUID

from runlane.core import names
from runlane.events import EVENT_CATALOG, Envelope, Leaf, envelope
from runlane.events.payloads.scanning import (
    JobCompleted,
    JobFailed,
    JobPayload,
    JobReleased,
    JobRetried,
    JobSkipped,
)
from runlane.registry.jobs.finalization import FinalizedAttempt, OpenAttempt
from runlane.registry.lifecycle.states import JobVerb

_JOB = EVENT_CATALOG.job
JobPayloadT = TypeVar("JobPayloadT", bound=JobPayload)


def build_job_events(decisions: Sequence[FinalizedAttempt], now: datetime) -> list[Envelope]:
    """Build one `job.*` event per decision, in order. `now` is used only to report a retry's `due_at`."""
    return [_build_event(decision, now) for decision in decisions]


def _build_event(decision: FinalizedAttempt, now: datetime) -> Envelope:
    attempt, transition = decision.attempt, decision.transition
    match transition.verb:
        case JobVerb.COMPLETE:
            records, quarantined, new = (
                _count(decision.summary, k) for k in ("records", "quarantined", "new")
            )
            completed = JobCompleted(
                **_job_fields(attempt), records=records, quarantined=quarantined, new=new
            )
            return _build_envelope(_JOB.completed, completed, attempt)
        case JobVerb.FAIL:
            failures = attempt.failures + transition.charged
            failed = JobFailed(
                **_job_fields(attempt), reason=transition.reason, error=decision.error, failures=failures
            )
            return _build_envelope(_JOB.failed, failed, attempt)
        case JobVerb.REFUSE:
            return _build_envelope(
                _JOB.skipped, JobSkipped(**_job_fields(attempt), reason=transition.reason), attempt
            )
        case JobVerb.RETRY:
            due_at = (now + transition.delay).astimezone(UTC).isoformat()
            retried = JobRetried(
                **_job_fields(attempt),
                failures=attempt.failures + 1,
                due_at=due_at,
                error=decision.error,
                retry_job_id=None,
            )
            return _build_envelope(_JOB.retried, retried, attempt)
        case _:
            released = JobReleased(
                **_job_fields(attempt), outcome=decision.outcome, free_attempts=attempt.free_attempts + 1
            )
            return _build_envelope(_JOB.released, released, attempt)


class _JobFields(TypedDict):
    job_id: UUID
    run_id: UUID
    step_id: str
    tool_id: str
    attempt: int


def _job_fields(attempt: OpenAttempt) -> _JobFields:
    return {
        "job_id": attempt.job_id,
        "run_id": attempt.run_id,
        "step_id": attempt.step_id,
        "tool_id": attempt.tool_id,
        "attempt": attempt.attempt,
    }


def _build_envelope(leaf: Leaf[JobPayloadT], payload: JobPayloadT, attempt: OpenAttempt) -> Envelope:
    subject, ordinal = names.job_subject(attempt.job_id), attempt.attempt
    return envelope(leaf, payload, workspace_id=attempt.workspace_id, subject=subject, ordinal=ordinal)


def _count(summary: dict[str, object], name: str) -> int:
    value = summary.get(name, 0)
    return value if isinstance(value, int) else 0
