"""What the conversion leaves of the runs of the versions before 0.3.0."""

from uuid import UUID

import pytest

from runlane.db.connection import Pool
from runlane.maintenance.thin_runs import thin_runs
from tests.support.databases import Database
from tests.support.old_rows import FORGET_MARKS, convert_old_rows
from tests.support.registry.manual_runs import Flow
from tests.support.registry.task_steps import echo

pytestmark = [pytest.mark.integration, pytest.mark.ci]


async def test_conversion_leaves_intact_runs_and_their_reruns_alone(
    flow: Flow, pool: Pool, database: Database
) -> None:
    await flow.start(list=echo(), charge=echo() | {"for_each": "list"}, mail=echo("charge"))
    await flow.complete(result=[1, 2])
    charged, crashed = await flow.claim()
    await flow.queue.complete(charged.ref, result=1)
    await flow.queue.fail(crashed.ref, reason="timeout")
    await flow.rerun(failed=True)
    await flow.crash()
    await flow.advance()
    await pool.execute(FORGET_MARKS)
    before = await pool.fetch("SELECT * FROM job_histories ORDER BY id")

    await convert_old_rows(database)

    assert await pool.fetch("SELECT * FROM job_histories ORDER BY id") == before
    await flow.rerun(failed=True)
    assert len(await flow.complete()) == 1
    await flow.complete()
    assert await flow.state() == ("completed", [])


async def test_old_key_without_a_digest_prevents_a_second_run(
    flow: Flow, pool: Pool, database: Database
) -> None:
    order = {"name": "order", "key": "order/7", "reuse": True, "jobs": {"charge": echo()}}
    flow.id = (await flow.runs.post("runs", definition=order))["run_id"]
    await flow.complete()
    await flow.advance()
    await pool.execute("DELETE FROM jobs; UPDATE job_histories SET jobs_pruned_at = now()")
    async with pool.acquire() as conn, conn.transaction():
        assert await thin_runs(conn, [UUID(flow.id)])
    await pool.execute(f"{FORGET_MARKS}, input_digest = NULL")

    await convert_old_rows(database)

    assert (await flow.runs.post("runs", definition=order))["run_id"] == flow.id
    assert await pool.fetchval("SELECT count(*) FROM job_histories") == 1
