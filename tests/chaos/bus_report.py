"""What a storm of the bus came to: figures beside their bounds, and a line of the ledger."""

from typing import Final

from tests.chaos import ledger
from tests.chaos.bus_run import BusOutcome, BusPlan

BLOWS: Final = 60
EVENTS: Final = 100_000
LIMIT_S: Final = 900.0
"""Bound of a storm of so many events."""


def note(planned: BusPlan, outcome: BusOutcome) -> None:
    """Adds the storm to the ledger."""
    counted = ("events", "undone", "outbox", "notifications", "deliveries", "repeats", "runs", "epochs")
    found: dict[str, object] = {
        "seed": planned.seed,
        "blows": outcome.blows.total(),
        "by": dict(sorted(outcome.blows.items())),
        **{name: getattr(outcome, name) for name in counted},
        "checks": outcome.checks,
        "seconds": round(outcome.seconds),
        "bound_s": round(bound_s(planned)),
        "faults": len(outcome.faults),
    }
    ledger.note(ledger.BUS, found)


def bound_s(planned: BusPlan) -> float:
    """How long it may take: in proportion to its events, or to its blows if these are the more."""
    return LIMIT_S * max(1.0, planned.events / EVENTS, planned.blows / BLOWS)


def report(planned: BusPlan, outcome: BusOutcome) -> bool:
    """Prints it; whether everything held, in time."""
    print(
        f"seed {planned.seed}: {outcome.blows.total()} blows, {outcome.events} events committed,"
        f" {outcome.undone} rolled back, {outcome.outbox} on the bus with those that they caused"
    )
    for name, times in sorted(outcome.blows.items()):
        print(f"  {times:4d} × {name}")
    print(
        f"  {outcome.notifications} notifications, {outcome.deliveries} deliveries"
        f" ({outcome.repeats} came again), {outcome.runs} runs of projects, {outcome.epochs} epochs"
    )
    for fault in outcome.faults:
        print(f"  FAULT {fault}")
    bound = bound_s(planned)
    is_in_time = outcome.seconds <= bound
    print(f"{'ok  ' if is_in_time else 'MISS'} seconds {outcome.seconds:.0f} ≤ {bound:.0f}")
    mark = "MISS" if outcome.faults else "ok  "
    print(f"{mark} faults {len(outcome.faults)} = 0 in {outcome.checks} checks and at rest")
    return is_in_time and not outcome.faults
