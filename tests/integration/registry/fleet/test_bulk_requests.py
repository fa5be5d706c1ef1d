"""Claims and results that a worker sends together."""

import asyncio
from collections.abc import Awaitable, Callable
from uuid import UUID, uuid4

import pytest

from runlane.core import names
from runlane.core.errors import Forbidden, Invalid, Unavailable
from runlane.registry.scan_jobs import claims, staging
from runlane.scanning.protocol import ClaimedBatch, StageResponse
from tests.support.scanner.worker_harness import WorkerHarness
from tests.support.scanner.worker_host import dispatch, joined_host, package

pytestmark = pytest.mark.integration

STARTED = "SELECT count(*) FROM outbox WHERE type = 'job.started'"


async def start_run(deployment: WorkerHarness, jobs: int) -> UUID:
    await deployment.pool.execute("UPDATE targets SET value = id || '.lab.test'")  # Frees the names.
    return await deployment.start_run(jobs)


async def test_concurrent_claims_can_be_repeated(deployment: WorkerHarness) -> None:
    runs = [await start_run(deployment, 2) for _ in range(3)]
    async with joined_host(deployment) as host:
        requests = [
            (await dispatch(deployment, run), str(run), n) for run, n in zip(runs, (2, 1, 2), strict=True)
        ]
        first = await asyncio.gather(*(host.api.claim(*request) for request in requests))
        again = await asyncio.gather(*(host.api.claim(*request) for request in requests))

    assert [(batch.run_id, len(batch.jobs)) for batch in first] == [request[1:] for request in requests]
    assert again == first
    assert await deployment.pool.fetchval(STARTED) == 5
    assert await deployment.pool.fetchval("SELECT count(*) FROM jobs WHERE dispatch_id IS NULL") == 1


async def test_unusual_claims_in_a_group_get_their_own_responses(deployment: WorkerHarness) -> None:
    own = await dispatch(deployment, await start_run(deployment, 1))
    foreign = await dispatch(deployment, await start_run(deployment, 1), names.scan_queue(uuid4(), "probe"))
    requests = [(own, "a"), (own, "a"), (own, "b"), (foreign, "c"), (str(uuid4()), "d")]
    async with joined_host(deployment) as host:
        calls = (host.api.claim(dispatch_id, key, 1) for dispatch_id, key in requests)
        claimed, repeated, other_key, refused, unknown = await asyncio.gather(*calls, return_exceptions=True)

    assert claimed == repeated != ClaimedBatch()
    assert other_key == unknown == ClaimedBatch()
    assert isinstance(refused, Forbidden)
    assert await deployment.pool.fetchval(STARTED) == 1


async def test_policies_apply_to_grouped_claims(deployment: WorkerHarness) -> None:
    ids = [await dispatch(deployment, await start_run(deployment, 1)) for _ in range(3)]
    pause = "INSERT INTO pauses (workspace_id, level) VALUES ($1, 'workspace')"
    await deployment.pool.execute(pause, deployment.workspace_id)
    async with joined_host(deployment) as host:
        batches = await asyncio.gather(*(host.api.claim(each, each, 1) for each in ids))

    assert sum(len(batch.jobs) for batch in batches) == 0


async def test_invalid_result_does_not_affect_the_others_of_its_group(deployment: WorkerHarness) -> None:
    ids = [await dispatch(deployment, await start_run(deployment, 1)) for _ in range(3)]
    async with joined_host(deployment) as host:
        batches = [await host.api.claim(each, each, 1) for each in ids]
        packages = [package(host, each, batch, b"{}") for each, batch in zip(ids, batches, strict=True)]
        first, invalid, last = await asyncio.gather(
            *(
                host.api.stage_results({**each.fields, "category": category}, each.body)
                for each, category in zip(packages, ("bench", "ports_scanner", "bench"), strict=True)
            ),
            return_exceptions=True,
        )

    assert [first, last] == [StageResponse((batch.jobs[0].job_id,), ()) for batch in batches[::2]]
    assert isinstance(invalid, Invalid)
    assert await deployment.pool.fetchval("SELECT count(*) FROM job_results") == 2


def failing_for(
    dispatch_id: str, function: Callable[..., Awaitable[object]]
) -> Callable[..., Awaitable[object]]:
    """Wrap a function so that it has a bug that affects one batch."""

    async def call(conn: object, *arguments: object) -> object:
        if dispatch_id in repr(arguments):
            raise KeyError(dispatch_id)
        return await function(conn, *arguments)

    return call


async def test_unexpected_error_does_not_affect_the_others_of_its_group(
    deployment: WorkerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    ids = [await dispatch(deployment, await start_run(deployment, 1)) for _ in range(4)]
    monkeypatch.setattr(claims, "_finish_claim", failing_for(ids[1], claims._finish_claim))
    monkeypatch.setattr(staging, "stage_results", failing_for(ids[2], staging.stage_results))
    async with joined_host(deployment) as host:
        batches = await asyncio.gather(
            *(host.api.claim(each, each, 1) for each in ids), return_exceptions=True
        )
        packages = [
            package(host, each, batch, b"{}")
            for each, batch in zip(ids, batches, strict=True)
            if isinstance(batch, ClaimedBatch)
        ]
        responses = await asyncio.gather(
            *(host.api.stage_results(each.fields, each.body) for each in packages), return_exceptions=True
        )

    assert [type(batch) for batch in batches] == [ClaimedBatch, Unavailable, ClaimedBatch, ClaimedBatch]
    assert [type(response) for response in responses] == [StageResponse, Unavailable, StageResponse]


async def test_claims_work_without_prepared_statements(deployment: WorkerHarness) -> None:
    """Behind a pooler, connections use only unnamed statements."""
    ids = [UUID(await dispatch(deployment, await start_run(deployment, 1))) for _ in range(2)]
    async with joined_host(deployment) as host, deployment.pool.acquire() as conn:
        conn._con.disable_statement_cache()  # type: ignore[attr-defined]
        worker = UUID(host.joined.worker_id), UUID(host.incarnation)
        async with conn.transaction():
            results = [
                await claims.claim_jobs(conn, claims.ClaimRequest(each, str(each), *worker, 1))
                for each in ids
            ]
    await deployment.pool.expire_connections()  # Later tests reuse the pool.

    assert [len(result.jobs) for result in results] == [1, 1]
