"""A scan worker reaches only its own jobs, and a replaced process reaches none."""

from dataclasses import dataclass, replace
from functools import partial
from unittest.mock import Mock
from uuid import UUID, uuid4

import httpx2
import pytest

from runlane.clients.storage import object_key
from runlane.core import names
from runlane.core.errors import Conflict
from runlane.db.connection import Pool
from runlane.registry.fleet import credentials, presence, service
from runlane.registry.scan_jobs import logs
from tests.support.api_harness import ApiHarness, assert_problem
from tests.support.api_resources import worker_bodies
from tests.support.costly_requests import enroll, worker_headers
from tests.support.factories import insert_workspace
from tests.support.guards import (
    commit,
    crash_after_event,
    supposing,
    unchanged,
)
from tests.support.registry.dispatched_run import dispatched_run
from tests.support.registry.single_batch import SingleBatch

pytestmark = pytest.mark.integration

TABLES = ("jobs", "job_attempts", "job_results", "uploads")


@dataclass(frozen=True)
class EnrolledWorker:
    """Calls the worker endpoints about the first job of a batch."""

    api: ApiHarness
    headers: dict[str, str]
    bodies: dict[str, dict[str, object]]

    async def post(self, endpoint: str, **changes: object) -> httpx2.Response:
        path = f"/v1/worker/{endpoint}"
        async with self.api.client() as http:
            return await http.post(path, json=self.bodies.get(path, {}) | changes, headers=self.headers)


async def join(api: ApiHarness, workspace_id: UUID) -> dict[str, str]:
    async with api.caller_in(workspace_id, ["worker:join"]) as host:
        return worker_headers(await enroll(host.http))


@pytest.fixture
async def owner(api: ApiHarness, workspace_id: UUID) -> EnrolledWorker:
    headers = await join(api, workspace_id)
    run = await dispatched_run(api.pool, workspace_id)
    job_id = await api.pool.fetchval("SELECT id::text FROM jobs")
    bodies = worker_bodies(str(run.dispatches[0]), job_id, headers[names.WORKER_INCARNATION_HEADER])
    return EnrolledWorker(api, headers, bodies)


async def test_claim_is_stored_together_with_its_event(pool: Pool, owner: EnrolledWorker) -> None:
    async with unchanged(pool, *TABLES), crash_after_event("job.started"):
        await owner.post("claims")


async def test_worker_of_another_workspace_reaches_no_job(
    api: ApiHarness, workspace_id: UUID, owner: EnrolledWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    intruder = replace(owner, headers=await join(api, await insert_workspace(api.pool, "other")))
    relayed_lines = Mock(wraps=logs._build_payloads)
    monkeypatch.setattr(logs, "_build_payloads", relayed_lines)
    assert_problem(await intruder.post("claims"), 403, "worker.queue")
    assert (await owner.post("claims")).json()["jobs"]
    upload = {"key": (await owner.post("uploads")).json()["key"], "size": 10, "sha256": "0" * 64}

    async with unchanged(api.pool, *TABLES):
        assert_problem(await intruder.post("uploads"), 403, "worker.queue")
        assert_problem(await intruder.post("results", object=upload), 422, "result.object")
        assert (await intruder.post("results")).json()["accepted"] == []
        assert (await intruder.post("heartbeat")).json()["cancel"]
        await intruder.post("tails")
        relayed_lines.assert_not_called()

    await owner.post("tails")
    relayed_lines.assert_called_once()
    assert (await owner.post("results")).json()["accepted"]


async def test_result_cannot_name_an_object_of_another_workspace(pool: Pool, owner: EnrolledWorker) -> None:
    await owner.post("uploads")
    key = object_key(uuid4(), uuid4())
    await pool.execute("UPDATE uploads SET object_key = $1", key)

    response = await owner.post("results", object={"key": key, "size": 10, "sha256": "0" * 64})

    assert_problem(response, 422, "result.object")


async def test_endpoints_refuse_a_replaced_revoked_or_forged_worker(
    pool: Pool, owner: EnrolledWorker
) -> None:
    forged = owner.headers | {"Authorization": owner.headers["Authorization"][:-20] + "A" * 20}
    assert_problem(await replace(owner, headers=forged).post("claims"), 401, "worker.token")

    await pool.execute("UPDATE workers SET incarnation = uuidv7()")
    for endpoint in (
        "claims",
        "bulk-claims",
        "results",
        "bulk-results",
        "uploads",
        "tails",
        "heartbeat",
        "credential",
        "leave",
    ):
        assert_problem(await owner.post(endpoint), 409, "worker.stale_incarnation")

    await pool.execute("UPDATE workers SET status = 'revoked'")
    assert_problem(await owner.post("claims"), 401, "worker.revoked")


async def test_process_that_is_replaced_during_its_request_writes_nothing(
    pool: Pool, batch: SingleBatch
) -> None:
    [row] = await pool.fetch("SELECT * FROM workers")
    worker = service.to_worker(row)
    process = (worker.worker_id, worker.require_incarnation())
    await pool.execute(
        "UPDATE workers SET incarnation = uuidv7(), stream_replica = 'api', rotation_requested_at = now()"
    )

    async with pool.acquire() as conn, unchanged(conn, "workers"):
        await service.record_heartbeat(conn, worker, [], is_draining=True)
        await service.leave(conn, worker)
        await presence.open_stream(conn, *process, "api")
        await presence.touch_streams(conn, "api", [process])
        await presence.close_stream(conn, *process, "api")
        with pytest.raises(Conflict):
            await credentials.issue_token(conn, worker, bytes(32))
    async with supposing(pool, "UPDATE workers SET stream_seen_at = NULL") as later:
        assert not await presence.disconnect_if_gone(later, *process)


async def test_new_process_replaces_only_one_that_is_gone(pool: Pool, batch: SingleBatch) -> None:
    await commit(pool, batch.claim)
    [row] = await pool.fetch("UPDATE workers SET heartbeat_at = now() + interval '1 h' RETURNING *")
    process = service.WorkerProcess("host", ["probe"], {"probe": 1}, "1", uuid4())
    rejoin = partial(service.rejoin, worker=service.to_worker(row), process=process)

    with pytest.raises(Conflict):
        await commit(pool, rejoin)
    await pool.execute("UPDATE workers SET stream_seen_at = NULL")

    assert (await commit(pool, rejoin)).incarnation == process.incarnation
    assert await pool.fetchval("SELECT nudged_at IS NOT NULL FROM job_histories")


async def test_heartbeat_stops_an_earlier_or_cancelled_attempt(pool: Pool, batch: SingleBatch) -> None:
    running = [(job.job_id, job.attempt) for job in await commit(pool, batch.claim)]
    [row] = await pool.fetch("SELECT * FROM workers")

    for statement, stopped in {
        "UPDATE jobs SET attempt = 1": [],
        "UPDATE jobs SET attempt = 2": running,
        "UPDATE jobs SET status = 'cancelled', completed_at = now()": running,
    }.items():
        async with supposing(pool, statement) as conn:
            assert (
                await service.record_heartbeat(conn, service.to_worker(row), running, is_draining=False)
                == stopped
            )


async def test_joining_and_leaving_are_stored_together_with_their_events(
    api: ApiHarness, workspace_id: UUID, owner: EnrolledWorker
) -> None:
    async with api.caller_in(workspace_id, ["worker:join"]) as host, unchanged(api.pool, "workers"):
        async with crash_after_event("worker.joined"):
            await enroll(host.http)
        async with crash_after_event("worker.joined"):
            await owner.post("join", incarnation=str(uuid4()))
        async with crash_after_event("worker.left"):
            await owner.post("leave")
