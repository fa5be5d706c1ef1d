"""Whatever a handler does to its process, or others do to that, costs its own item at most."""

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


async def test_garbage_on_the_pipe_of_a_child_costs_its_item_and_no_other(works: WorkWorld) -> None:
    beside = await works.ask("block")
    async with works.host(total=2) as host:
        await host.claim("general")

        for garbage in GARBAGE:
            item = await works.ask(garbage)
            await until(lambda: host.claim("general"))
            await works.becomes(item, "failed")
            assert "the process of the handler ended" in (await works.details(item))["last_error"], garbage

        works.gate.touch()
        await works.becomes(beside, "done")
    assert await works.queue.outcomes(beside) == ["done"]


async def test_host_whose_children_end_at_their_start_does_not_open_and_leaks_nothing(
    works: WorkWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "executable", "false")

    for _ in range(10):  # which of them is cancelled where is a race
        with pytest.raises(Unavailable, match="does not start"):
            async with works.host(total=4):
                pass

    gc.collect()  # what was left open warns


async def test_child_that_cannot_be_started_costs_room_and_no_item(works: WorkWorld) -> None:
    first = await works.ask("note")
    async with works.host() as host:
        await host.claim("general")
        await works.becomes(first, "done")
        item = await works.ask("note")

        with capture_logs() as lines, pytest.MonkeyPatch.context() as patch:
            patch.setattr(sys, "executable", str(works.folder / "missing"))
            os.kill(await first_pid(works, "begin"), signal.SIGKILL)
            await until(lambda: any(line["event"] == "work_child_not_started" for line in lines))
            assert await host.claim("general") == 0

        await until(lambda: host.claim("general"))
        await works.becomes(item, "done")
    assert await works.queue.outcomes(item) == ["done"]


async def test_signals_that_stop_a_service_leave_its_handlers_to_the_drain(works: WorkWorld) -> None:
    item = await works.ask("block")
    async with works.host() as host:
        await host.claim("general")

        for each in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            os.kill(await first_pid(works, "begin"), each)
        works.gate.touch()

        await works.becomes(item, "done")


async def test_handler_does_not_hang_on_a_fork_that_it_has_terminated(works: WorkWorld) -> None:
    item = await works.ask("terminate")
    async with works.host() as host:
        await host.claim("general")

        await works.becomes(item, "done")


@pytest.mark.parametrize("deed", ["stray", "stray_without_environment"])
async def test_stray_does_not_outlive_its_attempt(works: WorkWorld, deed: str) -> None:
    item = await works.ask(deed)
    async with works.host() as host:
        await host.claim("general")
        await works.becomes(item, "done")

        stray = await first_pid(works, "stray")
        await until(lambda: not lives(stray))
        assert lives(await first_pid(works, "begin"))


async def test_stray_does_not_outlive_a_child_that_is_killed(works: WorkWorld) -> None:
    item = await works.ask("stray_and_block")
    async with works.host() as host:
        await host.claim("general")
        stray = await first_pid(works, "stray")
        assert lives(stray)

        os.kill(await first_pid(works, "begin"), signal.SIGKILL)
        await works.becomes(item, "failed")
        await until(lambda: host.capacity("general"))

        await until(lambda: not lives(stray))


async def test_what_a_handler_prints_is_not_lost(
    works: WorkWorld, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    item = await works.ask("print")

    async with works.host() as host:
        await host.claim("general")
        await works.becomes(item, "done")

    assert "a word of the handler" in capfd.readouterr().err


async def test_follow_up_of_a_wrong_type_is_not_taken_for_a_crash(works: WorkWorld) -> None:
    item = await works.ask("follow_by_halves")

    async with works.host() as host:
        await host.claim("general")
        row = await works.becomes(item, "failed")

    details = await works.details(item)
    assert (row["reason"], details["usage"]) == ("permanent", {"tokens": 3})
    assert "priority" in details["last_error"]


async def test_log_names_the_ids_that_the_rows_have(works: WorkWorld) -> None:
    item = await works.ask("note")

    with capture_logs() as lines:
        async with works.host() as host:
            await host.claim("general")
            await until(lambda: any(line["event"] == "work_ended" for line in lines))

    row = await works.queue.row(item)
    (said,) = (line for line in lines if line["event"] == "work_ended")
    assert (said["item"], said["workspace"]) == (f"work_item:{item}", str(row["workspace_id"]))
    assert (said["worker"], said["kind"], said["attempt"]) == (row["worker"], row["kind"], row["attempt"])
    assert [said["outcome"]] == await works.queue.outcomes(item)
