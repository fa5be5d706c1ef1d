"""Payloads of schedule, job and scan worker events."""

from typing import Literal
from uuid import UUID

from runlane.bridge.events.payloads.base import Count, ErrorName, Payload, Text


class SchedulePayload(Payload):
    """The schedule that an event refers to."""

    schedule_id: UUID
    name: Text


class ScheduleCreated(SchedulePayload):
    """A schedule was created."""


class ScheduleUpdated(SchedulePayload):
    """An operator changed a schedule. `change` is `edited`, `paused` or `resumed`."""

    change: Text
    reason: Text | None


class ScheduleDeleted(SchedulePayload):
    """A schedule was deleted. Runs that it already started continue."""

    reason: Text | None


class ScheduleFired(SchedulePayload):
    """A schedule started a run. `due_at` is the scheduled time (RFC 3339)."""

    due_at: Text
    run_id: UUID


class ScheduleSkipped(SchedulePayload):
    """A schedule was due but did not start a run."""

    due_at: Text
    reason: Text


class ScheduleMissed(SchedulePayload):
    """A schedule failed to start its scan at one or more of the scheduled times.

    `fires` is the number of missed times. `first_due_at` is the earliest of them and `last_due_at` the
    latest.
    """

    fires: Count
    first_due_at: Text
    last_due_at: Text


class JobPayload(Payload):
    """The job that an event refers to. `attempt` is its attempt number, or 0 if it was never claimed."""

    job_id: UUID
    run_id: UUID
    step_id: Text
    tool_id: Text
    attempt: Count


class JobCreated(JobPayload):
    """A job was created and is waiting to run."""

    category: Text
    target_id: UUID | None
    asset_id: UUID | None


class JobStarted(JobPayload):
    """A job started to run.

    For a scan job, `worker_id` is the scan worker that claimed the job. It is null if the job's step is a
    Python task, a timer or an approval, because no scan worker runs those steps.
    """

    worker_id: UUID | None


class JobCompleted(JobPayload):
    """A job completed, and its scan results were saved to the inventory.

    `records` is the number of results that Runlane accepted, and `quarantined` the number that it rejected.
    `new` is the number of results that were not in the inventory before.
    """

    records: Count
    quarantined: Count
    new: Count


class JobFailed(JobPayload):
    """A job failed permanently, for a `reason` such as `budget` (all retries used up).

    `failures` is the number of attempts that counted toward the retry limit. `error_code` is the outcome of
    the last attempt, such as `fatal`. The message is in `errors` of `GET /v1/jobs/{job_id}`.
    """

    reason: Text
    error_code: ErrorName
    failures: Count


class JobRetried(JobPayload):
    """A job will run again at `due_at` (RFC 3339), because an attempt failed or a user requested a rerun.

    `retry_job_id` is the id of the new job that a rerun creates. It is null if the cause was a failed
    attempt.
    """

    failures: Count
    due_at: Text
    error_code: ErrorName
    retry_job_id: UUID | None


class JobReleased(JobPayload):
    """A job's attempt was interrupted, and the job returned to `pending` without using up a retry.

    `free_attempts` is how often that has happened to this job.
    """

    outcome: Text
    free_attempts: Count


class JobSkipped(JobPayload):
    """A job was skipped and never ran.

    `reason` is `upstream_failed` if a dependency failed, `no_worker` if no worker has the tool of an optional
    step, or `out_of_scope` if the job is excluded from
    scanning.
    """

    reason: Text


class JobCancelled(JobPayload):
    """A job was cancelled by an operator or because its run ended.

    If its worker still submits a result, that result is discarded.
    """

    reason: Text | None


class JobResetStuck(JobPayload):
    """A job's results could not be saved to the inventory, so the job is being run again automatically.

    `retry_job_id` is the id of the new job.
    """

    retry_job_id: UUID


class JobResultCleaned(Payload):
    """An unused job result was deleted from object storage. `run_id` is null if its run is unknown."""

    result_ref: Text
    run_id: UUID | None


class WorkerPayload(Payload):
    """The scan worker that an event refers to."""

    worker_id: UUID
    name: Text


class WorkerJoined(WorkerPayload):
    """A scan worker is enrolled and connected."""

    toolsets: tuple[Text, ...]


class WorkerLeft(WorkerPayload):
    """A scan worker finished its remaining jobs and disconnected."""


class WorkerNetworkConnected(WorkerPayload):
    """A scan worker that is assigned to scan an internal network connected for the first time."""

    network_id: UUID
    network: Text


class WorkerNetworkDisconnected(WorkerPayload):
    """A scan worker that is assigned to scan an internal network stopped or became unreachable."""

    network_id: UUID


class WorkerTimedOut(WorkerPayload):
    """A scan worker disconnected, stopped responding or stopped polling, so its jobs were taken away."""

    reason: Literal["disconnected", "silent", "not_polling"]


class WorkerCredentialRotated(WorkerPayload):
    """A scan worker switched to a new credential. The old one expires shortly."""

    cause: Literal["asked", "age"]


class WorkerRejected(Payload):
    """A scan worker was refused access. `worker_id` is null if the worker could not be identified."""

    worker_id: UUID | None
    reason: Text
