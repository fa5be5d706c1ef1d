"""The long-lived HTTP streams that carry control messages, such as cancellations, to scan workers.

Any process can send a message with PostgreSQL NOTIFY. The API replica that holds the worker's stream forwards
it. A worker that misses a message catches up at its next heartbeat. A worker counts as online while its
stream is open; see `runlane.registry.fleet.presence`.
"""

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Final
from uuid import UUID, uuid4

import orjson
import structlog

from runlane.db.connection import Connection, Pool
from runlane.db.errors import DRIVER_ERRORS
from runlane.db.parking import report_loop_failure
from runlane.maintenance.workers import record_replica_health
from runlane.registry.fleet import presence
from runlane.registry.fleet.service import Worker, notify_gateways, stale_incarnation

RECONNECT_GRACE_S: Final = 2.0
"""How long a scan worker has to reconnect its control stream."""

log = structlog.get_logger(__name__)

PING_S: Final = 2.0
"""Interval between stream pings, and between presence updates."""

SILENT_S: Final = 8.0
"""A stream that no replica has confirmed for this long is considered lost."""

_BACKLOG: Final = 256
"""Queued messages per worker. A slower reader is disconnected and catches up by heartbeat."""

_MAX_TRACKED_REJECTIONS: Final = 1000

Message = Mapping[str, object]


@dataclass(eq=False, slots=True)
class ControlStream:
    """An open HTTP stream on which control messages, such as cancellations, are sent to one scan worker."""

    worker_id: UUID
    incarnation: UUID
    workspace_id: UUID | None
    _queue: asyncio.Queue[Message] = field(default_factory=lambda: asyncio.Queue(_BACKLOG))
    _is_closed: asyncio.Event = field(default_factory=asyncio.Event)

    def push(self, message: Message) -> None:
        """Queue a message, or close the stream if its queue is full."""
        try:
            self._queue.put_nowait(message)
        except asyncio.QueueFull:
            log.warning("control_stream_overrun", worker_id=str(self.worker_id))
            self.close()

    def close(self) -> None:
        """End the stream after the current message. Idempotent."""
        self._is_closed.set()
        with suppress(asyncio.QueueFull):
            self._queue.put_nowait({})  # Wake the reader.

    async def messages(self) -> AsyncIterator[Message]:
        """Yield the messages for a scan worker until its stream is closed.

        The first message is `hello`. A ping is yielded whenever the stream has been idle for a while.
        """
        yield {"hello": str(self.worker_id)}
        pings = 0
        while not self._is_closed.is_set():
            try:
                async with asyncio.timeout(PING_S):
                    message = await self._queue.get()
            except TimeoutError:
                pings += 1
                message = {"ping": pings}
            if message:
                yield message


class ControlHub:
    """Manages the open streams that carry control messages, such as cancellations, to scan workers.

    Call `start` before serving requests, `route` with each control message, and `close` at shutdown.
    """

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self._replica = uuid4().hex
        self._streams: dict[UUID, set[ControlStream]] = {}
        self._grace_timers: dict[UUID, asyncio.Task[None]] = {}
        self._loops: list[asyncio.Task[None]] = []
        self._rejected: dict[UUID, None] = {}
        self._is_closing = False
        self._healthy_since: float | None = None
        """When the current series of successful presence updates began."""

    async def start(self) -> None:
        self._loops = [asyncio.create_task(self._confirm_forever())]

    def begin_shutdown(self) -> None:
        """Close the control streams to all scan workers because this API process is stopping.

        The workers are not marked as offline, since they can reconnect to another API process.
        """
        self._is_closing = True
        for stream in self._list_streams():
            stream.close()
        for grace in self._grace_timers.values():
            grace.cancel()

    async def close(self) -> None:
        """Close all streams and stop the background tasks."""
        self.begin_shutdown()
        tasks = [*self._loops, *self._grace_timers.values()]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    def is_first_rejection(self, incarnation: UUID) -> bool:
        """Record that the API refused a scan worker process, and return True if this is the first time.

        `incarnation` is the id of that process. A refused process keeps retrying, but should be reported only
        once.
        """
        is_first = incarnation not in self._rejected
        self._rejected[incarnation] = None
        if len(self._rejected) > _MAX_TRACKED_REJECTIONS:
            self._rejected.pop(next(iter(self._rejected)))
        return is_first

    @asynccontextmanager
    async def attach(self, worker: Worker) -> AsyncIterator[ControlStream]:
        """Open the stream that carries control messages to a scan worker, closing any earlier one.

        Raises:
            Conflict: The worker has restarted since it sent this request (`worker.stale_incarnation`).
        """
        incarnation = worker.require_incarnation()
        async with self._pool.acquire() as conn:
            if not await presence.open_stream(conn, worker.worker_id, incarnation, self._replica):
                raise stale_incarnation()
        stream = ControlStream(worker.worker_id, incarnation, worker.workspace_id)
        streams = self._streams.setdefault(worker.worker_id, set())
        for earlier in streams:  # A host must not exhaust the API with open streams.
            earlier.close()
        streams.add(stream)
        if grace := self._grace_timers.pop(worker.worker_id, None):
            grace.cancel()
        log.info("control_stream_open", worker_id=str(worker.worker_id))
        try:
            yield stream
        finally:
            self._detach(stream)

    def _detach(self, stream: ControlStream) -> None:
        streams = self._streams[stream.worker_id]
        streams.discard(stream)
        if streams:
            return  # The worker has already reconnected.
        del self._streams[stream.worker_id]
        if self._is_closing:
            return
        log.info("control_stream_closed", worker_id=str(stream.worker_id))
        grace = asyncio.create_task(self._disconnect_after_grace(stream))
        self._grace_timers[stream.worker_id] = grace
        grace.add_done_callback(lambda task: self._forget_grace(stream.worker_id, task))

    def _forget_grace(self, worker_id: UUID, task: asyncio.Task[None]) -> None:
        if self._grace_timers.get(worker_id) is task:
            del self._grace_timers[worker_id]

    async def _disconnect_after_grace(self, stream: ControlStream) -> None:
        worker_id, incarnation = stream.worker_id, stream.incarnation
        try:
            async with self._pool.acquire() as conn:
                await presence.close_stream(conn, worker_id, incarnation, self._replica)
            await asyncio.sleep(RECONNECT_GRACE_S)
            async with self._pool.acquire() as conn, conn.transaction():
                if await presence.disconnect_if_gone(conn, worker_id, incarnation):
                    log.warning("worker_disconnected", worker_id=str(worker_id))
        except DRIVER_ERRORS as error:
            # The presence loop will disconnect the worker, because no replica confirms its stream.
            log.warning("worker_disconnect_failed", worker_id=str(worker_id), error=type(error).__name__)

    async def _confirm_forever(self) -> None:
        while True:
            try:
                await self._confirm()
            except Exception as error:  # noqa: BLE001  # The loop must survive to detect lost workers.
                self._healthy_since = None
                log.warning("presence_not_updated", error=repr(error))
                await report_loop_failure(self._pool, "worker presence", error)
            await asyncio.sleep(PING_S)

    async def _confirm(self) -> None:
        """Record which scan workers are connected to this API process, and mark lost workers as offline.

        A worker is lost if no API process has recorded it as connected for `SILENT_S` seconds. Nothing can be
        recorded during a database outage, so workers get another `SILENT_S` seconds once the outage ends.
        """
        now = asyncio.get_running_loop().time()
        async with self._pool.acquire() as conn:
            await self._confirm_own(conn)
            if self._healthy_since is None:
                self._healthy_since = now
            async with conn.transaction():
                await record_replica_health(conn, self._replica, now - self._healthy_since)
                if now - self._healthy_since > SILENT_S:
                    for worker_id in await presence.disconnect_silent(conn, SILENT_S):
                        await notify_gateways(conn, worker_id)
                        log.warning("worker_silent", worker_id=str(worker_id))

    async def _confirm_own(self, conn: Connection) -> None:
        streams = self._list_streams()
        if not streams:
            return
        pairs = [(stream.worker_id, stream.incarnation) for stream in streams]
        valid = await presence.touch_streams(conn, self._replica, pairs)
        for stream in streams:
            if stream.worker_id not in valid:
                stream.close()

    async def route(self, text: str) -> None:
        message: object = orjson.loads(text)
        match message:
            case {"kind": "cancel_run", "run": str(run)}:
                await self._cancel_run(UUID(run))
            case {"kind": "cancel_jobs", "worker": str(worker), "jobs": list(jobs)}:
                self._push(UUID(worker), {"cancel_jobs": jobs})
            case {"kind": "tail", "worker": str(worker), "job": str(job), "attempt": attempt, "new": is_new}:
                self._push(UUID(worker), {"tail": job, "attempt": attempt, "new": is_new})
            case {"kind": "renew_polls", "worker": str(worker), "toolsets": list(toolsets)}:
                self._push(UUID(worker), {"renew_polls": toolsets})
            case {"kind": "urgent", "workspace": str(workspace), "queue": str(queue)}:
                for stream in self._list_streams():
                    if stream.workspace_id == UUID(workspace):
                        stream.push({"urgent": queue})
            case {"kind": "drain", "worker": str(worker)}:
                self._push(UUID(worker), {"drain": True})
            case {"kind": "revoked", "worker": str(worker)}:
                for stream in self._streams.get(UUID(worker), ()):
                    stream.close()
            case _:
                log.warning("control_message_unknown", size_bytes=len(text.encode()))

    async def _cancel_run(self, run_id: UUID) -> None:
        """Tell the connected scan workers that a run was cancelled.

        Workers that belong to another workspace are not told, so that they do not learn the run's id.
        """
        streams = self._list_streams()
        if not streams:
            return
        async with self._pool.acquire() as conn:
            workspace_id = await presence.find_run_workspace(conn, run_id)
        for stream in streams:
            if stream.workspace_id in (None, workspace_id):
                stream.push({"cancel_run": str(run_id)})

    def _push(self, worker_id: UUID, message: Message) -> None:
        for stream in self._streams.get(worker_id, ()):
            stream.push(message)

    def _list_streams(self) -> list[ControlStream]:
        return [stream for streams in self._streams.values() for stream in streams]
