"""The buffer usage of hot-path statements does not grow with the number of finished jobs."""

from collections import Counter
from collections.abc import Iterator
from typing import Any
from uuid import UUID, uuid4

import pytest

from benchmarks import growth
from runlane.db.connection import Pool
from runlane.local.embedded.supervisor import Stack
from runlane.maintenance import recovery
from runlane.registry.scan_jobs import claims
from tests.support.databases import Database, open_loader

pytestmark = [
    pytest.mark.slow,
    pytest.mark.integration,
    pytest.mark.breaks_invariants,  # Rows are inserted without events.
]


async def test_claim_and_sweep_cost_stays_bounded_with_100_000_finished_jobs(
    stack: Stack, database: Database, pool: Pool, workspace_id: UUID
) -> None:
    dataset = await growth.create_dataset(pool, database.owner, workspace_id, live=6_000)
    without = await growth.buffers(pool, dataset)

    async with await open_loader(stack, database) as loader:
        await growth.add_finished(loader, dataset, 100_000)

    grown = growth.Growth(100_000, without, await growth.buffers(pool, dataset))
    assert grown.claim <= growth.MAX_RATIO, grown
    assert grown.sweeps <= growth.MAX_RATIO, grown


async def test_orphan_sweep_looks_up_the_shard_once_per_workflow(
    database: Database, pool: Pool, workspace_id: UUID
) -> None:
    await growth.create_dataset(pool, database.owner, workspace_id, live=600)
    async with pool.acquire() as conn, conn.transaction():
        # The planner does not use Memoize when most jobs are finished.
        await conn.execute("SET LOCAL enable_memoize = off")
        scans = "SELECT seq_scan + idx_scan FROM pg_stat_xact_user_tables WHERE relname = 'run_shards'"
        before = await conn.fetchval(scans)

        assert await recovery.find_orphaned(conn, UUID(int=0), 100) == []
        assert await conn.fetchval(scans) - before == 1


async def test_claim_evaluates_batch_wide_conditions_once(
    database: Database, pool: Pool, workspace_id: UUID
) -> None:
    dataset = await growth.create_dataset(pool, database.owner, workspace_id, live=300)
    claimant = (dataset.dispatch_id, dataset.worker_id, dataset.incarnation)
    async with pool.acquire() as conn:
        transaction = conn.transaction()
        await transaction.start()
        (explained,) = await conn.fetchval(
            f"EXPLAIN (ANALYZE, TIMING OFF, FORMAT JSON) {claims._CLAIM}", *claimant, 100, str(uuid4()), None
        )
        await transaction.rollback()

    reads: Counter[str] = Counter()
    for node in nodes(explained["Plan"]):
        reads[node.get("Relation Name", "")] += node["Actual Loops"]
    assert reads["jobs"] > growth.BATCH
    for table in ("workers", "workspaces", "tools", "pauses", "exclusions"):
        assert reads[table] <= 1, explained


def nodes(node: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield a plan node and its descendants."""
    yield node
    for below in node.get("Plans", ()):
        yield from nodes(below)
