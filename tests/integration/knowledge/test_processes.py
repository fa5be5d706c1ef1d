"""One scenario through all 18 kinds: repeated, across workspaces, and in queue workers that are killed."""

import asyncio
import json
import os
import sys
from contextlib import suppress

import pytest

from runlane.knowledge.documents import maintenance
from runlane.work.kinds import DOCUMENT_KINDS, UPGRADE_INGEST_MODE
from runlane.work.payloads import ModeUpgrade
from runlane.work.states import GRACE
from tests.support.databases import Database
from tests.support.factories import insert_workspace
from tests.support.knowledge.advisories import LAB_ADVISORIES, read_files
from tests.support.knowledge.pipeline import Pipeline
from tests.support.paths import ROOT
from tests.support.waiting import until
from tests.support.work.work_queue_harness import item
from tests.support.work.work_runner_harness import drain_queue

pytestmark = [pytest.mark.integration, pytest.mark.slow]

FILES = read_files(LAB_ADVISORIES, "*")

WORKER = """
import asyncio, os
from runlane.db.connection import open_pool
from tests.support.knowledge.pipeline import Pipeline
from tests.support.work.work_runner_harness import drain_queue

async def main():
    pool = await open_pool(os.environ["DATABASE"], size=6, name="killed-worker")
    await drain_queue(pool, Pipeline(pool, None).functions, slots=2)

asyncio.run(main())
"""


async def queue_remaining_kinds(pipeline: Pipeline) -> None:
    await pipeline.submit_patches(
        {"action": "pin", "subject": "CVE-2099-0002", "predicate": "severity", "value": "low"}
    )
    async with pipeline.session() as session:
        (publication_id,), *_ = await pipeline.rows("publication_id", "knowledge_docs", "is_current")
        await session.enqueue(
            UPGRADE_INGEST_MODE, [ModeUpgrade(publication_id=str(publication_id), mode="graph")]
        )
        await maintenance.request_sweep(session)
        await maintenance.request_reprocessing(session)


async def run_scenario(pipeline: Pipeline) -> None:
    await pipeline.add_all(FILES)
    await queue_remaining_kinds(pipeline)
    await pipeline.drain()


async def kill_worker_in_transaction(pipeline: Pipeline, database: Database, table: str) -> None:
    """Start a worker, and kill it while one of its writers is blocked on `table`."""
    blocked = "SELECT count(*) > 0 FROM pg_locks WHERE NOT granted AND relation = $1::text::regclass"
    async with pipeline.pool.acquire() as conn, conn.transaction():
        await conn.execute(f"LOCK {table} IN SHARE MODE")
        env = {**os.environ, "DATABASE": database.system}
        worker = await asyncio.create_subprocess_exec(sys.executable, "-c", WORKER, cwd=ROOT, env=env)
        try:
            await until(lambda: conn.fetchval(blocked, table))
        finally:
            with suppress(ProcessLookupError):
                worker.kill()
            await worker.wait()
    # The worker's sessions outlive it briefly, and one of them may still commit a claim.
    sessions = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND application_name ~ $1"
    await until(lambda: pipeline.pool.fetchval(f"SELECT NOT EXISTS ({sessions})", "killed-worker"))
    await pipeline.queue.expire_leases(by=max(kind.lease for kind in DOCUMENT_KINDS) + GRACE)


async def test_all_kinds_reach_the_same_truth_despite_kills(pipeline: Pipeline, database: Database) -> None:
    undisturbed = Pipeline(pipeline.pool, await insert_workspace(pipeline.pool, "undisturbed"))
    await run_scenario(undisturbed)
    await pipeline.add_service("legacy.test", "Apache/2.2.22")
    # Kills reorder documents, and a CVE alerts again if its exploitation becomes known after its versions.
    files = dict(FILES)
    await pipeline.submit("exploited.json", files.pop("exploited.json"))
    await kill_worker_in_transaction(pipeline, database, "knowledge_claims")
    await pipeline.drain()
    for name in reversed(files):
        await pipeline.submit(name, files[name])
    broken = await pipeline.submit("broken.json", b'{"id": "A-1", "modified": "timed out"}')

    for table in ("knowledge_claims", "vulnerabilities"):
        await kill_worker_in_transaction(pipeline, database, table)
    await drain_queue(pipeline.pool, pipeline.functions, slots=2)
    await queue_remaining_kinds(pipeline)
    await drain_queue(pipeline.pool, pipeline.functions)

    assert await pipeline.truth() == await undisturbed.truth()
    assert set(await pipeline.rows("kind", "work_items", "status = 'done'")) == {
        (kind.name,) for kind in DOCUMENT_KINDS
    }
    assert await pipeline.rows("kind, status", "work_items", "status <> 'done'") == [
        ("ingest_metadata", "failed")
    ]
    assert (
        await pipeline.publication(broken)
    ).reason == "/modified must be an ISO 8601 time, but is 'timed out'."
    assert len(await pipeline.rows("item_id", "work_attempts", "outcome = 'expired'")) >= 3
    assert await pipeline.alerts() == [("detected", "CVE-2099-0001")]


async def test_every_item_can_be_repeated_but_not_by_another_workspace(pipeline: Pipeline) -> None:
    await run_scenario(pipeline)
    before = await pipeline.snapshot()
    rows = await pipeline.pool.fetch(
        "SELECT kind, payload FROM work_items JOIN work_item_details ON item_id = id"
    )
    copies = [item(kind=kind, payload=json.dumps(payload)) for kind, payload in rows]
    other_tenant = Pipeline(pipeline.pool, await insert_workspace(pipeline.pool, "other"))

    await pipeline.queue.add(*copies)
    await other_tenant.queue.add(*copies)
    await pipeline.drain(seed=1)

    assert await pipeline.snapshot() == before
    assert not await pipeline.rows("error", "work_dead_letters")
    assert set(await other_tenant.rows("kind", "work_items", "status <> 'failed'")) == {
        ("freshness_sweep",),
        ("tm_recompute",),
    }
    assert await other_tenant.snapshot() == [[], [], []]
