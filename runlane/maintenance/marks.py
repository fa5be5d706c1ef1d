"""The marks that an installation leaves on its Temporal namespace, its bucket and its Redis database.

A mark says whose the server is. It can also say how far the database had come, which shows a restore.
A mark that is missing, or that cannot be read or written, proves nothing and stops nothing.
"""

import asyncio
from collections.abc import Awaitable, Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final, Protocol
from uuid import UUID

import structlog
from pydantic import BaseModel
from sqlalchemy import select
from temporalio.client import (
    Schedule,
    ScheduleActionStartWorkflow,
    ScheduleAlreadyRunningError,
    ScheduleSpec,
    ScheduleState,
)
from temporalio.service import RPCError, RPCStatusCode

from runlane.bridge.bus import stream
from runlane.clients.storage import Storage
from runlane.clients.temporal import connect
from runlane.core import names
from runlane.core.config import StorageConfig, TemporalConfig
from runlane.core.errors import Conflict
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import workspaces

TIMEOUT_S: Final = 3.0
_MAX_BYTES: Final = 1_000

log = structlog.get_logger(__name__)


class Mark(BaseModel):
    installation: UUID | None
    """None while the installation has no workspace. Such a mark is nobody's."""
    progress: datetime | None = None

    def is_foreign(self, own: UUID | None) -> bool:
        return self.installation not in (None, own)


class Servers(Protocol):
    """The settings that say where an installation's servers are."""

    @property
    def database_system_url(self) -> str: ...
    @property
    def redis_url(self) -> str: ...
    @property
    def storage(self) -> StorageConfig: ...
    @property
    def temporal(self) -> TemporalConfig: ...
    @property
    def has_own_temporal(self) -> bool: ...


class Place(Protocol):
    """A server that can hold a mark."""

    name: str
    remedy: str
    keeps_progress: bool

    async def read(self) -> str | bytes | None: ...

    async def write(self, text: str) -> None: ...


@dataclass
class _Stream:
    url: str
    name: str = "Redis database"
    remedy: str = "Choose another one in RUNLANE_REDIS_URL"
    keeps_progress: bool = True

    async def read(self) -> bytes | None:
        async with stream.open_client(self.url) as redis:
            found = await redis.get(names.MARK_KEY)
        return found if isinstance(found, bytes) else None

    async def write(self, text: str) -> None:
        async with stream.open_client(self.url) as redis:
            await redis.set(names.MARK_KEY, text)


@dataclass
class _Bucket:
    storage: Storage
    name: str = "S3 bucket"
    remedy: str = "Choose another bucket or prefix in RUNLANE_S3_BUCKET"
    keeps_progress: bool = True

    async def read(self) -> bytes | None:
        return await self.storage.read_start(names.MARK_OBJECT, _MAX_BYTES)

    async def write(self, text: str) -> None:
        await self.storage.put(names.MARK_OBJECT, text.encode())


@dataclass
class _Namespace:
    """The mark is the note of a schedule that never fires. Temporal Cloud lets no client edit a namespace."""

    config: TemporalConfig
    name: str = "Temporal namespace"
    remedy: str = "Choose another one in RUNLANE_TEMPORAL_NAMESPACE"
    keeps_progress: bool = False

    async def read(self) -> str | None:
        client = await connect(self.config)
        try:
            return (await client.get_schedule_handle(names.MARK_SCHEDULE).describe()).schedule.state.note
        except RPCError as error:
            if error.status is not RPCStatusCode.NOT_FOUND:
                raise
            return None

    async def write(self, text: str) -> None:
        client = await connect(self.config)
        action = ScheduleActionStartWorkflow("None", id=names.MARK_SCHEDULE, task_queue=names.MARK_SCHEDULE)
        try:
            state = ScheduleState(note=text, paused=True)
            await client.create_schedule(names.MARK_SCHEDULE, Schedule(action, ScheduleSpec(), state=state))
        except ScheduleAlreadyRunningError:
            await client.get_schedule_handle(names.MARK_SCHEDULE).pause(note=text)


def list_places(settings: Servers) -> list[Place]:
    places: list[Place] = []
    if settings.redis_url:
        places.append(_Stream(settings.redis_url))
    if settings.storage.endpoint:
        places.append(_Bucket(Storage(settings.storage, timeout_s=TIMEOUT_S)))
    if settings.temporal.address and not settings.has_own_temporal:
        places.append(_Namespace(settings.temporal))
    return places


async def find_installation_id(conn: Connection) -> UUID | None:
    """Return the first workspace's ID, which every backup has. A deleted workspace keeps its row."""
    first = select(workspaces.c.id).order_by(workspaces.c.created_at, workspaces.c.id).limit(1)
    found: UUID | None = await query.fetch_value(conn, first)
    return found


async def read_marks(places: Iterable[Place]) -> dict[str, Mark]:
    """Return the marks that can be read, by the name of their place. A missing one is nobody's."""

    async def read(place: Place) -> tuple[str, Mark]:
        text = await place.read()
        return place.name, Mark.model_validate_json(text) if text else Mark(installation=None)

    return dict(filter(None, await asyncio.gather(*(_attempt(read(each)) for each in places))))


async def write_marks(places: Iterable[Place], mark: Mark) -> list[str]:
    """Write a mark wherever that is possible, and return the names of those places."""

    async def write(place: Place) -> str:
        await place.write(mark.model_dump_json())
        return place.name

    return list(filter(None, await asyncio.gather(*(_attempt(write(each)) for each in places))))


async def require_own(places: Iterable[Place], own: UUID | None) -> None:
    """Raise `installation.foreign` if one of the servers has another installation's mark."""
    by_name = {each.name: each for each in places}
    problems = [
        f"This {name} belongs to another installation of Runlane ({mark.installation}). "
        f"{by_name[name].remedy}."
        for name, mark in (await read_marks(by_name.values())).items()
        if mark.is_foreign(own)
    ]
    if problems:
        remedy = "If that installation is gone, run `runlane admin migrate --reclaim` instead."
        raise Conflict(" ".join([*problems, remedy]), code="installation.foreign")


async def reclaim(places: Sequence[Place], own: UUID | None) -> list[str]:
    """Replace the marks of other installations, and return the names of their places."""
    found = await read_marks(places)
    foreign = [each for each in places if each.name in found and found[each.name].is_foreign(own)]
    return await write_marks(foreign, Mark(installation=own))


async def _attempt[ResultT](call: Awaitable[ResultT]) -> ResultT | None:
    try:
        return await asyncio.wait_for(call, TIMEOUT_S)
    except Exception as error:  # noqa: BLE001  # The health checks report a server that fails.
        log.debug("mark_unavailable", error=repr(error)[:200])
        return None
