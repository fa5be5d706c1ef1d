"""Branches of jobs, schedules and scan workers."""

from typing import Final

from runlane.events.leaf import audited, transient
from runlane.events.payloads import administration, scanning
from runlane.events.policy import Severity

_SCHEDULES: Final = "runlane.registry.automation.schedules"
_FIRES: Final = "runlane.registry.automation.firings"
_VERDICTS: Final = "activities.job_events"
_WORKERS: Final = "runlane.registry.fleet.service"


class _ScanSchedule:
    __slots__ = ()
    created: Final = audited("scan.schedule.created", scanning.ScheduleCreated, Severity.NONE, _SCHEDULES)
    updated: Final = audited("scan.schedule.updated", scanning.ScheduleUpdated, Severity.NONE, _SCHEDULES)
    deleted: Final = audited("scan.schedule.deleted", scanning.ScheduleDeleted, Severity.LOW, _SCHEDULES)
    fired: Final = transient("scan.schedule.fired", scanning.ScheduleFired, Severity.NONE, _FIRES)
    skipped: Final = transient(
        "scan.schedule.skipped", scanning.ScheduleSkipped, Severity.LOW, _FIRES, is_outbound=True
    )
    missed: Final = transient(
        "scan.schedule.missed", scanning.ScheduleMissed, Severity.MEDIUM, _FIRES, is_outbound=True
    )


class Scan:
    """Scans that begin by themselves."""

    __slots__ = ()
    schedule: Final = _ScanSchedule()


class _JobResult:
    __slots__ = ()
    cleaned: Final = transient(
        "job.result.cleaned",
        scanning.JobResultCleaned,
        Severity.NONE,
        "runlane.maintenance.retention",
        is_batchable=True,
    )


class Job:
    """Units of work: one tool on one subject."""

    __slots__ = ()
    created: Final = transient(
        "job.created",
        scanning.JobCreated,
        Severity.NONE,
        "runlane.registry.jobs.admission",
        is_batchable=True,
    )
    started: Final = transient(
        "job.started", scanning.JobStarted, Severity.NONE, "runlane.registry.jobs.claims", is_batchable=True
    )
    completed: Final = transient(
        "job.completed", scanning.JobCompleted, Severity.NONE, _VERDICTS, is_batchable=True
    )
    failed: Final = transient(
        "job.failed", scanning.JobFailed, Severity.MEDIUM, _VERDICTS, is_outbound=True, is_batchable=True
    )
    skipped: Final = transient(
        "job.skipped",
        scanning.JobSkipped,
        Severity.NONE,
        "runlane.registry.lifecycle.events",
        is_batchable=True,
    )
    cancelled: Final = audited(
        "job.cancelled", scanning.JobCancelled, Severity.INFO, "runlane.registry.runs.cancel", is_outbound=True,
        is_batchable=True,
    )  # fmt: skip
    retried: Final = transient(
        "job.retried", scanning.JobRetried, Severity.NONE, _VERDICTS, is_batchable=True
    )
    released: Final = transient(
        "job.released", scanning.JobReleased, Severity.NONE, _VERDICTS, is_batchable=True
    )
    reset_stuck: Final = transient(
        "job.reset_stuck", scanning.JobResetStuck, Severity.LOW, "runlane.maintenance.recovery",
        is_outbound=True, is_batchable=True,
    )  # fmt: skip
    result: Final = _JobResult()


class _WorkerNetwork:
    __slots__ = ()
    connected: Final = transient(
        "worker.network.connected", scanning.WorkerNetworkConnected, Severity.INFO, _WORKERS
    )
    disconnected: Final = transient(
        "worker.network.disconnected", scanning.WorkerNetworkConnected, Severity.MEDIUM,
        why_reserved="a worker is of its network for good: `worker.left` or `worker.timed_out` tell its end",
    )  # fmt: skip


class _WorkerCommand:
    __slots__ = ()
    executed: Final = audited(
        "worker.command.executed", administration.WorkerCommandExecuted, Severity.MEDIUM, "runlane.bus.audit"
    )


class Worker:
    """Scan hosts."""

    __slots__ = ()
    joined: Final = transient("worker.joined", scanning.WorkerJoined, Severity.INFO, _WORKERS)
    left: Final = transient("worker.left", scanning.WorkerLeft, Severity.INFO, _WORKERS)
    timed_out: Final = transient(
        "worker.timed_out", scanning.WorkerTimedOut, Severity.HIGH, "runlane.registry.fleet.presence"
    )
    rejected: Final = transient("worker.rejected", scanning.WorkerRejected, Severity.HIGH, _WORKERS)
    credential_rotated: Final = audited(
        "worker.credential_rotated",
        scanning.WorkerCredentialRotated,
        Severity.LOW,
        "runlane.registry.fleet.credentials",
    )
    network: Final = _WorkerNetwork()
    command: Final = _WorkerCommand()
