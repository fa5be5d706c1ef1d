# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Prometheus metrics of runs, jobs and scan workers, across all workspaces."""

from collections.abc import Sequence
from datetime import timedelta
from itertools import product
from typing import Final, Literal

from prometheus_client import Counter, Histogram
from prometheus_client.core import GaugeMetricFamily

from runlane.core import names
from runlane.core.outcomes import Outcome
from runlane.db.connection import Connection
from runlane.db.rehearsals import IS_REHEARSAL
from runlane.db.tables import job_histories
from runlane.registry.lifecycle.blocked_reasons import OBSTACLES, has_reason_sql
from runlane.registry.lifecycle.states import RUNS, JobStatus, RunStatus
from runlane.scanning.catalog import TOOLSETS
from runlane.scanning.tools import Category, Toolset
from runlane.telemetry.metrics import DURATION_BUCKETS_S

RUN_DURATION: Final = (job_histories.c.closed_at - job_histories.c.created_at).label("duration")

_RUN_SECONDS: Final = Histogram(
    "runlane_run_duration_seconds",
    "Time from the acceptance of a run to its end.",
    ["status"],
    buckets=DURATION_BUCKETS_S,
)
_ATTEMPTS: Final = Counter("runlane_job_attempts_total", "Finalized job attempts.", ["category", "outcome"])
_ATTEMPT_SECONDS: Final = Histogram(
    "runlane_job_attempt_duration_seconds",
    "Time from the claim of a job to the arrival of its result.",
    ["category"],
    buckets=DURATION_BUCKETS_S,
)
_TASK_JOBS: Final = Counter(
    "runlane_task_jobs_total", "Jobs of task steps that got their work item, or its outcome.", ["change"]
)

# Indexes: job_histories_open, jobs_live, workers_live.
_OPEN_RUNS: Final = f"""
SELECT CASE WHEN {has_reason_sql("job_histories", *OBSTACLES)} THEN 'blocked' ELSE status END AS state,
  count(*) AS runs,
  extract(epoch FROM statement_timestamp() - min(created_at))::float8 AS oldest_s
FROM job_histories WHERE closed_at IS NULL GROUP BY 1
"""
_OPEN_JOBS: Final = """
SELECT CASE WHEN starts_with(toolset, $1) THEN $2 ELSE toolset END, status, count(*)
FROM jobs WHERE completed_at IS NULL GROUP BY 1, 2
"""
_WORKERS: Final = """
SELECT count(*) FILTER (WHERE status = 'online' AND not_polling = '{}') AS online,
  count(*) FILTER (WHERE status = 'online' AND not_polling <> '{}') AS not_polling,
  count(*) FILTER (WHERE status = 'draining') AS draining
FROM workers WHERE status IN ('online', 'draining')
"""


def initialize_run_metrics() -> None:
    """Initialize the run metrics to zero, because Prometheus misses the first increment of a new series."""
    for status in RUNS.terminal:
        _RUN_SECONDS.labels(status)


def initialize_job_metrics() -> None:
    """Initialize the job metrics to zero, because Prometheus misses the first increment of a new series."""
    for category, outcome in product(Category, Outcome):
        _ATTEMPTS.labels(category, outcome)


def record_run_end(status: RunStatus, duration: timedelta) -> None:
    if not IS_REHEARSAL.get():
        _RUN_SECONDS.labels(status).observe(duration.total_seconds())


def record_task_jobs(change: Literal["enqueued", "ended"], count: int) -> None:
    if not IS_REHEARSAL.get():
        _TASK_JOBS.labels(change).inc(count)


def record_attempts(category: str, outcome: Outcome, durations: Sequence[timedelta | None]) -> None:
    """Count finished job attempts in the metrics. An attempt's duration is None if no result arrived."""
    _ATTEMPTS.labels(category, outcome).inc(len(durations))
    histogram = _ATTEMPT_SECONDS.labels(category)
    for duration in durations:
        if duration is not None:
            histogram.observe(duration.total_seconds())


async def registry_metrics(conn: Connection) -> list[GaugeMetricFamily]:
    """Return Prometheus gauges that count the unfinished runs and jobs and the connected scan workers."""
    runs = GaugeMetricFamily("runlane_open_runs", "Unfinished runs.", labels=["state"])
    oldest = GaugeMetricFamily("runlane_oldest_run_seconds", "Age of the oldest open run.", labels=["state"])
    by_state = {state: (count, age_s) for state, count, age_s in await conn.fetch(_OPEN_RUNS)}
    for state in (RunStatus.ACCEPTED, RunStatus.RUNNING, "blocked"):
        count, age_s = by_state.get(state, (0, 0))
        runs.add_metric([state], count)
        oldest.add_metric([state], age_s)

    jobs = GaugeMetricFamily("runlane_open_jobs", "Unfinished jobs.", labels=["toolset", "status"])
    rows = await conn.fetch(_OPEN_JOBS, names.COMMAND_TOOLSET_PREFIX, Toolset.COMMAND)
    counts = {(toolset, status): count for toolset, status, count in rows}
    for labels in product(TOOLSETS, (JobStatus.PENDING, JobStatus.IN_PROGRESS)):
        jobs.add_metric(labels, counts.get(labels, 0))

    workers = GaugeMetricFamily("runlane_scan_workers", "Connected scan workers.", labels=["state"])
    for row in await conn.fetch(_WORKERS):
        for state, count in row.items():
            workers.add_metric([state], count)
    return [runs, oldest, jobs, workers]
