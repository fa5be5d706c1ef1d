"""A malicious scan worker can reach only its own queues and tasks through the gateway."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from uuid import UUID, uuid4

import pytest
import pytest_asyncio
from google.protobuf.message import Message
from grpc import StatusCode
from temporalio.api.common.v1 import WorkflowExecution
from temporalio.api.enums.v1 import TaskQueueKind, TaskQueueType
from temporalio.api.taskqueue.v1 import TaskQueue
from temporalio.api.workflowservice import v1 as api
from temporalio.client import Client

from runlane.bridge.bus.audit import AuditContext
from runlane.core import names
from runlane.db.connection import open_pool
from runlane.processes.gateway import rate_limiter, worker_cache
from runlane.processes.gateway.errors import GatewayError
from runlane.processes.gateway.server import MAX_MESSAGE_BYTES
from runlane.processes.gateway.worker_cache import MAX_POLLS, WorkerCache
from runlane.registry.fleet.service import revoke_worker
from runlane.workspaces.api_keys import NewKey, Permission, create_key
from tests.support.factories import insert_workspace
from tests.support.scanner.gateway_host import (
    SERVICE,
    RawGatewayClient,
    present_host,
    raises_status,
    raw_host,
)
from tests.support.scanner.worker_harness import WorkerHarness, run_core_services
from tests.support.scanner.worker_host import next_message, open_stream
from tests.support.waiting import WAIT_S, until

pytestmark = [pytest.mark.integration, pytest.mark.slow]

SIGNATURE_BYTES = 32
CONTROL = TaskQueueKind.TASK_QUEUE_KIND_WORKER_COMMANDS
EXECUTION = WorkflowExecution(workflow_id="run/x")


async def other_workspace_key(deployment: WorkerHarness) -> str:
    """Create an enrollment key for another workspace."""
    other = await insert_workspace(deployment.pool, "other")
    pepper = deployment.settings.key_pepper.get_secret_value().encode()
    async with deployment.pool.acquire() as conn:
        return (await create_key(conn, NewKey("enroll", other, [Permission.WORKER_JOIN]), pepper)).plaintext


class TestCredentials:
    @pytest.mark.core
    async def test_call_requires_valid_token_and_incarnation(self, deployment: WorkerHarness) -> None:
        info = api.GetSystemInfoRequest()
        async with raw_host(deployment) as host:
            assert (await host.call("GetSystemInfo", info, api.GetSystemInfoResponse)).server_version
            for outsider in (
                replace(host, token=""),
                replace(host, token="rlw_x"),
                replace(host, token=host.token[:-1] + ("A" if host.token[-1] != "A" else "B")),
                replace(host, token=deployment.enrollment_key),
                replace(host, token=f"rlw_{uuid4().hex}_{'x' * 43}"),
                replace(host, incarnation=""),
                replace(host, incarnation="no uuid"),
                replace(host, incarnation=str(uuid4())),
            ):
                async with raises_status(StatusCode.UNAUTHENTICATED):
                    await outsider.call("GetSystemInfo", info, api.GetSystemInfoResponse)

    async def test_calls_are_rate_limited(
        self, deployment: WorkerHarness, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(rate_limiter, "BURST", 2.0)
        monkeypatch.setattr(rate_limiter, "CALLS_PER_S", 0.0)
        async with raw_host(deployment) as host:
            for _ in range(2):
                await host.call("GetSystemInfo", api.GetSystemInfoRequest(), api.GetSystemInfoResponse)
            async with raises_status(StatusCode.RESOURCE_EXHAUSTED):
                await host.call("GetSystemInfo", api.GetSystemInfoRequest(), api.GetSystemInfoResponse)

    async def test_message_that_is_too_large_is_refused(self, deployment: WorkerHarness) -> None:
        async with raw_host(deployment) as host, raises_status(StatusCode.RESOURCE_EXHAUSTED):
            await host.complete(b"x" * (MAX_MESSAGE_BYTES + 1))


def attacks(namespace: str, queue: str) -> list[tuple[str, Message]]:
    """Return requests that a scan worker must not be allowed to make."""
    sticky = TaskQueueKind.TASK_QUEUE_KIND_STICKY
    own_queue = TaskQueue(name=queue)
    return [
        (
            "PollWorkflowTaskQueue",
            api.PollWorkflowTaskQueueRequest(namespace=namespace, task_queue=own_queue),
        ),
        ("StartWorkflowExecution", api.StartWorkflowExecutionRequest(namespace=namespace, workflow_id="x")),
        ("ListWorkflowExecutions", api.ListWorkflowExecutionsRequest(namespace=namespace)),
        (
            "GetWorkflowExecutionHistory",
            api.GetWorkflowExecutionHistoryRequest(namespace=namespace, execution=EXECUTION),
        ),
        (
            "TerminateWorkflowExecution",
            api.TerminateWorkflowExecutionRequest(namespace=namespace, workflow_execution=EXECUTION),
        ),
        (
            "SignalWorkflowExecution",
            api.SignalWorkflowExecutionRequest(
                namespace=namespace, workflow_execution=EXECUTION, signal_name=names.NUDGE_SIGNAL
            ),
        ),
        ("QueryWorkflow", api.QueryWorkflowRequest(namespace=namespace, execution=EXECUTION)),
        ("DescribeTaskQueue", api.DescribeTaskQueueRequest(namespace=namespace, task_queue=own_queue)),
        ("ListWorkers", api.ListWorkersRequest(namespace=namespace)),
        ("RegisterNamespace", api.RegisterNamespaceRequest(namespace="mine")),
        (
            "RespondActivityTaskCompletedById",
            api.RespondActivityTaskCompletedByIdRequest(namespace=namespace, workflow_id="run/x"),
        ),
        ("DescribeNamespace", api.DescribeNamespaceRequest(namespace="temporal-system")),
        (
            "PollActivityTaskQueue",
            api.PollActivityTaskQueueRequest(namespace="other", task_queue=own_queue),
        ),
        *(
            (
                "PollActivityTaskQueue",
                api.PollActivityTaskQueueRequest(namespace=namespace, task_queue=forbidden),
            )
            for forbidden in (
                TaskQueue(name=names.CORE_QUEUE),
                TaskQueue(name=names.RESULT_QUEUE),
                TaskQueue(name=names.scan_queue(uuid4(), "probe")),
                TaskQueue(name=names.shared_scan_queue("probe")),
                TaskQueue(name=f"/_sys/{queue}/1"),
                TaskQueue(name=queue, kind=sticky),
                TaskQueue(name=queue, kind=CONTROL),
            )
        ),
        ("PollNexusTaskQueue", api.PollNexusTaskQueueRequest(namespace=namespace, task_queue=own_queue)),
        (
            "ShutdownWorker",
            api.ShutdownWorkerRequest(namespace=namespace, sticky_task_queue=names.CORE_QUEUE),
        ),
        ("ShutdownWorker", api.ShutdownWorkerRequest(namespace=namespace, task_queue=names.CORE_QUEUE)),
    ]


class TestAuthorization:
    @pytest.mark.core
    async def test_other_methods_and_queues_are_denied(self, deployment: WorkerHarness) -> None:
        async with present_host(deployment) as host:
            for method, request in attacks(host.namespace, host.queue):
                async with raises_status(StatusCode.PERMISSION_DENIED):
                    await host.send(SERVICE + method, request.SerializeToString())
            for path in (
                "/temporal.api.operatorservice.v1.OperatorService/ListSearchAttributes",
                "/temporal.server.api.adminservice.v1.AdminService/DescribeCluster",
                "/grpc.health.v1.Health/Check",
                "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
                "/x/GetSystemInfo",
                f"/{SERVICE}GetSystemInfo",
            ):
                async with raises_status(StatusCode.PERMISSION_DENIED):
                    await host.send(path, b"")

    async def test_malformed_message_is_rejected(self, deployment: WorkerHarness) -> None:
        async with present_host(deployment) as host, raises_status(StatusCode.INVALID_ARGUMENT):
            await host.send(f"{SERVICE}PollActivityTaskQueue", b"\xff\xff\xff")

    async def test_namespace_owner_and_data_are_hidden(self, deployment: WorkerHarness) -> None:
        async with raw_host(deployment) as host:
            request = api.DescribeNamespaceRequest(namespace=deployment.settings.temporal_namespace)
            response = await host.call("DescribeNamespace", request, api.DescribeNamespaceResponse)
        assert {field.name for field, _ in response.ListFields()} == {"namespace_info"}
        shown = {field.name for field, _ in response.namespace_info.ListFields()}
        assert shown <= {"name", "state", "capabilities", "limits"}

    async def test_guessed_command_queue_yields_no_commands(self, deployment: WorkerHarness) -> None:
        guessed = TaskQueue(
            name=f"temporal-sys/worker-commands/{deployment.settings.temporal_namespace}/guessed",
            kind=CONTROL,
        )
        request = api.PollNexusTaskQueueRequest(
            namespace=deployment.settings.temporal_namespace, task_queue=guessed
        )
        async with present_host(deployment) as host:
            response = await host.call("PollNexusTaskQueue", request, api.PollNexusTaskQueueResponse, 4)
        assert not response.task_token

    async def test_polls_of_one_worker_are_limited(self, deployment: WorkerHarness) -> None:
        async with present_host(deployment) as host:
            polls = [asyncio.create_task(host.poll()) for _ in range(MAX_POLLS + 1)]
            (refusal,), _ = await asyncio.wait(polls, return_when=asyncio.FIRST_COMPLETED)
            async with raises_status(StatusCode.RESOURCE_EXHAUSTED):
                refusal.result()
            for poll in polls:
                poll.cancel()
            await asyncio.wait(polls)


class TestTasks:
    @pytest_asyncio.fixture
    async def running(self, deployment: WorkerHarness) -> AsyncIterator[WorkerHarness]:
        async with run_core_services(deployment.settings):
            yield deployment

    @pytest.mark.core
    async def test_only_owner_can_complete_task_once(self, running: WorkerHarness) -> None:
        await running.start_run(1)
        async with (
            present_host(running) as host,
            present_host(running) as colleague,
            present_host(running, await other_workspace_key(running)) as outsider,
        ):
            token = (await host.poll()).task_token
            raw = token[SIGNATURE_BYTES:]
            flipped = bytes([token[0] ^ 1]) + token[1:]
            forged = [
                (colleague, token),
                (outsider, token),
                (host, raw),
                (outsider, raw),
                (host, flipped),
                (host, b""),
                (host, b"x"),
                (host, token[:SIGNATURE_BYTES]),
                (host, token + b"x"),
            ]
            for thief, stolen in forged:
                async with raises_status(StatusCode.NOT_FOUND):
                    await thief.heartbeat(stolen)
                async with raises_status(StatusCode.NOT_FOUND):
                    await thief.complete(stolen)

            await host.heartbeat(token)
            await host.complete(token)
            async with raises_status(StatusCode.NOT_FOUND):
                await host.complete(token)

    @pytest.mark.core
    async def test_task_of_stale_incarnation_is_not_found(self, running: WorkerHarness) -> None:
        await running.start_run(1)
        async with present_host(running) as host:
            token = (await host.poll()).task_token
            await host.heartbeat(token)
            later = str(uuid4())
            await running.pool.execute("UPDATE workers SET incarnation = $1", later)

            for client in (host, replace(host, incarnation=later)):
                async with raises_status(StatusCode.NOT_FOUND):
                    await self._heartbeat_until_rejected(client, token)
            async with raises_status(StatusCode.UNAUTHENTICATED):
                await host.poll()

    async def _heartbeat_until_rejected(self, host: RawGatewayClient, token: bytes) -> None:
        async with asyncio.timeout(WAIT_S):
            while True:
                await host.heartbeat(token)
                await asyncio.sleep(0.05)  # A fast machine would reach the gateway's rate limit first.

    async def test_forged_result_neither_completes_jobs_nor_blocks_run(self, running: WorkerHarness) -> None:
        """The forged result has no payload, so the workflow could not decode it unsanitized."""
        run_id = await running.start_run(2)
        async with present_host(running) as host:
            await host.complete((await host.poll()).task_token)

        async with running.scan_worker("honest"):
            assert await running.wait_for_run(run_id) == "completed"
        assert await running.attempts(run_id) == {"completed": 2}

    async def test_task_survives_a_restart_of_the_gateway(self, running: WorkerHarness) -> None:
        await running.start_run(1)
        async with present_host(running) as host:
            token = (await host.poll()).task_token
            await running.stop_gateway()
            await running.start_gateway()

            async def is_known() -> bool:
                async with raises_status(StatusCode.NOT_FOUND):
                    await host.heartbeat(token[SIGNATURE_BYTES:])
                await host.heartbeat(token)
                return True

            assert await is_known()


class TestPresence:
    async def test_open_poll_of_a_revoked_worker_ends(self, deployment: WorkerHarness) -> None:
        async with raw_host(deployment) as host, open_stream(deployment, host.host) as messages:
            poll = asyncio.create_task(host.poll())
            await until(lambda: is_polled(host))

            worker_id = UUID(host.host.joined.worker_id)
            for is_first in (True, False):
                async with deployment.pool.acquire() as conn, conn.transaction():
                    revoked = await revoke_worker(
                        conn, deployment.workspace_id, worker_id, AuditContext(reason="stolen")
                    )
                assert revoked is is_first

            async with raises_status(StatusCode.UNAUTHENTICATED), asyncio.timeout(WAIT_S):
                await poll
            async with raises_status(StatusCode.UNAUTHENTICATED):
                await host.poll()
            assert await next_message(messages, "ended")
        (event,) = await deployment.pool.fetch("SELECT data FROM outbox WHERE data ? 'action'")
        assert event["data"]["action"] == "worker.revoke"

    async def test_revocation_aborts_poll_without_notification(self, deployment: WorkerHarness) -> None:
        async with present_host(deployment) as host:
            poll = asyncio.create_task(host.poll())
            await until(lambda: is_polled(host))

            await deployment.pool.execute("UPDATE workers SET status = 'revoked'")

            async with raises_status(StatusCode.UNAUTHENTICATED), asyncio.timeout(WAIT_S):
                await poll

    async def test_open_poll_of_a_frozen_worker_ends(self, deployment: WorkerHarness) -> None:
        """The worker stays connected but stops sending heartbeats."""
        async with raw_host(deployment) as host, open_stream(deployment, host.host):
            poll = asyncio.create_task(host.poll())
            await until(lambda: is_polled(host))

            await deployment.pool.execute(
                "UPDATE workers SET heartbeat_at = heartbeat_at - interval '1 minute'"
            )

            async with raises_status(StatusCode.UNAVAILABLE), asyncio.timeout(WAIT_S):
                await poll

    async def test_polls_are_held_while_the_control_stream_is_broken(self, deployment: WorkerHarness) -> None:
        async with raw_host(deployment) as host:
            assert not (await host.poll(timeout_s=2)).task_token
            assert not await is_polled(host)
            async with open_stream(deployment, host.host):
                open_poll = asyncio.create_task(host.poll())
                await until(lambda: is_polled(host))
            async with raises_status(StatusCode.UNAVAILABLE), asyncio.timeout(WAIT_S):
                await open_poll
            held = asyncio.create_task(host.poll())
            async with open_stream(deployment, host.host), run_core_services(deployment.settings):
                await deployment.start_run(1)
                assert (await held).task_token

    async def test_cache_serves_known_workers_during_database_outage(
        self, deployment: WorkerHarness, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        pool = await open_pool(deployment.settings.database_system_url, size=1)
        cache = WorkerCache(pool, deployment.settings.key_pepper.get_secret_value().encode())
        async with raw_host(deployment) as host, raw_host(deployment) as newcomer:
            before = await cache.authenticate(host.token, UUID(host.incarnation))
            await pool.close()
            monkeypatch.setattr(worker_cache, "_CACHE_TTL_S", 0.0)

            assert await cache.authenticate(host.token, UUID(host.incarnation)) == before
            with pytest.raises(GatewayError) as unknown:
                await cache.authenticate(newcomer.token, UUID(newcomer.incarnation))
            assert unknown.value.code is StatusCode.UNAVAILABLE
            monkeypatch.setattr(worker_cache, "_MAX_STALE_S", 0.0)
            with pytest.raises(GatewayError):
                await cache.authenticate(host.token, UUID(host.incarnation))


async def is_polled(host: RawGatewayClient) -> bool:
    """Whether Temporal has seen a poll of the host's queue."""
    request = api.DescribeTaskQueueRequest(
        namespace=host.namespace,
        task_queue=TaskQueue(name=host.queue),
        task_queue_type=TaskQueueType.TASK_QUEUE_TYPE_ACTIVITY,
    )
    client = await Client.connect(
        host.harness.settings.temporal_address, namespace=host.harness.settings.temporal_namespace
    )
    response = await client.workflow_service.describe_task_queue(request)
    return any(host.host.joined.worker_id in poller.identity for poller in response.pollers)
