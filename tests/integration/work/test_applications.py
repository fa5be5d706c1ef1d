"""Ordinary application code runs correctly, and no attempt spoils the next."""

import os
import resource
import signal
from datetime import timedelta
from pathlib import Path
from typing import Any
from uuid import UUID

import asyncpg
import psutil
import pytest
from structlog.testing import capture_logs

from runlane.core.errors import Invalid
from runlane.db.connection import Pool, encode_json
from runlane.settings import Settings
from runlane.work.applications import register_kinds
from runlane.work.kinds import ProcessLimits
from runlane.work.runner.executor import ExecutorConfig, WorkerSlots
from runlane.work.runner.programs import built_in_program, load_application
from runlane_sdk import Payload, WorkKind
from tests.support.api_harness import ApiHarness, served
from tests.support.databases import Database
from tests.support.health import run_check
from tests.support.paths import ROOT
from tests.support.waiting import is_process_alive, until
from tests.support.work import ordinary_tasks
from tests.support.work.single_claims import SteppedExecutor
from tests.support.work.work_queue_harness import item
from tests.support.work.work_runner_harness import RunnerHarness, program_of

pytestmark = [pytest.mark.integration, pytest.mark.slow]


@pytest.fixture
def runner(pool: Pool, workspace_id: UUID, tmp_path: Path) -> RunnerHarness:
    return RunnerHarness(pool, workspace_id, program_of(ordinary_tasks), tmp_path)


async def start(runner: RunnerHarness, executor: SteppedExecutor, kind: str, **arguments: object) -> UUID:
    """Enqueue an item and claim it, ahead of any retries."""
    await runner.pool.execute("UPDATE work_items SET priority = 0 WHERE status = 'runnable'")
    (item_id,) = await runner.queue.add(item(kind=runner.qualify(kind), payload=encode_json(arguments)))
    await until(lambda: executor.claim("general"))
    return item_id


async def run(
    runner: RunnerHarness, executor: SteppedExecutor, kind: str, **arguments: object
) -> dict[str, Any]:
    """Run one attempt and return the item's rows."""
    item_id = await start(runner, executor, kind, **arguments)
    await until(lambda: runner.queue.events(item_id))
    return await runner.queue.row(item_id) | await runner.details(item_id)


async def wait_for_exit(pid: int) -> None:
    await until(lambda: not is_process_alive(pid))


async def test_shared_client_pool_and_directory_work_for_every_item(
    runner: RunnerHarness, api: ApiHarness
) -> None:
    async with served(api.app) as url, runner.executor() as executor:
        fetched = [await run(runner, executor, "fetch", url=f"{url}/healthz") for _ in range(6)]
        moved = [await run(runner, executor, "leave_directory") for _ in range(2)]
        computed = [await run(runner, executor, "compute", number=-n) for n in range(3)]

    assert [row["last_error"] for row in fetched] == [None] * 6
    assert len({row["result"] for row in fetched}) < 6, "processes must be reused"
    assert [row["result"] for row in moved] == [str(ROOT)] * 2
    assert [row["result"] for row in computed] == [0, 1, 2]


async def test_process_is_recycled_by_count_and_memory_and_has_a_memory_limit(runner: RunnerHarness) -> None:
    limits = ProcessLimits(memory_limit_mb=500, recycle_memory_mb=50, recycle_items=3)
    async with runner.executor(process_limits=limits) as executor:
        pids = [(await run(runner, executor, "retain", mib=mib))["result"] for mib in (0, 0, 0, 30, 30, 0)]
        greedy = await run(runner, executor, "retain", mib=600)
        await wait_for_exit(pids[-1])

    assert [pids.index(pid) for pid in pids] == [0, 0, 0, 3, 3, 5]
    assert (greedy["status"], greedy["last_error"].split()[0]) == ("runnable", "MemoryError")


async def test_exiting_fork_and_closed_output_fail_no_item(runner: RunnerHarness) -> None:
    async with runner.executor() as executor:
        assert [(await run(runner, executor, "fork_and_close_output"))["result"] for _ in range(2)] == [3, 3]


async def test_idle_executor_has_no_processes(runner: RunnerHarness) -> None:
    before = set(psutil.Process().children())
    async with runner.executor(total=8, process_limits=ProcessLimits(idle_s=0.01)) as executor:
        assert set(psutil.Process().children()) <= before
        await wait_for_exit((await run(runner, executor, "retain"))["result"])


async def test_abandoned_threads_and_tasks_end_without_delaying_the_result(runner: RunnerHarness) -> None:
    async with runner.executor() as executor:
        for what in ("thread", "daemon", "task"):
            row = await run(runner, executor, "abandon", what=what)
            assert row["status"] == "done"
            await wait_for_exit(row["result"])
        assert (await run(runner, executor, "abandon", what="uncaught"))["status"] == "runnable"


async def test_failures_are_explained_and_keep_their_usage(runner: RunnerHarness) -> None:
    async with runner.executor() as executor:
        for how, status, message in [
            ("nul", "failed", "must not contain NUL"),
            ("object", "failed", "result cannot be converted to JSON"),
            ("nan", "failed", "result cannot be converted to JSON"),
            ("huge", "failed", "the limit is 262,144"),
            ("unknown_follow_up", "failed", "kind.unknown"),
            ("exit", "failed", "SystemExit: bad config"),
            ("fill_disk", "runnable", "No space left"),
        ]:
            row = await run(runner, executor, "misbehave", how=how)
            assert (row["status"], row["usage"], row["result"]) == (status, {"tokens": 812}, None), how
            assert message in row["last_error"]


async def test_follow_up_may_have_a_kind_that_another_worker_registered(runner: RunnerHarness) -> None:
    async with runner.pool.acquire() as conn, runner.executor() as executor:
        await register_kinds(conn, [WorkKind(name="elsewhere", payload=Payload)])
        await run(runner, executor, "misbehave", how="unknown_follow_up")
        assert await conn.fetchval("SELECT status FROM work_items WHERE kind = 'elsewhere'") == "runnable"


async def test_usage_of_killed_attempts_adds_up(runner: RunnerHarness) -> None:
    async with runner.executor() as executor:
        item_id = await start(runner, executor, "misbehave", how="die")
        for _ in range(2):
            await runner.wait_for_status(item_id, "runnable")
            await runner.queue.make_due()
            await until(lambda: executor.claim("general"))
        await runner.wait_for_status(item_id, "failed")
    assert (await runner.details(item_id))["usage"] == {"tokens": 2436}


@pytest.mark.parametrize(
    ("kind", "end", "status", "cleanups"),
    [
        ("wait", "cancel", "cancelled", 1),
        ("wait_in_thread", "cancel", "cancelled", 0),
        ("wait_briefly", "timeout", "failed", 1),
        ("wait", "drain", "runnable", 1),
    ],
)
async def test_stopped_attempt_keeps_its_usage_and_leaves_no_thread(
    runner: RunnerHarness, monkeypatch: pytest.MonkeyPatch, kind: str, end: str, status: str, cleanups: int
) -> None:
    monkeypatch.setattr("runlane.work.runner.lease_renewal.PROGRESS_DELAY_S", 3600)
    async with runner.executor(stop_grace=timedelta(hours=1)) as executor:
        item_id = await start(runner, executor, kind, log=str(runner.log))
        (pid,) = await runner.wait_for_log("begin")
        await until(lambda: all(each.usage for each in executor._busy))
        if end == "cancel":
            await runner.queue.cancel(item_id)
        elif end == "drain":
            await executor.drain(timedelta(0))
        await wait_for_exit(int(pid))
        await runner.wait_for_status(item_id, status)
        await until(lambda: runner.pool.fetchval("SELECT usage FROM work_item_details"))
    assert (await runner.details(item_id))["usage"] == {"tokens": 812}
    assert len(runner.log_entries("cleanup")) == cleanups


async def test_usage_is_saved_while_running_and_counted_once_after_a_reclaim(runner: RunnerHarness) -> None:
    async with runner.executor(total=2) as executor:
        item_id = await start(runner, executor, "wait", log=str(runner.log))
        await until(lambda: runner.pool.fetchval("SELECT usage FROM work_item_details"))
        async with executor._renewer._lock:
            await runner.queue.expire_leases()
            assert await executor.claim("general") == 1
        await executor.drain(timedelta(0))
    assert (await runner.details(item_id))["usage"] == {"tokens": 812}


async def test_worker_recovers_from_running_out_of_file_descriptors(runner: RunnerHarness) -> None:
    async with runner.executor() as executor:
        pid = (await run(runner, executor, "retain"))["result"]
        processes = executor._processes[runner.qualify("retain")]
        os.kill(pid, signal.SIGKILL)
        await until(lambda: not any(child.is_alive for child in processes._idle))
        limits = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
        try:
            assert await processes.acquire() is None
            await until(lambda: not processes._members)
            assert executor.capacity("general") == 0
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        assert (await run(runner, executor, "retain"))["status"] == "done"


async def test_doctor_reports_due_work_that_nobody_claims(runner: RunnerHarness, settings: Settings) -> None:
    await runner.queue.add(item(kind="retain"))
    assert (await run_check(settings, "work queue")).level == "ok"

    await runner.pool.execute("UPDATE work_items SET run_after = '2020-01-01', created_at = '2020-01-01'")

    check = await run_check(settings, "work queue")
    assert (check.level, "retain" in check.detail) == ("fail", True)


@pytest.mark.parametrize(
    ("queues", "live_s", "level"),
    [([], 60, "ok"), (["general"], 60, "ok"), (["mail"], 60, "fail"), ([], -1, "fail")],
)
async def test_backlog_is_healthy_while_a_worker_serves_its_kind_and_queue(
    runner: RunnerHarness, settings: Settings, queues: list[str], live_s: int, level: str
) -> None:
    await runner.queue.add(item(kind="backlog"))
    await runner.pool.execute("UPDATE work_items SET run_after = '2020-01-01', created_at = '2020-01-01'")
    await runner.pool.execute(
        """INSERT INTO work_kinds (name, spec, registered_at, worker, modules, lanes, live_until)
           VALUES ('backlog', '{}', now(), 'busy', '{}', $1, now() + make_interval(secs => $2))""",
        queues,
        live_s,
    )

    assert (await run_check(settings, "work queue")).level == level


async def test_logs_and_output_are_tagged_with_their_item(runner: RunnerHarness) -> None:
    with capture_logs() as lines:
        async with runner.executor() as executor:
            rows = [await run(runner, executor, "talk") for _ in range(2)]

    for row in rows:
        own = [line for line in lines if line["event"] == "handler_log" and str(row["id"]) in line["item"]]
        assert [(line["log_level"], line["logger"], line["message"]) for line in own] == [
            ("info", "shop", "two\nlines"),
            ("error", "shop", "trouble"),
            ("info", "output", "subprocess"),
            ("info", "output", "unterminated"),
        ]


async def test_rows_events_follow_ups_and_result_commit_together(
    runner: RunnerHarness, database: Database
) -> None:
    owner = await asyncpg.connect(database.owner)
    await owner.execute("""CREATE TABLE notes (t text UNIQUE, w uuid, at timestamptz[], b bytea, j jsonb);
                           GRANT ALL ON notes TO runlane_system""")
    await owner.close()
    async with runner.executor() as executor:
        first, duplicate = [await run(runner, executor, "save_note", text="a") for _ in range(2)]
        injected = await run(runner, executor, "save_note", text="b", sql="DELETE FROM notes")

    assert [row["result"] for row in (first, duplicate, injected)] == ["a", None, None]
    assert "UniqueViolation" in duplicate["last_error"]
    assert "Create each Statement when its module is imported" in injected["last_error"]
    (note,) = await runner.pool.fetch("SELECT * FROM notes")
    assert tuple(note) == ("a", runner.workspace_id, [ordinary_tasks.WRITTEN_AT], b"\xff", {"a": 1})
    (event,) = await runner.pool.fetch("SELECT data FROM outbox WHERE type = 'application.emitted'")
    assert (event["data"]["name"], event["data"]["data"]) == ("note.saved", {"text": "a"})
    assert await runner.pool.fetchval("SELECT count(*) FROM work_items WHERE kind LIKE '%.retain'") == 1


async def test_application_overrides_built_in_handlers_and_server_packages(
    runner: RunnerHarness, tmp_path: Path
) -> None:
    (tmp_path / "api").mkdir()  # Without __init__.py, in the server's own environment.
    (tmp_path / "api/jobs.py").write_text(
        "import runlane_sdk\n@runlane_sdk.task(name='render_doc')\ndef render_doc(doc_id): return doc_id"
    )
    application = await load_application(["api/jobs.py"], tmp_path, "", ProcessLimits())

    config = ExecutorConfig("w1", [built_in_program(), application], WorkerSlots(1, 0))
    async with SteppedExecutor.open(runner.pool, config) as executor:
        assert (await run(runner, executor, "render_doc", doc_id="ours"))["result"] == "ours"


@pytest.mark.parametrize(
    ("source", "python", "message"),
    [
        ("import nowhere", "", "(?s)No module named 'nowhere'\n.*broken.py\", line 1,.*--python"),
        ("raise ModuleNotFoundError('Kein Modul')", "", "(?s)Kein Modul\n.*--python"),
        ("raise ValueError('No module named x')", "", "ValueError: No module named x$"),
        ("raise SystemExit('bad config')", "", "SystemExit: bad config"),
        ("import os; print('last words'); os._exit(3)", "", "exit code 3. last words"),
        ("", "", "has no handlers"),
        ("", "/nowhere/python", "/nowhere/python.*No such file"),
    ],
)
async def test_broken_application_is_explained(
    tmp_path: Path, source: str, python: str, message: str
) -> None:
    (tmp_path / "broken.py").write_text(source)

    with pytest.raises(Invalid, match=message):
        await load_application(["broken"], tmp_path, python, ProcessLimits())


async def test_slow_imports_time_out(tmp_path: Path) -> None:
    (tmp_path / "stuck.py").write_text("import time; time.sleep(600)")
    limits = ProcessLimits(import_timeout_s=0.2)

    with pytest.raises(Invalid, match=r"more than 0\.2 s\. Move slow imports"):
        await load_application(["stuck"], tmp_path, "", limits)
