"""A worker finds the job of a step by its ID, however many other jobs there are."""

from uuid import UUID

import pytest

from runlane.registry.compatibility import adaptations
from runlane.registry.compatibility.stored_runs import CodeLoader, FanOuts
from runlane.registry.runs import task_functions
from tests.support.databases import Database
from tests.support.registry.manual_runs import Flow
from tests.support.work.worker_credentials import open_worker_pool

pytestmark = pytest.mark.integration

_LOOKUPS = (task_functions._SOURCES, task_functions._JOB, task_functions._STEPS, adaptations._JOB)
_JOBS_READ = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'jobs'"


async def test_worker_reads_only_its_own_job(flow: Flow, database: Database) -> None:
    await flow.start(list(range(20)), charge={"run": "task:steps.charge", "for_each": "list"})
    item = (await flow.claim())[-1]

    async with await open_worker_pool(database.owner) as pool, pool.acquire() as conn, conn.transaction():
        await conn.execute("SET LOCAL enable_seqscan = off")  # Otherwise it is the best plan for 21 jobs.
        for statement in _LOOKUPS:
            before = await conn.fetchval(_JOBS_READ)
            assert await conn.fetch(statement, item.workspace_id, item.id)
            assert await conn.fetchval(_JOBS_READ) - before == 1, statement


async def test_worker_reads_only_its_own_element_of_a_fan_out(flow: Flow, database: Database) -> None:
    await flow.start(list(range(20)), charge={"run": "task:steps.charge", "for_each": "list"})
    item = (await flow.complete(result=1))[-1]
    await flow.advance()
    run_id = UUID(flow.id)

    async with await open_worker_pool(database.owner) as pool, pool.acquire() as conn, conn.transaction():
        await flow.runs.api.pool.execute("ANALYZE jobs")
        await conn.execute("SET LOCAL enable_seqscan = off")
        subject_id = await conn.fetchval("SELECT subject_id FROM jobs WHERE work_item_id = $1", item.id)
        before = await conn.fetchval(_JOBS_READ)
        fan_outs = FanOuts(whole=(), single={"charge"}, subject_id=subject_id)
        runs = await CodeLoader(conn, item.workspace_id).load_runs([run_id], fan_outs)

        assert [each.subject_id for each in runs[run_id].results["charge"]] == [subject_id]
        assert await conn.fetchval(_JOBS_READ) - before < 10


async def test_forged_provenance_finds_no_job(flow: Flow) -> None:
    await flow.start([1, 2], charge={"run": "task:steps.charge", "for_each": "list"})
    item, other = await flow.claim()
    forge = "UPDATE work_item_details SET provenance = $2 WHERE item_id = $1"

    async with flow.runs.api.pool.acquire() as conn:
        for job in (other.provenance["job"], "no UUID"):
            await conn.execute(forge, item.id, {"job": job})
            for statement in _LOOKUPS:
                assert not await conn.fetch(statement, item.workspace_id, item.id), (job, statement)
        await conn.execute(forge, item.id, item.provenance)
