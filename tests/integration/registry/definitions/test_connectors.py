"""Registering, dispatching and disabling connectors."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from uuid import UUID

import pytest
import yaml
from asyncpg.connection import LoggedQuery

from runlane.bridge.bus.audit import AuditContext
from runlane.cli.client import Json, get_field
from runlane.core.errors import Conflict, Invalid
from runlane.db.connection import Connection, Pool
from runlane.registry.definitions import connectors
from runlane.registry.definitions.connectors import (
    NewConnector,
    resolve_connectors,
    save_connector,
    set_connector_enabled,
)
from runlane.registry.definitions.service import read_definition
from runlane.registry.inspection.explain import explain_job, explain_run
from runlane.registry.lifecycle.metrics import registry_metrics
from runlane.registry.lifecycle.pending_reason import PendingReason
from runlane.scanning.tools.connectors import ImageManifest, Manifest, read_manifest
from runlane.workspaces.api_keys import NewKey, Permission, check_pepper, create_key
from tests.support.api_harness import ApiHarness, assert_problem, served
from tests.support.cli import Terminal
from tests.support.factories import insert_workspace
from tests.support.registry.dispatched_run import DispatchedRun, RunShape, dispatched_run
from tests.support.scanner.manifests import ECHO
from tests.support.scanner.scan_host import FakeScanWorker, enroll

pytestmark = pytest.mark.integration

SELECT_JOBS = "SELECT tool_id, toolset, category, workspace_workers_only, status FROM jobs"


def manifest(**changes: object) -> Manifest:
    return read_manifest({**ECHO, **changes})


def command_manifest() -> Manifest:
    shared = {key: value for key, value in ECHO.items() if key not in {"image", "digest", "entrypoint"}}
    return read_manifest({**shared, "command": ["id"], "network": "targets", "read_only": True})


async def add(pool: Pool, workspace_id: UUID | None, **changes: object) -> str:
    """Register a connector and return its tool id."""
    async with pool.acquire() as conn, conn.transaction():
        row = await save_connector(
            conn, NewConnector(workspace_id, manifest(**changes)), AuditContext(name="me")
        )
    return row.tool_id


async def set_enabled(pool: Pool, workspace_id: UUID | None, *, enabled: bool) -> bool:
    async with pool.acquire() as conn, conn.transaction():
        row = await set_connector_enabled(
            conn, workspace_id, "echo", AuditContext(name="me", reason="broken"), enabled=enabled
        )
    return row.is_changed


async def audited_actions(pool: Pool) -> list[str]:
    rows = await pool.fetch("SELECT data ->> 'action' FROM outbox WHERE data ? 'action' ORDER BY id")
    return [row[0] for row in rows]


@asynccontextmanager
async def statements(conn: Connection) -> AsyncIterator[list[str]]:
    """Record the SQL that the connection executes."""
    seen: list[str] = []

    def record(query: LoggedQuery) -> None:
        seen.append(query.query)

    with conn.query_logger(record):
        yield seen


async def test_only_container_workers_claim_connector_jobs(pool: Pool, workspace_id: UUID) -> None:
    await add(pool, None)
    probes, containers = (
        await enroll(pool, workspace_id),
        await enroll(pool, workspace_id, toolset="container"),
    )

    run = await dispatched_run(pool, workspace_id, RunShape("echo", {"times": 3}, batches=2, jobs_each=2))
    invalid = await probes.claim(run.dispatches[0], "probe", 10)
    response = await containers.claim(run.dispatches[1], "container", 10)

    rows = await pool.fetch("SELECT DISTINCT task_queue, size FROM dispatches")
    assert [tuple(row) for row in rows] == [(f"scan.{workspace_id}.container", 2)]
    modes = {row["id"]: row["container_mode"] for row in await pool.fetch("SELECT * FROM workers")}
    assert modes == {probes.worker_id: False, containers.worker_id: True}
    assert (invalid.jobs, invalid.connector) == ((), None)
    assert len(response.jobs) == 2
    assert response.tool_id == "echo"
    assert (response.options["times"], response.options["timeout_s"]) == (3, 90)
    assert read_manifest(response.connector) == manifest()
    again = await containers.claim(run.dispatches[1], "container", 10)
    assert again == response


async def test_claim_for_a_builtin_tool_does_not_query_connectors(pool: Pool, workspace_id: UUID) -> None:
    run = await dispatched_run(pool, workspace_id)
    host = await enroll(pool, workspace_id)

    async with pool.acquire() as conn, statements(conn) as seen:
        held = FakeScanWorker(_SingleConnectionPool(conn), workspace_id, host.worker_id, host.incarnation)  # type: ignore[arg-type]
        response = await held.claim(run.dispatches[0], "key", 1)

    assert len(response.jobs) == 1
    assert response.connector is None
    assert not [text for text in seen if "connectors" in text]


class _SingleConnectionPool:
    """A pool that always returns the same connection."""

    def __init__(self, conn: Connection) -> None:
        self._conn = conn

    @asynccontextmanager
    async def acquire(self) -> AsyncIterator[Connection]:
        yield self._conn


async def test_two_workspaces_can_use_the_same_slug(pool: Pool, workspace_id: UUID) -> None:
    other = await insert_workspace(pool, "other")

    own, other_tenant = await add(pool, workspace_id), await add(pool, other, version="9")

    assert own != other_tenant
    async with pool.acquire() as conn:
        found = {
            item: (await resolve_connectors(conn, item, ["echo"]))["echo"] for item in (workspace_id, other)
        }
    assert [(item.tool_id, item.manifest.version) for item in found.values()] == [
        (own, "2.1"),
        (other_tenant, "9"),
    ]


async def test_workspace_connector_never_runs_on_a_shared_worker(pool: Pool, workspace_id: UUID) -> None:
    await pool.execute("UPDATE workspaces SET allow_shared = true")
    tool_id = await add(pool, workspace_id)
    await add(pool, None, slug="common")
    shared = await enroll(pool, workspace_id, toolset="container", is_shared=True)

    run = await dispatched_run(pool, workspace_id, RunShape("echo"))
    await pool.execute("UPDATE targets SET value = 'other.test'")
    common = await dispatched_run(pool, workspace_id, RunShape("common"))

    assert [tuple(row) for row in await pool.fetch(f"{SELECT_JOBS} WHERE run_id = $1", run.run_id)] == [
        (tool_id, "container", "bench", True, "pending")
    ]
    assert run.dispatches == []
    explanation = await _explain(pool, workspace_id, run)
    assert "no live workspace-owned worker for the toolset container" in explanation
    assert "1 shared, which may not scan this address" in explanation
    assert len((await shared.claim(common.dispatches[0], "key", 1)).jobs) == 1


async def _explain(pool: Pool, workspace_id: UUID, run: DispatchedRun) -> str:
    async with pool.acquire() as conn:
        job_id = await conn.fetchval("SELECT id FROM jobs WHERE run_id = $1", run.run_id)
        return (await explain_job(conn, workspace_id, job_id)).text


async def test_later_claims_receive_the_updated_manifest(pool: Pool, workspace_id: UUID) -> None:
    await add(pool, workspace_id)
    host = await enroll(pool, workspace_id, toolset="container")
    run = await dispatched_run(pool, workspace_id, RunShape("echo"))

    await add(pool, workspace_id, version="3", digest=f"sha256:{'ff' * 32}", limits={"timeout_s": 30})
    response = await host.claim(run.dispatches[0], "key", 1)

    received = ImageManifest.model_validate(response.connector)
    assert (received.version, received.digest, response.options["timeout_s"]) == (
        "3",
        f"sha256:{'ff' * 32}",
        30,
    )


async def test_saving_is_idempotent_and_rejects_conflicts(pool: Pool, workspace_id: UUID) -> None:
    await add(pool, workspace_id)
    await add(pool, workspace_id)
    await add(pool, None, slug="common")

    with pytest.raises(Conflict) as kind:
        await add(pool, workspace_id, fans_out="hosts")
    with pytest.raises(Conflict) as taken:
        await add(pool, workspace_id, slug="common")
    with pytest.raises(Conflict, match="built-in tool"):
        await add(pool, workspace_id, slug="nmap")

    assert (kind.value.code, taken.value.code) == ("connector.changed_kind", "connector.taken")
    assert await pool.fetchval("SELECT count(*) FROM connectors") == 2
    assert await audited_actions(pool) == [
        "connector.add",
        "connector.add",
    ]  # the workspace's and the platform's


async def test_connector_quota_is_enforced(
    pool: Pool, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connectors, "QUOTA", replace(connectors.QUOTA, maximum=1))
    await add(pool, workspace_id)
    await add(pool, workspace_id, version="3")

    with pytest.raises(Conflict) as full:
        await add(pool, workspace_id, slug="other")

    assert full.value.code == "connector.too_many"


async def test_disabling_a_connector_releases_its_unclaimed_jobs(pool: Pool, workspace_id: UUID) -> None:
    await add(pool, workspace_id)
    host = await enroll(pool, workspace_id, toolset="container")
    run = await dispatched_run(pool, workspace_id, RunShape("echo", batches=2))
    running = await host.claim(run.dispatches[0], "first", 1)

    changed, again = (
        await set_enabled(pool, workspace_id, enabled=False),
        await set_enabled(pool, workspace_id, enabled=False),
    )
    response = await host.claim(run.dispatches[1], "second", 1)

    assert (changed, again) == (True, False)
    assert (len(running.jobs), len(response.jobs)) == (1, 0)
    states = await pool.fetch("SELECT status, dispatch_id IS NULL, free_attempts FROM jobs ORDER BY 1")
    assert [tuple(row) for row in states] == [("in_progress", False, 0), ("pending", True, 0)]
    async with pool.acquire() as conn:
        explanation = await explain_run(conn, workspace_id, run.run_id)
    assert [group.explanation.reason for step in explanation.steps for group in step.groups] == [
        PendingReason.TOOL_DISABLED
    ]


async def test_manifest_validates_step_and_run_options(pool: Pool, workspace_id: UUID) -> None:
    await add(pool, workspace_id)
    step = {"run": "echo", "config": {"times": 99, "evil": "--privileged"}}

    async with pool.acquire() as conn:
        with pytest.raises(Invalid) as of_step:
            await read_definition(conn, workspace_id, {"name": "t", "jobs": {"a": step}})
        with pytest.raises(Invalid) as unknown:
            await read_definition(conn, workspace_id, {"name": "t", "jobs": {"a": {"run": "other"}}})
        graph = await read_definition(
            conn, workspace_id, {"name": "t", "jobs": {"a": {"run": "echo"}, "b": {"run": "noop"}}}
        )
    with pytest.raises(Invalid) as of_run:
        graph.with_config({"a": {"times": 0}})

    assert set(of_step.value.fields) == {"jobs.a.config.times", "jobs.a.config.evil"}
    assert set(unknown.value.fields) == {"jobs.a.run"}
    assert set(of_run.value.fields) == {"config.a.times"}
    shared = graph.with_config({"*": {"times": 4}}).steps
    assert [step.config for step in shared] == [{"times": 4}, {}]  # noop has no such option.
    assert graph.as_json()["jobs"]["a"]["run"] == "echo"


async def test_api_and_cli_manage_connectors(api: ApiHarness, pool: Pool, tmp_path: Path) -> None:
    (tmp_path / "manifest.yaml").write_text(yaml.safe_dump({**ECHO, "digest": "to be built"}))
    digest = str(ECHO["digest"])
    async with api.caller("ours") as own, api.caller("theirs") as other_tenant, served(api.app) as url:
        terminal = Terminal(url, own.key, tmp_path, api.settings)
        invalid = await terminal.run("config", "connector", "validate", ".")
        valid = await terminal.run("config", "connector", "validate", ".", "--digest", digest, "--json")
        added = await terminal.run(
            "config", "connector", "create", ".", "--digest", digest, "--reason", "new", "--json"
        )
        listed = await terminal.run("config", "connector", "list", "--json")
        shown = await terminal.api("GET connectors/echo")
        off = await terminal.api("POST connectors/echo/disable")
        plan = await own.http.post(
            "/v1/runs?plan=true",
            json={
                "definition": {"name": "t", "jobs": {"a": {"run": "echo"}}},
                "scope": {"targets": [await api.add_target(own)]},
            },
        )
        on = await terminal.api("POST connectors/echo/enable")

        cross_tenant = await other_tenant.http.post("/v1/connectors/echo/disable")
        hidden = await other_tenant.http.get("/v1/connectors")
        platform = await own.http.post("/v1/platform/connectors", json={"manifest": ECHO})
        malformed = await own.http.post("/v1/connectors", json={"manifest": "a: [b"})
        host_network = await own.http.post("/v1/connectors", json={"manifest": {**ECHO, "network": "host"}})
        unknown = await other_tenant.http.post(
            "/v1/runs",
            json={"definition": {"name": "t", "jobs": {"a": {"run": "echo"}}}, "scope": {"targets": []}},
        )

    assert invalid.code != 0
    assert "digest" in invalid.err
    assert valid.json["limits"] == manifest().as_json()["limits"]
    assert (added.json["slug"], added.json["is_changed"], added.json["enabled"]) == ("echo", True, True)
    assert [item["digest"] for item in get_field(listed.json, "items", list[Json])] == [digest]
    assert digest in shown.out
    assert (off.json["enabled"], on.code) == (False, 0)
    assert f"the tool {added.json['tool_id']} is disabled" in plan.json()["missing"]
    assert_problem(cross_tenant, 404, "connector.not_found")
    assert hidden.json()["items"] == []
    assert_problem(platform, 403, "key.permission")
    assert_problem(malformed, 422, "connector.invalid")
    problem = assert_problem(host_network, 422, "connector.invalid")
    assert "Network 'host' is not allowed" in str(problem["fields"])
    assert unknown.status_code == 422
    assert await audited_actions(pool) == ["connector.add", "connector.disable", "connector.enable"]


async def test_platform_connector_is_read_only_for_workspaces(api: ApiHarness, pool: Pool) -> None:
    pepper = check_pepper(api.settings.key_pepper.get_secret_value())
    async with api.caller("ours") as ours:
        async with pool.acquire() as conn, conn.transaction():
            key = await create_key(conn, NewKey("ops", None, [Permission.PLATFORM_ADMIN]), pepper)
        async with api.client(key.plaintext) as ops:
            created = await ops.post("/v1/platform/connectors", json={"manifest": yaml.safe_dump(ECHO)})
            off = await ops.post("/v1/platform/connectors/echo/disable", json={"reason": "broken"})
        seen = await ours.http.get("/v1/connectors/echo")
        lifted = await ours.http.post("/v1/connectors/echo/enable")
        own = await ours.http.post("/v1/connectors", json={"manifest": ECHO})

    assert (created.json()["workspace_id"], created.json()["tool_id"]) == (None, "echo")
    assert (off.json()["enabled"], seen.json()["enabled"]) == (False, False)
    assert_problem(lifted, 404, "connector.not_found")
    assert_problem(own, 409, "connector.taken")
    assert await audited_actions(pool) == ["connector.add", "connector.disable"]


async def test_image_cannot_be_replaced_by_a_command(pool: Pool, workspace_id: UUID) -> None:
    await add(pool, workspace_id)

    async with pool.acquire() as conn, conn.transaction():
        with pytest.raises(Conflict, match="between an image and a command"):
            await save_connector(conn, NewConnector(workspace_id, command_manifest()), AuditContext())


async def test_command_waits_for_a_worker_that_has_it(pool: Pool, workspace_id: UUID) -> None:
    async with pool.acquire() as conn, conn.transaction():
        await save_connector(conn, NewConnector(workspace_id, command_manifest()), AuditContext())
    await enroll(pool, workspace_id, toolset="command-other")

    run = await dispatched_run(pool, workspace_id, RunShape("echo"))

    assert "command-echo: install the connector" in await _explain(pool, workspace_id, run)
    async with pool.acquire() as conn:
        (jobs,) = [each for each in await registry_metrics(conn) if each.name == "runlane_open_jobs"]
    assert [each.labels for each in jobs.samples if each.value] == [
        {"toolset": "command", "status": "pending"}
    ]
