"""Bounds and the results table for `--large`."""

from collections.abc import Sequence
from typing import Final

from benchmarks.histories import History
from benchmarks.large import EDGE, LargeResults
from benchmarks.report import Bound

MAX_EVENTS: Final = 4_096
MAX_PARENT_EVENTS: Final = 2_000
MAX_CORE_MIB: Final = 600.0

MAX_FIRST_CLAIM_S: Final = 5.0
"""The first claim must not wait for full admission, which took 12 s for 100,000 jobs."""
MAX_CANCEL_S: Final = 2.0
"""A cancel responds after one chunk. Cancelling all 48,000 jobs first took 6 s."""

MAX_SLOWDOWN: Final = 1.3
"""The limit for a job's CPU and buffer cost at the end of a run, relative to the start."""


def bounds(large: LargeResults) -> list[Bound]:
    run, cancelled = large.run, large.cancelled
    longest = max(history.events for history in [*run.histories, *cancelled.histories])
    violations = len(run.violations) + len(cancelled.violations)
    missing = abs(cancelled.jobs - cancelled.events)
    return [
        Bound("events of the longest history", longest, MAX_EVENTS, False, ""),
        Bound("events of the run's own workflow", run.histories[0].events, MAX_PARENT_EVENTS, False, ""),
        Bound("peak memory of the core worker", run.peaks["core"], MAX_CORE_MIB, False, "MiB"),
        Bound("first claim after the start", run.first_claim_s, MAX_FIRST_CLAIM_S, False, "s"),
        Bound("cancel response time", cancelled.response_s, MAX_CANCEL_S, False, "s"),
        Bound("held job outlasts all others", float(run.held == "in_progress"), 1, True, ""),
        Bound("maximum attempts per job", run.attempts, 1, False, ""),
        Bound("CPU per job, last fifth ÷ first", run.cpu_last / run.cpu_first, MAX_SLOWDOWN, False, "×"),
        Bound("buffers per claim, end ÷ start", run.claim_last / run.claim_first, MAX_SLOWDOWN, False, "×"),
        Bound("cancelled jobs without exactly one event", missing, 0, False, ""),
        Bound("invariant violations at rest", violations, 0, False, ""),
        *large.bus.bounds(),
    ]


def table(large: LargeResults) -> str:
    run, cancelled = large.run, large.cancelled
    fifth = run.jobs / EDGE
    lines = [
        f"{run.jobs:,} jobs, one of them held: the others in {run.seconds:.0f} s, the first claim after "
        f"{run.first_claim_s:.1f} s; the last event on the bus {run.drain_s:.1f} s later",
        f"  first fifth {fifth / run.first_s:.0f} jobs/s, last {fifth / run.last_s:.0f}; CPU s per 1,000 "
        f"jobs {run.cpu_first:.2f}, {run.cpu_last:.2f}; buffers of a claim of 100 {run.claim_first:,}, "
        f"{run.claim_last:,}",
        f"  peak MiB: {', '.join(f'{name} {value:.0f}' for name, value in run.peaks.items())}",
        *_histories(run.histories),
        f"cancel halfway: {cancelled.jobs:,} jobs, response in {cancelled.response_s:.1f} s, at rest after "
        f"{cancelled.rest_s:.1f} s",
        *_histories(cancelled.histories),
        *large.bus.lines(),
        *run.violations,
        *cancelled.violations,
    ]
    return "\n".join([*lines, ""])


def _histories(histories: Sequence[History]) -> list[str]:
    return [
        f"  {history.events:>6} events {history.size_bytes:>9,} bytes  {history.workflow_id}"
        for history in histories
    ]
