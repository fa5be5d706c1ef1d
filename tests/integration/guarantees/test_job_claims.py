# ruff: noqa: S608  # SQL interpolates only constants.
"""A job is in one batch at a time, and goes to one worker that may run it."""

from functools import partial
from unittest.mock import AsyncMock
from uuid import uuid4

import pytest

from runlane.bridge.bus.audit import AuditContext
from runlane.db.connection import Pool
from runlane.registry.policies import exclusions
from runlane.registry.runs.rerun import rerun_job
from tests.support.factories import insert_network, insert_workspace
from tests.support.guards import (
    Race,
    commit,
    count_events,
    race,
    sql,
    supposing,
    unchanged,
)
from tests.support.registry.single_batch import SingleBatch

pytestmark = pytest.mark.integration

SHARED = "UPDATE workers SET tenancy = 'shared', workspace_id = NULL"
OBSTACLES = {
    "replaced worker process": "UPDATE workers SET incarnation = uuidv7()",
    "draining worker": "UPDATE workers SET status = 'draining'",
    "deleted worker": "UPDATE workers SET deleted_at = now()",
    "worker without the tool": "UPDATE workers SET toolsets = '{nmap}'",
    "worker of another workspace": """UPDATE workspaces SET allow_shared = true;
        UPDATE workers SET workspace_id = (SELECT id FROM workspaces WHERE name = 'other')""",
    "worker in another network": "UPDATE workers SET network_id = (SELECT id FROM internal_networks)",
    "shared worker without consent": f"{SHARED}; UPDATE workspaces SET allow_shared = false",
    "shared worker and private job": f"""{SHARED}; UPDATE workspaces SET allow_shared = true;
        UPDATE jobs SET workspace_workers_only = true""",
    "disabled tool": "UPDATE tools SET enabled = false WHERE id = 'dnsprobe'",
    "pause": "INSERT INTO pauses (workspace_id, level) SELECT workspace_id, 'workspace' FROM workers",
    "exclusion": """INSERT INTO exclusions (workspace_id, scope)
        SELECT workspace_id, '{"hosts": ["a.test", "b.test"]}' FROM workers""",
    "closed step": "UPDATE run_steps SET status = 'cancelled', closed_at = now()",
    "job outside the batch": "UPDATE jobs SET dispatch_id = NULL",
    "job without a target": "UPDATE jobs SET target_id = NULL",
    "cancelled job": "UPDATE jobs SET status = 'cancelled', completed_at = now()",
}


async def test_each_obstacle_alone_prevents_a_claim(
    pool: Pool, batch: SingleBatch, monkeypatch: pytest.MonkeyPatch
) -> None:
    await insert_workspace(pool, "other")
    await insert_network(pool, batch.workspace_id, "site")
    monkeypatch.setattr(exclusions, "skip_dispatched", AsyncMock())  # It would hide the claim's own check.

    for obstacle, statement in OBSTACLES.items():
        async with supposing(pool, statement) as conn:
            assert await batch.claim(conn) == [], obstacle

    assert len(await commit(pool, batch.claim)) == 2


async def test_private_job_stays_private_when_it_is_rerun(pool: Pool, batch: SingleBatch) -> None:
    job_id = await pool.fetchval("UPDATE jobs SET workspace_workers_only = true RETURNING id")

    for statement, is_same_run in (("SELECT", True), (OBSTACLES["closed step"], False)):
        async with supposing(pool, statement) as conn:
            await conn.execute(OBSTACLES["cancelled job"])
            copy = await rerun_job(conn, batch.workspace_id, job_id, AuditContext())
            assert (copy.run_id == batch.run_id) == is_same_run
            assert await conn.fetchval("SELECT workspace_workers_only FROM jobs WHERE id = $1", copy.job_id)


async def test_claim_begins_the_next_attempt(pool: Pool, batch: SingleBatch) -> None:
    async with supposing(pool, "UPDATE jobs SET attempt = 4") as conn:
        assert [job.attempt for job in await batch.claim(conn)] == [5, 5]
        assert await conn.fetchval("SELECT array_agg(attempt) FROM job_attempts") == [5, 5]
        assert await count_events(conn, "job.started") == 2


async def test_second_claim_gets_nothing_during_or_after_the_first(pool: Pool, batch: SingleBatch) -> None:
    rival = partial(batch.claim, claim_key="other")

    assert await race(pool, batch.claim, rival) == Race([], has_waited=False)
    async with unchanged(pool, "jobs", "job_attempts"):
        assert await commit(pool, rival) == []


async def test_repeated_claim_waits_for_the_first_and_gets_its_jobs(pool: Pool, batch: SingleBatch) -> None:
    repeat = await race(pool, batch.claim, batch.claim)

    assert [job.attempt for job in repeat.result] == [1, 1]
    assert await count_events(pool, "job.started") == 2


async def test_repeated_claim_takes_no_further_job(pool: Pool, batch: SingleBatch) -> None:
    first = await race(pool, sql("SELECT FROM jobs LIMIT 1 FOR UPDATE"), batch.claim)

    assert len(first.result) == 1
    assert await commit(pool, batch.claim) == first.result


async def test_repeated_claim_returns_only_jobs_that_the_process_still_holds(
    pool: Pool, batch: SingleBatch
) -> None:
    await commit(pool, batch.claim)

    assert await commit(pool, partial(batch.claim, worker_id=uuid4())) == []
    assert await commit(pool, partial(batch.claim, incarnation=uuid4())) == []
    for statement in (
        "UPDATE jobs SET attempt = 2",
        "UPDATE jobs SET status = 'cancelled', completed_at = now()",
        "UPDATE job_attempts SET ended_at = now(), outcome = 'lost'",
        "UPDATE job_attempts SET staged_at = now(), staged_outcome = 'completed'",
    ):
        async with supposing(pool, statement) as conn:
            assert await batch.claim(conn) == [], statement


@pytest.mark.parametrize("slots", [0, 1])
async def test_jobs_beyond_the_free_slots_leave_the_batch(pool: Pool, batch: SingleBatch, slots: int) -> None:
    assert len(await commit(pool, partial(batch.claim, slots=slots))) == slots
    assert await pool.fetchval("SELECT count(dispatch_id) FROM jobs") == slots


async def test_job_joins_no_second_batch_during_or_after_a_dispatch(pool: Pool, batch: SingleBatch) -> None:
    await pool.execute("UPDATE jobs SET dispatch_id = NULL")
    rival = partial(batch.dispatch, caller="other shard")

    assert await race(pool, batch.dispatch, rival) == Race([], has_waited=False)
    assert await commit(pool, rival) == []
    assert await pool.fetchval("SELECT count(dispatch_id) FROM jobs") == 2


async def test_repeated_dispatch_takes_no_further_job(pool: Pool, batch: SingleBatch) -> None:
    await pool.execute("UPDATE jobs SET dispatch_id = NULL")
    first = await race(pool, sql("SELECT FROM jobs LIMIT 1 FOR UPDATE"), batch.dispatch)

    assert [each.size for each in first.result] == [1]
    async with unchanged(pool, "jobs", "dispatches"):
        assert await commit(pool, batch.dispatch) == first.result
    assert await commit(pool, partial(batch.dispatch, caller="other shard"))


async def test_each_obstacle_alone_prevents_a_dispatch(pool: Pool, batch: SingleBatch) -> None:
    await pool.execute("UPDATE jobs SET dispatch_id = NULL")

    for statement in (
        "UPDATE job_histories SET owner = 'successor'",
        "UPDATE job_histories SET status = 'cancelled', closed_at = now()",
        OBSTACLES["closed step"],
        OBSTACLES["cancelled job"],
        OBSTACLES["pause"],
    ):
        async with supposing(pool, statement) as conn:
            assert await batch.dispatch(conn) == [], statement

    assert await commit(pool, batch.dispatch)


async def test_claim_takes_only_the_jobs_that_got_a_share_of_the_rate(
    pool: Pool, batch: SingleBatch, monkeypatch: pytest.MonkeyPatch
) -> None:
    await pool.execute("INSERT INTO rates (workspace_id, per_second) VALUES ($1, 1)", batch.workspace_id)
    job_id = await pool.fetchval("SELECT id FROM jobs")
    # The real function also takes the other job out of the batch.
    monkeypatch.setattr(
        "runlane.registry.policies.rate_limits.allocate_shares", AsyncMock(return_value={job_id: 1})
    )

    assert [job.job_id for job in await commit(pool, batch.claim)] == [job_id]


async def test_job_in_backoff_does_not_join_the_batch_of_a_due_one(pool: Pool, batch: SingleBatch) -> None:
    await pool.execute("UPDATE jobs SET dispatch_id = NULL")
    await pool.execute("UPDATE jobs SET due_at = now() + interval '1 h' WHERE spec ->> 'host' = 'a.test'")

    assert [each.size for each in await commit(pool, batch.dispatch)] == [1]
