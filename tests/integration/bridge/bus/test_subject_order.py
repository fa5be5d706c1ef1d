"""Concurrent events that commit in reverse order raise an alarm only if they should have shared a lock."""

from uuid import UUID, uuid4

import pytest

from runlane.bridge.bus import outbox
from runlane.bridge.events import Envelope
from runlane.db.connection import Connection, Pool
from runlane.maintenance.invariants import check
from runlane.registry.runs.service import mark_running
from tests.support.api_harness import ApiHarness, Caller
from tests.support.bus.inboxes import sequence_events

pytestmark = pytest.mark.integration


async def has_alarm(conn: Connection) -> bool:
    violations = await check(conn, None, at_rest=False)
    return "I6.subjects_keep_their_order" in {violation.name for violation in violations}


async def test_runs_of_one_project_may_start_in_either_order(
    api: ApiHarness, caller: Caller, pool: Pool
) -> None:
    body = {"name": "shop", "rules": [{"kind": "domain", "value": "shop.test"}]}
    project = (await caller.http.post("/v1/projects", json=body)).json()
    target = await api.add_target(caller)
    first, second = [UUID(await api.start_run(caller, target)) for _ in range(2)]
    await pool.execute("UPDATE job_histories SET project_id = $1", UUID(project["id"]))

    async with pool.acquire() as slow:
        async with slow.transaction():
            await mark_running(slow, first)
            async with pool.acquire() as quick, quick.transaction():
                await mark_running(quick, second)
            await sequence_events(pool)
        await sequence_events(pool)

        assert not await has_alarm(slow)
    rows = await pool.fetch("SELECT subject FROM outbox WHERE type = 'project.run.started' ORDER BY bus_seq")
    assert [row["subject"] for row in rows] == [f"run/{second}", f"run/{first}"]


@pytest.mark.breaks_invariants
@pytest.mark.parametrize(
    ("subject", "first", "second", "is_alarm"),
    [
        ("workspace/x", "vulnerability.bulk_updated", "audit.exported", False),
        ("run/x", "workflow.run.completed", "report.exported", False),
        ("run/x", "operator.acted", "operator.acted", False),
        ("definition/x", "workflow.trigger.stopped", "workflow.updated", False),
        ("worker/x", "worker.rejected", "worker.rejected", False),
        ("target/x", "target.scan.started", "target.updated", False),
        ("target/x", "target.scan.started", "target.scan.completed", True),
        ("workspace/x", "workspace.updated", "workspace.updated", True),
    ],
)
async def test_only_events_that_share_a_lock_must_keep_their_order(
    pool: Pool, workspace_id: UUID, subject: str, first: str, second: str, is_alarm: bool
) -> None:
    async with pool.acquire() as slow:
        async with slow.transaction():
            await outbox.insert(slow, [Envelope(uuid4(), first, workspace_id, subject, {})])
            await sequence_events(pool, [Envelope(uuid4(), second, workspace_id, subject, {})])
        await sequence_events(pool)

        assert await has_alarm(slow) is is_alarm
