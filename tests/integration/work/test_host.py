"""Handlers in real processes: their items stay theirs, however they behave, and each end is written once."""

import asyncio
import os
import signal
from dataclasses import replace
from datetime import timedelta

import pytest

from runlane.work.runner.executor import WorkExecutor
from tests.support.waiting import lives, until
from tests.support.work.work_runner_harness import WorkWorld

pytestmark = pytest.mark.integration


async def test_handler_does_its_work_and_the_item_is_done(works: WorkWorld) -> None:
    item = await works.ask("note")
    async with works.host() as host:
        assert await host.claim("general") == 1
        await works.becomes(item, "done")
        assert host.busy == 0
    assert [line.split()[0] for line in works.notes("begin")] == ["1"]
    assert await works.queue.outcomes(item) == ["done"]


async def test_lease_of_a_handler_that_blocks_its_loop_is_renewed_until_it_ends(works: WorkWorld) -> None:
    item = await works.ask("block")
    works = WorkWorld(
        works.pool, works.workspace_id, works.registry, works.folder, lease=timedelta(seconds=0.6)
    )
    async with works.host() as host:
        await host.claim("general")
        await works.noted("begin")
        claimed = await works.queue.row(item)

        async def outlived_three_leases() -> bool:
            now = await works.queue.row(item)
            return bool(now["lease_expires_at"] > claimed["lease_expires_at"] + 3 * works.lease)

        await until(outlived_three_leases)
        assert (await works.queue.row(item))["lease_token"] == claimed["lease_token"]
        assert await host.claim("general") == 0
        works.gate.touch()
        await works.becomes(item, "done")
    assert len(works.notes("begin")) == len(works.notes("end")) == 1


async def test_item_whose_process_is_killed_is_tried_again_and_fails_when_its_budget_is_spent(
    works: WorkWorld,
) -> None:
    item = await works.ask("die")
    async with works.host() as host:
        await host.claim("general")
        row = await works.becomes(item, "runnable")
        assert row["failures"] == 1
        await works.queue.make_due()
        await until(lambda: host.capacity("general"))
        assert await host.claim("general") == 1
        row = await works.becomes(item, "failed")
    assert row["reason"] == "budget"
    assert "signal 9" in (await works.details(item))["last_error"]


async def test_another_process_takes_the_place_of_one_that_was_killed(works: WorkWorld) -> None:
    async with works.host() as host:
        await works.ask("hang")
        await host.claim("general")
        (begun,) = await works.noted("begin")
        os.kill(int(begun.split()[1]), signal.SIGKILL)
        await until(lambda: host.capacity("general"))
        item = await works.ask("note")
        await host.claim("general")
        await works.becomes(item, "done")


async def test_attempt_that_takes_too_long_fails_for_good_and_its_process_is_gone(works: WorkWorld) -> None:
    item = await works.ask("hang", kind="short_deed")
    async with works.host() as host:
        await host.claim("general")
        row = await works.becomes(item, "failed")
        (begun,) = works.notes("begin")
        assert not lives(int(begun.split()[1]))
    assert row["reason"] == "timeout"
    assert "work.timed_out" in (await works.details(item))["last_error"]


async def test_cancelled_item_stops_its_handler_without_waiting_for_a_renewal(works: WorkWorld) -> None:
    item = await works.ask("hang")
    async with works.host() as host:
        await host.claim("general")
        (begun,) = await works.noted("begin")
        await works.queue.cancel(item)
        await until(lambda: host.capacity("general"))
        assert lives(int(begun.split()[1])), "it stopped when it was asked"
    assert works.notes("end") == []
    assert await works.queue.status(item) == ["cancelled"]


async def test_handler_that_does_not_stop_when_asked_is_killed(works: WorkWorld) -> None:
    item = await works.ask("block")
    async with works.host(stop_grace=timedelta(milliseconds=200)) as host:
        await host.claim("general")
        (begun,) = await works.noted("begin")
        await works.queue.cancel(item)
        await until(lambda: host.capacity("general"))
        assert not lives(int(begun.split()[1]))


async def test_transient_failure_waits_and_a_permanent_one_fails_at_once(works: WorkWorld) -> None:
    busy, wrong = await works.ask("break"), await works.ask("fall")
    async with works.host(total=2) as host:
        assert await host.claim("general") == 2
        row = await works.becomes(busy, "runnable")
        await works.becomes(wrong, "failed")
    waits: float = await works.pool.fetchval(
        """SELECT extract(epoch FROM w.run_after - a.ended_at) FROM work_items w
           JOIN work_attempts a ON a.item_id = w.id WHERE w.id = $1""",
        busy,
    )
    assert row["failures"] == 1
    assert 7.9 <= float(waits) <= 10.1  # the documented pause, up to a fifth shorter
    details = await works.details(wrong)
    assert "there is no such thing" in details["last_error"]
    assert "sample_handlers.py" in details["last_error"]
    assert details["usage"] == {"tokens": 7}


async def test_follow_ups_are_there_with_the_end_of_their_parent(works: WorkWorld) -> None:
    item = await works.ask("follow")
    async with works.host() as host:
        await host.claim("general")
        await works.becomes(item, "done")
        rows = await works.pool.fetch("SELECT * FROM work_items WHERE id <> $1 ORDER BY id", item)
        assert sorted(row["status"] for row in rows) == ["pending", "runnable"]
        for row in sorted(rows, key=lambda row: str(row["status"]), reverse=True):
            await until(lambda: host.capacity("general"))
            await host.claim("general")
            await works.becomes(row["id"], "done")
    assert (await works.details(item))["usage"] == {"tokens": 5}


async def test_follow_up_that_cannot_be_fails_its_parent_and_no_other(works: WorkWorld) -> None:
    wrong, right = await works.ask("follow_wrongly"), await works.ask("note")
    async with works.host(total=2) as host:
        await host.claim("general")
        await works.becomes(wrong, "failed")
        await works.becomes(right, "done")
    assert "work.dependency_unknown" in (await works.details(wrong))["last_error"]


async def test_progress_is_written_and_a_lease_is_extended_when_asked(works: WorkWorld) -> None:
    item = await works.ask("tell")
    async with works.host() as host:
        await host.claim("general")
        assert [line.split()[0] for line in await works.noted("held")] == ["True"]
        assert (await works.details(item))["progress"] == {"note": "half of it", "done": 1, "total": 2}
        left: float = await works.pool.fetchval(
            "SELECT extract(epoch FROM lease_expires_at - now()) FROM work_items WHERE id = $1", item
        )
        assert float(left) > 10 * works.lease.total_seconds()


async def test_progress_does_not_wait_for_the_next_renewal(works: WorkWorld) -> None:
    item = await works.ask("linger")
    async with replace(works, lease=timedelta(hours=1)).host() as host:
        await host.claim("general")
        await until(lambda: works.pool.fetchval("SELECT progress FROM work_item_details"))
    assert (await works.details(item))["progress"] == {"note": "under way"}


async def test_room_for_extraction_stays_free_and_extraction_uses_the_rest_too(works: WorkWorld) -> None:
    async with works.host(total=3, extraction=1) as host:
        for _ in range(4):
            await works.ask("hang")
        assert await host.claim("general") == 2, "the third slot is kept"
        for _ in range(2):
            await works.ask("hang", kind="read")
        assert await host.claim("extraction") == 1
        assert (host.capacity("general"), host.capacity("extraction")) == (0, 0)
    async with works.host(total=3, extraction=1, worker="w2") as host:
        await works.pool.execute(
            "UPDATE work_items SET run_after = now() + interval '1 day' WHERE kind = 'deed'"
        )
        await works.ask("hang", kind="read")
        await works.ask("hang", kind="read")
        assert await host.claim("general") == 2
        assert await host.claim("general") == 1, "what is reserved has its due"


async def test_drain_lets_handlers_end_and_gives_back_the_rest_uncharged(works: WorkWorld) -> None:
    ends, stays = await works.ask("block"), await works.ask("hang")
    async with works.host(total=2) as host:
        await host.claim("general")
        await works.noted("begin", 2)
        works.gate.touch()
        await works.becomes(ends, "done")
        await host.drain(timedelta(milliseconds=100))
        await works.ask("note")
        assert await host.claim("general") == 0
    row = await works.queue.row(stays)
    assert (row["status"], row["failures"]) == ("runnable", 0)
    assert await works.queue.outcomes(stays) == ["released"]


async def test_what_is_claimed_is_worked_on_though_whoever_asked_is_cancelled(works: WorkWorld) -> None:
    item = await works.ask("note")

    async def ask(host: WorkExecutor) -> None:
        await host.claim("general")

    async with works.host() as host:
        asking = asyncio.create_task(ask(host))
        await asyncio.sleep(0)
        asking.cancel()
        await works.becomes(item, "done")


async def test_late_end_counts_when_nobody_has_claimed_the_item_since(works: WorkWorld) -> None:
    item = await works.ask("block")
    async with works.host() as host:
        await host.claim("general")
        await works.noted("begin")
        await works.queue.let_leases_run_out()
        assert await works.queue.claim(worker="w2") == [], "that one cannot do it, and gives it back"
        assert await works.queue.status(item) == ["runnable"]
        works.gate.touch()
        await works.becomes(item, "done")
    assert await works.queue.outcomes(item) == ["late_done"]


async def test_end_of_an_attempt_is_refused_when_another_worker_has_the_item(works: WorkWorld) -> None:
    item = await works.ask("block")
    async with works.host() as slow, works.host(worker="w2") as other:
        await slow.claim("general")
        await works.noted("begin")
        await works.queue.let_leases_run_out()
        assert await other.claim("general") == 1
        await works.noted("begin", 2)
        works.gate.touch()
        await until(lambda: slow.busy == other.busy == 0)
        row = await works.becomes(item, "done")
    assert row["worker"] == "w2"
    assert await works.queue.outcomes(item) == ["expired", "done"]


async def test_processes_of_handlers_and_what_they_started_end_with_the_host(works: WorkWorld) -> None:
    await works.ask("start")
    async with works.host() as host:
        await host.claim("general")
        (child,) = await works.noted("child")
        pids = [int(part) for part in child.split()]
        assert all(map(lives, pids))
    await until(lambda: not any(map(lives, pids)))
