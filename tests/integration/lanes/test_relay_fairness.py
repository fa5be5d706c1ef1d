"""The relay serves workspaces round-robin, so one workspace's backlog does not delay the others."""

import random
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from typing import Any
from uuid import UUID

import pytest
import pytest_asyncio

from lanes.relays import outbox
from lanes.relays.outbox import READ_LIMIT
from runlane.bridge.bus import outbox as bus_outbox
from runlane.bridge.bus.outbox_rows import MAX_BATCH_EVENTS
from runlane.bridge.events import BusEvent
from runlane.db.connection import Connection, Pool
from runlane.workspaces import service as workspace_service
from tests.support.bus.event_bus import created, produce
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow]

CREATION_EVENTS = 1
"""Creating a workspace emits one event."""


@pytest_asyncio.fixture
async def neighbors(pool: Pool) -> list[UUID]:
    async with pool.acquire() as conn, conn.transaction():
        return [await workspace_service.create_workspace(conn, f"neighbour {n}") for n in range(3)]


@pytest_asyncio.fixture
async def conn(pool: Pool) -> AsyncIterator[Connection]:
    async with pool.acquire() as conn:
        yield conn


async def write(pool: Pool, workspace_id: UUID, count: int) -> None:
    await produce(pool, [created(workspace_id) for _ in range(count)])


async def write_singly(pool: Pool, workspace_id: UUID, count: int) -> None:
    """Write one row per event, as separate transactions would."""
    await pool.execute(
        """INSERT INTO outbox (workspace_id, event_id, type, subject, data)
           SELECT $1, gen_random_uuid(), 'job.created', 'job/' || gen_random_uuid(), '{}'
           FROM generate_series(1, $2::int) n""",
        workspace_id,
        count,
    )


class Sequencer:
    """The database half of the relay's iterations."""

    def __init__(self, conn: Connection) -> None:
        self._conn = conn
        self._cursor = bus_outbox.MIN_WORKSPACE_ID
        self.watermark = bus_outbox.Watermark()

    async def next_batch(self, limit: int) -> list[BusEvent]:
        self.watermark.observe_snapshot(await bus_outbox.read_snapshot(self._conn, self.watermark.last_id))
        async with self._conn.transaction():
            batch = await bus_outbox.assign_sequences(self._conn, limit, self.watermark.last_id, self._cursor)
        assert batch is not None
        self.watermark.observe_batch(batch)
        self._cursor = batch.workspace_cursor
        return batch.events


async def written(conn: Connection) -> dict[UUID, list[UUID]]:
    """Return each workspace's event ids in insertion order."""
    found: defaultdict[UUID, list[UUID]] = defaultdict(list)
    for row in await conn.fetch("SELECT workspace_id, event_id FROM outbox ORDER BY id"):
        found[row["workspace_id"]].append(row["event_id"])
    return found


def by_workspace(events: Sequence[BusEvent]) -> dict[UUID, list[UUID]]:
    found: defaultdict[UUID, list[UUID]] = defaultdict(list)
    for event in events:
        found[event.envelope.workspace_id].append(event.envelope.id)
    return found


Writer = Callable[[Pool, UUID, int], Awaitable[None]]


@pytest.mark.parametrize("write", [write, write_singly])
async def test_backlog_does_not_delay_other_workspaces(
    pool: Pool, conn: Connection, workspace_id: UUID, neighbors: list[UUID], write: Writer
) -> None:
    await write(pool, workspace_id, 2_000)
    for neighbor in neighbors:
        await write(pool, neighbor, 5)

    events = await Sequencer(conn).next_batch(500)

    assert 500 - MAX_BATCH_EVENTS < len(events) <= 500
    found = by_workspace(events)
    assert {tenant: len(found[tenant]) for tenant in neighbors} == dict.fromkeys(
        neighbors, CREATION_EVENTS + 5
    )
    assert max(e.sequence for e in events if e.envelope.workspace_id != workspace_id) <= 4 * (
        CREATION_EVENTS + 5
    )


@pytest.mark.parametrize(("write", "share"), [(write, 200), (write_singly, 247)])
async def test_two_backlogs_share_a_batch(
    pool: Pool, conn: Connection, workspace_id: UUID, neighbors: list[UUID], write: Writer, share: int
) -> None:
    await write(pool, workspace_id, 1_000)
    await write(pool, neighbors[0], 1_000)

    found = by_workspace(await Sequencer(conn).next_batch(500))

    assert 200 <= len(found[neighbors[0]]) <= 250 + CREATION_EVENTS
    assert len(found[workspace_id]) >= share


@pytest.mark.parametrize("seed", range(6))
async def test_sequencing_is_gapless_and_preserves_workspace_order(
    pool: Pool,
    conn: Connection,
    workspace_id: UUID,
    neighbors: list[UUID],
    seed: int,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(bus_outbox, "WORKSPACE_PAGE_SIZE", seed + 1)
    rng = random.Random(seed)
    sequencer, events = Sequencer(conn), list[BusEvent]()
    for _ in range(12):
        for tenant in rng.sample([workspace_id, *neighbors], 2):
            await write(pool, tenant, rng.choice([1, 3, 40, 150]))
        events += await sequencer.next_batch(rng.choice([1, 2, 10, 60]))
    while more := await sequencer.next_batch(100):
        events += more

    assert [event.sequence for event in events] == list(range(1, len(events) + 1))
    assert by_workspace(events) == await written(conn)


async def test_watermark_catches_up_after_a_backlog(
    pool: Pool, conn: Connection, workspace_id: UUID, neighbors: list[UUID]
) -> None:
    sequencer = Sequencer(conn)
    await write(pool, workspace_id, 300)
    await write(pool, neighbors[0], 5)
    while await sequencer.next_batch(61):
        pass
    await write(pool, workspace_id, 1)
    for _ in range(3):
        await sequencer.next_batch(61)

    assert sequencer.watermark.last_id == await conn.fetchval("SELECT max(id) FROM outbox_batches")


async def test_small_batches_rotate_through_workspaces(
    pool: Pool, conn: Connection, workspace_id: UUID, neighbors: list[UUID]
) -> None:
    """Without rotation, the workspaces with the oldest events would always come first."""
    for tenant in neighbors:
        await write_singly(pool, tenant, 100)
    await write_singly(pool, workspace_id, 1)
    sequencer = Sequencer(conn)

    found = [await sequencer.next_batch(1) for _ in range(2 * (1 + len(neighbors)))]

    assert workspace_id in {event.envelope.workspace_id for events in found for event in events}


async def test_large_batch_is_not_starved_by_a_flow_of_single_events(
    pool: Pool, conn: Connection, workspace_id: UUID, neighbors: list[UUID]
) -> None:
    await write(pool, workspace_id, 100)
    sequencer, events = Sequencer(conn), list[BusEvent]()

    for _ in range(2 * (1 + len(neighbors))):
        for tenant in neighbors:
            await write_singly(pool, tenant, 10)
        events += await sequencer.next_batch(10)

    assert len(by_workspace(events)[workspace_id]) >= 100


@pytest.mark.core
async def test_workspaces_beyond_the_page_size_are_served(
    pool: Pool, conn: Connection, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bus_outbox, "WORKSPACE_PAGE_SIZE", 5)
    await write_singly(pool, workspace_id, 1_000)
    others = await add_workspaces(conn, 38)
    for tenant in others:
        await write_singly(pool, tenant, 2)
    sequencer = Sequencer(conn)

    found = by_workspace([event for _ in range(9) for event in await sequencer.next_batch(60)])

    assert {tenant: len(found[tenant]) for tenant in others} == dict.fromkeys(others, 2)


async def test_events_of_a_deleted_workspace_are_sequenced_in_order(
    pool: Pool, conn: Connection, workspace_id: UUID
) -> None:
    (gone,) = await add_workspaces(conn, 1)
    await write_singly(pool, workspace_id, 100)
    await write_singly(pool, gone, 30)
    await write_singly(pool, workspace_id, 100)
    await conn.execute("DELETE FROM workspaces WHERE id = $1", gone)
    sequencer, events = Sequencer(conn), list[BusEvent]()

    while more := await sequencer.next_batch(20):
        events += more

    assert [event.sequence for event in events] == list(range(1, len(events) + 1))
    assert by_workspace(events) == await written(conn)


async def add_workspaces(conn: Connection, count: int) -> list[UUID]:
    rows = await conn.fetch(
        "INSERT INTO workspaces (name) SELECT 'other ' || n FROM generate_series(1, $1::int) n RETURNING id",
        count,
    )
    return [row["id"] for row in rows]


async def test_sequencing_cost_does_not_grow_with_the_backlog(
    pool: Pool, conn: Connection, workspace_id: UUID, neighbors: list[UUID]
) -> None:
    touched = []
    for added in (2 * READ_LIMIT, 10 * READ_LIMIT):
        await write_singly(pool, workspace_id, added)
        await write_singly(pool, neighbors[0], 3)
        await conn.execute("ANALYZE outbox_batches")
        touched.append(await _count_buffers(conn))

    assert touched[1] <= 1.2 * touched[0]


async def test_sequencing_cost_does_not_grow_with_the_workspace_count(
    pool: Pool, conn: Connection, workspace_id: UUID
) -> None:
    await write_singly(pool, workspace_id, 2 * READ_LIMIT)
    touched = []
    for count in (1_000, 5_000):
        others = await add_workspaces(conn, count)
        await produce(pool, [created(tenant) for tenant in others])
        await conn.execute("ANALYZE outbox_batches, workspaces")
        touched.append(await _count_buffers(conn))

    assert touched[1] <= 1.2 * touched[0], touched


async def test_rows_read_from_many_backlogs_are_bounded_by_the_batch_size(
    pool: Pool, conn: Connection, workspace_id: UUID
) -> None:
    others = [workspace_id, *await add_workspaces(conn, 40)]
    for tenant in others:
        await write_singly(pool, tenant, 2 * READ_LIMIT // len(others))
    for tenant in others:
        await write_singly(pool, tenant, 200)

    (seen,) = [
        node for node in plan_nodes(await _explain_sequencing(conn)) if node.get("Subplan Name") == "CTE seen"
    ]

    assert seen["Actual Rows"] <= 2 * READ_LIMIT + len(others)


async def test_stale_statistics_do_not_cause_a_backlog_scan(
    pool: Pool, conn: Connection, workspace_id: UUID, neighbors: list[UUID]
) -> None:
    while await Sequencer(conn).next_batch(500):
        pass
    await write_singly(pool, workspace_id, 20_000)
    await conn.execute("ANALYZE outbox_batches")
    for tenant in neighbors:
        await write_singly(pool, tenant, 1)

    scans = [node for node in plan_nodes(await _explain_sequencing(conn)) if node.get("Relation Name")]

    assert sum(int(scan.get("Rows Removed by Filter", 0)) for scan in scans) == 0


Plan = dict[str, Any]


def plan_nodes(plan: Plan) -> Iterator[Plan]:
    yield plan
    for child in plan.get("Plans", []):
        yield from plan_nodes(child)


async def _count_buffers(conn: Connection) -> int:
    """Count the buffers that the sequencing statement touches."""
    plan = await _explain_sequencing(conn)
    return int(plan["Shared Hit Blocks"]) + int(plan["Shared Read Blocks"])


async def _explain_sequencing(conn: Connection) -> Plan:
    """Run the sequencing statement under EXPLAIN ANALYZE and roll it back."""
    for name in outbox.PLANNER_SETTINGS:
        await conn.execute("SELECT set_config($1, 'off', false)", name)
    transaction = conn.transaction()
    await transaction.start()
    sql = f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {bus_outbox._ASSIGN_SEQUENCES}"
    result = await conn.fetchval(
        sql, READ_LIMIT, 0, 0, bus_outbox.MIN_WORKSPACE_ID, bus_outbox.WORKSPACE_PAGE_SIZE, []
    )
    await transaction.rollback()
    plan: Plan = result[0]["Plan"]
    return plan


async def test_watermark_reaches_a_row_that_was_sequenced_ahead_of_a_backlog(
    pool: Pool, conn: Connection, neighbors: list[UUID]
) -> None:
    await write_singly(pool, neighbors[0], 20)
    await write_singly(pool, neighbors[1], 1)
    newest = await conn.fetchval("SELECT max(id) FROM outbox_batches")
    sequencer = Sequencer(conn)

    async def has_caught_up() -> bool:
        await sequencer.next_batch(8)
        return bool(sequencer.watermark.last_id == newest)

    await until(has_caught_up)  # Open transactions of other tests hold the watermark back.
