"""The compared systems and workloads, and the results."""

import statistics
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final, Self

from pydantic import TypeAdapter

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
    """The writes, a relay to Redis and a consumer."""


def list_workloads(system: System) -> list[Workload]:
    """The registry has no handler, and always relays. The work queue relays only its own events."""
    own = {System.REGISTRY: [Workload.EVENTS], System.WORK: [Workload.EMPTY, Workload.WRITES]}
    return own.get(system, list(Workload))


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
    Workload.WRITES: "Same writes",
    Workload.EVENTS: "Writes, relay and consumer",
}


HELD_JOBS: Final = 5
"""Jobs that are running when a worker is killed."""
RECOVERY_LIMIT_S: Final = 40


@dataclass(slots=True)
class SteadyResults:
    idle: dict[System, Cost] = field(default_factory=dict)
    loads: dict[str, dict[System, Cost]] = field(default_factory=dict)
    """By the load's name. A cost's `jobs` are runs, and it includes the idle cost."""


@dataclass(frozen=True, slots=True)
class Occupancy:
    """How many of its waiting tasks a worker had in progress at once, and its PSS with all descendants."""

    tasks: int
    at_once: int
    peak_mib: float

    def line(self) -> str:
        return f"{self.at_once:,} of {self.tasks:,} at once, in {self.peak_mib:,.0f} MiB"


@dataclass(frozen=True, slots=True)
class WaitingTasks:
    occupancy: Occupancy
    cost: Cost
    worker_cpu_s: float


@dataclass(frozen=True, slots=True)
class ShortRun:
    """The median duration of a run of empty steps, on an idle worker and beside slow steps."""

    slow_steps: int
    idle_s: float
    beside_s: float

    def line(self) -> str:
        return (
            f"{1000 * self.idle_s:.0f} ms on an idle worker, "
            f"and {1000 * self.beside_s:.0f} ms beside {self.slow_steps} slow steps"
        )


@dataclass(slots=True)
class WaitingResults:
    """The peers have only `tasks`."""

    tasks: dict[System, WaitingTasks] = field(default_factory=dict)
    short_run: ShortRun | None = None
    runs: Occupancy | None = None
    forked: Occupancy | None = None
    isolated: Occupancy | None = None

    @classmethod
    def from_document(cls, document: Document) -> Self:
        return TypeAdapter(cls).validate_python(document)


@dataclass(slots=True)
class NeighbourResults:
    step_ms: dict[str, list[float]] = field(default_factory=dict)
    """The CPU of a step in each round, by the label of its neighbour."""
    element_ms: float = 0.0
    result_delay_ms: float = 0.0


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
    steady: SteadyResults = field(default_factory=SteadyResults)
    waiting: WaitingResults = field(default_factory=WaitingResults)
    neighbours: NeighbourResults = field(default_factory=NeighbourResults)

    @classmethod
    def from_document(cls, document: Document) -> Self:
        rounds = {
            System(system): {Workload(name): [Cost(**c) for c in costs] for name, costs in loads.items()}
            for system, loads in document["rounds"].items()
        }
        waits = document["latency_ms"], document["recovery_s"]
        return cls(document["versions"], rounds, *waits, document["servers"])

    def costs(self, system: System, workload: Workload) -> list[Cost]:
        return self.rounds.get(system, {}).get(workload, [])

    def rate(self, system: System, workload: Workload) -> float:
        """Return the median jobs per second."""
        return statistics.median(cost.jobs_per_s for cost in self.costs(system, workload))
