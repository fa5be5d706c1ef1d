"""Checks that Runlane's background processes are working.

A check is skipped if it cannot reach a server that it needs, such as PostgreSQL.
"""

import asyncio
import secrets
from datetime import timedelta
from typing import Final

from temporalio import workflow
from temporalio.client import Client, WorkflowFailureError
from temporalio.common import Priority, RetryPolicy
from temporalio.service import RPCError
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from activities.ping import ping
from runlane.clients import temporal
from runlane.core import names
from runlane.db import query
from runlane.db.connection import register_codecs
from runlane.db.errors import DRIVER_ERRORS
from runlane.db.tables import workers
from runlane.local.doctor.results import CheckLevel, CheckResult, describe_error
from runlane.local.doctor.servers import open_connection
from runlane.local.doctor.temporal import CONNECT_TIMEOUT_S, TEMPORAL_REMEDY
from runlane.maintenance.progress import get_progress
from runlane.registry.automation.schedules import list_all_schedules
from runlane.registry.fleet.service import WorkerStatus
from runlane.settings import Settings
from workflows.schedule_reconciliation import Drift, find_drift

PING_TIMEOUT_S: Final = 10.0
COMPARISON_TIMEOUT_S: Final = 30.0
WORKER_QUEUES: Final = {
    "core": (names.CORE_QUEUE,),
    "results": (names.RESULT_QUEUE, names.SWEEP_QUEUE, names.DELIVERY_QUEUE),
}


@workflow.defn(name="RunlaneDoctorPing")
class PingWorkflow:
    """A workflow that runs a trivial activity on each task queue to check that a worker responds.

    `runlane doctor` runs this workflow in its own process, so it does not depend on the workers being
    checked.
    """

    @workflow.run
    async def run(self, queues: list[str], timeout_s: float) -> list[str]:
        """Run a trivial activity on each task queue, and return the queues on which it timed out."""
        pings = [
            workflow.execute_activity(
                ping,
                task_queue=queue,
                schedule_to_close_timeout=timedelta(seconds=timeout_s),
                # A frozen replica may take the first attempt.
                start_to_close_timeout=timedelta(seconds=timeout_s / 4),
                retry_policy=RetryPolicy(backoff_coefficient=1),
                priority=Priority(priority_key=1),
            )
            for queue in queues
        ]
        errors = await asyncio.gather(*pings, return_exceptions=True)
        return [queue for queue, error in zip(queues, errors, strict=True) if error]


async def check_pollers(settings: Settings) -> list[CheckResult]:
    """Check that Temporal workers respond, by sending a task to each task queue.

    Temporal's own list of pollers is not used, because it can be outdated.
    """
    if (client := await _connect(settings)) is None:
        return []
    name, limit_s = f"runlane-doctor-{secrets.token_hex(8)}", PING_TIMEOUT_S + COMPARISON_TIMEOUT_S
    try:
        async with (
            Worker(
                client,
                task_queue=name,
                workflows=[PingWorkflow],
                workflow_runner=UnsandboxedWorkflowRunner(),
                # The default hashes every loaded module, which blocks the loop until other checks time out.
                build_id="runlane-doctor",
            ),
            asyncio.timeout(limit_s),
        ):
            silent = await client.execute_workflow(
                PingWorkflow.run,
                args=[[queue for queues in WORKER_QUEUES.values() for queue in queues], PING_TIMEOUT_S],
                id=name,
                task_queue=name,
                execution_timeout=timedelta(seconds=limit_s),
            )
    except (RPCError, RuntimeError, TimeoutError, WorkflowFailureError) as error:
        detail = f"Temporal did not run a test workflow: {describe_error(error)} {TEMPORAL_REMEDY}"
        return [CheckResult("workers", CheckLevel.FAIL, detail)]
    return [
        _evaluate_worker(worker, [queue for queue in queues if queue in silent])
        for worker, queues in WORKER_QUEUES.items()
    ]


def _evaluate_worker(worker: str, silent_queues: list[str]) -> CheckResult:
    if not silent_queues:
        return CheckResult(f"{worker} worker", CheckLevel.OK, "polling")
    detail = (
        f"No response on task queue {', '.join(silent_queues)} within {PING_TIMEOUT_S:g} s. "
        f"The worker is stopped, frozen or saturated. Start `runlane admin serve {worker}`."
    )
    return CheckResult(f"{worker} worker", CheckLevel.FAIL, detail)


async def check_scan_workers(settings: Settings) -> list[CheckResult]:
    """Check that at least one scan worker is online. Without one, no scans can run."""
    if not settings.database_system_url:
        return []
    try:
        async with open_connection(settings.database_system_url) as conn:
            online = await query.count(conn, workers, workers.c.status == WorkerStatus.ONLINE)
    except (*DRIVER_ERRORS, ValueError):
        return []
    if online:
        return [CheckResult("scan workers", CheckLevel.OK, f"{online} online")]
    return [
        CheckResult(
            "scan workers", CheckLevel.WARN, "None is online, so runs wait. Start `runlane worker scan`."
        )
    ]


async def check_relay(settings: Settings) -> list[CheckResult]:
    """Check that events are being published and consumed, and that queued requests are reaching Temporal."""
    if not settings.database_system_url:
        return []
    try:
        async with open_connection(settings.database_system_url) as conn:
            progress = await get_progress(conn)
    except (*DRIVER_ERRORS, ValueError):
        return []
    problems = {
        "The event relay, which publishes events, is not running or has stalled.": (
            progress.is_relay_silent or not progress.has_relay_started
        ),
        "Events have been waiting to be published for over a minute.": progress.are_events_delayed,
        "Queued requests to Temporal have been waiting for over a minute.": progress.are_commands_delayed,
        f"Lanes are down: {', '.join(progress.down_lanes)}.": bool(progress.down_lanes),
    }
    if detail := " ".join(text for text, applies in problems.items() if applies):
        return [
            CheckResult("relay", CheckLevel.FAIL, f"{detail} Check `runlane admin serve lanes` and its log.")
        ]
    return [CheckResult("relay", CheckLevel.OK, "running")]


async def check_schedules(settings: Settings) -> list[CheckResult]:
    """Compare the workspaces' schedules in the database with those in Temporal."""
    if not settings.database_system_url or (client := await _connect(settings)) is None:
        return []
    try:
        async with open_connection(settings.database_system_url) as conn:
            await register_codecs(conn)
            rows = await list_all_schedules(conn)
    except (*DRIVER_ERRORS, ValueError):
        return []
    try:
        async with asyncio.timeout(COMPARISON_TIMEOUT_S):
            drift = await find_drift(client, rows)
    except (RPCError, TimeoutError) as error:
        detail = f"Cannot read Temporal's schedules: {describe_error(error)} {TEMPORAL_REMEDY}"
        return [CheckResult("schedules", CheckLevel.FAIL, detail)]
    if not drift:
        return [CheckResult("schedules", CheckLevel.OK, f"{len(rows)} match Temporal")]
    groups = {kind: [str(key) for key in drift if drift[key] is kind] for kind in Drift}
    detail = "; ".join(f"{len(ids)} {kind} ({', '.join(ids[:3])})" for kind, ids in groups.items() if ids)
    remedy = "The core worker and the lanes process repair this within a minute."
    return [CheckResult("schedules", CheckLevel.FAIL, f"{detail}. {remedy}")]


async def _connect(settings: Settings) -> Client | None:
    if not settings.temporal_address:
        return None
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            return await temporal.connect(settings.temporal)
    except (RPCError, RuntimeError, TimeoutError):
        return None


PROCESS_CHECKS: Final = (check_pollers, check_scan_workers, check_relay, check_schedules)
