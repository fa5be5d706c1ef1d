"""Database outages, rejected results and expired leases neither lose work nor count a failure twice."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import timedelta
from urllib.parse import urlsplit

import asyncpg
import pytest
from structlog.testing import capture_logs

from runlane.db import connection, watchdog
from runlane.db.connection import Pool, open_pool
from runlane.work.kinds import AttemptLimits
from runlane.work.model import AttemptFailure, AttemptSuccess
from runlane.work.runner import lease_renewal
from runlane.work.runner.completer import BatchCompleter
from runlane.work.runner.in_flight import InFlightItem
from runlane.work.runner.lease_renewal import LeaseRenewer
from runlane_sdk.kinds import DEFAULT_LEASE
from tests.support.databases import Database
from tests.support.link import Link
from tests.support.waiting import until
from tests.support.work.work_queue_harness import QueueHarness, item
from tests.support.work.work_runner_harness import RunnerHarness

pytestmark = [pytest.mark.integration, pytest.mark.slow]

TERMINATE_CONNECTIONS = """SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity
         WHERE datname = current_database() AND application_name ^@ 'apart '"""


@pytest.fixture
async def worker_pool(database: Database) -> AsyncIterator[Pool]:
    """Yield a separate pool for a worker, with no connections open yet."""
    opened = await open_pool(database.system, size=8, name="apart", min_size=0)
    yield opened
    opened.terminate()


@asynccontextmanager
async def refuse_connections(database: Database) -> AsyncIterator[None]:
    """Make the database reject new connections for the duration of the block."""
    owner = await asyncpg.connect(database.owner)
    name = await owner.fetchval("SELECT current_database()")
    await owner.execute(f"REVOKE CONNECT ON DATABASE {name} FROM PUBLIC")
    try:
        yield
    finally:
        await owner.execute(f"GRANT CONNECT ON DATABASE {name} TO PUBLIC")
        await owner.close()


async def write(pool: Pool, items: list[InFlightItem]) -> None:
    """Write the items' results as one batch and wait until all are handled."""
    written: list[InFlightItem] = []
    completer = BatchCompleter(pool, "w1", written.append)
    for running_item in items:
        completer.put(running_item)
    async with asyncio.TaskGroup() as group:
        running = group.create_task(completer.run())
        await until(lambda: len(written) == len(items))
        running.cancel()


async def finished_items(queue: QueueHarness, count: int = 1) -> list[InFlightItem]:
    await queue.add(*(item(n) for n in range(count)))
    return [
        InFlightItem(claim, DEFAULT_LEASE, AttemptLimits(), result=AttemptSuccess(claim.ref))
        for claim in await queue.claim(count)
    ]


async def test_result_rejected_by_the_database_fails_only_its_item(work_runner: RunnerHarness) -> None:
    items = await finished_items(work_runner.queue, 4)
    ids = [running_item.claimed.ref.id for running_item in items]
    items[1].result = AttemptSuccess(items[1].claimed.ref, follow_ups=(replace(item(), payload="{"),))

    await write(work_runner.pool, items)

    assert await work_runner.queue.status(*ids) == ["done", "failed", "done", "done"]
    assert "work.unwritable" in (await work_runner.details(ids[1]))["last_error"]


async def test_unwritable_failure_is_left_to_lease_expiry(work_runner: RunnerHarness) -> None:
    items = await finished_items(work_runner.queue, 2)
    for running_item, max_attempts in zip(items, (2**40, 1), strict=True):
        running_item.result = AttemptFailure(
            running_item.claimed.ref, "it broke", is_transient=False, max_attempts=max_attempts
        )

    await write(work_runner.pool, items)

    assert await work_runner.queue.status(*(running_item.claimed.ref.id for running_item in items)) == [
        "running",
        "failed",
    ]


async def test_result_is_kept_until_the_database_is_available(
    work_runner: RunnerHarness, database: Database, worker_pool: Pool
) -> None:
    (running_item,) = await finished_items(work_runner.queue)
    written: list[InFlightItem] = []
    completer = BatchCompleter(worker_pool, "w1", written.append)

    async with asyncio.TaskGroup() as group:
        running = group.create_task(completer.run())
        async with refuse_connections(database):
            with capture_logs() as lines:
                completer.put(running_item)
                await until(lambda: any("error" in line for line in lines))
        await until(lambda: written)
        running.cancel()

    assert await work_runner.queue.status(running_item.claimed.ref.id) == ["done"]


async def test_executor_recovers_from_terminated_connections(
    work_runner: RunnerHarness, worker_pool: Pool
) -> None:
    ends, hangs = await work_runner.enqueue("block"), await work_runner.enqueue("hang")
    async with replace(work_runner, pool=worker_pool, lease=DEFAULT_LEASE).executor(total=2) as executor:
        await executor.claim("general")
        await work_runner.wait_for_log("begin", 2)

        assert await work_runner.pool.fetch(TERMINATE_CONNECTIONS)
        work_runner.gate.touch()
        await work_runner.queue.cancel(hangs)

        await work_runner.wait_for_status(ends, "done")
        await until(lambda: executor.busy == 0)
    assert await work_runner.queue.outcomes(ends) == ["done"]


async def test_lease_extension_fails_only_if_the_result_would_be_rejected(
    work_runner: RunnerHarness, database: Database, worker_pool: Pool
) -> None:
    (running_item,) = await finished_items(work_runner.queue)
    renewer = LeaseRenewer(worker_pool, [running_item], lambda _item: None, DEFAULT_LEASE)

    async with refuse_connections(database):
        assert await renewer.extend(running_item, DEFAULT_LEASE), "the database is unavailable"

    await work_runner.queue.expire_leases()
    await work_runner.queue.claim(0)
    assert await work_runner.queue.status(running_item.claimed.ref.id) == ["runnable"]
    assert await renewer.extend(running_item, DEFAULT_LEASE), "recovered but not claimed again"

    await work_runner.queue.claim_one("w2")
    assert not await renewer.extend(running_item, DEFAULT_LEASE)


async def test_lease_extension_tolerates_an_internal_driver_error(
    work_runner: RunnerHarness, database: Database
) -> None:
    async def confused(_conn: object) -> None:  # Happens while the server is closing the connection.
        raise asyncpg.InternalClientError("cannot switch to state 11; another operation (2) is in progress")

    (running_item,) = await finished_items(work_runner.queue)

    async with asyncpg.create_pool(database.system, min_size=0, setup=confused) as pool:
        assert await LeaseRenewer(pool, [running_item], lambda _item: None, DEFAULT_LEASE).extend(
            running_item, DEFAULT_LEASE
        )


async def test_item_reclaimed_by_its_own_worker_is_not_restarted(work_runner: RunnerHarness) -> None:
    item_id = await work_runner.enqueue("block")
    async with replace(work_runner, lease=DEFAULT_LEASE).executor(total=2) as executor:
        await executor.claim("general")
        await work_runner.wait_for_log("begin")

        async with executor._renewer._lock:  # Block renewals, as a network partition would.
            await work_runner.queue.expire_leases()
            assert await executor.claim("general") == 1
        assert executor.busy == 1

        work_runner.gate.touch()
        await work_runner.wait_for_status(item_id, "done")
    assert len(work_runner.log_entries("begin")) == 1
    assert await work_runner.queue.outcomes(item_id) == ["expired", "done"]


async def test_pending_result_is_written_under_the_workers_new_claim(work_runner: RunnerHarness) -> None:
    (running_item,) = await finished_items(work_runner.queue)
    await work_runner.queue.expire_leases()
    (again,) = await work_runner.queue.claim()

    assert running_item.adopt_claim(again)
    await write(work_runner.pool, [running_item])

    assert await work_runner.queue.outcomes(again.ref.id) == ["expired", "done"]


@pytest.mark.parametrize("is_transient", [True, False])
async def test_unconfirmed_failure_is_not_counted_against_the_next_attempt(
    work_runner: RunnerHarness, is_transient: bool
) -> None:
    (running_item,) = await finished_items(work_runner.queue)
    ref = running_item.claimed.ref
    running_item.result = AttemptFailure(ref, "it broke", is_transient, max_attempts=3)
    await work_runner.queue.fail(ref, transient=is_transient)
    if not is_transient:
        await work_runner.queue.retry(ref.id)
    (again,) = await work_runner.queue.claim()

    running_item.adopt_claim(again)
    await write(work_runner.pool, [running_item])

    assert await work_runner.queue.status(ref.id) == ["running"]


async def test_locked_row_does_not_block_other_results(work_runner: RunnerHarness) -> None:
    items = await finished_items(work_runner.queue, 3)
    first, locked, last = (each.claimed.id for each in items)

    async with asyncio.TaskGroup() as group, work_runner.pool.acquire() as conn, conn.transaction():
        await conn.execute("SELECT FROM work_items WHERE id = $1 FOR UPDATE", locked)
        group.create_task(write(work_runner.pool, items))
        await work_runner.wait_for_status(first, "done")
        await work_runner.wait_for_status(last, "done")

    assert await work_runner.queue.outcomes(locked) == ["done"]


async def test_renewal_gives_up_on_an_unreachable_server(
    work_runner: RunnerHarness, database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "COMMAND_TIMEOUT_S", 3600)
    monkeypatch.setattr(watchdog, "CLEANUP_TIMEOUT_S", 0.1)
    monkeypatch.setattr(lease_renewal, "MIN_TIMEOUT_S", 0.1)
    items, port = await finished_items(work_runner.queue), urlsplit(database.system).port or 0
    async with (
        Link.to("127.0.0.1", port) as link,
        await open_pool(database.system.replace(f":{port}/", f":{link.port}/"), size=1) as pool,
    ):
        renewer = LeaseRenewer(pool, items, lambda _item: None, timedelta(seconds=1))
        link.cut()

        await until(lambda: renewer.extend(items[0], DEFAULT_LEASE))

        assert pool.get_size() == 0
