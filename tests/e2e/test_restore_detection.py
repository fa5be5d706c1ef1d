"""Real backups are noticed without any command, and real restarts are not taken for one."""

import asyncio
import os
import shutil
import subprocess
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime
from urllib.parse import urlsplit

import pytest

from runlane.cli.platform import PlatformOptions, open_platform
from runlane.db.connection import open_pool
from runlane.db.errors import DRIVER_ERRORS
from runlane.local.embedded.privileges import unprivileged_identity
from runlane.maintenance.restore_detection import MAX_LOSS
from runlane_sdk import Client
from tests.e2e.commands import run_command
from tests.e2e.installation_client import LIMIT_S, task_environment
from tests.e2e.test_restore import Site
from tests.support.databases import execute_as_admin
from tests.support.servers.postgres import open_cluster
from tests.support.servers.sources import postgres_bin
from tests.support.waiting import until
from tests.support.work import restore_tasks

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

RESTORES = "SELECT count(*) FROM pauses WHERE level = 'restore'"
LOSS = "SELECT lost_commits_at FROM database_progress"


@asynccontextmanager
async def open_site(folder, fork_server, **settings):
    chosen = PlatformOptions(folder, guarded=True, fork_server=fork_server, is_compact=True)
    async with (
        open_platform(chosen, task_environment(folder) | settings) as platform,
        await open_pool(platform.settings.database_system_url, size=1, name="test") as pool,
    ):
        yield Site(folder, None, pool, platform)


async def pay(site, name):
    profile = site.platform.profile
    with Client(profile.api_url, profile.api_key) as client:
        await asyncio.to_thread(restore_tasks.build.using(client).enqueue, name)


async def wait_for_check(site):
    since = datetime.now(UTC)

    async def is_checked():
        with suppress(*DRIVER_ERRORS):
            return await site.pool.fetchval("SELECT checked_at > $1 FROM database_progress", since)

    await until(is_checked, LIMIT_S, 0.2)


async def assert_keeps_working(site, name):
    await wait_for_check(site)
    await pay(site, name)
    await until(lambda: site.effects[name], LIMIT_S)
    assert await site.pool.fetchval(RESTORES) == 0


def run(*argv, **options):
    subprocess.run(argv, check=True, **options)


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
            await assert_keeps_working(site, f"payment {start}")
            assert await site.pool.fetchval(LOSS) is None


async def test_failovers_are_taken_for_no_restore_and_only_lost_commits_are_reported(tmp_path, fork_server):
    async with (
        open_cluster(tmp_path / "database") as cluster,
        open_site(tmp_path / "state", fork_server, **cluster.environment()) as site,
    ):
        for number, loses_commits in enumerate((False, False, False, True)):
            await cluster.start_replica()
            if loses_commits:
                await cluster.stop_replication()
                await wait_for_check(site)
                await asyncio.sleep(1)  # The marks are written after the check's commit.
            else:
                await cluster.demote()
            await cluster.lose_primary()
            await cluster.promote()

            await assert_keeps_working(site, f"payment {number}")
            assert (await site.pool.fetchval(LOSS) is not None) == loses_commits


async def test_pg_upgrade_is_taken_for_no_restore(tmp_path, fork_server):
    folder, programs = tmp_path / "state", postgres_bin(os.environ)
    async with open_site(folder, fork_server) as site:
        await assert_keeps_working(site, "before")
        password = urlsplit(str(site.platform.stack.database_admin)).password
    home = folder / "postgres"
    identity = unprivileged_identity(programs / "postgres", home)
    locale = ("-E", "UTF8", "--locale=C", "--locale-provider=builtin", "--builtin-locale=C.UTF-8")
    for program, *arguments in (
        ("initdb", "-D", "new", *locale),
        ("pg_upgrade", "-b", programs, "-d", "data", "-D", "new", "--socketdir=/tmp"),
    ):
        argv = (*identity.prefix, programs / program, "-U", "postgres", "--no-sync", *arguments)
        run(*argv, cwd=home, user=identity.user, env=os.environ | {"PGPASSWORD": password})
    copy(home / "new", home / "data")

    async with open_site(folder, fork_server) as site:
        await assert_keeps_working(site, "after")
        assert await site.pool.fetchval(LOSS) is None
