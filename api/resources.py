"""Connections and services that live as long as the API process."""

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import Final
from uuid import UUID

from temporalio.client import Client

from api.health.monitor import HealthMonitor
from api.migration_check import MigrationCheck
from api.rate_limits import RateLimits
from api.restore_watch import RestoreWatch
from api.shares import SharedCapacity
from api.streaming.feed_hub import FeedHub
from api.streaming.tail_hub import TailHub
from api.waits import WaitHub
from api.worker_protocol.control import ControlHub
from runlane.alerts.integrations.model import IntegrationKind
from runlane.alerts.integrations.transports.registry import build_transports
from runlane.alerts.integrations.transports.transport import Transport
from runlane.alerts.notifications.feeds import BUS_FEED, NOTIFICATION_FEED
from runlane.clients.egress_policy import EgressPolicy
from runlane.clients.storage import Storage
from runlane.clients.temporal import connect as connect_temporal
from runlane.core import names
from runlane.core.crypto import Keyring
from runlane.core.errors import Conflict
from runlane.db.connection import (
    ACQUIRE_TIMEOUT_S,
    LOCK_TIMEOUT,
    Connection,
    Pool,
    open_pool,
    workspace_transaction,
)
from runlane.db.listener import Handler, listen_forever
from runlane.registry.inspection.progress import JobCountCache
from runlane.settings import Settings
from runlane.workspaces.api_keys import Permission, check_pepper

LISTENER_POOL_SIZE: Final = 3
"""One connection each for control messages and waits, for live tails, and for workers' announcements."""
MAX_CONCURRENT_DOWNLOADS: Final = 1
"""Concurrent result downloads per process. Each holds the result of a whole batch in memory."""
MAX_CONCURRENT_UPLOADS: Final = 3
MAX_CONCURRENT_LARGE_REQUESTS: Final = 4

NEED_TEMPORAL: Final = frozenset(
    {Permission.RUNS_WRITE, Permission.JOBS_WRITE, Permission.WORKERS_WRITE, Permission.WORKER_JOIN}
    | {Permission.EVENTS_READ, Permission.NOTIFICATIONS_READ, Permission.INTEGRATIONS_WRITE}
)
"""The permissions for what an installation without Temporal would never carry out or fill with data."""


@dataclass(frozen=True, slots=True)
class Resources:
    """The connections and services shared by all requests."""

    settings: Settings
    api_pool: Pool
    """The runlane_api role, for workspace requests."""
    system_pool: Pool
    """The runlane_system role, for authentication and for worker and platform requests."""
    listeners: Pool
    """The same role, for connections that wait for notifications."""
    schema: MigrationCheck
    restores: RestoreWatch
    storage: Storage
    screenshots: Storage
    health: HealthMonitor
    temporal: Client
    """Connects lazily, so that the API can serve while Temporal is down."""
    control: ControlHub
    pepper: bytes
    keyring: Keyring
    job_counts: JobCountCache
    waits: WaitHub
    tails: TailHub
    events: FeedHub
    notifications: FeedHub
    console_events: FeedHub
    """Separate from `events`, so that open browser tabs cannot use up the streams of API clients."""
    transports: Mapping[IntegrationKind, Transport]
    """Used only to validate integration settings. The API sends nothing."""
    downloads: asyncio.Semaphore
    """Held while a result is read for a download."""
    rate_limits: RateLimits
    api_connections: SharedCapacity
    system_connections: SharedCapacity
    uploads: SharedCapacity
    """Held while a file is received, parsed and stored. This also limits the number of child processes."""
    large_requests: SharedCapacity
    """Held while a large body is processed, because parsing JSON multiplies its size by up to 30."""

    def require_servers(self, permission: Permission | None) -> None:
        """Raise `server.queue_only` if what a permission allows needs servers that the installation lacks."""
        if permission in NEED_TEMPORAL and not self.settings.temporal_address:
            detail = (
                "This installation runs only the work queue. Runs, schedules, events and notifications also "
                "need Temporal and Redis. Set RUNLANE_TEMPORAL_ADDRESS, and start the other processes."
            )
            raise Conflict(detail, code="server.queue_only")

    @asynccontextmanager
    async def transaction(self, workspace_id: UUID) -> AsyncIterator[Connection]:
        """Open a `workspace_transaction` within the workspace's share of `api_pool`."""
        async with (
            self.api_connections.acquire(workspace_id),
            workspace_transaction(self.api_pool, workspace_id) as conn,
        ):
            yield conn

    @asynccontextmanager
    async def system_connection(self, workspace_id: UUID | None) -> AsyncIterator[Connection]:
        """Borrow a connection that sees all workspaces, within one workspace's share of `system_pool`."""
        async with (
            self.system_connections.acquire(workspace_id),
            self.system_pool.acquire(timeout=ACQUIRE_TIMEOUT_S) as conn,
        ):
            yield conn


@asynccontextmanager
async def open_resources(settings: Settings) -> AsyncIterator[Resources]:
    """Open the API's shared connections and services for the duration of the `async with` block.

    This succeeds even if servers such as PostgreSQL and Temporal are not up yet.

    Raises:
        Invalid: The API key pepper or an encryption key is too short.
    """
    pepper = check_pepper(settings.key_pepper.get_secret_value())
    keyring = Keyring.from_passphrases(settings.secret_key_texts)
    async with AsyncExitStack() as stack:
        size = settings.database_pool_size
        api_pool = await open_pool(settings.database_api_url, size=size, name="runlane-api", min_size=0)
        stack.push_async_callback(api_pool.close)
        pool = await open_pool(
            settings.database_system_url,
            size=size,
            name="runlane-api-system",
            min_size=0,
            lock_timeout=LOCK_TIMEOUT,
        )
        stack.push_async_callback(pool.close)
        listeners = await open_pool(
            settings.session_database_url, size=LISTENER_POOL_SIZE, name="runlane-api-listener", min_size=0
        )
        stack.push_async_callback(listeners.close)
        schema = MigrationCheck(pool)
        temporal = await connect_temporal(settings.temporal, lazy=True)
        control = ControlHub(pool)
        waits = WaitHub()
        listener = asyncio.create_task(_listen_when_migrated(schema, listeners, control, waits))
        stack.push_async_callback(asyncio.wait, [listener])
        stack.push_async_callback(control.close)  # Before that wait, in which it would disconnect workers.
        stack.callback(listener.cancel)
        tails = TailHub(pool, listeners)
        stack.push_async_callback(tails.close)
        events, notifications = FeedHub(pool, BUS_FEED), FeedHub(pool, NOTIFICATION_FEED)
        stack.push_async_callback(events.close)
        stack.push_async_callback(notifications.close)
        console_events = FeedHub(pool, BUS_FEED)
        stack.push_async_callback(console_events.close)
        storage = Storage(settings.storage)
        yield Resources(
            settings,
            api_pool,
            pool,
            listeners,
            schema,
            RestoreWatch(settings, pool),
            storage,
            storage.screenshot_bucket(),
            HealthMonitor(settings, temporal, pool),
            temporal,
            control,
            pepper,
            keyring,
            JobCountCache(),
            waits,
            tails,
            events,
            notifications,
            console_events,
            build_transports(
                EgressPolicy.from_settings(settings.outbound_allowed_networks, settings.platform_urls)
            ),
            asyncio.Semaphore(MAX_CONCURRENT_DOWNLOADS),
            RateLimits(),
            # One connection of each pool is left for authentication and health checks.
            api_connections=SharedCapacity("database connections", size - 1),
            system_connections=SharedCapacity("database connections", size - 1),
            uploads=SharedCapacity("upload slots", MAX_CONCURRENT_UPLOADS, max_per_workspace=1),
            large_requests=SharedCapacity("slots for large requests", MAX_CONCURRENT_LARGE_REQUESTS),
        )


async def _listen_when_migrated(
    schema: MigrationCheck, listeners: Pool, control: ControlHub, waits: WaitHub
) -> None:
    await schema.wait()
    await control.start()
    handlers: dict[str, Handler] = {names.CONTROL_CHANNEL: control.route, names.WAITS_CHANNEL: waits.route}
    await listen_forever(listeners, handlers, on_connect=waits.wake_all)
