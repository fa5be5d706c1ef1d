"""The core worker (workflows and light activities) and the result worker (merges, sweeps, deliveries)."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from datetime import timedelta
from typing import TypeVar

import asyncpg
import structlog
from temporalio.client import Client
from temporalio.service import RPCError
from temporalio.worker import PollerBehaviorAutoscaling, Worker
from temporalio.worker.workflow_sandbox import SandboxedWorkflowRunner, SandboxRestrictions

from activities.deliveries import DeliveryActivities, SenderResources
from activities.failures import DATA_CONVERTER
from activities.results import ResultActivities
from activities.runs import RunActivities
from activities.schedules import ScheduleActivities
from activities.sweeps import SweepActivities, SweepBuckets
from runlane.core import names
from runlane.core.backoff import Backoff
from runlane.core.crypto import Keyring
from runlane.db.connection import Pool, open_pool
from runlane.integrations.transports.egress_policy import EgressPolicy
from runlane.integrations.transports.registry import build_transports
from runlane.integrations.transports.ssrf_guard import open_client
from runlane.settings import Settings
from runlane.storage import Storage
from workflows.registration import WORKFLOWS
from workflows.sweep_schedules import create_missing_schedules, ensure_schedules

log = structlog.get_logger(__name__)
ConnectedT = TypeVar("ConnectedT")

CORE_SLOTS = 32
RESULT_SLOTS = 8
SWEEP_SLOTS = 4
DELIVERY_SLOTS = 300
"""Integrations that are sending or waiting to send. This exceeds one workspace's integration quota."""
SCHEDULE_CHECK_INTERVAL_S = 300.0
POOL_SIZE = 8
SHUTDOWN_GRACE = timedelta(seconds=10)
MIN_RETRY_DELAY = timedelta(milliseconds=100)
MAX_RETRY_DELAY = timedelta(seconds=2)

RUNNER = SandboxedWorkflowRunner(
    restrictions=SandboxRestrictions.default.with_passthrough_modules("runlane", "activities")
)


async def connect_temporal(settings: Settings) -> Client:
    """Connect to Temporal, retrying indefinitely."""
    return await _retry_forever(
        "temporal",
        lambda: Client.connect(
            settings.temporal_address, namespace=settings.temporal_namespace, data_converter=DATA_CONVERTER
        ),
    )


async def connect_database(settings: Settings, name: str, planner: Mapping[str, str] | None = None) -> Pool:
    """Open the system pool, retrying indefinitely."""
    return await _retry_forever(
        "postgresql",
        lambda: open_pool(settings.database_system_url, size=POOL_SIZE, name=name, planner=planner),
    )


async def _retry_forever(server: str, connect: Callable[[], Awaitable[ConnectedT]]) -> ConnectedT:
    backoff = Backoff(MIN_RETRY_DELAY, MAX_RETRY_DELAY)
    while True:
        try:
            return await connect()
        except (OSError, RuntimeError, RPCError, asyncpg.PostgresError) as error:
            pause_s = backoff.next().total_seconds()
            log.warning(
                "server_unavailable", server=server, error=str(error)[:200], retry_s=round(pause_s, 2)
            )
            await asyncio.sleep(pause_s)


async def run_core(settings: Settings, stop: asyncio.Event) -> None:
    """Run workflows and their activities until `stop` is set, then drain."""
    client = await connect_temporal(settings)
    pool = await connect_database(settings, "runlane-core")
    activities = RunActivities(pool, heartbeat_s=settings.worker_heartbeat_timeout_s)
    worker = Worker(
        client,
        task_queue=names.CORE_QUEUE,
        workflows=WORKFLOWS,
        activities=[*activities.all(), ScheduleActivities(pool).decide_firing],
        workflow_runner=RUNNER,
        max_concurrent_activities=CORE_SLOTS,
        workflow_task_poller_behavior=PollerBehaviorAutoscaling(),
        graceful_shutdown_timeout=SHUTDOWN_GRACE,
    )
    await _serve(worker, pool, stop, "core")


async def maintain_sweep_schedules(settings: Settings) -> None:
    """Update the sweep schedules, then periodically recreate missing ones.

    If Temporal loses its data, it also loses the schedules of the sweeps that restart lost workflows.
    """
    client = await connect_temporal(settings)
    await _retry_forever("temporal", lambda: ensure_schedules(client))
    log.info("sweeps_scheduled")
    while True:
        await asyncio.sleep(SCHEDULE_CHECK_INTERVAL_S)
        await _retry_forever("temporal", lambda: create_missing_schedules(client))


async def run_results(settings: Settings, stop: asyncio.Event) -> None:
    """Run merges, sweeps and deliveries until `stop` is set, then drain."""
    async with asyncio.TaskGroup() as group:
        group.create_task(_run_merge(settings, stop))
        group.create_task(_run_sweeps(settings, stop))
        group.create_task(run_deliveries(settings, stop))


async def _run_merge(settings: Settings, stop: asyncio.Event) -> None:
    client = await connect_temporal(settings)
    pool = await connect_database(settings, "runlane-results")
    worker = Worker(
        client,
        task_queue=names.RESULT_QUEUE,
        activities=[ResultActivities(pool, Storage(settings.storage)).finalize_batches],
        max_concurrent_activities=RESULT_SLOTS,
        graceful_shutdown_timeout=SHUTDOWN_GRACE,
    )
    await _serve(worker, pool, stop, "results")


async def _run_sweeps(settings: Settings, stop: asyncio.Event) -> None:
    """Run sweeps on a separate pool, so that a long sweep takes no connections from merges."""
    client = await connect_temporal(settings)
    pool = await connect_database(settings, "runlane-sweeps")
    config = settings.storage
    buckets = SweepBuckets(Storage(config), Storage(config, names.AUDIT_BUCKET))
    worker = Worker(
        client,
        task_queue=names.SWEEP_QUEUE,
        activities=[SweepActivities(pool, client, buckets, settings.sweep_config).sweep],
        max_concurrent_activities=SWEEP_SLOTS,
        graceful_shutdown_timeout=SHUTDOWN_GRACE,
    )
    await _serve(worker, pool, stop, "sweeps")


async def run_deliveries(settings: Settings, stop: asyncio.Event) -> None:
    """Run deliveries on a separate pool until `stop` is set, then drain."""
    client = await connect_temporal(settings)
    pool = await connect_database(settings, "runlane-deliveries")
    policy = EgressPolicy.from_settings(settings.outbound_allowed_networks, settings.platform_urls)
    async with open_client(policy, settings.outbound_ca_file) as http:
        outbound = SenderResources(
            http, build_transports(policy), Keyring.from_passphrases(settings.secret_key_texts)
        )
        worker = Worker(
            client,
            task_queue=names.DELIVERY_QUEUE,
            activities=[DeliveryActivities(pool, outbound).deliver],
            max_concurrent_activities=DELIVERY_SLOTS,
            graceful_shutdown_timeout=SHUTDOWN_GRACE,
        )
        await _serve(worker, pool, stop, "deliveries")


async def _serve(worker: Worker, pool: Pool, stop: asyncio.Event, name: str) -> None:
    log.info("worker_started", worker=name)
    async with worker:
        await stop.wait()
    await pool.close()
    log.info("worker_stopped", worker=name)
