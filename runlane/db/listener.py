"""Listen for PostgreSQL notifications (LISTEN/NOTIFY).

Notifications sent while the connection is down are lost, so they must never be the only record of a change.

PostgreSQL lets every role listen and notify on any channel whose name it knows. The names of the
`SERVER_CHANNELS` therefore end with a secret that applications' workers cannot read.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from datetime import timedelta
from functools import partial
from typing import Final

import structlog

from runlane.core import names
from runlane.core.backoff import Backoff, pause
from runlane.db import parking
from runlane.db.connection import Connection, Pool
from runlane.db.errors import DRIVER_ERRORS, is_transient
from runlane.db.watchdog import is_read_only

log = structlog.get_logger(__name__)

RECONNECT_DELAY: Final = timedelta(seconds=0.5)
_UNLISTEN_TIMEOUT_S: Final = 3.0
PROBE_INTERVAL_S: Final = 5.0

type Handler = Callable[[str], Awaitable[None] | None]
"""Handles one payload. Raises ValueError if it is malformed: any database user can send a notification."""


_FULL_NAME: Final = "SELECT $1::text || '_' || secret FROM channel_secret"
_NOTIFY_SERVERS: Final = f"SELECT pg_notify(({_FULL_NAME}), each) FROM unnest($2::text[]) AS each"  # noqa: S608


async def notify_servers(conn: Connection, channel: str, payloads: Sequence[str]) -> None:
    """Send notifications on one of the `SERVER_CHANNELS` when the transaction commits."""
    await conn.execute(_NOTIFY_SERVERS, channel, payloads)


@asynccontextmanager
async def listening(
    conn: Connection, channel: str, callback: Callable[[str | None], None]
) -> AsyncIterator[None]:
    """Listen on a channel during the block, and call `callback` with each notification's payload.

    If the connection is lost, `callback` is called with None. The caller must then subscribe again, because
    the pool does not do so on the replacement connection.
    """

    def on_notification(_conn: object, _pid: int, _channel: str, payload: object) -> None:
        callback(str(payload))

    def on_termination(_conn: object) -> None:
        callback(None)

    if channel in names.SERVER_CHANNELS:
        channel = await conn.fetchval(_FULL_NAME, channel)
    conn.add_termination_listener(on_termination)
    await conn.add_listener(channel, on_notification)
    try:
        yield
    finally:
        # A lost connection is already back in the pool and rejects every call. A silent one must not delay
        # the end of the process.
        with suppress(*DRIVER_ERRORS):
            conn.remove_termination_listener(on_termination)
            async with asyncio.timeout(_UNLISTEN_TIMEOUT_S):
                await conn.remove_listener(channel, on_notification)


async def _probe(conn: Connection, channel: str) -> None:
    """Check that a listening connection can still receive notifications, and raise an error if not.

    Without this check, a dropped connection would look the same as a quiet one.
    """
    await conn.execute(f'LISTEN "{channel}"')
    if is_read_only(conn):
        raise ConnectionResetError(
            f"Cannot receive PostgreSQL notifications on channel '{channel}', because the database "
            "connection is read-only."
        )


async def listen_forever(
    pool: Pool,
    handlers: Mapping[str, Handler],
    *,
    on_connect: Callable[[], None] = lambda: None,
    backoff: Backoff | None = None,
) -> None:
    """Listen for PostgreSQL notifications until cancelled, and reconnect after any error.

    `handlers` maps each channel to the function that receives its notifications, in order. `on_connect` is
    called after every (re)connection, so that the caller can catch up on changes that it missed.
    """
    backoff = backoff or Backoff(RECONNECT_DELAY, RECONNECT_DELAY)
    while True:
        try:
            await _listen_until_lost(pool, handlers, on_connect, backoff)
        except Exception as error:  # noqa: BLE001  # Nothing else would restart the listener.
            log.warning("listener_interrupted", channels=list(handlers), error=repr(error))
        await asyncio.sleep(backoff.next().total_seconds())


async def _listen_until_lost(
    pool: Pool, handlers: Mapping[str, Handler], on_connect: Callable[[], None], backoff: Backoff
) -> None:
    received: asyncio.Queue[tuple[str, str] | None] = asyncio.Queue()

    def enqueue(channel: str, payload: str | None) -> None:
        received.put_nowait(None if payload is None else (channel, payload))

    async with pool.acquire() as conn, AsyncExitStack() as stack:
        for channel in handlers:
            await stack.enter_async_context(listening(conn, channel, partial(enqueue, channel)))
        backoff.reset()
        on_connect()
        while True:
            try:
                async with asyncio.timeout(PROBE_INTERVAL_S):
                    notification = await received.get()
            except TimeoutError:
                await _probe(conn, list(handlers)[-1])
                continue
            if notification is None:
                return
            channel, payload = notification
            try:
                if (pending := handlers[channel](payload)) is not None:
                    await pending
            except ValueError:
                log.warning("notify_payload_malformed", channel=channel, size_bytes=len(payload.encode()))
            except Exception as error:  # Reconnecting would lose the notifications that wait behind this one.
                if is_transient(error):
                    raise
                log.exception("notify_handler_failed", channel=channel)
                with suppress(*DRIVER_ERRORS):  # Not every role may write there.
                    await parking.park(
                        conn, parking.Loop(f"listener of {channel}"), parking.WHOLE_LOOP, error
                    )


async def run_on_notify(
    pool: Pool,
    channel: str,
    step: Callable[[], Awaitable[bool | timedelta]],
    poll: timedelta,
    stop: asyncio.Event,
    is_relevant: Callable[[str], bool] = lambda _payload: True,
) -> None:
    """Call `step` after each PostgreSQL notification on `channel`, until `stop` is set.

    `step` is also called whenever the interval `poll` passes without a notification. If `step` returns True,
    it is called again immediately. If it returns an interval, that replaces `poll` once. A notification is
    ignored if `is_relevant` returns False for its payload.

    Raises:
        ConnectionResetError: The listening connection was lost. The caller's supervisor restarts the task.
    """
    wake, lost = asyncio.Event(), asyncio.Event()

    def on_payload(payload: str | None) -> None:
        if payload is None:
            lost.set()
        if payload is None or is_relevant(payload):
            wake.set()

    async with pool.acquire() as conn, listening(conn, channel, on_payload):
        clock = asyncio.get_running_loop().time
        probed_at = clock()
        while not stop.is_set():
            if clock() - probed_at >= PROBE_INTERVAL_S:
                await _probe(conn, channel)
                probed_at = clock()
            wake.clear()
            result = await step()
            if lost.is_set():
                raise ConnectionResetError(f"The connection listening on channel '{channel}' was lost.")
            if result is not True:
                await pause(result or poll, wake, stop)
