"""The Temporal methods that scan workers may call, and how each request and response is rewritten.

The gateway builds a new request from only the fields that an activity worker needs. A worker therefore cannot
set fields that affect other workers, such as a rate limit for the whole queue. Fields that newer Temporal
versions add are dropped too.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from google.protobuf.message import DecodeError, Message
from grpc import StatusCode
from temporalio.api.nexusservices.workerservice.v1 import ExecuteCommandsRequest
from temporalio.api.worker.v1 import WorkerHeartbeat
from temporalio.api.workflowservice.v1 import (
    DescribeNamespaceRequest,
    DescribeNamespaceResponse,
    GetSystemInfoRequest,
    PollActivityTaskQueueRequest,
    PollActivityTaskQueueResponse,
    PollNexusTaskQueueRequest,
    PollNexusTaskQueueResponse,
    RecordActivityTaskHeartbeatRequest,
    RecordWorkerHeartbeatRequest,
    RespondActivityTaskCanceledRequest,
    RespondActivityTaskCompletedRequest,
    RespondActivityTaskFailedRequest,
    RespondNexusTaskCompletedRequest,
    RespondNexusTaskFailedRequest,
    ShutdownWorkerRequest,
)

from runlane.core import names
from runlane.processes.gateway import activity_results
from runlane.processes.gateway.caller import GatewayCaller
from runlane.processes.gateway.errors import GatewayError, permission_denied

_SERVICE: Final = "/temporal.api.workflowservice.v1.WorkflowService/"
_WORK_POLL: Final = f"{_SERVICE}PollActivityTaskQueue"
_COMMANDS: Final = "ExecuteCommands"
_ACTIVITY: Final = "activity"
_NEXUS: Final = "nexus"

Rewrite = Callable[[bytes, GatewayCaller], bytes]


class CallKind(StrEnum):
    CACHED = "fact"  # The response is the same for every worker.
    POLL = "poll"  # Waits for a task. Held back while the worker is disconnected.
    TASK = "task"  # Refers to a task that the worker has received.
    REPORT = "report"  # Reports the worker's own status.


@dataclass(frozen=True, slots=True)
class MethodRule:
    """How the gateway checks and rewrites the request and response of one allowed Temporal method."""

    kind: CallKind
    inbound: Rewrite
    """Rewrites the request for Temporal. Raises `GatewayError` if the caller may not make it."""
    outbound: Rewrite
    """Rewrites the response for the worker."""


def _parse[MessageT: Message](message_type: type[MessageT], raw: bytes) -> MessageT:
    """Parse a message and discard unknown fields. Raises INVALID_ARGUMENT if it is malformed."""
    try:
        message = message_type.FromString(raw)
    except DecodeError as error:
        raise GatewayError(
            StatusCode.INVALID_ARGUMENT, f"The gRPC request is not a valid {message_type.__name__} message."
        ) from error
    message.DiscardUnknownFields()
    return message


def polled_queue(method: str, request: bytes) -> str:
    """Return the name of the task queue that a `PollActivityTaskQueue` request polls.

    Returns an empty string for any other gRPC method.
    """
    if method != _WORK_POLL:
        return ""
    return _parse(PollActivityTaskQueueRequest, request).task_queue.name


def _unchanged(raw: bytes, _caller: GatewayCaller) -> bytes:
    return raw


def _system_info(raw: bytes, _caller: GatewayCaller) -> bytes:
    _parse(GetSystemInfoRequest, raw)
    return b""


def _namespace(raw: bytes, caller: GatewayCaller) -> bytes:
    request = _parse(DescribeNamespaceRequest, raw)
    return DescribeNamespaceRequest(namespace=caller.require_namespace(request.namespace)).SerializeToString()


def _namespace_response(raw: bytes, _caller: GatewayCaller) -> bytes:
    """Reduce Temporal's `DescribeNamespace` response to the name, state, capabilities and limits."""
    info = _parse(DescribeNamespaceResponse, raw).namespace_info
    response = DescribeNamespaceResponse()
    response.namespace_info.name = info.name
    response.namespace_info.state = info.state
    response.namespace_info.capabilities.CopyFrom(info.capabilities)
    response.namespace_info.limits.CopyFrom(info.limits)
    return response.SerializeToString()


def _activity_poll(raw: bytes, caller: GatewayCaller) -> bytes:
    request = _parse(PollActivityTaskQueueRequest, raw)
    return PollActivityTaskQueueRequest(
        namespace=caller.require_namespace(request.namespace),
        task_queue=caller.require_queue(request.task_queue),
        identity=caller.identity,
        worker_instance_key=caller.signer.scope_name("instance", request.worker_instance_key),
        worker_control_task_queue=caller.control_queue_name(request.worker_control_task_queue),
    ).SerializeToString()


def _activity_task(raw: bytes, caller: GatewayCaller) -> bytes:
    task = _parse(PollActivityTaskQueueResponse, raw)
    task.task_token = caller.signer.sign(_ACTIVITY, task.task_token)
    task.ClearField("header")  # Holds the trace context, with which a host could forge spans.
    task.ClearField("poller_group_infos")
    task.ClearField("poller_groups_info")
    return task.SerializeToString()


def _heartbeat(raw: bytes, caller: GatewayCaller) -> bytes:
    request = _parse(RecordActivityTaskHeartbeatRequest, raw)
    return RecordActivityTaskHeartbeatRequest(
        namespace=caller.require_namespace(request.namespace),
        task_token=caller.signer.verify(_ACTIVITY, request.task_token),
        identity=caller.identity,
        details=activity_results.sanitize_details(request.details),
    ).SerializeToString()


def _completed(raw: bytes, caller: GatewayCaller) -> bytes:
    request = _parse(RespondActivityTaskCompletedRequest, raw)
    return RespondActivityTaskCompletedRequest(
        namespace=caller.require_namespace(request.namespace),
        task_token=caller.signer.verify(_ACTIVITY, request.task_token),
        identity=caller.identity,
        result=activity_results.sanitize_result(request.result),
    ).SerializeToString()


def _failed(raw: bytes, caller: GatewayCaller) -> bytes:
    request = _parse(RespondActivityTaskFailedRequest, raw)
    return RespondActivityTaskFailedRequest(
        namespace=caller.require_namespace(request.namespace),
        task_token=caller.signer.verify(_ACTIVITY, request.task_token),
        identity=caller.identity,
        failure=activity_results.sanitize_failure(request.failure),
    ).SerializeToString()


def _canceled(raw: bytes, caller: GatewayCaller) -> bytes:
    request = _parse(RespondActivityTaskCanceledRequest, raw)
    return RespondActivityTaskCanceledRequest(
        namespace=caller.require_namespace(request.namespace),
        task_token=caller.signer.verify(_ACTIVITY, request.task_token),
        identity=caller.identity,
    ).SerializeToString()


def _command_poll(raw: bytes, caller: GatewayCaller) -> bytes:
    request = _parse(PollNexusTaskQueueRequest, raw)
    return PollNexusTaskQueueRequest(
        namespace=caller.require_namespace(request.namespace),
        task_queue=caller.control_queue(request.task_queue),
        identity=caller.identity,
        worker_instance_key=caller.signer.scope_name("instance", request.worker_instance_key),
    ).SerializeToString()


def _command(raw: bytes, caller: GatewayCaller) -> bytes:
    """Sign the task tokens in a command, such as a cancellation, that Temporal sends to a scan worker.

    The worker knows its tasks only by their signed tokens, so it would not recognize an unsigned token.
    """
    task = _parse(PollNexusTaskQueueResponse, raw)
    task.task_token = caller.signer.sign(_NEXUS, task.task_token)
    task.ClearField("poller_group_infos")
    task.ClearField("poller_groups_info")
    if task.request.HasField("start_operation"):
        start = task.request.start_operation
        commands = _parse(ExecuteCommandsRequest, start.payload.data if start.operation == _COMMANDS else b"")
        start.payload.data = _sign_commands(commands, caller).SerializeToString()
    return task.SerializeToString()


def _sign_commands(commands: ExecuteCommandsRequest, caller: GatewayCaller) -> ExecuteCommandsRequest:
    rewritten = ExecuteCommandsRequest()
    for command in commands.commands:
        if command.HasField("cancel_activity"):
            token = caller.signer.sign(_ACTIVITY, command.cancel_activity.task_token)
            rewritten.commands.add().cancel_activity.task_token = token
    return rewritten


def _command_done(raw: bytes, caller: GatewayCaller) -> bytes:
    request = _parse(RespondNexusTaskCompletedRequest, raw)
    return RespondNexusTaskCompletedRequest(
        namespace=caller.require_namespace(request.namespace),
        task_token=caller.signer.verify(_NEXUS, request.task_token),
        identity=caller.identity,
        response=request.response,
    ).SerializeToString()


def _command_failed(raw: bytes, caller: GatewayCaller) -> bytes:
    request = _parse(RespondNexusTaskFailedRequest, raw)
    rewritten = RespondNexusTaskFailedRequest(
        namespace=caller.require_namespace(request.namespace),
        task_token=caller.signer.verify(_NEXUS, request.task_token),
        identity=caller.identity,
    )
    if request.HasField("error"):
        rewritten.error.CopyFrom(request.error)
    if request.HasField("failure"):
        rewritten.failure.CopyFrom(request.failure)
    return rewritten.SerializeToString()


def _worker_heartbeat(raw: bytes, caller: GatewayCaller) -> bytes:
    request = _parse(RecordWorkerHeartbeatRequest, raw)
    if len(request.worker_heartbeat) > names.MAX_WORKER_TOOLSETS:  # A host runs one worker for each.
        raise permission_denied(
            f"The request contains {len(request.worker_heartbeat)} worker heartbeats, but at most "
            f"{names.MAX_WORKER_TOOLSETS} are allowed."
        )
    return RecordWorkerHeartbeatRequest(
        namespace=caller.require_namespace(request.namespace),
        identity=caller.identity,
        worker_heartbeat=[_restrict_heartbeat(heartbeat, caller) for heartbeat in request.worker_heartbeat],
    ).SerializeToString()


def _shutdown(raw: bytes, caller: GatewayCaller) -> bytes:
    request = _parse(ShutdownWorkerRequest, raw)
    if request.sticky_task_queue:
        raise permission_denied(
            "Scan workers run no workflows, so they may not use Temporal's sticky task queues. Leave "
            "`sticky_task_queue` empty."
        )
    rewritten = ShutdownWorkerRequest(
        namespace=caller.require_namespace(request.namespace),
        identity=caller.identity,
        reason="graceful shutdown",
        worker_instance_key=caller.signer.scope_name("instance", request.worker_instance_key),
        task_queue=caller.queue_name(request.task_queue),
        task_queue_types=request.task_queue_types,
    )
    if request.HasField("worker_heartbeat"):
        rewritten.worker_heartbeat.CopyFrom(_restrict_heartbeat(request.worker_heartbeat, caller))
    return rewritten.SerializeToString()


def _restrict_heartbeat(heartbeat: WorkerHeartbeat, caller: GatewayCaller) -> WorkerHeartbeat:
    """Rewrite a scan worker's heartbeat to Temporal so that it cannot impersonate another worker.

    Raises PERMISSION_DENIED if the heartbeat names a task queue that the worker may not use.
    """
    heartbeat.worker_identity = caller.identity
    heartbeat.worker_instance_key = caller.signer.scope_name("instance", heartbeat.worker_instance_key)
    heartbeat.task_queue = caller.queue_name(heartbeat.task_queue)
    return heartbeat


ALLOWED_METHODS: Final[Mapping[str, MethodRule]] = {
    _SERVICE + method: rule
    for method, rule in {
        "GetSystemInfo": MethodRule(CallKind.CACHED, _system_info, _unchanged),
        "DescribeNamespace": MethodRule(CallKind.CACHED, _namespace, _namespace_response),
        "PollActivityTaskQueue": MethodRule(CallKind.POLL, _activity_poll, _activity_task),
        "RecordActivityTaskHeartbeat": MethodRule(CallKind.TASK, _heartbeat, _unchanged),
        "RespondActivityTaskCompleted": MethodRule(CallKind.TASK, _completed, _unchanged),
        "RespondActivityTaskFailed": MethodRule(CallKind.TASK, _failed, _unchanged),
        "RespondActivityTaskCanceled": MethodRule(CallKind.TASK, _canceled, _unchanged),
        "PollNexusTaskQueue": MethodRule(CallKind.POLL, _command_poll, _command),
        "RespondNexusTaskCompleted": MethodRule(CallKind.TASK, _command_done, _unchanged),
        "RespondNexusTaskFailed": MethodRule(CallKind.TASK, _command_failed, _unchanged),
        "RecordWorkerHeartbeat": MethodRule(CallKind.REPORT, _worker_heartbeat, _unchanged),
        "ShutdownWorker": MethodRule(CallKind.REPORT, _shutdown, _unchanged),
    }.items()
}
"""The allowed methods by full path, because another service may have a method of the same name."""
