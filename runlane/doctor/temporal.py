"""Checks of Temporal's configuration, the sweep schedules and the gateway."""

import asyncio
import secrets
from collections.abc import Mapping
from datetime import timedelta
from typing import Final

from grpc import StatusCode, aio, ssl_channel_credentials
from temporalio.api.common.v1 import WorkflowExecution
from temporalio.api.operatorservice.v1 import ListSearchAttributesRequest
from temporalio.api.taskqueue.v1 import TaskQueue
from temporalio.api.workflowservice.v1 import (
    DeleteWorkflowExecutionRequest,
    DescribeNamespaceRequest,
    GetSystemInfoRequest,
    ListTaskQueuePartitionsRequest,
    PollWorkflowTaskQueueRequest,
)
from temporalio.client import Client
from temporalio.common import Priority
from temporalio.service import RPCError

from runlane.doctor.results import ANSWER_TIMEOUT_S, Check, Level
from runlane.embedded.temporal_settings import SEARCH_ATTRIBUTES
from runlane.maintenance.model import SWEEPS
from runlane.settings import Settings
from workflows.sweep_schedules import SweepState, has_failed, read_schedule

CONNECT_TIMEOUT_S: Final = 5.0
CAPABILITIES: Final[Mapping[str, str]] = {
    "worker_commands": (
        "Cancellations wait for the next heartbeat (up to 24 s). Enable frontend.WorkerCommandsEnabled and "
        "system.enableCancelActivityWorkerCommand."
    ),
    "poller_autoscaling": "Workers use a fixed number of polls, which increases server load.",
    "reported_problems_search_attribute": "Searching for workflows with failing tasks is unavailable.",
}
"""The warning for each missing namespace capability."""
SETTLE_S: Final = (0.15, 0.5, 1.5)
"""Time allowed for tasks to reach the queue in each attempt of the fairness check."""
CROWD: Final = 12
FAIR_PLACE: Final = 4
"""A fair server delivers the test task second; this allows some slack."""

_TLS: Final = "https://"
_QUESTION: Final = "/temporal.api.workflowservice.v1.WorkflowService/GetSystemInfo"
"""Temporal serves this method to anyone, whereas the gateway requires a token."""


async def check_temporal(settings: Settings) -> list[Check]:
    """Check the namespace's capabilities, search attributes, partitions and fairness."""
    if not settings.temporal_address:
        return [
            Check("temporal", Level.FAIL, "RUNLANE_TEMPORAL_ADDRESS is not set. Set it or run `runlane up`.")
        ]
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            client = await Client.connect(settings.temporal_address, namespace=settings.temporal_namespace)
            checks = [await _server(client), *await _capabilities(client), *await _attributes(client)]
        partitions = await _count_partitions(client)
        return [*checks, _judge_partitions(partitions), await _fairness(client, partitions)]
    except (RPCError, RuntimeError, TimeoutError) as error:
        return [Check("temporal", Level.FAIL, f"{settings.temporal_address}: {error}")]


async def _server(client: Client) -> Check:
    info = await client.workflow_service.get_system_info(GetSystemInfoRequest())
    return Check("temporal", Level.OK, f"version {info.server_version}, namespace {client.namespace}")


async def _capabilities(client: Client) -> list[Check]:
    answer = await client.workflow_service.describe_namespace(
        DescribeNamespaceRequest(namespace=client.namespace)
    )
    found = answer.namespace_info.capabilities
    checks = []
    for name, cost in CAPABILITIES.items():
        level, detail = (Level.OK, "on") if getattr(found, name) else (Level.WARN, cost)
        checks.append(Check(f"temporal {name}", level, detail))
    return checks


async def _attributes(client: Client) -> list[Check]:
    answer = await client.operator_service.list_search_attributes(
        ListSearchAttributesRequest(namespace=client.namespace)
    )
    missing = sorted(set(SEARCH_ATTRIBUTES) - set(answer.custom_attributes))
    if missing:
        detail = f"Runs cannot start until these are registered: {', '.join(missing)}."
        return [Check("temporal search attributes", Level.FAIL, detail)]
    return [Check("temporal search attributes", Level.OK, ", ".join(SEARCH_ATTRIBUTES))]


async def _count_partitions(client: Client) -> int:
    queue = TaskQueue(name="runlane-doctor")
    request = ListTaskQueuePartitionsRequest(namespace=client.namespace, task_queue=queue)
    answer = await client.workflow_service.list_task_queue_partitions(request)
    return max(len(answer.activity_task_queue_partitions), 1)


def _judge_partitions(count: int) -> Check:
    if count > 1:
        detail = (
            f"Priority is approximate with {count} partitions. Set matching.numTaskqueue*Partitions to 1."
        )
        return Check("temporal partitions", Level.WARN, detail)
    return Check("temporal partitions", Level.OK, "One partition, so priority is exact.")


async def _fairness(client: Client, partitions: int) -> Check:
    """Detect fairness by queuing one task behind another key's backlog, since no API reports the setting.

    Tasks reach the queue asynchronously, hence the delays. An unfair server with one partition never delivers
    the task early, so one early delivery is proof.
    """
    if partitions > 1:
        detail = "Fairness cannot be tested with several partitions. Check matching.enableFairness."
        return Check("temporal fairness", Level.WARN, detail)
    for pause_s in SETTLE_S:
        if await _place_in_crowd(client, pause_s) <= FAIR_PLACE:
            return Check("temporal fairness", Level.OK, "on")
    detail = "One busy workspace or run can starve the others. Enable matching.enableFairness."
    return Check("temporal fairness", Level.WARN, detail)


async def _place_in_crowd(client: Client, pause_s: float) -> int:
    queue = f"runlane-doctor-{secrets.token_hex(8)}"
    ids = [f"{queue}/{number}" for number in range(CROWD + 1)]
    try:
        await _enqueue(client, queue, ids[:-1], "backlog")
        await asyncio.sleep(pause_s)
        await _enqueue(client, queue, ids[-1:], "single")
        await asyncio.sleep(pause_s)
        return await _place_of(client, queue, ids[-1])
    finally:
        await _delete(client, ids)


async def _enqueue(client: Client, queue: str, ids: list[str], key: str) -> None:
    for workflow_id in ids:
        await client.start_workflow(
            "RunlaneDoctor",
            id=workflow_id,
            task_queue=queue,
            priority=Priority(fairness_key=key),
            execution_timeout=timedelta(minutes=1),
        )


async def _place_of(client: Client, queue: str, workflow_id: str) -> int:
    request = PollWorkflowTaskQueueRequest(
        namespace=client.namespace, task_queue=TaskQueue(name=queue), identity="runlane-doctor"
    )
    for place in range(1, CROWD + 2):
        timeout = timedelta(seconds=ANSWER_TIMEOUT_S)
        task = await client.workflow_service.poll_workflow_task_queue(request, timeout=timeout)
        if task.workflow_execution.workflow_id == workflow_id:
            return place
    return CROWD + 1


async def _delete(client: Client, ids: list[str]) -> None:
    for workflow_id in ids:
        request = DeleteWorkflowExecutionRequest(
            namespace=client.namespace, workflow_execution=WorkflowExecution(workflow_id=workflow_id)
        )
        try:
            await client.workflow_service.delete_workflow_execution(request)
        except RPCError:
            return  # The server is unavailable. The remaining workflows will time out.


async def check_sweeps(settings: Settings) -> list[Check]:
    """Check for missing, paused or failing sweep schedules. Skipped if Temporal is unreachable."""
    if not settings.temporal_address:
        return []
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            client = await Client.connect(settings.temporal_address, namespace=settings.temporal_namespace)
            states = await asyncio.gather(*(read_schedule(client, sweep) for sweep in SWEEPS.values()))
            failed = await asyncio.gather(*(has_failed(client, state) for state in states))
    except (RPCError, RuntimeError, TimeoutError):
        return []  # Reported by check_temporal.
    return [_judge(states, [s.sweep.name for s, is_failed in zip(states, failed, strict=True) if is_failed])]


def _judge(states: list[SweepState], failed: list[str]) -> Check:
    missing = [state.sweep.name for state in states if not state.exists]
    paused = [f"{s.sweep.name} ({s.note})" if s.note else s.sweep.name for s in states if s.is_paused]
    problems = {"Missing (start `runlane worker core`)": missing, "Paused": paused, "Last run failed": failed}
    if detail := " ".join(f"{label}: {', '.join(sweeps)}." for label, sweeps in problems.items() if sweeps):
        return Check("sweeps", Level.WARN, detail)
    return Check("sweeps", Level.OK, f"{len(states)} schedules")


async def check_gateway(settings: Settings) -> list[Check]:
    """Check that the workers' address leads to the gateway and not directly to Temporal."""
    address = settings.gateway_address
    code = await _answer_to_a_stranger(address)
    if code is StatusCode.UNAUTHENTICATED:
        return [Check("gateway", Level.OK, f"{address} requires authentication.")]
    if code is StatusCode.OK:
        detail = f"{address} gives scan workers unrestricted access to Temporal. Use the gateway's address."
        return [Check("gateway", Level.FAIL, detail)]
    detail = f"{address} returned {code.name}, so scan workers cannot get jobs. Run `runlane gateway`."
    return [Check("gateway", Level.WARN, detail)]


async def _answer_to_a_stranger(address: str) -> StatusCode:
    host = address.removeprefix(_TLS)
    is_tls = host != address
    channel = aio.secure_channel(host, ssl_channel_credentials()) if is_tls else aio.insecure_channel(host)
    async with channel:
        ask: aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(_QUESTION)
        try:
            await ask(b"", timeout=ANSWER_TIMEOUT_S)
        except aio.AioRpcError as error:
            return error.code()
        return StatusCode.OK
