"""Runs a second, and the CPU of one run, with many short workflows under way. A cost's `jobs` are runs."""

import math
from collections.abc import Mapping, Sequence
from statistics import median
from typing import Final

from benchmarks.cost import Cost
from benchmarks.peers.model import System
from benchmarks.peers.queues.application import RUN_STEPS, RUNS_AT_ONCE
from benchmarks.publishing import Document, describe_origin, markdown_table

LABELS: Final = {System.REGISTRY: "Runlane", System.TEMPORAL: "Temporal alone", System.DBOS: "DBOS"}
RUNS: Final = {System.REGISTRY: 150, System.TEMPORAL: 150, System.DBOS: 300}
"""The runs of one turn."""
WARM_UP_RUNS: Final = 16
LOCAL_LABEL: Final = "Temporal, local activities"
MAX_CPU_RATIO: Final = 1.7
MIN_RATE_RATIO: Final = 0.6
"""The targets for a run's CPU and for the runs a second, in multiples of plain Temporal's."""

MAX_CORES_PER_REPLICA: Final = 0.7
FACTORS: Final = (10, 100)
_SERVERS: Final = {"postgres": "PostgreSQL", "temporal": "Temporal"}
_PROCESSES: Final = {"core": "Core worker", "lanes": "Lanes process", "work": "Queue worker", "api": "API"}

Row = tuple[str, Mapping[str, str]]
"""The name of a table's row, and its cells by the label of their column."""


def _read_rounds(document: Document) -> dict[System, list[Cost]]:
    return {System(name): [Cost(**cost) for cost in rounds] for name, rounds in document["runs"].items()}


def _get_rate(costs: list[Cost]) -> float:
    return median(cost.jobs_per_s for cost in costs)


def _get_cpu_ms(costs: list[Cost]) -> float:
    return median(cost.cpu_ms_per_job for cost in costs)


def _compare(document: Document, title: str, more_rows: Sequence[Row] = ()) -> str:
    columns = {}
    for system, costs in _read_rounds(document).items():
        columns[LABELS[system]] = costs
        if system is System.TEMPORAL and document.get("local_runs"):
            columns[LOCAL_LABEL] = [Cost(**cost) for cost in document["local_runs"]]
    rows = [
        ["Runs per second", *(f"{_get_rate(costs):.1f}" for costs in columns.values())],
        ["CPU per run", *(f"{_get_cpu_ms(costs):.0f} ms" for costs in columns.values())],
    ]
    for name, cells in more_rows:
        rows.append([name, *(cells.get(label, "Not measured") for label in columns)])
    return markdown_table([title, *columns], rows)


def headline(document: Document, more_rows: Sequence[Row] = (), note: str = "") -> str:
    introduction = (
        f"**Workflows** of {RUN_STEPS} empty steps, {RUNS_AT_ONCE} at a time. "
        "[Sizing](docs/operations/sizing.md#runs-of-workflows) says how to get more."
    )
    origin = "{cores} cores, `{commit}`".format(**document["origin"])
    return f"{introduction}{note}\n\n{_compare(document, origin, more_rows)}"


def table(document: Document) -> str:
    """Format the medians of the rounds."""
    rounds = _read_rounds(document)
    text = _compare(document, f"{RUN_STEPS} empty steps")
    if {System.REGISTRY, System.TEMPORAL} <= rounds.keys():
        own, plain = rounds[System.REGISTRY], rounds[System.TEMPORAL]
        text += (
            f"\n\nA run takes {_get_cpu_ms(own) / _get_cpu_ms(plain):.2f} times the CPU of Temporal alone, "
            f"and the target is at most {MAX_CPU_RATIO}. Runlane completes "
            f"{_get_rate(own) / _get_rate(plain):.2f} times as many runs a second, and the target is at "
            f"least {MIN_RATE_RATIO}."
        )
    return text


def section(document: Document) -> str:
    return f"{table(document)}\n\n{describe_origin(document)}\nServers: {', '.join(document['servers'])}."


def projection(document: Document) -> str:
    """Format each process's CPU per run, and what it would need for multiples of the measured rate."""
    costs = _read_rounds(document)[System.REGISTRY]
    rate = _get_rate(costs)
    rows = []
    for name, label in (_SERVERS | _PROCESSES).items():
        cpu_s = median(cost.cpu_s[name] / cost.jobs for cost in costs)
        needs = [_describe_need(name, cpu_s * rate * factor) for factor in FACTORS]
        rows.append([label, f"{1000 * cpu_s:.0f} ms", f"{1 / cpu_s:.0f}", *needs])
    header = [
        f"At {rate:.1f} runs a second",
        "CPU per run, measured",
        "Runs a second that fill a core, calculated",
        *(f"For {rate * factor:,.0f} a second, calculated" for factor in FACTORS),
    ]
    return f"{markdown_table(header, rows)}\n\n{describe_origin(document)}"


def _describe_need(process: str, cores: float) -> str:
    if process in _SERVERS:
        return f"{cores:.1f} cores"
    replicas = math.ceil(cores / MAX_CORES_PER_REPLICA)
    return "1 replica" if replicas == 1 else f"{replicas} replicas"
