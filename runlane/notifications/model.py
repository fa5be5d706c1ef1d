"""Notifications: whom an event is told to, and when many become one digest. Pure.

Rules of a workspace say who is told; mutes say what is not told for a while. Unless a workspace has a rule of
its own called `default`, everybody is told of what is at least of medium severity.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Final
from uuid import UUID

from runlane.events import EVENT_POLICY, BusEvent, Lane, Severity, is_subscribed
from runlane.events.digests import DIGEST_THRESHOLD, SEVERITY_ORDER

DEFAULT_RULE: Final = "default"
"""Name of the rule that a workspace has from the start."""

DIGEST_IDLE: Final = timedelta(minutes=1)
"""A digest takes in what follows, until none has come for so long."""

BULK_DIGEST_IDLE: Final = timedelta(minutes=10)
"""Of what one act sets off: a large cancel is done in portions."""

MAX_DIGEST_AGE: Final = timedelta(hours=1)
"""How long a digest takes in more at most."""

MAX_DIGEST_IDS: Final = 10
"""Events that a digest names; of the others it has the number."""
_DETAILS: Final = ("name", "value", "url", "check_id", "step_id", "reason", "error")
_MAX_DETAIL: Final = 200


@dataclass(frozen=True, slots=True)
class RoutingRule:
    """Who is told what. Without types: all; without recipients: everybody who may read notifications."""

    name: str
    types: tuple[str, ...] = ()
    min_severity: Severity = Severity.MEDIUM
    target_id: UUID | None = None
    group_id: UUID | None = None
    recipients: tuple[str, ...] = ()
    enabled: bool = True


@dataclass(frozen=True, slots=True)
class MuteScope:
    """What is not told for now: by a rule, of a type, or about a target; exactly one of these."""

    rule: str | None = None
    type: str | None = None
    target_id: UUID | None = None


@dataclass(frozen=True, slots=True)
class Audience:
    """What decides in one workspace. `eligible`: names of all who may be told."""

    rules: tuple[RoutingRule, ...]
    mutes: tuple[MuteScope, ...]
    eligible: frozenset[str]

    @property
    def needs_targets(self) -> bool:
        """Whether it matters which target an event is about."""
        return any(each.target_id or each.group_id for each in self.rules) or any(
            each.target_id for each in self.mutes
        )


@dataclass(frozen=True, slots=True)
class EventFacts:
    """An event as rules judge it. `groups`: those that its target is in."""

    type: str
    severity: Severity
    target_id: UUID | None = None
    groups: frozenset[UUID] = frozenset()


def with_default_rule(rules: Sequence[RoutingRule]) -> tuple[RoutingRule, ...]:
    """The rules of a workspace, with the default one unless it has one of that name."""
    own = tuple(rules)
    return own if any(each.name == DEFAULT_RULE for each in own) else (RoutingRule(DEFAULT_RULE), *own)


def may_notify(event_type: str) -> bool:
    """Whether events of this type are told to anybody at all."""
    policy = EVENT_POLICY.get(event_type)
    return (
        policy is not None
        and policy.severity is not Severity.NONE
        and is_subscribed(Lane.NOTIFICATIONS, event_type)
    )


def matches_pattern(event_type: str, pattern: str) -> bool:
    """Whether a type is meant by a pattern: a type, or the beginning of one (`job`, `workflow.run`)."""
    return event_type == pattern or event_type.startswith(f"{pattern}.")


def is_known_pattern(pattern: str) -> bool:
    """Whether a pattern means any event that may notify."""
    return any(matches_pattern(name, pattern) and may_notify(name) for name in EVENT_POLICY)


def is_own_dead_letter(event: BusEvent) -> bool:
    """Whether an event says that this lane gave one up: to tell that might fail alike, again and again."""
    envelope = event.envelope
    return envelope.type.startswith("dead_letter.") and envelope.data.get("lane") == Lane.NOTIFICATIONS


def select_recipients(facts: EventFacts, audience: Audience) -> frozenset[str]:
    """Whom an event is told to: whoever any rule names, unless it is muted."""
    mutes = audience.mutes
    if any(
        (mute.type is not None and matches_pattern(facts.type, mute.type))
        or (mute.target_id is not None and mute.target_id == facts.target_id)
        for mute in mutes
    ):
        return frozenset()
    muted_rules = {mute.rule for mute in mutes}
    recipients: set[str] = set()
    for rule in audience.rules:
        if rule.enabled and rule.name not in muted_rules and _matches(rule, facts):
            recipients |= set(rule.recipients) or audience.eligible
    return audience.eligible & recipients


def digest_key(event: BusEvent) -> str:
    """What notifications of one recipient have in common that may become one: type, run and cause."""
    envelope = event.envelope
    return f"{envelope.type}/{envelope.data.get('run_id') or ''}/{get_cause(event) or ''}"


def get_cause(event: BusEvent) -> str | None:
    """The act of one person that set this off in many places, if it was one."""
    return event.envelope.attributes.get("cause")


def count_within_row_limit(events: Sequence[BusEvent], sizes: Mapping[UUID, int], max_rows: int) -> int:
    """How many of the first of these events make no more than `max_rows` rows, one at least.

    `sizes`: how many may be told in each workspace. What exceeds 20 of a kind goes into one row.
    """
    rows, counts = 0, Counter[tuple[UUID, str]]()
    for index, event in enumerate(events):
        key = (event.envelope.workspace_id, digest_key(event))
        counts[key] += 1
        if counts[key] <= (1 if get_cause(event) else DIGEST_THRESHOLD + 1):
            rows += sizes.get(event.envelope.workspace_id, 0)
        if index and rows > max_rows:
            return index
    return len(events)


def format_text(event_type: str, events: int, data: Mapping[str, object]) -> str:
    """A notification as a line for people."""
    words = event_type.replace(".", " ").replace("_", " ")
    if events > 1:
        return f"{events} times {words}"
    details = [str(data[name]) for name in _DETAILS if data.get(name)]
    return ": ".join([words, *details[:2]])[:_MAX_DETAIL]


def _matches(rule: RoutingRule, facts: EventFacts) -> bool:
    return (
        SEVERITY_ORDER.index(facts.severity) >= SEVERITY_ORDER.index(rule.min_severity)
        and (not rule.types or any(matches_pattern(facts.type, pattern) for pattern in rule.types))
        and rule.target_id in {None, facts.target_id}
        and (rule.group_id is None or rule.group_id in facts.groups)
    )
