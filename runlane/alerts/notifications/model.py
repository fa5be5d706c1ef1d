"""Routing of events to notification recipients. This module does no I/O.

Rules select recipients, and mutes suppress notifications for a while. Unless a workspace defines a rule named
`default`, all recipients are notified of events of medium severity or higher. Personal events go to the
member whom they name instead.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Final, Literal
from uuid import UUID

from runlane.bridge.events import EVENT_CATALOG, EVENT_POLICY, BusEvent, Lane, Severity, is_subscribed
from runlane.bridge.events.digests import (
    DIGEST_THRESHOLD,
    get_severity,
    is_always_individual,
    severities_from,
)
from runlane.bridge.events.filters import EventFacts, matches, matches_types
from runlane.core import names
from runlane_sdk.event_filter import EventFilter

DEFAULT_RULE: Final = "default"
DEFAULT_MIN_SEVERITY: Final = "medium"

PERSONAL_TYPES: Final = frozenset(
    leaf.name
    for leaf in (
        EVENT_CATALOG.vulnerability.assigned,
        EVENT_CATALOG.vulnerability.mentioned,
        EVENT_CATALOG.vulnerability.updated,
        EVENT_CATALOG.vulnerability.due_soon,
        EVENT_CATALOG.vulnerability.overdue,
        EVENT_CATALOG.project.summarized,
    )
)
"""The events for the member in their `member_id`. Others get them only by a rule that names the type."""

REQUEST_TYPES: Final = frozenset(
    leaf.name
    for leaf in (
        EVENT_CATALOG.workflow.approval.requested,
        EVENT_CATALOG.workflow.run.held,
        EVENT_CATALOG.scan.unanswered,
    )
)
"""The events that ask a person to act. Only a mute or a preference that names the type silences them."""

TEAM_TYPES: Final = ("asset.*", "vulnerability.*", "project.summarized")
"""The events that a member who is limited to projects gets, if they are about these projects."""

type Topic = Literal["workflows", "scans"]

TOPIC_PREFIXES: Final[Mapping[Topic, tuple[str, ...]]] = {
    "workflows": ("work_item.", "application."),
    "scans": ("asset.", "vulnerability.", "target.", "project.", "network.", "scan.unanswered"),
}
"""The starts of the event types that belong to only one topic. An event of a run has its run's topic."""

TOPIC_SUBJECTS: Final[Mapping[Topic, tuple[str, ...]]] = {
    "workflows": ("work_item/", "release/"),
    "scans": ("source/", "worker/"),
}
"""The same for the starts of subjects, which decide for a type like `health.failed` that has both topics."""

DIGEST_IDLE: Final = timedelta(minutes=1)
"""A digest closes when it has received no event for this long."""

BULK_DIGEST_IDLE: Final = timedelta(minutes=10)
"""The idle time for bulk actions, which is longer because a large cancellation runs in chunks."""

MAX_DIGEST_AGE: Final = timedelta(hours=1)
MAX_DIGEST_IDS: Final = 10


@dataclass(frozen=True, slots=True)
class RoutingRule:
    """A notification rule. Empty `recipients` select everyone, or for an approval all who may give it."""

    name: str
    filter: EventFilter = field(default_factory=lambda: EventFilter(min_severity=DEFAULT_MIN_SEVERITY))
    recipients: tuple[str, ...] = ()
    enabled: bool = True


@dataclass(frozen=True, slots=True)
class Mute:
    """Suppresses the notifications for the events that match `filter`: those of one `rule`, or else all."""

    rule: str | None = None
    filter: EventFilter = field(default_factory=EventFilter)

    def silences(self, facts: EventFacts) -> bool:
        is_named = facts.type not in REQUEST_TYPES or facts.type in self.filter.types
        return is_named and matches(self.filter, facts)

    @property
    def label(self) -> str:
        return "; ".join(str(each) for each in (self.rule, self.filter) if each)


@dataclass(frozen=True, slots=True)
class Preferences:
    """A member's personal notification settings: a minimum severity and event types to mute."""

    min_severity: Severity
    muted_types: tuple[str, ...]

    def accepts(self, facts: EventFacts) -> bool:
        if facts.type in REQUEST_TYPES:
            return facts.type not in self.muted_types
        is_muted = self.muted_types and matches_types(self.muted_types, facts.patterns)
        return not is_muted and facts.severity in severities_from(self.min_severity)


@dataclass(frozen=True, slots=True)
class Audience:
    """The rules, active mutes and possible recipients of one workspace's notifications."""

    rules: tuple[RoutingRule, ...]
    mutes: tuple[Mute, ...]
    eligible: frozenset[str]
    preferences: Mapping[str, Preferences] = field(default_factory=dict)
    approvers: frozenset[str] = frozenset()
    limits: Mapping[str, EventFilter] = field(default_factory=dict)
    """The events that each recipient who is limited to projects may get."""
    invited: frozenset[str] = frozenset()
    """The members who have not signed in yet. They get only the personal events that are for them."""
    operators: frozenset[str] = frozenset()
    """The members who administer the installation. Nobody else is told about its health."""

    @property
    def filters(self) -> list[EventFilter]:
        rules = (rule.filter for rule in self.rules if rule.enabled)
        return [*rules, *(mute.filter for mute in self.mutes), *self.limits.values()]


def with_default_rule(rules: Sequence[RoutingRule]) -> tuple[RoutingRule, ...]:
    """Return `rules` with the built-in notification rule added at the front.

    A rule named `default` replaces the built-in rule, so `rules` is returned unchanged if it has one.
    """
    is_replaced = any(rule.name == DEFAULT_RULE for rule in rules)
    return tuple(rules) if is_replaced else (RoutingRule(DEFAULT_RULE), *rules)


def may_notify(event_type: str) -> bool:
    """Return whether events of this type can produce notifications."""
    return get_severity(event_type, {}) is not Severity.NONE and is_subscribed(Lane.NOTIFICATIONS, event_type)


NOTIFYING_TYPES: Final = tuple(filter(may_notify, EVENT_POLICY))


def is_own_dead_letter(event: BusEvent) -> bool:
    """Return whether this event reports a failure to create notifications.

    Users are not notified of such an event, because that could fail too and cause an endless loop.
    """
    envelope = event.envelope
    return envelope.type.startswith("dead_letter.") and envelope.data.get("lane") == Lane.NOTIFICATIONS


def get_personal_inbox(facts: EventFacts) -> str | None:
    """Return the inbox of the member whom a personal event is for, if any."""
    member_id = facts.type in PERSONAL_TYPES and facts.data.get("member_id")
    return names.member_subject(str(member_id)) if member_id else None


def select_recipients(facts: EventFacts, audience: Audience) -> frozenset[str]:
    """Return who is to be notified of an event, according to the rules, mutes and personal preferences."""
    muted_rules = {mute.rule for mute in audience.mutes if mute.silences(facts)}
    if None in muted_rules:
        return frozenset()
    is_approval = facts.type == EVENT_CATALOG.workflow.approval.requested.name
    is_personal = facts.type in PERSONAL_TYPES
    recipients = {inbox} if (inbox := get_personal_inbox(facts)) else set()
    for rule in audience.rules:
        if is_personal and facts.type not in rule.filter.types:
            continue
        if rule.enabled and rule.name not in muted_rules and matches(rule.filter, facts):
            recipients |= set(rule.recipients) or (audience.approvers if is_approval else audience.eligible)
    if is_personal and facts.actor_id:
        recipients.discard(names.member_subject(facts.actor_id))
    if facts.type == EVENT_CATALOG.health.failed.name and not facts.data.get("problem"):
        recipients &= audience.operators
    selected = audience.eligible & recipients - (audience.invited - {inbox})
    personal = selected.intersection(audience.preferences)
    return selected - {inbox for inbox in personal if not audience.preferences[inbox].accepts(facts)}


def digest_key(event: BusEvent) -> str:
    """Return the key that groups similar events, so that they can share one digest.

    Events get the same key if they have the same type, run and cause, such as the cancellation of a run.
    An event that is never part of a digest gets "".
    """
    if is_always_individual(event.envelope.type, event.envelope.data):
        return ""
    return f"{event.envelope.type}/{event.envelope.data.get('run_id') or ''}/{get_cause(event) or ''}"


def get_cause(event: BusEvent) -> str | None:
    """Return the bulk action that caused an event, or None if no bulk action did.

    An example is the cancellation of a run, which causes an event for each of its jobs.
    """
    return event.envelope.attributes.get("cause")


def count_within_row_limit(events: Sequence[BusEvent], sizes: Mapping[UUID, int], max_rows: int) -> int:
    """Return the number of events, from the start of `events`, that fit in one batch.

    A batch may create at most `max_rows` notifications, but always includes the first event. `sizes` maps
    each workspace to its number of recipients.
    """
    # An event that is added to an existing digest creates no rows.
    if len(events) * max(sizes.values(), default=0) <= max_rows:
        return len(events)
    rows, counts = 0, Counter[tuple[UUID, str]]()
    for index, event in enumerate(events):
        key = (event.envelope.workspace_id, digest_key(event))
        counts[key] += 1
        if not key[1] or counts[key] <= (1 if get_cause(event) else DIGEST_THRESHOLD + 1):
            rows += sizes.get(event.envelope.workspace_id, 0)
        if index and rows > max_rows:
            return index
    return len(events)
