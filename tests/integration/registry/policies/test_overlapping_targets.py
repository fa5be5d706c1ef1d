"""A target's policies protect its hosts when they are scanned through another target."""

from datetime import UTC, datetime, timedelta
from uuid import UUID

import pytest

from runlane.bridge.bus.audit import AuditContext
from runlane.db.connection import Pool
from runlane.registry.policies.blackout_windows import OneOffPeriod
from runlane.registry.policies.blackouts import NewWindow, create_window
from runlane.registry.scans.exclusions import NewExclusion, create_exclusion
from runlane_sdk import Scope
from tests.support.registry.dispatched_run import RunShape, dispatched_run
from tests.support.registry.rate_limits import claim_shares, create_batches, set_rate
from tests.support.scanner.scan_host import enroll

pytestmark = pytest.mark.integration

HOST = "www.shop.a.test"
ADD_TARGET = """INSERT INTO targets (workspace_id, kind, value, tags)
                VALUES ($1, 'domain', 'shop.a.test', '{shop}') RETURNING id"""


@pytest.mark.parametrize("policy", ["host", "port", "blackout", "tag"])
async def test_policy_of_a_target_outside_the_run(pool: Pool, workspace_id: UUID, policy: str) -> None:
    run = await dispatched_run(pool, workspace_id, RunShape(jobs_each=2))
    worker, now = await enroll(pool, workspace_id), datetime.now(UTC)
    await pool.execute("UPDATE jobs SET spec = spec || $1 WHERE spec ->> 'host' = 'a.test'", {"host": HOST})
    shop = await pool.fetchval(ADD_TARGET, workspace_id)
    period = OneOffPeriod(now - timedelta(days=1), now + timedelta(days=1))
    async with pool.acquire() as conn, conn.transaction():
        if policy == "blackout":
            await create_window(conn, NewWindow(workspace_id, period, Scope(targets=[shop])), AuditContext())
        elif policy == "tag":
            await create_window(conn, NewWindow(workspace_id, period, Scope(tags=["shop"])), AuditContext())
        else:
            request = NewExclusion(workspace_id, Scope(targets=[shop]), 22 if policy == "port" else None)
            await create_exclusion(conn, request, AuditContext())

    response = await worker.claim(run.dispatches[0], "key", 10)

    denied = {job.spec["host"]: job.spec.get("deny") for job in response.jobs}
    assert denied.pop("b.test") is None
    assert denied == ({HOST: [":22"]} if policy == "port" else {})


async def test_rate_limit_of_a_target_outside_the_run(pool: Pool, workspace_id: UUID) -> None:
    (batch,) = await create_batches(pool, workspace_id, jobs=1)
    await pool.execute("UPDATE jobs SET spec = spec || $1", {"host": HOST})
    await set_rate(pool, workspace_id, 7, await pool.fetchval(ADD_TARGET, workspace_id))

    assert await claim_shares(await enroll(pool, workspace_id), batch) == [7]
