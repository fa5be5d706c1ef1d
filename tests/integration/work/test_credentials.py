"""Creating, rotating and revoking the credentials of applications' workers."""

import asyncio
import re
from contextlib import closing
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit
from uuid import UUID, uuid4

import asyncpg
import pytest

from runlane.cli.local_credential import ensure_local_credential
from runlane.core.errors import Invalid
from runlane.db.connection import Pool, open_connection, register_codecs
from runlane.local.doctor.servers import check_worker_roles
from runlane.local.embedded.supervisor import Stack
from runlane.settings import Settings
from runlane.work.applications import register_kinds
from runlane.work.credentials import WorkspaceChoice, build_url
from runlane_sdk.kinds import OpenPayload, WorkKind
from tests.support.cli import CommandResult, run_cli
from tests.support.databases import execute_as_admin
from tests.support.factories import insert_workspace
from tests.support.paths import ROOT
from tests.support.tcp import serve_tcp
from tests.support.waiting import until

pytestmark = pytest.mark.integration

BILL = WorkKind(name="bill", payload=OpenPayload)


class Operator:
    """Runs `runlane admin` for a credential whose name no other test uses, since roles outlive a database."""

    def __init__(self, settings: Settings, folder: Path) -> None:
        self.name = f"t{uuid4().hex[:12]}"
        self.settings = settings
        self._folder = folder

    async def run(self, *arguments: str, url: str = "") -> CommandResult:
        env = {
            "RUNLANE_DATABASE_URL": self.settings.database_url,
            "RUNLANE_DATABASE_SYSTEM_URL": self.settings.database_system_url,
            "RUNLANE_DATABASE_WORKER_URL": url,
        }
        return await asyncio.to_thread(run_cli, "admin", *arguments, env=env, cwd=self._folder)

    async def get_url(self, verb: str, *options: str) -> str:
        result = await self.run("credential", verb, self.name, *options)
        assert result.code == 0, result.err
        return result.out.strip()

    def build_url(self, password: str) -> str:
        return build_url(self.settings.database_url, self.name, password)


@pytest.fixture
async def operator(settings: Settings, workspace_id: UUID, tmp_path: Path) -> Operator:
    return Operator(settings, tmp_path)


async def list_visible(url: str) -> list[str]:
    async with open_connection(url) as conn:
        return [name for (name,) in await conn.fetch("SELECT name FROM workspaces ORDER BY name")]


async def is_locked_out(url: str) -> bool:
    (outcome,) = await asyncio.gather(list_visible(url), return_exceptions=True)
    return isinstance(outcome, asyncpg.InvalidAuthorizationSpecificationError)


async def list_audited(pool: Pool) -> list[tuple[Any, ...]]:
    rows = await pool.fetch(
        """SELECT data ->> 'action', name FROM outbox JOIN workspaces s ON s.id = workspace_id
           WHERE data ->> 'action' ^@ 'credential.' ORDER BY outbox.id"""
    )
    return [tuple(row) for row in rows]


@pytest.mark.core
async def test_rotation_and_revocation_end_open_sessions_and_are_audited(
    operator: Operator, pool: Pool
) -> None:
    first = await operator.get_url("create")
    await insert_workspace(pool, "later")
    assert await list_visible(first) == ["test"]

    async with open_connection(first) as stolen:
        await stolen.execute("ALTER ROLE CURRENT_USER SET statement_timeout = 1")
        second = await operator.get_url("rotate")
        await until(stolen.is_closed)
    assert await is_locked_out(first)
    async with open_connection(second) as stolen:
        assert await stolen.fetchval("SHOW statement_timeout") == "0"
        await operator.get_url("revoke")
        await until(stolen.is_closed)

    assert await is_locked_out(second)
    assert await list_audited(pool) == [
        (f"credential.{each}", "test") for each in ("create", "rotate", "revoke")
    ]
    assert "is revoked" in (await operator.run("credential", "rotate", operator.name)).err
    assert await list_visible(await operator.get_url("create", "--workspace", "later")) == ["later"]


async def test_revoked_credential_sees_nothing_even_if_its_session_survives(operator: Operator) -> None:
    async with open_connection(await operator.get_url("create", "--all-workspaces")) as conn:
        count = await conn.prepare("SELECT count(*) FROM workspaces")
        assert [await count.fetchval() for _ in range(8)] == [1] * 8  # PostgreSQL now keeps the plan.
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("runlane.work.credentials.sync_role", lambda *_: asyncio.sleep(0))
            await operator.get_url("revoke")

        assert await count.fetchval() == 0


@pytest.mark.parametrize("verb", ["rotate", "revoke"])
async def test_session_cannot_hold_up_a_rotation_or_revocation(operator: Operator, verb: str) -> None:
    url = await operator.get_url("create")
    async with open_connection(url) as stolen:
        await stolen.execute("BEGIN; ALTER ROLE CURRENT_USER PASSWORD 'own'; LOCK work_kinds")

        await operator.get_url(verb)

        await until(stolen.is_closed)
    assert await is_locked_out(url)
    assert await is_locked_out(operator.build_url("own"))


async def test_login_that_began_before_a_rotation_fails(operator: Operator, pool: Pool) -> None:
    url = await operator.get_url("create")
    server = urlsplit(url)
    may_finish = asyncio.Event()

    async def hold_back_the_challenge(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        upstream_reader, upstream = await asyncio.open_connection(server.hostname, server.port)

        async def copy(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
            with closing(target):
                while data := await source.read(4096):
                    if target is writer:
                        await may_finish.wait()
                    target.write(data)

        await asyncio.gather(copy(reader, upstream), copy(upstream_reader, writer), return_exceptions=True)

    async with serve_tcp(hold_back_the_challenge) as port:
        login = asyncio.create_task(
            is_locked_out(url.replace(f":{server.port}/", f":{port}/") + "?sslmode=disable")
        )
        await until(lambda: pool.fetchval("SELECT count(*) FROM pg_stat_activity WHERE state = 'starting'"))
        rotation = asyncio.create_task(operator.get_url("rotate"))
        await until(
            lambda: pool.fetchval("SELECT NOT rolcanlogin FROM pg_roles WHERE rolname = $1", server.username)
        )
        await asyncio.wait([rotation], timeout=0.5)  # Time to go wrong, by ending before that login.
        may_finish.set()

        assert await login
    assert await list_visible(await rotation) == ["test"]


async def test_several_workspaces_must_be_named(operator: Operator, pool: Pool) -> None:
    await insert_workspace(pool, "staging")
    create = ("credential", "create", operator.name)

    assert "there are 2 (staging, test)" in (await operator.run(*create)).err
    assert "'stage' not found" in (await operator.run(*create, "--workspace", "stage")).err
    assert "not both" in (await operator.run(*create, "--workspace", "test", "--all-workspaces")).err
    assert "'a; DROP' is invalid" in (await operator.run("credential", "create", "a; DROP")).err
    url = await operator.get_url("create", "--all-workspaces")
    await insert_workspace(pool, "future")
    assert await list_visible(url) == ["future", "staging", "test"]
    assert "exists" in (await operator.run(*create, "--all-workspaces")).err
    listed = await operator.run("credential", "list")
    assert f"{operator.name}\t*" in listed.out


async def test_apply_changes_only_what_differs_and_revives_no_password(
    operator: Operator, pool: Pool
) -> None:
    first, second = operator.build_url("a" * 24), operator.build_url("b:/@ " * 5)
    for _ in range(2):
        assert (await operator.run("credential", "apply", url=first)).code == 0
    await insert_workspace(pool, "staging")
    await operator.run("credential", "apply", url=second)
    assert await list_visible(second) == ["test"]
    await operator.run("credential", "apply", "--workspace", "staging", url=second)

    assert await list_visible(second) == ["staging"]
    assert await list_audited(pool) == [
        ("credential.create", "test"),
        ("credential.rotate", "test"),
        ("credential.update", "test"),
        ("credential.update", "staging"),
    ]
    assert "rotated or revoked" in (await operator.run("credential", "apply", url=first)).err
    await operator.get_url("revoke")
    assert "rotated or revoked" in (await operator.run("credential", "apply", url=second)).err
    assert "at least 24" in (await operator.run("credential", "apply", url=operator.build_url("short"))).err

    third, fourth = operator.build_url("c" * 24), operator.build_url("d" * 24)
    await operator.run("credential", "apply", "--workspace", "test", "--workspace", "staging", url=third)
    await operator.run("credential", "apply", url=fourth)

    for retired in (first, second, third):
        assert "rotated or revoked" in (await operator.run("credential", "apply", url=retired)).err
    assert await list_visible(fourth) == ["staging", "test"]


async def test_helm_job_has_only_the_secrets_that_apply_needs(operator: Operator, tmp_path: Path) -> None:
    template = (ROOT / "deploy/helm/templates/credentials.yaml").read_text()
    (listed,) = re.findall(r'set \$job "secrets" \(list (.+)\)', template)
    url = operator.build_url("a" * 24)
    env = {"RUNLANE_DATABASE_WORKER_URL": url}
    names = re.findall(r"\w+", listed)
    for name in names:
        env[f"RUNLANE_{name.upper()}"] = getattr(operator.settings, name)

    result = await asyncio.to_thread(run_cli, "admin", "credential", "apply", env=env, cwd=tmp_path)

    assert result.code == 0, result.err
    assert await list_visible(url) == ["test"]
    assert set(names) == {"database_url", "database_system_url"}


async def test_first_local_credential_keeps_the_workspaces_of_a_worker_without_one(
    operator: Operator, pool: Pool, tmp_path: Path
) -> None:
    await insert_workspace(pool, "staging")
    with pytest.raises(Invalid, match="Say which workspaces"):
        await ensure_local_credential(operator.settings, tmp_path, WorkspaceChoice())
    async with pool.acquire() as conn:
        await register_kinds(conn, [BILL], "web1.7-old")

    url = await ensure_local_credential(operator.settings, tmp_path, WorkspaceChoice())

    assert await list_visible(url) == ["staging", "test"]
    await ensure_local_credential(operator.settings, tmp_path, WorkspaceChoice(["test"]))
    await ensure_local_credential(operator.settings, tmp_path, WorkspaceChoice())
    assert await list_visible(url) == ["test"]


async def test_doctor_names_a_worker_without_a_credential(operator: Operator, pool: Pool) -> None:
    url = await operator.get_url("create", "--all-workspaces")
    async with pool.acquire() as conn:
        await register_kinds(conn, [BILL], "web1.7-old")
    async with open_connection(url) as conn:
        await register_codecs(conn)
        await register_kinds(conn, [BILL], "web1.8-new")
    (warning,) = await check_worker_roles(operator.settings)
    assert "web1.7-old" in warning.detail
    assert "web1.8-new" not in warning.detail
    await pool.execute("UPDATE work_kinds SET live_until = now() WHERE worker = 'web1.7-old'")
    assert await check_worker_roles(operator.settings) == []


async def test_revocation_ends_only_the_workers_of_its_credential(
    operator: Operator, pool: Pool, workspace_id: UUID, tmp_path: Path
) -> None:
    other = Operator(operator.settings, tmp_path)
    for each in (operator, other):
        url = await each.get_url("create")
        async with open_connection(url) as conn:
            await register_codecs(conn)
            await register_kinds(conn, [BILL], each.name, scope=[workspace_id])

    await operator.get_url("revoke")

    online = "SELECT array_agg(worker) FROM work_kinds WHERE live_until > now()"
    assert (await pool.fetchval(online), await list_visible(url)) == ([other.name], ["test"])


async def test_migration_recreates_the_roles_after_a_restore(
    operator: Operator, stack: Stack, tmp_path: Path
) -> None:
    urls = [await each.get_url("create") for each in (operator, Operator(operator.settings, tmp_path))]
    for url in urls:
        await execute_as_admin(stack, f"DROP ROLE {urlsplit(url).username}")

    assert (await operator.run("migrate")).code == 0

    assert [await list_visible(url) for url in urls] == [["test"]] * 2


async def test_local_installation_replaces_a_revoked_password(operator: Operator, tmp_path: Path) -> None:
    first = await ensure_local_credential(operator.settings, tmp_path, WorkspaceChoice())
    assert await ensure_local_credential(operator.settings, tmp_path, WorkspaceChoice()) == first
    await operator.run("credential", "revoke", "local")

    second = await ensure_local_credential(operator.settings, tmp_path, WorkspaceChoice())

    assert await is_locked_out(first)
    assert await list_visible(second) == ["test"]
