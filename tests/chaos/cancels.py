"""The latency of cancelling one job of a batch, for each process mode."""

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass
from itertools import pairwise
from typing import Final
from uuid import UUID

import httpx2

from runlane.db.connection import Record
from runlane.scanning.worker.confinement import marked_processes
from tests.chaos.bounds import NEVER_S, Timings
from tests.chaos.endless_runs import endless_run
from tests.chaos.fleet import Fleet, ScanWorker
from tests.e2e.installation import Installation

BOUND_S: Final = 1.0
SAMPLE_LIMIT_S: Final = 30.0
POLL_S: Final = 0.01

_RUNNING_JOBS: Final = """
SELECT j.id, j.dispatch_id, j.worker_id FROM jobs j
WHERE j.run_id = $1 AND j.status = 'in_progress' AND j.worker_id = ANY ($2) ORDER BY j.dispatch_id, j.id
"""

_INTERRUPTED_JOBS: Final = """
SELECT count(*) FROM jobs
WHERE run_id = $1 AND status <> 'cancelled' AND (attempt > 1 OR status <> 'in_progress')
"""


@dataclass(frozen=True, slots=True)
class CancelCase:
    """A tool, and how to detect that it has stopped working on a job."""

    tool: str
    name: str
    log_event: str | None
    """The log event to wait for, or None to wait for the job's process to exit."""


CANCEL_CASES: Final = (
    CancelCase("nmap", "job cancel → process exit (process per job)", None),
    CancelCase("noop", "job cancel → dropped by the tool (streaming)", "job_dropped"),
    CancelCase("httpx", "job cancel → output discarded (shared process)", "job_cancelled"),
)


@dataclass(frozen=True, slots=True)
class CancelTimer:
    installation: Installation
    fleet: Fleet
    targets: list[UUID]

    async def measure(self, case: CancelCase, count: int) -> Timings:
        """Cancel jobs one at a time, leaving the last of each batch running."""
        times = Timings(case.name, BOUND_S, 0.99, count)
        profile = self.installation.platform.profile
        headers = {"Authorization": f"Bearer {profile.api_key}"}
        async with httpx2.AsyncClient(base_url=profile.api_url, headers=headers, trust_env=False) as http:
            for _ in range(count):
                if len(times.values) >= count:
                    break
                async with endless_run(self.installation, case.tool, self.targets) as run_id:
                    await self._sample_run(http, case, run_id, times)
        return times

    async def _sample_run(
        self, http: httpx2.AsyncClient, case: CancelCase, run_id: UUID, times: Timings
    ) -> None:
        workers = {worker.id: worker for worker in self.fleet.workers}
        rows = await self.installation.pool.fetch(_RUNNING_JOBS, run_id, list(workers))
        for row, following in pairwise(rows):
            if row["dispatch_id"] == following["dispatch_id"] and len(times.values) < times.min_samples:
                times.values.append(await _sample(http, case, row, workers[row["worker_id"]]))
        if interrupted := await self.installation.pool.fetchval(_INTERRUPTED_JOBS, run_id):
            times.problems.append(f"{case.name}: {interrupted} other jobs were interrupted")


async def _sample(http: httpx2.AsyncClient, case: CancelCase, job: Record, worker: ScanWorker) -> float:
    """Return the seconds from the cancel request until the worker drops the job."""
    is_dropped = await _watch(case, job, worker)
    began = time.monotonic()
    (await http.post(f"/v1/jobs/{job['id']}/cancel")).raise_for_status()
    while not is_dropped():
        if time.monotonic() - began > SAMPLE_LIMIT_S:
            return NEVER_S
        await asyncio.sleep(POLL_S)
    return time.monotonic() - began


async def _watch(case: CancelCase, job: Record, worker: ScanWorker) -> Callable[[], bool]:
    """Return a predicate that becomes true when the worker drops the job."""
    if case.log_event is None:
        return await _watch_process(str(job["id"]))
    return _watch_log(worker, case.log_event, str(job["id"]))


async def _watch_process(job_id: str) -> Callable[[], bool]:
    def is_dead() -> bool:
        return not any(job_id in mark for _, mark in marked_processes())

    async with asyncio.timeout(SAMPLE_LIMIT_S):
        while is_dead():  # noqa: ASYNC110  # polling is required
            await asyncio.sleep(POLL_S)
    return is_dead


def _watch_log(worker: ScanWorker, log_event: str, job_id: str) -> Callable[[], bool]:
    offset = worker.log_path.stat().st_size

    def is_written() -> bool:
        with worker.log_path.open("rb") as file:
            file.seek(offset)
            lines = file.read().decode(errors="replace").splitlines()
        return any(log_event in line and job_id in line for line in lines)

    return is_written
