"""`make bench`: throughput, latency and growth of a temporary installation. Exits non-zero on a missed bound.

Compare ratios, since absolute rates depend on the machine. The baseline, bare Temporal on the same server, is
measured before and after each load so that background activity affects both.
"""

import argparse
import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import asdict, dataclass, field
from functools import partial
from typing import Final
from uuid import UUID

from temporalio.client import Client

from benchmarks import (
    bus,
    deliveries,
    docs,
    gateway,
    growth,
    idle,
    large,
    large_report,
    latency,
    lists,
    merges,
    publishing,
    redaction,
    registry,
    scaling,
    throughput,
    work,
)
from benchmarks.cost import wait_until_drained
from benchmarks.installation import announce, open_installation
from benchmarks.report import Bound
from benchmarks.turns import Turns, WaitForTurn
from runlane.cli.platform import PROCESSES, Platform
from runlane.db.connection import Pool, open_pool

LATENCY_RUNS: Final = 60
DEFAULT_PARTS: Final = ["latency", "throughput", "deliveries", "bus", "growth", "idle", "work", "lists"]


@dataclass(slots=True)
class Session:
    """What the parts share."""

    platform: Platform
    pool: Pool
    client: Client
    options: argparse.Namespace
    details: dict[str, object]
    """Measurements for the results file, besides the bounds."""
    has_timed_startup: asyncio.Event = field(default_factory=asyncio.Event)
    _targets: list[UUID] | None = None

    async def targets(self) -> list[UUID]:
        """Return the targets of no-op runs. The first call creates them and warms the processes up."""
        if self._targets is None:
            self._targets = await registry.make_targets(self.pool, self.platform.workspace_id, 10_000)
            await registry.measure(self.platform, self.pool, self.client, throughput.WARM_UP, self._targets)
        return self._targets


async def _idle(session: Session, _wait_for_turn: WaitForTurn) -> list[Bound]:
    measured = await idle.measure(session.has_timed_startup)
    announce(measured.line())
    session.details["idle"] = asdict(measured)
    return [measured.bound()]


async def _latency(session: Session) -> list[Bound]:
    measured = await latency.measure(
        session.platform, session.pool, (await session.targets())[0], LATENCY_RUNS
    )
    announce(measured.line())
    proxied = await gateway.measure(session.platform)
    announce(proxied.line())
    session.details |= {"latency_ms": asdict(measured), "gateway_ms": asdict(proxied)}
    return measured.bounds()


async def _throughput(session: Session) -> list[Bound]:
    results = await throughput.measure(
        session.platform, session.pool, session.client, await session.targets()
    )
    session.details["loads"] = [result.summary() for result in results]
    return [result.bound() for result in results]


async def _deliveries(session: Session) -> list[Bound]:
    latency = await deliveries.measure(session.platform, session.pool)
    return latency.bounds() + await deliveries.measure_burst(session.platform, session.pool)


async def _bus(session: Session) -> list[Bound]:
    redaction_cost = redaction.measure()
    announce(redaction_cost.line())
    announce("Redis will lose its data on purpose, so warnings about lost groups and epochs are expected")
    return [redaction_cost.bound(), *(await bus.measure(session.platform.stack)).bounds()]


async def _work(session: Session, wait_for_turn: WaitForTurn) -> list[Bound]:
    measured = await work.measure(session.platform.stack, wait_for_turn)
    announce(measured.line())
    return measured.bounds()


async def _growth(session: Session) -> list[Bound]:
    table_growth = await growth.measure(session.platform.stack)
    announce(growth.table(table_growth))
    return growth.bounds(table_growth)


async def _lists(session: Session, wait_for_turn: WaitForTurn) -> list[Bound]:
    return [timing.bound() for timing in await lists.measure(session.platform, wait_for_turn)]


async def _scaling(session: Session, *, only_run_size: bool = False) -> list[Bound]:
    curves = await scaling.measure(
        session.platform, session.pool, session.client, session.options.scale, only_run_size=only_run_size
    )
    session.details |= curves.as_document()
    return curves.bounds()


async def _merges(session: Session) -> list[Bound]:
    platform = session.platform
    return await merges.measure(platform.stack, platform.settings.storage, session.options.records)


async def _large(session: Session) -> list[Bound]:
    sizes = large.Sizes(session.options.jobs)
    measured = await large.measure(session.platform, session.pool, session.client, sizes)
    print(large_report.table(measured))
    return large_report.bounds(measured)


PARTS: Final[Mapping[str, Callable[[Session], Awaitable[list[Bound]]]]] = {
    "latency": _latency,
    "throughput": _throughput,
    "deliveries": _deliveries,
    "bus": _bus,
    "growth": _growth,
    "scaling": _scaling,
    "run-size": partial(_scaling, only_run_size=True),
    "merges": _merges,
    "large": _large,
}
CONCURRENT_PARTS: Final[Mapping[str, Callable[[Session, WaitForTurn], Awaitable[list[Bound]]]]] = {
    "idle": _idle,
    "work": _work,
    "lists": _lists,
}
"""These parts run last. They do their untimed work at the same time, and then take turns for the rest."""


async def _measure(
    options: argparse.Namespace, bounds: dict[str, list[Bound]], details: dict[str, object]
) -> None:
    """Run the selected parts, and add their results to `bounds` and `details` as they arrive."""

    async def record(name: str, part: Awaitable[list[Bound]]) -> None:
        bounds[name] = await part
        print("\n".join(bound.line() for bound in bounds[name]), flush=True)

    async def run(name: str) -> None:
        announce(f"Measuring: {name}")
        await record(name, PARTS[name](session))

    async def run_in_turn(name: str, turns: Turns) -> None:
        async with turns.join(name) as wait_for_turn:
            await record(name, CONCURRENT_PARTS[name](session, wait_for_turn))

    settings = {"RUNLANE_OUTBOUND_ALLOWED_NETWORKS": "127.0.0.0/8"}  # For the webhook receivers.
    if set(options.only) <= set(DEFAULT_PARTS):  # The other parts use the default number of slots.
        settings["RUNLANE_WORKER_TOOLSETS"] = f"probe={throughput.SCAN_SLOTS}"
    async with (
        open_installation(settings) as platform,
        await open_pool(platform.settings.database_system_url, size=4, name="bench") as pool,
    ):
        client = await Client.connect(platform.settings.temporal_address)
        session = Session(platform, pool, client, options, details)
        for name in options.only:
            if name in PARTS and name != "growth":
                await wait_until_drained(pool)
                await run(name)
        # The other parts need only the servers, and any open transaction would distort growth's counts.
        await asyncio.gather(*map(platform.stack.stop_process, PROCESSES))
        if "growth" in options.only:
            await run("growth")
        if concurrent := [name for name in CONCURRENT_PARTS if name in options.only]:
            announce(f"Setting up: {', '.join(concurrent)}")
            turns = Turns(len(concurrent))
            async with asyncio.TaskGroup() as group:
                for name in concurrent:
                    group.create_task(run_in_turn(name, turns))
                    if name == "idle":
                        await session.has_timed_startup.wait()
        announce("Stopping")


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="bench",
        description="Benchmark a temporary installation. A default run and `--only scaling` update the docs.",
    )
    parser.add_argument(
        "--only",
        nargs="+",
        choices=[*PARTS, *CONCURRENT_PARTS],
        default=DEFAULT_PARTS,
        help=f"default: {' '.join(DEFAULT_PARTS)}",
    )
    parser.add_argument("--large", action="store_const", dest="only", const=["large"], help="--only large")
    parser.add_argument("--jobs", type=int, default=large.JOBS, help="jobs of the large run")
    parser.add_argument("--records", type=int, default=merges.RECORDS, help="records of each merge")
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the sizes of the scaling curves")
    options = parser.parse_args()
    if len(options.only) > 1 and not set(options.only) <= set(DEFAULT_PARTS):
        parser.error(f"{' '.join(sorted(set(options.only) - set(DEFAULT_PARTS)))}: run such a part by itself")
    if not 0.01 <= options.scale <= 10:
        parser.error(f"--scale {options.scale} is not between 0.01 and 10")
    return options


def main() -> int:
    options = _options()
    bounds: dict[str, list[Bound]] = {}
    details: dict[str, object] = {}
    name, is_complete = "scaling" if options.only == ["scaling"] else "bench", False
    try:
        asyncio.run(_measure(options, bounds, details))
        is_complete = options.only in (DEFAULT_PARTS, ["scaling"]) and options.scale == 1
    finally:  # An interrupted benchmark keeps the results that it has.
        by_part = {part: list(map(asdict, checks)) for part, checks in bounds.items()}
        publishing.save(name, {**details, "bounds": by_part}, is_complete=is_complete)
    if is_complete:
        docs.regenerate()
    missed = [bound for checks in bounds.values() for bound in checks if not bound.holds]
    announce(f"{len(missed)} of {sum(map(len, bounds.values()))} bounds were missed")
    for bound in missed:
        print(bound.line())
    return 1 if missed else 0


if __name__ == "__main__":
    raise SystemExit(main())
