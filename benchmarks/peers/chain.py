"""The cost of one step in a chain of empty steps: a task step, a Temporal activity and a DBOS step."""

import statistics
from typing import Final

from benchmarks.cost import Cost
from benchmarks.peers.model import System
from benchmarks.peers.queues.application import CHAIN_STEPS
from benchmarks.publishing import Document, describe_origin, markdown_table

LABELS: Final = {
    System.REGISTRY: "Runlane task step",
    System.TEMPORAL: "Temporal activity",
    System.DBOS: "DBOS step",
}
CHAINS: Final = {System.REGISTRY: 8, System.TEMPORAL: 15, System.DBOS: 25}
"""The chains of one turn, which run one after another. Each turn takes a few seconds."""
MAX_RATIO: Final = 2.5
"""The target for a task step's time, in multiples of an activity's."""


def table(document: Document) -> str:
    """Format the medians of the rounds. A cost's `jobs` are steps."""
    medians = {}
    for system, rounds in document["chains"].items():
        costs = [Cost(**cost) for cost in rounds]
        time_ms = statistics.median(1000 / cost.jobs_per_s for cost in costs)
        medians[System(system)] = time_ms, statistics.median(cost.cpu_ms_per_job for cost in costs)
    rows = [[LABELS[system], f"{ms:.1f}", f"{cpu_ms:.1f}"] for system, (ms, cpu_ms) in medians.items()]
    text = markdown_table((f"One of {CHAIN_STEPS} steps", "Time, ms", "CPU, ms"), rows)
    if {System.REGISTRY, System.TEMPORAL} <= medians.keys():
        time, cpu = (a / b for a, b in zip(medians[System.REGISTRY], medians[System.TEMPORAL], strict=True))
        text += (
            f"\n\nA task step takes {time:.1f} times the time and {cpu:.1f} times the CPU of an activity. "
            f"The target for the time is at most {MAX_RATIO}."
        )
    return text


def section(document: Document) -> str:
    return f"{table(document)}\n\n{describe_origin(document)}\nServers: {', '.join(document['servers'])}."
