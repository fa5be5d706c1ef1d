"""Endpoints outside of the platform: their kinds, what they get, and what becomes of a delivery. Pure.

Sources: Event bridge, Lanes and What leaves the platform; Standard Webhooks, which most receivers expect.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from enum import StrEnum
from types import MappingProxyType
from typing import Final

from runlane.events import EVENT_POLICY, Severity, find_leaf


class IntegrationKind(StrEnum):
    """What an endpoint is, as in `integrations.kind`."""

    WEBHOOK = "webhook"
    SLACK = "slack"
    TELEGRAM = "telegram"
    GITHUB = "github"
    JIRA = "jira"
    LINEAR = "linear"


class DeliveryState(StrEnum):
    """What has become of a delivery."""

    PENDING = "pending"
    DELIVERED = "delivered"
    FAILED = "failed"
    SKIPPED = "skipped"


class DeliveryOutcome(StrEnum):
    """What the endpoint said to an attempt, or did not."""

    ACCEPTED = "accepted"
    TROUBLED = "troubled"
    """No answer, or one that says that a later attempt may be answered otherwise."""
    REFUSED = "refused"
    """It will hardly take it later."""
    GONE = "gone"
    LOST = "lost"
    """Nothing is known, as of attempts before: their senders ended. It says nothing about the endpoint."""


TEST_EVENT: Final = "integration.test"
"""Type of what the test of an endpoint sends; no event of the bus."""

TICKET_KINDS: Final = frozenset({IntegrationKind.GITHUB, IntegrationKind.JIRA, IntegrationKind.LINEAR})
"""Kinds that keep a ticket for each finding: they get what is about findings, and nothing else."""

_FINDING_PREFIX: Final = "vulnerability."

_EXCLUDED_PREFIXES: Final = (
    "integration.delivery.",
    "integration.endpoint.",
    "integration.sync.",
    "integration.ticket.",
)
_EXCLUDED_DOMAINS: Final = frozenset({"notification", "dead_letter"})
"""What deliveries cause is never delivered: an endpoint that fails would be told of its failures."""

_LOUDNESS: Final[Mapping[str, int]] = MappingProxyType({str(each): at for at, each in enumerate(Severity)})

RETRY_DELAYS: Final = (
    timedelta(seconds=5),
    timedelta(minutes=5),
    timedelta(minutes=30),
    timedelta(hours=2),
    timedelta(hours=5),
    timedelta(hours=10),
    timedelta(hours=10),
)
"""Between attempts, give or take a fifth: eight attempts in about 28 hours."""

JITTER: Final = 0.2

MAX_REFUSALS: Final = 3
"""Attempts that are refused until a delivery has failed."""

MAX_LOSSES: Final = 15
"""Attempts without an outcome until a delivery is given up; fewer cost it none of those it has."""

MAX_RETRY_AFTER: Final = timedelta(hours=24)
"""Longest `Retry-After` that is believed."""

RETRYABLE_STATUSES: Final = frozenset({408, 409, 425, 429})
"""Statuses below 500 that say: later."""

BREAKER_THRESHOLD: Final = 5
"""Failures in a row after which an endpoint is left alone for a while."""

MIN_BREAKER_DELAY: Final = timedelta(seconds=30)
MAX_BREAKER_DELAY: Final = timedelta(minutes=10)

DISABLE_AFTER: Final = timedelta(days=5)
"""An endpoint that has only failed for this long is disabled."""

DIGEST_ABOVE: Final = 20
"""Events of one workspace, type and run in `DIGEST_WINDOW` that are delivered one by one."""

DIGEST_WINDOW: Final = timedelta(minutes=1)


def is_deliverable(event_type: str) -> bool:
    """Whether events of this type are delivered to endpoints at all."""
    leaf = find_leaf(event_type)
    if leaf is None or not leaf.is_outbound or leaf.policy.severity is Severity.NONE:
        return False
    return (
        not event_type.startswith(_EXCLUDED_PREFIXES)
        and event_type.partition(".")[0] not in _EXCLUDED_DOMAINS
    )


def severity_of(event_type: str, data: Mapping[str, object]) -> str:
    """How severe an event is: a finding says so itself, others are as the policy has them."""
    said = data.get("severity")
    if event_type.startswith(_FINDING_PREFIX) and isinstance(said, str) and said in _LOUDNESS:
        return said
    policy = EVENT_POLICY.get(event_type)
    return str(policy.severity) if policy else str(Severity.NONE)


def severities_from(least: str) -> list[str]:
    """The severities that are `least` or worse."""
    return [name for name, loudness in _LOUDNESS.items() if loudness >= _LOUDNESS[least]]


def is_louder(severity: str, other: str) -> bool:
    """Whether one severity is worse than another."""
    return _LOUDNESS[severity] > _LOUDNESS[other]


def find_filter_errors(kind: IntegrationKind, types: Collection[str]) -> dict[str, str]:
    """What is wrong with the events that an endpoint asks for, by path.

    An entry is a type, or a domain followed by `.*`.
    """
    deliverable = [name for name in EVENT_POLICY if is_deliverable(name) and supports_event(kind, name)]
    return {
        f"events.{number}": "no event that is delivered to such an endpoint"
        for number, entry in enumerate(types)
        if not any(matches_filter(entry, name) for name in deliverable)
    }


def matches_filter(entry: str, event_type: str) -> bool:
    """Whether an entry of a filter means events of this type."""
    if entry.endswith(".*"):
        return event_type.startswith(entry[:-1])
    return entry == event_type


def supports_event(kind: IntegrationKind, event_type: str) -> bool:
    """Whether endpoints of this kind can do anything with events of this type."""
    return kind not in TICKET_KINDS or event_type.startswith(_FINDING_PREFIX)


def classify_status(status: int) -> DeliveryOutcome:
    """What a status of HTTP means. A redirect is not followed, so it is a failure."""
    if 200 <= status < 300:
        return DeliveryOutcome.ACCEPTED
    if status == 410:
        return DeliveryOutcome.GONE
    if 400 <= status < 500 and status not in RETRYABLE_STATUSES:
        return DeliveryOutcome.REFUSED
    return DeliveryOutcome.TROUBLED


@dataclass(frozen=True, slots=True)
class RetryState:
    """A delivery after an attempt. `attempts`: those with an outcome, `refusals`: those that were refused."""

    outcome: DeliveryOutcome
    attempts: int
    refusals: int
    retry_after_s: float | None = None
    is_test: bool = False


def next_retry_delay(state: RetryState, jitter: float) -> timedelta | None:
    """How long until the next attempt; None: that was the last one. `jitter`: from 0 to 1."""
    is_final = (
        state.outcome in {DeliveryOutcome.ACCEPTED, DeliveryOutcome.GONE, DeliveryOutcome.LOST}
        or state.is_test
    )
    if is_final or state.refusals >= MAX_REFUSALS or state.attempts > len(RETRY_DELAYS):
        return None
    delay = RETRY_DELAYS[state.attempts - 1] * (1 - JITTER + 2 * JITTER * jitter)
    return max(delay, clamp_retry_after(state.retry_after_s))


def clamp_retry_after(retry_after_s: float | None) -> timedelta:
    """How long an endpoint wants to be left alone, as far as that is believed."""
    return timedelta(seconds=min(max(retry_after_s or 0.0, 0.0), MAX_RETRY_AFTER.total_seconds()))


def breaker_delay(failures: int) -> timedelta:
    """How long an endpoint is left alone after so many failures in a row."""
    if failures < BREAKER_THRESHOLD:
        return timedelta(0)
    doublings = min(failures - BREAKER_THRESHOLD, 10)
    return min(MIN_BREAKER_DELAY * (1 << doublings), MAX_BREAKER_DELAY)


def should_disable(first_failure: datetime, last_failure: datetime) -> bool:
    """Whether an endpoint is disabled, by its first and last failure since its last success.

    By time and not by number, so that a burst disables nothing: this far apart are two failures at least.
    """
    return last_failure - first_failure >= DISABLE_AFTER
