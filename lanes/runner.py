"""`runlane admin serve lanes`: the process that runs lanes, relays and background tasks."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from typing import Final

import structlog

from lanes import outages
from lanes.consumer.runner import LaneConfig, run_lane
from lanes.consumer.sink import Sink
from lanes.metrics import collect_bus_metrics
from lanes.outages import is_transient
from lanes.relays.outbox import RelayConfig, run_relay
from lanes.sinks.audit import AuditSink
from lanes.sinks.integrations import IntegrationsSink
from lanes.sinks.notifications import NotificationSink
from lanes.sinks.projection import ProjectionSink
from lanes.sinks.projects import ProjectsSink
from lanes.tasks import backlogs
from lanes.tasks.lane_reports import run_reports
from lanes.tasks.outage_monitor import run_outage_monitor
from lanes.tasks.summaries import run_summaries
from lanes.tasks.triggers import run_triggers
from runlane.bridge.bus import stream
from runlane.core.backoff import Backoff
from runlane.core.errors import Invalid
from runlane.core.tasks import run_supervised
from runlane.db.connection import STALL_SETTINGS, Pool, open_pool
from runlane.db.parking import report_loop_failure
from runlane.settings import Settings
from runlane.telemetry import health
from runlane.telemetry.metrics import register_collector

log = structlog.get_logger(__name__)

SINKS: Final[tuple[Sink, ...]] = (
    AuditSink(),
    ProjectionSink(),
    NotificationSink(),
    IntegrationsSink(),
    ProjectsSink(),
)

MONITORED_LOOPS: Final = (
    "relay",
    "postgresql_probe",
    "temporal_probe",
    *(f"lane_{sink.lane}" for sink in SINKS),
)
"""The loops that report their progress. Standby and paused ones do so too."""

BackgroundTask = Callable[[asyncio.Event], Awaitable[None]]
"""A loop that runs until the event is set and raises if it cannot continue."""

TASK_POOL_SIZE: Final = 12
"""One connection per pooled task and one per listener, so no task waits for another."""


async def run_lanes(settings: Settings, stop: asyncio.Event) -> None:
    """Run the lanes, relays and background tasks until `stop` is set, restarting any that fail.

    Raises:
        ExceptionGroup: The Redis server was unsupported at the start. `stop` is then set.
    """
    database_url, redis_url = settings.session_database_url, settings.redis_url
    config = LaneConfig(database_url, redis_url)
    pool = await open_pool(
        database_url, size=TASK_POOL_SIZE, name="runlane-tasks", min_size=0, planner=STALL_SETTINGS
    )
    tasks: dict[str, BackgroundTask] = {
        "relay": partial(run_relay, RelayConfig(database_url, redis_url, stream.MAX_LENGTH, config.cache)),
        "outage_monitor": partial(run_outage_monitor, settings),
        **{f"lane_{sink.lane}": partial(run_lane, sink, config) for sink in SINKS},
        "triggers": partial(run_triggers, pool),
        "operations": partial(backlogs.run_bulk_operations, pool),
        "task_steps": partial(backlogs.run_task_steps, pool),
        "project_membership": partial(backlogs.run_projects, pool),
        "scan_events": partial(backlogs.run_scan_events, pool),
        "summaries": partial(run_summaries, pool),
        "reports": partial(run_reports, pool, config),
    }
    async with pool, AsyncExitStack() as stack, asyncio.TaskGroup() as group:
        stack.enter_context(register_collector(partial(collect_bus_metrics, pool, redis_url)))
        for name in MONITORED_LOOPS:
            stack.enter_context(health.expect_progress(name))
        check = group.create_task(_require_supported_redis(redis_url, stop))
        # Libraries can swallow the group's cancellation, so a failed check also sets `stop`.
        check.add_done_callback(lambda _: stop.set())
        for name, task in tasks.items():
            group.create_task(supervise(name, task, stop, pool), name=name)
        log.info("lanes_started")


async def _require_supported_redis(url: str, stop: asyncio.Event) -> None:
    """Check Redis once, as soon as it answers, and return when `stop` is set. Raises `Invalid`."""

    async def check() -> None:
        async with stream.open_client(url) as redis:
            stream.require_supported(await redis.info())
        await stop.wait()

    await run_supervised("redis_check", check, stop, is_transient=is_transient, fatal=(Invalid,))


async def supervise(name: str, task: BackgroundTask, stop: asyncio.Event, pool: Pool | None = None) -> None:
    """Run a background task until `stop` is set, restarting it after any error.

    With a `pool`, unexpected errors are stored for the health checks.
    """
    run = partial(task, stop)
    report = partial(report_loop_failure, pool) if pool else None
    await run_supervised(
        name,
        run,
        stop,
        backoff=Backoff(outages.INITIAL_RETRY_DELAY, outages.MAX_RETRY_DELAY),
        is_transient=is_transient,
        on_failure=report,
    )
