"""A chaos run that kills queue workers while they process a dependency graph. Temporal is stopped."""

import asyncio
import os
import random
from collections import Counter
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Final

import psutil

from runlane.cli.platform import PROCESSES, Platform, PlatformOptions, open_platform
from runlane.core.processes import python_argv
from runlane.db.connection import Pool, open_pool
from runlane.local.embedded.fork_server import ForkServer
from runlane.local.embedded.processes import ProcessSpec
from runlane.maintenance import invariants
from runlane.work.model import NewItem
from runlane.work.runner.liveness import LOCK_FOLDER
from runlane.work.states import GRACE, MAX_LOSSES
from tests.chaos import work_kinds
from tests.chaos.work_checks import LogEntry, check_work, read_execution_log
from tests.chaos.work_kinds import BLOCK, EXECUTION_LOG, HOLD, SLEEP, SleepPayload
from tests.e2e.installation import IDLE_TIMEOUT_S, remaining_problems
from tests.support.paths import ROOT
from tests.support.tuned_cli import ENTRY_POINT
from tests.support.waiting import is_process_alive, until
from tests.support.work.work_queue_harness import QueueHarness

ITEMS: Final = 5_000
KILLS: Final = 14
WORKERS: Final = ("work-1", "work-2")
SETTINGS: Final = {"RUNLANE_LOG_LEVEL": "info"}

LONG: Final = max(3 * SLEEP.lease, SLEEP.lease + GRACE) + timedelta(seconds=10)
"""The duration of the first two items, which would be reclaimed without lease renewal."""

_GROUP: Final = 10
_POLL_S: Final = 0.25
_LIMIT_S: Final = 900.0

_WORKER_OF: Final = "SELECT worker FROM work_attempts WHERE item_id = $1 AND attempt = $2"
_IS_DRAINED: Final = "SELECT count(*) = 0 FROM work_items WHERE status IN ('runnable', 'running')"
_HAS_SUSPECT: Final = "SELECT count(*) > 0 FROM work_items WHERE ended_at IS NULL AND losses + 1 >= $1"

_EXPIRE_LEASES: Final = """
UPDATE work_items SET lease_expires_at = clock_timestamp() - $2::interval
WHERE status = 'running' AND worker = ANY($1::text[])
"""


@dataclass(frozen=True, slots=True)
class WorkPlan:
    """The parameters of a run. A short run has no long items and expires dead workers' leases early."""

    seed: int
    items: int = ITEMS
    kills: int = KILLS
    is_full: bool = True

    def graph(self, folder: Path) -> list[NewItem]:
        """Build groups of items, each with up to two dependencies in its group and rarely one outside."""
        rng = random.Random(self.seed)
        items = []
        for index in range(self.items):
            group = range(index - index % _GROUP, index)
            after = set(rng.sample(group, min(len(group), rng.randrange(3))))
            if index and rng.random() < 0.05:
                after.add(rng.randrange(index))
            seconds = rng.uniform(0, 0.5)
            if self.is_full and index < 2:
                after, seconds = set(), LONG.total_seconds()
            payload = SleepPayload(folder=str(folder), seconds=seconds, is_blocking=index % 2 == 0)
            kind = BLOCK if payload.is_blocking else SLEEP
            items.append(
                NewItem(
                    kind.name, kind.queue, -index // _GROUP, payload.model_dump_json(), after=tuple(after)
                )
            )
        return items


@dataclass(slots=True)
class WorkOutcome:
    """Kills by process, attempts by outcome, and failed checks."""

    kills: Counter[str] = field(default_factory=Counter)
    attempts: Counter[str] = field(default_factory=Counter)
    problems: list[str] = field(default_factory=list)


async def run_work_chaos(folder: Path, plan: WorkPlan, fork_server: ForkServer | None = None) -> WorkOutcome:
    application = {"RUNLANE_WORK_APPS": work_kinds.__name__, "RUNLANE_WORK_APP_DIR": str(ROOT)}
    options = PlatformOptions(folder / "state", processes=("lanes",), guarded=True, fork_server=fork_server)
    async with (
        open_platform(options, {**os.environ, **SETTINGS, **application}) as platform,
        await open_pool(platform.settings.database_system_url, size=2, name="chaos") as pool,
    ):
        await platform.stack.stop_process("temporal")
        argv = python_argv(ENTRY_POINT, *PROCESSES["work"])
        await asyncio.gather(*(platform.stack.start_process(ProcessSpec(name, argv)) for name in WORKERS))
        return await _WorkChaosRun(platform, pool, folder / "executions").run(plan)


class _WorkChaosRun:
    def __init__(self, platform: Platform, pool: Pool, folder: Path) -> None:
        self._stack = platform.stack
        self._pool = pool
        self._queue = QueueHarness(pool, platform.workspace_id)
        self._folder = folder
        self._killed: list[str] = []
        self._outcome = WorkOutcome()
        folder.mkdir()
        (folder / EXECUTION_LOG).touch()

    async def run(self, plan: WorkPlan) -> WorkOutcome:
        outcome, pool = self._outcome, self._pool
        await self._queue.add(*plan.graph(self._folder))
        victims = random.Random(plan.seed).sample(WORKERS, len(WORKERS))
        for index in range(plan.kills):
            await self._until_done(plan.items * (index + 1) // (2 * plan.kills))
            if await pool.fetchval(_HAS_SUSPECT, MAX_LOSSES):
                break  # One more loss would correctly quarantine an item.
            await self._kill(victims[index % len(victims)])
            outcome.problems += await self._violations(at_rest=False)
        if not plan.is_full:
            await pool.execute(_EXPIRE_LEASES, self._killed, GRACE)
        await until(lambda: pool.fetchval(_IS_DRAINED), _LIMIT_S, _POLL_S)
        outcome.problems += await remaining_problems(lambda: self._violations(at_rest=True), IDLE_TIMEOUT_S)
        outcome.problems += await check_work(pool, read_execution_log(self._folder), self._killed)
        outcome.attempts.update(row[0] for row in await pool.fetch("SELECT outcome FROM work_attempts"))
        return outcome

    async def _until_done(self, items: int) -> None:
        query = "SELECT count(*) >= $1 FROM work_items WHERE status = 'done'"
        await until(lambda: self._pool.fetchval(query, items), _LIMIT_S, _POLL_S)

    async def _kill(self, name: str) -> None:
        """Kill a queue worker once it is busy, and wait for its children to die."""
        pid = self._stack.pid(name)
        (self._folder / HOLD).touch()
        await until(lambda: self._is_busy(pid), _LIMIT_S, _POLL_S)
        entry = self._log_entries(pid)[0]
        self._killed.append(await self._pool.fetchval(_WORKER_OF, entry.item_id, entry.attempt))
        # Later kills look like the loss of a host, so that recovery by lease expiry is tested too.
        if len(self._killed) > 1:
            for lock in (self._stack.folder / LOCK_FOLDER).glob(f"*/{self._killed[-1]}.*"):
                lock.unlink()
        children = [child.pid for child in psutil.Process(pid).children(recursive=True)]
        self._stack.kill(name)
        self._outcome.kills[name] += 1
        await until(lambda: not any(map(is_process_alive, children)))
        await self._stack.wait_for_restart(name, pid)
        (self._folder / HOLD).unlink()

    def _is_busy(self, pid: int) -> bool:
        events = Counter(entry.event for entry in self._log_entries(pid))
        return events["begin"] > events["end"]

    def _log_entries(self, pid: int) -> list[LogEntry]:
        return [entry for entry in read_execution_log(self._folder) if entry.worker_pid == pid]

    async def _violations(self, *, at_rest: bool) -> list[str]:
        async with self._pool.acquire() as conn:
            return [str(violation) for violation in await invariants.check(conn, None, at_rest=at_rest)]
