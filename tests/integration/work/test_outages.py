"""Database outages, rejected results and expired leases neither lose work nor count a failure twice."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace

import asyncpg
import pytest
from structlog.testing import capture_logs

from runlane.db.connection import Pool, open_pool
from runlane.work.kinds import AttemptLimits
from runlane.work.model import AttemptFailure, AttemptSuccess
from runlane.work.runner.completer import BatchCompleter
from runlane.work.runner.in_flight import InFlightItem
from runlane.work.runner.lease_renewal import LeaseRenewer
from runlane.work.states import LEASE
from tests.support.databases import Database
from tests.support.waiting import until
from tests.support.work.work_queue_harness import Queue, item
from tests.support.work.work_runner_harness import WorkWorld

pytestmark = [pytest.mark.integration, pytest.mark.slow]

CUT = """SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity
         WHERE datname = current_database() AND application_name = 'apart'"""


@pytest.fixture
async def apart(database: Database) -> AsyncIterator[Pool]:
    """Yield a separate pool for a worker, with no connections open yet."""
    opened = await open_pool(database.system, size=8, name="apart", at_once=0)
    yield opened
    opened.terminate()


@asynccontextmanager
async def shut(database: Database) -> AsyncIterator[None]:
    """Make the database reject new connections for the duration of the block."""
    owner = await asyncpg.connect(database.owner)
    name = await owner.fetchval("SELECT current_database()")
    await owner.execute(f"REVOKE CONNECT ON DATABASE {name} FROM PUBLIC")
    try:
        yield
    finally:
        await owner.execute(f"GRANT CONNECT ON DATABASE {name} TO PUBLIC")
        await owner.close()


async def write(pool: Pool, hands: list[InFlightItem]) -> None:
    """Write the items' results as one batch and wait until all are handled."""
    over: list[InFlightItem] = []
    desk = BatchCompleter(pool, "w1", over.append)
    for hand in hands:
        desk.put(hand)
    async with asyncio.TaskGroup() as group:
        running = group.create_task(desk.run())
        await until(lambda: len(over) == len(hands))
        running.cancel()


async def finished(queue: Queue, count: int = 1) -> list[InFlightItem]:
    await queue.add(*(item(n) for n in range(count)))
    return [
        InFlightItem(each, LEASE, AttemptLimits(), result=AttemptSuccess(each.ref))
        for each in await queue.claim(count)
    ]


async def test_result_rejected_by_the_database_fails_only_its_item(works: WorkWorld) -> None:
    hands = await finished(works.queue, 4)
    ids = [hand.claimed.ref.id for hand in hands]
    hands[1].result = AttemptSuccess(hands[1].claimed.ref, follow_ups=(replace(item(), payload="{"),))

    await write(works.pool, hands)

    assert await works.queue.status(*ids) == ["done", "failed", "done", "done"]
    assert "work.unwritable" in (await works.details(ids[1]))["last_error"]


async def test_unwritable_failure_is_left_to_lease_expiry(works: WorkWorld) -> None:
    hands = await finished(works.queue, 2)
    for hand, most in zip(hands, (2**40, 1), strict=True):
        hand.result = AttemptFailure(hand.claimed.ref, "it broke", is_transient=False, max_attempts=most)

    await write(works.pool, hands)

    assert await works.queue.status(*(hand.claimed.ref.id for hand in hands)) == ["running", "failed"]


async def test_result_is_kept_until_the_database_is_available(
    works: WorkWorld, database: Database, apart: Pool
) -> None:
    (hand,) = await finished(works.queue)
    over: list[InFlightItem] = []
    desk = BatchCompleter(apart, "w1", over.append)

    async with asyncio.TaskGroup() as group:
        running = group.create_task(desk.run())
        async with shut(database):
            with capture_logs() as lines:
                desk.put(hand)
                await until(lambda: any("error" in line for line in lines))
        await until(lambda: over)
        running.cancel()

    assert await works.queue.status(hand.claimed.ref.id) == ["done"]


async def test_executor_recovers_from_terminated_connections(works: WorkWorld, apart: Pool) -> None:
    ends, hangs = await works.ask("block"), await works.ask("hang")
    async with replace(works, pool=apart, lease=LEASE).host(total=2) as host:
        await host.claim("general")
        await works.noted("begin", 2)

        assert await works.pool.fetch(CUT)
        works.gate.touch()
        await works.queue.cancel(hangs)

        await works.becomes(ends, "done")
        await until(lambda: host.busy == 0)
    assert await works.queue.outcomes(ends) == ["done"]


async def test_lease_extension_fails_only_if_the_result_would_be_rejected(
    works: WorkWorld, database: Database, apart: Pool
) -> None:
    (hand,) = await finished(works.queue)
    keeper = LeaseRenewer(apart, [hand], lambda _hand: None, LEASE)

    async with shut(database):
        assert await keeper.extend(hand, LEASE), "the database is unavailable"

    await works.queue.let_leases_run_out()
    await works.queue.claim(0)
    assert await works.queue.status(hand.claimed.ref.id) == ["runnable"]
    assert await keeper.extend(hand, LEASE), "recovered but not claimed again"

    await works.queue.claim_one("w2")
    assert not await keeper.extend(hand, LEASE)


async def test_lease_extension_tolerates_an_internal_driver_error(
    works: WorkWorld, database: Database
) -> None:
    async def confused(_conn: object) -> None:  # Happens while the server is closing the connection.
        raise asyncpg.InternalClientError("cannot switch to state 11; another operation (2) is in progress")

    (hand,) = await finished(works.queue)

    async with asyncpg.create_pool(database.system, min_size=0, setup=confused) as pool:
        assert await LeaseRenewer(pool, [hand], lambda _hand: None, LEASE).extend(hand, LEASE)


async def test_item_reclaimed_by_its_own_worker_is_not_restarted(works: WorkWorld) -> None:
    asked = await works.ask("block")
    async with replace(works, lease=LEASE).host(total=2) as host:
        await host.claim("general")
        await works.noted("begin")

        async with host._renewer._lock:  # Block renewals, as a network partition would.
            await works.queue.let_leases_run_out()
            assert await host.claim("general") == 1
        assert host.busy == 1

        works.gate.touch()
        await works.becomes(asked, "done")
    assert len(works.notes("begin")) == 1
    assert await works.queue.outcomes(asked) == ["expired", "done"]


async def test_pending_result_is_written_under_the_workers_new_claim(works: WorkWorld) -> None:
    (hand,) = await finished(works.queue)
    await works.queue.let_leases_run_out()
    (again,) = await works.queue.claim()

    assert hand.adopt_claim(again)
    await write(works.pool, [hand])

    assert await works.queue.outcomes(again.ref.id) == ["expired", "done"]


@pytest.mark.parametrize("is_transient", [True, False])
async def test_unconfirmed_failure_is_not_counted_against_the_next_attempt(
    works: WorkWorld, is_transient: bool
) -> None:
    (hand,) = await finished(works.queue)
    held = hand.claimed.ref
    hand.result = AttemptFailure(held, "it broke", is_transient, max_attempts=3)
    await works.queue.fail(held, transient=is_transient)
    if not is_transient:
        await works.queue.retry(held.id)
    (again,) = await works.queue.claim()

    hand.adopt_claim(again)
    await write(works.pool, [hand])

    assert await works.queue.status(held.id) == ["running"]
