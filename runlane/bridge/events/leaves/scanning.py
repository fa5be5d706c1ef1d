"""Event types for schedules, jobs and scan workers."""

from typing import Final

from runlane.bridge.events.leaf import Branch, audited, transient
from runlane.bridge.events.payloads import administration as admin
from runlane.bridge.events.payloads import automation, scanning
from runlane.bridge.events.policy import Severity

_SCHEDULES: Final = "runlane.registry.automation.schedules"
_FIRINGS: Final = "runlane.registry.automation.firings"
_FINALIZE: Final = "activities.job_events"
_WORKERS: Final = "runlane.registry.fleet.service"


class _ScanSchedule(Branch):
    created: Final = audited("scan.schedule.created", scanning.ScheduleCreated, Severity.NONE, _SCHEDULES)
    updated: Final = audited("scan.schedule.updated", scanning.ScheduleUpdated, Severity.NONE, _SCHEDULES)
    deleted: Final = audited("scan.schedule.deleted", scanning.ScheduleDeleted, Severity.LOW, _SCHEDULES)
    fired: Final = transient("scan.schedule.fired", scanning.ScheduleFired, Severity.NONE, _FIRINGS)
    skipped: Final = transient(
        "scan.schedule.skipped", scanning.ScheduleSkipped, Severity.LOW, _FIRINGS, outbound=True
    )
    missed: Final = transient(
        "scan.schedule.missed", scanning.ScheduleMissed, Severity.MEDIUM, _FIRINGS, outbound=True
    )


class ScanEvents(Branch):
    schedule: Final = _ScanSchedule()
    unanswered: Final = transient(
        "scan.unanswered",
        automation.RunPayload,
        Severity.HIGH,
        "runlane.registry.scan_jobs.run_hooks",
        outbound=True,
    )


class _JobResult(Branch):
    cleaned: Final = transient(
        "job.result.cleaned", scanning.JobResultCleaned, Severity.NONE, "runlane.maintenance.retention"
    )


class JobEvents(Branch):
    created: Final = transient(
        "job.created", scanning.JobCreated, Severity.NONE, "runlane.registry.jobs.admission"
    )
    started: Final = transient(
        "job.started", scanning.JobStarted, Severity.NONE, "runlane.registry.scan_jobs.claims"
    )
    completed: Final = transient("job.completed", scanning.JobCompleted, Severity.NONE, _FINALIZE)
    failed: Final = transient("job.failed", scanning.JobFailed, Severity.INFO, _FINALIZE, outbound=True)
    skipped: Final = transient(
        "job.skipped", scanning.JobSkipped, Severity.NONE, "runlane.registry.lifecycle.events"
    )
    cancelled: Final = audited(
        "job.cancelled", scanning.JobCancelled, Severity.INFO, "runlane.registry.runs.cancel", outbound=True
    )
    retried: Final = transient("job.retried", scanning.JobRetried, Severity.NONE, _FINALIZE)
    released: Final = transient("job.released", scanning.JobReleased, Severity.NONE, _FINALIZE)
    reset_stuck: Final = transient(
        "job.reset_stuck", scanning.JobResetStuck, Severity.LOW, "runlane.maintenance.recovery", outbound=True
    )
    result: Final = _JobResult()


class _WorkerNetwork(Branch):
    connected: Final = transient(
        "worker.network.connected", scanning.WorkerNetworkConnected, Severity.INFO, _WORKERS
    )
    disconnected: Final = transient(
        "worker.network.disconnected", scanning.WorkerNetworkDisconnected, Severity.LOW, _WORKERS
    )


class _WorkerCommand(Branch):
    executed: Final = audited(
        "worker.command.executed", admin.WorkerCommandExecuted, Severity.MEDIUM, "runlane.bridge.bus.audit"
    )


class WorkerEvents(Branch):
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
