"""Gateway logic without servers: token signing, request rewriting and rate limiting."""

from uuid import UUID, uuid4

import pytest
from grpc import StatusCode
from hypothesis import given
from hypothesis import strategies as st
from temporalio.api.common.v1 import Payload, Payloads, WorkerVersionCapabilities
from temporalio.api.enums.v1 import TaskQueueKind
from temporalio.api.failure.v1 import Failure
from temporalio.api.nexusservices.workerservice.v1 import ExecuteCommandsRequest
from temporalio.api.taskqueue.v1 import TaskQueue
from temporalio.api.worker.v1 import WorkerHeartbeat
from temporalio.api.workflowservice import v1 as api

from runlane.processes.gateway import activity_results, rate_limiter
from runlane.processes.gateway.allowlist import ALLOWED_METHODS, MethodRule
from runlane.processes.gateway.caller import GatewayCaller
from runlane.processes.gateway.errors import GatewayError
from runlane.processes.gateway.task_tokens import TaskTokenSigner, derive_signing_key

KEY = derive_signing_key(b"p" * 32)
QUEUE = "scan.w.probe"
SIGNER = TaskTokenSigner(KEY, UUID(int=1), UUID(int=2))
CALLER = GatewayCaller(SIGNER, "default", frozenset({QUEUE}))


def rule(method: str) -> MethodRule:
    return ALLOWED_METHODS[f"/temporal.api.workflowservice.v1.WorkflowService/{method}"]


class TestTaskTokens:
    @given(st.binary(min_size=1, max_size=200))
    def test_token_is_valid_only_for_its_incarnation(self, token: bytes) -> None:
        signed = SIGNER.sign("activity", token)

        assert SIGNER.verify("activity", signed) == token
        assert signed == TaskTokenSigner(derive_signing_key(b"p" * 32), UUID(int=1), UUID(int=2)).sign(
            "activity", token
        )
        for other in (
            TaskTokenSigner(KEY, uuid4(), SIGNER.incarnation),
            TaskTokenSigner(KEY, SIGNER.worker_id, uuid4()),
            TaskTokenSigner(derive_signing_key(b"q" * 32), SIGNER.worker_id, SIGNER.incarnation),
        ):
            with pytest.raises(GatewayError) as refused:
                other.verify("activity", signed)
            assert refused.value.code is StatusCode.NOT_FOUND
        with pytest.raises(GatewayError):
            SIGNER.verify("nexus", signed)

    @given(st.binary(max_size=200))
    def test_forged_token_is_rejected(self, signed: bytes) -> None:
        with pytest.raises(GatewayError):
            SIGNER.verify("activity", signed)


class TestRequests:
    def test_fields_affecting_other_workers_are_dropped(self) -> None:
        request = api.PollActivityTaskQueueRequest(
            namespace="default",
            task_queue=TaskQueue(name=QUEUE, normal_name="core"),
            identity="forged",
            worker_instance_key="key",
            worker_control_task_queue="control",
            poller_group_id="group",
            worker_version_capabilities=WorkerVersionCapabilities(build_id="x", use_versioning=True),
        )
        request.task_queue_metadata.max_tasks_per_second.value = 0.01

        sent = api.PollActivityTaskQueueRequest.FromString(
            rule("PollActivityTaskQueue").inbound(request.SerializeToString(), CALLER)
        )

        assert {field.name for field, _ in sent.ListFields()} == {
            "namespace",
            "task_queue",
            "identity",
            "worker_instance_key",
            "worker_control_task_queue",
        }
        assert sent.identity == CALLER.identity
        assert sent.task_queue == TaskQueue(name=QUEUE, kind=TaskQueueKind.TASK_QUEUE_KIND_NORMAL)
        assert sent.worker_instance_key != "key"
        assert sent.worker_control_task_queue.startswith("temporal-sys/worker-commands/default/")

    def test_task_reaches_the_worker_without_its_trace_context(self) -> None:
        task = api.PollActivityTaskQueueResponse(task_token=b"task")
        task.header.fields["_tracer-data"].data = b"traceparent"

        assert b"traceparent" not in rule("PollActivityTaskQueue").outbound(task.SerializeToString(), CALLER)

    def test_pushed_cancel_uses_signed_token(self) -> None:
        commands = ExecuteCommandsRequest()
        commands.commands.add().cancel_activity.task_token = b"task"
        commands.commands.add()
        pushed = api.PollNexusTaskQueueResponse(task_token=b"command")
        pushed.request.start_operation.operation = "ExecuteCommands"
        pushed.request.start_operation.payload.data = commands.SerializeToString()

        got = api.PollNexusTaskQueueResponse.FromString(
            rule("PollNexusTaskQueue").outbound(pushed.SerializeToString(), CALLER)
        )

        message = ExecuteCommandsRequest.FromString(got.request.start_operation.payload.data)
        assert [item.cancel_activity.task_token for item in message.commands] == [
            SIGNER.sign("activity", b"task")
        ]
        assert SIGNER.verify("nexus", got.task_token) == b"command"

    def test_heartbeat_is_restricted_to_own_identity_and_queues(self) -> None:
        heartbeat = api.RecordWorkerHeartbeatRequest(
            namespace="default",
            identity="forged",
            worker_heartbeat=[WorkerHeartbeat(worker_identity="forged", task_queue=QUEUE)],
        )

        sent = api.RecordWorkerHeartbeatRequest.FromString(
            rule("RecordWorkerHeartbeat").inbound(heartbeat.SerializeToString(), CALLER)
        )

        assert sent.identity == sent.worker_heartbeat[0].worker_identity == CALLER.identity
        heartbeat.worker_heartbeat[0].task_queue = "core"
        with pytest.raises(GatewayError):
            rule("RecordWorkerHeartbeat").inbound(heartbeat.SerializeToString(), CALLER)


class TestActivityResults:
    @pytest.mark.parametrize("count", [0, 2, 100])
    def test_result_always_has_one_payload(self, count: int) -> None:
        message = Payloads(payloads=[Payload(data=b"x")] * count)

        assert [item.metadata["encoding"] for item in activity_results.sanitize_result(message).payloads] == [
            b"binary/null"
        ]
        assert not activity_results.sanitize_details(message).payloads

    def test_result_is_forwarded_within_size_limit(self) -> None:
        message = Payloads(payloads=[Payload(metadata={"encoding": b"json/plain"}, data=b"1")])

        assert activity_results.sanitize_result(message) == message
        message.payloads[0].data = b"x" * (activity_results.MAX_PAYLOAD_BYTES + 1)
        assert activity_results.sanitize_result(message).payloads[0].data == b""

    def test_failure_keeps_type_but_not_causes(self) -> None:
        message = Failure(message="m " * 10_000, cause=Failure(message="inner"))
        message.application_failure_info.type = "WorkerShutdown"
        message.application_failure_info.details.payloads.add().data = b"{"

        sanitized = activity_results.sanitize_failure(message)

        assert len(sanitized.message) == activity_results.MAX_TEXT_CHARS
        assert sanitized.application_failure_info.type == "WorkerShutdown"
        assert not sanitized.HasField("cause")
        assert not sanitized.application_failure_info.HasField("details")

    def test_any_failure_becomes_application_failure(self) -> None:
        message = Failure(message="m")
        message.terminated_failure_info.SetInParent()

        assert activity_results.sanitize_failure(message).HasField("application_failure_info")


def test_token_bucket_allows_burst_then_steady_rate() -> None:
    bucket = rate_limiter.CallRateLimiter(now_s=0.0)

    assert sum(bucket.try_acquire(0.0) for _ in range(2 * int(rate_limiter.BURST))) == rate_limiter.BURST
    assert (
        sum(bucket.try_acquire(1.0) for _ in range(2 * int(rate_limiter.BURST))) == rate_limiter.CALLS_PER_S
    )
