"""The time to release the jobs of a stopped, killed, suspended or partitioned scan worker."""

import signal
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from enum import StrEnum
from typing import Final
from uuid import UUID

import structlog

from runlane.db.connection import Record
from tests.chaos.bounds import NEVER_S, Timings
from tests.chaos.endless_runs import endless_run
from tests.chaos.fleet import Fleet, ScanWorker
from tests.e2e.installation import Installation, until

log = structlog.get_logger(__name__)

SAMPLE_LIMIT_S: Final = 60.0
MAX_TRIES: Final = 3
"""Give up after this many consecutive runs in which the fleet claimed no job."""

_OPEN_ATTEMPTS: Final = """
SELECT a.job_id, a.attempt FROM job_attempts a JOIN jobs j ON j.id = a.job_id
WHERE j.run_id = $1 AND a.worker_id = $2 AND a.ended_at IS NULL
"""

_ATTEMPT_OUTCOMES: Final = """
SELECT a.ended_at, a.outcome, a.charged, n.claimed_at, n.incarnation = a.incarnation AS is_same_incarnation
FROM unnest($1::uuid[], $2::int[]) AS m (job_id, attempt)
JOIN job_attempts a USING (job_id, attempt)
LEFT JOIN job_attempts n ON n.job_id = a.job_id AND n.attempt = a.attempt + 1
"""


class WorkerFault(StrEnum):
    STOP = "SIGTERM"
    KILL = "kill -9"
    FREEZE = "SIGSTOP"
    CUT = "network cut"


@dataclass(frozen=True, slots=True)
class Rule:
    """The expected attempt outcome and time limit for a fault."""

    fault: WorkerFault
    outcome: str
    bound_s: float
    share: float = 1.0
    until_reclaimed: bool = False
    """Whether to measure until another worker claims the job, instead of until its release."""

    @property
    def name(self) -> str:
        return f"{self.fault} → {'reclaimed' if self.until_reclaimed else 'released'}"


def rules(heartbeat_s: float) -> list[Rule]:
    """Return the recovery targets. Only missed heartbeats reveal a frozen or partitioned worker."""
    return [
        Rule(WorkerFault.STOP, "released", 1.0, share=0.95, until_reclaimed=True),
        Rule(WorkerFault.KILL, "lost", 3.0),
        Rule(WorkerFault.FREEZE, "lost", heartbeat_s + 5),
        Rule(WorkerFault.CUT, "lost", heartbeat_s + 5),
    ]


@dataclass(frozen=True, slots=True)
class ReleaseTimer:
    installation: Installation
    fleet: Fleet
    targets: list[UUID]

    async def measure(self, rule: Rule, injections: int) -> Timings:
        """Inject one fault per run and record the time of the slowest job."""
        times = Timings(rule.name, rule.bound_s, rule.share, injections)
        tries = 0
        while len(times.values) < injections and tries < MAX_TRIES:
            async with endless_run(self.installation, "noop", self.targets) as run_id:
                worker, attempts = await self._busiest(run_id)
                tries = 0 if attempts else tries + 1
                if attempts:
                    await self._sample(rule, worker, attempts, times)
            log.info("chaos_times", fault=rule.fault.value, samples=len(times.values))
        return times

    async def _busiest(self, run_id: UUID) -> tuple[ScanWorker, list[Record]]:
        """Return the worker with the most open attempts in a run, and those attempts."""
        attempts = [
            (worker, await self.installation.pool.fetch(_OPEN_ATTEMPTS, run_id, worker.id))
            for worker in self.fleet.workers
        ]
        return max(attempts, key=lambda pair: len(pair[1]))

    async def _sample(
        self, rule: Rule, worker: ScanWorker, attempts: Sequence[Record], times: Timings
    ) -> None:
        pairs = [row["job_id"] for row in attempts], [row["attempt"] for row in attempts]

        async def is_over() -> bool:
            rows = await self.installation.pool.fetch(_ATTEMPT_OUTCOMES, *pairs)
            return all(_end(rule, row) is not None for row in rows)

        began = datetime.now(UTC)
        _inject(rule.fault, worker)
        try:
            await until(is_over, SAMPLE_LIMIT_S)
        except TimeoutError:
            times.values.append(NEVER_S)
        else:
            rows = await self.installation.pool.fetch(_ATTEMPT_OUTCOMES, *pairs)
            ends = [end for row in rows if (end := _end(rule, row)) is not None]
            times.values.append((max(ends) - began).total_seconds())
            times.problems.extend(problem for row in rows for problem in _problems(rule, row))
        await self._recover(rule.fault, worker)

    async def _recover(self, fault: WorkerFault, worker: ScanWorker) -> None:
        match fault:
            case WorkerFault.STOP | WorkerFault.KILL:
                await self.fleet.kill(worker)
                await self.fleet.start(worker)
                return
            case WorkerFault.FREEZE:
                worker.send(signal.SIGCONT)
            case WorkerFault.CUT:
                worker.restore()
        await self.fleet.wait_until_online(worker)


def _inject(fault: WorkerFault, worker: ScanWorker) -> None:
    match fault:
        case WorkerFault.STOP:
            worker.send(signal.SIGTERM)
        case WorkerFault.KILL:
            worker.send(signal.SIGKILL)
        case WorkerFault.FREEZE:
            worker.send(signal.SIGSTOP)
        case WorkerFault.CUT:
            worker.cut()


def _end(rule: Rule, row: Record) -> datetime | None:
    ended_at: datetime | None = row["claimed_at"] if rule.until_reclaimed else row["ended_at"]
    return ended_at


def _problems(rule: Rule, row: Record) -> list[str]:
    problems = []
    if row["outcome"] != rule.outcome:
        problems.append(f"{rule.name}: ended as {row['outcome']}, not {rule.outcome}")
    if row["charged"]:
        problems.append(f"{rule.name}: the attempt was charged")
    if row["is_same_incarnation"]:
        problems.append(f"{rule.name}: claimed again by the same incarnation")
    return problems
