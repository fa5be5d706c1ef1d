"""Identifiers shared between processes: task queues, workflow ids, channels, headers and event subjects.

Each is defined only here, so that its producers and consumers are easy to find.
"""

import re
import secrets
from collections.abc import Callable
from hashlib import sha1
from typing import Final, Literal
from urllib.parse import quote
from uuid import UUID

from runlane.core.errors import Invalid

TEMPORAL_NAMESPACE: Final = "default"

# Temporal task queues
CORE_QUEUE: Final = "core"
RESULT_QUEUE: Final = "job-result"
"""Task queue for merging results. Source: job registry specification, "Results"."""
SWEEP_QUEUE: Final = "sweeps"
"""Task queue for sweep activities. The result worker serves it because it has access to the buckets."""
DELIVERY_QUEUE: Final = "deliveries"
"""Task queue for deliveries to external endpoints."""

# Workflow, activity and signal names, for callers that must not import the definitions
RUN_WORKFLOW: Final = "RunWorkflow"
STEP_SHARD_WORKFLOW: Final = "StepShard"
SWEEP_WORKFLOW: Final = "Sweep"
SCHEDULE_FIRING_WORKFLOW: Final = "ScheduleFiring"
DELIVER_WORKFLOW: Final = "Deliver"
RUN_BATCH_ACTIVITY: Final = "run_batch"
STEP_ACTIVITY_PREFIX: Final = "step "  # Followed by the ids of the steps that the local activity waits for.
NUDGE_SIGNAL: Final = "nudge"

REQUEST_SPAN: Final = "HTTP"
"""The name of a request's span until its route is known."""

# Redis
EVENT_STREAM: Final = "oasm:events"
"""The event bridge. Source: event bridge specification."""
DLQ_PREFIX: Final = "oasm:events:dlq:"
DLQ_INDEX_PREFIX: Final = "oasm:events:dlqindex:"
"""Prefix of the index that records when each event was copied to a dead-letter stream."""
MARK_KEY: Final = "oasm:installation"
EVENT_SOURCE: Final = "oasm://core-api"

# PostgreSQL NOTIFY channels
CONTROL_CHANNEL: Final = "runlane_control"  # Control messages for the API replica with a worker's stream.
OUTBOX_CHANNEL: Final = "runlane_outbox"  # Wakes the outbox relay. Payload: the number of new events.
TAILS_CHANNEL: Final = "runlane_tails"  # Output of running jobs, for API replicas with subscribers.
COMMANDS_CHANNEL: Final = "runlane_commands"  # Wakes the command relay.
TASK_STEPS_CHANNEL: Final = "runlane_task_steps"
OPERATIONS_CHANNEL: Final = "runlane_operations"  # Wakes the runner of bulk job operations.
PROJECTS_CHANNEL: Final = "runlane_projects"  # Wakes the evaluation of project rules.
SCAN_EVENTS_CHANNEL: Final = "runlane_scan_events"  # Wakes the emitter of `target.scan.*` events.
WORK_CHANNEL: Final = "runlane_work"  # Wakes idle queue workers.
WORK_PAUSES_CHANNEL: Final = "runlane_work_pauses"  # Makes queue workers release what they have prefetched.
WORK_STOPS_CHANNEL: Final = "runlane_work_stops"  # Makes queue workers recheck their leases.
WORK_KINDS_CHANNEL: Final = "runlane_work_kinds"  # Makes queue workers read the versions of their kinds.
RELEASES_CHANNEL: Final = "runlane_releases"  # Wakes the API when a queue worker has announced its code.
WORKERS_CHANNEL: Final = "runlane_workers"  # The id of a scan worker whose row gateways must reload.
WAITS_CHANNEL: Final = "runlane_waits"  # Wakes the API's waiting requests. See `api.waits`.
SERVER_CHANNELS: Final = (CONTROL_CHANNEL, TAILS_CHANNEL, WAITS_CHANNEL)
"""The channels whose messages applications' workers must not read or forge. See `runlane.db.listener`."""

WORKER_ROLE_PREFIX: Final = "runlane_worker_"
"""Followed by the name of a credential, this is the PostgreSQL role of an application's workers."""

# S3 buckets
RESULTS_BUCKET: Final = "job-results"  # Source: job registry specification, "Results".
AUDIT_BUCKET: Final = "audit-archive"
SCREENSHOTS_BUCKET: Final = "screenshots"
MARK_OBJECT: Final = "installation.json"
MARK_SCHEDULE: Final = "runlane-installation"
"""With `MARK_KEY`, the marks of `runlane.maintenance.marks`."""
BUCKETS: Final = (RESULTS_BUCKET, SCREENSHOTS_BUCKET, AUDIT_BUCKET)

# Container labels
CONTAINER_HOME: Final = "runlane.home"
"""Label with the id of the worker's state directory, used to find containers left by a crash."""
CONTAINER_INCARNATION: Final = "runlane.incarnation"
CONTAINER_WORKER: Final = "runlane.worker"
CONTAINER_RUN: Final = "runlane.run"
CONTAINER_JOB: Final = "runlane.job"
CONTAINER_ATTEMPT: Final = "runlane.attempt"

UPGRADE_REASON: Final = "Runlane was upgraded. A new workflow continues any unfinished work."
"""What Temporal shows for a workflow that an upgrade has terminated."""

# Search attributes
SA_WORKSPACE: Final = "WorkspaceId"
SA_PROJECT: Final = "ProjectId"
SA_RUN_KIND: Final = "RunKind"
SA_RUN_STATUS: Final = "RunStatus"
SA_DEFINITION: Final = "Definition"
SA_PARENT_RUN: Final = "ParentRun"
SA_RUN_KEY: Final = "RunKey"
SA_CHAIN: Final = "Chain"
SA_TARGETS: Final = "Targets"
SA_TOOLS: Final = "Tools"
SA_JOB_RETRIES: Final = "JobRetries"

# HTTP
WORKER_INCARNATION_HEADER: Final = "X-Runlane-Incarnation"
GATEWAY_INCARNATION_KEY: Final = "runlane-incarnation"
"""The gRPC metadata equivalent of `WORKER_INCARNATION_HEADER`."""
REQUEST_ID_HEADER: Final = "X-Request-Id"
NOTICE_HEADER: Final = "X-Runlane-Notice"
"""A percent-encoded sentence about the policies that a successful request took hosts out of."""

RunKind = Literal["workflow", "scan", "import"]
"""The kind of a run in the API. The database, events and Temporal keep the names below."""
SCAN_KIND: Final = "workflow"
"""The stored kind of a run that has a scan step."""
FOLLOW_UP: Final = "follow_up"
"""In `pending_triggers`, the event of a run that a task has asked for by its workflow's name."""

TASKS_KIND: Final = "tasks"
"""The stored kind of a run that has no scan step."""
IMPORT_KIND: Final = "import"
"""The kind of a run that imports a file. It never scans, fires triggers or counts as a target's scan."""
END_OF_LIFE: Final = "end-of-life"  # The check ID of software that is out of support.
MANUAL_TOOL: Final = "manual"
"""The tool ID of findings that were entered by hand or imported from CSV. No scan can check them."""
IMPORTS_PATH: Final = "/v1/imports"
MAX_IMPORT_BYTES: Final = 64 * 1024 * 1024

CONSOLE_PATH: Final = "/console"
MCP_PATH: Final = "/mcp/full"
"""The MCP endpoint. Source: work queue specification, "Inspect and retry failed work"."""

# Error codes that Runlane's own clients handle
IN_FLIGHT_CODE: Final = "idempotency.in_flight"
WORKER_TOKEN_CODE: Final = "worker.token"  # noqa: S105  # a code, not a token
ROTATION_NOT_DUE_CODE: Final = "worker.rotation_not_due"
IDENTITY_CONFLICT_CODE: Final = "worker.identity_conflict"

# Parts of task queues, workflow ids and subjects. SQL statements also build names from these.
COMMAND_TOOLSET_PREFIX: Final = "command-"
"""Followed by a connector's slug, the toolset of a connector that is a local command."""
MAX_WORKER_TOOLSETS: Final = 16
"""The most toolsets of one scan worker. More queues would exceed the gateway's limit on its polls."""
SCAN_QUEUE_PREFIX: Final = "scan."
NETWORK_PART: Final = ".net-"
SHARED_QUEUE_PREFIX: Final = "scan.shared."
RUN_PREFIX: Final = "run/"
JOB_PREFIX: Final = "job/"
WORK_PREFIX: Final = "work_item/"
TRIGGER_PREFIX: Final = "trigger/"
SCHEDULE_PREFIX: Final = "schedule/"
DELIVER_PREFIX: Final = "deliver/"

WORK_ID_PREFIX: Final = "work_item:"
"""Optional prefix of a work item id in requests. Logs include it; responses do not."""

_EVENT_NAMESPACE: Final = UUID("6f0c6a1e-5d0b-5c56-9d42-3f2a55b0a9d1").bytes


def validate_resource_name(name: str) -> None:
    """Reject a resource name that is a UUID or starts with `@`.

    Such a name could be mistaken for an id, or for a special CLI argument such as `@last`.

    Raises:
        Invalid: `name.ambiguous`.
    """
    if name.startswith("@") or is_uuid(name):
        detail = f"The name {name!r:.80} is ambiguous. Choose one that is not a UUID and has no leading @."
        raise Invalid(detail, code="name.ambiguous", fields={"name": detail})


def is_uuid(name: str) -> bool:
    try:
        UUID(name)
    except ValueError:
        return False
    return True


def run_workflow_url(ui_url: str, namespace: str, run_id: UUID) -> str:
    """Return the run's page in the Temporal Web UI."""
    return f"{ui_url.rstrip('/')}/namespaces/{namespace}/workflows/{quote(run_workflow_id(run_id), safe='')}"


def step_activity_id(step_id: str) -> str:
    """Return the ID of the activity that stands for a slow step in its run's workflow."""
    return f"step/{step_id}"


def run_workflow_id(run_id: UUID) -> str:
    """Return the id of a run's Temporal workflow. The id is fixed, so a run cannot execute twice at once."""
    return f"{RUN_PREFIX}{run_id}"


def shard_workflow_id(run_id: UUID, step_id: str, number: int) -> str:
    """Return the workflow id of a shard."""
    return f"{RUN_PREFIX}{run_id}/{step_id}/{number}"


def sweep_schedule_id(sweep: str) -> str:
    """Return the id of the Temporal schedule that runs a sweep.

    The ids of the sweep's workflows start with this id.
    """
    return f"sweep/{sweep}"


def schedule_id(schedule_id: UUID) -> str:
    """Return the Temporal id of a workspace's schedule."""
    return f"{SCHEDULE_PREFIX}{schedule_id}"


def parse_schedule_id(temporal_id: str) -> UUID:
    """Extract the schedule's UUID from its Temporal id."""
    return UUID(temporal_id.removeprefix(SCHEDULE_PREFIX))


def firing_workflow_id(schedule_id: UUID) -> str:
    """Return the id prefix of the workflows that a schedule starts. Temporal appends the scheduled time."""
    return f"{SCHEDULE_PREFIX}{schedule_id}/fire"


def scan_queue(workspace_id: UUID, toolset: str, network_id: UUID | None = None) -> str:
    """Return the name of a Temporal task queue for the scan workers that belong to one workspace.

    Each combination of `toolset` and internal network has its own queue.
    """
    network = f"{NETWORK_PART}{network_id}" if network_id else ""
    return f"{SCAN_QUEUE_PREFIX}{workspace_id}{network}.{toolset}"


def shared_scan_queue(toolset: str) -> str:
    """Return the name of a Temporal task queue for shared scan workers, which serve all workspaces.

    There is one queue per toolset.
    """
    return f"{SHARED_QUEUE_PREFIX}{toolset}"


def queue_label(queue: str) -> str:
    """Convert a Temporal task queue's name to a metric label without ids, such as `scan.probe`."""
    if queue.startswith(SCAN_QUEUE_PREFIX):
        return SCAN_QUEUE_PREFIX + queue.rpartition(".")[2]
    return queue if queue in (CORE_QUEUE, RESULT_QUEUE, SWEEP_QUEUE, DELIVERY_QUEUE) else "other"


def polling_check(queue: str) -> str:
    """Return the name of the health check that verifies that a worker polls this Temporal task queue."""
    return f"polling.{queue_label(queue)}"


def _subject_builder(prefix: str) -> Callable[[UUID | str], str]:
    return lambda key: f"{prefix}{key}"


# CloudEvents subjects: `job_subject(job_id)` returns "job/<id>".
member_subject: Final = _subject_builder("member/")
api_key_subject: Final = _subject_builder("api_key/")
application_subject: Final = _subject_builder("application/")
asset_subject: Final = _subject_builder("asset/")
blackout_subject: Final = _subject_builder("blackout/")
connector_subject: Final = _subject_builder("connector/")
dead_letter_subject: Final = _subject_builder("dead-letter/")
declaration_subject: Final = _subject_builder("declaration/")
definition_subject: Final = _subject_builder("definition/")
exclusion_subject: Final = _subject_builder("exclusion/")
integration_subject: Final = _subject_builder("integration/")
job_subject: Final = _subject_builder(JOB_PREFIX)
lane_subject: Final = _subject_builder("lane/")
network_subject: Final = _subject_builder("network/")
notification_rule_subject: Final = _subject_builder("notification-rule/")  # Also used for mutes.
notification_subject: Final = _subject_builder("notification/")
permission_group_subject: Final = _subject_builder("permission-group/")
operation_subject: Final = _subject_builder("operation/")
pause_subject: Final = _subject_builder("pause/")
project_subject: Final = _subject_builder("project/")
rate_subject: Final = _subject_builder("rate/")
result_subject: Final = _subject_builder("result/")  # Takes the object key if the result has no row.
run_subject: Final = _subject_builder(RUN_PREFIX)
schedule_subject: Final = _subject_builder(SCHEDULE_PREFIX)
secret_subject: Final = _subject_builder("secret/")
service_subject: Final = _subject_builder("service/")
source_subject: Final = _subject_builder("source/")
target_subject: Final = _subject_builder("target/")
url_subject: Final = _subject_builder("url/")
vulnerability_subject: Final = _subject_builder("vulnerability/")
work_item_subject: Final = _subject_builder(WORK_PREFIX)
worker_subject: Final = _subject_builder("worker/")
workspace_subject: Final = _subject_builder("workspace/")


def step_subject(run_id: UUID, step_id: str) -> str:
    """Return the CloudEvents `subject` attribute that identifies one step of a run."""
    return f"{RUN_PREFIX}{run_id}/{step_id}"


def parse_subject_id(subject: str) -> UUID:
    """Extract the resource's id from an event subject of the form `<resource type>/<id>`."""
    return UUID(subject.rpartition("/")[2])


def parse_integration_id(workflow_id: str) -> UUID:
    """Extract the integration's id from the id of its delivery workflow."""
    return UUID(workflow_id.removeprefix(DELIVER_PREFIX))


def screenshot_key(workspace_id: UUID, run_id: UUID, job_id: UUID, attempt: int) -> str:
    """Return the object key of the screenshot taken by a job attempt."""
    return f"{workspace_id}/{run_id}/{job_id}-{attempt}.png"


def storage_probe_key() -> str:
    """Return a new key for the object that a health check stores and deletes."""
    return f"doctor/{secrets.token_hex(8)}"


def is_storage_probe_key(key: str) -> bool:
    """Return whether `storage_probe_key` could have generated this key."""
    return re.fullmatch(r"doctor/[0-9a-f]{16}", key) is not None


def is_screenshot_key(key: str) -> bool:
    """Return whether `screenshot_key` could have generated this key."""
    return re.fullmatch(r"([0-9a-f-]{36}/){2}[0-9a-f-]{36}-\d+\.png", key) is not None


def event_id(event_type: str, subject: str, ordinal: int | str = 0) -> UUID:
    """Derive a deterministic event id, so that consumers can discard an event that is emitted twice.

    The same arguments always give the same id. If an event can legitimately recur for one subject, pass a
    different `ordinal` each time, such as the job's attempt number.
    """
    return UUID(int=int.from_bytes(event_id_bytes(event_type, subject, ordinal)))


def event_id_bytes(event_type: str, subject: str, ordinal: int | str) -> bytearray:
    """Return `event_id(...).bytes` without the cost of creating a `UUID`."""
    # Equal to `uuid.uuid5` apart from the version, but faster. Source: RFC 9562, section 5.5.
    name = f"{event_type}/{subject}/{ordinal}".encode()
    value = bytearray(sha1(_EVENT_NAMESPACE + name, usedforsecurity=False).digest()[:16])
    # Applications' workers may write only IDs of version 8. So they cannot use up the ID of another event,
    # which consumers would then discard as a duplicate.
    value[6] = value[6] & 0x0F | (0x80 if _is_from_queue_worker(event_type, ordinal) else 0x50)
    value[8] = value[8] & 0x3F | 0x80  # The standard variant.
    return value


def _is_from_queue_worker(event_type: str, ordinal: int | str) -> bool:
    if event_type == "operator.acted":
        return str(ordinal).startswith("work.cancel/")
    return event_type.startswith(("work_item.", "application.emitted", "workflow.trigger.stopped"))
