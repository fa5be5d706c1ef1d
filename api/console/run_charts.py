"""The chart of runs over time, and the bars of a run's timeline. Positions are percentages."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, time, timedelta
from typing import Final

from api.console.components import Block, round_axis
from api.console.formatting import precise_duration, with_query
from api.console.time_zones import to_local, to_parameter
from runlane.registry.inspection.run_counts import Interval
from runlane.registry.inspection.timeline import Phase, Span
from runlane.registry.lifecycle.states import RunStatus

OUTCOMES: Final = {
    "failed": (RunStatus.FAILED,),
    "cancelled": (RunStatus.CANCELLED,),
    "completed": (RunStatus.COMPLETED,),
    "open": (RunStatus.ACCEPTED, RunStatus.RUNNING),
}
"""From the bottom of a bar to its top. Failures share a baseline, so they are easy to compare."""
PHASE_LABELS: Final = {
    Phase.QUEUED: "Queued",
    Phase.RUNNING: "Running",
    Phase.BACK_OFF: "Back-off",
    Phase.WAITING: "Waiting",
    Phase.UNKNOWN: "No details",
}

_MIN_HEIGHT: Final = 3.0
"""Keeps one failure among thousands of runs visible."""
_MIN_WIDTH: Final = 0.5


@dataclass(frozen=True)
class Bar:
    label: str
    path: str
    parts: Sequence[tuple[str, float, float]]
    """The outcome, the top and the height of each."""


@dataclass(frozen=True)
class RunChart(Block):
    """A bar for each interval, stacked by outcome. It opens the list of its runs, with the `filters`."""

    intervals: Sequence[Interval]
    filters: Mapping[str, object]
    title: str = "Runs over time"

    @property
    def top(self) -> int:
        return round_axis(max(sum(each.counts.values()) for each in self.intervals))

    @property
    def totals(self) -> Counter[str]:
        return sum(map(_count_outcomes, self.intervals), Counter())

    @property
    def first_failure(self) -> Bar | None:
        """The first interval with a failed run. Its label is only its time."""
        interval = next((each for each in self.intervals if each.counts.get(RunStatus.FAILED)), None)
        if interval is None:
            return None
        return Bar(_format_interval(interval), self._link(interval, status="failed", sort="created_at"), ())

    @property
    def ticks(self) -> list[str]:
        """The labels of the start, the middle and the end of the time axis."""
        start, end = self.intervals[0].since, self.intervals[-1].until
        pattern = "%b %d" if end - start > timedelta(days=8) else "%b %d, %H:%M"
        if end - start > timedelta(days=300):
            pattern = "%b %d, %Y"
        return [f"{to_local(each):{pattern}}" for each in (start, start + (end - start) / 2, end)]

    @property
    def bars(self) -> list[Bar]:
        top = self.top
        return [self._build_bar(each, top) for each in self.intervals]

    def _link(self, interval: Interval, **changes: str) -> str:
        times = {"since": to_parameter(interval.since), "until": to_parameter(interval.until)}
        return with_query("/runs", **{**self.filters, **times, **changes})

    def _build_bar(self, interval: Interval, top: int) -> Bar:
        counts, parts, y = _count_outcomes(interval), [], 100.0
        for outcome, count in counts.items():
            height = max(100 * count / top, _MIN_HEIGHT)
            y -= height
            parts.append((outcome, round(y, 1), round(height, 1)))
        numbers = ", ".join(f"{count:,} {outcome}" for outcome, count in counts.items())
        return Bar(f"{_format_interval(interval)}: {numbers}", self._link(interval), parts)


def _count_outcomes(interval: Interval) -> Counter[str]:
    counts = {name: sum(interval.counts.get(each, 0) for each in group) for name, group in OUTCOMES.items()}
    return +Counter(counts)


def _format_interval(interval: Interval) -> str:
    since, until = to_local(interval.since), to_local(interval.until)
    if since.time() == time.min and until - since == timedelta(days=1):
        return f"{since:%b %d}"
    end = f"{until:%H:%M}" if since.date() == until.date() else f"{until:%b %d, %H:%M}"
    return f"{since:%b %d, %H:%M} to {end}"


@dataclass(frozen=True)
class TimeBar:
    """A table cell that places a step's spans within its run's time, from `start` to `end`."""

    spans: Sequence[Span]
    start: datetime
    end: datetime

    @property
    def seconds(self) -> dict[Phase, float]:
        """The time in each phase that occurs."""
        totals = dict.fromkeys(PHASE_LABELS, 0.0)
        for span in self.spans:
            totals[span.phase] += (span.end - span.start).total_seconds()
        return {phase: total for phase, total in totals.items() if total}

    @property
    def totals(self) -> list[tuple[Phase, str]]:
        return [(phase, describe_phase(phase, total)) for phase, total in self.seconds.items()]

    @property
    def parts(self) -> Iterator[tuple[Phase, float, float]]:
        """Yield the phase, the left edge and the width of each shape. Later ones are drawn on top."""
        total = max(self.end - self.start, timedelta(milliseconds=1))
        for phase in reversed(Phase):
            for span in _merge(
                [each for each in self.spans if each.phase is phase], total * _MIN_WIDTH / 100
            ):
                width = min(max(100 * (span.end - span.start) / total, _MIN_WIDTH), 100)
                left = min(max(100 * (span.start - self.start) / total, 0), 100 - width)
                yield phase, round(left, 2), round(width, 2)


def describe_phase(phase: Phase, seconds: float) -> str:
    return f"{PHASE_LABELS[phase]} {precise_duration(seconds)}"


def _merge(spans: Sequence[Span], gap: timedelta) -> list[Span]:
    """Join spans whose gap is too narrow to see. A fan-out can have thousands."""
    merged: list[Span] = []
    for span in spans:
        if merged and span.start - merged[-1].end < gap:
            merged[-1] = replace(merged[-1], end=span.end)
        else:
            merged.append(span)
    return merged
