"""The compared systems and workloads, and the results."""

import statistics
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final, Self

from benchmarks.cost import Cost
from benchmarks.publishing import Document


class System(StrEnum):
    REGISTRY = "registry"
    WORK = "work"
    PGQUEUER = "pgqueuer"
    PROCRASTINATE = "procrastinate"
    DBOS = "dbos"
    TEMPORAL = "temporal"

    @property
    def is_runlane(self) -> bool:
        return self in (System.REGISTRY, System.WORK)


class Workload(StrEnum):
    EMPTY = "empty"
    WRITES = "writes"
    EVENTS = "events"
    """The writes, a relay to Redis and a consumer. Runlane cannot do less, so it runs only this workload."""


LABELS: Final = {
    System.REGISTRY: "Runlane registry",
    System.WORK: "Runlane work queue",
    System.PGQUEUER: "pgqueuer",
    System.PROCRASTINATE: "procrastinate",
    System.DBOS: "DBOS",
    System.TEMPORAL: "Temporal alone",
}
WORKLOAD_LABELS: Final = {
    Workload.EMPTY: "Empty handler",
    Workload.WRITES: "Equal writes",
    Workload.EVENTS: "Writes, relay and consumer",
}


HELD_JOBS: Final = 5
"""Jobs that are running when a worker is killed."""
RECOVERY_LIMIT_S: Final = 40


@dataclass(slots=True)
class Comparison:
    """All results. Parts that were not run are empty."""

    versions: dict[str, str] = field(default_factory=dict)
    rounds: dict[System, dict[Workload, list[Cost]]] = field(default_factory=dict)
    latency_ms: dict[System, list[float]] = field(default_factory=dict)
    """The median and the 99th percentile."""
    recovery_s: dict[System, float | None] = field(default_factory=dict)
    """None if it took more than `RECOVERY_LIMIT_S`."""
    servers: list[str] = field(default_factory=list)
    chains: dict[System, list[Cost]] = field(default_factory=dict)
    """By round. These are recorded separately, so that they can be measured alone."""
    runs: dict[System, list[Cost]] = field(default_factory=dict)
    """Likewise."""
    local_runs: list[Cost] = field(default_factory=list)
    """Those of Temporal alone, with local activities."""
    slow_runs: dict[System, list[Cost]] = field(default_factory=dict)

    @classmethod
    def from_document(cls, document: Document) -> Self:
        rounds = {
            System(system): {Workload(name): [Cost(**c) for c in costs] for name, costs in loads.items()}
            for system, loads in document["rounds"].items()
        }
        waits = document["latency_ms"], document["recovery_s"]
        return cls(document["versions"], rounds, *waits, document["servers"])

    def costs(self, system: System, workload: Workload) -> list[Cost]:
        return self.rounds.get(system, {}).get(Workload.EVENTS if system.is_runlane else workload, [])

    def rate(self, system: System, workload: Workload) -> float:
        """Return the median jobs per second."""
        return statistics.median(cost.jobs_per_s for cost in self.costs(system, workload))
