"""The catalog of sweeps, and their settings.

Source: job registry specification, "When something goes wrong" and "Retention".
"""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from enum import StrEnum
from types import MappingProxyType
from typing import Final


class SweepPart(StrEnum):
    """One part of a sweep, such as deleting old jobs. A sweep runs one or more."""

    SILENT_WORKERS = "silent_workers"
    MISSING_POLLS = "missing_polls"
    LATE_NUDGES = "late_nudges"
    LOST_WORKFLOWS = "lost_workflows"
    ORPHANED_JOBS = "orphaned_jobs"
    SLOW_BATCHES = "slow_batches"
    FAILED_MERGES = "failed_merges"
    FAR_FUTURE = "far_future"
    STALLED_RUNS = "stalled_runs"
    LATE_DELIVERIES = "late_deliveries"
    MISSED_FIRINGS = "missed_firings"
    EXPIRED_ACCEPTANCES = "expired_acceptances"
    REPORTED_FIXES = "reported_fixes"
    REMINDERS = "reminders"
    PROJECT_SUMMARIES = "project_summaries"
    STALE_INVENTORY = "stale_inventory"
    OLD_JOBS = "old_jobs"
    OLD_RUNS = "old_runs"
    THIN_RUNS = "thin_runs"
    RUN_OUTCOMES = "run_outcomes"
    ROUTINE_JOBS = "routine_jobs"
    REPLACED_RESPONSES = "replaced_responses"
    STAGED_RESULTS = "staged_results"
    STAGED_OBJECTS = "staged_objects"
    UPLOADS = "uploads"
    SCREENSHOTS = "screenshots"
    AUDIT_EVENTS = "audit_events"
    OUTBOX_DAYS = "outbox_days"
    OLD_ROWS = "old_rows"
    DELETED_WORKSPACES = "deleted_workspaces"
    WAITING_WORK = "waiting_work"
    SCHEDULED_WORK = "scheduled_work"
    ENDED_WORK = "ended_work"
    EXPOSURES = "exposures"
    ADVISORIES = "advisories"
    FEEDS = "feeds"
    SOURCES = "sources"
    TICKETS = "tickets"


@dataclass(frozen=True, slots=True)
class Sweep:
    """A list of parts that runs at a fixed interval."""

    name: str
    every: timedelta
    parts: tuple[SweepPart, ...]
    description: str
    at: timedelta = timedelta(0)
    """Offset from the start of each interval. For a daily sweep, the approximate UTC time."""
    is_concurrent: bool = False
    """Whether the parts run at once and executions may overlap, so that a slow part delays no other."""


MINUTE: Final = timedelta(minutes=1)
HOUR: Final = timedelta(hours=1)
DAY: Final = timedelta(days=1)

_ALL: Final = (
    Sweep(
        "frequent",
        MINUTE,
        (
            SweepPart.SILENT_WORKERS,
            SweepPart.MISSING_POLLS,
            SweepPart.SCHEDULED_WORK,
            SweepPart.LATE_NUDGES,
            SweepPart.LOST_WORKFLOWS,
            SweepPart.ORPHANED_JOBS,
            SweepPart.SLOW_BATCHES,
            SweepPart.FAILED_MERGES,
            SweepPart.LATE_DELIVERIES,
            SweepPart.FAR_FUTURE,
            SweepPart.STALLED_RUNS,
            SweepPart.MISSED_FIRINGS,
            SweepPart.WAITING_WORK,
            SweepPart.SOURCES,
            SweepPart.EXPOSURES,
            SweepPart.RUN_OUTCOMES,
            SweepPart.DELETED_WORKSPACES,
        ),
        "Recover lost workers, workflows and jobs, queue work that is due, and match changed services.",
        at=timedelta(seconds=1),  # For periodic tasks, in case the database's clock is behind Temporal's.
        is_concurrent=True,
    ),
    Sweep("work", HOUR, (SweepPart.ENDED_WORK,), "Archive old work items.", at=30 * MINUTE),
    Sweep("outbox", HOUR, (SweepPart.OUTBOX_DAYS,), "Drop outbox partitions that all lanes have read."),
    Sweep("uploads", 10 * MINUTE, (SweepPart.UPLOADS,), "Delete expired uploads that were never staged."),
    Sweep(
        "inventory",
        DAY,
        (
            SweepPart.EXPIRED_ACCEPTANCES,
            SweepPart.STALE_INVENTORY,
            SweepPart.REMINDERS,
            SweepPart.PROJECT_SUMMARIES,
        ),
        "Reopen expired accepted risks, mark unconfirmed entries as stale, and send reminders and summaries.",
        at=2 * HOUR,
    ),
    Sweep("feeds", 10 * MINUTE, (SweepPart.FEEDS,), "Update the public feeds that an operator has loaded."),
    Sweep(
        "tickets", 2 * MINUTE, (SweepPart.TICKETS, SweepPart.REPORTED_FIXES), "Sync tickets and retest fixes."
    ),
    Sweep(
        "advisories", DAY, (SweepPart.ADVISORIES,), "Flag stale facts and refetch publications.", at=2 * HOUR
    ),
    Sweep(
        "jobs",
        DAY,
        (
            SweepPart.OLD_JOBS,
            SweepPart.OLD_RUNS,
            SweepPart.THIN_RUNS,
            SweepPart.ROUTINE_JOBS,
            SweepPart.REPLACED_RESPONSES,
        ),
        "Delete old jobs, compact routine ones, and delete repeated observations.",
        at=3 * HOUR,
    ),
    Sweep(
        "results",
        DAY,
        (SweepPart.STAGED_RESULTS, SweepPart.STAGED_OBJECTS),
        "Delete staged results and objects that are no longer needed.",
        at=3 * HOUR + 20 * MINUTE,
    ),
    Sweep(
        "screenshots",
        DAY,
        (SweepPart.SCREENSHOTS,),
        "Delete screenshots that were never merged or whose runs are gone.",
        at=3 * HOUR + 30 * MINUTE,
    ),
    Sweep("audit", DAY, (SweepPart.AUDIT_EVENTS,), "Archive old audit events.", at=3 * HOUR + 40 * MINUTE),
    Sweep("rows", DAY, (SweepPart.OLD_ROWS,), "Delete expired rows from all other tables.", at=4 * HOUR),
)

SWEEPS: Final[Mapping[str, Sweep]] = MappingProxyType({sweep.name: sweep for sweep in _ALL})


@dataclass(frozen=True, slots=True)
class SweepCounts:
    """How many rows a sweep part examined, changed and failed to change. Failed rows are retried."""

    examined: int = 0
    changed: int = 0
    failed: int = 0
    cursor: str = ""
    """The position at which the next call should continue, or empty if the part is finished."""

    def __add__(self, other: SweepCounts) -> SweepCounts:
        return SweepCounts(
            self.examined + other.examined,
            self.changed + other.changed,
            self.failed + other.failed,
            other.cursor,
        )


@dataclass(frozen=True, slots=True)
class Retention:
    """The number of days for which each kind of data is kept before a sweep deletes it."""

    jobs_days: int = 180
    routine_jobs_days: int = 7
    audit_days: int = 90
    results_days: int = 30


@dataclass(frozen=True, slots=True)
class SweepConfig:
    """The periods that sweeps apply."""

    retention: Retention = Retention()
    aging_interval_s: int = 0
    """How long a due work item waits to gain one priority level. 0 disables aging."""
    poll_s: float = 60.0
    """How long a scan worker may leave eligible work unclaimed."""
