"""Which runs of the versions before 0.3.0 stop an upgrade, and what remains of the others."""

from typing import Any
from uuid import UUID

import pytest

from runlane.core.errors import Conflict
from runlane.db.connection import Pool, open_connection
from runlane.maintenance import upgrade_check
from runlane.maintenance.migrate import revisions
from runlane.maintenance.thin_runs import thin_runs
from tests.support.databases import Database
from tests.support.old_rows import FORGET_MARKS, convert_old_rows
from tests.support.registry.manual_runs import Flow
from tests.support.registry.task_steps import echo

pytestmark = [pytest.mark.integration, pytest.mark.ci]

SAGA: dict[str, Any] = {"charge": echo(), "refund": echo() | {"undoes": "charge"}}
VALIDATED_BY_WORKER = """validation = '{"by": "worker"}'"""
_ADD_WORKER = """
INSERT INTO workflow_registrations (name, worker, application, modules, spec, registered_at, live_until)
VALUES ('report', 'old-worker', 'shop', '{}', '{}', now(), now() + interval '1 hour')
"""
_ADD_RELEASE = """
INSERT INTO releases (name, application, revision, modules, workflows)
VALUES ('shop@1', 'shop', '1', '{}', '{}')
"""


async def read_refusal(database: Database) -> str:
    """Return why an installation of 0.3.0 with these rows cannot be upgraded, or "" if it can."""
    async with open_connection(database.owner) as conn:
        try:
            await upgrade_check.require_upgradable(conn, upgrade_check.PREVIOUS_REVISION, revisions())
        except Conflict as error:
            return error.detail
    return ""


async def change(pool: Pool, run_id: str, assignment: str) -> None:
    await pool.execute(f"UPDATE job_histories SET {assignment} WHERE id = $1", run_id)  # noqa: S608


async def fail_and_owe_refund(flow: Flow) -> None:
    await flow.start(**SAGA)
    await flow.crash()
    assert await flow.state() == ("failed", ["refund"])


async def test_open_and_owing_runs_of_0_3_0_are_accepted(flow: Flow, database: Database) -> None:
    await fail_and_owe_refund(flow)
    await flow.start(**SAGA)

    assert await read_refusal(database) == ""


async def test_old_run_is_refused_until_it_has_ended(flow: Flow, pool: Pool, database: Database) -> None:
    await flow.start(**SAGA)
    await pool.execute(FORGET_MARKS)
    assert flow.id in await read_refusal(database)

    await flow.complete()
    await flow.advance()

    assert await read_refusal(database) == ""


@pytest.mark.parametrize(
    ("remedy", "body"), [("rerun", {"from_step": "refund"}), ("steps/refund/settle", {"reason": "By hand"})]
)
async def test_old_run_is_refused_until_its_compensation_is_resolved(
    flow: Flow, pool: Pool, database: Database, remedy: str, body: dict[str, str]
) -> None:
    await fail_and_owe_refund(flow)
    await pool.execute(FORGET_MARKS)
    refusal = await read_refusal(database)
    assert flow.id in refusal
    assert "owes a compensation" in refusal

    await flow.runs.post(f"runs/{flow.id}/{remedy}", **body)

    assert await read_refusal(database) == ""  # The rerun is still open, but 0.3.0 has started it.


@pytest.mark.parametrize("assignment", [VALIDATED_BY_WORKER, "trigger = 'sweep', validation = NULL"])
async def test_run_without_a_mark_is_old_only_if_no_run_of_0_3_0_precedes_it(
    flow: Flow, pool: Pool, database: Database, assignment: str
) -> None:
    before, _marked, after = [await flow.runs.start(SAGA) for _ in range(3)]
    await change(pool, before, assignment)
    await change(pool, after, assignment)

    refusal = await read_refusal(database)

    assert (before in refusal, after in refusal) == (True, False)


async def test_run_without_a_mark_is_old_only_if_no_release_precedes_it(
    flow: Flow, pool: Pool, database: Database
) -> None:
    before = await flow.runs.start(SAGA)
    await pool.execute(_ADD_RELEASE)
    after = await flow.runs.start(SAGA)
    await change(pool, before, VALIDATED_BY_WORKER)
    await change(pool, after, VALIDATED_BY_WORKER)

    refusal = await read_refusal(database)

    assert (before in refusal, after in refusal) == (True, False)


@pytest.mark.parametrize(
    "assignment", [f"{VALIDATED_BY_WORKER}, release = 'shop@1'", "kind = 'import', validation = NULL"]
)
async def test_first_run_of_0_3_0_is_accepted(
    flow: Flow, pool: Pool, database: Database, assignment: str
) -> None:
    await change(pool, await flow.runs.start(SAGA), assignment)

    assert await read_refusal(database) == ""


async def test_refusal_lists_only_the_oldest_runs(
    flow: Flow, pool: Pool, database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(upgrade_check, "MAX_LISTED", 2)
    run_ids = [await flow.runs.start(SAGA) for _ in range(3)]
    await pool.execute(FORGET_MARKS)

    refusal = await read_refusal(database)

    assert [run_id in refusal for run_id in run_ids] == [True, True, False]
    assert "and 1 more" in refusal


async def test_old_queue_worker_is_refused_until_it_has_stopped(pool: Pool, database: Database) -> None:
    await pool.execute(_ADD_WORKER)
    assert "old-worker" in await read_refusal(database)

    await pool.execute("UPDATE workflow_registrations SET live_until = now()")

    assert await read_refusal(database) == ""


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
