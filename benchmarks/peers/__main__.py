"""`make bench-peers`: Runlane and other Python queues, taking turns on the same servers."""

import argparse
import asyncio
import os
import re
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import asdict
from pathlib import Path
from typing import Final

from temporalio.client import Client

from benchmarks import docs, latency, publishing, registry, work_kinds
from benchmarks.cost import Cost
from benchmarks.installation import announce, describe_servers, open_installation
from benchmarks.peers import baseline, chain, neighbours, runs, steady, waiting, waiting_app, waiting_tables
from benchmarks.peers import work_kinds as peer_kinds
from benchmarks.peers.contenders import Contender, Peer, Registry, WorkQueue, create_database
from benchmarks.peers.model import HELD_JOBS, RECOVERY_LIMIT_S, Comparison, System, Workload, list_workloads
from benchmarks.peers.queues.steady_loads import LOADS
from benchmarks.waiting import wait_until
from runlane.db.connection import open_pool
from tests.support.paths import ROOT

JOBS: Final = {
    System.REGISTRY: 10_000,
    System.PGQUEUER: 10_000,
    System.WORK: 5_000,
    System.PROCRASTINATE: 1_500,
    System.DBOS: 1_500,
    System.TEMPORAL: 500,
}
"""Jobs per turn and workload. Each measurement takes a few seconds."""
TURNS: Final = (
    *(System.REGISTRY, System.PGQUEUER, System.WORK, System.PROCRASTINATE),
    *(System.REGISTRY, System.PGQUEUER, System.DBOS, System.TEMPORAL),
    *(System.REGISTRY, System.PGQUEUER),
)
"""The turns of one round. A system's result for the round is the total of its turns.

The registry and pgqueuer have several, because they differ by less than a shared machine's speed varies.
"""
WARM_UP: Final = 0.1
"""The size of the unmeasured load that begins the turn of each system, relative to a measured one."""
LATENCY_JOBS: Final = 50
PARTS: Final = ("throughput", "latency", "chain", "runs", "steady", "waiting", "recovery", "neighbours")
RECORDED_PARTS: Final = {
    "chain": ("chains",),
    "runs": ("runs", "local_runs"),
    "steady": ("steady",),
    "waiting": ("waiting",),
    "neighbours": ("neighbours",),
}
"""The fields of `Comparison` that each part records in a file of its own, so that it can be run alone."""

Contenders = Mapping[System, Contender]


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="bench-peers",
        description="Compare Runlane with other queues. A run without options updates the docs. With just "
        "`--only`, the parts chain, runs, steady, waiting and neighbours update theirs.",
    )
    systems, workloads = list(map(str, JOBS)), list(map(str, Workload))
    parser.add_argument(
        "--only", nargs="+", choices=PARTS, default=PARTS, help="the parts to run; runs includes chain"
    )
    parser.add_argument("--systems", nargs="+", choices=systems, default=systems)
    parser.add_argument("--workloads", nargs="+", choices=workloads, default=workloads)
    parser.add_argument(
        "--rounds", type=int, choices=range(1, 10), default=3, metavar="N", help="steady and waiting have one"
    )
    parser.add_argument("--scale", type=_scale, default=1.0, help="multiplies the numbers of jobs")
    parser.add_argument("--smoke", action="store_true", help="one round at a tenth of the size")
    parser.add_argument("--loads", nargs="+", choices=LOADS, default=list(LOADS), help="of the part steady")
    parser.add_argument("--against", metavar="COMMIT", default="", help="measure this commit first")
    return parser


def _scale(text: str) -> float:
    if not 0.02 <= float(text) <= 100:
        raise argparse.ArgumentTypeError(f"{text} is not between 0.02 and 100")
    return float(text)


async def _open_contenders(
    options: argparse.Namespace, resources: AsyncExitStack, results: Comparison
) -> Contenders:
    apps = f"{work_kinds.__name__},{peer_kinds.__name__},{waiting_app.__name__}"
    url_file = Path(resources.enter_context(tempfile.TemporaryDirectory()), "url")
    variables = {"RUNLANE_WORK_APPS": apps, "RUNLANE_WORK_APP_DIR": str(ROOT)}
    variables[peer_kinds.URL_FILE_VARIABLE] = str(url_file)
    platform = await resources.enter_async_context(open_installation(variables))
    results.servers = describe_servers(platform.stack.folder)
    pool = await open_pool(platform.settings.database_system_url, size=4, name="bench")
    resources.push_async_callback(pool.close)
    http = await resources.enter_async_context(latency.open_client(platform))
    contenders: dict[System, Contender] = {}
    for system in map(System, options.systems):
        if system is System.REGISTRY:
            count = 1 if set(options.only) <= RECORDED_PARTS.keys() else _jobs(system, options.scale)
            targets = await registry.make_targets(pool, platform.workspace_id, count)
            client = await Client.connect(platform.settings.temporal_address)
            contenders[system] = Registry(platform, pool, http, client, targets)
        elif system is System.WORK:
            application_pool, url = await create_database(system, platform, resources)
            await asyncio.to_thread(url_file.write_text, url)
            contenders[system] = WorkQueue(platform, pool, http, application_pool)
        else:
            contenders[system] = Peer(system, platform, *await create_database(system, platform, resources))
    return contenders


def _jobs(system: System, scale: float) -> int:
    return max(HELD_JOBS, round(JOBS[system] * scale))


async def _measure_throughput(
    contenders: Contenders, options: argparse.Namespace, results: Comparison
) -> None:
    for number in range(1, options.rounds + 1):
        turns: dict[tuple[System, Workload], list[Cost]] = defaultdict(list)
        for system in filter(contenders.__contains__, TURNS):
            workloads = [each for each in list_workloads(system) if each in options.workloads]
            async with _take_turn(system, contenders[system], options.scale):
                for workload in workloads:
                    cost = await contenders[system].run(workload, _jobs(system, options.scale))
                    turns[system, workload].append(cost)
                    announce(f"Round {number} of {options.rounds}, {system}, {workload}: {cost.line()}")
        for (system, workload), costs in turns.items():
            results.rounds.setdefault(system, {}).setdefault(workload, []).append(Cost.total(costs))


async def _measure_latency(contenders: Contenders, options: argparse.Namespace, results: Comparison) -> None:
    for system, contender in contenders.items():
        async with _take_turn(system, contender, options.scale):
            waits = await contender.latencies_ms(max(10, round(LATENCY_JOBS * options.scale)))
        p50, p99 = latency.percentiles(waits)
        results.latency_ms[system] = [round(p50, 1), round(p99, 1)]
        announce(f"Latency, {system}: p50 {p50:.1f} ms, p99 {p99:.1f} ms")


async def _measure_chains(contenders: Contenders, options: argparse.Namespace, results: Comparison) -> None:
    for number in range(1, options.rounds + 1):
        for system in filter(contenders.__contains__, chain.LABELS):
            contender = contenders[system]
            assert isinstance(contender, Registry | Peer)
            async with contender.running(workers=1):
                await contender.run_chains(1)
                cost = await contender.run_chains(max(1, round(chain.CHAINS[system] * options.scale)))
            results.chains.setdefault(system, []).append(cost)
            announce(f"Round {number} of {options.rounds}, {chain.LABELS[system]}: {cost.line()}")
    print(chain.table(asdict(results)))


async def _measure_runs(contenders: Contenders, options: argparse.Namespace, results: Comparison) -> None:
    for number in range(1, options.rounds + 1):
        for system in filter(contenders.__contains__, runs.LABELS):
            contender = contenders[system]
            assert isinstance(contender, Registry | Peer)
            async with contender.running(workers=1):
                await contender.run_many(runs.WARM_UP_RUNS)
                count = round(runs.RUNS[system] * options.scale)
                cost = await contender.run_many(count)
                if isinstance(contender, Peer) and system is System.TEMPORAL:
                    results.local_runs.append(await contender.run_many(count, "local_runs"))
            results.runs.setdefault(system, []).append(cost)
            announce(f"Round {number} of {options.rounds}, runs of {runs.LABELS[system]}: {cost.line()}")
    print(runs.table(asdict(results)))


@asynccontextmanager
async def _take_turn(system: System, contender: Contender, scale: float) -> AsyncIterator[None]:
    """Start a system, warm it up and keep it running."""
    async with contender.running(workers=os.cpu_count() or 1):
        await contender.run(Workload.WRITES, _jobs(system, WARM_UP * scale))
        yield


async def _measure_recovery(contenders: Contenders, results: Comparison) -> None:
    """Kill one worker of each system in turn. The waits for the recovery overlap, since they need no CPU."""

    async def has_started(contender: Contender, jobs: int) -> bool:
        return len(await contender.start_times()) >= jobs

    async def watch(system: System, contender: Contender, killed_at: float) -> None:
        try:
            async with asyncio.timeout(killed_at + RECOVERY_LIMIT_S - time.time()):
                while not await has_started(contender, 2 * HELD_JOBS):  # noqa: ASYNC110  # polling
                    await asyncio.sleep(0.5)
        except TimeoutError:
            results.recovery_s[system] = None
            announce(f"Recovery, {system}: not within {RECOVERY_LIMIT_S} s")
        else:
            results.recovery_s[system] = round(max(await contender.start_times()) - killed_at, 1)
            announce(f"Recovery, {system}: {results.recovery_s[system]} s")

    async def kill(system: System, contender: Contender) -> None:
        await contender.hold_jobs()
        await wait_until(lambda: has_started(contender, HELD_JOBS))
        await asyncio.sleep(0.5)  # A claimed job's handler may not have started yet.
        killed_at = time.time()
        await contender.replace_worker()
        group.create_task(watch(system, contender, killed_at))

    announce(f"Killing each system's worker while it runs {HELD_JOBS} jobs")
    async with AsyncExitStack() as running:
        for contender in contenders.values():
            await running.enter_async_context(contender.running(workers=1))
        async with asyncio.TaskGroup() as group:
            for system, contender in contenders.items():
                await kill(system, contender)


def _versions() -> dict[str, str]:
    lock = (ROOT / "benchmarks" / "peers" / "requirements.lock").read_text()
    return dict(re.findall(r"^(pgqueuer|procrastinate|dbos|temporalio)==(\S+)", lock, re.MULTILINE))


async def _compare(options: argparse.Namespace, results: Comparison) -> None:
    async with AsyncExitStack() as resources:
        contenders = await _open_contenders(options, resources, results)
        if "throughput" in options.only:
            await _measure_throughput(contenders, options, results)
        if "latency" in options.only:
            await _measure_latency(contenders, options, results)
        if "chain" in options.only:
            await _measure_chains(contenders, options, results)
        if "runs" in options.only:
            await _measure_runs(contenders, options, results)
        if "steady" in options.only:
            await steady.measure(contenders, options.loads, options.scale, results.steady)
            print(steady.table(asdict(results)))
        if "waiting" in options.only:
            await waiting.measure(contenders, options.scale, results.waiting)
            print(waiting_tables.tables(asdict(results)))
        if "recovery" in options.only:
            await _measure_recovery(contenders, results)
        # This is last, because it replaces the release of the installation's own worker.
        if "neighbours" in options.only and isinstance(own := contenders.get(System.REGISTRY), Registry):
            await neighbours.measure(own, options.rounds, options.scale, results.neighbours)
            print(neighbours.table(asdict(results)))
        announce("Stopping")


def main() -> None:
    parser = _parser()
    options = parser.parse_args()
    if options.against:
        baseline.run_at(options.against, sys.argv[1:])
        options.against = ""
    has_defaults = options == parser.parse_args([])
    has_default_sizes = has_defaults or options == parser.parse_args(["--only", *options.only])
    if "runs" in options.only:
        options.only = [*options.only, "chain"]
    if options.smoke:
        options.rounds, options.scale = 1, 0.1
    results, is_complete = Comparison(_versions()), False
    try:
        asyncio.run(_compare(options, results))
        is_complete = has_defaults
    finally:  # An interrupted comparison keeps the results that it has.
        publishing.save("peers", asdict(results), is_complete=is_complete)
    if has_default_sizes:
        for part in filter(options.only.__contains__, RECORDED_PARTS):
            fields = ("versions", "servers", *RECORDED_PARTS[part])
            publishing.save(part, {name: asdict(results)[name] for name in fields}, is_complete=True)
        docs.regenerate()


if __name__ == "__main__":
    main()
