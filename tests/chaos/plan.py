"""Deterministic fault injection plans."""

import random
import signal
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

MEAN_GAP_S: Final = 4.0
"""With this mean interval, 100 injections and their recovery take about ten minutes."""

STOPPED_S: Final = (0.5, 9.0)
"""Suspension times, both shorter and longer than the heartbeat, lease and grace periods."""

WEIGHTS: Final[Mapping[str, int]] = {
    "scan": 5,
    "scan-2": 5,
    "core": 4,
    "results": 4,
    "api": 4,
    "lanes": 4,
    "work": 4,
    "gateway": 4,
    "temporal": 2,
    "postgres": 2,
    "valkey": 2,
    "s3": 1,
}
"""Relative injection frequencies."""

WATCHDOG: Final = "guard"
"""The container watchdog of a scan worker."""

CONTAINER: Final = "container"
"""Any job container."""

WITH_CONTAINERS: Final[Mapping[str, int]] = {**WEIGHTS, WATCHDOG: 2, CONTAINER: 4}

FLUSHED: Final = "valkey flushed"

TRUNCATED: Final = "valkey without its last writes"

RESTORED: Final = "valkey from an older copy"

DATA_LOSSES: Final = frozenset({FLUSHED, TRUNCATED, RESTORED})

BUS_WEIGHTS: Final[Mapping[str, int]] = {
    "lanes": 6,
    "lanes-2": 6,
    "core": 1,
    "results": 2,
    "postgres": 1,
    "valkey": 2,
    FLUSHED: 1,
    TRUNCATED: 2,
    RESTORED: 1,
}

NEEDS: Final[Mapping[str, Sequence[str]]] = {
    "api": ("postgres",),
    "scan": ("api", "postgres"),
    "scan-2": ("api", "postgres"),
}
"""The processes that each process needs in order to become ready."""

_SERVERS: Final = frozenset({"temporal", "postgres", "valkey", "s3"})
"""These get no SIGTERM, because an orderly shutdown is not an unexpected failure."""

_SIGNAL_WEIGHTS: Final[Mapping[signal.Signals, int]] = {
    signal.SIGKILL: 6,
    signal.SIGTERM: 3,
    signal.SIGSTOP: 2,
}


@dataclass(frozen=True, slots=True)
class Injection:
    """A signal to a process, or the equivalent engine operation on a container."""

    gap_s: float
    """The delay after the previous injection."""
    process: str
    signal: signal.Signals
    held_s: float = 0.0
    """For SIGSTOP, the time until SIGCONT."""


def plan(
    seed: int, count: int, gap_s: float = MEAN_GAP_S, weights: Mapping[str, int] = WEIGHTS
) -> list[Injection]:
    rng = random.Random(seed)
    return [_draw_injection(rng, gap_s, weights) for _ in range(count)]


def _draw_injection(rng: random.Random, gap_s: float, weights: Mapping[str, int]) -> Injection:
    process = _pick(rng, weights)
    kinds = {kind: weight for kind, weight in _SIGNAL_WEIGHTS.items() if _accepts_signal(process, kind)}
    kind = _pick(rng, kinds)
    held_s = rng.uniform(*STOPPED_S) if kind is signal.SIGSTOP else 0.0
    return Injection(rng.expovariate(1 / gap_s), process, kind, held_s)


def _accepts_signal(process: str, kind: signal.Signals) -> bool:
    if process == WATCHDOG or process in DATA_LOSSES:
        return kind is signal.SIGKILL
    return not (process in _SERVERS and kind is signal.SIGTERM)


def _pick[PickedT](rng: random.Random, weights: Mapping[PickedT, int]) -> PickedT:
    return rng.choices(list(weights), list(weights.values()))[0]
