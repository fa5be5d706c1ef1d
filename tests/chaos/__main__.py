"""`make chaos`: storms of random kills under load, each from a printed seed; figures, bound and ledger.

Exits non-zero when anything did not hold. A ledger line is written for every storm that ran to its end.
`--bus` strikes what carries events, while these are published. `--times` measures instead how soon the jobs
of lost workers are released and cancels take effect. `--work` kills workers during a graph of work items,
`--model` compares the work queue with a plain model, step by step at random.
"""

import argparse
import asyncio
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from tests.chaos import bus_report, ledger, work_run
from tests.chaos.bus_run import BusOutcome, BusPlan, open_storm
from tests.chaos.containers import engine_at_hand
from tests.chaos.registry_run import Outcome, Plan, Storm
from tests.chaos.timings import SAMPLES, measure_times
from tests.e2e.installation import open_installation
from tests.support.paths import ROOT

BLOWS: Final = 100
MODEL_STEPS: Final = 10_000
"""Steps of the work queue beside its model."""

LIMIT_S: Final = 900.0
"""Bound of a storm of 100 blows."""


async def _storm(seed: int, count: int) -> Outcome:
    planned = Plan(seed, count)
    with (
        tempfile.TemporaryDirectory(prefix="runlane-chaos-", ignore_cleanup_errors=True) as folder,
        engine_at_hand() as engine,
    ):
        async with open_installation(Path(folder) / "state", planned.settings(engine)) as installation:
            return await Storm(installation, planned, engine).run()


def _note(seed: int, outcome: Outcome) -> None:
    found: dict[str, object] = {
        "seed": seed,
        "blows": sum(outcome.blows.values()),
        "by": dict(sorted(outcome.blows.items())),
        "engine": outcome.engine,
        "containers": outcome.containers,
        "deeds": dict(sorted(outcome.deeds.items())),
        "runs": outcome.runs,
        "jobs": outcome.jobs,
        "checks": outcome.checks,
        "seconds": round(outcome.seconds),
        "faults": len(outcome.faults),
    }
    ledger.note(ledger.JOBS, found)


async def _bus_storm(planned: BusPlan) -> BusOutcome:
    with tempfile.TemporaryDirectory(prefix="runlane-bus-", ignore_cleanup_errors=True) as folder:
        async with open_storm(Path(folder) / "state", planned, dict(os.environ)) as storm:
            return await storm.run()


def _report(seed: int, outcome: Outcome, bound_s: float) -> bool:
    print(f"seed {seed}: {sum(outcome.blows.values())} blows, {outcome.runs} runs, {outcome.jobs} jobs")
    for name, times in sorted(outcome.blows.items()):
        print(f"  {times:4d} × {name}")
    print(f"  container engine: {outcome.engine}; {outcome.containers} containers")
    print(
        f"  {outcome.deeds.total()} deeds: "
        + ", ".join(f"{n} × {d}" for d, n in sorted(outcome.deeds.items()))
    )
    for fault in outcome.faults:
        print(f"  FAULT {fault}")
    is_in_time = outcome.seconds <= bound_s
    print(f"{'ok  ' if is_in_time else 'MISS'} seconds {outcome.seconds:.0f} ≤ {bound_s:.0f}")
    print(
        f"{'MISS' if outcome.faults else 'ok  '} faults {len(outcome.faults)} = 0 in {outcome.checks} checks"
    )
    return is_in_time and not outcome.faults


def _print_times(samples: int) -> int:
    measured = asyncio.run(measure_times(samples))
    for times in measured.times:
        print(times.line())
        for fault in sorted(set(times.faults)):
            print(f"     {fault}")
    print(measured.lateness())
    return 0 if all(times.holds for times in measured.times) else 1


def _compare_work(seed: int, steps: int) -> int:
    model = ROOT / "tests/integration/work/test_model.py"
    command = [sys.executable, "-m", "pytest", "-qs", f"--hypothesis-seed={seed}", str(model)]
    done = subprocess.run(command, env={**os.environ, "WORK_MODEL_STEPS": str(steps)}, check=False)
    outcome = "ok  " if done.returncode == 0 else "MISS"
    print(f"{outcome} seed {seed}: at least {steps} steps without a difference")
    return done.returncode


def _storm_work(planned: work_run.WorkPlan) -> int:
    with tempfile.TemporaryDirectory(prefix="runlane-work-", ignore_cleanup_errors=True) as folder:
        outcome = asyncio.run(work_run.run_work_storm(Path(folder), planned))
    print(f"seed {planned.seed}: {planned.items} items, two of {work_run.LONG.total_seconds():g} s")
    print(f"  kills: {dict(outcome.kills)}\n  attempts: {dict(outcome.attempts)}")
    for fault in outcome.faults:
        print(f"  FAULT {fault}")
    print(f"{'MISS' if outcome.faults else 'ok  '} faults {len(outcome.faults)} = 0")
    return 1 if outcome.faults else 0


def main() -> int:
    """Runs the storms that the arguments ask for."""
    parser = argparse.ArgumentParser(prog="make chaos", description=__doc__)
    parser.add_argument("--seed", type=int, default=int.from_bytes(os.urandom(3)), help="default: a new one")
    parser.add_argument("--kills", type=int, default=0, help="blows of a storm")
    parser.add_argument("--storms", type=int, default=1, help="storms, with consecutive seeds")
    parser.add_argument("--bus", action="store_true", help="strike what carries events, under their load")
    parser.add_argument("--events", type=int, default=bus_report.EVENTS, help="events of such a storm")
    parser.add_argument("--times", action="store_true", help="measure times of release and cancel instead")
    parser.add_argument("--samples", type=int, default=SAMPLES, help="samples of each of these times")
    parser.add_argument("--work", action="store_true", help="kill workers during a graph of work items")
    parser.add_argument("--model", action="store_true", help="compare the work queue with a plain model")
    parser.add_argument("--steps", type=int, default=MODEL_STEPS, help="steps of such a comparison")
    arguments = parser.parse_args()
    if arguments.times:
        return _print_times(arguments.samples)
    if arguments.work:
        return _storm_work(work_run.WorkPlan(arguments.seed, kills=arguments.kills or work_run.KILLS))
    if arguments.model:
        return _compare_work(arguments.seed, arguments.steps)
    seeds = range(arguments.seed, arguments.seed + arguments.storms)
    kept = ledger.BUS if arguments.bus else ledger.JOBS
    good = [_one_of_bus(seed, arguments) if arguments.bus else _one(seed, arguments) for seed in seeds]
    print(ledger.survived(kept))
    return 0 if all(good) else 1


def _one(seed: int, arguments: argparse.Namespace) -> bool:
    kills = arguments.kills or BLOWS
    outcome = asyncio.run(_storm(seed, kills))
    _note(seed, outcome)
    return _report(seed, outcome, LIMIT_S * max(1.0, kills / BLOWS))


def _one_of_bus(seed: int, arguments: argparse.Namespace) -> bool:
    planned = BusPlan(seed, arguments.events, arguments.kills or bus_report.BLOWS)
    outcome = asyncio.run(_bus_storm(planned))
    bus_report.note(planned, outcome)
    return bus_report.report(planned, outcome)


if __name__ == "__main__":
    sys.exit(main())
