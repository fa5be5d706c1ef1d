"""A chaos run of the event bridge.

Several workspaces publish while lanes, senders, PostgreSQL and Valkey are killed and Valkey loses data.
Afterwards every committed event must have reached each consumer once.
"""

import asyncio
import signal
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from redis.asyncio import Redis
from redis.exceptions import RedisError

from runlane.bridge.bus.audit import AuditContext
from runlane.bridge.events import Lane
from runlane.cli.platform import Platform, PlatformOptions, open_platform
from runlane.core.processes import python_argv
from runlane.db.connection import Pool, open_pool
from runlane.local.embedded.fork_server import ForkServer
from runlane.local.embedded.processes import ProcessSpec
from runlane.maintenance.invariants import check
from runlane.registry.runs.cancel import cancel_run
from tests.chaos.bus_checks import RunRecords, check_bus
from tests.chaos.bus_faults import DataLossInjector
from tests.chaos.bus_publishers import PUBLISHERS, Ledger, Publisher
from tests.chaos.bus_tenants import NETWORKS, Tenant, WebhookLog, make_tenants, open_webhook_log
from tests.chaos.fault_injector import FaultInjector
from tests.chaos.plan import BUS_WEIGHTS, DATA_LOSSES, Injection, plan
from tests.e2e.installation import DATABASE_ERRORS, remaining_problems, until
from tests.support.tuned_cli import ENTRY_POINT

REPLICAS: Final = ("lanes", "lanes-2")
SENDERS: Final = ("results", "core", "postgres")
"""Interrupting these can leave a delivery sent but unrecorded, so that it is sent again."""

FROZEN_S: Final = 35.0
"""Long enough for a suspended replica to lose its current transaction."""

FROZEN_EVERY: Final = 4
"""In a full run, every nth suspension of a replica lasts `FROZEN_S`."""

MEAN_GAP_S: Final = 2.0
SMALL_CAP: Final = 20_000
"""The stream length for odd seeds, short enough to cause backfills."""

CHECK_EVERY_S: Final = 5.0
IDLE_LIMIT_S: Final = 600.0
"""The time allowed to become idle after the last injection."""

VERIFY_LIMIT_S: Final = 60.0
"""How long the final checks are retried, because a new event can arrive during them."""

_BACKLOG: Final = """
SELECT (SELECT count(*) FROM lane_checkpoints c, bus_state b WHERE c.last_seq < b.last_seq)
     + (SELECT last_seq - published_seq FROM bus_state)
     + (SELECT count(*) FROM outbox_batches WHERE last_seq IS NULL)
     + (SELECT count(*) FROM commands WHERE done_at IS NULL)
     + (SELECT count(*) FROM pending_triggers)
     + (SELECT count(*) FROM target_summaries WHERE stale_since IS NOT NULL)
     + (SELECT count(*) FROM deliveries WHERE state = 'pending' AND ($1 OR digest IS NULL))
"""


@dataclass(frozen=True, slots=True)
class BusPlan:
    """The parameters of a run.

    A full run waits for digests, triggered runs and interrupted deliveries. A short run leaves the senders
    alone, so each delivery must arrive exactly once.
    """

    seed: int
    events: int
    injections: int
    gap_s: float = MEAN_GAP_S
    is_full: bool = True

    @property
    def settings(self) -> dict[str, str]:
        cap = {"TEST_STREAM_MAX_LENGTH": str(SMALL_CAP)} if self.seed % 2 else {}
        return {"RUNLANE_OUTBOUND_ALLOWED_NETWORKS": NETWORKS, **cap}

    @property
    def rate(self) -> float:
        """The events per second that keep the publishers busy until the last injection."""
        return self.events / (self.injections * self.gap_s)

    def planned(self) -> list[Injection]:
        """Return the injections, which the seed determines."""
        weights = {
            name: weight for name, weight in BUS_WEIGHTS.items() if self.is_full or name not in SENDERS
        }
        injections = plan(self.seed, self.injections, self.gap_s, weights)
        stops = [
            injection
            for injection in injections
            if injection.process in REPLICAS and injection.signal is signal.SIGSTOP
        ]
        long = stops[::FROZEN_EVERY] if self.is_full else []
        return [
            replace(injection, held_s=FROZEN_S) if injection in long else injection
            for injection in injections
        ]


@dataclass
class BusOutcome:
    injections: Counter[str] = field(default_factory=Counter)
    events: int = 0
    """Events that the publishers committed."""
    undone: int = 0
    """Events that the publishers rolled back."""
    outbox: int = 0
    notifications: int = 0
    deliveries: int = 0
    repeats: int = 0
    """Duplicate deliveries."""
    runs: int = 0
    epochs: int = 0
    checks: int = 0
    seconds: float = 0.0
    problems: list[str] = field(default_factory=list)


class BusChaosRun:
    def __init__(self, platform: Platform, pool: Pool, webhooks: WebhookLog, planned: BusPlan) -> None:
        self._platform = platform
        self._pool = pool
        self._webhooks = webhooks
        self._plan = planned
        self._outcome = BusOutcome()
        self._injector = FaultInjector(platform.stack, self._outcome.problems)
        redis_url = platform.settings.redis_url
        self._data_loss = DataLossInjector(platform.stack, redis_url, self._injector, planned.seed)
        self._ledger = Ledger()

    async def run(self) -> BusOutcome:
        began = time.monotonic()
        await self._start_second_replica()
        await until(self._lanes_started, IDLE_LIMIT_S)
        tenants = await make_tenants(self._platform, self._pool, self._webhooks, has_runs=self._plan.is_full)
        await self._inject_under_load(tenants)
        if not self._outcome.problems:
            await self._verify(tenants)
        await self._count()
        self._outcome.seconds = time.monotonic() - began
        return self._outcome

    async def _start_second_replica(self) -> None:
        env = {"RUNLANE_API_URL": self._platform.settings.api_url, "PYTHONUNBUFFERED": "1"}
        argv = python_argv(ENTRY_POINT, "admin", "serve", "lanes")
        await self._platform.stack.start_process(ProcessSpec(REPLICAS[1], argv, env))

    async def _lanes_started(self) -> bool:
        """Return whether every lane has a checkpoint. Some lanes skip events older than their first one."""
        return bool(await self._pool.fetchval("SELECT count(*) = $1 FROM lane_checkpoints", len(Lane)))

    async def _inject_under_load(self, tenants: Sequence[Tenant]) -> None:
        watching = asyncio.create_task(self._watch())
        publishing = asyncio.gather(*(publisher.run() for publisher in self._publishers(tenants)))
        try:
            for injection in self._plan.planned():
                await asyncio.sleep(injection.gap_s)
                await self._inject(injection)
            await self._injector.wait_for_all()
            async with asyncio.timeout(IDLE_LIMIT_S):
                await publishing
                # A lost stream that all lanes had handled stays empty until the next event.
                last = Publisher(
                    self._pool, tenants, self._ledger, seed=self._plan.seed, quota=1, rate=self._plan.rate
                )
                await last.run()
                await until(self._is_idle, None)
                await self._end_runs()
                await until(self._is_idle, None)
        except TimeoutError:
            self._outcome.problems.append(
                f"not idle after {IDLE_LIMIT_S:.0f} s: {await self._describe_backlog()}"
            )
        finally:
            for task in (watching, publishing):
                task.cancel()
            await asyncio.wait([watching])

    def _publishers(self, tenants: Sequence[Tenant]) -> list[Publisher]:
        quota, rate = self._plan.events // PUBLISHERS, self._plan.rate / PUBLISHERS
        return [
            Publisher(
                self._pool, tenants, self._ledger, seed=self._plan.seed + number, quota=quota, rate=rate
            )
            for number in range(PUBLISHERS)
        ]

    async def _inject(self, injection: Injection) -> None:
        if injection.process in DATA_LOSSES:
            await self._data_loss.inject(injection)
            return
        await self._injector.wait_for(injection.process)
        self._injector.inject(injection)

    async def _watch(self) -> None:
        while True:
            await asyncio.sleep(CHECK_EVERY_S)
            try:
                async with self._pool.acquire() as conn:
                    violations = await check(conn, None, at_rest=False)
            except DATABASE_ERRORS:
                continue
            self._outcome.checks += 1
            self._outcome.problems += [f"during: {violation}" for violation in violations]

    async def _is_idle(self) -> bool:
        """Return whether all backlogs are empty and the at-rest invariants hold."""
        if await self._pool.fetchval(_BACKLOG, self._plan.is_full):
            return False
        return not await self._violations()

    async def _violations(self) -> list[object]:
        redis: Redis = Redis.from_url(self._platform.settings.redis_url, protocol=2)
        try:
            async with self._pool.acquire() as conn:
                violations = await check(conn, redis, at_rest=True)
        except RedisError as error:
            return [error]
        finally:
            await redis.aclose()
        return [
            violation for violation in violations if violation.name != "I5.runs_close"
        ]  # There is no scan worker.

    async def _end_runs(self) -> None:
        """Cancel the triggered runs, which no scan worker would finish."""
        rows = await self._pool.fetch("SELECT workspace_id, id FROM job_histories WHERE closed_at IS NULL")
        for row in rows:
            async with self._pool.acquire() as conn, conn.transaction():
                await cancel_run(conn, row["workspace_id"], row["id"], AuditContext(reason="test finished"))

    async def _describe_backlog(self) -> object:
        try:
            behind = await self._pool.fetchval(_BACKLOG, self._plan.is_full)
            lanes = await self._pool.fetch("SELECT lane, last_seq, read_seq FROM lane_checkpoints")
            bus = await self._pool.fetchrow("SELECT * FROM bus_state")
            return behind, [tuple(lane) for lane in lanes], bus, await self._violations()
        except DATABASE_ERRORS as error:
            return repr(error)

    async def _verify(self, tenants: Sequence[Tenant]) -> None:
        injections = sum(times for name, times in self._injector.counts.items() if name.split()[0] in SENDERS)
        records = RunRecords(self._ledger, tenants, self._webhooks, injections, self._plan.is_full)
        self._outcome.problems += await remaining_problems(lambda: self._problems(records), VERIFY_LIMIT_S)

    async def _problems(self, records: RunRecords) -> list[str]:
        """Run the final checks. A sweep's event can make them fail briefly."""
        violations = [f"at rest: {violation}" for violation in await self._violations()]
        async with self._pool.acquire() as conn:
            return violations + await check_bus(conn, records)

    async def _count(self) -> None:
        outcome, pool = self._outcome, self._pool
        outcome.injections = self._injector.counts
        outcome.events, outcome.undone = len(self._ledger.committed), len(self._ledger.rolled_back)
        outcome.outbox = await pool.fetchval("SELECT count(*) FROM outbox")
        outcome.notifications = await pool.fetchval("SELECT count(*) FROM notifications")
        outcome.deliveries = await pool.fetchval("SELECT count(*) FROM deliveries")
        outcome.repeats = self._webhooks.arrived.total() - len(self._webhooks.arrived)
        outcome.runs = await pool.fetchval("SELECT count(*) FROM job_histories")
        outcome.epochs = await pool.fetchval("SELECT epoch FROM bus_state")


@asynccontextmanager
async def open_bus_run(
    folder: Path, planned: BusPlan, env: dict[str, str], fork_server: ForkServer | None = None
) -> AsyncIterator[BusChaosRun]:
    """Start the servers and processes for a run."""
    options = PlatformOptions(
        folder,
        processes=("core", "results", "lanes"),
        guarded=True,
        fork_server=fork_server,
        enable_noop=True,
        entry_point=ENTRY_POINT,
    )
    environment = {**env, "RUNLANE_LOG_LEVEL": "info", **planned.settings}
    async with open_webhook_log() as webhooks, open_platform(options, environment) as platform:
        pool = await open_pool(
            platform.settings.database_system_url, size=PUBLISHERS + 3, name="chaos", min_size=0
        )
        try:
            yield BusChaosRun(platform, pool, webhooks, planned)
        finally:
            await pool.close()
