"""Saving an edit while a worker with `--reload` runs tasks. `tests/e2e/test_reload.py` covers steps."""

import asyncio
import sys
from asyncio import to_thread
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil
import pytest
from structlog.testing import capture_logs

from runlane.db.connection import Pool
from runlane.processes.queue_worker import load_configured_application
from runlane.settings import Settings
from runlane.work.runner.pool import ProcessPool
from runlane.work.runner.process import HandlerProcess, Program
from runlane_sdk import Client
from tests.support.waiting import is_process_alive, until
from tests.support.work.work_runner_harness import run_worker

pytestmark = [pytest.mark.integration, pytest.mark.slow]

SOURCE = """
import os, pathlib, time
from datetime import timedelta
from runlane_sdk import hook, task
@hook("stop")
def stop():
    time.sleep(0.2)
    pathlib.Path(f"stopped-{{os.getpid()}}").touch()
@task({options})
def hold(gate: str):
    with open(f"{{gate}}.starts", "a") as log:
        print(os.getpid(), file=log)
    while not os.path.exists(gate):
        time.sleep(0.02)
    return {version}
@task
def quick(): return [{version}, os.getpid()]
"""
FIRST_OUTCOME = "SELECT outcome::text FROM work_attempts WHERE item_id = $1 AND attempt = 1"


@dataclass
class Project:
    """An application whose task `hold` runs until its gate is opened. Tasks return their code's version."""

    folder: Path
    settings: Settings
    pool: Pool
    client: Client
    version: int = 0
    stop: asyncio.Event = field(default_factory=asyncio.Event)
    interrupt: asyncio.Event = field(default_factory=asyncio.Event)

    def save(self, options: str = "") -> None:
        self.version += 1
        (self.folder / "shop.py").write_text(SOURCE.format(version=self.version, options=options))

    async def wait_for_versions(self, count: int) -> None:
        await until(lambda: self.pool.fetchval("SELECT count(answered_at) = $1 FROM release_workers", count))

    async def reload(self, options: str = "") -> None:
        self.save(options)
        await self.wait_for_versions(self.version)

    @asynccontextmanager
    async def serve(self, options: str = "", drain_s: float = 0) -> AsyncIterator[asyncio.Task[None]]:
        self.save(options)
        changes = {"work_apps": "shop", "work_app_dir": self.folder, "drain_timeout_s": drain_s}
        settings = self.settings.model_copy(update=changes)
        worker = asyncio.create_task(
            run_worker(settings, self.stop, python=sys.executable, reload=True, interrupt=self.interrupt)
        )
        try:
            await until(
                lambda: worker.done() or self.pool.fetchval("SELECT max(answered_at) FROM release_workers")
            )
            assert not worker.done()
            yield worker
        finally:
            self.stop.set()
            self.interrupt.set()
            await worker

    async def hold(self, gate: str) -> Any:
        """Enqueue `hold`, and return its handle once it runs."""
        item = await to_thread(self.client.enqueue, "shop.hold", {"gate": gate})
        await until(lambda: self.list_starts(gate))
        return item

    def list_starts(self, gate: str) -> list[int]:
        """Return the process of each attempt."""
        log = self.folder / f"{gate}.starts"
        return [int(pid) for pid in log.read_text().split()] if log.exists() else []

    def list_handlers(self) -> list[psutil.Process]:
        """Return the worker's child processes that have the application's directory."""
        children = psutil.Process().children()
        return [each for each in children if each.as_dict(["cwd"])["cwd"] == str(self.folder)]

    def open(self, gate: str) -> None:
        (self.folder / gate).touch()

    async def run_quick(self) -> Any:
        return await (await to_thread(self.client.enqueue, "shop.quick", {})).aresult(60)

    async def find_problem(self) -> str:
        return await self.pool.fetchval("SELECT error FROM parked_units WHERE loop ~ '^reload'") or ""


@pytest.fixture
def project(settings: Settings, pool: Pool, client: Client, tmp_path: Path) -> Project:
    (tmp_path / "app").mkdir()
    return Project(tmp_path / "app", settings, pool, client)


@pytest.mark.core
async def test_running_task_finishes_on_old_code_while_new_code_serves(project: Project) -> None:
    async with project.serve("max_attempts=1"):
        held = await project.hold("a")
        _, idle_pid = await project.run_quick()
        await project.reload()

        assert (await project.run_quick())[0] == 2
        await until(lambda: not is_process_alive(idle_pid))
        live = "SELECT count(DISTINCT worker) = 1 FROM work_kinds WHERE live_until > now()"
        await until(lambda: project.pool.fetchval(live))  # The old schedules and limits have ended.
        assert (await to_thread(project.client.get_item, held.id)).warning is None
        project.open("a")
        assert await held.aresult(60) == 1
        (pid,) = project.list_starts("a")
        await until(lambda: not is_process_alive(pid))
        assert (project.folder / f"stopped-{pid}").exists()


@pytest.mark.ci
async def test_version_starts_no_process_that_would_import_an_edit(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    loading = asyncio.Event()

    async def load_late(*arguments: Any) -> Program:
        if project.version > 1:
            await loading.wait()
        return await load_configured_application(*arguments)

    monkeypatch.setattr("runlane.processes.queue_worker.load_configured_application", load_late)
    async with project.serve():
        (server,) = project.list_handlers()
        processes = [server, *server.children(recursive=True)]  # Its forks have the loaded code too.
        project.save()
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        await until(lambda: not any(is_process_alive(process.pid) for process in processes))
        item = await to_thread(project.client.enqueue, "shop.quick", {})
        await until(lambda: project.pool.fetchval(FIRST_OUTCOME, item.id))

        assert await project.pool.fetchval(FIRST_OUTCOME, item.id) == "released"
        loading.set()
        assert (await item.aresult(60))[0] == 2


@pytest.mark.ci
async def test_work_goes_on_beside_a_slow_task_after_a_broken_edit(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    released: list[HandlerProcess] = []
    release = ProcessPool.release

    def record(pool: ProcessPool[HandlerProcess], child: HandlerProcess) -> None:
        release(pool, child)
        released.append(child)

    monkeypatch.setattr(ProcessPool, "release", record)
    async with project.serve():
        await project.hold("a")
        await until(lambda: len(released) == 2)  # The first process when it started, and then the spare.
        (project.folder / "shop.py").write_text("def (")
        await until(project.find_problem)

        assert (await project.run_quick())[0] == 1


async def test_saves_and_a_broken_edit_leave_a_running_task_alone(project: Project) -> None:
    async with project.serve():
        held = await project.hold("a")
        for _ in range(4):  # Versions that ran nothing do not count toward the bound.
            await project.reload()
        (project.folder / "shop.py").write_text("def (")
        await until(project.find_problem)
        assert "The saved code does not load" in await project.find_problem()
        assert (await project.run_quick())[0] == 5
        await project.reload()

        project.open("a")
        assert await held.aresult(60) == 1
        assert len(project.list_starts("a")) == 1
        assert not await project.find_problem()


@pytest.mark.ci
async def test_reload_waits_at_the_bound_and_says_so(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("runlane.processes.queue_worker.MAX_OLD_VERSIONS", 2)
    async with project.serve():
        first = await project.hold("a")
        await project.reload()
        second = await project.hold("b")
        await project.reload()
        project.save()
        await until(project.find_problem)

        problem = await project.find_problem()
        assert "The reload is waiting" in problem
        assert "shop.hold (2 running)" in problem
        assert (await project.run_quick())[0] == 3
        project.save()
        project.open("b")
        await project.wait_for_versions(4)
        assert (await project.run_quick())[0] == 5
        assert not await project.find_problem()
        project.open("a")
        assert [await first.aresult(60), await second.aresult(60)] == [1, 2]


async def test_old_attempt_keeps_its_lease_and_can_be_cancelled(project: Project) -> None:
    async with project.serve("lease=timedelta(seconds=30)"):
        held = await project.hold("a")
        await project.reload()
        later = await project.pool.fetchval("SELECT now() + interval '35 s'")
        await until(lambda: project.pool.fetchval("SELECT lease_expires_at > $1 FROM work_items", later))

        await held.acancel()
        (pid,) = project.list_starts("a")
        await until(lambda: not is_process_alive(pid))


async def test_old_attempt_times_out(project: Project) -> None:
    async with project.serve("timeout=timedelta(seconds=8)"):
        await project.hold("a")
        await project.reload()

        await until(lambda: project.pool.fetchval("SELECT reason = 'timeout' FROM work_items"))
        (pid,) = project.list_starts("a")
        await until(lambda: not is_process_alive(pid))


async def test_old_attempt_counts_toward_the_limit_that_the_new_code_sets(project: Project) -> None:
    async with project.serve("concurrency=1"):
        await project.hold("a")
        await project.reload("concurrency=2")
        await project.hold("b")
        third = await to_thread(project.client.enqueue, "shop.hold", {"gate": "c"})
        await project.run_quick()

        assert await third.astatus() == "runnable"
        project.open("a")
        project.open("c")
        assert await third.aresult(60) == 2


@pytest.mark.ci
async def test_stopping_worker_names_the_tasks_of_all_versions_and_waits(project: Project) -> None:
    before = set(psutil.Process().children(recursive=True))
    with capture_logs() as lines:
        async with project.serve(drain_s=600) as worker:
            old = await project.hold("a")
            await project.reload()
            new = await project.hold("b")
            await project.reload()
            project.stop.set()
            await until(lambda: any(line["event"] == "worker_draining" for line in lines))
            project.open("a")
            assert await old.aresult(60) == 1
            assert not worker.done()

    (detail,) = (line["detail"] for line in lines if line["event"] == "worker_draining")
    assert "up to 600 s" in detail
    assert "shop.hold (2 running)" in detail
    assert await new.astatus() == "runnable"  # Leaving the block was the second Ctrl-C.
    started = set(psutil.Process().children(recursive=True)) - before
    assert [each for each in started if "postgres" not in each.name()] == []


async def test_old_attempt_is_handed_back_after_the_drain_timeout(project: Project) -> None:
    async with project.serve(drain_s=0.2) as worker:
        held = await project.hold("a")
        await project.reload()
        project.stop.set()
        await worker

    assert await held.astatus() == "runnable"
    assert not is_process_alive(project.list_starts("a")[0])
