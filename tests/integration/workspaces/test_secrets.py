"""Workspace secrets, whose values reach only the worker that runs the job."""

from collections.abc import AsyncIterator
from pathlib import Path
from uuid import UUID

import asyncpg
import pytest
import pytest_asyncio
from temporalio.client import Client

from runlane.bridge.bus.audit import AuditContext
from runlane.core import names
from runlane.core.crypto import Keyring
from runlane.core.errors import Invalid, Unavailable
from runlane.db.connection import Pool, open_connection
from runlane.registry.definitions.model import parse_definition
from runlane.registry.runs.start import StartRun, start_run
from runlane.registry.scan_jobs.claims import ClaimRequest, attach_secrets, claim_jobs
from runlane.registry.scan_jobs.scope import ScanOptions
from runlane.settings import Settings
from runlane.workspaces import secrets
from tests.support.api_harness import ApiHarness, Caller, assert_problem, open_api, served
from tests.support.cli import Terminal
from tests.support.factories import insert_target, insert_workspace
from tests.support.scanner.probe_servers import Reply, Request, page, serve_http
from tests.support.scanner.scan_host import enroll
from tests.support.scanner.worker_harness import WorkerHarness, open_worker_harness, run_core_services

pytestmark = pytest.mark.integration

VALUE = "Bearer q7Zw-4tXc9LmP2"
HEADERS = {"Authorization": {"secret_ref": "site"}}
ADMIN = AuditContext(may_bind_secrets=True)
WITH_SECRET = {"run": "noop", "config": {"data": HEADERS}}


async def set_secret(pool: Pool, settings: Settings, workspace_id: UUID, value: str = VALUE) -> None:
    secret = secrets.NewSecret(workspace_id, "site", value)
    async with pool.acquire() as conn, conn.transaction():
        await secrets.set_secret(
            conn, secret, Keyring.from_passphrases(settings.secret_key_texts), AuditContext()
        )


async def dump_database(pool: Pool, settings: Settings) -> str:
    """Return all rows of all tables as text. The owner reads those that are closed to the system role."""
    tables = await pool.fetch(
        """SELECT oid::regclass::text, has_table_privilege(oid, 'SELECT') FROM pg_class
           WHERE relkind = 'r' AND relnamespace = 'public'::regnamespace"""
    )
    async with open_connection(settings.database_url) as owner:
        rows = [
            row[0]
            for name, is_readable in tables
            for row in await (pool if is_readable else owner).fetch(f"SELECT t::text FROM {name} t")  # noqa: S608
        ]
    bodies = await pool.fetch("SELECT body FROM job_results WHERE body IS NOT NULL")
    return "\n".join([*rows, *(row["body"].decode() for row in bodies)])


async def test_secret_lifecycle_never_reveals_the_value(caller: Caller, pool: Pool, api: ApiHarness) -> None:
    first = await caller.http.put("/v1/secrets/site", json={"value": VALUE, "reason": "for the shop"})
    again = await caller.http.put("/v1/secrets/site", json={"value": f"{VALUE}2"})
    listed = await caller.http.get("/v1/secrets")
    short = await caller.http.put("/v1/secrets/site", json={"value": "short"})
    odd = await caller.http.put("/v1/secrets/a%20b", json={"value": VALUE})
    written = await dump_database(pool, api.settings)
    removed = await caller.http.delete("/v1/secrets/site")

    assert first.json()["id"] == again.json()["id"] == removed.json()["id"]
    assert (first.json()["rotated_at"], again.json()["rotated_at"] is None) == (None, False)
    assert [row["name"] for row in listed.json()["items"]] == ["site"]
    for response in (first, again, listed, removed, short):
        assert "q7Zw" not in response.text
        assert 'short"' not in response.text
    assert_problem(short, 422, "request.invalid")
    assert_problem(odd, 422, "request.invalid")
    assert_problem(await caller.http.delete("/v1/secrets/site"), 404, "secret.not_found")
    assert "q7Zw" not in written
    audited = await pool.fetch("SELECT data FROM outbox WHERE data ? 'action' ORDER BY id")
    assert [row["data"]["action"] for row in audited] == ["secret.set", "secret.set", "secret.remove"]
    assert audited[0]["data"]["reason"] == "for the shop"


async def test_secret_is_protected_by_workspace_permission_and_database_role(
    api: ApiHarness, caller: Caller, settings: Settings
) -> None:
    await caller.http.put("/v1/secrets/site", json={"value": VALUE})

    async with (
        api.caller("theirs") as other_tenant,
        api.caller_in(caller.workspace_id, ["runs:write"]) as runs,
    ):
        seen = (await other_tenant.http.get("/v1/secrets")).json()["items"]
        refused = await runs.http.put("/v1/secrets/site", json={"value": VALUE})
        foreign = await other_tenant.http.delete("/v1/secrets/site")
    conn = await asyncpg.connect(settings.database_api_url)
    try:
        await conn.execute("SELECT set_config('runlane.workspace', $1, false)", str(caller.workspace_id))
        assert await conn.fetchval("SELECT name FROM secrets") == "site"
        with pytest.raises(asyncpg.InsufficientPrivilegeError):
            await conn.fetchval("SELECT ciphertext FROM secrets")
    finally:
        await conn.close()

    assert seen == []
    assert_problem(refused, 403, "key.permission")
    assert_problem(foreign, 404, "secret.not_found")


async def test_missing_encryption_key_disables_only_secrets(settings: Settings, pool: Pool) -> None:
    bare = settings.model_copy(
        update={"temporal_address": "127.0.0.1:1", "secret_keys": type(settings.secret_keys)("")}
    )
    async with open_api(bare, pool) as api, api.caller("ours") as caller:
        refused = await caller.http.put("/v1/secrets/site", json={"value": VALUE})
        target = await api.add_target(caller)

    assert_problem(refused, 503, "secret.no_key")
    assert target


async def test_run_with_an_unknown_secret_is_rejected(
    pool: Pool, settings: Settings, workspace_id: UUID
) -> None:
    definition = parse_definition({"name": "t", "jobs": {"only": WITH_SECRET}})
    target_id = await insert_target(pool, workspace_id, "domain", "a.test")
    start = StartRun(workspace_id, definition, ScanOptions([target_id]), "t")

    async with pool.acquire() as conn:
        with pytest.raises(Invalid) as refusal:
            async with conn.transaction():
                await start_run(conn, start)

    assert refusal.value.code == "secret.unknown"
    assert refusal.value.fields == {"jobs.only.config": "Unknown secrets: site"}


async def dispatch_job(pool: Pool, workspace_id: UUID) -> UUID:
    """Dispatch one job that uses the secret, and return the dispatch id."""
    definition = parse_definition({"name": "t", "jobs": {"only": WITH_SECRET}})
    async with pool.acquire() as conn, conn.transaction():
        target_id = await insert_target(conn, workspace_id, "domain", "a.test")
        run_id = (
            await start_run(
                conn, StartRun(workspace_id, definition, ScanOptions([target_id], requester=ADMIN), "t")
            )
        ).run_id
        dispatch_id: UUID = await conn.fetchval(
            """INSERT INTO dispatches (workspace_id, run_id, step_id, workflow_id, workflow_run_id,
                                       call_number, task_queue, priority, size)
               VALUES ($1, $2, 'only', $3, 'x', 1, $4, 2, 1) RETURNING id""",
            workspace_id,
            run_id,
            f"run/{run_id}",
            names.scan_queue(workspace_id, "probe"),
        )
        await conn.execute("UPDATE jobs SET dispatch_id = $2 WHERE run_id = $1", run_id, dispatch_id)
    return dispatch_id


async def test_claim_reveals_the_secret_only_to_a_dedicated_worker(
    pool: Pool, settings: Settings, workspace_id: UUID
) -> None:
    await set_secret(pool, settings, workspace_id)
    await pool.execute("UPDATE workspaces SET allow_shared = true")
    own = await enroll(pool, workspace_id)
    shared = await enroll(pool, workspace_id, is_shared=True)
    dispatch_id = await dispatch_job(pool, workspace_id)
    keyring = Keyring.from_passphrases(settings.secret_key_texts)

    responses = []
    for host in (shared, own, own):  # the last claim is a repeat
        request = ClaimRequest(dispatch_id, str(host.worker_id), host.worker_id, host.incarnation, 5)
        async with pool.acquire() as conn, conn.transaction():
            responses.append(await attach_secrets(conn, keyring, request, await claim_jobs(conn, request)))
        await pool.execute(
            "UPDATE jobs SET dispatch_id = $1, due_at = clock_timestamp() WHERE status = 'pending'",
            dispatch_id,
        )

    assert [len(response.jobs) for response in responses] == [0, 1, 1]
    assert [dict(response.secrets) for response in responses] == [{}, {"site": VALUE}, {"site": VALUE}]
    assert responses[1].options["data"] == {"Authorization": {"secret_ref": "site"}}
    assert "q7Zw" not in repr(responses)
    assert "q7Zw" not in await dump_database(pool, settings)


async def test_job_with_a_deleted_secret_fails_when_claimed(
    pool: Pool, settings: Settings, workspace_id: UUID
) -> None:
    await set_secret(pool, settings, workspace_id)
    host = await enroll(pool, workspace_id)
    dispatch_id = await dispatch_job(pool, workspace_id)
    async with pool.acquire() as conn, conn.transaction():
        await secrets.delete_secret(conn, workspace_id, "site", AuditContext())
    request = ClaimRequest(dispatch_id, "key", host.worker_id, host.incarnation, 5)

    async with pool.acquire() as conn, conn.transaction():
        response = await attach_secrets(conn, Keyring(), request, await claim_jobs(conn, request))

    assert response.jobs == ()
    row = await pool.fetchrow("SELECT staged_outcome, staged_error FROM job_attempts")
    assert row is not None
    assert tuple(row) == ("fatal", "secret.unknown: Recreate these deleted secrets and rerun the job: site")


async def test_claim_without_the_encryption_key_rolls_back(
    pool: Pool, settings: Settings, workspace_id: UUID
) -> None:
    await set_secret(pool, settings, workspace_id)
    host = await enroll(pool, workspace_id)
    dispatch_id = await dispatch_job(pool, workspace_id)
    request = ClaimRequest(dispatch_id, "key", host.worker_id, host.incarnation, 5)

    async with pool.acquire() as conn:
        with pytest.raises(Unavailable, match="RUNLANE_SECRET_KEYS"):
            async with conn.transaction():
                await attach_secrets(
                    conn, Keyring.from_passphrases(["other " * 8]), request, await claim_jobs(conn, request)
                )

    assert await pool.fetchval("SELECT status || '/' || attempt FROM jobs") == "pending/0"


async def test_reencryption_covers_all_workspaces_and_is_idempotent(
    pool: Pool, settings: Settings, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(secrets, "REENCRYPT_BATCH_SIZE", 1)
    other = await insert_workspace(pool, "other")
    for item in (workspace_id, other):
        await set_secret(pool, settings, item)
    before = await pool.fetchval("SELECT DISTINCT key_id FROM secrets")
    both = Keyring.from_passphrases(["newer " * 8, *settings.secret_key_texts])

    async with pool.acquire() as conn, conn.transaction():
        rotated = [await secrets.reencrypt_secrets(conn, both) for _ in range(2)]
        only_new = await secrets.decrypt_secrets(
            conn, Keyring.from_passphrases(["newer " * 8]), workspace_id, ["site"]
        )

    after = await pool.fetch("SELECT DISTINCT key_id FROM secrets")
    assert rotated == [2, 0]
    assert [row["key_id"] for row in after] == [both.newest_key_id] != [before]
    assert only_new.values == {"site": VALUE}


async def test_cli_reads_a_secret_from_a_file_and_never_prints_it(
    api: ApiHarness, caller: Caller, tmp_path: Path
) -> None:
    (tmp_path / "value").write_text(f"{VALUE}\n")
    async with served(api.app) as url:
        terminal = Terminal(url, caller.key, tmp_path, api.settings)
        done = await terminal.run(
            "config", "secret", "set", "site", "--file", str(tmp_path / "value"), "--json"
        )
        listed = await terminal.run("config", "secret", "list")
        refused = await terminal.api("POST platform/secrets/rotate")
        removed = await terminal.run("config", "secret", "delete", "site")

    assert (done.code, listed.code, removed.code) == (0, 0, 0), done.err
    assert refused.code != 0
    assert "site" in listed.out
    assert "q7Zw" not in "".join(item.out + item.err for item in (done, listed, refused, removed))


@pytest_asyncio.fixture
async def running(settings: Settings, pool: Pool, tmp_path: Path) -> AsyncIterator[WorkerHarness]:
    async with open_worker_harness(settings, pool, tmp_path) as opened, run_core_services(opened.settings):
        yield opened


@pytest.mark.slow
async def test_scan_uses_the_secret_without_storing_it_anywhere(
    running: WorkerHarness, settings: Settings
) -> None:
    await set_secret(running.pool, settings, running.workspace_id)

    def respond(request: Request) -> Reply:
        # Echo the credential, as debug pages do.
        given = request.headers.get("authorization", "nobody")
        if given != VALUE.lower():
            return page("<title>401</title>", status=401)
        return page(f"<title>inside for {VALUE}</title>", {"X-Debug": VALUE})

    async with serve_http(respond) as server:
        config = {"headers": HEADERS, "login_sites": [f"http://127.0.0.1:{server.port}"]}
        web = {"run": "webprobe", "needs": ["ports"], "config": config}
        ports = {"run": "portprobe", "config": {"ports": str(server.port)}}
        definition = parse_definition({"name": "t", "jobs": {"ports": ports, "web": web}})
        async with running.scan_worker(), running.pool.acquire() as conn:
            async with conn.transaction():
                target_id = await insert_target(conn, running.workspace_id, "ip", "127.0.0.1")
                start = StartRun(
                    running.workspace_id, definition, ScanOptions([target_id], requester=ADMIN), "t"
                )
                run_id = (await start_run(conn, start)).run_id
                await conn.execute("UPDATE commands SET due_at = clock_timestamp()")
            assert await running.wait_for_run(run_id) == "completed"

    seen = await running.pool.fetchval("SELECT r::text FROM http_responses r")
    assert seen is not None
    assert "inside for ***" in seen
    argv = await running.pool.fetchval(
        "SELECT a.argv[2] FROM job_attempts a JOIN jobs j ON j.id = a.job_id WHERE j.step_id = 'web'"
    )
    assert "q7Zw" not in argv
    written = await dump_database(running.pool, settings)
    client = await Client.connect(settings.temporal_address, namespace=settings.temporal_namespace)
    history = await client.get_workflow_handle(names.run_workflow_id(run_id)).fetch_history()
    spools = [path.read_bytes() for path in running.folder.rglob("*") if path.is_file()]
    for text in (written, history.to_json(), *(item.decode(errors="replace") for item in spools)):
        assert "q7Zw" not in text
