"""The `data` of each event, one frozen model per shape.

Ids and facts only: what a consumer needs to decide whether to read the row. A field is required even when
it may be null, so that a producer cannot forget it. Removing or retyping a field is a breaking change
(`EVENT_SCHEMA_VERSION`); a new optional field is not.
"""

from typing import Literal
from uuid import UUID

from runlane.events.payloads.base import Count, ErrorText, Payload, Text


class SchedulePayload(Payload):
    """What every event of a schedule says."""

    schedule_id: UUID
    name: Text


class ScheduleCreated(SchedulePayload):
    """A workspace has a new schedule."""


class ScheduleUpdated(SchedulePayload):
    """A person changed a schedule. `change`: edited, paused, resumed."""

    change: Text
    reason: Text | None


class ScheduleDeleted(SchedulePayload):
    """A schedule fires no more; its runs go on."""

    reason: Text | None


class ScheduleFired(SchedulePayload):
    """A fire started a run. `due_at`: its nominal time (RFC 3339)."""

    due_at: Text
    run_id: UUID


class ScheduleSkipped(SchedulePayload):
    """A fire starts no run, and why."""

    due_at: Text
    reason: Text


class ScheduleMissed(SchedulePayload):
    """Fires did not happen in time: so many, from the first to the last of their nominal times."""

    fires: Count
    first_due_at: Text
    last_due_at: Text


class JobPayload(Payload):
    """What every event of a job says. `attempt` is the fence of the claim in force, 0 before the first."""

    job_id: UUID
    run_id: UUID
    step_id: Text
    tool_id: Text
    attempt: Count


class JobCreated(JobPayload):
    """A job was admitted and is pending."""

    category: Text
    target_id: UUID | None
    asset_id: UUID | None


class JobStarted(JobPayload):
    """A worker claimed the job."""

    worker_id: UUID


class JobCompleted(JobPayload):
    """The result is merged. `new`: rows that the inventory did not have before."""

    records: Count
    quarantined: Count
    new: Count


class JobFailed(JobPayload):
    """Terminal. `reason`: fatal, budget, infrastructure, merge …; `failures`: charged attempts."""

    reason: Text
    error: ErrorText | None
    failures: Count


class JobRetried(JobPayload):
    """A charged attempt failed, or a person wants a final job once more; pending at `due_at` (RFC 3339).

    `retry_job_id`: the new job that is a re-run of this final one; null after a failed attempt.
    """

    failures: Count
    due_at: Text
    error: ErrorText | None
    retry_job_id: UUID | None


class JobReleased(JobPayload):
    """Nobody's fault: the job is pending again. `free_attempts`: how often that happened so far."""

    outcome: Text
    free_attempts: Count


class JobSkipped(JobPayload):
    """It never ran. `reason`: `upstream_failed` (a step that it needs), `out_of_scope` (an exclusion)."""

    reason: Text


class JobCancelled(JobPayload):
    """A person or the end of the run stopped it; a late result is discarded."""

    reason: Text | None


class JobResetStuck(JobPayload):
    """The stuck sweep re-ran a job whose merge had failed. `retry_job_id`: the job that replaces it."""

    retry_job_id: UUID


class JobResultCleaned(Payload):
    """A staged result that nobody needed was removed. `run_id` is null of an object that no row knew."""

    result_ref: Text
    run_id: UUID | None


class WorkerPayload(Payload):
    """What every event of a worker of a workspace says."""

    worker_id: UUID
    name: Text


class WorkerJoined(WorkerPayload):
    """A scan worker is enrolled and connected."""

    toolsets: tuple[Text, ...]


class WorkerLeft(WorkerPayload):
    """A scan worker drained and went."""


class WorkerNetworkConnected(WorkerPayload):
    """A scan worker that is bound to an internal network is there for the first time."""

    network_id: UUID
    network: Text


class WorkerTimedOut(WorkerPayload):
    """A scan worker was lost; its jobs were released.

    Its stream broke, nobody heard of it, or it took no work though some waited for it.
    """

    reason: Literal["disconnected", "silent", "not_polling"]


class WorkerCredentialRotated(WorkerPayload):
    """A scan worker uses a new credential; the old one is good for nothing in a moment."""

    cause: Literal["asked", "age"]


class WorkerRejected(Payload):
    """A host was refused. `worker_id` is null when it gave no known one."""

    worker_id: UUID | None
    reason: Text
