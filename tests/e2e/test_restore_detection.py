"""Real backups are noticed without any command, and real restarts are not taken for one."""

import asyncio
import shutil
import subprocess
from contextlib import asynccontextmanager

import pytest

from runlane.cli.platform import PlatformOptions, open_platform
from runlane.db.connection import open_pool
from runlane.maintenance.restore_detection import MAX_LOSS
from runlane_sdk import Client
from tests.e2e.commands import run_command
from tests.e2e.installation_client import LIMIT_S, task_environment
from tests.e2e.test_restore import Site
from tests.support.databases import execute_as_admin
from tests.support.waiting import until
from tests.support.work import restore_tasks

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

RESTORES = "SELECT count(*) FROM pauses WHERE level = 'restore'"


@asynccontextmanager
async def open_site(folder, fork_server):
    chosen = PlatformOptions(folder, guarded=True, fork_server=fork_server, is_compact=True)
    async with (
        open_platform(chosen, task_environment(folder)) as platform,
        await open_pool(platform.settings.database_system_url, size=1, name="test") as pool,
    ):
        yield Site(folder, None, pool, platform)


async def pay(site, name):
    profile = site.platform.profile
    with Client(profile.api_url, profile.api_key) as client:
        await asyncio.to_thread(restore_tasks.build.using(client).enqueue, name)


def run(*argv):
    subprocess.run(argv, check=True)


def copy(source, target):
    shutil.rmtree(target, ignore_errors=True)
    run("cp", "-a", source, target)


@pytest.mark.parametrize("how", ["pg_restore", "base backup", "state directory"])
async def test_restore_is_noticed_and_repeats_no_payment(tmp_path, fork_server, how):
    folder, backup = tmp_path / "state", tmp_path / "backup"
    async with open_site(folder, fork_server) as site:
        await site.platform.stack.stop_process("work")
        await pay(site, "payment")
        await site.platform.stack.stop_process("services")
        if how == "pg_restore":
            site.run_postgres_tool("pg_dump", "--format=custom", "--file", backup)
    if how == "base backup":
        copy(folder / "postgres", backup)
        await asyncio.sleep(MAX_LOSS.total_seconds())
    elif how == "state directory":
        run("tar", "-C", tmp_path, "-cpf", backup, "state")
    async with open_site(folder, fork_server) as site:
        await until(lambda: site.effects["payment"], LIMIT_S)
        if how == "pg_restore":
            stack = site.platform.stack
            await asyncio.gather(*map(stack.stop_process, ("work", "services")))
            await execute_as_admin(
                stack, "DROP DATABASE runlane WITH (FORCE)", "CREATE DATABASE runlane OWNER runlane"
            )
            site.run_postgres_tool("pg_restore", "--single-transaction", backup)
    if how == "base backup":
        copy(backup, folder / "postgres")
    elif how == "state directory":
        shutil.rmtree(folder)
        run("tar", "-C", tmp_path, "-xpf", backup)

    async with open_site(folder, fork_server) as site:
        before = site.effects
        await pay(site, "later")
        refused = await run_command(folder, "work", "list")
        listed = await run_command(folder, "admin", "restored", "--list")
        assert "access is held" in refused.err
        assert ("command line" in listed.out, "--confirm-access" in listed.err) == (True, True)
        for option in ("--confirm-access", "--discard"):
            assert (await run_command(folder, "admin", "restored", option)).code == 0
        assert (await run_command(folder, "work", "list")).code == 0
        assert site.effects == before

        await run_command(folder, "admin", "restored", "--release")

        await until(lambda: site.effects["later"], LIMIT_S)
        assert site.effects - before == {"later": 1}
        assert await site.pool.fetchval(RESTORES) == 1


async def test_twenty_restarts_and_kills_are_taken_for_no_restore(tmp_path, fork_server):
    folder = tmp_path / "state"
    for start in range(4):
        async with open_site(folder, fork_server) as site:
            stack = site.platform.stack
            for name in ("postgres", "valkey", "services", "postgres"):
                await stack.wait_for_restart(name, stack.kill(name))
            await stack.restart("services")
            await pay(site, f"payment {start}")
            await until(lambda name=f"payment {start}": site.effects[name], LIMIT_S)
            assert await site.pool.fetchval(RESTORES) == 0
            assert await site.pool.fetchval("SELECT lost_commits_at FROM database_progress") is None
