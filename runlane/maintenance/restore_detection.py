"""Noticing that the database was restored, or has lost its last commits.

A loaded dump shows in `database_copy`. Any other restore shows when a mark outside the database has a later
time than the database remembers giving it. Until a check has run, `runlane_is_unchecked` holds the claims.

Source: `docs/operations/backup/after-restore.md`.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Final

import structlog

from runlane.db.connection import Connection, Pool, open_pool
from runlane.maintenance import marks, restore
from runlane.maintenance.marks import Mark, Place
from runlane.work.announcements import NOTIFY_WORKERS

INTERVAL: Final = timedelta(seconds=15)
MAX_LOSS: Final = timedelta(minutes=1)
"""A database that is further behind counts as restored. A failover loses less."""

_MEMORY: Final = "memory"

# A backup from before the first check has come as far as its event bridge.
_CREATE: Final = """
INSERT INTO database_progress (copy_id, checked_at)
SELECT id, coalesce((SELECT greatest(updated_at, leader_until) FROM bus_state), clock_timestamp())
FROM database_copy ON CONFLICT DO NOTHING
"""
_LOCK: Final = """
SELECT p.*, p.copy_id <> c.id AS is_copy, runlane_is_unchecked() AS was_unchecked,
  clock_timestamp() AS now
FROM database_progress p, database_copy c FOR UPDATE OF p
"""
_ADVANCE: Final = """
UPDATE database_progress SET checked_at = $1, marked_at = marked_at || $2,
  lost_commits_at = CASE WHEN $3 THEN clock_timestamp() ELSE lost_commits_at END
"""
_RECORD_RESTORE: Final = """
UPDATE database_progress SET copy_id = (SELECT id FROM database_copy), is_access_held = is_access_held OR $1,
  restored_at = greatest(clock_timestamp(), $2), checked_at = greatest(clock_timestamp(), $2)
"""
_IS_ACCESS_HELD: Final = """
SELECT runlane_is_unchecked() OR EXISTS (SELECT FROM database_progress WHERE is_access_held)
"""

log = structlog.get_logger(__name__)


@dataclass
class RestoreDetector:
    """Compares the database with its marks, and moves them forward."""

    pool: Pool
    places: Sequence[Place]
    _remembered: datetime | None = None
    """This process's own mark, which is the only one if there is nothing but PostgreSQL."""
    _claimed: set[str] = field(default_factory=set)
    """The places that keep no progress and need no further mark."""

    async def check(self) -> None:
        """Hold the work and all access after a restore, or record a smaller loss."""
        places = [each for each in self.places if each.name not in self._claimed]
        found = await marks.read_marks(places)  # First, because a mark is written after its commit.
        async with self.pool.acquire() as conn, conn.transaction():
            own = await marks.find_installation_id(conn)
            # A mark that cannot be read is left alone, so that it can still give evidence later.
            seen = {name: mark.progress for name, mark in found.items() if not mark.is_foreign(own)}
            now = await _compare(conn, seen | {_MEMORY: self._remembered})
        self._remembered = now
        places = [each for each in places if each.name in seen]
        written = await marks.write_marks(places, Mark(installation=own, progress=now))
        if own:
            self._claimed |= {
                each.name for each in places if each.name in written and not each.keeps_progress
            }


async def check_once(settings: marks.Servers) -> bool:
    """Check for a restore before any API has, and return whether access is held."""
    places = [each for each in marks.list_places(settings) if each.keeps_progress]
    async with await open_pool(settings.database_system_url, size=1, name="runlane-cli") as pool:
        await RestoreDetector(pool, places).check()
        async with pool.acquire() as conn:
            return await is_access_held(conn)


async def _compare(conn: Connection, seen: Mapping[str, datetime | None]) -> datetime:
    """Act on marks that are ahead of the database, and return the time that they may show from now on."""
    await conn.execute(_CREATE)
    (row,) = await conn.fetch(_LOCK)
    allowed = {name: datetime.fromisoformat(time) for name, time in row["marked_at"].items()}
    loss = timedelta()
    for name, time in seen.items():
        if time:
            # A restore has dealt with everything before it.
            known = max(filter(None, (allowed.get(name, row["checked_at"]), row["restored_at"])))
            loss = max(loss, time - known)
    now: datetime = max([row["now"], *filter(None, seen.values())])
    is_restore = row["is_copy"] or loss >= MAX_LOSS
    if is_restore:
        log.warning("database_restored", is_dump=row["is_copy"], lost_s=round(loss.total_seconds()))
        await record_restore(conn, holds_access=True, at=now)
    elif loss:
        log.warning("commits_lost", at_least_s=round(loss.total_seconds()))
    await conn.execute(_ADVANCE, now, dict.fromkeys(seen, now.isoformat()), bool(loss) and not is_restore)
    if row["was_unchecked"]:
        await conn.execute(NOTIFY_WORKERS)
    return now


async def record_restore(conn: Connection, *, holds_access: bool, at: datetime | None = None) -> None:
    """Hold all work, and take the database as it is for the present, so that no check does it again."""
    await conn.execute("SET LOCAL statement_timeout = 0; SET LOCAL lock_timeout = 0")
    await conn.execute(_CREATE)
    await conn.execute(_RECORD_RESTORE, holds_access, at)
    await restore.hold_work(conn)


async def is_access_held(conn: Connection) -> bool:
    return bool(await conn.fetchval(_IS_ACCESS_HELD))


async def confirm_access(conn: Connection) -> None:
    await conn.execute("UPDATE database_progress SET is_access_held = false")
