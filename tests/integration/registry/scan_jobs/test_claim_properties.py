"""Property tests of dispatch and claiming on a real database.

A reference model predicts each claim's result, and gives bounds for concurrent claims.
"""

import asyncio
from uuid import UUID, uuid4

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from runlane.core import names
from runlane.db.connection import Pool
from runlane.registry.scan_jobs.dispatch import DispatchRequest, next_batches
from tests.support.registry.claim_model import (
    SCENARIOS,
    ClaimModel,
    Scenario,
    is_share_uncapped,
    live_networks,
)

pytestmark = [pytest.mark.integration, pytest.mark.slow]

ON_DATABASE = settings(
    max_examples=25,
    deadline=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
CLAIMS = st.lists(
    st.tuples(st.integers(0, 4), st.integers(0, 9), st.integers(0, 6), st.booleans()), min_size=1, max_size=8
)
"""Tuples of worker, dispatch, slots and whether a second worker claims concurrently."""


@ON_DATABASE
@given(plan=SCENARIOS, size=st.integers(1, 6), claims=CLAIMS)
async def test_claim_returns_exactly_the_first_eligible_jobs(
    pool: Pool, plan: Scenario, size: int, claims: list[tuple[int, int, int, bool]]
) -> None:
    model = ClaimModel(pool, plan)
    await model.set_up()
    dispatches = await model.dispatch_all(size)
    all_claimed: set[tuple[UUID, int]] = set()

    for worker, dispatch, slots, is_raced in claims:
        one, two = worker % len(model.workers), (worker + 1) % len(model.workers)
        dispatch_id = dispatches[dispatch % len(dispatches)]
        expected = await model.expected(one, dispatch_id, slots)
        bounds = [await model.get_race_bounds(racer, dispatch_id, slots) for racer in (one, two)]
        key = str(uuid4())
        racers = [(one, key), (two, str(uuid4()))] if is_raced else [(one, key)]
        responses = await asyncio.gather(
            *(model.claim(racer, dispatch_id, slots, its_key) for racer, its_key in racers)
        )
        again = await model.claim(one, dispatch_id, slots, key)

        got = [[job.job_id for job in response.jobs] for response in responses]
        assert again.jobs == responses[0].jobs
        if not is_raced:
            assert got == [expected]
        else:
            assert all(bound.allows(response) for bound, response in zip(bounds, got, strict=True))
            assert not set(got[0]) & set(got[1])
            # An ineligible worker may release the batch before the other one claims it.
            assert not all(bound.max_jobs for bound in bounds) or any(got)
        claimed_jobs = {(job.job_id, job.attempt) for response in responses for job in response.jobs}
        assert not claimed_jobs & all_claimed
        all_claimed |= claimed_jobs


@ON_DATABASE
@given(plan=SCENARIOS, capacity=st.integers(1, 6), min_size=st.integers(1, 4))
async def test_dispatch_selects_first_routable_jobs(
    pool: Pool, plan: Scenario, capacity: int, min_size: int
) -> None:
    model = ClaimModel(pool, plan)
    await model.set_up()
    for tenant, run_id in enumerate(model.runs):
        live = await live_networks(model, tenant)
        waiting = await pool.fetch(
            """SELECT id, network_id, priority FROM jobs WHERE run_id = $1
               ORDER BY priority, created_at, id""",
            run_id,
        )
        served = [row["id"] for row in waiting if not live or row["network_id"] in live]
        call = DispatchRequest(
            run_id=run_id,
            workspace_id=model.workspaces[tenant],
            workflow_id=names.run_workflow_id(run_id),
            workflow_run_id=f"workflow of {run_id}",
            owner="me",
            call_number=1,
            max_batches={"a": capacity},
            min_batch_size=min_size,
        )

        async with pool.acquire() as conn, conn.transaction():
            result = await next_batches(conn, call)
        async with pool.acquire() as conn, conn.transaction():
            repeated = await next_batches(conn, call)

        rows = await pool.fetch(
            """SELECT j.id, j.network_id, j.priority, d.id AS dispatch_id, d.task_queue
               FROM jobs j JOIN dispatches d ON d.id = j.dispatch_id
               WHERE j.run_id = $1 ORDER BY j.priority, j.created_at, j.id""",
            run_id,
        )
        assert repeated.dispatches == result.dispatches
        assert len(result.dispatches) <= capacity
        if plan.is_paused[tenant]:
            assert not rows
            continue
        assert [row["id"] for row in rows] == served[: len(rows)]
        for dispatch in result.dispatches:
            members = [row for row in rows if row["dispatch_id"] == dispatch.dispatch_id]
            assert len({(row["network_id"], row["priority"]) for row in members}) == 1
            assert len(members) == dispatch.size
        if served and await is_share_uncapped(model, tenant):
            assert rows
        assert plan.allow_shared[tenant] or not any(
            row["task_queue"] == names.shared_scan_queue("probe") for row in rows
        )
