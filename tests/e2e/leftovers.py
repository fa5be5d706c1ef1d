"""Detection of processes, containers, objects and spool files left by killed processes."""

import asyncio
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Final

import psutil
from temporalio.client import Client
from temporalio.testing import ActivityEnvironment

from activities.sweeps import SweepActivities, SweepBuckets, SweepPartInput
from runlane.clients.storage import Storage
from runlane.core import names
from runlane.db.connection import Pool
from runlane.local.embedded.fork_server import ForkServer
from runlane.maintenance.model import Retention, SweepConfig, SweepPart
from runlane.scanning.worker.containers.engine import ContainerEngine

_NO_RETENTION: Final = Retention(results_days=0)
_PARTS: Final = (SweepPart.STAGED_RESULTS, SweepPart.STAGED_OBJECTS, SweepPart.SCREENSHOTS)

_REFERENCED_KEYS: Final[Mapping[str, str]] = {
    "results": "SELECT object_key FROM job_results WHERE object_key IS NOT NULL",
    "screenshots": "SELECT object_key FROM screenshots",
}


def orphan_processes(folder: Path, known: Collection[int], fork_server: ForkServer | None) -> list[str]:
    """List this state directory's processes that do not descend from a known process.

    A forked process shows the environment of its fork server, which can have another state directory.
    """
    folders = [folder]
    if fork_server is not None:
        folders.append(Path(psutil.Process(fork_server.pid).environ()["RUNLANE_STATE_DIR"]))
    descriptions = []
    for process in psutil.process_iter():
        if fork_server is not None and process.pid == fork_server.pid:
            continue
        try:
            state_dir = process.environ().get("RUNLANE_STATE_DIR", "")
            if any(map(Path(state_dir).is_relative_to, folders)) and not _lineage(process) & set(known):
                descriptions.append(f"{process.pid} {process.cmdline()}")
        except psutil.Error:
            continue  # It has exited or belongs to another user.
    return descriptions


def _lineage(process: psutil.Process) -> set[int]:
    return {process.pid, *(parent.pid for parent in process.parents())}


async def containers(folder: Path, engine_url: str) -> list[str]:
    """List the containers of this state directory's workers."""
    homes = await asyncio.to_thread(_homes, folder)
    if not homes:
        return []
    engine = await ContainerEngine.open(engine_url, 1)
    try:
        return [
            container
            for home in homes
            for container in await engine.list_by_labels({names.CONTAINER_HOME: home})
        ]
    finally:
        engine.close()


def _homes(folder: Path) -> list[str]:
    return [file.read_text(encoding="ascii") for file in folder.glob("**/worker/home")]


def spooled(folder: Path) -> list[Path]:
    """List the undelivered results of this state directory's scan workers."""
    return list(folder.glob("**/spool/*.result"))


async def sweep_orphans(pool: Pool, temporal: Client, storage: Storage) -> None:
    """Run the result and object sweeps with zero retention."""
    sweeps = SweepActivities(pool, temporal, SweepBuckets(storage, storage), SweepConfig(_NO_RETENTION))
    for part in _PARTS:
        cursor: str | None = ""
        while cursor is not None:
            result = await ActivityEnvironment().run(sweeps.sweep, SweepPartInput(part, cursor))
            cursor = result.cursor or None


async def missing_objects(pool: Pool, storage: Storage) -> list[str]:
    """List referenced objects that are missing. There should never be any, because rows are deleted first."""
    missing = {}
    for name, bucket in _buckets(storage).items():
        before = await _referenced_keys(pool, name)
        gone = before - set(await bucket.keys())
        missing[name] = gone & await _referenced_keys(pool, name)
    return [f"{name}: {key}" for name, keys in missing.items() for key in sorted(keys)]


async def unreferenced_objects(pool: Pool, storage: Storage) -> list[str]:
    """List objects that no row references."""
    descriptions = []
    for name, bucket in _buckets(storage).items():
        orphans = set(await bucket.keys()) - {names.MARK_OBJECT} - await _referenced_keys(pool, name)
        descriptions += [f"{name}: {key}" for key in sorted(orphans)]
    return descriptions


def _buckets(storage: Storage) -> dict[str, Storage]:
    return {"results": storage, "screenshots": storage.screenshot_bucket()}


async def _referenced_keys(pool: Pool, name: str) -> set[str]:
    return {row["object_key"] for row in await pool.fetch(_REFERENCED_KEYS[name])}
