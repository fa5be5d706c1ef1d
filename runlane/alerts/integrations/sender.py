# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Bookkeeping before and after a delivery is sent to an integration.

Before sending, a process reserves the delivery. The reservation expires, so if the process crashes, another
one sends the delivery again. Crashes do not use up the delivery's retries.

After sending, the process records the outcome. Reserving and recording both lock the integration's row, so
that the failure count in that row stays accurate.
"""

from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from datetime import datetime, timedelta
from functools import partial
from typing import Final
from uuid import UUID

from sqlalchemy import update

from runlane.alerts.integrations import secrets, tickets
from runlane.alerts.integrations.deliveries import get_receiver_scope, skip_pending_deliveries
from runlane.alerts.integrations.model import (
    BREAKER_THRESHOLD,
    DISABLE_AFTER,
    MAX_LOSSES,
    MIN_TICKET_RETRY_DELAY_S,
    TEST_EVENT,
    TICKET_KINDS,
    TRIAGED,
    DeliveryOutcome,
    DeliveryState,
    IntegrationKind,
    RetryState,
    Ticket,
    breaker_delay,
    clamp_retry_after,
    get_triage_effect,
    next_retry_delay,
    should_disable,
)
from runlane.alerts.integrations.secrets import IntegrationRef, IntegrationSecrets
from runlane.alerts.integrations.service import IntegrationIdentity, build_event
from runlane.alerts.integrations.transports.transport import Endpoint, OutboundMessage
from runlane.alerts.messages.model import (
    TICKET_REQUESTED,
    TICKET_RETESTED,
    DigestEntry,
    EventSummary,
)
from runlane.alerts.messages.scopes import limit_to_scope
from runlane.alerts.messages.service import describe_events
from runlane.bridge.bus import outbox
from runlane.bridge.events import EVENT_CATALOG, Envelope
from runlane.bridge.events.digests import ANNOUNCEMENTS
from runlane.core.crypto import Keyring
from runlane.core.errors import Defect, Unavailable
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import integrations
from runlane.inventory.projects.membership import AffectedAsset, apply_asset_changes
from runlane.work.states import is_held_sql
from runlane_sdk.event_filter import EventFilter
from runlane_sdk.scope import Scope

LEASE: Final = timedelta(seconds=60)
"""How long a sender owns a claimed delivery. Must exceed the transports' `ATTEMPT_TIMEOUT_S`."""

MAX_CONCURRENT_DELIVERIES: Final = 8
"""Maximum concurrent deliveries to one unordered integration."""

_TICKET_CHANGES: Final = {
    EVENT_CATALOG.vulnerability.detected.name: None,
    EVENT_CATALOG.vulnerability.reopened.name: EVENT_CATALOG.integration.ticket.updated,
    EVENT_CATALOG.vulnerability.claimed.name: EVENT_CATALOG.integration.ticket.updated,
    EVENT_CATALOG.vulnerability.resolved.name: EVENT_CATALOG.integration.ticket.closed,
    EVENT_CATALOG.vulnerability.closed.name: EVENT_CATALOG.integration.ticket.closed,
    **dict.fromkeys((TRIAGED, TICKET_REQUESTED, TICKET_RETESTED), EVENT_CATALOG.integration.ticket.updated),
}
"""The event types that trackers synchronize, and their effect on an existing ticket."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClaimedDelivery(OutboundMessage):
    delivery_id: UUID
    subject: str
    attempt: int
    refusals: int
    losses: int
    has_ticket: bool
    entries: Sequence[DigestEntry]

    @property
    def is_lost(self) -> bool:
        """Whether to give up on this delivery, because too many processes crashed while sending it."""
        return self.losses >= MAX_LOSSES


@dataclass(frozen=True, slots=True)
class DeliveryBatch:
    """A batch of messages for one integration, which were reserved together and may be sent concurrently.

    `at` is the time of the reservation. If `secrets_error` is set, the integration's credentials could not be
    decrypted and nothing can be sent.
    """

    ref: IntegrationRef
    endpoint: Endpoint
    at: datetime
    deliveries: tuple[ClaimedDelivery, ...]
    secrets_error: str | None = None


@dataclass(frozen=True, slots=True)
class DeliveryAttempt:
    """The result of one attempt to send a delivery. `jitter`, from 0 to 1, randomizes the retry delay."""

    delivery: ClaimedDelivery
    outcome: DeliveryOutcome
    duration_ms: int
    status: int | None = None
    excerpt: str | None = None
    error: str | None = None
    ticket: Ticket | None = None
    is_new_ticket: bool = False
    retry_after_s: float | None = None
    jitter: float = 0.5

    @property
    def refusals(self) -> int:
        """The number of attempts, including this one, that the receiver refused with a status such as 400."""
        return self.delivery.refusals + (self.outcome is DeliveryOutcome.REFUSED)

    @property
    def retry_delay(self) -> timedelta | None:
        """The delay before the next attempt, or None if this was the last."""
        is_test = self.delivery.type == TEST_EVENT
        known = self.delivery.attempt - self.delivery.losses
        wait_s = self.retry_after_s
        if self.delivery.known:
            wait_s = max(wait_s or 0, MIN_TICKET_RETRY_DELAY_S)
        state = RetryState(self.outcome, known, self.refusals, wait_s, is_test)
        return next_retry_delay(state, self.jitter)

    @property
    def state(self) -> DeliveryState:
        if self.outcome is DeliveryOutcome.ACCEPTED:
            return DeliveryState.DELIVERED
        return DeliveryState.FAILED if self.retry_delay is None else DeliveryState.PENDING


@dataclass(frozen=True, slots=True)
class _IntegrationHealth(IntegrationIdentity):
    failures: int
    failing_since: datetime | None
    is_probing: bool
    now: datetime


_BEGIN: Final = f"""
UPDATE integrations SET wakeup_at = clock_timestamp() WHERE id = $1
RETURNING workspace_id, kind, config, is_ordered, failures, clock_timestamp() AS now,
  is_probing OR failures >= $2 AS is_half_open,
  status = 'active' AND deleted_at IS NULL AND coalesce(paused_until < clock_timestamp(), true)
    AND NOT {is_held_sql("workspace_id")} AS is_open,
  coalesce(held_until > clock_timestamp(), false) AS is_held, filter
"""


def _claim_sql(chosen: str) -> str:
    return f"""
UPDATE deliveries d
SET attempts = attempts + 1, due_at = clock_timestamp() + $lease::interval,
    losses = losses + (claimed_at IS NOT NULL)::int, claimed_at = clock_timestamp()
FROM ({chosen}) AS c
WHERE d.id = c.id
RETURNING d.id AS delivery_id, d.event_id, d.type, d.subject, d.sequence, d.body, d.events AS digest_count,
  d.attempts AS attempt, d.refusals, d.losses, d.ticket IS NOT NULL AS has_ticket, d.entries
"""


_CLAIM_UNORDERED: Final = _claim_sql("""
  SELECT id FROM deliveries
  WHERE integration_id = $integration_id AND state = 'pending' AND due_at <= clock_timestamp()
  ORDER BY due_at LIMIT $limit FOR NO KEY UPDATE""")

_CLAIM_ORDERED: Final = _claim_sql("""
  SELECT id FROM (
    SELECT id, due_at FROM deliveries WHERE integration_id = $integration_id AND state = 'pending'
    ORDER BY sequence, id LIMIT $limit) AS first
  WHERE first.due_at <= clock_timestamp()""")

# Only test deliveries have sequence 0. Index: `deliveries_ordered`.
_CLAIM_TESTS: Final = _claim_sql("""
  SELECT id FROM deliveries
  WHERE integration_id = $integration_id AND state = 'pending' AND sequence = 0
    AND due_at <= clock_timestamp()
  ORDER BY id LIMIT $limit FOR NO KEY UPDATE""")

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


async def claim_deliveries(
    conn: Connection, integration_id: UUID, keyring: Keyring, base_url: str = ""
) -> DeliveryBatch | None:
    """Reserve the messages that are due to be sent to an integration. Return None if there are none.

    The caller must commit before sending the messages, and call `release_sender` when it stops sending.
    Links to the console start with `base_url`.

    If the integration requires ordered delivery or has been failing, messages are reserved one at a time. So
    are a tracker's, or two messages about one finding could each create a ticket. If the receiver asked for a
    pause with `Retry-After`, only test messages are reserved until the pause ends.

    If the integration's secrets cannot be decrypted, the error is returned in the batch's `secrets_error`
    instead of being raised. The caller can then record it in the delivery log.
    """
    endpoint = await conn.fetchrow(_BEGIN, integration_id, BREAKER_THRESHOLD)
    if endpoint is None or not endpoint["is_open"]:
        return None
    is_tracker = endpoint["kind"] in TICKET_KINDS
    limit = (
        1 if endpoint["is_ordered"] or endpoint["is_half_open"] or is_tracker else MAX_CONCURRENT_DELIVERIES
    )
    statement = _CLAIM_ORDERED if endpoint["is_ordered"] else _CLAIM_UNORDERED
    statement = _CLAIM_TESTS if endpoint["is_held"] else statement
    rows = await query.fetch_records(conn, statement, integration_id=integration_id, limit=limit, lease=LEASE)
    if not rows:
        return None
    ref = IntegrationRef(endpoint["workspace_id"], integration_id)
    credentials, secrets_error = IntegrationSecrets({}, ()), None
    try:
        credentials = await secrets.decrypt_secrets(conn, ref, keyring)
    except (Unavailable, Defect) as error:
        secrets_error = f"The integration's secrets cannot be read: {error.detail}"
    claimed = tuple(ClaimedDelivery(**row) for row in rows)
    if is_tracker and claimed[0].type in ANNOUNCEMENTS:
        # A ticket needs the due date, and the projects lane may not have handled the same event yet.
        finding_id = UUID(claimed[0].body["resourceId"])
        await apply_asset_changes(conn, ref.workspace_id, [AffectedAsset(finding_id=finding_id)])
    scope = EventFilter.model_validate(endpoint["filter"]).scope
    limited = [await _limit(conn, ref, scope, each) for each in claimed]
    claimed = tuple(delivery for delivery, _ in limited)
    if endpoint["kind"] != IntegrationKind.WEBHOOK:
        texts = await describe_events(conn, [event for _, event in limited], base_url)
        claimed = tuple(replace(each, text=text) for each, text in zip(claimed, texts, strict=True))
    if is_tracker:
        claimed = (replace(claimed[0], known=await tickets.begin_attempt(conn, ref, claimed[0].subject)),)
    target = Endpoint(IntegrationKind(endpoint["kind"]), endpoint["config"], **asdict(credentials))
    return DeliveryBatch(ref, target, endpoint["now"], claimed, secrets_error)


async def _limit(
    conn: Connection, ref: IntegrationRef, scope: Scope, delivery: ClaimedDelivery
) -> tuple[ClaimedDelivery, EventSummary]:
    """Return a delivery and its event as its receiver may see them now. A finding's hosts can change."""
    body = delivery.body
    data = {"changes": body.get("changes"), **body.get("payload", {})}
    event = EventSummary(
        ref.workspace_id, delivery.type, delivery.subject, data, delivery.digest_count, delivery.entries
    )
    scope = await get_receiver_scope(conn, ref.workspace_id, scope, body.get("recipient"))
    [event] = await limit_to_scope(conn, scope, [event])
    if scope:
        payload = {name: event.data[name] for name in body["payload"]}
        body = {**body, "payload": payload, "changes": event.data["changes"]}
    return replace(delivery, body=body), event


async def finalize_attempts(
    conn: Connection, ref: IntegrationRef, attempts: Sequence[DeliveryAttempt]
) -> None:
    """Record the outcomes of attempts to send to an integration, and update its circuit breaker.

    Idempotent. If a delivery was marked as skipped while it was being sent, the attempt is logged but the
    delivery stays skipped.
    """
    health = await query.fetch_optional(conn, _LOCK_INTEGRATION, _IntegrationHealth, ref.integration_id)
    if health is None or not attempts:
        return
    updates, log_rows = [], []
    for attempt in attempts:
        key = (attempt.delivery.delivery_id, attempt.delivery.attempt)
        result = (attempt.status, attempt.error, attempt.duration_ms)
        url = attempt.ticket and (attempt.ticket.link or attempt.ticket.url)
        updates.append((*key, attempt.state, attempt.refusals, *result, url, attempt.retry_delay))
        log_rows.append(
            (*key, attempt.outcome, attempt.status, attempt.excerpt, attempt.error, attempt.duration_ms)
        )
    updated_ids = await query.fetch_values(conn, _FINALIZE, *zip(*updates, strict=True))
    await conn.execute(_INSERT_ATTEMPTS, *zip(*log_rows, strict=True))
    finalized = [attempt for attempt in attempts if attempt.delivery.delivery_id in updated_ids]
    for attempt in finalized:
        if known := attempt.delivery.known:
            is_certain = attempt.outcome in {DeliveryOutcome.ACCEPTED, DeliveryOutcome.REFUSED}
            await tickets.end_attempt(
                conn,
                ref,
                attempt.delivery.subject,
                attempt.ticket,
                attempt.error,
                may_exist=not attempt.ticket and bool(known.attempted_at or not is_certain),
            )
    events = [event for attempt in finalized for event in _build_attempt_events(health, attempt)]
    if sent := [attempt for attempt in finalized if attempt.outcome is not DeliveryOutcome.LOST]:
        events += await _update_health(conn, health, sent)
    await outbox.insert(conn, events)


async def _update_health(
    conn: Connection, health: _IntegrationHealth, attempts: Sequence[DeliveryAttempt]
) -> list[Envelope]:
    """Update an integration's circuit breaker from the outcomes of delivery attempts.

    The integration is disabled if its endpoint no longer exists or has been failing for days. Returns the
    events that the caller should publish.
    """
    outcomes = {attempt.outcome for attempt in attempts}
    if DeliveryOutcome.GONE in outcomes:
        return await _disable(conn, health, "gone", "The endpoint reported that it no longer exists.")
    retry_after = max(clamp_retry_after(attempt.retry_after_s) for attempt in attempts)
    if DeliveryOutcome.ACCEPTED in outcomes:
        # A success does not cancel the `Retry-After` of another attempt.
        await conn.execute(_RECORD_SUCCESS, health.id, retry_after)
        recovered = EVENT_CATALOG.integration.endpoint.recovered
        return [build_event(recovered, health, health.now.isoformat())] if health.is_probing else []
    is_transient = DeliveryOutcome.TRANSIENT_FAILURE in outcomes
    pause = breaker_delay(health.failures + len(attempts)) if is_transient else timedelta(0)
    await conn.execute(_RECORD_FAILURES, health.id, len(attempts), pause, retry_after)
    if should_disable(health.failing_since or health.now, health.now):
        return await _disable(conn, health, "failing", f"All attempts failed for {DISABLE_AFTER.days} days.")
    return []


async def _disable(conn: Connection, health: _IntegrationHealth, reason: str, error: str) -> list[Envelope]:
    statement = (
        update(integrations)
        .filter_by(id=health.id, status="active")
        .values(status="disabled", disabled_reason=reason, version=integrations.c.version + 1)
    )
    version = await query.fetch_value(conn, statement.returning(integrations.c.version))
    if version is None:
        return []
    await skip_pending_deliveries(conn, health.id)
    return [build_event(EVENT_CATALOG.integration.endpoint.disabled, health, version, error=error)]


def _build_attempt_events(integration: IntegrationIdentity, attempt: DeliveryAttempt) -> list[Envelope]:
    """Build the events that announce a delivery's final outcome: success or permanent failure.

    Returns an empty list for a test message, and for a delivery that will be retried.
    """
    delivery = attempt.delivery
    if attempt.state is DeliveryState.PENDING or delivery.type == TEST_EVENT:
        return []
    build = partial(build_event, row=integration, ordinal=f"{delivery.delivery_id}/{delivery.attempt}")
    outcome = partial(build, delivery_id=delivery.delivery_id, cause=delivery.type)
    is_message, is_finding = integration.kind not in TICKET_KINDS, delivery.type in _TICKET_CHANGES
    if attempt.state is DeliveryState.FAILED:
        leaves = [EVENT_CATALOG.integration.delivery.failed]
        if is_message or is_finding:
            leaves.append(
                EVENT_CATALOG.notification.failed if is_message else EVENT_CATALOG.integration.sync.failed
            )
        return [outcome(leaf, error=attempt.error) for leaf in leaves]
    if is_message:
        return [outcome(EVENT_CATALOG.notification.sent)]
    if attempt.ticket is None:
        return []
    events = [outcome(EVENT_CATALOG.integration.sync.completed)]
    change = (
        EVENT_CATALOG.integration.ticket.created
        if attempt.is_new_ticket
        else _TICKET_CHANGES.get(delivery.type)
    )
    if get_triage_effect(delivery.type, delivery.body) == "close":
        change = EVENT_CATALOG.integration.ticket.closed
    if change and not delivery.has_ticket:
        kind, _, subject_id = delivery.subject.partition("/")
        finding_id = UUID(subject_id) if kind == "vulnerability" else None
        events.append(
            build(
                change,
                reference=(attempt.ticket.link or attempt.ticket.url)[:200],
                vulnerability_id=finding_id,
            )
        )
    return events
