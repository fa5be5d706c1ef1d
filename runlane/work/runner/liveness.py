"""Detection of dead queue workers on this host, so that their work items can be requeued at once.

Each worker locks a file that is named after it, and its handler processes inherit the lock. The kernel
releases the lock when the last of them has exited, so a free lock proves that none of the worker's items is
still running. A lost database connection would prove nothing, because handlers keep running during an outage.
"""

import asyncio
import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import structlog
from sqlalchemy import select

from runlane.core.files import create_ignored_folder
from runlane.db import parking, query
from runlane.db.connection import Connection, Pool
from runlane.db.tables import work_items
from runlane.work.expired_leases import recover_expired
from runlane.work.leases import expire_leases

log = structlog.get_logger(__name__)

LOCK_FOLDER: Final = "queue-workers"
"""Inside the state directory. Each host has a subfolder, because file locks may not work between hosts."""
CHECK_INTERVAL_S: Final = 0.5
_LOOP: Final = parking.Loop("dead workers")
_SUFFIX: Final = ".lock"


@contextmanager
def hold_lock(folder: Path, worker: str) -> Iterator[int | None]:
    """Lock a file named after this worker, to show other workers on the host that it is alive.

    Yields the file's descriptor, or None if `folder` is not usable. The file is not deleted afterwards: a
    worker that later finds it unlocked requeues any work items that this one left behind.
    """
    try:
        descriptor = _create_locked(folder, worker)
    except OSError as error:
        log.warning(
            "work_lock_unavailable",
            error=str(error),
            detail="If this worker dies, its items wait for their leases. Make RUNLANE_STATE_DIR writable.",
        )
        descriptor = None
    try:
        yield descriptor
    finally:
        if descriptor is not None:
            os.close(descriptor)


def _create_locked(folder: Path, worker: str) -> int:
    for path in reversed([folder, *folder.parents[:2]]):
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
    create_ignored_folder(folder.parent)
    draft = folder / f"{worker}.new"  # Other workers must not see the file before it is locked.
    descriptor = os.open(draft, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        draft.rename(folder / f"{worker}{_SUFFIX}")
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


async def recover_dead_workers(pool: Pool, folder: Path) -> None:
    """Find the queue workers on this host that have died, and requeue their work items.

    A live worker keeps its file in `folder` locked. An unlocked file therefore belongs to a dead worker. This
    function deletes the file after expiring that worker's leases.
    """
    for path in _find_unlocked(folder):
        worker = path.name.removesuffix(_SUFFIX)
        async with pool.acquire() as conn, parking.isolate(conn, _LOOP, worker) as outcome:
            items = await expire_leases(conn, worker)
        if outcome.is_parked:
            continue
        if items:
            async with pool.acquire() as conn, parking.isolate(conn, _LOOP, worker):
                await _requeue(conn, worker)
            log.warning("dead_worker_recovered", worker=worker, items=items)
        path.unlink(missing_ok=True)


async def _requeue(conn: Connection, worker: str) -> None:
    """Recover a dead worker's expired items now, even while `OutageWatch` holds back all other recovery."""
    held = select(work_items.c.id).filter_by(worker=worker).where(work_items.c.lease_expires_at.is_not(None))
    item_ids = await query.fetch_values(conn, held)
    await recover_expired(conn, item_ids)


async def watch_for_dead_workers(pool: Pool, folder: Path) -> None:
    """Keep checking for dead queue workers on this host, and expire the leases on their work items."""
    while True:
        await recover_dead_workers(pool, folder)
        await asyncio.sleep(CHECK_INTERVAL_S)


def _find_unlocked(folder: Path) -> list[Path]:
    unlocked = []
    for path in folder.glob(f"*{_SUFFIX}"):
        with suppress(OSError), path.open("r+b") as file:  # It is locked, or another worker has deleted it.
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            unlocked.append(path)
    return unlocked
