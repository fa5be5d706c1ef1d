"""A storm of the bus: events of several workspaces are published while what carries them is struck.

Two processes drive relay and lanes, two deliver what lanes have written. PostgreSQL and the stream's server
die with them, and the latter loses what it holds. At rest everything that was committed has come to everyone,
once.
"""

import asyncio
import signal
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from redis.asyncio import Redis
from redis.exceptions import RedisError

from runlane.bus.audit import AuditContext
from runlane.cli.platform import Platform, PlatformOptions, open_platform
from runlane.db.connection import Pool, open_pool
from runlane.embedded.processes import ProcessSpec
from runlane.events import Lane
from runlane.maintenance.invariants import check
from runlane.registry.runs.cancel import cancel_run
from tests.chaos.bus_checks import Books, bus_faults
from tests.chaos.bus_faults import Mischief
from tests.chaos.bus_publishers import PUBLISHERS, Ledger, Publisher
from tests.chaos.bus_tenants import NETWORKS, Post, Tenant, make_tenants, open_post
from tests.chaos.fault_injector import Striker
from tests.chaos.plan import BUS_WEIGHTS, MISCHIEFS, Blow, plan
from tests.e2e.installation import AWAY, lasting, until

REPLICAS: Final = ("lanes", "lanes-2")
SENDERS: Final = ("results", "core", "postgres")
"""Processes whose blow may leave a delivery that was sent and not noted, so that it is sent again."""

FROZEN_S: Final = 35.0
"""A replica that stands still for so long loses the turn that it is in."""

FROZEN_EVERY: Final = 4
"""One in so many stops of a replica lasts so long, in a patient storm."""

MEAN_GAP_S: Final = 2.0
SMALL_CAP: Final = 20_000
"""Entries that the stream keeps in a storm with an odd seed: lanes fall out of it, and the relay brakes."""

CHECK_EVERY_S: Final = 5.0
CALM_LIMIT_S: Final = 600.0
"""Longest time from the last blow and event until everything is at rest."""

JUDGE_LIMIT_S: Final = 60.0
"""How long what is wrong at rest may take to become right, because an event came meanwhile."""

_BEHIND: Final = """
SELECT (SELECT count(*) FROM lane_checkpoints c, bus_state b WHERE c.last_seq < b.last_seq)
     + (SELECT last_seq - published_seq FROM bus_state)
     + (SELECT count(*) FROM outbox WHERE bus_seq IS NULL)
     + (SELECT count(*) FROM commands WHERE done_at IS NULL)
     + (SELECT count(*) FROM pending_triggers)
     + (SELECT count(*) FROM target_summaries WHERE stale_since IS NOT NULL)
     + (SELECT count(*) FROM deliveries WHERE state = 'pending' AND ($1 OR digest IS NULL))
"""


@dataclass(frozen=True, slots=True)
class BusPlan:
    """What a storm is made from.

    A patient one waits for digests, for runs that a project starts, and for deliveries whose sender died.
    Any other strikes no sender, so that each delivery has to come exactly once.
    """

    seed: int
    events: int
    blows: int
    gap_s: float = MEAN_GAP_S
    is_patient: bool = True

    @property
    def settings(self) -> dict[str, str]:
        """With an odd seed the stream is a small window."""
        cap = {"RUNLANE_STREAM_MAX_LENGTH": str(SMALL_CAP)} if self.seed % 2 else {}
        return {"RUNLANE_OUTBOUND_ALLOWED_NETWORKS": NETWORKS, **cap}

    @property
    def rate(self) -> float:
        """Events a second of all publishers, so that they are at it for as long as blows come."""
        return self.events / (self.blows * self.gap_s)

    def planned(self) -> list[Blow]:
        """The blows in their order; the same seed gives the same."""
        weights = {
            name: weight for name, weight in BUS_WEIGHTS.items() if self.is_patient or name not in SENDERS
        }
        made = plan(self.seed, self.blows, self.gap_s, weights)
        stops = [blow for blow in made if blow.process in REPLICAS and blow.signal is signal.SIGSTOP]
        long = stops[::FROZEN_EVERY] if self.is_patient else []
        return [replace(blow, held_s=FROZEN_S) if blow in long else blow for blow in made]


@dataclass
class BusOutcome:
    """What a storm came to. `faults` empty: everything held."""

    blows: Counter[str] = field(default_factory=Counter)
    events: int = 0
    """Of the publishers, committed."""
    undone: int = 0
    """Of the publishers, rolled back."""
    outbox: int = 0
    notifications: int = 0
    deliveries: int = 0
    repeats: int = 0
    """Deliveries that came once more than they had to."""
    runs: int = 0
    epochs: int = 0
    checks: int = 0
    seconds: float = 0.0
    faults: list[str] = field(default_factory=list)


class BusStorm:
    """Runs one storm on a platform of its own."""

    def __init__(self, platform: Platform, pool: Pool, post: Post, planned: BusPlan) -> None:
        self._platform = platform
        self._pool = pool
        self._post = post
        self._plan = planned
        self._outcome = BusOutcome()
        self._striker = Striker(platform.stack, self._outcome.faults)
        redis_url = platform.settings.redis_url
        self._mischief = Mischief(platform.stack, redis_url, self._striker, planned.seed)
        self._ledger = Ledger()

    async def run(self) -> BusOutcome:
        """Returns when all is at rest and was compared."""
        began = time.monotonic()
        await self._start_second_replica()
        await until(self._have_begun, CALM_LIMIT_S)
        tenants = await make_tenants(self._platform, self._pool, self._post, has_runs=self._plan.is_patient)
        await self._rage(tenants)
        if not self._outcome.faults:
            await self._judge(tenants)
        await self._count()
        self._outcome.seconds = time.monotonic() - began
        return self._outcome

    async def _start_second_replica(self) -> None:
        env = {"RUNLANE_API_URL": self._platform.settings.api_url, "PYTHONUNBUFFERED": "1"}
        argv = (sys.executable, "-m", "runlane.cli", "lanes")
        await self._platform.stack.start_process(ProcessSpec(REPLICAS[1], argv, env))

    async def _have_begun(self) -> bool:
        """Whether every lane has its row: those that tell people begin with the next event."""
        return bool(await self._pool.fetchval("SELECT count(*) = $1 FROM lane_checkpoints", len(Lane)))

    async def _rage(self, tenants: Sequence[Tenant]) -> None:
        watching = asyncio.create_task(self._watch())
        publishing = asyncio.gather(*(each.run() for each in self._publishers(tenants)))
        try:
            for blow in self._plan.planned():
                await asyncio.sleep(blow.gap_s)
                await self._strike(blow)
            await self._striker.settle()
            async with asyncio.timeout(CALM_LIMIT_S):
                await publishing
                await until(self._is_calm, None)
                await self._end_runs()
                await until(self._is_calm, None)
        except TimeoutError:
            self._outcome.faults.append(f"not at rest within {CALM_LIMIT_S:.0f} s: {await self._open()}")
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

    async def _strike(self, blow: Blow) -> None:
        if blow.process in MISCHIEFS:
            await self._mischief.do(blow)
            return
        await self._striker.reach(blow.process)
        self._striker.strike(blow)

    async def _watch(self) -> None:
        while True:
            await asyncio.sleep(CHECK_EVERY_S)
            try:
                async with self._pool.acquire() as conn:
                    broken = await check(conn, None, at_rest=False)
            except AWAY:
                continue
            self._outcome.checks += 1
            self._outcome.faults += [f"during: {each}" for each in broken]

    async def _is_calm(self) -> bool:
        """Whether nothing is under way, and the invariants at rest hold: lanes may yet have to read again."""
        if await self._pool.fetchval(_BEHIND, self._plan.is_patient):
            return False
        return not await self._violations()

    async def _violations(self) -> list[object]:
        redis: Redis = Redis.from_url(self._platform.settings.redis_url, protocol=2)
        try:
            async with self._pool.acquire() as conn:
                found = await check(conn, redis, at_rest=True)
        except RedisError as error:
            return [error]
        finally:
            await redis.aclose()
        return [each for each in found if each.name != "I5.runs_close"]  # nobody is there to do their jobs

    async def _end_runs(self) -> None:
        """Cancels what projects have started: no worker takes part."""
        rows = await self._pool.fetch("SELECT workspace_id, id FROM job_histories WHERE closed_at IS NULL")
        for row in rows:
            async with self._pool.acquire() as conn, conn.transaction():
                await cancel_run(
                    conn, row["workspace_id"], row["id"], AuditContext(reason="the storm is over")
                )

    async def _open(self) -> object:
        try:
            behind = await self._pool.fetchval(_BEHIND, self._plan.is_patient)
            lanes = await self._pool.fetch("SELECT lane, last_seq, read_seq FROM lane_checkpoints")
            bus = await self._pool.fetchrow("SELECT * FROM bus_state")
            return behind, [tuple(each) for each in lanes], bus, await self._violations()
        except AWAY as error:
            return repr(error)

    async def _judge(self, tenants: Sequence[Tenant]) -> None:
        strikes = sum(times for name, times in self._striker.counts.items() if name.split()[0] in SENDERS)
        cap = self._platform.settings.stream_max_length
        books = Books(self._ledger, tenants, self._post, strikes, self._plan.is_patient, cap)
        self._outcome.faults += await lasting(lambda: self._faults(books), JUDGE_LIMIT_S)

    async def _faults(self, books: Books) -> list[str]:
        """At rest means between two events: a sweep may publish one at any time."""
        broken = [f"at rest: {each}" for each in await self._violations()]
        async with self._pool.acquire() as conn:
            return broken + await bus_faults(conn, books)

    async def _count(self) -> None:
        outcome, pool = self._outcome, self._pool
        outcome.blows = self._striker.counts
        outcome.events, outcome.undone = len(self._ledger.committed), len(self._ledger.undone)
        outcome.outbox = await pool.fetchval("SELECT count(*) FROM outbox")
        outcome.notifications = await pool.fetchval("SELECT count(*) FROM notifications")
        outcome.deliveries = await pool.fetchval("SELECT count(*) FROM deliveries")
        outcome.repeats = self._post.came.total() - len(self._post.came)
        outcome.runs = await pool.fetchval("SELECT count(*) FROM job_histories")
        outcome.epochs = await pool.fetchval("SELECT epoch FROM bus_state")


@asynccontextmanager
async def open_storm(folder: Path, planned: BusPlan, env: dict[str, str]) -> AsyncIterator[BusStorm]:
    """Starts servers and the processes that take part."""
    options = PlatformOptions(folder, processes=("core", "results", "lanes"), guarded=True)
    environment = {**env, "RUNLANE_LOG_LEVEL": "info", **planned.settings}
    async with open_post() as post, open_platform(options, environment) as platform:
        pool = await open_pool(
            platform.settings.database_system_url, size=PUBLISHERS + 3, name="storm", min_size=0
        )
        try:
            yield BusStorm(platform, pool, post, planned)
        finally:
            await pool.close()
