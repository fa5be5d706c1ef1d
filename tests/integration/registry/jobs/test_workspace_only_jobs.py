"""Jobs for private addresses wait for the workspace's own workers instead of going to shared ones."""

from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import count
from uuid import UUID

import pytest
import pytest_asyncio

from runlane.core import names
from runlane.db.connection import Pool
from runlane.registry.definitions.model import parse_definition
from runlane.registry.fleet.routing import load_routes
from runlane.registry.inspection.explain import explain_job
from runlane.registry.lifecycle.states import Priority
from runlane.registry.runs.service import RunOwner
from runlane.registry.runs.start import RunRequest, StartRun, start_run
from runlane.registry.scan_jobs.dispatch import DispatchRequest, DispatchResult, next_batches
from runlane.registry.scan_jobs.scope import ScanOptions
from runlane.registry.scans.plan import build_plan, draft_run
from runlane_sdk import Scope
from tests.support.factories import insert_target
from tests.support.registry.blocked_runs import SELECT_REASON
from tests.support.registry.run_changes import adopt_run
from tests.support.scanner.scan_host import enroll

pytestmark = pytest.mark.integration

OWNER = RunOwner("workflow", datetime(2026, 12, 1, 10, 0, tzinfo=UTC))
INSIDE, OUTSIDE = "10.1.2.3", "93.184.216.34"
PORTS = parse_definition({"name": "test", "jobs": {"ports": {"run": "portprobe"}}})
NO_OWN = "no live workspace-owned worker for the toolset probe"
NAME = """
INSERT INTO assets (workspace_id, target_id, value, addresses, first_seen, last_seen)
SELECT workspace_id, id, $2, ARRAY[$3::inet], now(), now() FROM targets WHERE id = $1
"""
JOB_ADDRESSES = "SELECT spec ->> 'address' AS address, workspace_workers_only FROM jobs"


@dataclass(slots=True)
class RoutingHarness:
    """A workspace that allows 10.0.0.0/8 and shared workers."""

    pool: Pool
    workspace_id: UUID
    calls: count[int] = field(default_factory=lambda: count(1))

    async def begin(self, *targets: tuple[str, str]) -> UUID:
        """Start a port scan of new targets, given as (kind, value)."""
        async with self.pool.acquire() as conn, conn.transaction():
            ids = [await insert_target(conn, self.workspace_id, kind, value) for kind, value in targets]
            if targets[0][0] == "domain":
                await conn.execute(NAME, ids[0], f"inside.{targets[0][1]}", INSIDE)
                await conn.execute(NAME, ids[0], f"elsewhere.{targets[0][1]}", "192.168.7.7")
            started = await start_run(conn, StartRun(self.workspace_id, PORTS, ScanOptions(ids), "test"))
            await adopt_run(conn, started.run_id, OWNER)
        return started.run_id

    async def request_batches(self, run_id: UUID) -> DispatchResult:
        """Request up to ten batches, as the run's workflow would."""
        call = DispatchRequest(
            run_id=run_id,
            workspace_id=self.workspace_id,
            workflow_id=names.run_workflow_id(run_id),
            workflow_run_id=OWNER.workflow_run_id,
            owner=OWNER.workflow_run_id,
            call_number=next(self.calls),
            max_batches={"ports": 10},
        )
        async with self.pool.acquire() as conn, conn.transaction():
            return await next_batches(conn, call)

    async def queues(self, run_id: UUID) -> list[str]:
        """Request batches and return their task queues."""
        return [item.task_queue for item in (await self.request_batches(run_id)).dispatches]

    async def blocked_reason(self) -> str | None:
        reason: str | None = await self.pool.fetchval(SELECT_REASON)
        return reason

    @property
    def own_queue(self) -> str:
        return names.scan_queue(self.workspace_id, "probe")


SHARED_QUEUE = names.shared_scan_queue("probe")


@pytest_asyncio.fixture
async def harness(pool: Pool) -> RoutingHarness:
    workspace_id = await pool.fetchval(
        """INSERT INTO workspaces (name, allowed_networks, allow_shared)
           VALUES ('test', '{10.0.0.0/8}', true) RETURNING id"""
    )
    return RoutingHarness(pool, workspace_id)


async def test_private_target_waits_for_workspace_worker(
    harness: RoutingHarness,
) -> None:
    await enroll(harness.pool, harness.workspace_id, is_shared=True)
    run_id = await harness.begin(("ip", INSIDE), ("ip", OUTSIDE))

    dispatched = await harness.request_batches(run_id)

    assert [item.task_queue for item in dispatched.dispatches] == [SHARED_QUEUE]
    assert await harness.blocked_reason() == NO_OWN
    job_id = await harness.pool.fetchval("SELECT id FROM jobs WHERE workspace_workers_only")
    async with harness.pool.acquire() as conn:
        explanation = await explain_job(conn, harness.workspace_id, job_id)
    assert explanation.text == f"{NO_OWN} (1 shared, which may not scan this address)"
    assert await harness.queues(run_id) == []

    await enroll(harness.pool, harness.workspace_id)

    assert await harness.queues(run_id) == [harness.own_queue]
    assert await harness.blocked_reason() is None


async def test_shared_worker_is_never_granted_a_private_job(harness: RoutingHarness) -> None:
    run_id = await harness.begin(("ip", INSIDE))
    (dispatched,) = (await harness.request_batches(run_id)).dispatches
    assert dispatched.task_queue == harness.own_queue
    assert await harness.blocked_reason() == "no live worker for the toolset probe"
    shared = await enroll(harness.pool, harness.workspace_id, is_shared=True)

    response = await shared.claim(dispatched.dispatch_id, "key", 1)

    assert response.jobs == ()
    own = await enroll(harness.pool, harness.workspace_id)
    await harness.pool.execute("UPDATE jobs SET due_at = clock_timestamp()")
    (again,) = (await harness.request_batches(run_id)).dispatches
    assert len((await own.claim(again.dispatch_id, "key", 1)).jobs) == 1


async def test_only_known_allowed_private_addresses_need_workspace_worker(harness: RoutingHarness) -> None:
    await harness.begin(("domain", "corp.test"))

    rows = {row["address"]: row["workspace_workers_only"] for row in await harness.pool.fetch(JOB_ADDRESSES)}

    assert rows == {None: False, INSIDE: True, "192.168.7.7": False}


async def test_plan_routes_private_jobs_like_the_run(harness: RoutingHarness) -> None:
    await enroll(harness.pool, harness.workspace_id, is_shared=True)
    await harness.begin(("ip", INSIDE), ("ip", OUTSIDE))
    targets = [row["id"] for row in await harness.pool.fetch("SELECT id FROM targets")]
    request = RunRequest(
        harness.workspace_id,
        PORTS.as_json(),
        "test",
        Priority.NORMAL,
        {},
        scope=Scope(targets=targets),
        created_by="me",
    )

    async with harness.pool.acquire() as conn, conn.transaction():
        draft = await draft_run(conn, request)
        routes = await load_routes(conn, harness.workspace_id, "probe", allow_shared=True)
    plan = build_plan(draft, [routes])

    (step,) = plan.steps
    served = {route.task_queue: (route.jobs, route.slots > 0) for route in step.routes}
    assert served == {SHARED_QUEUE: (1, True), harness.own_queue: (1, False)}
    assert list(plan.missing) == [NO_OWN]


async def test_private_and_public_jobs_are_batched_separately(harness: RoutingHarness) -> None:
    await enroll(harness.pool, harness.workspace_id)
    run_id = await harness.begin(
        *(("ip", f"10.1.2.{n}") for n in range(4)), ("ip", OUTSIDE), ("ip", "8.8.8.8")
    )

    dispatched = (await harness.request_batches(run_id)).dispatches

    assert {item.task_queue for item in dispatched} == {harness.own_queue}
    mixed = (
        "SELECT count(*) FROM (SELECT FROM jobs GROUP BY dispatch_id HAVING "
        "count(DISTINCT workspace_workers_only) > 1) m"
    )
    assert await harness.pool.fetchval(mixed) == 0
