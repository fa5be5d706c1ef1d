"""Keeping an installation: a restore in the middle of runs, and a detached `runlane up`."""

import asyncio
import json
import os
import signal
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

import pytest
from temporalio.client import Client as Temporal

from runlane.cli.client import ApiClient
from runlane.cli.platform import PROCESSES, Platform, PlatformOptions, open_platform
from runlane.db.connection import open_pool
from runlane.local.embedded.fork_server import ForkServer
from runlane.local.embedded.processes import LOG_ROTATE_BYTES
from runlane.local.embedded.state import StackState
from runlane_sdk import Client
from tests.e2e.commands import find_processes, run_command
from tests.e2e.installation_client import LIMIT_S, InstallationClient, build_release, task_environment
from tests.support.databases import execute_as_admin
from tests.support.servers.sources import postgres_bin
from tests.support.waiting import until
from tests.support.work import restore_tasks

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


@dataclass
class Site(InstallationClient):
    platform: Platform

    def run_postgres_tool(self, name: str, *arguments: object) -> None:
        url = str(self.platform.stack.database_admin).removesuffix("postgres") + "runlane"
        subprocess.run([postgres_bin(os.environ) / name, "--dbname", url, *map(str, arguments)], check=True)


@asynccontextmanager
async def open_site(folder: Path, fork_server: ForkServer | None) -> AsyncIterator[Site]:
    options = PlatformOptions(folder, ("127.0.0.1/32",), guarded=True, fork_server=fork_server)
    async with (
        open_platform(options, task_environment(folder)) as platform,
        await open_pool(platform.settings.database_system_url, size=1, name="test") as pool,
    ):
        with ApiClient(platform.profile) as api:
            yield Site(folder, api, pool, platform)


async def test_nothing_with_side_effects_resumes_until_the_release(
    tmp_path: Path, fork_server: ForkServer | None
) -> None:
    folder, dump = tmp_path / "state", tmp_path / "runlane.dump"
    async with open_site(folder, fork_server) as site:
        stack, profile = site.platform.stack, site.platform.profile
        names = ("approved", "cancelled", "queued", "untouched")
        approved, cancelled, queued, untouched = runs = [await site.start(build_release(n)) for n in names]
        for run_id in runs:
            await site.wait_for_run(run_id, "awaits approval")
        with Client(profile.api_url, profile.api_key) as client:
            deploy, build = restore_tasks.deploy.using(client), restore_tasks.build.using(client)
            await asyncio.to_thread(deploy.enqueue, "running")
            await until(lambda: site.effects["running"], LIMIT_S)
            # At the backup, one deploy is running, one is a step's queued item, and two items wait.
            os.kill(stack.pid("work"), signal.SIGSTOP)
            await site.post(f"/runs/{queued}/steps/approve/approve")
            await site.wait_for(
                "SELECT work_item_id FROM jobs WHERE run_id = $1 AND step_id = 'deploy'", queued
            )
            await asyncio.to_thread(deploy.enqueue, "waiting")
            later = build.using(delay=timedelta(days=1))
            delayed = await asyncio.to_thread(later.enqueue, "delayed")
        target = (await site.post("/targets", value="127.0.0.1"))["id"]
        ports = {"run": "portprobe", "config": {"ports": str(stack.port("api"))}}
        os.kill(stack.pid("scan"), signal.SIGSTOP)
        scan = await site.start({"name": "scan", "jobs": {"ports": ports}}, scope={"targets": [target]})
        # This scan's workflow stays open, and after the restore it remembers a batch as done that is not.
        gate = {"run": "approval", "needs": ["ports"]}
        jobs = {"ports": ports, "gate": gate}
        gated = await site.start({"name": "gated", "jobs": jobs}, scope={"targets": [target]})
        await site.wait_for("SELECT 1 FROM dispatches WHERE run_id = $1", gated)
        site.run_postgres_tool("pg_dump", "--format=custom", "--file", dump)

        (folder / restore_tasks.GO).touch()
        for name in ("work", "scan"):
            os.kill(stack.pid(name), signal.SIGCONT)
        await site.post(f"/runs/{approved}/steps/approve/approve")
        await site.post(f"/runs/{cancelled}/cancel")
        for run_id, status in {approved: "completed", queued: "completed", cancelled: "cancelled"}.items():
            await site.wait_for_run(run_id, status)
        await site.wait_for_run(gated, "awaits approval")
        await until(lambda: site.effects["waiting"], LIMIT_S)
        before = site.effects
        assert set(before.values()) == {1}

        # Only PostgreSQL goes back in time. Temporal, the stream and the buckets stay in the present.
        await asyncio.gather(*map(stack.stop_process, ("scan", "work")))
        await asyncio.gather(*map(stack.stop_process, PROCESSES))
        temporal = await Temporal.connect(stack.urls.temporal_address)
        await temporal.get_workflow_handle(f"run/{untouched}").terminate()
        await execute_as_admin(
            stack, "DROP DATABASE runlane WITH (FORCE)", "CREATE DATABASE runlane OWNER runlane"
        )
        site.run_postgres_tool("pg_restore", "--single-transaction", dump)

    held = await run_command(folder, "admin", "restored")
    assert held.code == 0, held.err
    assert "command line" in held.out

    async with open_site(folder, fork_server) as site:
        await site.wait_for_run(scan, "completed")
        await site.wait_for("SELECT 1 FROM jobs WHERE run_id = $1 AND step_id = 'gate'", gated)
        await site.wait_for("SELECT count(*) = 1 FROM work_items WHERE reason = 'interrupted'")
        for run_id in runs:
            await site.wait_for_run(run_id, "paused")
        # The review: what has already happened is cancelled, without its undo.
        for run_id in (approved, cancelled):
            discarded = await run_command(folder, "admin", "restored", "--discard", "--only", str(run_id))
            assert discarded.code == 0, discarded.err
            await site.wait_for_run(run_id, "cancelled")
        await site.post(f"/runs/{untouched}/steps/approve/approve")
        await site.wait_for("SELECT 1 FROM jobs WHERE run_id = $1 AND step_id = 'deploy'", untouched)
        listed = await run_command(folder, "work", "list", "--status", "runnable", "--json")
        items = [each for each in json.loads(listed.out)["items"] if each["kind"].startswith("restore.")]
        assert [each["warning"].partition(".")[0] for each in items] == ["Paused after a restore"] * 3
        (waiting,) = (each["id"] for each in items if each["kind"] == "restore.deploy" and not each["label"])
        await site.post(f"/work-items/{waiting}/cancel")
        assert site.effects == before

        released = await run_command(folder, "admin", "restored", "--release")

        assert released.code == 0, released.err
        for run_id in (untouched, queued):
            await site.wait_for_run(run_id, "completed")
        assert site.effects - before == {"untouched deploy": 1, "queued deploy": 1}
        is_delayed = "SELECT status = 'runnable' AND run_after > now() FROM work_items WHERE id = $1"
        assert await site.pool.fetchval(is_delayed, delayed.id)
        doctor = await run_command(folder, "doctor", "--invariants", "--json")
        assert {each["name"]: each["level"] for each in json.loads(doctor.out)}["invariants"] == "ok"


async def test_detached_installation_restarts_processes_and_rotates_logs(tmp_path: Path) -> None:
    folder = tmp_path / ".runlane"

    def get_pid(name: str) -> int:
        return StackState.load(folder).processes[name].pid

    try:
        up = await run_command(folder, "up", "--detach")
        assert up.code == 0, up.err
        assert "stack.busy" in (await run_command(folder, "up", "--detach")).err
        killed, log = get_pid("services"), folder / "logs/services.log"

        os.kill(killed, signal.SIGKILL)
        os.truncate(log, LOG_ROTATE_BYTES + 1)

        await until(lambda: get_pid("services") != killed and log.stat().st_size < LOG_ROTATE_BYTES, LIMIT_S)
        assert log.with_suffix(".log.1").stat().st_size > LOG_ROTATE_BYTES
        assert "process_died" in (folder / "logs/up.log").read_text()
    finally:
        await run_command(folder, "down")
    await until(lambda: not find_processes(folder))
