"""A worker whose link to the database falls silent, while the database and the other workers go on."""

from collections.abc import AsyncIterator
from dataclasses import replace
from datetime import timedelta
from typing import Any
from urllib.parse import urlsplit

import pytest

from runlane.db.connection import open_pool
from runlane.work.runner import executor as executor_module
from runlane_sdk import Limit
from runlane_sdk.kinds import KindSpec
from tests.support.databases import Database
from tests.support.link import Link
from tests.support.waiting import is_process_alive, until
from tests.support.work.work_queue_harness import item as build_item
from tests.support.work.work_runner_harness import RunnerHarness

pytestmark = pytest.mark.integration

STOP_GRACE = timedelta(seconds=0.1)


@pytest.fixture
async def link(database: Database) -> AsyncIterator[Link]:
    async with Link.to("127.0.0.1", urlsplit(database.system).port or 0) as opened:
        yield opened


@pytest.fixture
async def remote(
    work_runner: RunnerHarness, database: Database, link: Link, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[RunnerHarness]:
    """A runner behind `link`, which must stop exclusive attempts a second after their last renewal."""
    monkeypatch.setattr(executor_module, "GRACE", executor_module.KILL_MARGIN + 5 * STOP_GRACE)
    url = database.system.replace(f":{urlsplit(database.system).port}/", f":{link.port}/")
    async with await open_pool(url, size=4, name="remote") as pool:
        yield replace(work_runner, pool=pool, lease=timedelta(seconds=0.6))
        link.restore()


def limit(runner: RunnerHarness, **options: Any) -> RunnerHarness:
    """Give the task `script` these options. The task `read` stays plain."""
    specs = [each if isinstance(each, KindSpec) else each.spec for each in runner.program.kinds]
    kinds = tuple(each.model_copy(update=options) if each.name == "script" else each for each in specs)
    return replace(runner, program=replace(runner.program, kinds=kinds))


def list_pids(runner: RunnerHarness) -> list[int]:
    return [int(line.split()[1]) for line in runner.log_entries("begin")]


@pytest.mark.parametrize(
    ("options", "provenance"),
    [
        ({"concurrency": 1}, {}),
        ({"limits": (Limit(name="bank", concurrency=2),)}, {}),
        ({}, {"is_compensable": True}),
        ({}, {"is_limited": True}),
    ],
)
async def test_exclusive_attempt_is_killed_and_a_plain_one_keeps_its_result(
    work_runner: RunnerHarness, remote: RunnerHarness, link: Link, options: Any, provenance: Any
) -> None:
    async with limit(remote, **options).executor(total=2, stop_grace=STOP_GRACE) as executor:
        await work_runner.enqueue("block", provenance=provenance)
        await executor.claim("general")
        await work_runner.wait_for_log("begin")
        plain = await work_runner.enqueue("block", "read")
        await executor.claim("general")
        await work_runner.wait_for_log("begin", 2)
        exclusive_pid, plain_pid = list_pids(work_runner)

        link.cut()
        await until(lambda: not is_process_alive(exclusive_pid))
        assert is_process_alive(plain_pid)
        work_runner.gate.touch()
        await work_runner.wait_for_log("end")
        link.restore()

        assert (await work_runner.wait_for_status(plain, "done"))["attempt"] == 1
    assert work_runner.log_entries("end") == [f"1 {plain_pid}"]


async def test_exclusive_attempt_runs_for_as_long_as_its_lease_is_renewed(
    work_runner: RunnerHarness, remote: RunnerHarness
) -> None:
    item = await work_runner.enqueue("block")
    async with limit(replace(remote, lease=timedelta(seconds=1.5)), concurrency=1).executor(
        stop_grace=STOP_GRACE
    ) as executor:
        await executor.claim("general")
        first = (await work_runner.queue.row(item))["lease_expires_at"]

        async def has_outlived_its_first_lease() -> bool:
            return bool(
                (await work_runner.queue.row(item))["lease_expires_at"] > first + timedelta(seconds=2.5)
            )

        await until(has_outlived_its_first_lease)
        work_runner.gate.touch()
        assert (await work_runner.wait_for_status(item, "done"))["attempt"] == 1


async def test_success_after_a_takeover_is_noted_and_discarded(work_runner: RunnerHarness) -> None:
    (item,) = await work_runner.queue.add(build_item())
    (late,) = await work_runner.queue.claim()
    await work_runner.queue.expire_leases()
    (current,) = await work_runner.queue.claim(worker="w2")

    await work_runner.queue.complete(late.ref, result="late")
    await work_runner.queue.complete(current.ref, result="current")
    await work_runner.queue.complete(current.ref, result="current")

    noted = "SELECT array_agg(succeeded_late_at IS NOT NULL ORDER BY attempt) FROM work_attempts"
    assert await work_runner.pool.fetchval(noted) == [True, False]
    assert (await work_runner.details(item))["result"] == "current"


@pytest.mark.parametrize("script", ["block", "hang"])
async def test_cancelled_attempt_keeps_its_place_until_its_worker_has_stopped_it(
    work_runner: RunnerHarness, remote: RunnerHarness, link: Link, script: str
) -> None:
    patient = limit(replace(remote, lease=timedelta(hours=1)), concurrency=1)
    async with (
        patient.executor(stop_grace=STOP_GRACE) as first,
        limit(work_runner, concurrency=1).executor() as second,
    ):
        cancelled = await work_runner.enqueue(script)
        await first.claim("general")
        await work_runner.wait_for_log("begin")
        following = await work_runner.enqueue("block")
        link.cut()

        await work_runner.queue.cancel(cancelled)

        await second.claim("general")
        assert (await work_runner.queue.row(following))["attempt"] == 0
        link.restore()

        async def is_claimed() -> bool:
            await second.claim("general")
            return bool((await work_runner.queue.row(following))["attempt"])

        await until(is_claimed)
        work_runner.gate.touch()
        await work_runner.wait_for_status(following, "done")
