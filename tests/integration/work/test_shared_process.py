"""Async functions share a process, and one that disturbs the others costs them no attempt."""

import asyncio
import os
import re
import signal
import sys
from dataclasses import dataclass, replace
from datetime import timedelta
from pathlib import Path
from typing import Any
from uuid import UUID

import psutil
import pytest
from structlog.testing import capture_logs

from runlane.db.connection import Pool, encode_json
from runlane.settings import Settings
from runlane.work.kinds import ProcessLimits
from runlane.work.runner import shared_process
from runlane.work.runner.process import Program
from runlane.work.runner.programs import load_application
from tests.support.paths import ROOT
from tests.support.waiting import is_process_alive, until
from tests.support.work.work_runner_harness import RunnerHarness

pytestmark = pytest.mark.integration

SHORT_GRACE = timedelta(milliseconds=300)
ENDED = "SELECT count(ended_at) = cardinality($1::uuid[]) FROM work_attempts WHERE item_id = ANY($1)"
KEEPS_LOCK = "The function kept Python's interpreter lock in a thread."
needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="Only Linux shows what each thread does.")
_PROGRAMS: list[Program] = []


@dataclass(frozen=True)
class App:
    runner: RunnerHarness
    logs: list[Any]

    def worker(self, slots: int = 2, asynchronous: int | None = 100, **changes: Any) -> Any:
        return self.runner.claiming(slots, asynchronous=asynchronous, **changes)

    async def add(self, kind: str, **arguments: object) -> UUID:
        payload = arguments if kind == "behave" else {"folder": str(self.runner.folder), **arguments}
        return await self.runner.enqueue("", kind, payload=encode_json(payload))

    async def start(self, kind: str, label: str = "wait", **arguments: object) -> UUID:
        """Enqueue a call, and wait until it has logged `label`."""
        count = len(self.pids(label))
        item = await self.add(kind, **arguments)
        await self.runner.wait_for_log(label, count + 1)
        return item

    async def disturb(self, how: str, kind: str = "disturb", **arguments: object) -> UUID:
        self.open("disturb")
        return await self.start(kind, "disturb", how=how, **arguments)

    def open(self, gate: str = "gate") -> None:
        (self.runner.folder / gate).touch()

    def pids(self, label: str = "wait") -> list[int]:
        return list(map(int, self.runner.log_entries(label)))

    async def result(self, item: UUID) -> Any:
        await self.runner.wait_for_status(item, "done")
        return (await self.runner.details(item))["result"]

    async def outcomes(self, item: UUID, status: str = "done") -> list[Any]:
        await self.runner.wait_for_status(item, status)
        return await self.runner.queue.outcomes(item)

    async def log_of(self, item: UUID) -> str:
        statement = (
            "SELECT coalesce(string_agg(log, '' ORDER BY attempt), '') FROM work_attempts WHERE item_id = $1"
        )
        return str(await self.runner.pool.fetchval(statement, item))

    @property
    def isolated(self) -> dict[str, str]:
        return {
            each["kind"]: each["reason"] for each in self.logs if each["event"] == "work_function_isolated"
        }


@pytest.fixture
async def app(pool: Pool, workspace_id: UUID, tmp_path: Path) -> Any:
    if not _PROGRAMS:
        modules = ["tests.support.work.shared_tasks"]
        _PROGRAMS.append(await load_application(modules, ROOT, sys.executable, ProcessLimits()))
    with capture_logs() as logs:
        yield App(RunnerHarness(pool, workspace_id, _PROGRAMS[0], tmp_path), logs)


@pytest.mark.core
async def test_attempts_share_a_process_up_to_the_async_slots(app: App) -> None:
    items = [await app.add("wait") for _ in range(21)]
    async with app.worker(slots=1, asynchronous=20) as executor:
        await app.runner.wait_for_log("wait", 20)
        assert (await app.runner.queue.status(*items)).count("running") == 20
        assert executor.find_full_slots()["wait"] == "async"
        assert "wait_once" not in executor.find_full_slots()
        await app.start("wait_sync", "wait_sync")  # Full async slots do not hold up sync work.
        app.open()
        assert len({await app.result(item) for item in items}) == 1


async def test_full_sync_slots_do_not_hold_up_async_work(app: App) -> None:
    async with app.worker(slots=1):
        await app.start("wait_sync", "wait_sync")
        await app.add("wait_sync")
        await app.start("wait")


async def test_one_number_of_slots_bounds_all_attempts(app: App) -> None:
    items = [await app.add(kind) for kind in ("wait", "wait", "wait_sync", "wait", "wait_sync")]
    async with app.worker(slots=3, asynchronous=None) as executor:
        await app.runner.wait_for_log("wait", 2)
        assert await app.runner.queue.status(*items) == ["running"] * 3 + ["runnable"] * 2
        assert (len(set(app.pids())), executor.find_full_slots()["wait"]) == (1, "general")


async def test_without_async_slots_no_attempts_share(app: App) -> None:
    async with app.worker(asynchronous=0):
        await app.start("wait")
        await app.start("wait")
    assert len(set(app.pids())) == 2


async def test_pivots_and_tasks_that_ask_for_it_or_run_at_most_once_do_not_share(app: App) -> None:
    kinds = ["wait", *["wait_once", "wait_isolated", "ship"] * 2]
    async with app.worker(slots=6):
        for kind in kinds:
            await app.add(kind)
        await app.runner.wait_for_log("wait", len(kinds))
    assert (len(set(app.pids())), app.isolated) == (len(kinds), {})


async def test_pivot_of_a_foreign_workflow_does_not_share(app: App) -> None:
    async with app.worker():
        await app.start("wait")
        payload = encode_json({"folder": str(app.runner.folder)})
        await app.runner.enqueue("", "wait", payload=payload, provenance={"is_pivot": True})
        await app.runner.wait_for_log("wait", 2)
    assert len(set(app.pids())) == 2


async def test_each_attempt_has_its_own_log_and_context(app: App) -> None:
    ways = ["print", "logging", "handler", "to_thread", "pool", "thread", "subprocess", "run"]
    async with app.worker():
        items = {name: await app.start("talk", name=name) for name in ("ada", "bob", "cy")}
        app.open()
        for name, item in items.items():
            assert await app.result(item) == [str(item)] * 5
            lines = [line.partition(": ")[2] for line in (await app.log_of(item)).splitlines()]
            assert sorted(lines) == sorted(f"{name} {way}" for way in ways)
    assert (len(set(app.pids())), app.isolated) == (1, {})


async def test_threads_of_many_attempts_fit_the_pool_and_the_memory_limit(app: App) -> None:
    async with app.worker(process_limits=ProcessLimits(memory_limit_mb=200)):
        items = [await app.add("wait_in_thread") for _ in range(50)]
        await app.runner.wait_for_log("wait", 50)
        app.open()
        assert [await app.outcomes(item) for item in items] == [["done"]] * 50


async def test_cancellation_and_timeout_stop_only_their_attempts(app: App) -> None:
    async with app.worker() as executor:
        beside, cancelled, late = [await app.start(kind) for kind in ("wait", "wait", "wait_briefly")]
        await app.runner.queue.cancel(cancelled)
        assert (await app.runner.wait_for_status(late, "failed"))["reason"] == "timeout"
        await until(lambda: executor.busy == 1)
        app.open()
        assert await app.outcomes(beside) == ["done"]
    assert (len(app.pids("waited")), app.isolated) == (1, {})


async def test_max_attempts_covers_timeouts_except_for_a_pivot_or_with_retry_on(app: App) -> None:
    payload = encode_json({"folder": str(app.runner.folder)})
    pivot = await app.runner.enqueue("", "wait_twice", payload=payload, provenance={"is_pivot": True})
    plain, picky = [await app.add(kind) for kind in ("wait_twice", "wait_picky")]
    unlisted = await app.add("give_up")
    app.open("give_up")
    async with app.worker():
        outcomes = [await app.outcomes(item, "failed") for item in (plain, picky, pivot, unlisted)]

    assert outcomes == [["retried", "failed"], ["failed"], ["failed"], ["failed"]]
    assert "a pivot may have taken effect" in await app.log_of(pivot)
    assert "name TimeoutError in retry_on" in await app.log_of(picky)
    assert "name ValueError in retry_on" in await app.log_of(unlisted)
    assert await app.log_of(plain) == ""


@pytest.mark.parametrize("how", ["exit", "exit_in_task"])
async def test_exit_fails_only_its_attempt(app: App, how: str) -> None:
    async with app.worker():
        beside = await app.start("wait")
        assert await app.outcomes(await app.disturb(how), "failed") == ["failed"]
        app.open()
        assert await app.outcomes(beside) == ["done"]


@pytest.mark.parametrize("how", ["segfault", "segfault_in_thread", "crash_later"])
async def test_crash_costs_a_neighbour_no_attempt_and_isolates_its_cause(app: App, how: str) -> None:
    async with app.worker():
        beside = await app.start("wait")
        row = await app.runner.wait_for_status(await app.disturb(how), "failed")
        app.open()
        assert set((await app.outcomes(beside))[:-1]) == {"released"}
        again = [await app.start("wait", gate="never") for _ in range(3)]

    assert (row["failures"], row["reason"]) == (3, "budget")
    assert app.isolated == {"disturb": "The function crashed its process."}
    assert len(set(app.pids()[-len(again) :])) == 1, "the innocent function shares again"
    neighbour = await app.runner.queue.row(beside)
    assert (neighbour["failures"], neighbour["attempts_without_effect"]) == (0, 0)
    assert "does not count as a failure" in await app.log_of(beside)


async def test_kill_from_outside_isolates_nothing(app: App) -> None:
    async with app.worker(slots=1) as executor:
        items = [await app.start("wait") for _ in range(3)]
        process = psutil.Process(app.pids()[0])
        (shared,) = executor._shared[app.runner.qualify("wait")]._attempts

        async def is_stopped_while_idle() -> bool:
            """A function that is executing at the moment of a kill looks like its cause."""
            process.suspend()
            await until(lambda: process.status() == psutil.STATUS_STOPPED)
            if is_executing := shared._read_hold()[0] is not None:
                process.resume()
            return not is_executing

        await until(is_stopped_while_idle)
        process.kill()
        await app.runner.wait_for_log("wait", 6)
        app.open()
        assert [await app.outcomes(item) for item in items] == [["released", "done"]] * 3
    assert app.isolated == {}


@needs_linux
async def test_suspension_is_blamed_on_nobody(app: App) -> None:
    async with app.worker():
        item = await app.disturb("suspend")
        await asyncio.sleep(shared_process.MAX_HOLD_S + 1)
        os.kill(app.pids("disturb")[0], signal.SIGCONT)
        assert await app.outcomes(item) == ["done"]
    assert app.isolated == {}


@needs_linux
async def test_process_that_stays_suspended_is_replaced(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_process, "MAX_STALL_S", 1.0)
    async with app.worker(slots=1):
        items = [await app.start("wait") for _ in range(2)]
        os.kill(app.pids()[0], signal.SIGSTOP)
        await app.runner.wait_for_log("wait", 4)
        app.open()
        assert [await app.outcomes(item) for item in items] == [["released", "done"]] * 2
    assert app.isolated == {}


async def test_crash_of_a_lone_attempt_counts(app: App) -> None:
    async with app.worker():
        assert await app.outcomes(await app.disturb("segfault"), "failed") == ["retried", "retried", "failed"]


async def test_blocking_function_is_isolated_but_not_interrupted(app: App) -> None:
    async with app.worker():
        beside = await app.start("wait")
        blocker = await app.disturb("block")
        behind = await app.add("wait", gate="disturb")
        assert await app.outcomes(behind) == ["released", "done"]
        assert (await app.runner.queue.row(behind))["attempts_without_effect"] == 1
        assert app.isolated == {"disturb": "The function blocked the event loop."}
        app.open("unblock")
        app.open()
        assert [await app.outcomes(item) for item in (blocker, beside)] == [["done"]] * 2
        await until(lambda: not is_process_alive(app.pids()[0]))
    assert "no longer shares a process" in await app.log_of(blocker)


async def test_blocking_timer_isolates_the_function_that_set_it(app: App) -> None:
    async with app.worker():
        assert await app.outcomes(await app.disturb("block_in_timer")) == ["done"]
    assert list(app.isolated) == ["disturb"]


async def test_short_blocking_calls_add_up(app: App) -> None:
    async with app.worker():
        assert await app.outcomes(await app.disturb("block_briefly")) == ["done"]
    assert list(app.isolated) == ["disturb"]


async def test_failure_beside_a_blocking_function_counts_only_if_it_is_deliberate(app: App) -> None:
    async with app.worker():
        stalled = await app.start("give_up")
        declined = await app.start("give_up", is_deliberate=True)
        await app.result(await app.disturb("block_briefly"))
        app.open("give_up")
        assert await app.outcomes(stalled) == ["released", "done"]
        assert await app.outcomes(declined, "failed") == ["failed"]


async def test_timeout_behind_a_blocked_loop_does_not_count(app: App) -> None:
    async with app.worker(stop_grace=SHORT_GRACE):
        beside = await app.start("wait_briefly")
        blocker = await app.disturb("block")
        app.open()
        assert await app.outcomes(beside) == ["released", "done"]
        app.open("unblock")
        assert await app.outcomes(blocker) == ["released", "done"]


async def test_loop_that_stays_blocked_is_replaced(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_process, "MAX_STALL_S", 1)
    async with app.worker():
        beside = await app.start("wait")
        await app.disturb("block")
        app.open()
        assert await app.outcomes(beside) == ["released", "done"]
        await app.runner.wait_for_log("disturb", 2)


@needs_linux
@pytest.mark.parametrize("how", ["regex", "c_call"])
async def test_thread_that_keeps_the_lock_is_blamed_instead_of_the_attempt_on_the_loop(
    app: App, how: str
) -> None:
    async with app.worker(stop_grace=SHORT_GRACE):
        culprit = await app.start("use_thread", "thread", how=how)
        beside = await app.start("charge")
        assert [await app.outcomes(item) for item in (beside, culprit)] == [["released", "done"]] * 2
    assert app.isolated == {"use_thread": KEEPS_LOCK}
    assert "use_thread kept Python's interpreter lock" in await app.log_of(beside)


@needs_linux
async def test_thread_that_stalls_an_idle_loop_is_blamed_instead_of_an_idle_thread(app: App) -> None:
    async with app.worker(stop_grace=SHORT_GRACE):
        bystander = await app.start("wait_in_thread")
        await app.start("use_thread", "thread", how="regex")
        beside = await app.start("wait_briefly")
        app.open("stall")
        await until(lambda: app.isolated)
        app.open()
        assert [await app.outcomes(item) for item in (beside, bystander)] == [["released", "done"]] * 2
    assert app.isolated == {"use_thread": KEEPS_LOCK}


@needs_linux
async def test_short_stalls_by_a_thread_add_up(app: App) -> None:
    async with app.worker():
        app.open("stall")
        culprit = await app.add("use_thread", how="short_regexes")
        await until(lambda: app.isolated)
        app.open("unblock")
        assert await app.outcomes(culprit) == ["done"]
    assert app.isolated == {"use_thread": KEEPS_LOCK}


@pytest.mark.parametrize("how", ["idle", "hashing", "python"])
async def test_timeout_beside_a_thread_that_stalls_nothing_counts(app: App, how: str) -> None:
    async with app.worker():
        app.open("stall")
        neighbour = await app.start("use_thread", "thread", how=how)
        assert await app.outcomes(await app.add("wait_briefly"), "failed") == ["failed"]
        app.open("unblock")
        assert (await app.outcomes(neighbour), app.isolated) == (["done"], {})


@pytest.mark.parametrize(("how", "thread"), [("regex", "idle"), ("block", "idle"), ("block", "hashing")])
async def test_attempt_that_blocks_the_loop_cannot_blame_a_thread(app: App, how: str, thread: str) -> None:
    async with app.worker(stop_grace=SHORT_GRACE):
        app.open("stall")
        neighbour = await app.start("use_thread", "thread", how=thread)
        assert await app.outcomes(await app.disturb(how, "disturb_briefly"), "failed") == ["failed"]
        assert await app.outcomes(neighbour) == ["released", "done"]
    assert app.isolated == {"disturb_briefly": "The function blocked the event loop."}


async def test_waiting_for_the_interpreter_lock_does_not_count_as_blocking(app: App) -> None:
    async with app.worker():
        app.open("stall")
        neighbour = await app.start("use_thread", "thread", how="python")
        await app.result(await app.add("read_files"))
        app.open("unblock")
        assert (await app.outcomes(neighbour), app.isolated) == (["done"], {})


@pytest.mark.parametrize("how", ["block", "ignore_stop", "thread", "subprocess"])
async def test_attempt_that_does_not_stop_is_killed_before_it_fails(app: App, how: str) -> None:
    async with app.worker(stop_grace=SHORT_GRACE):
        beside = await app.start("wait")
        assert await app.outcomes(await app.disturb(how, "disturb_briefly"), "failed") == ["failed"]
        assert not is_process_alive(app.pids("disturb")[0])
        if how == "subprocess":
            assert not is_process_alive(int((app.runner.folder / "pid").read_text()))
        app.open()
        assert await app.outcomes(beside) == ["released", "done"]
    assert list(app.isolated) == ["disturb_briefly"]


@pytest.mark.parametrize("how", ["thread", "anyio"])
async def test_stopped_attempt_is_reported_only_after_its_thread_has_ended(app: App, how: str) -> None:
    async with app.worker() as executor:
        beside = await app.start("wait_using", how="anyio")
        late = await app.disturb(how, "disturb_briefly")
        await until(lambda: any(item.is_timed_out for item in executor._busy))
        await asyncio.sleep(0.5)  # Nothing must happen.
        assert await app.runner.queue.status(late) == ["running"]
        app.open("late")
        await app.runner.wait_for_status(late, "failed")
        assert len(app.pids("effect")) == 1
        app.open()
        assert (await app.outcomes(beside), app.isolated) == (["done"], {})


@pytest.mark.parametrize("how", ["gather", "leave_timer"])
async def test_tasks_and_timers_of_a_failed_attempt_are_cancelled_without_an_interruption(
    app: App, how: str
) -> None:
    async with app.worker():
        beside = await app.start("wait")
        failed = await app.disturb(how, fails=True)
        assert await app.outcomes(failed, "failed") == ["failed"]
        app.open("late")
        await app.start("wait")
        app.open()
        assert await app.outcomes(beside) == ["done"]
    assert (app.pids("effect"), app.isolated, len(set(app.pids()))) == ([], {}, 2)
    assert "were cancelled" in await app.log_of(failed)


async def test_timeout_beside_cancelled_leftovers_does_not_count(app: App) -> None:
    async with app.worker():
        beside = await app.start("wait_briefly")
        await app.disturb("gather")
        await app.runner.wait_for_log("wait", 2)
        app.open()
        assert await app.outcomes(beside) == ["released", "done"]
    assert list(app.isolated) == ["disturb"]


async def test_thread_of_a_failed_attempt_ends_before_its_failure_counts(app: App) -> None:
    async with app.worker():
        beside = await app.start("wait")
        await app.runner.wait_for_status(await app.disturb("leave_thread", fails=True), "failed")
        assert not is_process_alive(app.pids("disturb")[0])
        app.open()
        assert await app.outcomes(beside) == ["released", "done"]


async def test_timer_does_not_outlast_an_attempt_with_its_own_process(app: App) -> None:
    async with app.worker(slots=1):
        ways = ("nothing", "leave_timer", "nothing")
        first, second, third = [await app.result(await app.disturb(how, "disturb_alone")) for how in ways]
    assert first == second != third


@pytest.mark.parametrize("how", ["fork", "spawn", "command"])
async def test_attempt_is_not_blamed_for_the_processes_of_a_neighbour(app: App, how: str) -> None:
    async with app.worker():
        beside = await app.start("wait_using", how=how)
        assert await app.result(await app.add("behave", how="subprocess")) == app.pids()[0]
        app.open()
        assert (await app.outcomes(beside), app.isolated) == (["done"], {})


async def test_each_attempt_has_its_own_decimal_context(app: App) -> None:
    async with app.worker():
        items = [await app.start("wait_using", how="decimal") for _ in range(2)]
        app.open()
        assert [await app.result(item) for item in items] == [21, 21]


async def test_blocked_time_does_not_count_toward_a_timeout_in_the_code_of_a_neighbour(app: App) -> None:
    async with app.worker():
        blocker = await app.start("disturb", "disturb", how="block_once")
        beside = await app.start("wait_using", how="timeout")
        app.open("disturb")
        assert [await app.outcomes(item) for item in (blocker, beside)] == [["done"]] * 2


@pytest.mark.parametrize(
    "what", ["task", "timer", "thread", "call", "pool_call", "subprocess", "orphan", "process"]
)
async def test_success_with_leftovers_retires_the_process_after_its_neighbours(app: App, what: str) -> None:
    async with app.worker():
        beside = await app.start("wait")
        pid = await app.result(await app.disturb(f"leave_{what}"))
        await app.start("wait")
        assert (app.pids().count(pid), list(app.isolated)) == (1, ["disturb"])
        app.open()
        assert await app.outcomes(beside) == ["done"]
        await until(lambda: not is_process_alive(pid))


async def test_leftovers_of_an_exclusive_attempt_end_before_its_success_counts(app: App) -> None:
    async with app.worker():
        beside = await app.start("wait")
        pid = await app.result(await app.disturb("leave_thread", "disturb_in_order"))
        assert not is_process_alive(pid)
        app.open()
        assert await app.outcomes(beside) == ["released", "done"]


@pytest.mark.parametrize("how", ["chdir", "environ", "seed", "alarm", "redirect"])
async def test_call_that_would_change_the_process_moves_its_function(app: App, how: str) -> None:
    async with app.worker():
        beside = await app.start("wait")
        item = await app.disturb(how)
        assert await app.outcomes(item) == ["released", "done"]
        assert await app.result(item) != app.pids()[0]
        app.open()
        assert await app.outcomes(beside) == ["done"]
    assert "affects the whole process" in app.isolated["disturb"]


async def test_function_whose_source_would_change_the_process_runs_once_and_alone(app: App) -> None:
    async with app.worker():
        await app.start("wait")
        assert await app.outcomes(await app.add("change_process")) == ["done"]
    assert len(app.pids("effect")) == 1
    assert app.pids("effect") != app.pids()


@pytest.mark.parametrize("kind", ["disturb", "disturb_alone"])
async def test_short_task_that_nobody_awaits_ends_before_the_success(app: App, kind: str) -> None:
    async with app.worker():
        await app.result(await app.disturb("forget", kind))
        assert (len(app.pids("effect")), app.isolated) == (1, {})


async def test_memory_error_names_the_limit(app: App) -> None:
    async with app.worker():
        item = await app.disturb("allocate", "disturb_alone")
        await until(lambda: app.runner.pool.fetchval(ENDED, [item]))
    assert "RUNLANE_WORK_MEMORY_LIMIT_MB is 2048" in (await app.runner.details(item))["last_error"]


async def test_memory_error_is_repeated_alone(app: App) -> None:
    async with app.worker():
        assert await app.outcomes(await app.disturb("allocate")) == ["released", "done"]
    assert (len(set(app.pids("disturb"))), app.isolated) == (2, {})


async def test_ordinary_code_is_not_isolated(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    module = "import os, time\nos.environ['LIBRARY'] = '1'\ntime.sleep(1.2)\n"
    (app.runner.folder / "slow_module.py").write_text(module)
    monkeypatch.setenv("PYTHONPATH", str(app.runner.folder))
    async with app.worker():
        await app.disturb("subprocess")
        await until((app.runner.folder / "pid").exists)
        ways = ("import", "same_environ", "finishing_task", "timer", "thread", "command", "subprocess")
        items = [await app.add("behave", how=how) for how in ways]
        assert {await app.result(item) for item in items} == set(app.pids("disturb"))
    assert app.isolated == {}


@pytest.mark.parametrize("limits", [ProcessLimits(recycle_memory_mb=32), ProcessLimits(recycle_items=1)])
async def test_worn_process_is_replaced_without_an_interruption(app: App, limits: ProcessLimits) -> None:
    async with app.worker(process_limits=limits):
        beside = await app.start("wait")
        first, second = [await app.result(await app.disturb("leak")) for _ in range(2)]
        app.open()
        assert (await app.outcomes(beside), app.isolated) == (["done"], {})
        assert first != second
        await until(lambda: not is_process_alive(first))


async def test_long_attempts_keep_only_so_many_worn_processes(
    app: App, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shared_process, "MAX_DRAINING", 1)
    async with app.worker(process_limits=ProcessLimits(recycle_items=1)):
        for _ in range(4):
            await app.start("wait")
            await app.result(await app.disturb("nothing"))
    assert len(set(app.pids())) == 2


async def test_busy_event_loop_gets_help_up_to_the_number_of_cores(
    app: App, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "process_cpu_count", lambda: 2)
    async with app.worker() as executor:
        pool = executor._shared[app.runner.qualify("compute")]
        for _ in range(3):
            await app.start("compute", "compute")
            await until(lambda: all(each.is_saturated for each in pool._attempts))
    assert (len(set(app.pids("compute"))), app.isolated) == (2, {})


async def test_drain_releases_shared_attempts_without_blaming_them(app: App) -> None:
    async with app.worker() as executor:
        items = [await app.start("wait") for _ in range(3)]
        await executor.drain(timedelta(0))
    assert ([await app.outcomes(item, "runnable") for item in items], app.isolated) == (
        [["released"]] * 3,
        {},
    )


async def test_older_sdk_gets_a_process_for_each_attempt(app: App) -> None:
    app = replace(app, runner=replace(app.runner, program=replace(app.runner.program, traits=None)))
    async with app.worker():
        await app.start("wait")
        await app.start("wait")
    assert len(set(app.pids())) == 2


async def test_guide_shows_what_happens_to_a_single_connection_and_the_remedy(
    app: App, settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    guide = (ROOT / "docs/guides/tasks/async.md").read_text()
    blocks = dict(re.findall(r'```(?:python title="(\w+)"|text)\n(.*?)```', guide, re.DOTALL))
    with_pool = re.sub(r"@hook.*?\n\n\n", blocks["pool"] + "\n\n", blocks["one_connection"], flags=re.DOTALL)
    monkeypatch.setenv("SHOP_DATABASE_URL", settings.database_url)

    async def find_errors(module: str, source: str) -> set[str]:
        (app.runner.folder / f"{module}.py").write_text(source.replace("pg_sleep(1)", "pg_sleep(0.3)"))
        program = await load_application([module], app.runner.folder, sys.executable, ProcessLimits())
        runner = replace(app.runner, program=program)
        items = [await runner.enqueue("", "report", payload="{}") for _ in range(2)]
        async with runner.claiming(1, asynchronous=2):
            await until(lambda: runner.pool.fetchval(ENDED, items))
        return {((await runner.details(item))["last_error"] or "").partition("\n")[0] for item in items} - {
            ""
        }

    (error,) = await find_errors("one_connection", blocks["one_connection"])
    assert blocks[""].strip() in error
    assert await find_errors("with_pool", with_pool) == set()
