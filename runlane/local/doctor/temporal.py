"""Checks of Temporal's configuration and of the gateway's public address."""

import asyncio
import re
import secrets
import shlex
from collections.abc import Mapping
from datetime import timedelta
from typing import Final

from grpc import StatusCode, aio
from temporalio.api.common.v1 import WorkflowExecution
from temporalio.api.taskqueue.v1 import TaskQueue
from temporalio.api.workflowservice.v1 import (
    DeleteWorkflowExecutionRequest,
    DescribeNamespaceRequest,
    ListTaskQueuePartitionsRequest,
    PollWorkflowTaskQueueRequest,
)
from temporalio.client import Client
from temporalio.common import Priority
from temporalio.service import RPCError, RPCStatusCode

from api.health.checks import advise_supervised
from api.health.model import CHECK_TIMEOUT_S, CheckLevel, CheckResult, describe_error
from runlane.clients import temporal
from runlane.core import names
from runlane.core.config import TemporalConfig
from runlane.db.connection import open_connection
from runlane.local.embedded.temporal_settings import SEARCH_ATTRIBUTES
from runlane.local.embedded.urls import list_supervised
from runlane.local.scanner_use import is_scanner_used
from runlane.settings import Settings

TEMPORAL_REMEDY: Final = "Check RUNLANE_TEMPORAL_ADDRESS, the other Temporal settings and the server."
CAPABILITIES: Final[Mapping[str, str]] = {
    "worker_commands": (
        "Cancellations wait for the next heartbeat (up to 24 s). Enable frontend.WorkerCommandsEnabled and "
        "system.enableCancelActivityWorkerCommand."
    ),
    "poller_autoscaling": "Workers use a fixed number of polls, which increases server load.",
    "reported_problems_search_attribute": "Searching for workflows with failing tasks is unavailable.",
}
"""The warning for each missing namespace capability."""
ENQUEUE_DELAYS_S: Final = (0.15, 0.5, 1.5)
"""Time allowed for tasks to reach the queue in each attempt of the fairness check."""
BACKLOG_SIZE: Final = 12
MAX_FAIR_POSITION: Final = 4
"""A fair server delivers the test task second; this allows some slack."""

_CERTIFICATE_ERROR: Final = re.compile(r"(CERTIFICATE_VERIFY_FAILED|Hostname Verification|Peer name)[^;()]*")
_PROBE_METHOD: Final = "/temporal.api.workflowservice.v1.WorkflowService/GetSystemInfo"
"""Temporal serves this method to anyone, whereas the gateway requires a token."""


def format_cli_command(settings: Settings) -> str:
    """Return a command of Temporal's CLI with the options that lead it to this installation."""
    config = settings.temporal
    return shlex.join(
        ["temporal", "workflow", "list", "--address", config.address, "--namespace", config.namespace]
    )


async def check_temporal(settings: Settings) -> list[CheckResult]:
    """Check Temporal's capabilities, search attributes, task queue partitions and fairness."""
    try:
        async with asyncio.timeout(CHECK_TIMEOUT_S):
            client = await temporal.connect(settings.temporal)
            checks = [*await _check_capabilities(client), await _check_search_attributes(client)]
        command = CheckResult("temporal cli", CheckLevel.OK, format_cli_command(settings))
        return [command, *checks, *await _check_task_queues(client)]
    except (RPCError, RuntimeError, TimeoutError) as error:
        detail = f"{settings.temporal_address}: {describe_error(error)} {TEMPORAL_REMEDY}"
        return [CheckResult("temporal setup", CheckLevel.FAIL, detail)]


async def _check_task_queues(client: Client) -> list[CheckResult]:
    try:
        partitions = await _count_partitions(client)
        return [_evaluate_partitions(partitions), await _check_fairness(client, partitions)]
    except RPCError as error:
        if error.status not in (RPCStatusCode.PERMISSION_DENIED, RPCStatusCode.UNIMPLEMENTED):
            raise
        detail = "This Temporal service does not let Runlane test it. Ask your provider whether it is on."
        return [CheckResult("temporal fairness", CheckLevel.WARN, detail)]


async def _check_capabilities(client: Client) -> list[CheckResult]:
    response = await client.workflow_service.describe_namespace(
        DescribeNamespaceRequest(namespace=client.namespace)
    )
    capabilities = response.namespace_info.capabilities
    checks = []
    for name, warning in CAPABILITIES.items():
        level, detail = (CheckLevel.OK, "on") if getattr(capabilities, name) else (CheckLevel.WARN, warning)
        checks.append(CheckResult(f"temporal {name}", level, detail))
    return checks


async def _check_search_attributes(client: Client) -> CheckResult:
    found = await asyncio.gather(*(_has_search_attribute(client, name) for name in SEARCH_ATTRIBUTES))
    missing = [
        f"{name} ({kind})"
        for (name, kind), exists in zip(SEARCH_ATTRIBUTES.items(), found, strict=True)
        if not exists
    ]
    if missing == [f"{names.SA_RUN_KEY} (Keyword)"]:
        detail = f"RUNLANE_TEMPORAL_RUN_KEYS has no effect until {missing[0]} is registered."
        return CheckResult("temporal search attributes", CheckLevel.OK, detail)
    if missing:
        detail = f"Runs cannot start until these are registered: {', '.join(missing)}."
        return CheckResult("temporal search attributes", CheckLevel.FAIL, detail)
    return CheckResult("temporal search attributes", CheckLevel.OK, ", ".join(SEARCH_ATTRIBUTES))


async def _has_search_attribute(client: Client, name: str) -> bool:
    """Use it in a query, because Temporal Cloud does not offer the operator service, which lists them."""
    try:
        await client.count_workflows(f"WorkflowId = 'runlane-doctor' AND {name} IS NOT NULL")
    except RPCError as error:
        if error.status is not RPCStatusCode.INVALID_ARGUMENT:
            raise
        return False
    return True


async def _count_partitions(client: Client) -> int:
    queue = TaskQueue(name="runlane-doctor")
    request = ListTaskQueuePartitionsRequest(namespace=client.namespace, task_queue=queue)
    response = await client.workflow_service.list_task_queue_partitions(request)
    return max(len(response.activity_task_queue_partitions), 1)


def _evaluate_partitions(count: int) -> CheckResult:
    if count > 1:
        detail = (
            f"Priority is approximate with {count} partitions. Set matching.numTaskqueue*Partitions to 1."
        )
        return CheckResult("temporal partitions", CheckLevel.WARN, detail)
    return CheckResult("temporal partitions", CheckLevel.OK, "One partition, so priority is exact.")


async def _check_fairness(client: Client, partitions: int) -> CheckResult:
    """Test whether Temporal's task queue fairness is enabled, since no API reports this setting.

    The test queues many tasks under one fairness key, and then one task under a second key. With fairness,
    that last task overtakes the backlog. Tasks are queued asynchronously, so a failed test is repeated with
    longer delays. The test works only if the task queue has a single partition.
    """
    if partitions > 1:
        detail = "Fairness cannot be tested with several partitions. Check matching.enableFairness."
        return CheckResult("temporal fairness", CheckLevel.WARN, detail)
    for pause_s in ENQUEUE_DELAYS_S:
        if await _measure_position(client, pause_s) <= MAX_FAIR_POSITION:
            return CheckResult("temporal fairness", CheckLevel.OK, "on")
    detail = "One busy workspace or run can starve the others. Enable matching.enableFairness."
    return CheckResult("temporal fairness", CheckLevel.WARN, detail)


async def _measure_position(client: Client, pause_s: float) -> int:
    queue = f"runlane-doctor-{secrets.token_hex(8)}"
    ids = [f"{queue}/{number}" for number in range(BACKLOG_SIZE + 1)]
    try:
        await _enqueue(client, queue, ids[:-1], "backlog")
        await asyncio.sleep(pause_s)
        await _enqueue(client, queue, ids[-1:], "single")
        await asyncio.sleep(pause_s)
        return await _poll_position(client, queue, ids[-1])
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


async def _poll_position(client: Client, queue: str, workflow_id: str) -> int:
    request = PollWorkflowTaskQueueRequest(
        namespace=client.namespace, task_queue=TaskQueue(name=queue), identity="runlane-doctor"
    )
    for position in range(1, BACKLOG_SIZE + 2):
        timeout = timedelta(seconds=CHECK_TIMEOUT_S)
        task = await client.workflow_service.poll_workflow_task_queue(request, timeout=timeout)
        if task.workflow_execution.workflow_id == workflow_id:
            return position
    return BACKLOG_SIZE + 1


async def _delete(client: Client, ids: list[str]) -> None:
    for workflow_id in ids:
        request = DeleteWorkflowExecutionRequest(
            namespace=client.namespace, workflow_execution=WorkflowExecution(workflow_id=workflow_id)
        )
        try:
            await client.workflow_service.delete_workflow_execution(request)
        except RPCError:
            return  # The server is unavailable. The remaining workflows will time out.


async def check_gateway_if_used(settings: Settings) -> list[CheckResult]:
    """Like `check_gateway`, but an installation that does not scan needs nothing to answer at the address."""
    (result,) = await check_gateway(settings)
    if result.level is CheckLevel.WARN:
        async with open_connection(settings.database_system_url, "runlane-doctor") as conn:
            if not await is_scanner_used(conn):
                return [
                    CheckResult(result.name, CheckLevel.OK, "Not needed until there is something to scan.")
                ]
    return [result]


async def check_gateway(settings: Settings) -> list[CheckResult]:
    """Check that calls without a token are rejected at the address where scan workers reach Temporal.

    Scan workers must connect through Runlane's gateway. A direct connection would give them unrestricted
    access to Temporal.
    """
    address = settings.gateway_address
    code, reason = await _call_without_token(address)
    if code is StatusCode.UNAUTHENTICATED:
        return [CheckResult("gateway address", CheckLevel.OK, f"{address} requires authentication.")]
    if code is StatusCode.OK:
        detail = f"{address} gives scan workers unrestricted access to Temporal. Use the gateway's address."
        return [CheckResult("gateway address", CheckLevel.FAIL, detail)]
    if problem := _CERTIFICATE_ERROR.search(reason):
        detail = (
            f"The certificate of {address} is not trusted ({problem[0]}). Check its host names and expiry, "
            "and set RUNLANE_CA_FILE if it is from a private authority."
        )
        return [CheckResult("gateway address", CheckLevel.FAIL, detail)]
    remedy = "Run `runlane admin serve gateway`, or check RUNLANE_GATEWAY_PUBLIC_ADDRESS and the TLS proxy."
    if "services" in list_supervised(settings.state_dir):
        remedy = (
            f"Check RUNLANE_GATEWAY_PUBLIC_ADDRESS, if it is set. {advise_supervised(settings, 'gateway')}"
        )
    detail = f"{address} returned {code.name} ({reason}), so scan workers cannot get jobs. {remedy}"
    return [CheckResult("gateway address", CheckLevel.WARN, detail)]


async def _call_without_token(address: str) -> tuple[StatusCode, str]:
    async with temporal.open_channel(TemporalConfig(address)) as channel:
        call: aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(_PROBE_METHOD)
        try:
            await call(b"", timeout=CHECK_TIMEOUT_S)
        except aio.AioRpcError as error:
            return error.code(), error.details() or ""
        return StatusCode.OK, ""
