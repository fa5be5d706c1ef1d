"""A database that is away, refuses an end, or has taken an item back: no work is lost, none charged twice."""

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
    """The pool of a worker, without a connection so far."""
    opened = await open_pool(database.system, size=8, name="apart", at_once=0)
    yield opened
    opened.terminate()


@asynccontextmanager
async def shut(database: Database) -> AsyncIterator[None]:
    """The database takes no new connection, as during maintenance."""
    owner = await asyncpg.connect(database.owner)
    name = await owner.fetchval("SELECT current_database()")
    await owner.execute(f"REVOKE CONNECT ON DATABASE {name} FROM PUBLIC")
    try:
        yield
    finally:
        await owner.execute(f"GRANT CONNECT ON DATABASE {name} TO PUBLIC")
        await owner.close()


async def write(pool: Pool, hands: list[InFlightItem]) -> None:
    """Gives a desk all of these ends at once, and waits until it is through with them."""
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


async def test_end_that_the_database_refuses_fails_its_item_and_holds_up_no_other(works: WorkWorld) -> None:
    hands = await finished(works.queue, 4)
    ids = [hand.claimed.ref.id for hand in hands]
    hands[1].result = AttemptSuccess(hands[1].claimed.ref, follow_ups=(replace(item(), payload="{"),))

    await write(works.pool, hands)

    assert await works.queue.status(*ids) == ["done", "failed", "done", "done"]
    assert "work.unwritable" in (await works.details(ids[1]))["last_error"]


async def test_failure_that_cannot_be_written_is_left_to_its_lease(works: WorkWorld) -> None:
    hands = await finished(works.queue, 2)
    for hand, most in zip(hands, (2**40, 1), strict=True):
        hand.result = AttemptFailure(hand.claimed.ref, "it broke", is_transient=False, max_attempts=most)

    await write(works.pool, hands)

    assert await works.queue.status(*(hand.claimed.ref.id for hand in hands)) == ["running", "failed"]


async def test_end_is_not_thrown_away_while_connections_are_refused(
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


async def test_host_whose_connections_are_cut_writes_ends_and_hears_of_cancels(
    works: WorkWorld, apart: Pool
) -> None:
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


async def test_handler_is_not_told_to_give_up_an_item_whose_end_would_count(
    works: WorkWorld, database: Database, apart: Pool
) -> None:
    (hand,) = await finished(works.queue)
    keeper = LeaseRenewer(apart, [hand], lambda _hand: None, LEASE)

    async with shut(database):
        assert await keeper.extend(hand, LEASE), "the database is away"

    await works.queue.let_leases_run_out()
    await works.queue.claim(0)
    assert await works.queue.status(hand.claimed.ref.id) == ["runnable"]
    assert await keeper.extend(hand, LEASE), "taken back, and nobody has it"

    await works.queue.claim_one("w2")
    assert not await keeper.extend(hand, LEASE)


async def test_handler_is_answered_though_a_cut_confuses_the_driver(
    works: WorkWorld, database: Database
) -> None:
    async def confused(_conn: object) -> None:  # as between the server's last word and its closing
        raise asyncpg.InternalClientError("cannot switch to state 11; another operation (2) is in progress")

    (hand,) = await finished(works.queue)

    async with asyncpg.create_pool(database.system, min_size=0, setup=confused) as pool:
        assert await LeaseRenewer(pool, [hand], lambda _hand: None, LEASE).extend(hand, LEASE)


async def test_item_that_its_own_worker_claims_anew_is_not_begun_again(works: WorkWorld) -> None:
    asked = await works.ask("block")
    async with replace(works, lease=LEASE).host(total=2) as host:
        await host.claim("general")
        await works.noted("begin")

        async with host._renewer._lock:  # no renewal gets through, as when it is cut off
            await works.queue.let_leases_run_out()
            assert await host.claim("general") == 1
        assert host.busy == 1

        works.gate.touch()
        await works.becomes(asked, "done")
    assert len(works.notes("begin")) == 1
    assert await works.queue.outcomes(asked) == ["expired", "done"]


async def test_end_that_waits_is_written_under_the_new_claim_of_its_worker(works: WorkWorld) -> None:
    (hand,) = await finished(works.queue)
    await works.queue.let_leases_run_out()
    (again,) = await works.queue.claim()

    assert hand.adopt_claim(again)
    await write(works.pool, [hand])

    assert await works.queue.outcomes(again.ref.id) == ["expired", "done"]


@pytest.mark.parametrize("is_transient", [True, False])
async def test_failure_whose_answer_was_lost_is_not_charged_to_the_next_attempt(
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
