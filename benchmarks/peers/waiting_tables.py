"""The results of the part `waiting` as Markdown, with their targets."""

from typing import Final

from benchmarks.peers.model import Occupancy, System, WaitingResults
from benchmarks.peers.queues.task_log import WAIT_S
from benchmarks.peers.runs import LABELS
from benchmarks.publishing import Document, describe_origin, markdown_table
from benchmarks.report import Bound, bounds_table

MAX_TIME_RATIO: Final = 1.25
MAX_MEMORY_RATIO: Final = 2.5
"""The targets for async tasks, in multiples of a Temporal worker's results."""
MAX_SHORT_RUN_RATIO: Final = 2
MAX_FORKED_MEMORY_RATIO: Final = 0.25


def tables(document: Document) -> str:
    results = WaitingResults.from_document(document["waiting"])
    parts = [_compare_workers(results)]
    if results.short_run:
        parts += [_list_memory(results), f"A short run took {results.short_run.line()}."]
    if bounds := _list_bounds(results):
        parts.append(bounds_table(bounds))
    return "\n\n".join(parts)


def section(document: Document) -> str:
    return f"{tables(document)}\n\n{describe_origin(document)}\nServers: {', '.join(document['servers'])}."


def worker_memory(document: Document) -> str:
    results = WaitingResults.from_document(document["waiting"])
    return f"{_list_memory(results)}\n\n{describe_origin(document)}"


def _compare_workers(results: WaitingResults) -> str:
    rows = [
        [
            LABELS[system],
            _format_at_once(tasks.occupancy),
            f"{tasks.cost.seconds:.1f} s",
            f"{tasks.occupancy.peak_mib:,.0f} MiB",
            f"{tasks.worker_cpu_s:.1f} s",
            f"{sum(tasks.cost.cpu_s.values()):.1f} s",
        ]
        for system, tasks in results.tasks.items()
    ]
    header = (f"Async tasks of {WAIT_S} s", "At once", "Time", "Worker's memory", "Worker's CPU", "All CPU")
    return markdown_table(header, rows)


def _list_memory(results: WaitingResults) -> str:
    loads = {
        "Async tasks": results.tasks[System.REGISTRY].occupancy,
        "Runs with one async step": results.runs,
        "Sync tasks with large libraries, forked": results.forked,
        "Sync tasks with large libraries, `isolated=True`": results.isolated,
    }
    rows = [
        [label, _format_at_once(load), f"{load.peak_mib:,.0f} MiB"] for label, load in loads.items() if load
    ]
    return markdown_table(("One Runlane worker", "At once", "Memory, with its processes"), rows)


def _format_at_once(occupancy: Occupancy) -> str:
    return f"{occupancy.at_once:,} of {occupancy.tasks:,}"


def _list_bounds(results: WaitingResults) -> list[Bound]:
    bounds = []
    if {System.REGISTRY, System.TEMPORAL} <= results.tasks.keys():
        own = results.tasks[System.REGISTRY]
        plain = results.tasks[System.TEMPORAL]
        time_ratio = own.cost.seconds / plain.cost.seconds
        memory_ratio = own.occupancy.peak_mib / plain.occupancy.peak_mib
        bounds += [
            Bound("time of the async tasks ÷ Temporal's", time_ratio, MAX_TIME_RATIO, False, "×"),
            Bound("memory of the async tasks ÷ Temporal's", memory_ratio, MAX_MEMORY_RATIO, False, "×"),
        ]
    if runs := results.runs:
        bounds.append(Bound("runs whose step was in progress at once", runs.at_once, runs.tasks, True, ""))
    if short := results.short_run:
        name = f"time of a short run beside {short.slow_steps} slow steps ÷ idle"
        bounds.append(Bound(name, short.beside_s / short.idle_s, MAX_SHORT_RUN_RATIO, False, "×"))
    if results.forked and results.isolated:
        ratio = results.forked.peak_mib / results.isolated.peak_mib
        bounds.append(
            Bound("memory of forked sync tasks ÷ isolated", ratio, MAX_FORKED_MEMORY_RATIO, False, "×")
        )
    return bounds
