"""A Runlane queue worker with settings of its own, and the loads that the benchmark gives it."""

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Final
from uuid import UUID

from benchmarks import cpu
from benchmarks.cost import Cost, measure_cost, wait_until_drained
from benchmarks.peers.contenders import Registry
from benchmarks.peers.queues.steady_loads import WAIT_S
from benchmarks.waiting import wait_until
from runlane.cli.platform import PROCESSES, SERVER_ONLY_VARIABLES
from runlane.core.processes import python_argv
from runlane.work.enqueue import MAX_ITEMS_PER_REQUEST

PROCESS: Final = "work"
"""The installation's own worker for the application, whose place this worker takes."""

_COUNT_ENDED: Final = """
SELECT count(ended_at), count(*) FILTER (WHERE status = 'done') FROM work_items WHERE id = ANY($1)
"""
_NEXT_RUN: Final = "SELECT next_id FROM job_histories WHERE id = $1"


@dataclass(frozen=True, slots=True)
class ApplicationWorker:
    runlane: Registry
    pid: int

    async def measure(self, jobs: int, load: Callable[[], Awaitable[object]]) -> Cost:
        """Measure a load until every lane has consumed its events."""

        async def load_and_drain() -> None:
            await load()
            await wait_until_drained(self.runlane.pool)

        await wait_until_drained(self.runlane.pool)
        return await measure_cost(self.runlane.pool, self._read_cpu, jobs, load_and_drain)

    async def run_tasks(self, name: str, count: int) -> None:
        """Enqueue calls of a task and wait for their end.

        Raises:
            RuntimeError: A call failed.
        """
        ids: list[UUID] = []
        while size := min(MAX_ITEMS_PER_REQUEST, count - len(ids)):
            ids += await self.runlane.enqueue([{"kind": name}] * size)

        async def have_ended() -> bool:
            ((ended, done),) = await self.runlane.pool.fetch(_COUNT_ENDED, ids)
            if done < ended:
                raise RuntimeError(f"{ended - done} of {count} calls of {name} failed.")
            return bool(done == count)

        await wait_until(have_ended)

    async def start_run(self, workflow: str, count: int = 0) -> UUID:
        body = {"definition": workflow, "input": {"count": count}}
        response = await self.runlane.http.post("/v1/runs", json=body, timeout=60)
        return UUID(response.raise_for_status().json()["run_id"])

    async def execute(self, workflow: str, count: int = 0) -> None:
        """Run a workflow of `waiting_app` to its end, including the later runs of a loop."""
        run_id: UUID | None = await self.start_run(workflow, count)
        if workflow == "signal":
            await asyncio.sleep(WAIT_S)
            path = f"/v1/runs/{run_id}/steps/reply/send"
            (await self.runlane.http.post(path, json={"value": 1}, timeout=60)).raise_for_status()
        while run_id:
            await self.runlane.wait_for_run(run_id)
            run_id = await self.runlane.pool.fetchval(_NEXT_RUN, run_id) if workflow == "loop" else None

    def _read_cpu(self) -> dict[str, float]:
        return cpu.spent(self.runlane.platform.stack) | {PROCESS: cpu.spent_by([self.pid])}


@asynccontextmanager
async def replace_worker(runlane: Registry, variables: Mapping[str, str]) -> AsyncIterator[ApplicationWorker]:
    """Run `runlane worker queue` with these environment variables, instead of the installation's worker.

    The installation's worker is forked, and shares much of its memory with the other services. This one is
    a new interpreter, as in production and like the peers' workers.
    """
    platform = runlane.platform
    environment = {
        **os.environ,
        **platform.stack.environment(),
        **dict.fromkeys(SERVER_ONLY_VARIABLES, ""),
        "RUNLANE_API_URL": platform.profile.api_url,
        "RUNLANE_DATABASE_WORKER_URL": platform.settings.database_worker_url,
        "RUNLANE_TEMPORAL_ADDRESS": platform.settings.temporal_address,
        **variables,
    }
    await platform.stack.stop_process(PROCESS)
    argv = python_argv("runlane.cli", *PROCESSES[PROCESS])
    process = await asyncio.create_subprocess_exec(*argv, env=environment)
    try:
        worker = ApplicationWorker(runlane, process.pid)
        await worker.run_tasks("bench.empty_step", 1)  # Waits until the worker is ready.
        yield worker
    finally:
        if process.returncode is None:
            process.terminate()
        await process.wait()
    await platform.stack.restart(PROCESS)
