"""The documented setup, backup and restore commands, run without a superuser on servers of their own."""

import asyncio
import os
import re
from collections.abc import AsyncIterator
from pathlib import Path
from urllib.parse import urlsplit

import asyncpg
import pytest
from temporalio.client import Client, WorkflowExecutionStatus

from runlane.cli.commands.migration import migrate_database
from runlane.clients.storage import Storage
from runlane.core import names
from runlane.db.connection import open_connection, open_pool, workspace_transaction
from runlane.local.embedded.supervisor import Stack
from runlane.maintenance import invariants
from runlane.settings import Settings
from tests.support.databases import execute_as_admin
from tests.support.factories import insert_pending_run, insert_target, insert_workspace
from tests.support.paths import ROOT
from tests.support.servers.daemons import require_program
from tests.support.servers.sources import postgres_bin, temporal_cli
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow]


@pytest.fixture
async def servers(tmp_path: Path) -> AsyncIterator[Stack]:
    """Servers without Runlane's database and roles, and with an administrator as a hosted service has it."""
    require_program("rclone")
    async with Stack.open(tmp_path / "stack", os.environ, guarded=True) as stack:
        await execute_as_admin(
            stack,
            "DROP DATABASE runlane",
            "DROP ROLE runlane, runlane_api, runlane_member, runlane_system, runlane_backup, runlane_worker",
            "CREATE ROLE admin LOGIN CREATEROLE CREATEDB BYPASSRLS PASSWORD 'admin'",
        )
        yield stack


def documented_commands(page: str, heading: str) -> str:
    text = (ROOT / "docs" / "operations" / page).read_text()
    section = text.partition(f"# {heading}\n")[2].partition("\n#")[0]
    blocks = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)
    assert blocks
    return "".join(blocks)


def shell_environment(stack: Stack, folder: Path) -> dict[str, str]:
    urls, server = stack.urls, f"127.0.0.1:{stack.port('postgres')}"
    programs = (postgres_bin(os.environ), temporal_cli().parent, os.environ["PATH"])
    return {
        "PATH": os.pathsep.join(map(str, programs)),
        "HOME": str(folder),
        "ADMIN_URL": f"postgres://admin:admin@{server}/postgres",
        "BACKUP_URL": f"postgres://runlane_backup:backup@{server}/runlane",
        "RUNLANE_DATABASE_URL": urls.database_owner,
        "RUNLANE_POSTGRES_OWNER_PASSWORD": str(urlsplit(urls.database_owner).password),
        "RUNLANE_POSTGRES_API_PASSWORD": str(urlsplit(urls.database_api).password),
        "RUNLANE_POSTGRES_SYSTEM_PASSWORD": str(urlsplit(urls.database_system).password),
        "RUNLANE_POSTGRES_BACKUP_PASSWORD": "backup",
        "TEMPORAL_ADDRESS": urls.temporal_address,
        "RCLONE_CONFIG_S3_TYPE": "s3",
        "RCLONE_CONFIG_S3_PROVIDER": "Other",
        "RCLONE_CONFIG_S3_LIST_VERSION": "2",
        "RCLONE_CONFIG_S3_ENDPOINT": urls.s3_endpoint,
        "RCLONE_CONFIG_S3_ACCESS_KEY_ID": urls.s3_access_key,
        "RCLONE_CONFIG_S3_SECRET_ACCESS_KEY": urls.s3_secret_key,
    }


async def run(script: str, folder: Path, env: dict[str, str], *, succeeds: bool = True) -> str:
    pipe = asyncio.subprocess.PIPE
    shell = await asyncio.create_subprocess_exec(
        "sh", "-euc", script, cwd=folder, env=env, stdout=pipe, stderr=pipe
    )
    out, err = await shell.communicate()
    assert (shell.returncode == 0) == succeeds, err.decode()
    return (out if succeeds else err).decode()


async def test_documented_commands_restore_an_installation(servers: Stack, tmp_path: Path) -> None:
    env, urls = shell_environment(servers, tmp_path), servers.urls
    settings = Settings.model_validate(
        {k.removeprefix("RUNLANE_").lower(): v for k, v in servers.environment().items()}
    )
    (tmp_path / "runlane").symlink_to(ROOT / "runlane")
    setup = documented_commands("managed-services.md", "Setup without a superuser")
    assert "Set RUNLANE_POSTGRES" in await run(
        setup, tmp_path, env | {"RUNLANE_POSTGRES_API_PASSWORD": ""}, succeeds=False
    )
    await run(setup, tmp_path, env)
    await migrate_database(settings)
    async with await open_pool(urls.database_system, size=1) as pool:
        ours, theirs = [await insert_workspace(pool, name) for name in ("ours", "theirs")]
        await insert_target(pool, ours, "domain", "ours.test")
        await insert_pending_run(pool, theirs, jobs=3)
        violations = await find_violations(urls.database_system)
    buckets = [Storage(settings.storage, name) for name in names.BUCKETS]
    for bucket in buckets:
        await bucket.put("folder/object", b"content")
    temporal = await Client.connect(urls.temporal_address)
    workflow = await temporal.start_workflow("stale", id="stale", task_queue="none")
    await until(lambda: is_listed(temporal))
    dump = 'pg_dump --dbname "$BACKUP_URL" --restrict-key same --no-statistics'
    before = await run(dump, tmp_path, env)

    await run(documented_commands("backup/own-servers.md", "Backup"), tmp_path, env)
    async with open_connection(urls.database_system) as conn:
        await insert_workspace(conn, "lost")
    for bucket in buckets:
        await bucket.discard(["folder/object"])
    await run(documented_commands("backup/own-servers.md", "Restore"), tmp_path, env)
    await migrate_database(settings)

    assert "ours.test" in before
    assert comparable(await run(dump, tmp_path, env)) == comparable(before)
    assert [await bucket.get_size("folder/object") for bucket in buckets] == [len(b"content")] * 3
    assert await find_violations(urls.database_system) == violations
    async with await open_pool(urls.database_api, size=1) as pool, workspace_transaction(pool, ours) as conn:
        assert await conn.fetchval("SELECT array_agg(value) FROM targets") == ["ours.test"]
    async with open_connection(env["BACKUP_URL"]) as conn:
        with pytest.raises(asyncpg.InsufficientPrivilegeError):
            await conn.execute("DELETE FROM targets")

    async def is_terminated() -> bool:
        return (await workflow.describe()).status is WorkflowExecutionStatus.TERMINATED

    await until(is_terminated, 60)


async def is_listed(temporal: Client) -> bool:
    return (await temporal.count_workflows("WorkflowId = 'stale'")).count > 0


async def find_violations(url: str) -> list[str]:
    async with await open_pool(url, size=1) as pool, pool.acquire() as conn:
        return [violation.name for violation in await invariants.check(conn, None, at_rest=False)]


def comparable(dump: str) -> list[str]:
    """Ignore the order of rows, and parentheses, which PostgreSQL simplifies when it parses a dump."""
    return sorted(re.sub(r"[()]", "", dump).splitlines())
