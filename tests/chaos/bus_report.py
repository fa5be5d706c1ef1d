"""The report of a bus chaos run."""

from typing import Final

from tests.chaos.bus_run import BusOutcome, BusPlan

INJECTIONS: Final = 60
EVENTS: Final = 100_000
LIMIT_S: Final = 900.0
"""The time limit for a run of the default size."""


def bound_s(plan: BusPlan) -> float:
    """Scale the time limit by the number of events or injections, whichever gives more."""
    return LIMIT_S * max(1.0, plan.events / EVENTS, plan.injections / INJECTIONS)


def report(plan: BusPlan, outcome: BusOutcome) -> bool:
    """Print the results and return whether the run passed."""
    print(
        f"seed {plan.seed}: {outcome.injections.total()} injections, {outcome.events} events committed,"
        f" {outcome.undone} rolled back, {outcome.outbox} on the bus including derived events"
    )
    for name, times in sorted(outcome.injections.items()):
        print(f"  {times:4d} × {name}")
    print(
        f"  {outcome.notifications} notifications, {outcome.deliveries} deliveries"
        f" ({outcome.repeats} duplicates), {outcome.runs} project runs, {outcome.epochs} epochs"
    )
    for problem in outcome.problems:
        print(f"  PROBLEM {problem}")
    bound = bound_s(plan)
    is_in_time = outcome.seconds <= bound
    print(f"{'ok  ' if is_in_time else 'MISS'} seconds {outcome.seconds:.0f} ≤ {bound:.0f}")
    mark = "MISS" if outcome.problems else "ok  "
    print(f"{mark} problems {len(outcome.problems)} = 0 in {outcome.checks} checks and at rest")
    return is_in_time and not outcome.problems
