"""A misbehaving or killed handler process affects only its own item."""

import gc
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from uuid import UUID

import pytest
from structlog.testing import capture_logs

from runlane.core.errors import Unavailable
from runlane.db.connection import Pool
from tests.support.waiting import lives, until
from tests.support.work.faulty_handlers import GARBAGE
from tests.support.work.work_runner_harness import MODULE, WorkWorld, installed_kinds

pytestmark = [pytest.mark.integration, pytest.mark.slow]


@pytest.fixture
def works(pool: Pool, workspace_id: UUID, tmp_path: Path) -> Iterator[WorkWorld]:
    with installed_kinds(tmp_path, MODULE.with_name("faulty_handlers.py")) as registry:
        yield WorkWorld(pool, workspace_id, registry, tmp_path)


async def first_pid(works: WorkWorld, what: str) -> int:
    return int((await works.noted(what))[0].split()[-1])


async def test_protocol_violation_fails_only_its_own_item(works: WorkWorld) -> None:
    beside = await works.ask("block")
    async with works.host(total=2) as host:
        await host.claim("general")

        for garbage in GARBAGE:
            item = await works.ask(garbage)
            await until(lambda: host.claim("general"))
            await works.becomes(item, "failed")
            assert "handler process exited unexpectedly" in (await works.details(item))["last_error"], garbage

        works.gate.touch()
        await works.becomes(beside, "done")
    assert await works.queue.outcomes(beside) == ["done"]


async def test_executor_leaks_nothing_when_its_processes_fail_to_start(
    works: WorkWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "executable", "false")

    for _ in range(10):  # Repeated because the point of cancellation varies.
        with pytest.raises(Unavailable, match="failed to start"):
            async with works.host(total=4):
                pass

    gc.collect()  # A leaked transport raises a ResourceWarning here.


async def test_failed_process_start_reduces_capacity_without_failing_items(works: WorkWorld) -> None:
    first = await works.ask("succeed")
    async with works.host() as host:
        await host.claim("general")
        await works.becomes(first, "done")
        item = await works.ask("succeed")

        with capture_logs() as lines, pytest.MonkeyPatch.context() as patch:
            patch.setattr(sys, "executable", str(works.folder / "missing"))
            os.kill(await first_pid(works, "begin"), signal.SIGKILL)
            await until(lambda: any(line["event"] == "work_child_not_started" for line in lines))
            assert await host.claim("general") == 0

        await until(lambda: host.claim("general"))
        await works.becomes(item, "done")
    assert await works.queue.outcomes(item) == ["done"]


async def test_handler_process_ignores_stop_signals(works: WorkWorld) -> None:
    item = await works.ask("block")
    async with works.host() as host:
        await host.claim("general")

        for each in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            os.kill(await first_pid(works, "begin"), each)
        works.gate.touch()

        await works.becomes(item, "done")


async def test_handler_can_terminate_its_own_fork(works: WorkWorld) -> None:
    item = await works.ask("terminate")
    async with works.host() as host:
        await host.claim("general")

        await works.becomes(item, "done")


@pytest.mark.parametrize("deed", ["orphan", "orphan_without_environment"])
async def test_orphan_process_is_killed_when_the_attempt_ends(works: WorkWorld, deed: str) -> None:
    item = await works.ask(deed)
    async with works.host() as host:
        await host.claim("general")
        await works.becomes(item, "done")

        orphan = await first_pid(works, "orphan")
        await until(lambda: not lives(orphan))
        assert lives(await first_pid(works, "begin"))


async def test_orphan_process_is_killed_with_its_handler_process(works: WorkWorld) -> None:
    item = await works.ask("orphan_and_block")
    async with works.host() as host:
        await host.claim("general")
        orphan = await first_pid(works, "orphan")
        assert lives(orphan)

        os.kill(await first_pid(works, "begin"), signal.SIGKILL)
        await works.becomes(item, "failed")
        await until(lambda: host.capacity("general"))

        await until(lambda: not lives(orphan))


async def test_handler_output_goes_to_stderr(
    works: WorkWorld, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    item = await works.ask("print")

    async with works.host() as host:
        await host.claim("general")
        await works.becomes(item, "done")

    assert "handler output" in capfd.readouterr().err


async def test_mistyped_follow_up_is_a_permanent_failure(works: WorkWorld) -> None:
    item = await works.ask("mistyped_follow_up")

    async with works.host() as host:
        await host.claim("general")
        row = await works.becomes(item, "failed")

    details = await works.details(item)
    assert (row["reason"], details["usage"]) == ("permanent", {"tokens": 3})
    assert "priority" in details["last_error"]


async def test_work_ended_log_event_matches_the_items_row(works: WorkWorld) -> None:
    item = await works.ask("succeed")

    with capture_logs() as lines:
        async with works.host() as host:
            await host.claim("general")
            await until(lambda: any(line["event"] == "work_ended" for line in lines))

    row = await works.queue.row(item)
    (said,) = (line for line in lines if line["event"] == "work_ended")
    assert (said["item"], said["workspace"]) == (f"work_item:{item}", str(row["workspace_id"]))
    assert (said["worker"], said["kind"], said["attempt"]) == (row["worker"], row["kind"], row["attempt"])
    assert [said["outcome"]] == await works.queue.outcomes(item)
