"""Hypothesis strategies for claim scenarios, and a reference model of claiming."""

from dataclasses import dataclass, field
from math import floor
from uuid import UUID, uuid4

from hypothesis import strategies as st

from runlane.core import names
from runlane.db.connection import Pool
from runlane.registry.scan_jobs.claims import ClaimRequest, ClaimResult, claim_jobs
from tests.support.factories import insert_network

PRIORITIES = st.integers(0, 4)
STATES = st.sampled_from(["online", "online", "online", "draining", "offline"])


@dataclass(frozen=True, slots=True)
class WorkerPlan:
    """A worker. `tenant` is the index of its workspace, or None for a shared worker."""

    tenant: int | None
    in_network: bool
    is_probe: bool
    status: str
    slots: int


@dataclass(frozen=True, slots=True)
class JobPlan:
    """A job of one of the workspaces."""

    tenant: int
    priority: int
    in_network: bool
    has_target: bool


@dataclass(frozen=True, slots=True)
class Scenario:
    """Two workspaces with their workers and jobs."""

    allow_shared: tuple[bool, bool]
    share: float
    is_paused: tuple[bool, bool]
    workers: list[WorkerPlan]
    jobs: list[JobPlan]


TENANTS = st.integers(0, 1)
WORKERS = st.builds(
    WorkerPlan,
    tenant=st.one_of(st.none(), TENANTS),
    in_network=st.booleans(),
    is_probe=st.sampled_from([True, True, True, False]),
    status=STATES,
    slots=st.integers(1, 4),
)
JOBS = st.builds(
    JobPlan,
    tenant=TENANTS,
    priority=PRIORITIES,
    in_network=st.sampled_from([False, False, True]),
    has_target=st.sampled_from([True, True, True, False]),
)
SCENARIOS = st.builds(
    Scenario,
    allow_shared=st.tuples(st.booleans(), st.booleans()),
    share=st.sampled_from([0.25, 0.5, 1.0]),
    is_paused=st.tuples(*[st.sampled_from([False, False, False, True])] * 2),
    workers=st.lists(WORKERS, min_size=1, max_size=5),
    jobs=st.lists(JOBS, min_size=1, max_size=14),
)


@dataclass(frozen=True, slots=True)
class Job:
    """A pending job of a dispatch, as the model sees it."""

    job_id: UUID
    tenant: int
    in_network: bool
    has_target: bool


@dataclass(frozen=True, slots=True)
class ClaimBounds:
    """The bounds on a concurrent claim, which must return a subsequence of `eligible`."""

    eligible: list[UUID]
    max_jobs: int

    def allows(self, got: list[UUID]) -> bool:
        return len(got) <= self.max_jobs and got == [job_id for job_id in self.eligible if job_id in got]


@dataclass(slots=True)
class ClaimModel:
    """A scenario stored in the database, with predictions for its claims."""

    pool: Pool
    plan: Scenario
    workspaces: list[UUID] = field(default_factory=list)
    networks: list[UUID] = field(default_factory=list)
    runs: list[UUID] = field(default_factory=list)
    workers: list[tuple[UUID, UUID]] = field(default_factory=list)

    async def set_up(self) -> None:
        """Insert the scenario, after deactivating the rows of earlier examples."""
        await self.pool.execute("UPDATE workers SET status = 'offline'")
        await self.pool.execute("UPDATE dispatches SET closed_at = clock_timestamp() WHERE closed_at IS NULL")
        for allow_shared, is_paused in zip(self.plan.allow_shared, self.plan.is_paused, strict=True):
            await self._add_workspace(allow_shared=allow_shared, is_paused=is_paused)
        for worker in self.plan.workers:
            await self._add_worker(worker)
        for number, job in enumerate(self.plan.jobs):
            await self._add_job(number, job)

    async def _add_workspace(self, *, allow_shared: bool, is_paused: bool) -> None:
        workspace_id = await self.pool.fetchval(
            """INSERT INTO workspaces (name, allow_shared, shared_slot_share) VALUES ('w', $1, $2)
               RETURNING id""",
            allow_shared,
            self.plan.share,
        )
        self.workspaces.append(workspace_id)
        self.networks.append(await insert_network(self.pool, workspace_id, "n"))
        run_id = await self.pool.fetchval(
            """INSERT INTO job_histories (workspace_id, name, definition, status, owner)
               VALUES ($1, 'r', '{}', 'running', 'me') RETURNING id""",
            workspace_id,
        )
        await self.pool.execute(
            """INSERT INTO run_steps (workspace_id, run_id, step_id, position, name, tool_id, status,
                                      opened_at, scope_as_of, admitted_at)
               VALUES ($1, $2, 'a', 0, 'a', 'noop', 'running', now(), now(), now())""",
            workspace_id,
            run_id,
        )
        self.runs.append(run_id)
        if is_paused:
            await self.pool.execute(
                "INSERT INTO pauses (level, workspace_id) VALUES ('workspace', $1)", workspace_id
            )

    async def _add_worker(self, plan: WorkerPlan) -> None:
        incarnation = uuid4()
        tenant = None if plan.tenant is None else self.workspaces[plan.tenant]
        network = self.networks[plan.tenant] if plan.tenant is not None and plan.in_network else None
        toolset = "probe" if plan.is_probe else "browser"
        worker_id = await self.pool.fetchval(
            """INSERT INTO workers (tenancy, workspace_id, network_id, name, token_digest, incarnation,
                                    status, toolsets, slots)
               VALUES ($1, $2, $3, 'w', $4, $5, $6, $7, $8) RETURNING id""",
            "shared" if tenant is None else "workspace",
            tenant,
            network,
            uuid4().bytes * 2,
            incarnation,
            plan.status,
            [toolset],
            {toolset: plan.slots},
        )
        self.workers.append((worker_id, incarnation))

    async def _add_job(self, number: int, plan: JobPlan) -> None:
        workspace_id = self.workspaces[plan.tenant]
        network = self.networks[plan.tenant] if plan.in_network else None
        target_id = None
        if plan.has_target:
            target_id = await self.pool.fetchval(
                """INSERT INTO targets (workspace_id, kind, value, network_id) VALUES ($1, 'domain', $2, $3)
                   RETURNING id""",
                workspace_id,
                f"t{number}.test",
                network,
            )
        await self.pool.execute(
            """INSERT INTO jobs (workspace_id, run_id, step_id, tool_id, toolset, category, priority,
                                 target_id, network_id, subject_id, spec)
               VALUES ($1, $2, 'a', 'noop', 'probe', 'bench', $3, $4, $5, gen_random_uuid(), '{}')""",
            workspace_id,
            self.runs[plan.tenant],
            plan.priority,
            target_id,
            network,
        )

    async def dispatch_all(self, size: int) -> list[UUID]:
        """Batch all jobs regardless of eligibility, sending every second batch to the shared queue."""
        created: list[UUID] = []
        for tenant, run_id in enumerate(self.runs):
            rows = await self.pool.fetch(
                "SELECT id FROM jobs WHERE run_id = $1 AND dispatch_id IS NULL ORDER BY created_at, id",
                run_id,
            )
            ids = [row["id"] for row in rows]
            for start in range(0, len(ids), size):
                shared = (start // size) % 2 == 1
                queue = (
                    names.shared_scan_queue("probe")
                    if shared
                    else names.scan_queue(self.workspaces[tenant], "probe")
                )
                dispatch_id = await self.pool.fetchval(
                    """INSERT INTO dispatches (workspace_id, run_id, step_id, workflow_id, workflow_run_id,
                                               call_number, task_queue, priority, size)
                       VALUES ($1, $2, 'a', 'w', 'w', 1, $3, 2, $4) RETURNING id""",
                    self.workspaces[tenant],
                    run_id,
                    queue,
                    len(ids[start : start + size]),
                )
                await self.pool.execute(
                    "UPDATE jobs SET dispatch_id = $1 WHERE id = ANY($2::uuid[])",
                    dispatch_id,
                    ids[start : start + size],
                )
                created.append(dispatch_id)
        return created

    async def claim(self, worker: int, dispatch_id: UUID, slots: int, key: str) -> ClaimResult:
        worker_id, incarnation = self.workers[worker]
        async with self.pool.acquire() as conn, conn.transaction():
            return await claim_jobs(conn, ClaimRequest(dispatch_id, key, worker_id, incarnation, slots))

    async def expected(self, worker: int, dispatch_id: UUID, slots: int) -> list[UUID]:
        """Predict the jobs that a claim would return now."""
        eligible = await self._eligible(worker, dispatch_id)
        if not eligible or not await self._has_share(dispatch_id, eligible[0].tenant):
            return []
        return [job.job_id for job in eligible[:slots]]

    async def get_race_bounds(self, worker: int, dispatch_id: UUID, slots: int) -> ClaimBounds:
        """Predict the bounds of a claim that may skip rows locked by a concurrent one."""
        expected = await self.expected(worker, dispatch_id, slots)
        eligible = [job.job_id for job in await self._eligible(worker, dispatch_id)]
        return ClaimBounds(eligible, len(expected))

    async def _eligible(self, worker: int, dispatch_id: UUID) -> list[Job]:
        return [job for job in await self._pending(dispatch_id) if self._is_eligible(worker, job)]

    async def _pending(self, dispatch_id: UUID) -> list[Job]:
        rows = await self.pool.fetch(
            """SELECT id, workspace_id, network_id, target_id FROM jobs
               WHERE dispatch_id = $1 AND status = 'pending' ORDER BY priority, created_at, id""",
            dispatch_id,
        )
        return [
            Job(
                row["id"],
                self.workspaces.index(row["workspace_id"]),
                row["network_id"] is not None,
                row["target_id"] is not None,
            )
            for row in rows
        ]

    def _is_eligible(self, worker: int, job: Job) -> bool:
        plan = self.plan.workers[worker]
        serves_tenant = plan.tenant == job.tenant or (
            plan.tenant is None and self.plan.allow_shared[job.tenant]
        )
        in_network = plan.in_network and plan.tenant is not None
        return (
            plan.status == "online"
            and plan.is_probe
            and serves_tenant
            and in_network == job.in_network
            and job.has_target
            and not self.plan.is_paused[job.tenant]
        )

    async def _has_share(self, dispatch_id: UUID, tenant: int) -> bool:
        queue = await self.pool.fetchval("SELECT task_queue FROM dispatches WHERE id = $1", dispatch_id)
        if queue != names.shared_scan_queue("probe"):
            return True
        rows = await self.pool.fetch(
            """SELECT d.workspace_id, bool_or(j.status = 'pending') AS waits,
                      bool_or(j.status = 'in_progress') AS runs
               FROM dispatches d JOIN jobs j ON j.dispatch_id = d.id
               WHERE d.task_queue = $1 AND d.closed_at IS NULL AND d.id <> $2
               GROUP BY d.id, d.workspace_id""",
            queue,
            dispatch_id,
        )
        workspace_id = self.workspaces[tenant]
        slots = sum(
            plan.slots
            for plan in self.plan.workers
            if plan.tenant is None and plan.is_probe and plan.status == "online"
        )
        others_wait = any(row["waits"] for row in rows if row["workspace_id"] != workspace_id)
        running = sum(bool(row["runs"]) for row in rows if row["workspace_id"] == workspace_id)
        return not others_wait or running < max(1, floor(slots * self.plan.share))


async def live_networks(model: ClaimModel, tenant: int) -> set[UUID | None]:
    """Return the workspace's networks that have a live worker. None stands for public targets."""
    live: set[UUID | None] = set()
    for plan in model.plan.workers:
        if plan.status != "online" or not plan.is_probe:
            continue
        if plan.tenant == tenant:
            live.add(model.networks[tenant] if plan.in_network else None)
        elif plan.tenant is None and model.plan.allow_shared[tenant]:
            live.add(None)
    return live


async def is_share_uncapped(model: ClaimModel, tenant: int) -> bool:
    """Return True if no other workspace is waiting for shared workers."""
    waiting: int = await model.pool.fetchval(
        """SELECT count(*) FROM jobs j JOIN dispatches d ON d.id = j.dispatch_id
           WHERE d.task_queue = $1 AND j.run_id = ANY($2::uuid[]) AND j.run_id <> $3""",
        names.shared_scan_queue("probe"),
        model.runs,
        model.runs[tenant],
    )
    return waiting == 0
