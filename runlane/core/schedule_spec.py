"""Pure rules for schedules: scheduled times and the handling of overlapping runs.

Cron expressions are passed to Temporal field by field, so that it computes the same times.
Day of month and day of week cannot be combined, because cron implementations disagree on the meaning.

Daylight saving changes are handled as in RFC 5545 §3.3.5. If the clocks skip 02:30, a schedule for 02:30
fires at 03:30. If 02:30 occurs twice, the schedule fires only the first time. An hourly schedule fires in
every elapsed hour. Temporal does not follow these rules, so the `firings` module ignores Temporal's extra
triggers and adds the missing ones.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from enum import StrEnum
from typing import Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo

from runlane_sdk._engine.cron import Calendar, find_next_time, parse_cron, parse_time_zone

MIN_EVERY_S: Final = 60
MAX_EVERY_S: Final = 366 * 86_400
MAX_JITTER_S: Final = 3_600
MIN_CATCH_UP_S: Final = 60
MAX_CATCH_UP_S: Final = 7 * 86_400
DEFAULT_JITTER_S: Final = 60
"""The default maximum random delay, which spreads out schedules that fire at the same time, such as
midnight."""
DEFAULT_CATCH_UP_S: Final = 3_600

MISSED_GRACE_S: Final = 120
"""Time after the catch-up window and jitter until an unrecorded firing counts as missed."""


class Overlap(StrEnum):
    """The action to take when a schedule is due while its previous run is still unfinished."""

    SKIP = "skip"
    BUFFER_ONE = "buffer_one"
    CANCEL_OTHER = "cancel_other"
    ALLOW = "allow"


class FiringOutcome(StrEnum):
    """The result of a schedule becoming due, for example that a run was started or was skipped."""

    RAN = "ran"
    SKIPPED = "skipped"
    BUFFERED = "buffered"
    MISSED = "missed"


@dataclass(frozen=True, slots=True)
class ScheduleTiming:
    """The times at which a schedule is due, given by a cron `calendar` or by a fixed interval.

    An interval is `every_s` seconds long, and is counted from `phase_s` seconds after the Unix epoch.
    """

    calendar: Calendar | None
    every_s: int
    phase_s: int
    time_zone: str
    jitter_s: int
    overlap: Overlap
    catch_up_s: int
    ends_at: datetime | None

    def next_firing(self, after: datetime) -> datetime | None:
        """Return the first scheduled time later than `after`, or None if there is none."""
        if self.calendar is None:
            number = (int(after.timestamp()) - self.phase_s) // self.every_s + 1
            found: datetime | None = datetime.fromtimestamp(number * self.every_s + self.phase_s, UTC)
        else:
            found = find_next_time(self.calendar, ZoneInfo(self.time_zone), after)
        return None if found is None or (self.ends_at is not None and found > self.ends_at) else found

    def normalize(self, due_at: datetime) -> datetime:
        """Adjust the scheduled time `due_at`, so that a schedule fires only once when the clocks go back.

        For example, if 02:30 occurs twice in one night, the second 02:30 is replaced by the first.
        """
        local = due_at.astimezone(ZoneInfo(self.time_zone))
        if not local.fold or self.calendar is None or self.calendar.is_hourly:
            return due_at
        first = local.replace(fold=0).astimezone(UTC)
        return first if self.next_firing(first - timedelta(seconds=1)) == first else due_at

    def next_firings(self, after: datetime, count: int) -> list[datetime]:
        """Return up to `count` scheduled times later than `after`."""
        found: list[datetime] = []
        while len(found) < count and (following := self.next_firing(after)) is not None:
            found.append(after := following)
        return found


def parse_timing(spec: Mapping[str, Any], schedule_id: UUID) -> ScheduleTiming:
    """Build a schedule's timing from the validated JSON in the `schedules.spec` column.

    An interval is offset by an amount derived from `schedule_id`, so that schedules with the same interval do
    not all fire at once.
    """
    cron, every_s, ends_at = spec.get("cron"), spec.get("every_s") or 0, spec.get("ends_at")
    return ScheduleTiming(
        calendar=parse_cron(cron) if cron is not None else None,
        every_s=every_s,
        phase_s=schedule_id.int % every_s if every_s else 0,
        time_zone=spec["time_zone"],
        jitter_s=spec["jitter_s"],
        overlap=Overlap(spec["overlap"]),
        catch_up_s=spec["catch_up_s"],
        ends_at=datetime.fromisoformat(ends_at) if ends_at is not None else None,
    )


def validate_spec(spec: Mapping[str, object], now: datetime) -> dict[str, str]:
    """Validate a schedule's timing settings, and return an error message for each invalid field."""
    errors: dict[str, str] = {}
    cron, every_s = spec.get("cron"), spec.get("every_s")
    if (cron is None) is (every_s is None):
        errors["cron"] = "Set exactly one of `cron` and `every_s`."
    if cron is not None:
        try:
            parse_cron(str(cron))
        except ValueError as error:
            errors["cron"] = str(error)
    try:
        parse_time_zone(str(spec["time_zone"]))
    except ValueError as error:
        errors["time_zone"] = str(error)
    if not errors and parse_timing(spec, UUID(int=0)).next_firing(now) is None:
        errors["ends_at" if spec.get("ends_at") else "cron"] = (
            "The schedule would never fire. Check its dates."
        )
    return errors


@dataclass(frozen=True, slots=True)
class FiringDecision:
    """Whether a due schedule starts a run, waits or is skipped, with the reason if it does not start one."""

    outcome: FiringOutcome
    reason: str | None = None


def decide_firing(overlap: Overlap, *, is_paused: bool, open_runs: int, waiting: int) -> FiringDecision:
    """Decide whether a schedule that is due starts its scan now, skips it or delays it.

    `open_runs` is the number of the schedule's unfinished runs. `waiting` is the number of its scans that
    have already been delayed until those runs end.
    """
    if is_paused:
        return FiringDecision(FiringOutcome.SKIPPED, "the schedule is paused")
    if open_runs == 0 or overlap in {Overlap.ALLOW, Overlap.CANCEL_OTHER}:
        return FiringDecision(FiringOutcome.RAN)
    if overlap is Overlap.SKIP:
        return FiringDecision(FiringOutcome.SKIPPED, "a run of the schedule is open")
    if waiting:
        return FiringDecision(FiringOutcome.SKIPPED, "a run is open and another firing is already buffered")
    return FiringDecision(FiringOutcome.BUFFERED, "a run of the schedule is open")


def localize(scheduled_at: datetime | None, utc_offset: timedelta | None) -> datetime | None:
    """Return a run's stored time as its steps see it, which is in UTC if it has no offset."""
    return scheduled_at and scheduled_at.astimezone(timezone(utc_offset or timedelta(0)))
