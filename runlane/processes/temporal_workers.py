"""Entry points of two Temporal workers.

The core worker runs workflows and light activities, and relays commands to Temporal. The result worker merges
results, runs sweeps and sends events to integrations.
"""

import asyncio
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from importlib.metadata import version

import structlog
from temporalio.api.workflowservice.v1 import GetSystemInfoRequest
from temporalio.client import Client
from temporalio.service import RPCError
from temporalio.worker import PollerBehaviorAutoscaling, UnsandboxedWorkflowRunner, Worker

from activities.conversion import DATA_CONVERTER
from activities.deliveries import DeliveryActivities, SenderResources
from activities.results import ResultActivities
from activities.retries import ParkingInterceptor
from activities.runs import RunActivities
from activities.schedules import ScheduleActivities
from activities.sweeps import SweepActivities, SweepBuckets
from runlane.alerts.integrations.due_watcher import MAX_WAITING, DueWatcher
from runlane.alerts.integrations.transports.registry import build_transports
from runlane.clients import temporal
from runlane.clients.egress_policy import EgressPolicy
from runlane.clients.ssrf_guard import open_client
from runlane.clients.storage import Storage
from runlane.core import names
from runlane.core.backoff import Backoff
from runlane.core.crypto import Keyring
from runlane.core.tasks import run_supervised, unless_stopped
from runlane.db.connection import Pool, open_pool
from runlane.db.errors import DRIVER_ERRORS, is_transient
from runlane.db.parking import report_loop_failure
from runlane.processes import command_relay
from runlane.processes.database import (
    MAX_RETRY_DELAY,
    MIN_RETRY_DELAY,
    connect_database,
    monitor_database,
    retry_forever,
)
from runlane.processes.workflow_replacement import replace_workflows
from runlane.registry.lifecycle.metrics import initialize_job_metrics, initialize_run_metrics
from runlane.settings import Settings
from runlane.telemetry import health
from workflows.registration import WORKFLOWS
from workflows.schedule_reconciliation import reconcile_schedules
from workflows.sweep_schedules import create_missing_schedules, ensure_schedules

log = structlog.get_logger(__name__)
_CONNECTION_ERRORS = (OSError, RuntimeError, RPCError)

CORE_SLOTS = 32
MAX_WORKFLOW_POLLS = 10
"""Limits how fast a burst's workflow tasks start. With the SDK's 100, their writes wait in Temporal until
they time out, and are repeated. Fewer slots would do the same, but failing runs could occupy them all."""
RESULT_SLOTS = 8
SWEEP_SLOTS = 8
DELIVERY_SLOTS = 300 + MAX_WAITING
"""Integrations that are sending or waiting to send. This exceeds one workspace's integration quota."""
BATCH_HEARTBEAT_TIMEOUT_S = 30.0
"""The time without a heartbeat after which a batch is considered lost."""
SCHEDULE_CHECK_INTERVAL_S = 30.0
BUILD_ID = version("runlane")
"""By default Temporal hashes every loaded module, which takes 0.3 s and copies 20 MiB of shared memory."""
SHUTDOWN_GRACE = timedelta(seconds=10)

RUNNER = UnsandboxedWorkflowRunner()
"""The SDK's sandbox reloads the workflow's modules for each run and is entered for each payload, which
doubles this worker's CPU time. Its purpose is to detect nondeterministic code, so the replay tests use it.
"""


async def connect_temporal(settings: Settings) -> Client:
    """Connect to Temporal, retrying indefinitely."""
    return await retry_forever(
        "temporal",
        lambda: temporal.connect(settings.temporal, data_converter=DATA_CONVERTER),
        _CONNECTION_ERRORS,
    )


async def _connect(settings: Settings, name: str) -> tuple[Client, Pool]:
    """Connect a Temporal worker, and wait until no workflow of an earlier version is left for it."""
    client = await connect_temporal(settings)
    pool = await connect_database(settings, name)
    errors = (*_CONNECTION_ERRORS, *DRIVER_ERRORS)
    try:
        await retry_forever("temporal", partial(replace_workflows, pool, client), errors)
    except BaseException:
        pool.terminate()
        raise
    return client, pool


async def run_core(settings: Settings, stop: asyncio.Event) -> None:
    """Run workflows, their activities and the command relay until `stop` is set.

    Running activities are then given time to finish.
    """
    client, pool = await unless_stopped(_connect(settings, "runlane-core"), stop)
    activities = RunActivities(
        pool, heartbeat_s=BATCH_HEARTBEAT_TIMEOUT_S, may_cancel=not settings.has_own_temporal
    )
    worker = Worker(
        client,
        task_queue=names.CORE_QUEUE,
        workflows=WORKFLOWS,
        activities=[*activities.all(), ScheduleActivities(pool).decide_firing],
        workflow_runner=RUNNER,
        max_concurrent_activities=CORE_SLOTS,
        interceptors=[ParkingInterceptor(pool)],
        workflow_task_poller_behavior=PollerBehaviorAutoscaling(maximum=MAX_WORKFLOW_POLLS),
        graceful_shutdown_timeout=SHUTDOWN_GRACE,
        build_id=BUILD_ID,
    )
    initialize_run_metrics()
    listener_pool = await open_pool(settings.session_database_url, size=1, name="runlane-items", min_size=0)
    async with listener_pool, activities.item_changes.listening(listener_pool):
        await _serve(worker, pool, "core", _relay_commands(settings, client, pool, stop))


async def _relay_commands(settings: Settings, client: Client, pool: Pool, stop: asyncio.Event) -> None:
    with health.expect_progress(command_relay.LOOP_NAME):
        await run_supervised(
            command_relay.LOOP_NAME,
            partial(command_relay.run_command_relay, settings, client, stop),
            stop,
            backoff=Backoff(MIN_RETRY_DELAY, MAX_RETRY_DELAY),
            is_transient=is_transient,
            on_failure=partial(report_loop_failure, pool),
        )


async def maintain_schedules(settings: Settings) -> None:
    """Keep Temporal's schedules for sweeps and for scans up to date, forever.

    This creates the sweep schedules, then periodically restores any schedule that is missing. It also
    corrects scan schedules that differ from the database. This is a plain loop instead of a scheduled
    workflow, because such a workflow could not restore its own schedule.
    """
    client = await connect_temporal(settings)
    await retry_forever("temporal", lambda: ensure_schedules(client), _CONNECTION_ERRORS)
    log.info("sweeps_scheduled")

    async def keep_checking() -> None:
        while True:
            await create_missing_schedules(client)
            await reconcile_schedules(pool, client)
            await asyncio.sleep(SCHEDULE_CHECK_INTERVAL_S)

    async with await open_pool(
        settings.database_system_url, size=1, name="runlane-schedules", min_size=0
    ) as pool:
        await run_supervised(
            "schedules",
            keep_checking,
            is_transient=lambda error: isinstance(error, RPCError) or is_transient(error),
            on_failure=partial(report_loop_failure, pool),
        )


async def run_results(settings: Settings, stop: asyncio.Event) -> None:
    """Run the workers for scan results, sweeps and integration deliveries until `stop` is set.

    Running activities are then given time to finish.
    """
    async with asyncio.TaskGroup() as group:
        group.create_task(_run_merge(settings, stop))
        group.create_task(_run_sweeps(settings, stop))
        group.create_task(run_deliveries(settings, stop))


async def _run_merge(settings: Settings, stop: asyncio.Event) -> None:
    client, pool = await unless_stopped(_connect(settings, "runlane-results"), stop)
    worker = Worker(
        client,
        task_queue=names.RESULT_QUEUE,
        activities=[ResultActivities(pool, Storage(settings.storage)).finalize_batches],
        max_concurrent_activities=RESULT_SLOTS,
        interceptors=[ParkingInterceptor(pool)],
        graceful_shutdown_timeout=SHUTDOWN_GRACE,
        build_id=BUILD_ID,
    )
    initialize_job_metrics()
    await _serve(worker, pool, "results", stop.wait())


async def _run_sweeps(settings: Settings, stop: asyncio.Event) -> None:
    """Run the Temporal worker for sweeps.

    It has its own connection pool, so that a long cleanup cannot delay the storing of scan results.
    """
    client, pool = await unless_stopped(_connect(settings, "runlane-sweeps"), stop)
    config = settings.storage
    buckets = SweepBuckets(Storage(config), Storage(config, names.AUDIT_BUCKET))
    worker = Worker(
        client,
        task_queue=names.SWEEP_QUEUE,
        activities=[SweepActivities(pool, client, buckets, settings.sweep_config).sweep],
        max_concurrent_activities=SWEEP_SLOTS,
        graceful_shutdown_timeout=SHUTDOWN_GRACE,
        build_id=BUILD_ID,
    )
    await _serve(worker, pool, "sweeps", stop.wait())


async def run_deliveries(settings: Settings, stop: asyncio.Event) -> None:
    """Run the Temporal worker that sends events to integrations, until `stop` is set.

    It has its own connection pool. Deliveries in progress are given time to finish.
    """
    client, pool = await unless_stopped(_connect(settings, "runlane-deliveries"), stop)
    policy = EgressPolicy.from_settings(
        settings.outbound_allowed_networks, settings.platform_urls, settings.outbound_proxy_hosts
    )
    async with open_client(policy, settings.outbound_ca_file) as http:
        outbound = SenderResources(
            http,
            build_transports(policy, settings.outbound_ca_file),
            Keyring.from_passphrases(settings.secret_key_texts),
            browser_url=settings.browser_url,
        )
        worker = Worker(
            client,
            task_queue=names.DELIVERY_QUEUE,
            activities=[DeliveryActivities(pool, outbound, watcher=DueWatcher(pool, stop)).deliver],
            max_concurrent_activities=DELIVERY_SLOTS,
            interceptors=[ParkingInterceptor(pool)],
            graceful_shutdown_timeout=SHUTDOWN_GRACE,
            build_id=BUILD_ID,
        )
        await _serve(worker, pool, "deliveries", stop.wait())


@contextmanager
def monitor_worker(worker: Worker, pool: Pool) -> Iterator[None]:
    """Include a Temporal worker in this process's readiness check, until the `with` block ends.

    The check passes only while the worker keeps polling and can reach both PostgreSQL and Temporal.
    """

    async def check_temporal() -> list[str]:
        timeout = timedelta(seconds=health.CHECK_TIMEOUT_S)
        await worker.client.workflow_service.get_system_info(GetSystemInfoRequest(), timeout=timeout)
        return []

    with (
        monitor_database(pool),
        health.register_check("temporal", check_temporal),
        health.expect_progress(names.polling_check(worker.task_queue), health.POLLING_TIMEOUT_S),
    ):
        yield


async def _serve(worker: Worker, pool: Pool, name: str, until: Awaitable[object]) -> None:
    """Run a Temporal worker until `until` returns, and then close its pool."""
    log.info("worker_started", worker=name)
    async with worker:
        with monitor_worker(worker, pool):
            await until
    await pool.close()
    log.info("worker_stopped", worker=name)
