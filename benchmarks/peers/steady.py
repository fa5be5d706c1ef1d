"""The CPU of runs that wait for slow steps, signals, timers and children, with many of them under way."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from typing import Final

from benchmarks.cost import Cost
from benchmarks.installation import announce
from benchmarks.peers.application_worker import replace_worker
from benchmarks.peers.contenders import Contender, Peer, Registry
from benchmarks.peers.model import SteadyResults, System
from benchmarks.peers.queues.application import SLOTS_VARIABLE
from benchmarks.peers.queues.steady_loads import LOADS
from benchmarks.peers.runs import LABELS
from benchmarks.peers.runs import headline as runs_headline
from benchmarks.publishing import Document, describe_origin, markdown_table

SLOTS: Final = max(load.at_once for load in LOADS.values())
SETTLE_S: Final = 10
"""The pause after the warm-up, during which Temporal's timers of the ended workflows still fire."""
IDLE_S: Final = 30
_COMPARED: Final = (System.REGISTRY, System.TEMPORAL)
_SCALED: Final = {
    "postgres": "PostgreSQL",
    "temporal": "Temporal",
    "core": "Core worker",
    "lanes": "Lanes process",
    "work": "Queue worker",
    "api": "API",
}
_UNUSED_BY_TEMPORAL: Final = ("postgres", "valkey")


@dataclass(frozen=True, slots=True)
class _Driver:
    measure: Callable[[int, Callable[[], Awaitable[object]]], Awaitable[Cost]]
    run_load: Callable[[str, int], Awaitable[None]]
    """Takes the name of a load and its number of runs."""


async def measure(
    contenders: Mapping[System, Contender], loads: Sequence[str], scale: float, results: SteadyResults
) -> None:
    """Measure each system while it is idle, and then once with each load."""
    async with AsyncExitStack() as resources:
        drivers = {
            system: await _start(contenders[system], resources)
            for system in _COMPARED
            if system in contenders
        }
        await asyncio.gather(*map(_warm_up, drivers.values()))
        await asyncio.sleep(SETTLE_S * min(1, scale))
        idle = partial(asyncio.sleep, IDLE_S * min(1, scale))
        idle_costs = await asyncio.gather(*(driver.measure(1, idle) for driver in drivers.values()))
        results.idle.update(zip(drivers, idle_costs, strict=True))
        for name in loads:
            load = LOADS[name]
            runs = max(1, round(load.runs * scale))
            for system, driver in drivers.items():
                cost = await driver.measure(runs, partial(driver.run_load, name, runs))
                results.loads.setdefault(name, {})[system] = cost
                announce(f"{load.label}, {LABELS[system]}, including idle cost: {cost.line()}")


async def _start(contender: Contender, resources: AsyncExitStack) -> _Driver:
    if isinstance(contender, Peer):
        await resources.enter_async_context(contender.running(1, {SLOTS_VARIABLE: str(SLOTS)}))
        return _Driver(contender.measure, contender.run_load)
    assert isinstance(contender, Registry)
    settings = {"RUNLANE_WORK_ASYNC_SLOTS": str(SLOTS)}
    worker = await resources.enter_async_context(replace_worker(contender, settings))
    return _Driver(worker.measure, lambda name, runs: LOADS[name].run(worker.execute, runs))


async def _warm_up(driver: _Driver) -> None:
    for name in ("signal", "children"):
        await driver.run_load(name, 1)


def _get_cpu_ms(document: Document, load: str, system: System, process: str = "") -> float:
    """Return the CPU per run of one process or of all, less what they would have used while idle."""
    cost = Cost(**document["steady"]["loads"][load][system])
    idle = Cost(**document["steady"]["idle"][system])
    processes = cost.cpu_s.keys() - (_UNUSED_BY_TEMPORAL if system is System.TEMPORAL else ())
    processes &= {process} if process else processes
    load_s = sum(cost.cpu_s[name] for name in processes)
    idle_cores = sum(idle.cpu_s[name] for name in processes) / idle.seconds
    return 1000 * max(0.0, load_s - idle_cores * cost.seconds) / cost.jobs


def table(document: Document) -> str:
    systems = [system for system in _COMPARED if system in document["steady"]["idle"]]
    has_ratio = len(systems) == len(_COMPARED)
    rows = []
    for name in document["steady"]["loads"]:
        cpu_ms = [_get_cpu_ms(document, name, system) for system in systems]
        ratio = [f"{cpu_ms[0] / cpu_ms[1]:.1f} ×"] if has_ratio else []
        rows.append([LOADS[name].label, *(f"{ms:.0f} ms" for ms in cpu_ms), *ratio])
    header = ["CPU per run", *(LABELS[system] for system in systems), *(["Ratio"] if has_ratio else [])]
    return markdown_table(header, rows)


def split(document: Document) -> str:
    """Return what each load costs the processes that an operator scales."""
    rows = [
        [
            LOADS[name].label,
            *(f"{_get_cpu_ms(document, name, System.REGISTRY, each):.0f} ms" for each in _SCALED),
        ]
        for name in document["steady"]["loads"]
    ]
    table = markdown_table(["CPU per run, without idle cost", *_SCALED.values()], rows)
    return f"{table}\n\n{describe_origin(document)}"


def headline(runs_document: Document, document: Document | None) -> str:
    """Return the table of quick runs, with a further row for each load if they have been measured."""
    if document is None:
        return runs_headline(runs_document)
    rows = []
    for name in document["steady"]["loads"]:
        cells = {LABELS[system]: f"{_get_cpu_ms(document, name, system):.0f} ms" for system in _COMPARED}
        rows.append((f"{LOADS[name].label} (CPU)", cells))
    note = (
        " The last rows are the CPU per [run that waits](benchmarks/README.md#runs-that-wait), without the "
        "processes' idle cost, "
        f"measured at `{document['origin']['commit']}`."
    )
    return runs_headline(runs_document, rows, note)


def section(document: Document) -> str:
    return f"{table(document)}\n\n{describe_origin(document)}\nServers: {', '.join(document['servers'])}."
