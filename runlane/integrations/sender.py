"""How what is due is taken by whoever sends it, and what is written about it afterwards.

An attempt has its number when it is taken, and the row is due again a minute later: if the sender dies, the
next one sends it once more, and notes that nothing is known of the attempt before, which costs the delivery
none of those that it has. Both writes hold the endpoint's row, so that its health and its deliveries are of
one mind.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final, TypedDict
from uuid import UUID

from runlane.bus import outbox
from runlane.core import names
from runlane.core.crypto import Keyring
from runlane.core.errors import Defect, Unavailable
from runlane.db.connection import Connection, Record
from runlane.events import EVENT_CATALOG, Envelope, envelope
from runlane.events.payloads.delivery import (
    IntegrationDeliveryFailed,
    IntegrationFailed,
    IntegrationPayload,
    IntegrationTicket,
)
from runlane.integrations import secrets
from runlane.integrations.model import (
    BREAKER_THRESHOLD,
    MAX_LOSSES,
    TEST_EVENT,
    DeliveryOutcome,
    DeliveryState,
    IntegrationKind,
    RetryState,
    breaker_delay,
    clamp_retry_after,
    next_retry_delay,
    should_disable,
)
from runlane.integrations.secrets import IntegrationRef, IntegrationSecrets
from runlane.integrations.service import SKIP

LEASE: Final = timedelta(seconds=60)
"""Longer than an attempt can last: see `runlane.integrations.transports`."""

MAX_CONCURRENT_DELIVERIES: Final = 8
"""Deliveries to one endpoint that does not ask for their order."""


@dataclass(frozen=True, slots=True)
class ClaimedDelivery:
    """A delivery to be sent now."""

    delivery_id: UUID
    event_id: UUID
    type: str
    subject: str
    sequence: int
    body: Mapping[str, object]
    events: int
    attempt: int
    refusals: int
    losses: int
    has_ticket: bool

    @property
    def is_lost(self) -> bool:
        """Whether so many senders have ended over it that it is not sent again."""
        return self.losses >= MAX_LOSSES


@dataclass(frozen=True, slots=True)
class DeliveryBatch:
    """What is sent to one endpoint at once. `at`: the time of the attempts, by the database's clock.

    `secrets_error`: why its secrets cannot be read, and nothing can be sent.
    """

    ref: IntegrationRef
    kind: IntegrationKind
    config: Mapping[str, object]
    credentials: IntegrationSecrets
    at: datetime
    deliveries: tuple[ClaimedDelivery, ...]
    secrets_error: str | None = None


@dataclass(frozen=True, slots=True)
class DeliveryAttempt:
    """How an attempt went. `jitter`: from 0 to 1, for the jitter of the next one."""

    delivery: ClaimedDelivery
    outcome: DeliveryOutcome
    duration_ms: int
    status: int | None = None
    excerpt: str | None = None
    error: str | None = None
    ticket: str | None = None
    is_new_ticket: bool = False
    retry_after_s: float | None = None
    jitter: float = 0.5

    @property
    def refusals(self) -> int:
        """Attempts at this delivery that were refused, with this one."""
        return self.delivery.refusals + (self.outcome is DeliveryOutcome.REFUSED)

    @property
    def retry_delay(self) -> timedelta | None:
        """How long until the next attempt; None: there is none."""
        is_test = self.delivery.type == TEST_EVENT
        known = self.delivery.attempt - self.delivery.losses
        state = RetryState(self.outcome, known, self.refusals, self.retry_after_s, is_test)
        return next_retry_delay(state, self.jitter)

    @property
    def state(self) -> DeliveryState:
        """What becomes of the delivery."""
        if self.outcome is DeliveryOutcome.ACCEPTED:
            return DeliveryState.DELIVERED
        return DeliveryState.FAILED if self.retry_delay is None else DeliveryState.PENDING


_BEGIN: Final = """
UPDATE integrations SET wakeup_at = NULL WHERE id = $1
RETURNING workspace_id, kind, config, is_ordered, failures, clock_timestamp() AS now,
  is_probing OR failures >= $2 AS is_half_open,
  status = 'active' AND deleted_at IS NULL AND coalesce(paused_until < clock_timestamp(), true) AS is_open,
  coalesce(held_until > clock_timestamp(), false) AS is_held
"""

_CLAIM: Final = """
UPDATE deliveries d
SET attempts = attempts + 1, due_at = clock_timestamp() + $3::interval,
    losses = losses + (claimed_at IS NOT NULL)::int, claimed_at = clock_timestamp()
FROM ({chosen}) AS c
WHERE d.id = c.id
RETURNING d.id, d.event_id, d.type, d.subject, d.sequence, d.body, d.events, d.attempts, d.refusals,
  d.losses, d.ticket IS NOT NULL AS has_ticket
"""

_CLAIM_UNORDERED: Final = _CLAIM.format(
    chosen="""
  SELECT id FROM deliveries WHERE integration_id = $1 AND state = 'pending' AND due_at <= clock_timestamp()
  ORDER BY due_at LIMIT $2 FOR NO KEY UPDATE"""
)

_CLAIM_ORDERED: Final = _CLAIM.format(
    chosen="""
  SELECT id FROM (
    SELECT id, due_at FROM deliveries WHERE integration_id = $1 AND state = 'pending'
    ORDER BY sequence, id LIMIT $2) AS first
  WHERE first.due_at <= clock_timestamp()"""
)

# Tests alone have no place on the bus. Index: `deliveries_ordered`.
_CLAIM_TESTS: Final = _CLAIM.format(
    chosen="""
  SELECT id FROM deliveries
  WHERE integration_id = $1 AND state = 'pending' AND sequence = 0 AND due_at <= clock_timestamp()
  ORDER BY id LIMIT $2 FOR NO KEY UPDATE"""
)

_FINALIZE: Final = """
UPDATE deliveries d
SET state = u.state, refusals = u.refusals, status = u.status, error = u.error, duration_ms = u.duration_ms,
    claimed_at = NULL, ticket = coalesce(u.ticket, d.ticket),
    due_at = CASE WHEN u.state = 'pending' THEN clock_timestamp() + u.pause ELSE d.due_at END,
    ended_at = CASE WHEN u.state <> 'pending' THEN clock_timestamp() END
FROM unnest($1::uuid[], $2::int[], $3::text[], $4::int[], $5::int[], $6::text[], $7::int[], $8::text[],
            $9::interval[])
  AS u (id, attempt, state, refusals, status, error, duration_ms, ticket, pause)
WHERE d.id = u.id AND d.attempts = u.attempt AND d.state = 'pending'
RETURNING d.id
"""

_INSERT_ATTEMPTS: Final = """
INSERT INTO delivery_attempts
  (workspace_id, delivery_id, attempt, outcome, status, excerpt, error, duration_ms)
SELECT d.workspace_id, d.id, u.attempt, u.outcome, u.status, u.excerpt, u.error, u.duration_ms
FROM unnest($1::uuid[], $2::int[], $3::text[], $4::int[], $5::text[], $6::text[], $7::int[])
  AS u (id, attempt, outcome, status, excerpt, error, duration_ms)
JOIN deliveries d ON d.id = u.id
ON CONFLICT DO NOTHING
"""

_LOCK_INTEGRATION: Final = """
SELECT id, workspace_id, kind, name, failures, failing_since, is_probing, clock_timestamp() AS now
FROM integrations WHERE id = $1 FOR NO KEY UPDATE
"""

_RECORD_SUCCESS: Final = """
UPDATE integrations
SET failures = 0, failing_since = NULL, paused_until = NULL, is_probing = false,
    delivered_at = clock_timestamp(),
    held_until = greatest(held_until, clock_timestamp() + nullif($2, interval '0'))
WHERE id = $1
"""

_RECORD_FAILURES: Final = """
UPDATE integrations
SET failures = failures + $2, failing_since = coalesce(failing_since, clock_timestamp()),
    paused_until = greatest(paused_until, clock_timestamp() + nullif($3, interval '0')),
    held_until = greatest(held_until, clock_timestamp() + nullif($4, interval '0'))
WHERE id = $1
"""

_DISABLE: Final = """
UPDATE integrations SET status = 'disabled', disabled_reason = $2, version = version + 1
WHERE id = $1 AND status = 'active'
RETURNING version
"""


async def claim_deliveries(conn: Connection, integration_id: UUID, keyring: Keyring) -> DeliveryBatch | None:
    """Takes what is due at an endpoint, in a transaction of its own; None: nothing is to be sent now.

    One at a time where order counts, and where the endpoint has not been well; nothing but tests of people
    while it is to be left alone. Secrets that cannot be read are an outcome of attempts like any other, or
    nothing would ever say why nothing is delivered.
    """
    endpoint = await conn.fetchrow(_BEGIN, integration_id, BREAKER_THRESHOLD)
    if endpoint is None or not endpoint["is_open"]:
        return None
    limit = 1 if endpoint["is_ordered"] or endpoint["is_half_open"] else MAX_CONCURRENT_DELIVERIES
    statement = _CLAIM_ORDERED if endpoint["is_ordered"] else _CLAIM_UNORDERED
    statement = _CLAIM_TESTS if endpoint["is_held"] else statement
    rows = await conn.fetch(statement, integration_id, limit, LEASE)
    if not rows:
        return None
    ref = IntegrationRef(endpoint["workspace_id"], integration_id)
    credentials, secrets_error = IntegrationSecrets({}, ()), None
    try:
        credentials = await secrets.decrypt_secrets(conn, ref, keyring)
    except (Unavailable, Defect) as error:
        secrets_error = f"its secrets cannot be read: {error.detail}"
    claimed = tuple(ClaimedDelivery(*row.values()) for row in rows)
    return DeliveryBatch(
        ref,
        IntegrationKind(endpoint["kind"]),
        endpoint["config"],
        credentials,
        endpoint["now"],
        claimed,
        secrets_error,
    )


async def finalize_attempts(
    conn: Connection, ref: IntegrationRef, attempts: Sequence[DeliveryAttempt]
) -> None:
    """Writes how attempts at one endpoint went, in a transaction of its own.

    A delivery that was skipped meanwhile stays so, and its attempt is noted all the same. A second call
    changes nothing of what is written.
    """
    endpoint = await conn.fetchrow(_LOCK_INTEGRATION, ref.integration_id)
    if endpoint is None:
        return
    ids, numbers = [a.delivery.delivery_id for a in attempts], [a.delivery.attempt for a in attempts]
    statuses, errors = [a.status for a in attempts], [a.error for a in attempts]
    durations = [a.duration_ms for a in attempts]
    rows = await conn.fetch(
        _FINALIZE, ids, numbers, [a.state for a in attempts], [a.refusals for a in attempts], statuses, errors,
        durations, [a.ticket for a in attempts], [a.retry_delay for a in attempts],
    )  # fmt: skip
    outcomes, excerpts = [a.outcome for a in attempts], [a.excerpt for a in attempts]
    await conn.execute(_INSERT_ATTEMPTS, ids, numbers, outcomes, statuses, excerpts, errors, durations)
    settled = {row["id"] for row in rows}
    known = [each for each in attempts if each.delivery.delivery_id in settled]
    told = [event for each in known for event in _events(endpoint, each)]
    if heard := [each for each in known if each.outcome is not DeliveryOutcome.LOST]:
        told += await _look_after(conn, endpoint, heard)
    await outbox.insert(conn, told)


async def _look_after(
    conn: Connection, endpoint: Record, attempts: Sequence[DeliveryAttempt]
) -> list[Envelope]:
    """Notes how the endpoint is, and switches off what is gone or has failed for days."""
    if any(each.outcome is DeliveryOutcome.GONE for each in attempts):
        return await _disable(conn, endpoint, "gone", "it says that it is not there any more")
    asked = max(clamp_retry_after(each.retry_after_s) for each in attempts)
    if any(each.outcome is DeliveryOutcome.ACCEPTED for each in attempts):
        # one that was accepted does not take back what another was told
        await conn.execute(_RECORD_SUCCESS, endpoint["id"], asked)
        return [_recovered(endpoint)] if endpoint["is_probing"] else []
    is_troubled = any(each.outcome is DeliveryOutcome.TROUBLED for each in attempts)
    pause = breaker_delay(endpoint["failures"] + len(attempts)) if is_troubled else timedelta(0)
    await conn.execute(_RECORD_FAILURES, endpoint["id"], len(attempts), pause, asked)
    if should_disable(endpoint["failing_since"] or endpoint["now"], endpoint["now"]):
        return await _disable(conn, endpoint, "failing", "it has only failed for days")
    return []


async def _disable(conn: Connection, endpoint: Record, reason: str, error: str) -> list[Envelope]:
    version = await conn.fetchval(_DISABLE, endpoint["id"], reason)
    if version is None:
        return []
    await conn.execute(SKIP, endpoint["id"], "the integration was disabled")
    payload = IntegrationFailed(**_said(endpoint), error=error)
    leaf = EVENT_CATALOG.integration.endpoint.disabled
    return [envelope(leaf, payload, ordinal=version, **_about(endpoint))]


def _recovered(endpoint: Record) -> Envelope:
    leaf = EVENT_CATALOG.integration.endpoint.recovered
    ordinal = endpoint["now"].isoformat()
    return envelope(leaf, IntegrationPayload(**_said(endpoint)), ordinal=ordinal, **_about(endpoint))


def _events(endpoint: Record, attempted: DeliveryAttempt) -> list[Envelope]:
    taken = attempted.delivery
    if attempted.state is DeliveryState.FAILED and taken.type != TEST_EVENT:
        failed = IntegrationDeliveryFailed(
            **_said(endpoint), error=attempted.error, delivery_id=taken.delivery_id, cause=taken.type
        )
        leaf = EVENT_CATALOG.integration.delivery.failed
        return [envelope(leaf, failed, ordinal=str(taken.delivery_id), **_about(endpoint))]
    if attempted.ticket is not None and attempted.is_new_ticket and not taken.has_ticket:
        kind, _, subject_id = taken.subject.partition("/")
        finding = UUID(subject_id) if kind == "vulnerability" else None
        ticket = IntegrationTicket(
            **_said(endpoint), reference=attempted.ticket[:200], vulnerability_id=finding
        )
        created = EVENT_CATALOG.integration.ticket.created
        return [envelope(created, ticket, ordinal=str(taken.delivery_id), **_about(endpoint))]
    return []


class _Said(TypedDict):
    integration_id: UUID
    kind: str
    name: str


class _About(TypedDict):
    workspace_id: UUID
    subject: str


def _said(endpoint: Record) -> _Said:
    return {"integration_id": endpoint["id"], "kind": endpoint["kind"], "name": endpoint["name"]}


def _about(endpoint: Record) -> _About:
    return {
        "workspace_id": endpoint["workspace_id"],
        "subject": names.integration_subject(endpoint["id"]),
    }
