"""Delivery policy: event filters, retry delays and the circuit breaker. This module does no I/O.

Source: event bridge specification, "Lanes" and "What leaves the platform"; Standard Webhooks.
"""

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from enum import StrEnum
from typing import Any, Final, Literal

from runlane.bridge.events import EVENT_POLICY, Severity, find_leaf
from runlane.bridge.events.digests import get_severity
from runlane.bridge.events.policy import is_deliverable
from runlane_sdk.event_filter import MinSeverity


class IntegrationKind(StrEnum):
    """The type of service that an integration delivers to."""

    WEBHOOK = "webhook"
    SLACK = "slack"
    TEAMS = "teams"
    DISCORD = "discord"
    TELEGRAM = "telegram"
    EMAIL = "email"
    GITHUB = "github"
    GITEA = "gitea"
    JIRA = "jira"
    LINEAR = "linear"


class DeliveryState(StrEnum):
    """The state of a delivery to an integration, such as pending or skipped."""

    PENDING = "pending"
    DELIVERED = "delivered"
    FAILED = "failed"
    SKIPPED = "skipped"


class DeliveryOutcome(StrEnum):
    """The outcome of one attempt to send a delivery."""

    ACCEPTED = "accepted"
    TRANSIENT_FAILURE = "transient_failure"
    """A transient failure: no response, or a retryable status."""
    REFUSED = "refused"
    """A client error that a retry is unlikely to fix."""
    GONE = "gone"
    LOST = "lost"
    """Senders repeatedly stopped before recording an outcome. This does not count against the endpoint."""


TEST_EVENT: Final = "integration.test"
"""The type of test deliveries. It never appears on the bus."""

TICKET_KINDS: Final = frozenset(
    {IntegrationKind.GITHUB, IntegrationKind.GITEA, IntegrationKind.JIRA, IntegrationKind.LINEAR}
)
"""The kinds that keep one ticket per finding and receive only vulnerability events."""

CHAT_KINDS: Final = frozenset(IntegrationKind) - TICKET_KINDS - {IntegrationKind.WEBHOOK}
"""Chats and email. Only these receive a burst of events as a digest."""

EMAIL_ADDRESS: Final = r"^[A-Za-z0-9.'+_-]+@[A-Za-z0-9.-]+$"

TRIAGED: Final = "vulnerability.status.updated"
CLEARED: Final = "vulnerability.cleared"
CLAIMED: Final = "vulnerability.claimed"
CLOSING_EVENTS: Final = ("vulnerability.resolved", "vulnerability.closed", TRIAGED)
FOLLOW_UP_EVENTS: Final = (*CLOSING_EVENTS, "vulnerability.reopened", CLAIMED)
"""The events that a tracker receives for a finding that has a ticket, whatever its filter says."""

_CLOSED_STATUSES: Final = ("resolved", "closed", "accepted", "false_positive")
_FINDING_PREFIX: Final = "vulnerability."


class UnfixedReason(StrEnum):
    """A reason for closing a ticket that does not report a fix."""

    NOT_PLANNED = "not_planned"
    DUPLICATE = "duplicate"
    INACTIVE = "inactive"


@dataclass(frozen=True, slots=True)
class Ticket:
    """One version of a ticket in an issue tracker, with times by the tracker's clock.

    `key` identifies the ticket in the tracker's API, and `url` tells it from those of other repositories.
    """

    key: str
    url: str
    updated_at: datetime
    closed_at: datetime | None
    """None if it is open."""
    body: str = ""
    unfixed_reason: UnfixedReason | None = None
    """Why it was closed, if that is known not to be a fix."""
    link: str | None = None
    """Where people open it, if that is not `url`."""


UNIQUE_KEY: Final = "[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"


@dataclass(frozen=True, slots=True)
class KnownTicket:
    """What Runlane knows about a finding and its ticket when it starts a delivery attempt."""

    key: str | None = None
    url: str | None = None
    link: str | None = None
    updated_at: datetime | None = None
    attempted_at: datetime | None = None
    """The first earlier attempt that may have created a ticket without learning its key."""
    is_needed: bool | None = None
    """Whether this finding, or another with the same ticket, still needs a fix. None if it is gone."""

    def is_same(self, ticket: Ticket) -> bool:
        """Return whether the ticket with this key is still the stored one.

        The integration may have been pointed at another repository, which uses the same numbers. But a site
        can be reached under two URLs, and a UUID outlasts the renaming of its team.
        """
        is_unique = re.fullmatch(UNIQUE_KEY, ticket.key) is not None
        return is_unique or ticket.url == self.url or (ticket.link or ticket.url) == (self.link or self.url)


class Preset(StrEnum):
    """The name of a ready-made event filter."""

    URGENT_FINDINGS = "urgent-findings"
    NEW_FINDINGS = "new-findings"
    FINDING_ACTIVITY = "finding-activity"
    NEW_HOSTS = "new-hosts"
    FAILURES = "failures"
    EVERYTHING = "everything"
    ON_REQUEST = "on-request"


@dataclass(frozen=True, slots=True)
class PresetFilter:
    label: str
    types: tuple[str, ...]
    min_severity: MinSeverity | None = None


def list_presets(kind: IntegrationKind) -> dict[Preset, PresetFilter]:
    """Return the presets that a kind of integration can use. Trackers also learn when to close a ticket."""
    closing = (*CLOSING_EVENTS, CLEARED) if kind in TICKET_KINDS else ()
    new = ("vulnerability.detected", "vulnerability.reopened", *closing, CLAIMED)
    failures = (
        "workflow.run.failed",
        "workflow.run.held",
        "workflow.trigger.stopped",
        "scan.schedule.missed",
        "scan.unanswered",
        "work_item.failed",
        "health.failed",
    )
    presets = {
        Preset.URGENT_FINDINGS: PresetFilter("New high and critical findings", new, "high"),
        Preset.NEW_FINDINGS: PresetFilter("All new findings", new),
        Preset.FINDING_ACTIVITY: PresetFilter("New, triaged and resolved findings", ("vulnerability.*",)),
        Preset.NEW_HOSTS: PresetFilter("New hosts and open ports", ("asset.discovered", "asset.port.opened")),
        Preset.FAILURES: PresetFilter(
            "Failed runs, schedules, work items and health checks", failures, "low"
        ),
        Preset.EVERYTHING: PresetFilter("Everything but routine events", ()),
    }
    if closing:
        presets[Preset.ON_REQUEST] = PresetFilter("Only the tickets that members ask for", closing)
    return {name: each for name, each in presets.items() if all(supports_event(kind, e) for e in each.types)}


RETRY_DELAYS: Final = (
    timedelta(seconds=5),
    timedelta(minutes=5),
    timedelta(minutes=30),
    timedelta(hours=2),
    timedelta(hours=5),
    timedelta(hours=10),
    timedelta(hours=10),
)
"""The delays between attempts, before jitter: eight attempts in about 28 hours."""

JITTER: Final = 0.2

MIN_TICKET_RETRY_DELAY_S: Final = 120.0
"""A slow tracker may still apply a change after our timeout, and a retry has to see that."""

MAX_REFUSALS: Final = 3
"""A delivery fails after this many refused attempts."""

MAX_LOSSES: Final = 15
"""A delivery fails after this many attempts without an outcome. They do not use up its retries."""

MAX_RETRY_AFTER: Final = timedelta(hours=24)

RETRYABLE_STATUSES: Final = frozenset({408, 409, 425, 429})
"""The 4xx statuses that are treated as transient."""

BREAKER_THRESHOLD: Final = 5
"""The number of consecutive failures that opens an integration's circuit breaker."""

MIN_BREAKER_DELAY: Final = timedelta(seconds=30)
MAX_BREAKER_DELAY: Final = timedelta(minutes=10)

DISABLE_AFTER: Final = timedelta(days=5)
"""An integration that has failed continuously for this long is disabled."""


def list_receivable_types(kind: IntegrationKind, types: Collection[str]) -> list[str]:
    """Return the event types that an integration may receive if its filter has these `types`."""
    return [name for name in EVENT_POLICY if can_receive(kind, types, name)]


def can_receive(kind: IntegrationKind, types: Collection[str], event_type: str) -> bool:
    """Return whether an integration may receive an event type if its filter has these `types`.

    Routine events, such as `job.completed`, must be asked for: by name or, unless the integration is a chat,
    by a pattern.
    """
    leaf = find_leaf(event_type)
    if leaf is None or not is_deliverable(event_type) or not supports_event(kind, event_type):
        return False
    return leaf.is_outbound or (event_type in types if kind in CHAT_KINDS else bool(types))


def get_delivery_severity(event_type: str, data: Mapping[str, object]) -> Severity:
    """Return the severity to show for a delivery. Routine events are shown as `info`."""
    severity = get_severity(event_type, data)
    return Severity.INFO if severity is Severity.NONE else severity


def supports_event(kind: IntegrationKind, event_type: str) -> bool:
    return kind not in TICKET_KINDS or event_type.startswith(_FINDING_PREFIX)


def get_triage_effect(event_type: str, body: Mapping[str, Any]) -> Literal["close", "reopen"] | None:
    """Return what a user's change of a finding's status does to its ticket, given the delivery's body."""
    if event_type != TRIAGED:
        return None
    if body["payload"]["after"] in _CLOSED_STATUSES:
        return "close"
    return "reopen" if body["payload"]["before"] in _CLOSED_STATUSES else None


def classify_status(status: int) -> DeliveryOutcome:
    """Convert the HTTP status of an integration's response to the outcome of the delivery attempt.

    A redirect counts as a failure, because redirects are not followed.
    """
    if 200 <= status < 300:
        return DeliveryOutcome.ACCEPTED
    if status == 410:
        return DeliveryOutcome.GONE
    if 400 <= status < 500 and status not in RETRYABLE_STATUSES:
        return DeliveryOutcome.REFUSED
    return DeliveryOutcome.TRANSIENT_FAILURE


@dataclass(frozen=True, slots=True)
class RetryState:
    """The facts about a failed delivery that decide whether and when it is retried.

    `attempts` counts only attempts whose outcome was recorded, not those that a crash interrupted.
    """

    outcome: DeliveryOutcome
    attempts: int
    refusals: int
    retry_after_s: float | None = None
    is_test: bool = False


def next_retry_delay(state: RetryState, jitter: float) -> timedelta | None:
    """Return the delay before a failed delivery is retried, or None if it must not be retried.

    `jitter`, from 0 to 1, randomizes the delay.
    """
    is_final = (
        state.outcome in {DeliveryOutcome.ACCEPTED, DeliveryOutcome.GONE, DeliveryOutcome.LOST}
        or state.is_test
    )
    if is_final or state.refusals >= MAX_REFUSALS or state.attempts > len(RETRY_DELAYS):
        return None
    delay = RETRY_DELAYS[state.attempts - 1] * (1 - JITTER + 2 * JITTER * jitter)
    return max(delay, clamp_retry_after(state.retry_after_s))


def clamp_retry_after(retry_after_s: float | None) -> timedelta:
    return timedelta(seconds=min(max(retry_after_s or 0.0, 0.0), MAX_RETRY_AFTER.total_seconds()))


def breaker_delay(failures: int) -> timedelta:
    """Return how long to pause sending to an integration after `failures` consecutive failures."""
    if failures < BREAKER_THRESHOLD:
        return timedelta(0)
    doublings = min(failures - BREAKER_THRESHOLD, 10)
    return min(MIN_BREAKER_DELAY * (1 << doublings), MAX_BREAKER_DELAY)


def should_disable(first_failure: datetime, last_failure: datetime) -> bool:
    """Return whether an integration has been failing for long enough to be disabled.

    The arguments are the times of its first and latest failure since its last success.

    The limit is a duration rather than a count, so that a burst of failures cannot disable the integration.
    """
    return last_failure - first_failure >= DISABLE_AFTER
