"""A raw gRPC client that sends arbitrary requests to the gateway as a scan worker."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass

import pytest
from google.protobuf.message import Message
from grpc import StatusCode, aio
from temporalio.api.taskqueue.v1 import TaskQueue
from temporalio.api.workflowservice.v1 import (
    PollActivityTaskQueueRequest,
    PollActivityTaskQueueResponse,
    RecordActivityTaskHeartbeatRequest,
    RecordActivityTaskHeartbeatResponse,
    RespondActivityTaskCompletedRequest,
    RespondActivityTaskCompletedResponse,
)

from runlane.core import names
from runlane.core.errors import Refused
from tests.support.scanner.worker_harness import WorkerHarness
from tests.support.scanner.worker_host import IDLE_HEARTBEAT, JoinedWorker, joined_host, open_stream

SERVICE = "/temporal.api.workflowservice.v1.WorkflowService/"
HEARTBEAT_INTERVAL_S = 2.0


@dataclass(frozen=True, slots=True)
class RawGatewayClient:
    harness: WorkerHarness
    channel: aio.Channel
    token: str
    incarnation: str
    host: JoinedWorker

    @property
    def namespace(self) -> str:
        return self.harness.settings.temporal_namespace

    @property
    def queue(self) -> str:
        return self.host.joined.queues[0].task_queue

    async def send(self, path: str, request: bytes, timeout_s: float = 20) -> bytes:
        metadata = [("authorization", f"Bearer {self.token}")] if self.token else []
        if self.incarnation:
            metadata.append((names.GATEWAY_INCARNATION_KEY, self.incarnation))
        method: aio.UnaryUnaryMultiCallable[bytes, bytes] = self.channel.unary_unary(path)
        return await method(request, timeout=timeout_s, metadata=tuple(metadata))

    async def call[ResponseT: Message](
        self, method: str, request: Message, response_type: type[ResponseT], timeout_s: float = 20
    ) -> ResponseT:
        """Call a method of the workflow service."""
        return response_type.FromString(
            await self.send(SERVICE + method, request.SerializeToString(), timeout_s)
        )

    async def poll(self, queue: str | None = None, timeout_s: float = 20) -> PollActivityTaskQueueResponse:
        """Poll a queue, by default the worker's own."""
        request = PollActivityTaskQueueRequest(
            namespace=self.namespace, task_queue=TaskQueue(name=queue or self.queue)
        )
        return await self.call("PollActivityTaskQueue", request, PollActivityTaskQueueResponse, timeout_s)

    async def heartbeat(self, task_token: bytes) -> None:
        request = RecordActivityTaskHeartbeatRequest(namespace=self.namespace, task_token=task_token)
        await self.call("RecordActivityTaskHeartbeat", request, RecordActivityTaskHeartbeatResponse)

    async def complete(self, task_token: bytes) -> None:
        """Complete a task without a result payload."""
        request = RespondActivityTaskCompletedRequest(namespace=self.namespace, task_token=task_token)
        await self.call("RespondActivityTaskCompleted", request, RespondActivityTaskCompletedResponse)


@asynccontextmanager
async def raw_host(harness: WorkerHarness, secret: str | None = None) -> AsyncIterator[RawGatewayClient]:
    """Enroll a worker without opening its control stream."""
    address = f"127.0.0.1:{harness.settings.gateway_port}"
    async with joined_host(harness, secret) as host, aio.insecure_channel(address) as channel:
        yield RawGatewayClient(harness, channel, host.joined.token or "", host.incarnation, host)


@asynccontextmanager
async def present_host(harness: WorkerHarness, secret: str | None = None) -> AsyncIterator[RawGatewayClient]:
    """Enroll a worker and keep it present with a control stream and heartbeats."""
    async with raw_host(harness, secret) as host, open_stream(harness, host.host):
        heartbeats = asyncio.create_task(_heartbeat_forever(host.host))
        try:
            yield host
        finally:
            heartbeats.cancel()
            await asyncio.wait([heartbeats])


async def _heartbeat_forever(host: JoinedWorker) -> None:
    with suppress(Refused):  # The test has replaced or revoked the worker.
        while True:
            await host.api.heartbeat(IDLE_HEARTBEAT)
            await asyncio.sleep(HEARTBEAT_INTERVAL_S)


@asynccontextmanager
async def raises_status(code: StatusCode) -> AsyncIterator[None]:
    """Assert that the block fails with the given gRPC status."""
    with pytest.raises(aio.AioRpcError) as error:
        yield
    assert error.value.code() is code, error.value.details()
