"""Work queue statements use their intended indexes on large tables."""

import re
from collections.abc import AsyncIterator, Mapping
from datetime import UTC, datetime, timedelta
from uuid import UUID, uuid4

import pytest
import pytest_asyncio

from benchmarks.growth import count_buffers
from runlane.db.connection import Pool, open_pool, workspace_transaction
from runlane.db.pagination import PageRequest
from runlane.db.query import fetch_records
from runlane.local.embedded.supervisor import Stack
from runlane.settings import Settings
from runlane.work import claims, completion, dead_letters, enqueue, expired_leases, leases, metrics, sweeps
from runlane.work import queries as work_queries
from runlane.work.model import ItemSelector, WorkClaimRequest
from runlane.work.states import WorkStatus
from tests.support.databases import Database, DatabaseRecycler, populated_recycler
from tests.support.factories import insert_workspace
from tests.support.work.work_queue_harness import KIND

# The rows are inserted without their events.
pytestmark = [pytest.mark.integration, pytest.mark.breaks_invariants, pytest.mark.slow]

DONE = 20_000
BACKLOG = 5_000
WORKSPACES = 50


@pytest.fixture
def planner() -> Mapping[str, str]:
    """The default settings, which do not force index scans."""
    return {}


async def plan(pool: Pool, sql: str, *args: object, **params: object) -> str:
    async with pool.acquire() as conn, conn.transaction():
        await conn.execute("SET LOCAL plan_cache_mode = force_generic_plan")
        rows = await fetch_records(conn, f"EXPLAIN (COSTS OFF) {sql}", *args, **params)
    return "\n".join(row[0] for row in rows)


async def blocks_read(pool: Pool, sql: str, *args: object, **params: object) -> int:
    """Run a statement, roll it back, and return the number of pages it read."""
    async with pool.acquire() as conn:
        transaction = conn.transaction()
        await transaction.start()
        await conn.execute("SET LOCAL plan_cache_mode = force_generic_plan")
        (row,) = await fetch_records(
            conn, f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON, TIMING OFF) {sql}", *args, **params
        )
        await transaction.rollback()
    top = row[0][0]["Plan"]
    return int(top["Shared Hit Blocks"] + top["Shared Read Blocks"])


async def populate(pool: Pool) -> None:
    """Create one workspace with many done items and a long backlog, and 50 with three items each."""
    workspace_id = await insert_workspace(pool, "test")
    await pool.execute(
        "INSERT INTO workspaces (name) SELECT 'w' || n FROM generate_series(1, $1) n", WORKSPACES
    )
    await pool.execute(
        """INSERT INTO work_items (workspace_id, kind, lane, status, priority, label, ended_at)
           SELECT $1, $2, 'general', 'done', 5, 'doc/' || n, now() FROM generate_series(1, $3::int) n""",
        workspace_id, KIND, DONE,
    )  # fmt: skip
    await pool.execute(
        """INSERT INTO work_items (workspace_id, kind, lane, status, priority)
           SELECT $1, $2, 'general', 'runnable', 5 FROM generate_series(1, $3::int)""",
        workspace_id, KIND, BACKLOG,
    )  # fmt: skip
    await pool.execute(
        """INSERT INTO work_items (workspace_id, kind, lane, status, priority)
           SELECT w.id, $1, 'general', 'runnable', 5 FROM workspaces w, generate_series(1, 3)
           WHERE w.id <> $2""",
        KIND, workspace_id,
    )  # fmt: skip
    await pool.execute(
        """INSERT INTO work_item_details (workspace_id, item_id, payload)
           SELECT workspace_id, id, '{}' FROM work_items"""
    )
    await pool.execute("VACUUM ANALYZE work_items, work_item_details, work_attempts, work_item_edges")


@pytest_asyncio.fixture(scope="module")
async def database_recycler(stack: Stack, template: str) -> AsyncIterator[DatabaseRecycler]:
    async with populated_recycler(stack, template, populate) as recycler:
        yield recycler


@pytest_asyncio.fixture
async def crowded(pool: Pool) -> UUID:
    """The workspace with the long backlog."""
    return UUID(await pool.fetchval("SELECT id::text FROM workspaces WHERE name = 'test'"))


QUEUES = ["extraction", "general"]
CLAIM = claims._build_parameters(
    WorkClaimRequest("w", {"general": 16}, {KIND: timedelta(seconds=300)}, queues=QUEUES), "general"
)
NEXT_DUE = CLAIM | {"limit": 0, "queues": ["general"], "horizon": timedelta(seconds=5)}


async def test_claim_reads_only_the_head_of_each_queue(pool: Pool, crowded: UUID) -> None:
    found = await plan(pool, claims._CLAIM, **CLAIM)

    assert "work_items_runnable" in found
    assert "work_items_leases" in found
    assert "Seq Scan on work_items" not in found
    # Claiming 16 items from 50 queues must not read the backlog.
    assert await blocks_read(pool, claims._CLAIM, **CLAIM) < 3_000


@pytest.mark.parametrize(("priorities", "delay_days"), [(1, 0), (990, 0), (3, 1)])
async def test_claim_cost_does_not_grow_with_the_backlog(
    pool: Pool, crowded: UUID, priorities: int, delay_days: int
) -> None:
    before = await blocks_read(pool, claims._CLAIM, **CLAIM)
    await pool.execute(
        """WITH more AS (
             INSERT INTO work_items (workspace_id, kind, lane, status, priority, run_after)
             SELECT $1, $2, 'general', 'runnable', 5 + n % $4, now() + make_interval(days => $5)
             FROM generate_series(1, $3::int) n
             RETURNING workspace_id, id)
           INSERT INTO work_item_details (workspace_id, item_id, payload)
           SELECT workspace_id, id, '{}' FROM more""",
        crowded, KIND, 4 * BACKLOG, priorities, delay_days,
    )  # fmt: skip
    await pool.execute("VACUUM ANALYZE work_items")

    assert await blocks_read(pool, claims._CLAIM, **CLAIM) < 1.3 * before


async def test_first_item_of_a_key_is_found_by_index(pool: Pool, crowded: UUID) -> None:
    found = await plan(pool, claims._CLAIM_WITH_LIMITS, **CLAIM)

    assert "work_items_order on work_items e" in found
    assert "work_items_pkey on work_items e" not in found
    assert "Seq Scan on work_items" not in found


async def test_recovery_and_archiving_use_their_indexes(pool: Pool, crowded: UUID) -> None:
    recovery = await plan(pool, expired_leases._RECOVER, grace=timedelta(0), limit=10, only=None)
    archival = await plan(pool, sweeps._FIND_ARCHIVABLE, days=0, after=uuid4(), limit=10) + await plan(
        pool, sweeps._ARCHIVE, days=0, ids=[uuid4()]
    )

    assert "work_items_leases" in recovery
    assert "work_items_lost" in await plan(pool, claims._CLAIM, **CLAIM)
    assert "work_items_archival" in archival
    assert "Seq Scan on work_items" not in recovery + archival


async def test_aging_does_not_read_ended_items(pool: Pool, crowded: UUID) -> None:
    found = await plan(pool, sweeps._FIND_OVERDUE, step_s=60, ceiling=10, after=UUID(int=0), limit=1_000)

    assert "work_items_list" in found
    assert "Seq Scan on work_items" not in found


async def test_next_due_cost_does_not_grow_with_delayed_items(
    database: Database, pool: Pool, crowded: UUID
) -> None:
    await pool.execute("UPDATE work_items SET run_after = now() + interval '1 day' WHERE status = 'runnable'")
    await pool.execute("VACUUM ANALYZE work_items")
    async with await open_pool(database.system, size=1, planner=claims.PLANNER_SETTINGS) as own:
        before = await blocks_read(own, claims._CLAIM, **NEXT_DUE)
        await pool.execute(
            """INSERT INTO work_items (workspace_id, kind, lane, status, priority, run_after)
               SELECT $1, $2, 'general', 'runnable', 5, now() + n * interval '1 minute'
               FROM generate_series(60, $3::int) n""",
            crowded, KIND, 8 * BACKLOG,
        )  # fmt: skip

        assert await blocks_read(own, claims._CLAIM, **NEXT_DUE) < 2 * before


async def test_next_due_query_uses_only_partial_indexes(database: Database, crowded: UUID) -> None:
    async with await open_pool(database.system, size=1, planner=claims.PLANNER_SETTINGS) as own:
        found = await plan(own, claims._CLAIM, **NEXT_DUE)

    assert "work_items_runnable" in found
    assert "work_items_leases" in found
    assert "Seq Scan on work_items" not in found
    for line in re.findall(r"work_items_pkey on work_items .*\n.*", found):
        assert " (id = " in line


async def test_worker_operations_use_the_primary_key(pool: Pool, crowded: UUID) -> None:
    found = "".join(
        [
            await plan(pool, completion._LOCK_WITH_DEPENDENTS, workspace_ids=[], ids=[], timeout=None),
            await plan(pool, completion._COMPLETE, workspace_ids=[], ids=[], tokens=[], usage=[], results=[]),
            await plan(pool, completion._UNBLOCK_DEPENDENTS, [], [], []),
            await plan(pool, leases._RENEW, [], [], [], [], []),
            await plan(pool, leases._RELEASE, [], [], [], True),
            await plan(pool, enqueue._LOCK_DEPENDENCIES, crowded, [uuid4()]),
        ]
    )

    assert "work_items_pkey" in found
    assert "Seq Scan on work_items" not in found


async def test_key_and_dependent_lookups_use_their_indexes(pool: Pool, crowded: UUID) -> None:
    await pool.execute(
        """INSERT INTO work_item_edges (workspace_id, item_id, dep_id, satisfied_at)
           SELECT workspace_id, id, (SELECT id FROM work_items WHERE status = 'done' LIMIT 1), now()
           FROM work_items WHERE status = 'runnable' AND workspace_id = $1""",
        crowded,
    )
    await pool.execute("UPDATE work_items SET key = id::text, body_hash = sha256('') WHERE status = 'done'")
    await pool.execute("VACUUM ANALYZE work_items, work_item_edges")

    for statement in (enqueue._FIND_BY_KEY, enqueue._LOCK_BY_KEY):
        assert "work_items_key" in await plan(pool, statement, workspace_id=crowded, keys=["k"])
    assert "work_item_edges_dependents" in await plan(
        pool, completion._SATISFY_EDGES, workspace_ids=[crowded], ids=[uuid4()]
    )


async def test_lists_and_metrics_avoid_full_scans(pool: Pool, crowded: UUID, settings: Settings) -> None:
    reader = await open_pool(settings.database_system_url, size=1, min_size=0)
    try:
        by_status = await _rows_read(reader, crowded, ItemSelector(status=WorkStatus.DONE))
        by_label = await _rows_read(reader, crowded, ItemSelector(label="doc/17"))
        everything = await _rows_read(reader, crowded, ItemSelector())
        recent = await _rows_read(
            reader, crowded, ItemSelector(), since=datetime.now(UTC) - timedelta(hours=1)
        )
    finally:
        await reader.close()

    assert max(by_status, by_label, everything, recent) < 600
    counts = await plan(pool, metrics._COUNTS)
    assert "work_items_runnable" in counts


async def test_counts_do_not_read_the_rows_of_ended_items(pool: Pool, crowded: UUID) -> None:
    await pool.execute("UPDATE work_items SET status = 'cancelled', ended_at = now() WHERE ended_at IS NULL")
    await pool.execute("VACUUM ANALYZE work_items")

    found = await plan(pool, work_queries._COUNTS, crowded)

    assert "Index Only Scan using work_items_ended" in found
    assert "Seq Scan on work_items" not in found


async def test_time_filter_reads_no_rows_outside_its_range(
    pool: Pool, crowded: UUID, settings: Settings
) -> None:
    """UUIDv7 ids encode their time, so the filter becomes a range on the primary key."""
    reader = await open_pool(settings.database_system_url, size=1, min_size=0)
    now = datetime.now(UTC)
    filters = (
        work_queries.ItemFilter(since=now + timedelta(days=1)),
        work_queries.ItemFilter(until=now - timedelta(days=1)),
    )
    try:
        read = [await _read_by(reader, crowded, item_filter) for item_filter in filters]
    finally:
        await reader.close()

    assert read == [(0, 0), (0, 0)]


async def test_dead_letter_list_avoids_a_full_scan(pool: Pool, crowded: UUID, settings: Settings) -> None:
    await pool.execute(
        """INSERT INTO work_dead_letters (workspace_id, item_id, epoch, attempt, kind, reason, error)
           SELECT workspace_id, id, 0, 1, kind, 'permanent', 'no' FROM work_items WHERE status = 'done'"""
    )
    await pool.execute("VACUUM ANALYZE work_dead_letters")
    reader = await open_pool(settings.database_system_url, size=1, min_size=0)
    try:
        async with workspace_transaction(reader, crowded) as conn:
            before = await conn.fetchval(_READS)
            page = await dead_letters.list_dead_letters(conn, crowded, PageRequest(limit=50))
            after = await conn.fetchval(_READS)
    finally:
        await reader.close()

    assert len(page.items) == 50
    assert after - before < 600


async def _rows_read(
    reader: Pool, workspace_id: UUID, selector: ItemSelector, since: datetime | None = None
) -> int:
    """Return the number of rows read for a non-empty page, from the server's statistics."""
    read, shown = await _read_by(reader, workspace_id, work_queries.ItemFilter(selector, since=since))
    assert shown
    return read


async def _read_by(reader: Pool, workspace_id: UUID, filters: work_queries.ItemFilter) -> tuple[int, int]:
    """List one page and return the numbers of rows read and items returned."""
    async with workspace_transaction(reader, workspace_id) as conn:
        before = await conn.fetchval(_READS)
        page = await work_queries.list_items(conn, workspace_id, filters, PageRequest(limit=50))
        after = await conn.fetchval(_READS)
    return int(after - before), len(page.items)


_READS = """
SELECT sum(coalesce(seq_tup_read, 0) + coalesce(idx_tup_fetch, 0)) FROM pg_stat_xact_user_tables
WHERE relname LIKE 'work%'
"""


@pytest.mark.parametrize("sort", ["created_at", "-created_at"])
async def test_late_page_of_one_status_costs_no_more_than_the_first(
    pool: Pool, crowded: UUID, sort: str
) -> None:
    done = work_queries.ItemFilter(ItemSelector(status=WorkStatus.DONE))

    async def count_page(after: str | None) -> int:
        page = PageRequest(10, after, sort)
        return await count_buffers(pool, lambda conn: work_queries.list_items(conn, crowded, done, page))

    async with pool.acquire() as conn:
        most = await work_queries.list_items(conn, crowded, done, PageRequest(DONE - 500, sort=sort))
        rest = await work_queries.list_items(conn, crowded, done, PageRequest(DONE, most.next, sort))

    assert len({item.id for item in (*most.items, *rest.items)}) == len(most.items) + len(rest.items) == DONE
    assert await count_page(most.next) < 1.5 * await count_page(None)
