# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Job finalization: recording the outcome of each job attempt in a batch.

One transaction locks the jobs, merges their results and updates their statuses, in that order. A job is
changed only if it is still in progress and has the expected attempt number. A cancelled job therefore stays
cancelled, and repeating the transaction has no effect.

A batch is normally finalized when its Temporal activity ends. In a slow batch, the jobs that have finished
are finalized earlier, so that one long job does not delay the others' results.

Source: job registry specification, "Results".
"""

import hashlib
import random
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from enum import StrEnum
from typing import Final, NamedTuple
from uuid import UUID

from runlane.core.offload import run_in_thread
from runlane.core.outcomes import Outcome
from runlane.core.redaction.scrub import scrub_excerpt, scrub_text
from runlane.db import commands, query
from runlane.db.connection import Connection, Record, encode_json
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.registry.fleet.presence import is_near_outage_sql
from runlane.registry.lifecycle.guards import COMPLETED, IN_PROGRESS, PENDING, is_optional_sql, job_allows_sql
from runlane.registry.lifecycle.retry_backoff import UNCLAIMED_DELAY
from runlane.registry.lifecycle.states import (
    FREE_OUTCOMES,
    JOBS,
    MAX_FAILURES,
    MAX_FREE_ATTEMPTS,
    MAX_LOSSES,
    QUARANTINED,
    AttemptDecision,
    JobStatus,
    JobVerb,
    decide_transition,
)
from runlane.scanning.tools.outcomes import JobReason, parse_reason

MAX_MERGE_FAILURES: Final = 3
"""Failed merges after which a job fails. Source: job registry specification, "Results" (three attempts)."""

MAX_OPTIONAL_FAILURES: Final = 2
"""Failed attempts allowed per job of an optional step, so that a broken program barely delays its run."""

MAX_PARTIAL_CHARS: Final = 16_384

SLOW_BATCH_S: Final = 60
"""The minimum time that a submitted result waits before it is merged while its batch is still running."""

AGE_DIVISOR: Final = 4
"""Divides a running batch's age to give the time that its results wait before being merged.

A day-long batch is then merged about 20 times, each of which adds about 12 events to the workflow history.
"""

_QUARANTINE_ERROR: Final = (
    f"The job was given up because {MAX_LOSSES} worker processes died while running it, and no general "
    "outage explains this."
)
_INTERRUPTED_ERROR: Final = f"{MAX_FREE_ATTEMPTS} attempts were interrupted. Check the health of the workers."


class BatchEnding(StrEnum):
    """How the Temporal activity that ran a batch of jobs ended.

    If the worker submitted no result for a job, the job's outcome is derived from this value.
    """

    ENDED = "ended"  # It returned, so the worker has lost any job without a result.
    LOST = "lost"  # Heartbeat timeout or broken control stream.
    RELEASED = "released"  # The worker drained, or the workflow restarted.
    CANCELLED = "cancelled"
    RUNNING = "running"  # Still running: only staged results are finalized.


class OpenAttempt(NamedTuple):
    """An in-progress job attempt and the outcome that its worker submitted, if any.

    The fields are in the order of the columns of `_ATTEMPTS`.
    """

    job_id: UUID
    attempt: int
    workspace_id: UUID
    run_id: UUID
    step_id: str
    tool_id: str
    category: str
    target_id: UUID | None
    asset_id: UUID | None
    service_id: UUID | None
    dispatch_id: UUID
    worker_id: UUID
    claimed_at: datetime
    observed_at: datetime
    staged_at: datetime | None
    failures: int
    failures_before: int
    """Failed attempts of the job that this one reruns. They count against the same retry budget."""
    free_attempts: int
    losses: int
    merge_failures: int
    error: str | None
    is_complete: bool
    is_reachable: bool
    result_id: UUID | None
    is_optional: bool
    """Whether the job's step is optional. It is looked up only if the worker reported a problem."""
    staged: Outcome | None
    coverage: Mapping[str, object]
    body_key: tuple[UUID, int]
    """The job id and attempt named in the result body. They differ when a retained result is merged again."""
    reason: JobReason | None
    rejected: Mapping[str, int]
    """The number of records that were read but not reported, by reason."""

    @property
    def subject(self) -> tuple[UUID, UUID]:
        """Equal for the jobs of a batch that check one site on different addresses."""
        return self.dispatch_id, self.service_id or self.job_id


@dataclass(frozen=True, slots=True)
class StagedBody:
    """Scan records that a worker has submitted and that have not yet been merged.

    The records are either in `body` or in object storage under `object_key`.
    """

    result_id: UUID
    body: bytes | None
    object_key: str | None
    size_bytes: int
    sha256: bytes


@dataclass(frozen=True, slots=True)
class FinalizedAttempt:
    """The outcome of an attempt and the resulting change to its job."""

    attempt: OpenAttempt
    outcome: Outcome
    transition: AttemptDecision
    error: str | None = None
    partial: str | None = None
    summary: dict[str, object] = field(default_factory=dict)


# This starts from the attempts. If few jobs were unfinished when the statistics were gathered, the planner
# would search for the batches' jobs by reading all unfinished ones.
# The columns are in the order of `OpenAttempt`, which saves looking each of them up by name.
_ATTEMPTS = f"""
SELECT j.id, j.attempt, j.workspace_id, j.run_id, j.step_id, j.tool_id, j.category, j.target_id, j.asset_id,
       j.service_id, j.dispatch_id, j.worker_id, a.claimed_at, a.observed_at, a.staged_at, j.failures,
       j.failures_before, j.free_attempts, j.losses, a.merge_failures, a.staged_error, a.is_complete IS TRUE,
       a.is_reachable IS TRUE, a.result_id,
       CASE WHEN a.staged_outcome <> '{Outcome.COMPLETED}' THEN {is_optional_sql("j")} ELSE false END,
       a.staged_outcome, a.coverage, coalesce(a.body_job_id, j.id),
       coalesce(a.body_attempt, j.attempt), a.staged_reason, a.staged_rejections
FROM job_attempts a
CROSS JOIN {lookup_sql("jobs", "id = a.job_id")} j
WHERE a.dispatch_id = ANY($1::uuid[]) AND j.dispatch_id = a.dispatch_id AND j.attempt = a.attempt
  AND j.status = {IN_PROGRESS}
ORDER BY j.id
"""

_BODIES = """
SELECT id, body, object_key, size_bytes, sha256 FROM job_results WHERE id = ANY($1::uuid[])
"""

# Here and below, coalesce hides the state from the planner. Statistics from an idle moment say that no job
# is in progress, and it would then compare every running job with every id.
_LOCK = f"""
SELECT j.id, a.staged_at IS NOT NULL AS is_staged
FROM jobs j
JOIN unnest($1::uuid[], $2::int[]) AS m (id, attempt) ON m.id = j.id AND m.attempt = j.attempt
JOIN job_attempts a ON a.job_id = j.id AND a.attempt = j.attempt
WHERE coalesce({job_allows_sql(JobVerb.COMPLETE, "j")}, false)
ORDER BY j.id
FOR UPDATE OF j, a
"""

# An outage loses every running job. If that counted, they would all become suspects and run one at a time.
_IS_NEAR_OUTAGE = f"SELECT {is_near_outage_sql('statement_timestamp()')}"

_DECISION_COLUMNS = """id uuid, attempt int, status text, delay interval, charged bool, free bool, lost bool,
  retryable bool, reason text, result_ref uuid"""
_WRITE_JOBS = f"""
UPDATE jobs
SET status = v.status,
    completed_at = CASE WHEN v.status <> {PENDING} THEN clock_timestamp() END,
    dispatch_id = CASE WHEN v.status <> {PENDING} THEN jobs.dispatch_id END,
    worker_id = CASE WHEN v.status <> {PENDING} THEN jobs.worker_id END,
    picked_at = CASE WHEN v.status <> {PENDING} THEN jobs.picked_at END,
    due_at = CASE WHEN v.status = {PENDING} THEN clock_timestamp() + v.delay ELSE jobs.due_at END,
    failures = jobs.failures + v.charged::int,
    free_attempts = jobs.free_attempts + v.free::int,
    losses = jobs.losses + (v.lost AND NOT $is_outage::bool)::int,
    isolated = jobs.isolated OR v.lost,
    quarantined = v.reason = '{QUARANTINED}',
    retryable = v.retryable,
    reason = nullif(v.reason, ''),
    result_ref = v.result_ref
FROM {query.unnest_sql("v", _DECISION_COLUMNS)}
WHERE jobs.id = v.id AND jobs.attempt = v.attempt AND coalesce({job_allows_sql(JobVerb.COMPLETE)}, false)
"""

# A special case of `_WRITE_JOBS` that avoids encoding and decoding eight more arrays.
_COMPLETE_JOBS = f"""
UPDATE jobs
SET status = {COMPLETED}, completed_at = clock_timestamp(), quarantined = false, retryable = false,
    reason = NULL, result_ref = NULL
FROM unnest($1::uuid[], $2::int[]) AS v (id, attempt)
WHERE jobs.id = v.id AND jobs.attempt = v.attempt AND coalesce({job_allows_sql(JobVerb.COMPLETE)}, false)
"""

# PostgreSQL would parse a jsonb[] parameter all at once, in several kilobytes of fresh memory per element.
_WRITE_ATTEMPTS = """
UPDATE job_attempts
SET ended_at = clock_timestamp(), outcome = v.outcome, charged = v.charged, summary = v.summary::jsonb,
    result_id = CASE WHEN v.keep THEN job_attempts.result_id END
FROM unnest($1::uuid[], $2::int[], $3::text[], $4::bool[], $5::text[], $6::bool[])
  AS v (job_id, attempt, outcome, charged, summary, keep)
WHERE job_attempts.job_id = v.job_id AND job_attempts.attempt = v.attempt
  AND coalesce(job_attempts.ended_at IS NULL, false)
"""

_WRITE_ERRORS = """
INSERT INTO job_error_logs (workspace_id, job_id, attempt, outcome, message, partial, digest)
SELECT * FROM unnest($1::uuid[], $2::uuid[], $3::int[], $4::text[], $5::text[], $6::text[], $7::bytea[])
ON CONFLICT (workspace_id, job_id, digest) DO UPDATE
SET occurrences = job_error_logs.occurrences + 1, attempt = excluded.attempt,
  last_occurred_at = clock_timestamp(),
    partial = coalesce(excluded.partial, job_error_logs.partial)
"""

_COUNT_MERGE_FAILURE = """
UPDATE job_attempts SET merge_failures = merge_failures + 1
WHERE (job_id, attempt) IN (SELECT * FROM unnest($1::uuid[], $2::int[]))
"""

_KEEP_RESULTS = "UPDATE job_results SET kept = true WHERE id = ANY($1::uuid[])"

_RELEASE_UNCLAIMED = f"""
UPDATE jobs SET dispatch_id = NULL, isolated = isolated OR $2,
  due_at = greatest(due_at, clock_timestamp() + $3)
WHERE dispatch_id = ANY($1::uuid[]) AND completed_at IS NULL AND status = {PENDING}
"""

_CLOSE = """
UPDATE dispatches SET closed_at = clock_timestamp() WHERE id = ANY($1::uuid[]) AND closed_at IS NULL
"""

_WITH_OTHER_JOBS = """
SELECT u.id FROM unnest($1::uuid[], $2::int[]) AS u (id, finalized)
WHERE u.finalized IS DISTINCT FROM (SELECT d.size FROM dispatches d WHERE d.id = u.id)
"""

_CLAIMED_LATE = f"""
SELECT DISTINCT dispatch_id FROM jobs
WHERE dispatch_id = ANY($1::uuid[]) AND completed_at IS NULL AND status = {IN_PROGRESS}
"""

_DISCARD = """
DELETE FROM job_results r
WHERE r.id IN (
    SELECT unnest($1::uuid[])
    UNION SELECT a.result_id FROM job_attempts a
    WHERE a.dispatch_id = ANY($2::uuid[]) AND a.result_id IS NOT NULL
  ) AND NOT r.kept
  AND NOT EXISTS (SELECT 1 FROM job_attempts a WHERE a.result_id = r.id AND a.ended_at IS NULL)
RETURNING r.object_key
"""


async def list_open_attempts(conn: Connection, dispatch_ids: Sequence[UUID]) -> list[OpenAttempt]:
    """Return the in-progress job attempts of these batches, without locking them.

    The caller can then load the attempts' results before it takes any locks.
    """
    rows = await conn.fetch(_ATTEMPTS, list(dispatch_ids))
    return [_to_attempt(row) for row in rows]


async def list_staged_bodies(conn: Connection, attempts: Sequence[OpenAttempt]) -> list[StagedBody]:
    """Return the result data that workers submitted for these attempts, without duplicates."""
    ids = sorted({attempt.result_id for attempt in attempts if attempt.result_id is not None})
    rows = await conn.fetch(_BODIES, ids) if ids else []
    return [StagedBody(*row) for row in rows]


async def lock_attempts(conn: Connection, attempts: Sequence[OpenAttempt]) -> list[OpenAttempt]:
    """Lock the given job attempts, and return those whose outcome the caller can now record.

    An attempt is omitted if it has already ended. It is also omitted if its worker submitted a result after
    the caller read `attempts`, because the caller has not loaded that result.
    """
    if not attempts:
        return []
    rows = await conn.fetch(_LOCK, [a.job_id for a in attempts], [a.attempt for a in attempts])
    locked = {row["id"]: row["is_staged"] for row in rows}
    return [a for a in attempts if locked.get(a.job_id) is (a.staged is not None)]


def decide(
    attempt: OpenAttempt, outcome: Outcome, error: str | None = None, *, lost_incarnations: int = 0
) -> FinalizedAttempt:
    """Decide whether a job completes, fails or is retried after its attempt has ended with `outcome`.

    If the job fails and `error` is not given, a default message is used. `lost_incarnations` is the number of
    worker processes that died while running the job.
    """
    if attempt.is_optional and outcome is Outcome.REJECTED:  # The worker cannot start the program.
        outcome = Outcome.TOOL_FAILED
    forfeited = MAX_FAILURES - MAX_OPTIONAL_FAILURES if attempt.is_optional else 0
    transition = decide_transition(
        outcome,
        failures=attempt.failures + attempt.failures_before + forfeited,
        free_attempts=attempt.free_attempts,
        worker_losses=lost_incarnations,
        jitter=random.uniform(-1, 1),  # noqa: S311  # Not used for security.
    )
    if transition.verb is JobVerb.FAIL and error is None:
        error = _QUARANTINE_ERROR if transition.reason == QUARANTINED else _INTERRUPTED_ERROR
    return FinalizedAttempt(attempt, outcome, transition, error)


def unstaged_outcome(ending: BatchEnding) -> Outcome:
    """Return the outcome of a job whose worker submitted no result."""
    return Outcome.LOST if ending in (BatchEnding.ENDED, BatchEnding.LOST) else Outcome.RELEASED


async def write_decisions(conn: Connection, decisions: Sequence[FinalizedAttempt]) -> None:
    """Store the outcomes of job attempts: update the jobs and their attempts, and log any errors.

    A job is left unchanged if its status or attempt number has changed since the outcome was decided.
    """
    if not decisions:
        return
    ids = [d.attempt.job_id for d in decisions]
    numbers = [d.attempt.attempt for d in decisions]
    kept = [d.attempt.result_id if d.outcome is Outcome.MERGE_FAILED else None for d in decisions]
    if all(d.outcome is Outcome.COMPLETED and not d.transition.reason for d in decisions):
        await conn.execute(_COMPLETE_JOBS, ids, numbers)
    else:
        lost = [d.outcome is Outcome.LOST for d in decisions]
        await query.execute(
            conn,
            _WRITE_JOBS,
            id=ids,
            attempt=numbers,
            status=[JOBS.advance(JobStatus.IN_PROGRESS, d.transition.verb) for d in decisions],
            delay=[d.transition.delay for d in decisions],
            charged=[d.transition.charged for d in decisions],
            free=[d.outcome in FREE_OUTCOMES for d in decisions],
            lost=lost,
            retryable=[d.transition.retryable for d in decisions],
            reason=[d.transition.reason for d in decisions],
            result_ref=kept,
            is_outage=any(lost) and await conn.fetchval(_IS_NEAR_OUTAGE),
        )
    await conn.execute(
        _WRITE_ATTEMPTS,
        ids,
        numbers,
        [d.outcome for d in decisions],
        [d.transition.charged for d in decisions],
        [encode_json(d.summary) if d.summary else None for d in decisions],
        [result_id is not None for result_id in kept],
    )
    await _write_errors(conn, [d for d in decisions if d.error is not None])
    kept_ids = [result_id for result_id in kept if result_id is not None]
    if kept_ids:
        await conn.execute(_KEEP_RESULTS, kept_ids)


async def _write_errors(conn: Connection, decisions: Sequence[FinalizedAttempt]) -> None:
    if not decisions:
        return
    messages, partials = await run_in_thread(
        decisions[0].attempt.workspace_id,
        lambda: (
            [scrub_text(d.error or "") for d in decisions],
            [scrub_excerpt(d.partial, MAX_PARTIAL_CHARS) if d.partial else None for d in decisions],
        ),
    )
    await conn.execute(
        _WRITE_ERRORS,
        [d.attempt.workspace_id for d in decisions],
        [d.attempt.job_id for d in decisions],
        [d.attempt.attempt for d in decisions],
        [d.outcome for d in decisions],
        messages,
        partials,
        [
            hashlib.sha256(f"{d.outcome}\n{message}".encode()).digest()
            for d, message in zip(decisions, messages, strict=True)
        ],
    )


async def count_merge_failure(conn: Connection, attempts: Sequence[OpenAttempt]) -> None:
    """Record a failure to add the results of these job attempts to the inventory.

    This increments each attempt's `merge_failures`, which limits the number of retries.
    """
    await conn.execute(_COUNT_MERGE_FAILURE, [a.job_id for a in attempts], [a.attempt for a in attempts])


async def close_dispatches(
    conn: Connection,
    dispatch_ids: Sequence[UUID],
    *,
    is_lost: bool,
    finalized: Sequence[FinalizedAttempt] = (),
) -> set[UUID]:
    """Mark batches of jobs as ended, and requeue the jobs that no worker claimed, after a short delay.

    Set `is_lost` if the batches ended because a worker disappeared. Each requeued job then runs in a batch of
    its own.

    `finalized` lists the job attempts whose outcomes the caller has just recorded. It is optional and only
    saves work: a batch whose jobs are all listed there is not searched for unclaimed jobs.

    Returns:
        The ids of batches in which a worker claimed jobs just before the batch ended. Those jobs are still in
        progress, and the caller must record their outcomes too.
    """
    counts = Counter(decision.attempt.dispatch_id for decision in finalized)
    with_others = await conn.fetch(_WITH_OTHER_JOBS, dispatch_ids, [counts[i] for i in dispatch_ids])
    unfinished = [row["id"] for row in with_others]
    if unfinished:
        await conn.execute(_RELEASE_UNCLAIMED, unfinished, is_lost, UNCLAIMED_DELAY)
    await conn.execute(_CLOSE, list(dispatch_ids))
    rows = await conn.fetch(_CLAIMED_LATE, unfinished) if unfinished else []
    return {row["dispatch_id"] for row in rows}


async def discard_results(
    conn: Connection, result_ids: Sequence[UUID], dispatch_ids: Sequence[UUID]
) -> list[str]:
    """Delete the raw job results that are no longer needed.

    The candidates are the results in `result_ids` and all results of the batches in `dispatch_ids`. A
    candidate is kept if a job in progress still refers to it, or if it could not be merged and may be tried
    again.

    Returns the object storage keys that the caller should delete after committing.
    """
    rows = await conn.fetch(_DISCARD, list(result_ids), list(dispatch_ids))
    return [row["object_key"] for row in rows if row["object_key"]]


def _to_attempt(row: Record) -> OpenAttempt:
    *unchanged, staged, coverage, body_job_id, body_attempt, reason, rejected = row
    return OpenAttempt._make(
        (
            *unchanged,
            Outcome(staged) if staged else None,
            coverage or {},
            (body_job_id, body_attempt),
            parse_reason(reason),
            rejected or {},
        )
    )


# Each batch is checked separately, starting from its attempts.
def _is_slow_sql(wait_s: str) -> str:
    return f"""
d.closed_at IS NULL AND d.created_at < clock_timestamp() - make_interval(secs => {wait_s})
AND EXISTS (
  SELECT FROM job_attempts a JOIN jobs j ON j.id = a.job_id AND j.attempt = a.attempt
  WHERE a.dispatch_id = d.id AND a.ended_at IS NULL
    AND a.staged_at < clock_timestamp()
        - greatest(make_interval(secs => {wait_s}), (clock_timestamp() - d.created_at) / {AGE_DIVISOR})
    AND j.completed_at IS NULL AND j.status = {IN_PROGRESS} {AS_LOOKUP})
"""


_SLOW_WORKFLOWS: Final = (
    f"SELECT DISTINCT d.workflow_id FROM dispatches d WHERE {_is_slow_sql(str(SLOW_BATCH_S))} LIMIT $1"
)

_SLOW_BATCHES: Final = f"""SELECT d.id FROM dispatches d
WHERE d.run_id = $run_id AND d.workflow_id = $workflow_id AND {_is_slow_sql("$wait_s")}"""


async def nudge_slow_batches(conn: Connection, limit: int) -> int:
    """Nudge workflows to process the results of finished jobs without waiting for the rest of their batch.

    Only long-running batches are considered. Returns the number of nudges queued.
    """
    # Uses the indexes dispatches_open and job_attempts_dispatch.
    rows = await conn.fetch(_SLOW_WORKFLOWS, limit)
    return await commands.nudge(conn, [row["workflow_id"] for row in rows]) if rows else 0


async def list_slow_batches(
    conn: Connection, run_id: UUID, workflow_id: str, wait_s: float = SLOW_BATCH_S
) -> list[UUID]:
    """Return the ids of a workflow's running batches whose results have waited at least `wait_s`."""
    # Uses the index dispatches_open.
    return await query.fetch_values(
        conn, _SLOW_BATCHES, run_id=run_id, workflow_id=workflow_id, wait_s=wait_s
    )
