"""What a step costs beside things that should not matter to it, and how late `result()` returns."""

import asyncio
import time
from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from functools import partial
from statistics import median
from typing import Final

from benchmarks.cost import vacuum
from benchmarks.installation import announce
from benchmarks.peers.application_worker import ApplicationWorker, replace_worker
from benchmarks.peers.contenders import Registry
from benchmarks.peers.model import NeighbourResults
from benchmarks.peers.queues.steady_loads import (
    MORE_WORKFLOWS_VARIABLE,
    QUICK_STEPS,
    RELEASE_VARIABLE,
    THROTTLED_VARIABLE,
)
from benchmarks.publishing import Document, describe_origin, markdown_table
from benchmarks.waiting import repeat, wait_until
from runlane.work.enqueue import MAX_ITEMS_PER_REQUEST
from runlane_sdk import Client, RunHandle

RUNS: Final = 40
"""Of `QUICK_STEPS` steps each, one after another."""
BLOCKED: Final = 100_000
FAN_OUT: Final = 10_000
RESULTS: Final = 20
MAX_RATIO: Final = 1.2


@dataclass(frozen=True, slots=True)
class Neighbour:
    label: str
    variables: Mapping[str, str] = field(default_factory=dict)
    keys: int = 0
    """The `BLOCKED` tasks wait for the rates of this many keys."""


_THROTTLED: Final = {THROTTLED_VARIABLE: "1"}
NEIGHBOURS: Final = (
    Neighbour("Nothing"),
    Neighbour("A limit that no call uses", _THROTTLED),
    Neighbour("90 more workflows", {MORE_WORKFLOWS_VARIABLE: "90"}),
    Neighbour(f"{BLOCKED:,} blocked tasks with one key", _THROTTLED, keys=1),
    Neighbour(f"{BLOCKED:,} blocked tasks with 10,000 keys", _THROTTLED, keys=10_000),
)

_HAVE_RUN: Final = "SELECT count(*) >= $1 FROM work_items WHERE kind = 'bench.throttled' AND status = 'done'"
_ENDED_AT: Final = "SELECT closed_at FROM job_histories WHERE id = $1"


async def measure(runlane: Registry, rounds: int, scale: float, results: NeighbourResults) -> None:
    for _ in range(rounds):
        for neighbour in NEIGHBOURS:
            async with _deploy(runlane, neighbour.variables) as worker:
                cpu_ms = await _measure_step(worker, neighbour, scale)
            results.step_ms.setdefault(neighbour.label, []).append(cpu_ms)
    async with _deploy(runlane, {}) as worker:
        elements = round(FAN_OUT * scale)
        cost = await worker.measure(elements, partial(worker.execute, "fan_out", elements))
        announce(f"A fan-out: {cost.line()}")
        results.element_ms = cost.cpu_ms_per_job
        delays = await asyncio.gather(*(_time_result(worker, n) for n in range(RESULTS)))
        results.result_delay_ms = median(delays)


def _deploy(
    runlane: Registry, variables: Mapping[str, str]
) -> AbstractAsyncContextManager[ApplicationWorker]:
    """Run a new release. A worker with the code of an earlier one would leave all work to the current one."""
    return replace_worker(runlane, {**variables, RELEASE_VARIABLE: str(time.time_ns())})


async def _measure_step(worker: ApplicationWorker, neighbour: Neighbour, scale: float) -> float:
    runlane, runs = worker.runlane, max(2, round(RUNS * scale))
    if neighbour.keys:
        await _block(runlane, round(BLOCKED * scale), max(1, round(neighbour.keys * scale)))
    await vacuum(runlane.platform.settings.database_url)
    execute = partial(worker.execute, "quick")
    await repeat(execute, 3, 1)
    cost = await worker.measure(runs * QUICK_STEPS, partial(repeat, execute, runs, 1))
    announce(f"A step beside: {neighbour.label}: {cost.line()}")
    await runlane.pool.execute(
        "DELETE FROM work_items WHERE kind = 'bench.throttled'; DELETE FROM work_starts"
    )
    return cost.cpu_ms_per_job


async def _block(runlane: Registry, tasks: int, keys: int) -> None:
    """Enqueue tasks, and wait until each key has used up its rate."""
    for first in range(0, tasks + keys, MAX_ITEMS_PER_REQUEST):
        numbers = range(first, min(first + MAX_ITEMS_PER_REQUEST, tasks + keys))
        await runlane.enqueue([{"kind": "bench.throttled", "payload": {"key": n % keys}} for n in numbers])
    await wait_until(lambda: runlane.pool.fetchval(_HAVE_RUN, keys))


async def _time_result(worker: ApplicationWorker, number: int) -> float:
    """Return the milliseconds from the end of a run of 3 s until the SDK returns its result."""
    await asyncio.sleep(number / 3)
    runlane = worker.runlane
    profile = runlane.platform.profile
    with Client(profile.api_url, profile.api_key) as client:
        run = RunHandle(await worker.start_run("child"), client, "child")
        await run.aresult("only", 60)
        returned_at = time.time()
    return float(1000 * (returned_at - (await runlane.pool.fetchval(_ENDED_AT, run.id)).timestamp()))


def table(document: Document) -> str:
    results = NeighbourResults(**document["neighbours"])
    medians = {label: median(rounds) for label, rounds in results.step_ms.items()}
    alone = medians[NEIGHBOURS[0].label]
    rows = [[label, f"{ms:.1f} ms", f"{ms / alone:.2f} ×"] for label, ms in medians.items()]
    return (
        f"{markdown_table(['A step beside', 'CPU', f'Ratio, at most {MAX_RATIO}'], rows)}\n\n"
        f"An element of a fan-out takes {results.element_ms:.2f} ms of CPU. "
        f"`result()` returns {results.result_delay_ms:.0f} ms after its run has ended."
    )


def section(document: Document) -> str:
    return f"{table(document)}\n\n{describe_origin(document)}"
