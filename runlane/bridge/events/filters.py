"""The grammar, validation and matching of event filters.

An entry of `types` is an event type, a prefix followed by `.*`, or `emitted:NAME` for an application's events
with that name. `runlane.inventory.event_filters` adds the parts of a scope that need the database.
"""

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from difflib import get_close_matches
from functools import lru_cache
from typing import Final, Self
from uuid import UUID

from runlane.bridge.events import EVENT_CATALOG, LEAVES, Envelope, Severity
from runlane.bridge.events.digests import get_severity, severities_from
from runlane.core.errors import Invalid
from runlane_sdk.event_filter import EMITTED_PREFIX, EventFilter, is_emitted
from runlane_sdk.scope import Scope

HOST_REFERENCES: Final = (
    "asset_id",
    "service_id",
    "job_id",
    "target_id",
    "run_id",
    "schedule_id",
    "project_id",
)
"""The payload fields that say which hosts an event concerns. The first one that is set decides."""

_EMITTED: Final = EVENT_CATALOG.application.emitted.name
_DOMAINS: Final = {
    "finding": "vulnerability",
    "host": "asset",
    "run": "workflow.run",
    "schedule": "scan.schedule",
}
"""The names in event types of the things that users know by another name."""


@dataclass(frozen=True, slots=True, eq=False)
class EventFacts:
    """The properties of an event that filters test.

    `scopes` are those known to contain it; see `runlane.inventory.event_filters.locate_events`.
    """

    workspace_id: UUID
    type: str
    severity: Severity
    subject: str = ""
    data: Mapping[str, object] = field(default_factory=dict)
    scopes: set[Scope] = field(default_factory=set)
    actor_id: str | None = None

    @classmethod
    def of(cls, event: Envelope) -> Self:
        severity, actor_id = get_severity(event.type, event.data), event.attributes.get("actorid")
        return cls(event.workspace_id, event.type, severity, event.subject, event.data, actor_id=actor_id)

    @property
    def references(self) -> list[tuple[str, str]]:
        """The fields and IDs that say which hosts the event concerns.

        That is the first of `HOST_REFERENCES`, and a finding, which may have more hosts than that.
        """
        names = [name for name in HOST_REFERENCES if self.data.get(name)][:1]
        names += [] if self.type == "vulnerability.cleared" else ["vulnerability_id"]
        return [(name, str(self.data[name])) for name in names if self.data.get(name)]

    @property
    def patterns(self) -> tuple[str, ...]:
        """All entries of `types` that select this event."""
        emitted = (f"{EMITTED_PREFIX}{self.data.get('name')}",) if self.type == _EMITTED else ()
        return list_patterns(self.type) + emitted


@lru_cache(maxsize=1_024)
def list_patterns(event_type: str) -> tuple[str, ...]:
    """Return the entries of `types` that select a type, widest first: `a.*`, `a.b.*` and `a.b.c`."""
    return (*(f"{event_type[: dot.end()]}*" for dot in re.finditer(r"\.", event_type)), event_type)


def matches(event_filter: EventFilter, event: EventFacts, *, ignore_scope: bool = False) -> bool:
    """Return whether an event meets all conditions of a filter."""
    minimum, scope = event_filter.min_severity, event_filter.scope
    return (
        matches_types(event_filter.types, event.patterns)
        and (minimum is None or event.severity in severities_from(Severity(minimum)))
        and (ignore_scope or not scope or scope in event.scopes)
    )


def matches_types(types: Collection[str], patterns: Collection[str]) -> bool:
    """Return whether a filter's `types` select the event that has these `EventFacts.patterns`."""
    return not types or any(pattern in types for pattern in patterns)


def list_types(event_filter: EventFilter, available: Collection[str] = LEAVES) -> list[str]:
    """Return those of the `available` event types of which a filter can match some events."""
    entries = [_EMITTED if is_emitted(each) else each for each in event_filter.types]
    minimum = severities_from(Severity(event_filter.min_severity or Severity.NONE))
    return [
        name
        for name in available
        if matches_types(entries, list_patterns(name))
        and _get_max_severity(name) in minimum
        and (not event_filter.scope or _may_be_in_scope(name, event_filter.scope))
    ]


def check_filter(
    event_filter: EventFilter, available: Collection[str] = LEAVES, receiver: str = "This request"
) -> None:
    """Check that a filter, and each entry of its `types`, can match one of the `available` event types.

    Raises:
        Invalid: `filter.no_match`, with a message for each entry, keyed like `types.0`.
    """
    entries: dict[str, tuple[str, ...]] = {
        f"types.{number}": (entry,) for number, entry in enumerate(event_filter.types)
    }
    errors = {
        path: _explain(single, available, receiver)
        for path, types in (entries or {"types": ()}).items()
        if not list_types(single := event_filter.model_copy(update={"types": types}), available)
    }
    if errors:
        raise Invalid(next(iter(errors.values())), code="filter.no_match", fields=errors)


def _explain(event_filter: EventFilter, available: Collection[str], receiver: str) -> str:
    """Say why a filter with at most one entry in `types` can never match."""
    entry = "".join(event_filter.types)
    events = f"{entry!r} events" if entry else "The events"
    if list_types(EventFilter(types=event_filter.types, min_severity=event_filter.min_severity), available):
        return f"{events} concern no particular host, so they are never in this scope. Remove one of the two."
    if named := list_types(EventFilter(types=event_filter.types), available):
        highest = max(map(_get_max_severity, named), key=tuple(Severity).index)
        return f"{events} have severity {highest} at most. Lower or remove the minimum severity."
    choices = sorted({pattern for name in available for pattern in list_patterns(name)})
    domain, dot, rest = entry.lower().rstrip(".*").partition(".")
    stem = f"{_DOMAINS.get(domain.removesuffix('s'), domain)}{dot}{rest}"
    close = [each for each in (stem, f"{stem}.*") if each in choices] or get_close_matches(stem, choices, 1)
    domains = ", ".join(sorted({f"{name.partition('.')[0]}.*" for name in available}))
    if list_types(EventFilter(types=event_filter.types)):
        return f"{receiver} cannot receive {events}. Use other types from {domains}."
    remedy = f"Did you mean {close[0]!r}?" if close else f"Use types from {domains}, or {EMITTED_PREFIX}NAME."
    return f"Unknown event type {entry!r}. {remedy}"


def describe_type(entry: str) -> str:
    """Return an event type or pattern in the words that users know, such as `host port opened`."""
    text = entry.replace("project.assets", "project.hosts")
    for noun, domain in (*_DOMAINS.items(), ("step", "workflow.step"), ("trigger", "workflow.trigger")):
        text = re.sub(rf"^{re.escape(domain)}\.", f"{noun}.", text)
    text = re.sub(r"^workflow\.(?!\*)", "definition.", text)
    return text.replace("workflow.*", "run.*").replace("scan.*", "schedule.*").replace(".", " ")


def _get_max_severity(event_type: str) -> Severity:
    has_own = "severity" in LEAVES[event_type].payload.model_fields
    return get_severity(event_type, {"severity": "critical"} if has_own else {})


def _may_be_in_scope(event_type: str, scope: Scope) -> bool:
    references = LEAVES[event_type].payload.model_fields.keys() & HOST_REFERENCES
    return bool(scope.projects if references == {"project_id"} else references)
