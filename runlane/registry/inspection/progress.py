# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Job counts and completion estimates for clients that poll a run every second.

To keep polls cheap, the counts of jobs that ended more than `RECENT_S` seconds ago are cached. Only the other
jobs are read from the database. The cache can miss a job if the transaction that ends the job takes longer
than `RECENT_S` to commit.
"""

from collections import Counter, OrderedDict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Final
from uuid import UUID

from runlane.core.read_models import described, read_model
from runlane.db.connection import Connection
from runlane.registry.lifecycle.guards import LIVE_JOB
from runlane.registry.lifecycle.states import JOBS, STEPS, JobStatus, StepStatus

RECENT_S: Final = 60.0
"""The window over which the current completion rate is measured."""

MIN_SAMPLE_SIZE: Final = 5
"""Finished jobs needed for a meaningful rate."""


@dataclass(frozen=True, slots=True)
class StepSnapshot:
    """The inputs for estimating a step's remaining time."""

    step_id: str
    status: StepStatus
    is_admitted: bool
    opened_at: datetime | None
    jobs: Mapping[JobStatus, int] = field(default_factory=dict)
    recent: int = 0
    """Jobs that ended in the last `RECENT_S` seconds."""

    @property
    def total(self) -> int:
        """The number of jobs that have been created for the step so far."""
        return sum(self.jobs.values())

    @property
    def ended(self) -> int:
        """The number of the step's jobs that have finished, successfully or not."""
        return sum(count for status, count in self.jobs.items() if status in JOBS.terminal)


@read_model
class Estimate:
    """An estimate of the time until a run or step finishes, or the reason why there is no estimate."""

    left_s: float | None = described("The estimated number of seconds until completion.", default=None)
    per_minute: float | None = described("Jobs finished per minute.", default=None)
    unknown: str | None = described("Why there is no estimate, or null if there is one.", default=None)


def estimate_step(step: StepSnapshot, as_of: datetime, blocked_by: str | None = None) -> Estimate:
    """Estimate a step's remaining time from the rate at which its jobs have finished recently.

    If too few jobs have finished recently, the step's average rate since its start is used instead. Pass a
    reason in `blocked_by` if the step is stalled: the reason is then reported in place of that fallback
    estimate.
    """
    if step.status in STEPS.terminal:
        return Estimate(left_s=0.0)
    if step.status is StepStatus.WAITING or step.opened_at is None:
        return Estimate(unknown="the step has not started")
    if not step.is_admitted:
        return Estimate(unknown="jobs are still being created")
    left = step.total - step.ended
    if left == 0:
        return Estimate(left_s=0.0)
    open_s = max((as_of - step.opened_at).total_seconds(), 1.0)
    if step.recent >= MIN_SAMPLE_SIZE:
        return _extrapolate(step.recent / min(open_s, RECENT_S), left)
    if blocked_by is not None:
        return Estimate(unknown=blocked_by)
    if step.ended < MIN_SAMPLE_SIZE:
        return Estimate(unknown="too few jobs have finished")
    return _extrapolate(step.ended / open_s, left)


def estimate_run(steps: Sequence[tuple[StepSnapshot, Estimate]]) -> Estimate:
    """Estimate a run's remaining time, which is known only if every step has an estimate."""
    waiting = sum(step.status is StepStatus.WAITING for step, _ in steps)
    if waiting:
        return Estimate(unknown=f"steps not yet started: {waiting}")
    for step, estimate in steps:
        if estimate.unknown is not None:
            return Estimate(unknown=f"{step.step_id}: {estimate.unknown}")
    return Estimate(left_s=max((estimate.left_s or 0.0 for _, estimate in steps), default=0.0))


def _extrapolate(per_second: float, left: int) -> Estimate:
    return Estimate(left_s=round(left / per_second, 1), per_minute=round(per_second * 60, 1))


type _StepAndStatus = tuple[str, JobStatus]

_MAX_CACHED_RUNS: Final = 200

_RECOUNT_AFTER: Final = timedelta(minutes=10)
"""The lifetime of a cache entry, which corrects counts if a transaction outlasted `RECENT_S`."""

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)

_COUNT_JOBS: Final = f"""
SELECT step_id, status, count(*) AS jobs, 0 AS stable, 0 AS recent, statement_timestamp() AS as_of
FROM jobs WHERE workspace_id = $1 AND run_id = $2 AND {LIVE_JOB}
GROUP BY step_id, status
UNION ALL
SELECT step_id, status, count(*),
       count(*) FILTER (WHERE completed_at <= statement_timestamp() - make_interval(secs => $4)),
       count(*) FILTER (WHERE completed_at > statement_timestamp() - make_interval(secs => $4)),
       statement_timestamp()
FROM jobs WHERE workspace_id = $1 AND run_id = $2 AND completed_at IS NOT NULL AND completed_at > $3
GROUP BY step_id, status
UNION ALL
SELECT step_id, '{JobStatus.COMPLETED}', sum(job_count), sum(job_count), 0, statement_timestamp()
FROM compacted_jobs WHERE workspace_id = $1 AND run_id = $2 AND completed_at > $3
GROUP BY step_id
"""


@dataclass(frozen=True, slots=True)
class JobCounts:
    """The job counts of a run.

    `jobs` maps `(step id, status)` to a count. `recent` maps a step id to its number of recently finished
    jobs.
    """

    jobs: Mapping[_StepAndStatus, int]
    recent: Mapping[str, int]

    def for_step(self, step_id: str) -> dict[JobStatus, int]:
        """Return one step's job counts by status."""
        return {status: count for (step, status), count in sorted(self.jobs.items()) if step == step_id}

    def by_status(self) -> dict[JobStatus, int]:
        """Return the whole run's job counts by status."""
        total: Counter[JobStatus] = Counter()
        for (_, status), count in sorted(self.jobs.items()):
            total[status] += count
        return dict(total)


@dataclass(slots=True)
class _CacheEntry:
    """The cached counts of a run's jobs that had ended by the time `until`."""

    until: datetime = _EPOCH
    created_at: datetime | None = None
    ended: Counter[_StepAndStatus] = field(default_factory=Counter)

    def advance(self, stable: Mapping[_StepAndStatus, int], as_of: datetime) -> None:
        self.ended.update(stable)
        self.until = as_of - timedelta(seconds=RECENT_S)
        self.created_at = self.created_at or as_of


class JobCountCache:
    """A per-process LRU cache of the counts of finished jobs."""

    def __init__(self) -> None:
        self._entries: OrderedDict[tuple[UUID, UUID], _CacheEntry] = OrderedDict()

    async def count_jobs(self, conn: Connection, workspace_id: UUID, run_id: UUID) -> JobCounts:
        """Count the jobs of an existing run, by step and status."""
        # Uses the indexes jobs_live and jobs_ended.
        run = (workspace_id, run_id)
        entry = self._entries.get(run) or _CacheEntry()
        # Read both before the query, during which a concurrent poll may advance the entry.
        since, jobs = entry.until, entry.ended.copy()
        rows = await conn.fetch(_COUNT_JOBS, workspace_id, run_id, since, RECENT_S)
        stable: Counter[_StepAndStatus] = Counter()
        recent: Counter[str] = Counter()
        for row in rows:
            key = (row["step_id"], JobStatus(row["status"]))
            jobs[key] += row["jobs"]
            stable[key] += row["stable"]
            recent[row["step_id"]] += row["recent"]
        if rows and entry.until == since:  # Otherwise a concurrent poll has already cached these jobs.
            entry.advance(stable, rows[0]["as_of"])
            self._store(run, entry, rows[0]["as_of"])
        return JobCounts(jobs, recent)

    def _store(self, run: tuple[UUID, UUID], entry: _CacheEntry, as_of: datetime) -> None:
        if entry.created_at is not None and as_of - entry.created_at > _RECOUNT_AFTER:
            self._entries.pop(run, None)
            return
        self._entries[run] = entry
        self._entries.move_to_end(run)
        if len(self._entries) > _MAX_CACHED_RUNS:
            self._entries.popitem(last=False)
