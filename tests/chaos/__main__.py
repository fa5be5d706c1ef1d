"""Run seeded chaos tests, and exit non-zero if a check fails."""

import argparse
import asyncio
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Final

from benchmarks import docs, publishing
from runlane.telemetry.logs import configure
from tests.chaos import (
    bus_report,
    linked_runs,
    neighbours_run,
    partition_run,
    recovery_run,
    replicas_run,
    shop_run,
    work_run,
)
from tests.chaos.bus_run import BusOutcome, BusPlan, open_bus_run
from tests.chaos.containers import open_engine
from tests.chaos.registry_run import Outcome, Plan, RegistryChaosRun
from tests.chaos.temporal_cluster import open_cluster
from tests.chaos.timings import SAMPLES, measure_times
from tests.e2e.installation import open_installation
from tests.support.paths import ROOT
from tests.support.servers.sources import WHEELS

INJECTIONS: Final = 100
SAGAS_PER_INJECTION: Final = 2
INJECTIONS_PER_FAMILY: Final = 4
MODEL_STEPS: Final = 10_000

LIMIT_S: Final = 900.0
"""The time limit per 100 injections."""

LAB_DELAY_MS: Final = 15
"""A web check sends about 140 requests in turn, and must fit between two kills of its worker."""


async def _run_registry(seed: int, count: int, *, has_cluster: bool) -> Outcome:
    families = max(count // INJECTIONS_PER_FAMILY, len(linked_runs.KINDS))
    plan = Plan(seed, count, sagas=SAGAS_PER_INJECTION * count, families=families)
    with (
        tempfile.TemporaryDirectory(prefix="runlane-chaos-", ignore_cleanup_errors=True) as folder,
        open_engine() as engine,
    ):
        async with open_cluster(Path(folder) / "temporal") if has_cluster else nullcontext() as cluster:
            settings = plan.settings(engine) | (
                {"RUNLANE_TEMPORAL_ADDRESS": cluster.address} if cluster else {}
            )
            async with open_installation(
                Path(folder) / "state", settings, slow_ms=LAB_DELAY_MS
            ) as installation:
                return await RegistryChaosRun(installation, plan, engine, cluster).run()


def _record(seed: int, outcome: Outcome) -> None:
    """Replace the result that the documentation shows, whether or not the run has passed."""
    results = {
        "seed": seed,
        "injections": outcome.injections.total(),
        "runs": outcome.runs,
        "jobs": outcome.jobs,
        "problems": len(outcome.problems),
    }
    publishing.save("chaos", results, is_complete=True)
    docs.regenerate()


async def _run_bus(plan: BusPlan) -> BusOutcome:
    with tempfile.TemporaryDirectory(prefix="runlane-bus-", ignore_cleanup_errors=True) as folder:
        async with open_bus_run(Path(folder) / "state", plan, dict(os.environ)) as chaos:
            return await chaos.run()


def _report(seed: int, outcome: Outcome, bound_s: float) -> bool:
    print(f"seed {seed}: {outcome.injections.total()} injections, {outcome.runs} runs, {outcome.jobs} jobs")
    for name, times in sorted(outcome.injections.items()):
        print(f"  {times:4d} × {name}")
    print("  runs of tasks: " + ", ".join(f"{n} × {name}" for name, n in sorted(outcome.step_runs.items())))
    print("  sagas: " + ", ".join(f"{n} {name}" for name, n in outcome.sagas.items()))
    print("  linked runs: " + ", ".join(f"{n} {name}" for name, n in outcome.families.items()))
    print(f"  container engine: {outcome.engine}; {outcome.containers} containers")
    print(
        f"  {outcome.actions.total()} actions: "
        + ", ".join(f"{n} × {d}" for d, n in sorted(outcome.actions.items()))
    )
    for problem in outcome.problems:
        print(f"  PROBLEM {problem}")
    is_in_time = outcome.seconds <= bound_s
    print(f"{'ok  ' if is_in_time else 'MISS'} seconds {outcome.seconds:.0f} ≤ {bound_s:.0f}")
    print(
        f"{'MISS' if outcome.problems else 'ok  '} problems {len(outcome.problems)} = 0 "
        f"in {outcome.checks} checks"
    )
    return is_in_time and not outcome.problems


def _print_times(samples: int) -> int:
    measured = asyncio.run(measure_times(samples))
    for times in measured.times:
        print(times.line())
        for problem in sorted(set(times.problems)):
            print(f"     {problem}")
    print(measured.format_machine_latency())
    return 0 if all(times.holds for times in measured.times) else 1


def _compare_work(seed: int, steps: int) -> int:
    model = ROOT / "tests/integration/work/test_model.py"
    command = [sys.executable, "-m", "pytest", "-qs", f"--hypothesis-seed={seed}", str(model)]
    process = subprocess.run(command, env={**os.environ, "WORK_MODEL_STEPS": str(steps)}, check=False)
    outcome = "ok  " if process.returncode == 0 else "MISS"
    print(f"{outcome} seed {seed}: at least {steps} steps match the model")
    return process.returncode


def _run_work(plan: work_run.WorkPlan) -> int:
    with tempfile.TemporaryDirectory(prefix="runlane-work-", ignore_cleanup_errors=True) as folder:
        outcome = asyncio.run(work_run.run_work_chaos(Path(folder), plan))
    print(f"seed {plan.seed}: {plan.items} items, two of {work_run.LONG.total_seconds():g} s")
    print(f"  kills: {dict(outcome.kills)}\n  attempts: {dict(outcome.attempts)}")
    for problem in outcome.problems:
        print(f"  PROBLEM {problem}")
    print(f"{'MISS' if outcome.problems else 'ok  '} problems {len(outcome.problems)} = 0")
    return 1 if outcome.problems else 0


def _run_recovery(failures: Sequence[str]) -> bool:
    configure("console", "error")
    with tempfile.TemporaryDirectory(prefix="runlane-recovery-", ignore_cleanup_errors=True) as folder:
        return asyncio.run(recovery_run.run_recovery(Path(folder), failures, partial(print, flush=True)))


def _run_partitions() -> bool:
    configure("console", "error")
    with tempfile.TemporaryDirectory(prefix="runlane-partitions-", ignore_cleanup_errors=True) as folder:
        return asyncio.run(partition_run.run_partitions(Path(folder), partial(print, flush=True)))


def _run_shops(seed: int) -> bool:
    configure("console", "error")
    with tempfile.TemporaryDirectory(prefix="runlane-shops-", ignore_cleanup_errors=True) as folder:
        return asyncio.run(shop_run.run_shops(Path(folder), seed, partial(print, flush=True)))


def _run_neighbours() -> int:
    configure("console", "error")
    with tempfile.TemporaryDirectory(prefix="runlane-neighbours-", ignore_cleanup_errors=True) as folder:
        return (
            0 if asyncio.run(neighbours_run.run_neighbours(Path(folder), partial(print, flush=True))) else 1
        )


async def _run_replicas(runs: int) -> int:
    configure("console", "error")
    with tempfile.TemporaryDirectory(prefix="runlane-replicas-", ignore_cleanup_errors=True) as folder:
        async with open_cluster(Path(folder) / "temporal") as cluster:
            settings = {"RUNLANE_TEMPORAL_ADDRESS": cluster.address}
            outcome = await replicas_run.run_replicas(Path(folder) / "state", runs, settings)
    print(f"{runs} runs in {outcome.seconds:.0f} s; {outcome.open_at_loss} were open at the loss")
    checks = {
        f"each step committed once: {dict(outcome.endings)}": outcome.endings == {"completed abc": runs}
    }
    for process, counts in outcome.work.items():
        share = outcome.get_smaller_share(process)
        text = f"smaller share of {process} {share:.0%} ≥ {replicas_run.MIN_SHARE:.0%}: {counts}"
        checks[text] = share >= replicas_run.MIN_SHARE
    for text, holds in checks.items():
        print("ok  " if holds else "MISS", text)
    return 0 if all(checks.values()) else 1


def main() -> int:
    parser = argparse.ArgumentParser(prog="make chaos", description=__doc__)
    parser.add_argument("--seed", type=int, default=int.from_bytes(os.urandom(3)), help="default: random")
    parser.add_argument("--kills", type=int, default=0, help="faults to inject per run")
    parser.add_argument("--runs", type=int, default=1, help="number of runs, with consecutive seeds")
    parser.add_argument(
        "--temporal-cluster", action="store_true", help="use two production Temporal nodes, and kill one"
    )
    parser.add_argument("--bus", action="store_true", help="test the event bridge instead of the registry")
    parser.add_argument("--events", type=int, default=bus_report.EVENTS, help="events per bus run")
    parser.add_argument("--times", action="store_true", help="measure release and cancel latency instead")
    parser.add_argument("--samples", type=int, default=SAMPLES, help="samples per case for --times")
    parser.add_argument("--work", action="store_true", help="kill workers during a graph of work items")
    parser.add_argument("--model", action="store_true", help="compare the work queue with a reference model")
    parser.add_argument("--steps", type=int, default=MODEL_STEPS, help="steps for --model")
    parser.add_argument(
        "--recovery", nargs="*", choices=recovery_run.FAILURES, help="run only the partial failures, or some"
    )
    parser.add_argument("--partitions", action="store_true", help="only cut workers off from the database")
    parser.add_argument("--shops", action="store_true", help="only run workflows that wait for each other")
    parser.add_argument("--neighbours", action="store_true", help="run a hostile workspace beside another")
    parser.add_argument(
        "--replicas",
        type=int,
        nargs="?",
        const=replicas_run.RUNS,
        metavar="RUNS",
        help="run task steps on two replicas of each process, and kill one of each",
    )
    arguments = parser.parse_args()
    os.environ.update({**WHEELS, **os.environ})
    if arguments.recovery is not None:
        return 0 if _run_recovery(arguments.recovery or recovery_run.FAILURES) else 1
    if arguments.partitions:
        return 0 if _run_partitions() else 1
    if arguments.shops:
        return 0 if _run_shops(arguments.seed) else 1
    if arguments.neighbours:
        return _run_neighbours()
    if arguments.replicas:
        return asyncio.run(_run_replicas(arguments.replicas))
    if arguments.times:
        return _print_times(arguments.samples)
    if arguments.work:
        return _run_work(work_run.WorkPlan(arguments.seed, kills=arguments.kills or work_run.KILLS))
    if arguments.model:
        return _compare_work(arguments.seed, arguments.steps)
    seeds = range(arguments.seed, arguments.seed + arguments.runs)
    passed = [
        _report_bus_run(seed, arguments) if arguments.bus else _report_registry_run(seed, arguments)
        for seed in seeds
    ]
    if not (arguments.bus or arguments.kills or arguments.temporal_cluster):
        passed += [_run_recovery(recovery_run.FAILURES), _run_partitions(), _run_shops(arguments.seed)]
    return 0 if all(passed) else 1


def _report_registry_run(seed: int, arguments: argparse.Namespace) -> bool:
    kills = arguments.kills or INJECTIONS
    outcome = asyncio.run(_run_registry(seed, kills, has_cluster=arguments.temporal_cluster))
    if not (arguments.kills or arguments.temporal_cluster):
        _record(seed, outcome)
    return _report(seed, outcome, LIMIT_S * max(1.0, kills / INJECTIONS))


def _report_bus_run(seed: int, arguments: argparse.Namespace) -> bool:
    plan = BusPlan(seed, arguments.events, arguments.kills or bus_report.INJECTIONS)
    outcome = asyncio.run(_run_bus(plan))
    return bus_report.report(plan, outcome)


if __name__ == "__main__":
    sys.exit(main())
