"""Recovery of a dead worker's items before their leases expire."""

from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from runlane.work.runner import outages
from runlane.work.runner.liveness import hold_lock, recover_dead_workers
from tests.support.waiting import until
from tests.support.work.work_queue_harness import claimed_ids, item
from tests.support.work.work_runner_harness import RunnerHarness

pytestmark = pytest.mark.integration


async def test_only_items_of_the_dead_worker_are_recovered(
    work_runner: RunnerHarness, tmp_path: Path
) -> None:
    queue, folder = work_runner.queue, tmp_path / "locks"
    items = {}
    for worker in ("dead", "alive", "remote"):
        (items[worker],) = await queue.add(item())
        await queue.claim(worker=worker)

    with hold_lock(folder, "alive"):
        with hold_lock(folder, "dead"):
            pass
        await recover_dead_workers(work_runner.pool, folder)

    assert claimed_ids(await queue.claim(worker="next")) == [items["dead"]]
    assert await queue.outcomes(items["dead"]) == ["expired", None]
    assert (await queue.row(items["dead"]))["failures"] == 0
    assert [path.name for path in folder.iterdir()] == ["alive.lock"]


async def test_item_is_not_recovered_while_its_handler_outlives_the_worker(
    work_runner: RunnerHarness, tmp_path: Path
) -> None:
    queue, folder = work_runner.queue, tmp_path / "locks"
    item_id = await work_runner.enqueue("hang")

    async def recover() -> list[str | None]:
        await recover_dead_workers(work_runner.pool, folder)
        await queue.claim()
        return await queue.outcomes(item_id)

    with ExitStack() as worker_lock:
        lock_fd = worker_lock.enter_context(hold_lock(folder, "w1"))
        async with work_runner.executor(lock_fd=lock_fd) as executor:
            await executor.claim("general")
            await work_runner.wait_for_log("begin")
            worker_lock.close()
            assert await recover() == [None]

    assert await recover() == ["expired"]


async def test_new_worker_takes_over_only_from_a_worker_that_is_proven_dead(
    work_runner: RunnerHarness, tmp_path: Path
) -> None:
    queue = work_runner.queue
    folder = tmp_path / "locks"
    items = {}
    for worker in ("dead", "remote"):
        (items[worker],) = await queue.add(item())
        await queue.claim(worker=worker)
    await queue.expire_leases()
    with hold_lock(folder, "dead"):
        pass

    async with work_runner.executor(worker="new", waits_before_recovery=True) as executor:
        await recover_dead_workers(work_runner.pool, folder)
        await executor.claim("general")

    assert (await queue.outcomes(items["dead"]))[0] == "expired"
    assert await queue.outcomes(items["remote"]) == [None]


async def test_new_worker_takes_over_after_the_others_had_time_to_reconnect(
    work_runner: RunnerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outages, "RECONNECT_TIME", timedelta(seconds=0.2))
    (item_id,) = await work_runner.queue.add(item())
    await work_runner.queue.claim(worker="remote")
    await work_runner.queue.expire_leases()

    async with work_runner.executor(worker="new", waits_before_recovery=True) as executor:

        async def is_recovered() -> bool:
            await executor.claim("general")
            return (await work_runner.queue.outcomes(item_id))[0] == "expired"

        assert not await is_recovered()
        await until(is_recovered)


def test_unusable_state_directory_is_reported_but_not_fatal(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with capture_logs() as lines, hold_lock(tmp_path / "file" / "locks", "w1") as lock_fd:
        assert lock_fd is None
    assert [line["event"] for line in lines] == ["work_lock_unavailable"]
