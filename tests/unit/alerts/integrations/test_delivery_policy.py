"""Delivery policy: event filters, retry delays and the circuit breaker."""

from datetime import UTC, datetime, timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from runlane.alerts.integrations.model import (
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
    list_receivable_types,
    next_retry_delay,
    should_disable,
    supports_event,
)
from runlane.bridge.events import LEAVES, Severity
from runlane.bridge.events.digests import get_severity, severities_from
from runlane.bridge.events.filters import list_types
from runlane.bridge.events.policy import is_deliverable
from runlane_sdk import EventFilter


def list_selected_types(kind: IntegrationKind, types: list[str]) -> list[str]:
    return list_types(EventFilter(types=tuple(types)), list_receivable_types(kind, types))


def test_events_caused_by_deliveries_are_not_deliverable() -> None:
    caused = ("integration.delivery.", "integration.endpoint.", "integration.sync.", "integration.ticket.")
    loops = [name for name in LEAVES if name.startswith((*caused, "notification.", "dead_letter."))]

    assert loops
    assert not [name for name in loops if is_deliverable(name)]


def test_empty_filter_selects_only_outbound_events_with_a_severity() -> None:
    deliverable = set(list_selected_types(IntegrationKind.WEBHOOK, []))

    assert {"vulnerability.detected", "workflow.run.failed", "integration.connected"} <= deliverable
    assert all(
        LEAVES[name].is_outbound and LEAVES[name].policy.severity != Severity.NONE for name in deliverable
    )


@pytest.mark.parametrize("kind", [IntegrationKind.WEBHOOK, IntegrationKind.SLACK])
@pytest.mark.parametrize("name", ["job.completed", "work_item.done", "asset.url.discovered"])
def test_routine_event_can_be_selected_by_name(kind: IntegrationKind, name: str) -> None:
    assert list_selected_types(kind, [name]) == [name]


def test_pattern_selects_routine_events_for_webhooks_but_not_for_chats() -> None:
    jobs = [name for name in LEAVES if name.startswith("job.")]

    assert list_selected_types(IntegrationKind.WEBHOOK, ["job.*"]) == jobs
    assert set(list_selected_types(IntegrationKind.SLACK, ["job.*"])) == {
        "job.failed",
        "job.cancelled",
        "job.reset_stuck",
    }


def test_finding_events_use_the_severity_of_the_finding() -> None:
    assert get_severity("vulnerability.detected", {"severity": "critical"}) == "critical"
    assert get_severity("vulnerability.detected", {"severity": "nonsense"}) == "high"
    assert get_severity("workflow.run.failed", {"severity": "critical"}) == "medium"
    assert list(severities_from(Severity.MEDIUM)) == ["medium", "high", "critical"]


def test_trackers_receive_only_finding_events() -> None:
    assert not list_selected_types(IntegrationKind.GITHUB, ["asset.*"])
    assert not supports_event(IntegrationKind.JIRA, "asset.discovered")


@pytest.mark.parametrize(
    ("statuses", "outcome"),
    [
        ((200, 204), DeliveryOutcome.ACCEPTED),
        ((100, 301, 304, 408, 409, 425, 429, 500, 503), DeliveryOutcome.TRANSIENT_FAILURE),
        ((400, 401, 404), DeliveryOutcome.REFUSED),
        ((410,), DeliveryOutcome.GONE),
    ],
)
def test_http_status_determines_the_outcome(statuses: tuple[int, ...], outcome: DeliveryOutcome) -> None:
    for status in statuses:
        assert classify_status(status) is outcome, status


def test_delivery_fails_after_eight_attempts_in_about_28_hours() -> None:
    delays = [
        next_retry_delay(RetryState(DeliveryOutcome.TRANSIENT_FAILURE, attempt, 0), 0.5)
        for attempt in range(1, 9)
    ]

    assert delays == [*RETRY_DELAYS, None]
    assert timedelta(hours=27) < sum(RETRY_DELAYS, timedelta()) < timedelta(hours=29)


def test_delivery_fails_after_three_refusals() -> None:
    is_final = [
        next_retry_delay(RetryState(DeliveryOutcome.REFUSED, n, n), 0.5) is None
        for n in range(1, MAX_REFUSALS + 1)
    ]

    assert is_final == [False, False, True]


def test_test_delivery_is_not_retried() -> None:
    assert next_retry_delay(RetryState(DeliveryOutcome.TRANSIENT_FAILURE, 1, 0, is_test=True), 0.5) is None


@given(st.integers(1, 12), st.integers(0, 3), st.floats(0, 1), st.none() | st.floats(-1e9, 1e12))
def test_retry_delay_has_bounded_jitter_and_honors_retry_after(
    attempt: int, refusals: int, jitter: float, retry_after_s: float | None
) -> None:
    delay = next_retry_delay(
        RetryState(DeliveryOutcome.TRANSIENT_FAILURE, attempt, refusals, retry_after_s), jitter
    )

    if delay is None:
        assert refusals == MAX_REFUSALS or attempt > len(RETRY_DELAYS)
        return
    retry_after = clamp_retry_after(retry_after_s)
    assert timedelta(0) <= retry_after <= MAX_RETRY_AFTER
    assert delay >= retry_after
    assert delay == retry_after or 0.79 <= delay / RETRY_DELAYS[attempt - 1] <= 1.21


def test_breaker_opens_after_five_failures_and_backs_off_to_ten_minutes() -> None:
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


def test_burst_of_failures_does_not_disable_an_integration() -> None:
    first = datetime(2026, 1, 1, tzinfo=UTC)

    assert not should_disable(first, first + timedelta(minutes=1))
    assert not should_disable(first, first + DISABLE_AFTER - timedelta(seconds=1))
    assert should_disable(first, first + DISABLE_AFTER)
