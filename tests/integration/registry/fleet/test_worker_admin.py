"""Worker administration: show, drain, undrain, revoke and delete."""

from collections.abc import AsyncIterator
from pathlib import Path
from uuid import UUID, uuid4

import pytest
import pytest_asyncio

from runlane.core import names
from runlane.db.connection import Pool
from runlane.settings import Settings
from runlane.workspaces.api_keys import Permission
from tests.support.api_harness import ApiHarness, Caller, assert_problem, served
from tests.support.api_keys import operator
from tests.support.cli import Terminal
from tests.support.registry.blocked_runs import SELECT_REASON
from tests.support.scanner.scan_host import enroll
from tests.support.scanner.worker_harness import (
    WorkerHarness,
    is_true,
    open_worker_harness,
    run_core_services,
)
from tests.support.scanner.worker_host import column_equals, dispatch, joined_host, open_stream
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow]

AUDIT_ACTIONS = "SELECT data ->> 'action' AS action FROM outbox WHERE data ? 'action' ORDER BY id"


@pytest_asyncio.fixture
async def live(settings: Settings, pool: Pool, tmp_path: Path) -> AsyncIterator[WorkerHarness]:
    async with open_worker_harness(settings, pool, tmp_path) as harness:
        yield harness


async def test_drained_worker_finishes_running_jobs_but_claims_none_until_undrained(
    live: WorkerHarness,
) -> None:
    async with run_core_services(live.settings), live.scan_worker(), operator(live) as http:
        worker_id = (await http.get("/v1/workers")).json()["items"][0]["id"]
        first = await live.start_run(1, {"sleep_ms": 1_500})
        await until(lambda: live.has_status(first, "in_progress", 1))

        drained = await http.post(f"/v1/workers/{worker_id}/drain", json={"reason": "patches"})
        shown = (await http.get(f"/v1/workers/{worker_id}")).json()
        second = await live.start_run(2)  # Scans only the new target.
        assert await live.wait_for_run(first) == "completed"
        await until(lambda: is_true(live.pool.fetchval(f"{SELECT_REASON} WHERE id = $1", second)))
        waiting = await live.statuses(second)
        undone = await http.post(f"/v1/workers/{worker_id}/undrain")

        assert await live.wait_for_run(second) == "completed"

    assert (drained.json()["changed"], undone.json()["changed"]) == (True, True)
    assert (shown["status"], shown["drained_at"] is not None) == ("draining", True)
    assert waiting == {"pending": 1}
    assert await live.attempts(first) == {"completed": 1}
    assert [row["action"] for row in await live.pool.fetch(AUDIT_ACTIONS)] == [
        "worker.drain",
        "worker.undrain",
    ]


async def test_batch_queued_for_revoked_worker_runs_on_another(live: WorkerHarness) -> None:
    await live.pool.execute("UPDATE workspaces SET allow_shared = true")
    async with run_core_services(live.settings), operator(live) as http:
        lost = await enroll(live.pool, live.workspace_id)  # Online, but never polls.
        run_id = await live.start_run(1)
        await until(lambda: is_true(live.pool.fetchval("SELECT count(*) = 1 FROM dispatches")))

        await http.post(f"/v1/workers/{lost.worker_id}/revoke")
        await until(lambda: is_true(live.pool.fetchval(SELECT_REASON)))
        async with live.scan_worker():
            assert await live.wait_for_run(run_id) == "completed"


async def test_restarted_worker_stays_drained(live: WorkerHarness) -> None:
    async with operator(live) as http, joined_host(live) as host:
        await http.post(f"/v1/workers/{host.joined.worker_id}/drain")
        async with joined_host(live, host.joined.token) as again, open_stream(live, again):
            await live.pool.execute("UPDATE workers SET status = 'offline'")
            await until(lambda: column_equals(live, again, "status", "draining"))
            dispatch_id = await dispatch(live, await live.start_run(1))
            claimed = await again.api.claim(dispatch_id, "key", 1)
            await http.post(f"/v1/workers/{host.joined.worker_id}/undrain")

            assert await column_equals(live, again, "status", "online")

    assert claimed.jobs == ()


async def test_actions_are_idempotent_and_check_worker_state(
    api: ApiHarness, caller: Caller, pool: Pool
) -> None:
    host = await enroll(pool, caller.workspace_id)
    path = f"/v1/workers/{host.worker_id}"

    async def act(verb: str) -> object:
        if verb == "delete":
            response = await caller.http.delete(path, params={"reason": "why"})
        else:
            response = await caller.http.post(f"{path}/{verb}", json={"reason": "why"})
        return response.json().get("changed", response.json().get("code"))

    results = [(verb, await act(verb)) for verb in ("drain", "drain", "undrain", "undrain", "delete")]
    results += [
        (verb, await act(verb)) for verb in ("revoke", "revoke", "drain", "delete", "delete", "revoke")
    ]
    shown = (await caller.http.get(path)).json()

    assert results == [
        ("drain", True), ("drain", False), ("undrain", True), ("undrain", False),
        ("delete", "worker.present"), ("revoke", True), ("revoke", False), ("drain", "worker.revoked"),
        ("delete", True), ("delete", False), ("revoke", "worker.not_found"),
    ]  # fmt: skip
    assert (shown["status"], shown["deleted_at"] is not None, shown["jobs"]) == ("revoked", True, 0)
    assert (await caller.http.get("/v1/workers")).json()["items"] == []
    assert [row["action"] for row in await pool.fetch(AUDIT_ACTIONS)] == [
        "worker.drain", "worker.undrain", "worker.revoke", "worker.delete",
    ]  # fmt: skip
    async with api.caller_in(caller.workspace_id, [Permission.WORKERS_READ]) as reader:
        assert_problem(await reader.http.post(f"{path}/drain"), 403, "key.permission")
    assert_problem(await caller.http.post(f"/v1/workers/{uuid4()}/drain"), 404, "worker.not_found")


async def test_attempts_keep_their_reference_to_a_deleted_worker(live: WorkerHarness) -> None:
    async with run_core_services(live.settings), operator(live) as http:
        async with live.scan_worker():
            run_id = await live.start_run(1)
            assert await live.wait_for_run(run_id) == "completed"
        worker_id = (await http.get("/v1/workers")).json()["items"][0]["id"]
        deleted = await http.delete(f"/v1/workers/{worker_id}")
        job = (await http.get(f"/v1/jobs?run={run_id}")).json()["items"][0]["id"]
        attempt = (await http.get(f"/v1/jobs/{job}")).json()["attempts"][0]
        shown = await http.get(f"/v1/workers/{attempt['worker_id']}")

    assert deleted.json() == {"worker_id": worker_id, "changed": True}
    assert (attempt["worker_id"], shown.json()["name"]) == (worker_id, "one")


async def test_workers_are_managed_from_the_command_line(
    api: ApiHarness, caller: Caller, pool: Pool, tmp_path: Path
) -> None:
    own = str((await enroll(pool, caller.workspace_id)).worker_id)
    shared = str((await enroll(pool, caller.workspace_id, is_shared=True)).worker_id)
    async with served(api.app) as url, api.caller_in(caller.workspace_id) as other:
        terminal = Terminal(url, other.key, tmp_path, api.settings)
        drained = await terminal.api(f"POST workers/{own[-8:]}/drain -f reason=patches")
        shown = await terminal.api(f"GET workers/{own}")
        undrained = await terminal.api(f"POST workers/{own}/undrain")
        cross_tenant = await terminal.run("worker", "revoke", shared)
        revoked = await terminal.run("worker", "revoke", own)
        deleted = await terminal.api(f"DELETE workers/{own}")

    assert [done.code for done in (drained, shown, undrained, revoked, deleted)] == [0] * 5, drained.err
    assert (shown.json["status"], undrained.json["changed"]) == ("draining", True)
    assert (cross_tenant.code != 0, "worker.not_found" in cross_tenant.err) == (True, True)
    assert await pool.fetchval("SELECT deleted_at IS NOT NULL FROM workers WHERE id = $1", UUID(own))
    assert names.worker_subject(UUID(own)) in [
        row["subject"] for row in await pool.fetch("SELECT subject FROM outbox")
    ]
