"""What endpoints get, when an attempt is made again, and when an endpoint is left alone or given up."""

from datetime import UTC, datetime, timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from runlane.events import LEAVES, Severity
from runlane.events.digests import get_severity, severities_from
from runlane.integrations.model import (
    BREAKER_THRESHOLD,
    DISABLE_AFTER,
    MAX_BREAKER_DELAY,
    MAX_REFUSALS,
    MAX_RETRY_AFTER,
    RETRY_DELAYS,
    DeliveryOutcome,
    IntegrationKind,
    RetryState,
    breaker_delay,
    clamp_retry_after,
    classify_status,
    find_filter_errors,
    is_deliverable,
    matches_filter,
    next_retry_delay,
    should_disable,
    supports_event,
)


def test_what_deliveries_cause_never_leaves() -> None:
    caused = ("integration.delivery.", "integration.endpoint.", "integration.sync.", "integration.ticket.")
    loops = [name for name in LEAVES if name.startswith((*caused, "notification.", "dead_letter."))]

    assert loops
    assert not [name for name in loops if is_deliverable(name)]


def test_only_outbound_events_with_a_severity_leave() -> None:
    leaving = {name for name in LEAVES if is_deliverable(name)}

    assert {"vulnerability.detected", "workflow.run.failed", "integration.connected"} <= leaving
    assert all(LEAVES[name].is_outbound and LEAVES[name].policy.severity != Severity.NONE for name in leaving)


def test_a_finding_says_itself_how_severe_it_is() -> None:
    assert get_severity("vulnerability.detected", {"severity": "critical"}) == "critical"
    assert get_severity("vulnerability.detected", {"severity": "nonsense"}) == "high"
    assert get_severity("workflow.run.failed", {"severity": "critical"}) == "medium"
    assert list(severities_from(Severity.MEDIUM)) == ["medium", "high", "critical"]


def test_filter_entries_that_mean_nothing_are_named() -> None:
    faults = find_filter_errors(
        IntegrationKind.WEBHOOK, ["asset.*", "vulnerability.detected", "asset", "notification.*"]
    )

    assert faults.keys() == {"events.2", "events.3"}
    assert find_filter_errors(IntegrationKind.GITHUB, ["asset.*"]).keys() == {"events.0"}
    assert matches_filter("asset.*", "asset.port.opened")
    assert not matches_filter("asset.*", "assets.port")
    assert not supports_event(IntegrationKind.JIRA, "asset.discovered")


@pytest.mark.parametrize(
    ("status", "answer"),
    [
        (200, DeliveryOutcome.ACCEPTED), (204, DeliveryOutcome.ACCEPTED), (301, DeliveryOutcome.TROUBLED), (304, DeliveryOutcome.TROUBLED),
        (400, DeliveryOutcome.REFUSED), (401, DeliveryOutcome.REFUSED), (404, DeliveryOutcome.REFUSED), (408, DeliveryOutcome.TROUBLED),
        (409, DeliveryOutcome.TROUBLED), (410, DeliveryOutcome.GONE), (425, DeliveryOutcome.TROUBLED), (429, DeliveryOutcome.TROUBLED),
        (500, DeliveryOutcome.TROUBLED), (503, DeliveryOutcome.TROUBLED), (100, DeliveryOutcome.TROUBLED),
    ],
)  # fmt: skip
def test_statuses_mean_what_the_rules_say(status: int, answer: DeliveryOutcome) -> None:
    assert classify_status(status) is answer


def test_eight_attempts_take_about_28_hours_and_then_it_has_failed() -> None:
    pauses = [
        next_retry_delay(RetryState(DeliveryOutcome.TROUBLED, attempt, 0), 0.5) for attempt in range(1, 9)
    ]

    assert pauses == [*RETRY_DELAYS, None]
    assert timedelta(hours=27) < sum(RETRY_DELAYS, timedelta()) < timedelta(hours=29)


def test_refusals_are_tried_three_times() -> None:
    tried = [
        next_retry_delay(RetryState(DeliveryOutcome.REFUSED, n, n), 0.5) is None
        for n in range(1, MAX_REFUSALS + 1)
    ]

    assert tried == [False, False, True]


def test_a_test_is_attempted_once() -> None:
    assert next_retry_delay(RetryState(DeliveryOutcome.TROUBLED, 1, 0, is_test=True), 0.5) is None


@given(st.integers(1, 12), st.integers(0, 3), st.floats(0, 1), st.none() | st.floats(-1e9, 1e12))
def test_a_pause_is_jittered_by_a_fifth_and_never_shorter_than_the_endpoint_asks(
    attempt: int, refusals: int, chance: float, retry_after_s: float | None
) -> None:
    pause = next_retry_delay(RetryState(DeliveryOutcome.TROUBLED, attempt, refusals, retry_after_s), chance)

    if pause is None:
        assert refusals == MAX_REFUSALS or attempt > len(RETRY_DELAYS)
        return
    asked = clamp_retry_after(retry_after_s)
    assert timedelta(0) <= asked <= MAX_RETRY_AFTER
    assert pause >= asked
    assert pause == asked or 0.79 <= pause / RETRY_DELAYS[attempt - 1] <= 1.21


def test_breaks_begin_after_five_failures_and_grow_to_ten_minutes() -> None:
    assert not any(breaker_delay(failures) for failures in range(BREAKER_THRESHOLD))
    assert [breaker_delay(BREAKER_THRESHOLD + n).total_seconds() for n in range(6)] == [
        30,
        60,
        120,
        240,
        480,
        600,
    ]
    assert breaker_delay(1_000_000) == MAX_BREAKER_DELAY


def test_a_burst_of_failures_gives_up_nothing() -> None:
    first = datetime(2026, 1, 1, tzinfo=UTC)

    assert not should_disable(first, first + timedelta(minutes=1))
    assert not should_disable(first, first + DISABLE_AFTER - timedelta(seconds=1))
    assert should_disable(first, first + DISABLE_AFTER)
