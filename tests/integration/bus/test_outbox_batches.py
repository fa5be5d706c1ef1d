"""Events that share a row of the outbox can be read one by one."""

from dataclasses import replace
from uuid import UUID, uuid4

import pytest
import pytest_asyncio

from runlane.bus import outbox, queries
from runlane.db.connection import Pool
from runlane.db.pagination import PageRequest
from runlane.events import Envelope
from runlane.notifications.feeds import BusFeed
from tests.support.bus.event_bus import cancelled, created, produce

pytestmark = pytest.mark.integration

RANGES = [(1, 1), (1, 250), (99, 102), (100, 100), (101, 101), (150, 160), (200, 251), (251, 400)]


@pytest_asyncio.fixture
async def events(pool: Pool, workspace_id: UUID) -> list[Envelope]:
    """250 sequenced events in three rows. Every seventh is a cancellation with a trace context."""
    await pool.execute("DELETE FROM outbox_batches")
    events = [
        created(workspace_id)
        if number % 7
        else replace(cancelled(workspace_id), attributes={"traceparent": f"trace-{number}"})
        for number in range(1, 251)
    ]
    await produce(pool, events)
    async with pool.acquire() as conn, conn.transaction():
        await outbox.assign_sequences(conn, 500)
    return events


async def test_rows_are_limited_by_count_size_and_workspace(pool: Pool, workspace_id: UUID) -> None:
    await pool.execute("DELETE FROM outbox_batches")
    large = [replace(created(workspace_id), data={"text": "x" * 100_000}) for _ in range(4)]

    await produce(pool, [*(created(workspace_id) for _ in range(101)), created(uuid4()), *large])

    sizes = await pool.fetchval("SELECT array_agg(size ORDER BY id) FROM outbox_batches")
    assert sizes == [100, 1, 1, 3, 1]


async def test_ranges_may_start_and_end_inside_a_row(pool: Pool, events: list[Envelope]) -> None:
    async with pool.acquire() as conn:
        for first, last in RANGES:
            expected = events[first - 1 : last]
            for limit in (1, 3, 500):
                found = await outbox.read(conn, first, last, limit)
                assert [event.envelope for event in found] == expected[:limit]
                assert [event.sequence for event in found] == list(range(first, first + len(found)))
            assert len(await BusFeed().read(conn, first, last)) == len(expected)


@pytest.mark.parametrize("name", [None, "job.cancelled"])
async def test_pages_may_start_and_end_inside_a_row(
    pool: Pool, events: list[Envelope], workspace_id: UUID, name: str | None
) -> None:
    found, after = list[UUID](), None
    async with pool.acquire() as conn:
        while not found or after:
            request = PageRequest(limit=11, after=after)
            page = await queries.list_events(conn, workspace_id, queries.EventFilter(name), request)
            found, after = found + [row.event_id for row in page.items], page.next

    assert found == [event.id for event in reversed(events) if name in (None, event.type)]


@pytest.mark.usefixtures("events")
async def test_trace_contexts_are_found_within_their_workspace(pool: Pool, workspace_id: UUID) -> None:
    async with pool.acquire() as conn:
        found = await outbox.get_traceparents(conn, workspace_id, range(260))
        assert found == {number: f"trace-{number}" for number in range(7, 251, 7)}
        assert await outbox.get_traceparents(conn, uuid4(), range(260)) == {}
