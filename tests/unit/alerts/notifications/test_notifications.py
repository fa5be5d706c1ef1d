"""Notification routing, mutes and digest windowing."""

from datetime import UTC, datetime
from uuid import uuid4

import pytest

from runlane.alerts.notifications.model import (
    DEFAULT_RULE,
    REQUEST_TYPES,
    Audience,
    Mute,
    Preferences,
    RoutingRule,
    digest_key,
    is_own_dead_letter,
    may_notify,
    select_recipients,
    with_default_rule,
)
from runlane.bridge.events import EVENT_POLICY, BusEvent, Envelope, Severity
from runlane.bridge.events.digests import DIGEST_THRESHOLD, count_individual, get_severity
from runlane.bridge.events.filters import EventFacts
from runlane_sdk import EventFilter, Scope

RECIPIENTS = frozenset({"ann", "ben"})
SHOP, OTHER = Scope(tags=["shop"]), Scope(tags=["other"])


def make_facts(event_type: str, severity: Severity) -> EventFacts:
    return EventFacts(uuid4(), event_type, severity, scopes={SHOP})


def route(facts: EventFacts, *rules: RoutingRule, mutes: tuple[Mute, ...] = ()) -> set[str]:
    return set(select_recipients(facts, Audience(with_default_rule(rules), mutes, RECIPIENTS)))


def make_event(event_type: str, data: dict[str, object], **attributes: str) -> BusEvent:
    envelope = Envelope(uuid4(), event_type, uuid4(), "job/1", data, attributes)
    return BusEvent(envelope, 1, datetime.now(UTC))


@pytest.mark.parametrize(
    ("severity", "is_notified"),
    [(Severity.INFO, False), (Severity.LOW, False), (Severity.MEDIUM, True), (Severity.CRITICAL, True)],
)
def test_default_rule_notifies_everyone_from_medium_severity(severity: Severity, is_notified: bool) -> None:
    assert route(make_facts("job.failed", severity)) == (set(RECIPIENTS) if is_notified else set())


def test_rule_named_default_replaces_the_built_in_rule() -> None:
    quiet = RoutingRule(DEFAULT_RULE, EventFilter(min_severity="critical"), recipients=("ann",))

    assert route(make_facts("job.failed", Severity.HIGH), quiet) == set()
    assert route(make_facts("job.failed", Severity.CRITICAL), quiet) == {"ann"}
    assert (
        route(make_facts("job.failed", Severity.CRITICAL), RoutingRule(DEFAULT_RULE, enabled=False)) == set()
    )


def test_recipient_without_an_active_key_is_skipped() -> None:
    rules = (RoutingRule(DEFAULT_RULE, recipients=("ann", "gone")),)

    assert route(make_facts("job.failed", Severity.HIGH), *rules) == {"ann"}


@pytest.mark.parametrize(
    ("mute", "is_notified"),
    [
        (Mute(filter=EventFilter(types=("job.*",))), False),
        (Mute(filter=EventFilter(types=("job.cancelled",))), True),
        (Mute(filter=EventFilter(scope=SHOP)), False),
        (Mute(filter=EventFilter(scope=OTHER)), True),
        (Mute(DEFAULT_RULE), False),
        (Mute("other"), True),
        (Mute(DEFAULT_RULE, EventFilter(scope=SHOP)), False),
        (Mute(DEFAULT_RULE, EventFilter(scope=OTHER)), True),
        (Mute("other", EventFilter(scope=SHOP)), True),
    ],
)
def test_mute_applies_to_its_rule_and_filter(mute: Mute, is_notified: bool) -> None:
    facts = make_facts("job.failed", Severity.HIGH)

    assert route(facts, mutes=(mute,)) == (set(RECIPIENTS) if is_notified else set())


@pytest.mark.parametrize("name", sorted(REQUEST_TYPES))
def test_request_to_act_is_silenced_only_by_its_name(name: str) -> None:
    facts = make_facts(name, Severity.MEDIUM)
    broad = (f"{name.partition('.')[0]}.*",)
    mutes = (Mute(DEFAULT_RULE), Mute(filter=EventFilter(types=broad)), Mute(filter=EventFilter(scope=SHOP)))
    rule = RoutingRule(DEFAULT_RULE, EventFilter(), recipients=("ann",))

    assert route(facts, rule, mutes=mutes) == {"ann"}
    assert route(facts, rule, mutes=(Mute(filter=EventFilter(types=(name,))),)) == set()
    assert Preferences(Severity.CRITICAL, broad).accepts(facts)
    assert not Preferences(Severity.INFO, (name,)).accepts(facts)


def test_severity_comes_from_the_finding_or_else_the_policy() -> None:
    assert get_severity("vulnerability.detected", {"severity": "low"}) is Severity.LOW
    assert get_severity("vulnerability.detected", {"severity": "odd"}) is Severity.HIGH
    assert get_severity("workflow.run.failed", {"severity": "critical"}) is Severity.MEDIUM


def test_notification_events_and_events_without_severity_never_notify() -> None:
    assert may_notify("job.failed")
    assert not [name for name in EVENT_POLICY if name.startswith("notification.") and may_notify(name)]
    assert not may_notify("job.created")
    assert not may_notify("no.such")


def test_dead_letter_of_the_notifications_lane_is_recognized() -> None:
    assert is_own_dead_letter(make_event("dead_letter.created", {"lane": "notifications"}))
    assert not is_own_dead_letter(make_event("dead_letter.created", {"lane": "audit"}))


def test_digest_key_depends_on_type_run_and_cause() -> None:
    run = str(uuid4())

    assert digest_key(make_event("job.failed", {"run_id": run})) == digest_key(
        make_event("job.failed", {"run_id": run})
    )
    keys = {
        digest_key(make_event("job.failed", {"run_id": run})),
        digest_key(make_event("job.failed", {"run_id": str(uuid4())})),
        digest_key(make_event("job.cancelled", {"run_id": run})),
        digest_key(make_event("job.cancelled", {"run_id": run}, cause="run")),
    }
    assert len(keys) == 4


def test_first_twenty_events_are_individual_unless_bulk_or_a_digest_is_open() -> None:
    assert count_individual(50, 0, is_digest_open=False, is_bulk=False) == DIGEST_THRESHOLD
    assert count_individual(50, 15, is_digest_open=False, is_bulk=False) == DIGEST_THRESHOLD - 15
    assert count_individual(50, DIGEST_THRESHOLD, is_digest_open=False, is_bulk=False) == 0
    assert count_individual(1, 0, is_digest_open=True, is_bulk=False) == 0
    assert count_individual(1, 0, is_digest_open=False, is_bulk=True) == 0
