"""How many waiting tasks one worker holds, in how much memory, and whether they delay other runs."""

import asyncio
import statistics
import sysconfig
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

from benchmarks import memory
from benchmarks.cost import Cost, wait_until_drained
from benchmarks.installation import announce
from benchmarks.peers import waiting_app
from benchmarks.peers.application_worker import PROCESS, ApplicationWorker, replace_worker
from benchmarks.peers.contenders import PEER_ENVIRONMENT, Contender, Peer, Registry
from benchmarks.peers.model import Occupancy, ShortRun, System, WaitingResults, WaitingTasks
from benchmarks.peers.queues.application import RUNS_AT_ONCE, SLOTS_VARIABLE
from benchmarks.peers.queues.task_log import FOLDER_VARIABLE, TaskLog
from benchmarks.peers.runs import LABELS
from benchmarks.waiting import repeat

ASYNC_TASKS: Final = 1_000
SYNC_TASKS: Final = 50
SLOW_STEPS: Final = 50
SHORT_RUNS: Final = 15
START_LIMIT_S: Final = 180
"""How long held tasks wait for the others to start."""
HOLD_S: Final = 3
"""How long held tasks go on after all have started. Their runs are then past the wait for quick steps."""
POLL_S: Final = 0.5


async def measure(contenders: Mapping[System, Contender], scale: float, results: WaitingResults) -> None:
    """Run each load once, on a new worker."""

    def scaled(count: int) -> int:
        return max(2, round(count * scale))

    with tempfile.TemporaryDirectory(prefix="runlane-bench-") as folder:
        log = TaskLog(Path(folder))
        for system in filter(contenders.__contains__, LABELS):
            results.tasks[system] = await _measure_async_tasks(contenders[system], log, scaled(ASYNC_TASKS))
            announce(f"Async tasks, {LABELS[system]}: {results.tasks[system].occupancy.line()}")
        if not isinstance(runlane := contenders.get(System.REGISTRY), Registry):
            return
        results.short_run = await _measure_short_run(runlane, log, scaled(SLOW_STEPS))
        announce(f"A short run: {results.short_run.line()}")
        results.runs = await _measure_runs(runlane, log, scaled(ASYNC_TASKS))
        announce(f"Runs with an async step: {results.runs.line()}")
        results.forked = await _measure_sync_tasks(runlane, log, "bench.hold_forked", scaled(SYNC_TASKS))
        announce(f"Forked sync tasks: {results.forked.line()}")
        results.isolated = await _measure_sync_tasks(runlane, log, "bench.hold_isolated", scaled(SYNC_TASKS))
        announce(f"Isolated sync tasks: {results.isolated.line()}")


async def _measure_async_tasks(contender: Contender, log: TaskLog, count: int) -> WaitingTasks:
    async def observe(pid: int, worker_name: str, load: Callable[[], Awaitable[Cost]]) -> WaitingTasks:
        async with memory.watch_pss(pid) as samples:
            cost = await load()
        return WaitingTasks(_summarize(log, count, samples), cost, cost.cpu_s[worker_name])

    log.reset()
    if isinstance(contender, Peer):
        async with contender.running(1, {FOLDER_VARIABLE: str(log.folder), SLOTS_VARIABLE: str(count)}):
            await contender.run_tasks("empty", 1)
            load = partial(contender.measure, count, partial(contender.run_tasks, "wait", count))
            return await observe(contender.get_pid("worker-0"), "worker-0", load)
    assert isinstance(contender, Registry)
    variables = {FOLDER_VARIABLE: str(log.folder), "RUNLANE_WORK_ASYNC_SLOTS": str(count)}
    async with replace_worker(contender, variables) as worker:
        load = partial(worker.measure, count, partial(worker.run_tasks, "bench.wait", count))
        return await observe(worker.pid, PROCESS, load)


async def _measure_short_run(runlane: Registry, log: TaskLog, slow_steps: int) -> ShortRun:
    async with replace_worker(runlane, {FOLDER_VARIABLE: str(log.folder)}) as worker:
        await _time_short_runs(worker)  # Warms up all processes.
        idle_s = await _time_short_runs(worker)
        async with _hold_runs(worker, log, slow_steps):
            beside_s = await _time_short_runs(worker)
    return ShortRun(log.count_max_at_once(), idle_s, beside_s)


async def _time_short_runs(worker: ApplicationWorker) -> float:
    """Return the median seconds from the request that starts a run until its workflow has ended."""
    seconds = []
    for _ in range(SHORT_RUNS):
        began = time.perf_counter()
        await worker.execute("short")
        seconds.append(time.perf_counter() - began)
    return round(statistics.median(seconds), 4)


async def _measure_runs(runlane: Registry, log: TaskLog, count: int) -> Occupancy:
    variables = {FOLDER_VARIABLE: str(log.folder), "RUNLANE_WORK_ASYNC_SLOTS": str(count)}
    async with (
        replace_worker(runlane, variables) as worker,
        memory.watch_pss(worker.pid) as samples,
        _hold_runs(worker, log, count),
    ):
        pass
    return _summarize(log, count, samples)


@asynccontextmanager
async def _hold_runs(worker: ApplicationWorker, log: TaskLog, count: int) -> AsyncIterator[None]:
    """Keep the only step of `count` new runs in progress during the block. Then wait for the runs' end."""
    run_ids = []

    async def start() -> None:
        run_ids.append(await worker.start_run("held_step"))

    log.reset()
    try:
        await asyncio.gather(repeat(start, count, RUNS_AT_ONCE), _wait_until_started(log, count))
        yield
    finally:
        log.release()
    for run_id in run_ids:
        await worker.runlane.wait_for_run(run_id)
    await wait_until_drained(worker.runlane.pool)


async def _measure_sync_tasks(runlane: Registry, log: TaskLog, task: str, count: int) -> Occupancy:
    libraries = sysconfig.get_path("purelib", "venv", {"base": str(PEER_ENVIRONMENT)})
    variables = {
        FOLDER_VARIABLE: str(log.folder),
        waiting_app.LIBRARIES_VARIABLE: libraries,
        "RUNLANE_WORK_SLOTS": str(count),
    }
    log.reset()
    async with replace_worker(runlane, variables) as worker, asyncio.TaskGroup() as group:
        group.create_task(worker.run_tasks(task, count))
        try:
            await _wait_until_started(log, count)
            # Sampling so many processes all the time would slow down their start.
            mib = await asyncio.to_thread(memory.read_pss, worker.pid)
        finally:
            log.release()
    return _summarize(log, count, [mib])


async def _wait_until_started(log: TaskLog, count: int) -> None:
    """Give up silently after `START_LIMIT_S`, because the result shows how many were in progress."""
    with suppress(TimeoutError):
        async with asyncio.timeout(START_LIMIT_S):
            while log.count_started() < count:  # noqa: ASYNC110  # polling
                await asyncio.sleep(POLL_S)
    await asyncio.sleep(HOLD_S)


def _summarize(log: TaskLog, count: int, samples_mib: list[float]) -> Occupancy:
    return Occupancy(count, log.count_max_at_once(), round(max(samples_mib), 1))
