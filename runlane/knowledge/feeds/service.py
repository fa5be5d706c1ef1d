"""Starting and inspecting the loads of public feeds. Nothing is downloaded until an operator requests it."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final, Literal
from uuid import UUID

from sqlalchemy import case, select, update
from sqlalchemy.dialects.postgresql import insert

from runlane.core.errors import Conflict
from runlane.db import locks, query
from runlane.db.connection import Connection
from runlane.db.tables import advisories, feeds, work_dead_letters, work_items, workspaces
from runlane.knowledge.feeds.model import FEEDS
from runlane.work import kinds, payloads
from runlane.work.enqueue import enqueue
from runlane.work.model import new_item
from runlane.work.queries import error_message
from runlane.work.states import WorkStatus

LOCK: Final = "knowledge/feeds"
RETRY_AFTER: Final = timedelta(hours=2)


@dataclass(frozen=True, slots=True)
class FeedStatus:
    """The state of a public feed. `published_at` is the time of its newest record."""

    name: str
    status: Literal["queued", "running", "loaded", "failed"]
    is_scheduled: bool
    records: int
    synced_at: datetime | None
    published_at: datetime | None


@dataclass(frozen=True, slots=True)
class FeedRow(FeedStatus):
    uri: str
    is_replacement: bool
    item_id: UUID | None
    error: str | None
    requested_at: datetime
    baseline_at: datetime | None
    active_serial: int
    digest: str | None
    position: int
    skipped: int
    warning: str | None


_ORDER: Final = case({name: index for index, name in enumerate(FEEDS)}, value=feeds.c.name)
_HAS_FINGERPRINTS: Final = query.any_of(
    feeds.c.name, [name for name in FEEDS if FEEDS[name].has_fingerprints]
)


async def list_statuses(conn: Connection) -> list[FeedStatus]:
    """Return the part of each feed's state that workspaces may see."""
    return await query.fetch_all(conn, select(*query.columns(feeds, FeedStatus)).order_by(_ORDER), FeedStatus)


async def list_feeds(conn: Connection) -> list[FeedRow]:
    return await query.fetch_all(conn, select(feeds).order_by(_ORDER), FeedRow)


def summarize(statuses: Collection[FeedStatus]) -> str:
    """Describe the feeds in one line for an operator."""
    if not statuses:
        return "None, so versions are not checked against advisories. Load it with `runlane advisory sync`."
    return ", ".join(f"{feed.name} {feed.status}" for feed in statuses)


async def get_fingerprints_revision(conn: Connection) -> int:
    """Return a number that changes with each load of fingerprints, and is 0 before the first."""
    return sum(await query.fetch_values(conn, select(feeds.c.active_serial).where(_HAS_FINGERPRINTS)))


async def list_fingerprints(conn: Connection) -> list[str]:
    """Return the JSON text of each fingerprint of the feeds, in the order in which they apply."""
    is_active = (advisories.c.feed == feeds.c.name) & (advisories.c.serial <= feeds.c.active_serial)
    statement = select(advisories.c.fingerprint).join(feeds, is_active)
    statement = statement.where(_HAS_FINGERPRINTS, advisories.c.fingerprint.is_not(None))
    return await query.fetch_values(conn, statement.order_by(advisories.c.feed, advisories.c.serial))


async def change(conn: Connection, name: str, **values: object) -> None:
    await query.execute(conn, update(feeds).where(feeds.c.name == name).values(values))


async def request_sync(conn: Connection, uris: Mapping[str, str], *, replace: bool = False) -> None:
    """Queue feeds, given as URLs or absolute paths by name. Only those with a URL are then kept current.

    A load that is already running from the same URI continues. See `advance` for the errors.
    """
    current = {feed.name: feed for feed in await advance(conn)}
    for name, uri in uris.items():
        values: dict[str, object] = {
            "uri": uri,
            "is_scheduled": "://" in uri,
            "is_replacement": replace,
        }
        is_new = replace or name not in current or current[name].uri != uri
        if is_new:
            values |= {"baseline_at": None, "digest": None}
        if is_new or current[name].status != "running":
            values |= {"status": "queued", "item_id": None, "requested_at": query.clock_timestamp()}
            statement = insert(feeds).values(name=name, **values)
            await query.execute(conn, statement.on_conflict_do_update(index_elements=["name"], set_=values))
    await advance(conn)


async def request_update(conn: Connection, names: Collection[str]) -> None:
    """Queue feeds from the mirrors or folders that they last came from, or else from their publishers."""
    uris = {name: feed.url for name, feed in FEEDS.items()}
    uris |= {feed.name: feed.uri for feed in await advance(conn)}
    await request_sync(conn, {name: uris[name] for name in names if uris[name]})


async def stop_updates(conn: Connection, names: Collection[str]) -> None:
    await query.execute(
        conn, update(feeds).where(query.any_of(feeds.c.name, names)).values(is_scheduled=False)
    )


async def request_due(conn: Connection) -> int:
    """Queue the scheduled feeds whose interval has passed, and return their number."""
    now, due = await query.fetch_value(conn, select(query.clock_timestamp())), {}
    for feed in await advance(conn):
        wait = RETRY_AFTER if feed.status == "failed" else timedelta(hours=FEEDS[feed.name].interval_hours)
        if feed.is_scheduled and feed.status in ("loaded", "failed") and feed.requested_at + wait <= now:
            due[feed.name] = feed.uri
    await request_sync(conn, due)
    return len(due)


async def advance(conn: Connection) -> list[FeedRow]:
    """Record a failure of the running feed, start the next one if none is running, and return all feeds.

    One at a time leaves the queue worker's slots and memory to other work. Work items need a workspace, so
    these belong to the oldest.

    Raises:
        Conflict: There is no workspace (`feed.no_workspace`).
    """
    await locks.lock(conn, LOCK)
    rows = await list_feeds(conn)
    for feed in rows:
        if feed.status == "running":
            is_active = work_items.c.status.in_([WorkStatus.RUNNABLE, WorkStatus.RUNNING])
            if await query.exists(conn, work_items, work_items.c.id == feed.item_id, is_active):
                return rows
            failure = select(error_message(work_dead_letters.c.error)).select_from(
                work_items.join(work_dead_letters)
            )
            error = await query.fetch_value(conn, failure.where(work_items.c.id == feed.item_id))
            await change(conn, feed.name, status="failed", item_id=None, error=error or "It was cancelled.")
    if name := next((feed.name for feed in rows if feed.status == "queued"), None):
        oldest = (
            select(workspaces.c.id).where(workspaces.c.deleted_at.is_(None)).order_by(workspaces.c.created_at)
        )
        if (workspace_id := await query.fetch_value(conn, oldest.limit(1))) is None:
            raise Conflict(
                "Create a workspace first, with `runlane admin workspace create`.", code="feed.no_workspace"
            )
        (item,) = await enqueue(conn, workspace_id, [new_item(kinds.SYNC_FEED, payloads.FeedSync(feed=name))])
        await change(conn, name, status="running", item_id=item.id, error=None)
    return await list_feeds(conn)
