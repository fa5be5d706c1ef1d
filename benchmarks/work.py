"""Work queue throughput, start latency and the effect of a large archive.

Rounds alternate between an empty platform and one with a million archived items, so that noise affects both.
"""

import asyncio
import os
import statistics
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import astuple, dataclass
from operator import truediv
from typing import Final
from urllib.parse import urlsplit

from benchmarks import work_kinds
from benchmarks.installation import bulk_loading
from benchmarks.latency import percentiles
from benchmarks.report import Bound
from benchmarks.turns import WaitForTurn
from benchmarks.work_loads import PACE_PER_S, LoadGenerator, Round, fill_archive, open_session
from runlane.cli.platform import Platform, PlatformOptions, open_platform
from runlane.db.connection import open_pool
from runlane.embedded.supervisor import Stack
from tests.support.paths import ROOT

ARCHIVED: Final = 1_000_000
ROUNDS: Final = 5
BARE_ROUNDS: Final = 3
WARM_UP_ITEMS: Final = 2_000
WARM_UP_PACED_ITEMS: Final = 200
PROCESSES: Final = ("api", "lanes", "work")


@dataclass(frozen=True, slots=True)
class WorkResults:
    """Rates per second and latencies in milliseconds."""

    fresh: Round
    """The median rates without an archive."""
    archive_ratios: Round
    """The median ratios of a round with the archive to the preceding round without it."""
    bare: float
    """Items per second of a plain SQL loop."""
    wait_p50: float
    wait_p99: float
    first_wait_p99: float
    """From the warm-up pass, in which the API first handles concurrent requests."""
    search_ms: float
    counts_ms: float

    def line(self) -> str:
        """Format the results that have no bound."""
        return (
            f"work: under load with {ARCHIVED:,} items, a list by source takes {self.search_ms:.0f} ms, "
            f"exact counts {self.counts_ms:.0f} ms; "
            f"enqueue → start p99 while warming up {self.first_wait_p99:.0f} ms"
        )

    def bounds(self) -> list[Bound]:
        fresh, ratios = self.fresh, self.archive_ratios
        return [
            Bound("work: enqueued in bulk over HTTP", fresh.enqueued, 5_000, True, "/s"),
            Bound("work: no-op items processed", fresh.processed, 500, True, "/s"),
            Bound(
                f"work: worker ÷ bare SQL loop of {self.bare:.0f}/s",
                fresh.processed / self.bare,
                0.4,
                True,
                "×",
            ),
            Bound(f"work: enqueued with {ARCHIVED:,} archived", ratios.enqueued, 0.8, True, "×"),
            Bound(f"work: processed with {ARCHIVED:,} archived", ratios.processed, 0.8, True, "×"),
            Bound(f"work: enqueue → start p50 at {PACE_PER_S}/s", self.wait_p50, 100, False, "ms"),
            Bound(f"work: enqueue → start p99 at {PACE_PER_S}/s", self.wait_p99, 300, False, "ms"),
        ]


async def measure(main: Stack, wait_for_turn: WaitForTurn) -> WorkResults:
    """Measure on two more installations, whose processes are forked by the fork server of `main`."""
    async with _open_both(main) as ((fresh, grown), close_fresh):
        await wait_for_turn()
        pairs = [(await fresh.round(), await grown.round()) for _ in range(ROUNDS)]
        bare = statistics.median([await fresh.bare_per_s() for _ in range(BARE_ROUNDS)])
        await close_fresh()  # Even when idle, it takes a tenth of a core.
        _, first_p99 = percentiles(await grown.waits_ms(WARM_UP_PACED_ITEMS))
        waits = await grown.waits_ms()
        reads = await grown.reads_ms("/v1/work-items?source=doc/17", "/v1/work-items/counts")
    rates = _medians([without for without, _ in pairs])
    ratios = _medians([Round(*map(truediv, astuple(large), astuple(empty))) for empty, large in pairs])
    return WorkResults(rates, ratios, bare, *percentiles(waits), first_p99, *reads)


@asynccontextmanager
async def _open_both(main: Stack) -> AsyncIterator[tuple[list[LoadGenerator], Callable[[], Awaitable[None]]]]:
    """Open the platforms without and with an archive concurrently.

    Also yields a function that closes the first one early.
    """
    stacks = {archived: AsyncExitStack() for archived in (0, ARCHIVED)}
    try:
        async with asyncio.TaskGroup() as group:
            opening = [
                group.create_task(stack.enter_async_context(_open(main, archived)))
                for archived, stack in stacks.items()
            ]
        yield [task.result() for task in opening], stacks[0].aclose
    finally:
        await asyncio.gather(*(stack.aclose() for stack in stacks.values()))


@asynccontextmanager
async def _open(main: Stack, archived: int) -> AsyncIterator[LoadGenerator]:
    """Open a platform, warm it up, fill its archive and vacuum it."""
    env = {**os.environ, "RUNLANE_WORK_APPS": work_kinds.__name__, "RUNLANE_WORK_APP_DIR": str(ROOT)}
    folder = main.folder.with_name(f"work-{archived}")
    options = PlatformOptions(folder, processes=PROCESSES, guarded=True, fork_server=main.fork_server)
    async with (
        open_platform(options, env) as platform,
        await open_pool(platform.settings.database_system_url, size=1, name="bench") as pool,
        await open_pool(_admin_url(platform), size=2, name="bench") as admin,
        open_session(platform) as http,
    ):
        loads = LoadGenerator(http, pool, platform.workspace_id)
        await loads.round(WARM_UP_ITEMS)
        async with bulk_loading(platform.stack):
            await fill_archive(admin, platform.workspace_id, archived)
        yield loads


def _admin_url(platform: Platform) -> str:
    """Return the superuser's URL for the platform's database."""
    own = urlsplit(platform.settings.database_url)
    return urlsplit(platform.stack.database_admin or own.geturl())._replace(path=own.path).geturl()


def _medians(rounds: Sequence[Round]) -> Round:
    return Round(*map(statistics.median, zip(*map(astuple, rounds), strict=True)))
