"""Live job output, from the scan host to authorized subscribers."""

import asyncio
from pathlib import Path
from uuid import UUID, uuid4

import httpx2
import orjson
import pytest

from api.streaming.tail_hub import TailHub
from runlane.core import names
from runlane.db.connection import Pool, open_pool
from runlane.db.listener import listening
from runlane.registry.lifecycle.states import JobStatus
from runlane.registry.scan_jobs.logs import TailedJob
from runlane.settings import Settings
from runlane.workspaces.api_keys import NewKey, create_key
from tests.support.factories import insert_workspace
from tests.support.scanner.worker_harness import WorkerHarness, open_worker_harness
from tests.support.scanner.worker_host import claimed_host, joined_host
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.ci]

Event = tuple[str, dict[str, object]]


async def _client(full_deployment: WorkerHarness, workspace_id: UUID) -> httpx2.AsyncClient:
    pepper = full_deployment.settings.key_pepper.get_secret_value().encode()
    async with full_deployment.pool.acquire() as conn:
        key = await create_key(conn, NewKey("looks", workspace_id, ["*"]), pepper)
    headers = {"Authorization": f"Bearer {key.plaintext}"}
    return httpx2.AsyncClient(base_url=full_deployment.settings.api_url, headers=headers, trust_env=False)


async def _follow(client: httpx2.AsyncClient, job_id: UUID, seen: list[Event]) -> None:
    async with client.stream("GET", f"/v1/jobs/{job_id}/tail", timeout=60) as response:
        assert response.headers["content-type"].startswith("text/event-stream")
        name = ""
        async for line in response.aiter_lines():
            field, _, value = line.partition(": ")
            if field == "event":
                name = value
            elif field == "data":
                seen.append((name, orjson.loads(value)))


@pytest.mark.slow
async def test_subscribers_receive_lines_until_job_ends(full_deployment: WorkerHarness) -> None:
    async with (
        full_deployment.scan_worker(),
        await _client(full_deployment, full_deployment.workspace_id) as client,
    ):
        run_id = await full_deployment.start_run(1, {"records": 3, "linger_ms": 60_000})
        await until(lambda: full_deployment.has_status(run_id, "in_progress", 1))
        job_id = await full_deployment.pool.fetchval("SELECT id FROM jobs WHERE run_id = $1", run_id)
        early: list[Event] = []
        late: list[Event] = []

        first = asyncio.create_task(_follow(client, job_id, early))
        await until(lambda: len(early) >= 4)
        second = asyncio.create_task(_follow(client, job_id, late))  # Receives the worker's buffered lines.
        await until(lambda: len(late) >= 4)
        await client.post(f"/v1/runs/{run_id}/cancel")
        await asyncio.gather(first, second)

        lines = [("line", {"attempt": 1, "number": n, "text": f'{{"number":{n}}}'}) for n in range(3)]
        for seen in (early, late):
            assert [event for event in seen if event[0] == "line"] == lines
            assert seen[0] == ("state", {"status": "in_progress", "attempt": 1})
            assert seen[-1] == ("end", {"status": "cancelled"})


async def test_output_is_requested_only_once_it_can_be_received(settings: Settings, pool: Pool) -> None:
    job_id, job = uuid4(), TailedJob(status=JobStatus.IN_PROGRESS, attempt=1, worker_id=uuid4())
    async with await open_pool(settings.database_system_url, size=1) as listener_pool:
        hub, only_connection = TailHub(pool, listener_pool), await listener_pool.acquire()
        async with hub.subscribe(job_id, uuid4()):
            request = asyncio.create_task(hub.request_output(job_id, job, is_new=True))
            done_early, _ = await asyncio.wait([request], timeout=0.2)
            await listener_pool.release(only_connection)
            await request
            await hub.close()

    assert not done_early


async def test_tail_of_finished_job_ends_for_owner_and_is_404_for_other_tenants(
    full_deployment: WorkerHarness,
) -> None:
    other_tenant = await insert_workspace(full_deployment.pool, "theirs")
    run_id = await full_deployment.start_run(1)
    job_id = await full_deployment.pool.fetchval("SELECT id FROM jobs WHERE run_id = $1", run_id)
    async with (
        await _client(full_deployment, full_deployment.workspace_id) as owner,
        await _client(full_deployment, other_tenant) as other,
    ):
        await owner.post(f"/v1/runs/{run_id}/cancel")
        response = await other.get(f"/v1/jobs/{job_id}/tail")
        seen: list[Event] = []
        await _follow(owner, job_id, seen)

    assert (response.status_code, response.json()["code"]) == (404, "job.not_found")
    assert seen == [
        ("state", {"status": "cancelled", "attempt": 0}),
        ("end", {"status": "cancelled"}),
    ]


async def test_tails_per_workspace_are_limited(
    settings: Settings, pool: Pool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("api.streaming.tail_hub.MAX_PER_WORKSPACE", 1)
    async with open_worker_harness(settings, pool, tmp_path) as harness:
        run_id = await harness.start_run(1)
        job_id = await harness.pool.fetchval("SELECT id FROM jobs WHERE run_id = $1", run_id)
        seen: list[Event] = []
        async with await _client(harness, harness.workspace_id) as client:
            first = asyncio.create_task(_follow(client, job_id, seen))
            await until(lambda: seen)
            refused = await client.get(f"/v1/jobs/{job_id}/tail")
            await client.post(f"/v1/runs/{run_id}/cancel")
            await first

    assert (refused.status_code, refused.json()["code"]) == (409, "tail.too_many")


async def test_lines_are_redacted_and_accepted_only_from_owning_worker(
    full_deployment: WorkerHarness,
) -> None:
    received: list[dict[str, object]] = []
    token = "c2VjcmV0" * 8
    async with (
        claimed_host(full_deployment, 1) as (host, _, claimed),
        joined_host(full_deployment) as other,
        full_deployment.pool.acquire() as conn,
        listening(conn, names.TAILS_CHANNEL, lambda text: received.append(orjson.loads(text or "{}"))),
    ):
        job = claimed.jobs[0]
        await other.api.tail(job.job_id, job.attempt, 0, ["from somebody else"])
        await host.api.tail(job.job_id, job.attempt + 1, 0, ["of another attempt"])
        await host.api.tail(
            job.job_id, job.attempt, 7, [f"key {token}", "\x1b[2J\x00", *["\u00fc" * 2_000] * 3]
        )
        await until(lambda: sum(len(list(_lines(item))) for item in received) == 5)

    assert {item["job"] for item in received} == {job.job_id}
    assert all(len(orjson.dumps(item)) < 8_000 for item in received)  # The NOTIFY payload limit.
    firsts = [item["first"] for item in received]
    assert (firsts[0], firsts) == (7, sorted({int(str(first)) for first in firsts}))
    assert _lines(received[0])[:2] == ["key ***", "\x1b[2J\N{REPLACEMENT CHARACTER}"]


def _lines(message: dict[str, object]) -> list[object]:
    lines = message["lines"]
    assert isinstance(lines, list)
    return lines
