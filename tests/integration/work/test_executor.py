"""The executor with real handler processes: leases, failures, cancellation and draining."""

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


async def test_successful_handler_completes_its_item(works: WorkWorld) -> None:
    item = await works.ask("succeed")
    async with works.host() as host:
        assert await host.claim("general") == 1
        await works.becomes(item, "done")
        assert host.busy == 0
    assert [line.split()[0] for line in works.notes("begin")] == ["1"]
    assert await works.queue.outcomes(item) == ["done"]


async def test_lease_is_renewed_while_a_handler_blocks_its_loop(works: WorkWorld) -> None:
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


async def test_crashing_item_is_retried_until_its_attempts_are_used_up(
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


async def test_killed_process_is_replaced(works: WorkWorld) -> None:
    async with works.host() as host:
        await works.ask("hang")
        await host.claim("general")
        (begun,) = await works.noted("begin")
        os.kill(int(begun.split()[1]), signal.SIGKILL)
        await until(lambda: host.capacity("general"))
        item = await works.ask("succeed")
        await host.claim("general")
        await works.becomes(item, "done")


async def test_timeout_fails_the_item_and_kills_its_process(works: WorkWorld) -> None:
    item = await works.ask("hang", kind="short_script")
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
        assert lives(int(begun.split()[1])), "a cooperative handler must not be killed"
    assert works.notes("end") == []
    assert await works.queue.status(item) == ["cancelled"]


async def test_handler_that_ignores_a_stop_request_is_killed(works: WorkWorld) -> None:
    item = await works.ask("block")
    async with works.host(stop_grace=timedelta(milliseconds=200)) as host:
        await host.claim("general")
        (begun,) = await works.noted("begin")
        await works.queue.cancel(item)
        await until(lambda: host.capacity("general"))
        assert not lives(int(begun.split()[1]))


async def test_only_a_transient_failure_is_retried_with_backoff(works: WorkWorld) -> None:
    busy, wrong = await works.ask("fail_transiently"), await works.ask("fail_permanently")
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
    assert 7.9 <= float(waits) <= 10.1  # 10 s, minus up to 20% jitter
    details = await works.details(wrong)
    assert "there is no such thing" in details["last_error"]
    assert "sample_handlers.py" in details["last_error"]
    assert details["usage"] == {"tokens": 7}


async def test_follow_ups_are_enqueued_when_their_parent_completes(works: WorkWorld) -> None:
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


async def test_invalid_follow_up_fails_only_its_parent(works: WorkWorld) -> None:
    wrong, right = await works.ask("invalid_follow_up"), await works.ask("succeed")
    async with works.host(total=2) as host:
        await host.claim("general")
        await works.becomes(wrong, "failed")
        await works.becomes(right, "done")
    assert "work.dependency_unknown" in (await works.details(wrong))["last_error"]


async def test_handler_can_report_progress_and_extend_its_lease(works: WorkWorld) -> None:
    item = await works.ask("extend")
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


async def test_extraction_has_reserved_slots_and_may_use_the_others(works: WorkWorld) -> None:
    async with works.host(total=3, extraction=1) as host:
        for _ in range(4):
            await works.ask("hang")
        assert await host.claim("general") == 2, "the third slot is reserved"
        for _ in range(2):
            await works.ask("hang", kind="read")
        assert await host.claim("extraction") == 1
        assert (host.capacity("general"), host.capacity("extraction")) == (0, 0)
    async with works.host(total=3, extraction=1, worker="w2") as host:
        await works.pool.execute(
            "UPDATE work_items SET run_after = now() + interval '1 day' WHERE kind = 'script'"
        )
        await works.ask("hang", kind="read")
        await works.ask("hang", kind="read")
        assert await host.claim("general") == 2
        assert await host.claim("general") == 1, "running extraction items count toward the reservation"


async def test_drain_releases_unfinished_items_without_counting_a_failure(works: WorkWorld) -> None:
    ends, stays = await works.ask("block"), await works.ask("hang")
    async with works.host(total=2) as host:
        await host.claim("general")
        await works.noted("begin", 2)
        works.gate.touch()
        await works.becomes(ends, "done")
        await host.drain(timedelta(milliseconds=100))
        await works.ask("succeed")
        assert await host.claim("general") == 0
    row = await works.queue.row(stays)
    assert (row["status"], row["failures"]) == ("runnable", 0)
    assert await works.queue.outcomes(stays) == ["released"]


async def test_claimed_item_runs_even_if_the_caller_is_cancelled(works: WorkWorld) -> None:
    item = await works.ask("succeed")

    async def ask(host: WorkExecutor) -> None:
        await host.claim("general")

    async with works.host() as host:
        asking = asyncio.create_task(ask(host))
        await asyncio.sleep(0)
        asking.cancel()
        await works.becomes(item, "done")


async def test_late_result_is_accepted_if_the_item_was_not_claimed_again(works: WorkWorld) -> None:
    item = await works.ask("block")
    async with works.host() as host:
        await host.claim("general")
        await works.noted("begin")
        await works.queue.let_leases_run_out()
        assert await works.queue.claim(worker="w2") == [], "w2 recovers the lease but lacks the kind"
        assert await works.queue.status(item) == ["runnable"]
        works.gate.touch()
        await works.becomes(item, "done")
    assert await works.queue.outcomes(item) == ["late_done"]


async def test_late_result_is_rejected_after_another_worker_claims_the_item(works: WorkWorld) -> None:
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


async def test_closing_the_executor_kills_handlers_and_their_children(works: WorkWorld) -> None:
    await works.ask("start")
    async with works.host() as host:
        await host.claim("general")
        (child,) = await works.noted("child")
        pids = [int(part) for part in child.split()]
        assert all(map(lives, pids))
    await until(lambda: not any(map(lives, pids)))
