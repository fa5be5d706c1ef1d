"""`make bench`: how a temporary installation copes with large data. Exits non-zero on a missed bound."""

import argparse
import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import asdict, dataclass
from typing import Final

from temporalio.client import Client

from benchmarks import (
    docs,
    growth,
    idle,
    large,
    large_report,
    linked_runs,
    lists,
    merges,
    publishing,
    release_check,
    run_pages,
    scaling,
    slow_lane,
    task_step,
    unchanged,
    waiting_runs,
)
from benchmarks.cost import wait_until_drained
from benchmarks.installation import announce, open_installation
from benchmarks.report import Bound
from runlane.cli.platform import PROCESSES, Platform
from runlane.db.connection import Pool, open_pool

DEFAULT_PARTS: Final = ["growth", "idle", "lists"]


@dataclass(slots=True)
class Session:
    """What the parts share."""

    platform: Platform
    pool: Pool
    client: Client
    options: argparse.Namespace
    details: dict[str, object]
    """Measurements for the results file, besides the bounds."""


async def _idle(session: Session) -> list[Bound]:
    measured = await idle.measure()
    announce(measured.line())
    session.details["idle"] = asdict(measured)
    return []


async def _growth(session: Session) -> list[Bound]:
    table_growth = await growth.measure(session.platform.stack)
    announce(growth.table(table_growth))
    return growth.bounds(table_growth)


async def _lists(session: Session) -> list[Bound]:
    timings = await lists.measure(session.platform)
    for timing in timings:
        if timing.is_counting:
            announce(timing.bound().name)
    return [timing.bound() for timing in timings if not timing.is_counting]


async def _scaling(session: Session) -> list[Bound]:
    curves = await scaling.measure(session.platform, session.pool, session.client, session.options.scale)
    session.details |= curves.as_document()
    return []


async def _merges(session: Session) -> list[Bound]:
    platform = session.platform
    return await merges.measure(platform.stack, platform.settings.storage, session.options.records)


async def _slow_lane(session: Session) -> list[Bound]:
    return await slow_lane.measure(session.platform, session.pool)


async def _large(session: Session) -> list[Bound]:
    sizes = large.Sizes(session.options.jobs)
    measured = await large.measure(session.platform, session.pool, session.client, sizes)
    print(large_report.table(measured))
    return [*large_report.bounds(measured), *await _task_step(session)]


async def _task_step(session: Session) -> list[Bound]:
    return await task_step.measure(session.platform, session.pool, session.client)


async def _linked_runs(session: Session) -> list[Bound]:
    return await linked_runs.measure(session.platform, session.pool, session.client)


async def _unchanged(session: Session) -> list[Bound]:
    return await unchanged.measure(session.platform, session.pool)


async def _waiting_runs(session: Session) -> list[Bound]:
    return await waiting_runs.measure(session.platform, session.pool, session.options.runs)


async def _release_check(session: Session) -> list[Bound]:
    return await release_check.measure(session.platform, session.pool)


async def _run_pages(session: Session) -> list[Bound]:
    await asyncio.gather(*map(session.platform.stack.stop_process, PROCESSES))
    return await run_pages.measure(session.platform)


PARTS: Final[Mapping[str, Callable[[Session], Awaitable[list[Bound]]]]] = {
    "growth": _growth,
    "idle": _idle,
    "lists": _lists,
    "scaling": _scaling,
    "merges": _merges,
    "slow-lane": _slow_lane,
    "large": _large,
    "task-step": _task_step,
    "linked-runs": _linked_runs,
    "unchanged": _unchanged,
    "waiting-runs": _waiting_runs,
    "release-check": _release_check,
    "run-pages": _run_pages,
}


async def _measure(
    options: argparse.Namespace, bounds: dict[str, list[Bound]], details: dict[str, object]
) -> None:
    """Run the selected parts, and add their results to `bounds` and `details` as they arrive."""
    settings = task_step.SETTINGS if {"large", "task-step", "linked-runs"} & set(options.only) else {}
    if "release-check" in options.only:
        settings = release_check.SETTINGS
    async with (
        open_installation(settings) as platform,
        await open_pool(platform.settings.database_system_url, size=4, name="bench") as pool,
    ):
        client = await Client.connect(platform.settings.temporal_address)
        session = Session(platform, pool, client, options, details)
        await wait_until_drained(pool)
        if set(options.only) <= set(DEFAULT_PARTS):
            # These parts need only the servers, and any open transaction would distort growth's counts.
            await asyncio.gather(*map(platform.stack.stop_process, PROCESSES))
        for name in options.only:
            announce(f"Measuring: {name}")
            bounds[name] = await PARTS[name](session)
            for bound in bounds[name]:
                print(bound.line(), flush=True)
        announce("Stopping")


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="bench",
        description="Benchmark a temporary installation. A default run and `--only scaling` update the docs.",
    )
    parser.add_argument(
        "--only",
        nargs="+",
        choices=list(PARTS),
        default=DEFAULT_PARTS,
        help=f"default: {' '.join(DEFAULT_PARTS)}",
    )
    parser.add_argument("--large", action="store_const", dest="only", const=["large"], help="--only large")
    parser.add_argument("--jobs", type=int, default=large.JOBS, help="jobs of the large run")
    parser.add_argument("--records", type=int, default=merges.RECORDS, help="records of each merge")
    parser.add_argument("--runs", type=int, nargs="+", default=[waiting_runs.RUNS], help="waiting runs")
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
