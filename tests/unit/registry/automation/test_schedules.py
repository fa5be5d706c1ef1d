"""Cron parsing, firing times and overlap policies."""

from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from uuid import UUID, uuid4

import pytest

from runlane.core.schedule_spec import (
    FiringOutcome,
    Overlap,
    ScheduleTiming,
    decide_firing,
    parse_timing,
    validate_spec,
)
from runlane_sdk._engine.cron import parse_cron

NOW = datetime(2026, 11, 30, 12, 0, tzinfo=UTC)


def spec(**changes: object) -> Mapping[str, object]:
    plain = {
        "cron": None, "every_s": None, "time_zone": "UTC", "jitter_s": 60, "overlap": "skip",
        "catch_up_s": 3600, "ends_at": None,
    }  # fmt: skip
    return plain | changes


NIL_ID = UUID(int=0)


def timing(schedule_id: UUID = NIL_ID, **changes: object) -> ScheduleTiming:
    return parse_timing(spec(**changes), schedule_id)


def local(text: str) -> datetime:
    return datetime.fromisoformat(text)


@pytest.mark.parametrize(
    ("cron", "first", "second"),
    [
        ("*/20 * * * *", "2026-11-30T12:20Z", "2026-11-30T12:40Z"),
        ("30 2 * * mon-fri", "2026-12-01T02:30Z", "2026-12-02T02:30Z"),
        ("0 0 * * 7", "2026-12-06T00:00Z", "2026-12-13T00:00Z"),
        ("15 6 1,15 */6 *", "2027-01-01T06:15Z", "2027-01-15T06:15Z"),
        ("0 12 29 feb *", "2028-02-29T12:00Z", "2032-02-29T12:00Z"),
        ("@monthly", "2026-12-01T00:00Z", "2027-01-01T00:00Z"),
    ],
)
def test_cron_expression_fires_when_all_fields_match(cron: str, first: str, second: str) -> None:
    assert timing(cron=cron).next_firings(NOW, 2) == [local(first), local(second)]


@pytest.mark.parametrize(
    ("cron", "zone", "expected"),
    [
        ("30 2 * * *", "Europe/Berlin", "03-30T02:30+01 03-31T03:30+02 04-01T02:30+02"),
        ("30 2 * * *", "Europe/Berlin", "10-26T02:30+02 10-27T02:30+02 10-28T02:30+01"),
        ("30 1 * * *", "America/New_York", "11-02T01:30-04 11-03T01:30-04 11-04T01:30-05"),
        ("0,30 2 * * *", "Europe/Berlin", "03-30T02:30+01 03-31T03:00+02 03-31T03:30+02"),
        ("30 2,3 * * *", "Europe/Berlin", "03-30T03:30+01 03-31T03:30+02 04-01T02:30+02"),
        ("@daily", "America/Havana", "03-09T00:00-05 03-10T01:00-04 03-11T00:00-04"),
        ("0,30 23 * * *", "America/Nuuk", "03-29T23:30-02 03-31T00:00-01 03-31T00:30-01"),
        ("15 2 * * *", "Australia/Lord_Howe", "10-05T02:15+10:30 10-06T02:45+11 10-07T02:15+11"),
        ("30 * * * *", "Europe/Berlin", "10-27T01:30+02 10-27T02:30+02 10-27T02:30+01 10-27T03:30+01"),
        ("30 * * * *", "Europe/Berlin", "03-31T01:30+01 03-31T03:30+02 03-31T04:30+02"),
    ],
)
def test_clock_change_neither_skips_nor_doubles_a_firing(cron: str, zone: str, expected: str) -> None:
    schedule = timing(cron=cron, time_zone=zone)
    times = [local(f"2024-{text}") for text in expected.split()]  # Future clock changes can still be moved.

    assert schedule.next_firings(times[0] - timedelta(seconds=1), len(times)) == times
    assert [schedule.normalize(each) for each in times] == times


def test_equal_intervals_are_staggered_by_schedule_id() -> None:
    first = {timing(uuid4(), every_s=86_400).next_firing(NOW) for _ in range(20)}

    assert len(first) > 10


def test_interval_repeats_until_the_end_time() -> None:
    hourly = timing(every_s=3600, ends_at="2026-11-30T14:30:00Z")

    assert hourly.next_firings(NOW, 5) == [local("2026-11-30T13:00Z"), local("2026-11-30T14:00Z")]


@pytest.mark.parametrize(
    "cron",
    ["", "* * * *", "60 * * * *", "* 24 * * *", "* * 0 * *", "* * * 13 *", "* * * * 8", "5-1 * * * *",
     "*/0 * * * *", "0 0 1 * 1", "x * * * *", "* * * * * *", "0 0 30 2 *x"],
)  # fmt: skip
def test_invalid_cron_expression_is_rejected(cron: str) -> None:
    with pytest.raises(ValueError, match=r"."):
        parse_cron(cron)


@pytest.mark.parametrize(
    ("changes", "errors"),
    [
        ({}, {"cron"}),
        ({"cron": "@daily", "every_s": 60}, {"cron"}),
        ({"cron": "61 * * * *", "time_zone": "Mars/Olympus"}, {"cron", "time_zone"}),
        ({"cron": "0 0 30 2 *"}, {"cron"}),
        ({"cron": "@daily", "ends_at": "2026-11-30T13:00:00Z"}, {"ends_at"}),
        ({"cron": "@daily", "time_zone": "../etc/passwd"}, {"time_zone"}),
        ({"every_s": 60, "time_zone": "Europe"}, {"time_zone"}),
        ({"every_s": 60}, set()),
    ],
)
def test_validation_reports_every_invalid_field(changes: Mapping[str, object], errors: set[str]) -> None:
    assert validate_spec(spec(**changes), NOW).keys() == errors


@pytest.mark.parametrize(
    ("overlap", "waiting", "outcome"),
    [
        (Overlap.SKIP, 0, FiringOutcome.SKIPPED),
        (Overlap.BUFFER_ONE, 0, FiringOutcome.BUFFERED),
        (Overlap.BUFFER_ONE, 1, FiringOutcome.SKIPPED),
        (Overlap.CANCEL_OTHER, 0, FiringOutcome.RAN),
        (Overlap.ALLOW, 0, FiringOutcome.RAN),
    ],
)
def test_overlap_policy_decides_the_outcome_while_a_run_is_open(
    overlap: Overlap, waiting: int, outcome: FiringOutcome
) -> None:
    decision = decide_firing(overlap, is_paused=False, open_runs=1, waiting=waiting)

    assert decision.outcome is outcome
    assert (decision.reason is None) is (outcome is FiringOutcome.RAN)
    assert decide_firing(overlap, is_paused=False, open_runs=0, waiting=0).outcome is FiringOutcome.RAN
    assert decide_firing(overlap, is_paused=True, open_runs=0, waiting=0).outcome is FiringOutcome.SKIPPED
