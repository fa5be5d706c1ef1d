"""Events that share a row of the outbox can be read one by one."""

from collections.abc import Awaitable, Callable
from functools import partial
from uuid import UUID, uuid4

import asyncpg
import pytest
import pytest_asyncio

from runlane.alerts.notifications.feeds import BUS_FEED
from runlane.bridge.bus import outbox, queries
from runlane.bridge.events import Envelope
from runlane.core import names
from runlane.db.connection import Pool, open_connection
from runlane.db.listener import listening
from runlane.db.pagination import PageRequest
from tests.support.bus.event_bus import cancelled, created, produce
from tests.support.databases import Database
from tests.support.waiting import until

pytestmark = pytest.mark.integration

RANGES = [(1, 1), (1, 250), (99, 102), (100, 100), (101, 101), (150, 160), (200, 251), (251, 400)]


@pytest_asyncio.fixture
async def events(pool: Pool, workspace_id: UUID) -> list[Envelope]:
    """250 sequenced events in three rows. Every seventh is a cancellation with a trace context."""
    await pool.execute("DELETE FROM outbox_batches")
    events = [
        created(workspace_id)
        if number % 7
        else cancelled(workspace_id)._replace(attributes={"traceparent": f"trace-{number}"})
        for number in range(1, 251)
    ]
    await produce(pool, events)
    async with pool.acquire() as conn, conn.transaction():
        await outbox.assign_sequences(conn, 500)
    return events


async def test_rows_are_limited_by_count_size_and_workspace(pool: Pool, workspace_id: UUID) -> None:
    await pool.execute("DELETE FROM outbox_batches")
    large = [created(workspace_id)._replace(data={"text": "x" * 100_000}) for _ in range(4)]

    await produce(pool, [*(created(workspace_id) for _ in range(101)), created(uuid4()), *large])

    sizes = await pool.fetchval("SELECT array_agg(size ORDER BY id) FROM outbox_batches")
    assert sizes == [100, 1, 1, 3, 1]


async def test_view_rejects_an_incomplete_event(pool: Pool) -> None:
    with pytest.raises(asyncpg.NotNullViolationError):
        await pool.execute(
            "INSERT INTO outbox (workspace_id, type, data) VALUES (uuidv7(), 'job.created', '{}')"
        )


async def test_ranges_may_start_and_end_inside_a_row(pool: Pool, events: list[Envelope]) -> None:
    async with pool.acquire() as conn:
        for first, last in RANGES:
            expected = events[first - 1 : last]
            for limit in (1, 3, 500):
                found = await outbox.read(conn, first, last, limit)
                assert [event.envelope for event in found] == expected[:limit]
                assert [event.sequence for event in found] == list(range(first, first + len(found)))
            assert len(await BUS_FEED.read(conn, first, last)) == len(expected)


@pytest.mark.parametrize("name", [None, "job.cancelled"])
async def test_pages_may_start_and_end_inside_a_row(
    pool: Pool, events: list[Envelope], workspace_id: UUID, name: str | None
) -> None:
    found, after = list[UUID](), None
    async with pool.acquire() as conn:
        while not found or after:
            request = PageRequest(limit=11, after=after)
            page = await queries.list_events(
                conn, workspace_id, queries.EventSearch([name] if name else None), request
            )
            found, after = found + [row.event_id for row in page.items], page.next

    assert found == [event.id for event in reversed(events) if name in (None, event.type)]


@pytest.mark.usefixtures("events")
async def test_trace_contexts_are_found_within_their_workspace(pool: Pool, workspace_id: UUID) -> None:
    async with pool.acquire() as conn:
        found = await outbox.get_traceparents(conn, workspace_id, range(260))
        assert found == {number: f"trace-{number}" for number in range(7, 251, 7)}
        assert await outbox.get_traceparents(conn, uuid4(), range(260)) == {}


_ROWS_READ = """
SELECT sum(seq_tup_read + coalesce(idx_tup_fetch, 0)) FROM pg_stat_xact_user_tables WHERE relname ~ '^outbox_'
"""


@pytest.mark.ci
@pytest.mark.parametrize("plans", ["force_custom_plan", "force_generic_plan"])
@pytest.mark.parametrize("has_statistics", [False, True])
async def test_reads_touch_few_rows_of_the_outbox(
    pool: Pool, database: Database, workspace_id: UUID, plans: str, has_statistics: bool
) -> None:
    await pool.execute("DELETE FROM outbox_batches")
    await produce(pool, [created(workspace_id)] * 100)
    await pool.execute(
        """INSERT INTO outbox_batches (workspace_id, size, types, events, last_seq)
           SELECT workspace_id, size, types, events, 100 * n FROM outbox_batches, generate_series(1, 300) n;
           DELETE FROM outbox_batches WHERE last_seq IS NULL"""
    )
    if has_statistics:
        async with open_connection(database.owner) as owner:
            await owner.execute("ANALYZE outbox_batches")
    page, by_type = PageRequest(limit=50, after="15000"), queries.EventSearch(["job.created"])
    async with pool.acquire() as conn, conn.transaction():
        await conn.execute("SELECT set_config('plan_cache_mode', $1, true)", plans)
        reads: dict[str, Callable[[], Awaitable[object]]] = {
            "range": partial(outbox.read, conn, 10_000, 30_000, 150),
            "feed": partial(BUS_FEED.read, conn, 10_000, 10_150),
            "page": partial(queries.list_events, conn, workspace_id, queries.EventSearch(), page),
            "type": partial(queries.list_events, conn, workspace_id, by_type, PageRequest(limit=200)),
            "all": partial(queries.list_events, conn, None, queries.EventSearch(), page),
            "event": partial(queries.get_event, conn, workspace_id, 20_001),
            "traces": partial(outbox.get_traceparents, conn, workspace_id, [5, 20_000]),
        }
        rows = {}
        for name, read in reads.items():
            before = await conn.fetchval(_ROWS_READ)
            await read()
            rows[name] = await conn.fetchval(_ROWS_READ) - before

    assert max(rows.values()) <= 10, rows


async def test_insert_without_notify_stores_events_but_does_not_wake_the_relay(
    pool: Pool, workspace_id: UUID
) -> None:
    await pool.execute("DELETE FROM outbox_batches")
    received: list[str | None] = []
    async with pool.acquire() as conn, listening(conn, names.OUTBOX_CHANNEL, received.append):
        await outbox.insert(conn, [created(workspace_id)], notify=False)
        await conn.execute(f"NOTIFY {names.OUTBOX_CHANNEL}, 'marker'")
        await outbox.insert(conn, [created(workspace_id)])
        await until(lambda: len(received) >= 2)

    assert received == ["marker", "1"]
    assert await pool.fetchval("SELECT count(*) FROM outbox") == 2


async def test_nul_character_is_rejected_so_that_the_outbox_stays_readable(
    pool: Pool, workspace_id: UUID
) -> None:
    await pool.execute("DELETE FROM outbox_batches")

    with pytest.raises(asyncpg.UntranslatableCharacterError):
        await produce(pool, [created(workspace_id)._replace(data={"text": "a\0b"})])
    await produce(pool, [created(workspace_id)._replace(data={"text": r"a\u0000b"})])

    assert await pool.fetchval("SELECT array_agg(data ->> 'text') FROM outbox") == [r"a\u0000b"]
