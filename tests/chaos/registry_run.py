# ruff: noqa: S608  # SQL interpolates only constants.
"""A chaos run of the job registry: load, fault injection and invariant checks."""

import asyncio
import signal
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final
from uuid import UUID

import psutil
import structlog

from runlane.core.errors import Unavailable
from runlane.core.names import TASKS_KIND
from runlane.core.processes import python_argv
from runlane.local.embedded.errors import StackError
from runlane.local.embedded.processes import ProcessSpec
from runlane.maintenance.invariants import check
from runlane.registry.lifecycle.states import MAX_LOSSES
from runlane.work import states as work_states
from runlane.workspaces.service import allow_networks
from tests.chaos import linked_tasks, saga_tasks, step_runs, step_tasks
from tests.chaos.audit_checks import Operator
from tests.chaos.container_checks import check_containers
from tests.chaos.containers import TOOLSET, Engine, homes
from tests.chaos.fault_injector import RECOVERY_LIMIT_S, FaultInjector
from tests.chaos.linked_checks import check_families, count_families, read_linked_runs
from tests.chaos.linked_runs import LinkedLoad
from tests.chaos.load import ACTED, Load
from tests.chaos.open_runs import describe_open_runs
from tests.chaos.operators import RandomOperator
from tests.chaos.plan import CONTAINER, MEAN_GAP_S, WATCHDOG, WEIGHTS, WITH_CONTAINERS, Injection, plan
from tests.chaos.saga_checks import check_sagas, check_shipping, count_sagas, read_saga_runs
from tests.chaos.saga_runs import SagaLoad
from tests.chaos.step_checks import check_step_runs, read_step_runs
from tests.chaos.temporal_cluster import TemporalCluster
from tests.e2e.installation import DATABASE_ERRORS, LARGER_BATCHES, Installation, remaining_problems, until
from tests.e2e.leftovers import missing_objects
from tests.support.paths import ROOT

log = structlog.get_logger(__name__)

_SETTINGS: Final = {
    "TEST_HEARTBEAT_TIMEOUT_S": "3",
    "RUNLANE_WORKER_TOOLSETS": "probe=6",
    "TEST_MAX_BATCH_SIZE": "2",  # Many batches give the faults more hand-overs to hit.
    "RUNLANE_WORK_APPS": f"{step_tasks.__name__},{saga_tasks.__name__},{linked_tasks.__name__}",
    "RUNLANE_WORK_APP_DIR": str(ROOT),
}
_LARGER_BATCHES: Final = LARGER_BATCHES | {"TEST_MAX_BATCH_SIZE": "5"}
_DRAINING: Final = {"RUNLANE_DRAIN_TIMEOUT_S": "2"}
CHECK_EVERY_S: Final = 3.0
IDLE_LIMIT_S: Final = 240.0
"""The time allowed for all runs to close after the last injection."""

CONTAINER_WAIT_S: Final = 30.0
"""How long an injection waits for a running container."""

CONTAINER_POLL_S: Final = 0.1
SUSPECT_WAIT_S: Final = 30.0

KILL_AFTER_CHARGE: Final = "work SIGKILL after a charge"
"""The name of the injections that sagas add to the planned ones."""

_SUSPECT_JOBS: Final = f"""
SELECT job_id FROM job_attempts a JOIN jobs j ON j.id = a.job_id AND j.completed_at IS NULL
WHERE a.outcome = 'lost' GROUP BY 1 HAVING count(*) >= {MAX_LOSSES - 1}
"""
_SUSPECT_ITEMS: Final = f"""
SELECT id FROM work_items WHERE ended_at IS NULL AND losses >= {work_states.MAX_LOSSES - 1}
"""
_SUSPECTS: Final = {"scan": _SUSPECT_JOBS, "scan-2": _SUSPECT_JOBS, "work": _SUSPECT_ITEMS}
"""By process, the work that one more loss would correctly quarantine."""

# Jobs of runs that operators act on may be cancelled or skipped, but must never fail.
# Runs of tasks have their own checks.
_NEVER_COMPLETED: Final = """
SELECT h.id, h.name, h.status, j.status AS job_status, j.reason, count(*) AS jobs
FROM job_histories h LEFT JOIN jobs j ON j.run_id = h.id AND j.status <> 'completed'
WHERE h.kind <> $2
  AND CASE WHEN h.kind = $1 THEN h.closed_at IS NULL OR j.status NOT IN ('cancelled', 'skipped')
      ELSE h.status <> 'completed' OR j.id IS NOT NULL END
GROUP BY 1, 2, 3, 4, 5
"""


@dataclass(frozen=True, slots=True)
class Plan:
    """The parameters of a run. The injections depend on the seed and on whether an engine is available."""

    seed: int
    count: int
    sagas: int
    families: int
    gap_s: float = MEAN_GAP_S

    def injections(self, engine: Engine) -> list[Injection]:
        weights = WEIGHTS if engine.containers is None else WITH_CONTAINERS
        return plan(self.seed, self.count, self.gap_s, weights)

    def settings(self, engine: Engine) -> dict[str, str]:
        """Return settings with short timeouts.

        Even seeds stage all results in S3. Every second pair of seeds lets stopping workers drain, and every
        second group of four puts several jobs in each batch.
        """
        settings = dict(_SETTINGS)
        if self.seed % 2 == 0:
            settings["RUNLANE_MAX_INLINE_RESULT_BYTES"] = "0"
        if self.seed // 2 % 2:
            settings |= _DRAINING
        if self.seed // 4 % 2 == 0:
            settings |= _LARGER_BATCHES
        if engine.containers is not None:
            settings |= engine.containers.settings
            settings["RUNLANE_WORKER_TOOLSETS"] += f",{TOOLSET}"
        return settings


@dataclass
class Outcome:
    engine: str = ""
    injections: Counter[str] = field(default_factory=Counter)
    actions: Counter[str] = field(default_factory=Counter)
    step_runs: Counter[str] = field(default_factory=Counter)
    sagas: dict[str, int] = field(default_factory=dict)
    families: dict[str, int] = field(default_factory=dict)
    containers: int = 0
    runs: int = 0
    jobs: int = 0
    checks: int = 0
    seconds: float = 0.0
    problems: list[str] = field(default_factory=list)


class RegistryChaosRun:
    """A run that injects faults into an installation under load and operator activity."""

    def __init__(
        self,
        installation: Installation,
        planned: Plan,
        engine: Engine,
        cluster: TemporalCluster | None = None,
    ) -> None:
        self._cluster = cluster
        self._installation = installation
        self._plan = planned
        self._engine = engine
        self._load = Load(installation, engine.containers)
        self._outcome = Outcome(engine.description)
        self._injector = FaultInjector(installation.platform.stack, self._outcome.problems)
        self._process_locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def run(self) -> Outcome:
        began = time.monotonic()
        await self._allow_lab_host()
        await self._start_second_worker()
        async with Operator.open(self._installation) as operator:
            operators = RandomOperator(operator, self._engine.containers, self._plan.seed)
            await operators.prepare()
            steps = step_runs.StepLoad(operator, self._plan.seed)
            await steps.prepare()
            sagas = SagaLoad(operator, self._plan.seed, self._plan.sagas, self._kill_queue_worker)
            await sagas.prepare()
            linked = LinkedLoad(operator, self._plan.seed, self._plan.families)
            await linked.prepare()
            await self._inject_under_load(operators, steps, sagas, linked)
            self._outcome.actions = operator.accepted
            self._outcome.step_runs.update(scenario.name for scenario in steps.runs.values())
            self._outcome.problems += check_step_runs(
                await read_step_runs(self._installation.pool), steps.runs
            )
            saga_runs = await read_saga_runs(self._installation.pool)
            self._outcome.sagas = count_sagas(saga_runs, sagas.payments)
            self._outcome.problems += check_sagas(saga_runs, sagas.orders, sagas.payments)
            self._outcome.problems += check_shipping(saga_runs, sagas.orders, sagas.payments)
            linked_runs = await read_linked_runs(self._installation.pool)
            self._outcome.families = count_families(linked_runs, linked.families)
            self._outcome.problems += check_families(linked_runs, linked.families, linked.payments)
            await self._verify(operator)
        self._outcome.injections = self._injector.counts
        self._outcome.seconds = time.monotonic() - began
        return self._outcome

    async def _inject_under_load(
        self, operators: RandomOperator, steps: step_runs.StepLoad, sagas: SagaLoad, linked: LinkedLoad
    ) -> None:
        injections = self._plan.injections(self._engine)
        stop = asyncio.Event()
        watching = asyncio.create_task(self._watch())
        loading = asyncio.create_task(self._load.run())
        stepping = asyncio.create_task(steps.run(stop))
        duration_s = sum(injection.gap_s for injection in injections)
        ordering = asyncio.create_task(sagas.run(duration_s))
        linking = asyncio.create_task(linked.run(duration_s))
        acting = asyncio.create_task(operators.run(self._plan.gap_s, stop))
        try:
            for index, injection in enumerate(injections):
                if self._cluster is not None and index == self._plan.count // 2:
                    self._injector.counts["temporal node SIGKILL"] += 1
                    await self._check_that(self._cluster.kill_first_node(), "failover")
                await asyncio.sleep(injection.gap_s)
                await self._inject(injection)
            await self._injector.wait_for_all()
            stop.set()
            self._load.stop.set()
            async with asyncio.timeout(IDLE_LIMIT_S):
                await acting
                await loading
                await stepping
                await ordering
                await linking
                await self._injector.wait_for_all()
                await until(self._has_no_open_run, None)
        except TimeoutError:
            lines = [f"not every run closed within {IDLE_LIMIT_S:.0f} s"]
            if not acting.done() or acting.cancelled():
                lines.append("the operator had not finished removing its policies")
            async with self._installation.pool.acquire() as conn:
                lines += await describe_open_runs(conn)
            self._outcome.problems.append("\n    ".join(lines))
        finally:
            for task in (watching, loading, stepping, ordering, linking, acting):
                task.cancel()
            await asyncio.wait([watching, loading, stepping, ordering, linking, acting])

    async def _has_no_open_run(self) -> bool:
        return not await self._installation.pool.fetchval(
            "SELECT count(*) FROM job_histories WHERE closed_at IS NULL"
        )

    async def _allow_lab_host(self) -> None:
        if self._engine.containers is not None:
            workspace_id = self._installation.platform.workspace_id
            async with self._installation.pool.acquire() as conn, conn.transaction():
                await allow_networks(conn, workspace_id, (self._engine.containers.lab.subnet,))

    async def _start_second_worker(self) -> None:
        platform = self._installation.platform
        folder = platform.settings.state_dir / "scan-2"
        env = {
            "RUNLANE_API_URL": platform.settings.api_url,
            "RUNLANE_WORKER_NAME": "scan-2",
            "RUNLANE_WORKER_ENROLLMENT_KEY": platform.profile.enrollment_key,
            "RUNLANE_STATE_DIR": str(folder),
        }
        argv = python_argv("runlane.cli", "worker", "scan")
        await platform.stack.start_process(ProcessSpec("scan-2", argv, env))

        async def has_joined() -> bool:
            return bool(await self._installation.pool.fetchval("SELECT 1 FROM workers WHERE name = 'scan-2'"))

        await until(has_joined, RECOVERY_LIMIT_S)

    async def _kill_queue_worker(self) -> None:
        await self._inject(Injection(0, "work", signal.SIGKILL), KILL_AFTER_CHARGE)

    async def _inject(self, injection: Injection, name: str = "") -> None:
        async with self._process_locks[injection.process]:
            await self._injector.wait_for(injection.process)
            if suspects := _SUSPECTS.get(injection.process):
                with suppress(TimeoutError):
                    await until(lambda: self._finds_nothing(suspects), SUSPECT_WAIT_S)
            if injection.process == CONTAINER:
                await self._inject_into_container(injection)
            elif injection.process == WATCHDOG:
                await self._kill_watchdog(injection)
            else:
                self._injector.inject(injection, name)

    async def _finds_nothing(self, query: str) -> bool:
        return not await self._installation.pool.fetchval(query)

    async def _inject_into_container(self, injection: Injection) -> None:
        """Target the newest running container, or skip the injection if none appears."""
        containers = self._engine.containers
        assert containers is not None
        worker_homes = homes(self._installation.platform.stack.folder)
        deadline = time.monotonic() + CONTAINER_WAIT_S
        while not (running := await asyncio.to_thread(containers.running, worker_homes)):
            if time.monotonic() > deadline:
                return
            await asyncio.sleep(CONTAINER_POLL_S)
        self._injector.record(injection, running[-1], containers.inject(running[-1], injection))

    async def _kill_watchdog(self, injection: Injection) -> None:
        """Kill the first remaining watchdog. A worker does not restart its watchdog."""
        watchdogs = await asyncio.to_thread(self._watchdogs)
        if watchdogs:
            with suppress(psutil.Error):
                watchdogs[0].kill()
            self._injector.record(injection, str(watchdogs[0].pid))

    def _watchdogs(self) -> list[psutil.Process]:
        watchdogs: list[psutil.Process] = []
        for name in ("scan", "scan-2"):
            with suppress(StackError, psutil.Error):
                children = psutil.Process(self._installation.platform.stack.pid(name)).children()
                watchdogs += [
                    child
                    for child in children
                    if "runlane.scanning.worker.containers.watchdog" in child.cmdline()
                ]
        return watchdogs

    async def _watch(self) -> None:
        """Check the invariants periodically."""
        while True:
            await asyncio.sleep(CHECK_EVERY_S)
            try:
                async with self._installation.pool.acquire() as conn:
                    violations: list[object] = [*await check(conn, None, at_rest=False)]
                violations += await missing_objects(self._installation.pool, self._installation.storage)
            except (*DATABASE_ERRORS, TimeoutError, Unavailable):
                continue
            self._outcome.checks += 1
            self._outcome.problems += [f"during: {violation}" for violation in violations]

    async def _verify(self, operator: Operator) -> None:
        installation, outcome = self._installation, self._outcome
        outcome.problems += await remaining_problems(self._never_completed, IDLE_LIMIT_S)
        runs: list[UUID] = [
            row["id"] for row in await installation.pool.fetch("SELECT id FROM job_histories")
        ]
        outcome.runs = len(runs)
        outcome.jobs = await installation.pool.fetchval("SELECT count(*) FROM jobs")
        if outcome.problems:
            return
        for run_id in self._load.scans[-1:]:
            await self._check_that(installation.assert_matches_lab(run_id))
        await self._check_that(installation.assert_at_rest(*runs, after_sweep=True))
        outcome.problems += await operator.problems()
        if self._engine.containers is not None:
            worker_homes = homes(installation.platform.stack.folder)
            outcome.containers = len(self._engine.containers.history.for_workers(worker_homes))
            outcome.problems += await check_containers(
                installation, self._engine.containers, self._load.nmaps
            )

    async def _never_completed(self) -> list[str]:
        """List incomplete runs, including those that a waiting schedule firing has only just started."""
        rows = await self._installation.pool.fetch(_NEVER_COMPLETED, ACTED, TASKS_KIND)
        return [f"not completed: {dict(row)}" for row in rows]

    async def _check_that(self, assertion: Awaitable[None], phase: str = "at rest") -> None:
        try:
            await assertion
        except (AssertionError, TimeoutError) as error:
            self._outcome.problems.append(f"{phase}: {error!r}"[:2000])
