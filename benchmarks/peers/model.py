"""The compared systems and workloads, the results, and Runlane's targets."""

import statistics
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final, Self

from benchmarks.cost import Cost
from benchmarks.publishing import Document
from benchmarks.report import Bound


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

MIN_RATIOS: Final = (
    (System.REGISTRY, System.PGQUEUER, Workload.EVENTS, 1.0),
    (System.REGISTRY, System.PGQUEUER, Workload.WRITES, 0.6),
    (System.WORK, System.PROCRASTINATE, Workload.EMPTY, 2.0),
    (System.WORK, System.DBOS, Workload.EMPTY, 2.0),
)
"""The minimum throughput of a Runlane system relative to a peer with a workload."""
MAX_WAL_KB: Final = 6.0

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

    def bounds(self) -> list[Bound]:
        """Return the targets that the measured parts cover."""
        bounds = [
            Bound(
                f"{LABELS[own]} ÷ {LABELS[peer]}, {WORKLOAD_LABELS[workload].lower()}",
                self.rate(own, workload) / self.rate(peer, workload),
                limit,
                True,
                "×",
            )
            for own, peer, workload, limit in MIN_RATIOS
            if self.costs(own, workload) and self.costs(peer, workload)
        ]
        if costs := self.costs(System.REGISTRY, Workload.EVENTS):
            wal_kb = statistics.median(cost.wal_kb_per_job for cost in costs)
            bounds.append(Bound(f"{LABELS[System.REGISTRY]}: WAL per job", wal_kb, MAX_WAL_KB, False, "KB"))
        return bounds
