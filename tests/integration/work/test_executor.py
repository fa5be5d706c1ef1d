"""The executor with real handler processes: leases, failures, cancellation and draining."""

import asyncio
import os
import signal
from dataclasses import replace
from datetime import timedelta

import pytest

from tests.support.waiting import is_process_alive, until
from tests.support.work import hanging_tasks
from tests.support.work.single_claims import SteppedExecutor
from tests.support.work.work_runner_harness import RunnerHarness, program_of

pytestmark = [pytest.mark.integration, pytest.mark.slow]


async def test_successful_handler_completes_its_item(work_runner: RunnerHarness) -> None:
    item = await work_runner.enqueue("succeed")
    async with work_runner.executor() as executor:
        assert await executor.claim("general") == 1
        await work_runner.wait_for_status(item, "done")
        assert executor.busy == 0
    assert [line.split()[0] for line in work_runner.log_entries("begin")] == ["1"]
    assert await work_runner.queue.outcomes(item) == ["done"]


async def test_lease_is_renewed_while_a_handler_blocks_its_loop(work_runner: RunnerHarness) -> None:
    item = await work_runner.enqueue("block")
    work_runner = RunnerHarness(
        work_runner.pool,
        work_runner.workspace_id,
        work_runner.program,
        work_runner.folder,
        lease=timedelta(seconds=0.6),
    )
    async with work_runner.executor() as executor:
        await executor.claim("general")
        await work_runner.wait_for_log("begin")
        claimed = await work_runner.queue.row(item)

        async def outlived_three_leases() -> bool:
            now = await work_runner.queue.row(item)
            return bool(now["lease_expires_at"] > claimed["lease_expires_at"] + 3 * work_runner.lease)

        await until(outlived_three_leases)
        assert (await work_runner.queue.row(item))["lease_token"] == claimed["lease_token"]
        assert await executor.claim("general") == 0
        work_runner.gate.touch()
        await work_runner.wait_for_status(item, "done")
    assert len(work_runner.log_entries("begin")) == len(work_runner.log_entries("end")) == 1


async def test_crashing_item_is_retried_until_its_attempts_are_used_up(
    work_runner: RunnerHarness,
) -> None:
    item = await work_runner.enqueue("die")
    async with work_runner.executor() as executor:
        await executor.claim("general")
        row = await work_runner.wait_for_status(item, "runnable")
        assert row["failures"] == 1
        await work_runner.queue.make_due()
        await until(lambda: executor.capacity("general"))
        assert await executor.claim("general") == 1
        row = await work_runner.wait_for_status(item, "failed")
    assert row["reason"] == "budget"
    assert "signal 9: Killed" in (await work_runner.details(item))["last_error"]


async def test_killed_process_is_replaced(work_runner: RunnerHarness) -> None:
    async with work_runner.executor() as executor:
        await work_runner.enqueue("hang")
        await executor.claim("general")
        (entry,) = await work_runner.wait_for_log("begin")
        os.kill(int(entry.split()[1]), signal.SIGKILL)
        await until(lambda: executor.capacity("general"))
        item = await work_runner.enqueue("succeed")
        await executor.claim("general")
        await work_runner.wait_for_status(item, "done")


async def test_timeout_fails_the_item_and_kills_its_process(work_runner: RunnerHarness) -> None:
    item = await work_runner.enqueue("hang", kind="short_script")
    async with work_runner.executor() as executor:
        await executor.claim("general")
        row = await work_runner.wait_for_status(item, "failed")
        (entry,) = work_runner.log_entries("begin")
        assert not is_process_alive(int(entry.split()[1]))
    assert row["reason"] == "timeout"
    assert "work.timed_out" in (await work_runner.details(item))["last_error"]


async def test_timeout_is_retried_only_if_the_task_names_it(work_runner: RunnerHarness) -> None:
    runner = replace(work_runner, program=program_of(hanging_tasks))
    retried = await runner.enqueue("hang", kind="retried")
    by_default = await runner.enqueue("hang", kind="by_default")
    async with runner.executor(total=2) as executor:
        await executor.claim("general")
        await runner.wait_for_status(by_default, "failed")
        await runner.wait_for_status(retried, "runnable")
        await runner.queue.make_due()
        await until(lambda: executor.claim("general"))
        await runner.wait_for_status(retried, "failed")

    assert await runner.queue.outcomes(by_default) == ["failed"]
    assert await runner.queue.outcomes(retried) == ["retried", "failed"]
    assert "work.timed_out" in (await runner.details(retried))["last_error"]


async def test_cancelled_item_stops_its_handler_without_waiting_for_a_renewal(
    work_runner: RunnerHarness,
) -> None:
    item = await work_runner.enqueue("hang")
    async with work_runner.executor() as executor:
        await executor.claim("general")
        (entry,) = await work_runner.wait_for_log("begin")
        await work_runner.queue.cancel(item)
        await until(lambda: executor.capacity("general"))
        assert is_process_alive(int(entry.split()[1])), "a cooperative handler must not be killed"
    assert work_runner.log_entries("end") == []
    assert await work_runner.queue.status(item) == ["cancelled"]


async def test_handler_that_ignores_a_stop_request_is_killed(work_runner: RunnerHarness) -> None:
    item = await work_runner.enqueue("block")
    async with work_runner.executor(stop_grace=timedelta(milliseconds=200)) as executor:
        await executor.claim("general")
        (entry,) = await work_runner.wait_for_log("begin")
        await work_runner.queue.cancel(item)
        await until(lambda: executor.capacity("general"))
        assert not is_process_alive(int(entry.split()[1]))


async def test_only_a_transient_failure_is_retried_with_backoff(work_runner: RunnerHarness) -> None:
    busy, wrong = await work_runner.enqueue("fail_transiently"), await work_runner.enqueue("fail_permanently")
    async with work_runner.executor(total=2) as executor:
        assert await executor.claim("general") == 2
        row = await work_runner.wait_for_status(busy, "runnable")
        await work_runner.wait_for_status(wrong, "failed")
    waits: float = await work_runner.pool.fetchval(
        """SELECT extract(epoch FROM w.run_after - a.ended_at) FROM work_items w
           JOIN work_attempts a ON a.item_id = w.id WHERE w.id = $1""",
        busy,
    )
    assert row["failures"] == 1
    assert 7.9 <= float(waits) <= 10.1  # 10 s, minus up to 20% jitter
    details = await work_runner.details(wrong)
    assert "there is no such thing" in details["last_error"]
    assert "sample_handlers.py" in details["last_error"]
    assert details["usage"] == {"tokens": 7}
    event = await work_runner.pool.fetchval("SELECT data FROM outbox WHERE type = 'work_item.failed'")
    assert (event["error_type"], event["error_code"]) == ("PermanentError", "script.unknown")
    assert "there is no such thing" not in str(event)


async def test_follow_ups_are_enqueued_when_their_parent_completes(work_runner: RunnerHarness) -> None:
    item = await work_runner.enqueue("follow")
    async with work_runner.executor() as executor:
        await executor.claim("general")
        await work_runner.wait_for_status(item, "done")
        rows = await work_runner.pool.fetch("SELECT * FROM work_items WHERE id <> $1 ORDER BY id", item)
        assert sorted(row["status"] for row in rows) == ["pending", "runnable"]
        for row in sorted(rows, key=lambda row: str(row["status"]), reverse=True):
            await until(lambda: executor.capacity("general"))
            await executor.claim("general")
            await work_runner.wait_for_status(row["id"], "done")
    assert (await work_runner.details(item))["usage"] == {"tokens": 5}


async def test_invalid_follow_up_fails_only_its_parent(work_runner: RunnerHarness) -> None:
    wrong, right = await work_runner.enqueue("invalid_follow_up"), await work_runner.enqueue("succeed")
    async with work_runner.executor(total=2) as executor:
        await executor.claim("general")
        await work_runner.wait_for_status(wrong, "failed")
        await work_runner.wait_for_status(right, "done")
    assert "work.dependency_unknown" in (await work_runner.details(wrong))["last_error"]


async def test_handler_can_report_progress_and_extend_its_lease(work_runner: RunnerHarness) -> None:
    item = await work_runner.enqueue("extend")
    async with work_runner.executor() as executor:
        await executor.claim("general")
        assert [line.split()[0] for line in await work_runner.wait_for_log("held")] == ["True"]
        assert (await work_runner.details(item))["progress"] == {"note": "half of it", "done": 1, "total": 2}
        left: float = await work_runner.pool.fetchval(
            "SELECT extract(epoch FROM lease_expires_at - now()) FROM work_items WHERE id = $1", item
        )
        assert float(left) > 10 * work_runner.lease.total_seconds()


async def test_progress_does_not_wait_for_the_next_renewal(work_runner: RunnerHarness) -> None:
    item = await work_runner.enqueue("linger")
    async with replace(work_runner, lease=timedelta(hours=1)).executor() as executor:
        await executor.claim("general")
        await until(lambda: work_runner.pool.fetchval("SELECT progress FROM work_item_details"))
    assert (await work_runner.details(item))["progress"] == {"note": "under way"}


async def test_extraction_has_reserved_slots_and_may_use_the_others(work_runner: RunnerHarness) -> None:
    async with work_runner.executor(total=3, extraction=1) as executor:
        for _ in range(4):
            await work_runner.enqueue("hang")
        assert await executor.claim("general") == 2, "the third slot is reserved"
        for _ in range(2):
            await work_runner.enqueue("hang", kind="read")
        assert await executor.claim("extraction") == 1
        assert (executor.capacity("general"), executor.capacity("extraction")) == (0, 0)
    async with work_runner.executor(total=3, extraction=1, worker="w2") as executor:
        await work_runner.pool.execute(
            "UPDATE work_items SET run_after = now() + interval '1 day' WHERE kind = 'script'"
        )
        await work_runner.enqueue("hang", kind="read")
        await work_runner.enqueue("hang", kind="read")
        assert await executor.claim("general") == 2
        assert await executor.claim("general") == 1, "running extraction items count toward the reservation"


async def test_drain_releases_unfinished_items_without_counting_a_failure(work_runner: RunnerHarness) -> None:
    ends, stays = await work_runner.enqueue("block"), await work_runner.enqueue("hang")
    async with work_runner.executor(total=2) as executor:
        await executor.claim("general")
        await work_runner.wait_for_log("begin", 2)
        work_runner.gate.touch()
        await work_runner.wait_for_status(ends, "done")
        await executor.drain(timedelta(milliseconds=100))
        await work_runner.enqueue("succeed")
        assert await executor.claim("general") == 0
    row = await work_runner.queue.row(stays)
    assert (row["status"], row["failures"]) == ("runnable", 0)
    assert await work_runner.queue.outcomes(stays) == ["released"]


async def test_claimed_item_runs_even_if_the_caller_is_cancelled(work_runner: RunnerHarness) -> None:
    item = await work_runner.enqueue("succeed")

    async def claim(executor: SteppedExecutor) -> None:
        await executor.claim("general")

    async with work_runner.executor() as executor:
        claiming = asyncio.create_task(claim(executor))
        await asyncio.sleep(0)
        claiming.cancel()
        await work_runner.wait_for_status(item, "done")


async def test_late_result_is_accepted_if_the_item_was_not_claimed_again(work_runner: RunnerHarness) -> None:
    item = await work_runner.enqueue("block")
    async with work_runner.executor() as executor:
        await executor.claim("general")
        await work_runner.wait_for_log("begin")
        await work_runner.queue.expire_leases()
        assert await work_runner.queue.claim(worker="w2") == [], "w2 recovers the lease but lacks the kind"
        assert await work_runner.queue.status(item) == ["runnable"]
        work_runner.gate.touch()
        await work_runner.wait_for_status(item, "done")
    assert await work_runner.queue.outcomes(item) == ["late_done"]


async def test_late_result_is_rejected_after_another_worker_claims_the_item(
    work_runner: RunnerHarness,
) -> None:
    item = await work_runner.enqueue("block")
    async with work_runner.executor() as slow, work_runner.executor(worker="w2") as other:
        await slow.claim("general")
        await work_runner.wait_for_log("begin")
        await work_runner.queue.expire_leases()
        assert await other.claim("general") == 1
        await work_runner.wait_for_log("begin", 2)
        work_runner.gate.touch()
        await until(lambda: slow.busy == other.busy == 0)
        row = await work_runner.wait_for_status(item, "done")
    assert row["worker"] == "w2"
    assert await work_runner.queue.outcomes(item) == ["expired", "done"]


async def test_closing_the_executor_kills_handlers_and_their_children(work_runner: RunnerHarness) -> None:
    await work_runner.enqueue("start")
    async with work_runner.executor() as executor:
        await executor.claim("general")
        (child,) = await work_runner.wait_for_log("child")
        pids = [int(part) for part in child.split()]
        assert all(map(is_process_alive, pids))
    await until(lambda: not any(map(is_process_alive, pids)))


@pytest.mark.parametrize("lock", ["work_items WHERE id", "work_item_details WHERE item_id"])
async def test_locked_row_does_not_block_other_renewals_cancels_or_releases(
    work_runner: RunnerHarness, lock: str
) -> None:
    cancelled, locked, renewed = [await work_runner.enqueue("linger") for _ in range(3)]
    queue = work_runner.queue
    async with replace(work_runner, lease=timedelta(seconds=1)).executor(total=3) as executor:
        await executor.claim("general")
        async with work_runner.pool.acquire() as conn, conn.transaction():
            await conn.execute(f"SELECT FROM {lock} = $1 FOR UPDATE", locked)
            await work_runner.wait_for_log("begin", 3)
            before = (await queue.row(renewed))["lease_expires_at"]
            is_renewed = "SELECT lease_expires_at - interval '1 s' > $2 FROM work_items WHERE id = $1"
            await until(lambda: work_runner.pool.fetchval(is_renewed, renewed, before))
            await queue.cancel(cancelled)
            await until(lambda: executor.busy == 2)
            await executor.drain(timedelta(0))
    assert await queue.outcomes(renewed) == ["released"]
