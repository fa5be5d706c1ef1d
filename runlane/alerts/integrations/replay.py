# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Listing and resending an integration's past deliveries.

This module also sends test messages, and events that occurred before the integration was created.

Resending adds a new delivery row with the same event id, and leaves the original row unchanged. The functions
that queue deliveries raise `integration.not_found` or `integration.disabled` if the integration is missing or
disabled.
"""

from collections import Counter
from dataclasses import asdict, dataclass, field
from datetime import datetime
from typing import Final
from uuid import UUID

from sqlalchemy import func, select, update

from runlane.alerts.integrations.deliveries import (
    Draft,
    OutboundEvent,
    Subscriber,
    insert_deliveries,
    insert_message,
    record_tickets,
    route_events,
    schedule_senders,
)
from runlane.alerts.integrations.model import (
    FOLLOW_UP_EVENTS,
    TEST_EVENT,
    DeliveryOutcome,
    DeliveryState,
    list_receivable_types,
)
from runlane.alerts.integrations.secrets import IntegrationRef
from runlane.alerts.integrations.service import (
    NOT_FOUND_HINT,
    IntegrationRow,
    get_integration,
    is_integration,
    resolve_integration_filter,
)
from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.bridge.events import BusEvent, Envelope, Severity
from runlane.bridge.events.filters import list_types
from runlane.core import names
from runlane.core.errors import Conflict, Invalid
from runlane.core.read_models import described, read_model
from runlane.db import query
from runlane.db.connection import Connection, Record
from runlane.db.crud import not_found, require_found
from runlane.db.pagination import Orders, Page, PageRequest, fetch_page
from runlane.db.tables import deliveries, delivery_attempts, integrations
from runlane.inventory.event_filters import select_events
from runlane_sdk.event_filter import EventFilter

MAX_REPLAY_SIZE: Final = 1_000
ORDERS: Final[Orders] = {"created_at": (deliveries.c.id,)}

_ID_MARGIN_MS: Final = 1_000


@read_model
class Delivery:
    """A delivery and its status. It reports one event or summarizes several."""

    id: UUID
    integration_id: UUID
    event_id: UUID
    replay: int = described("The replay number, or 0 for the original delivery.")
    type: str
    severity: Severity
    subject: str
    sequence: int
    events: int = described("The number of events covered. A digest can cover many.")
    state: DeliveryState
    attempts: int
    losses: int = described("Attempts whose sender stopped before recording an outcome.")
    due_at: datetime = described("While pending, the time of the next attempt or of lease expiry.")
    status: int | None = described("The HTTP status of the last attempt.")
    error: str | None
    ticket: str | None
    duration_ms: int | None
    created_at: datetime
    ended_at: datetime | None
    successor_id: UUID | None = described("The latest redelivery of its event, unless this is that one.")


@read_model
class DeliveryAttemptLog:
    """One attempt to send a delivery."""

    attempt: int
    outcome: DeliveryOutcome
    status: int | None
    excerpt: str | None = described("The start of the response. Requires `integrations:write`.")
    error: str | None
    duration_ms: int
    ended_at: datetime


@read_model
class DeliveryDetail(Delivery):
    """A delivery, with its body and all attempts to send it."""

    body: dict[str, object]
    attempt_history: list[DeliveryAttemptLog]


@dataclass(frozen=True, slots=True)
class BackfillFilter:
    """Selects which past events to send to a newly created integration.

    `until` defaults to the integration's creation time. An event must match both `events`
    and the integration's own event filter.
    """

    since: datetime
    until: datetime | None = None
    events: EventFilter = field(default_factory=EventFilter)
    limit: int = MAX_REPLAY_SIZE


@read_model
class ReplayedDeliveries:
    """The number of messages queued by a request to send past events to an integration."""

    deliveries: int
    has_more: bool = described("True if more deliveries matched than one call can enqueue.")


_later: Final = deliveries.alias("later").c
_SUCCESSOR: Final = (
    select(_later.id)
    .where(_later.integration_id == deliveries.c.integration_id, _later.event_id == deliveries.c.event_id)
    .where(_later.replay > deliveries.c.replay)
    .order_by(_later.replay.desc())
    .limit(1)
    .scalar_subquery()
)
_DELIVERY_COLUMNS: Final = query.columns(deliveries, Delivery, successor_id=_SUCCESSOR)

# The lock on the integration's row keeps replay numbers unique.
_COPY_FOR_REPLAY: Final = """
INSERT INTO deliveries
  (workspace_id, integration_id, event_id, replay, type, severity, subject, sequence, body, digest, events,
   entries, ticket)
SELECT d.workspace_id, d.integration_id, d.event_id,
  (SELECT max(o.replay) + 1 FROM deliveries o
   WHERE o.integration_id = d.integration_id AND o.event_id = d.event_id),
  d.type, d.severity, d.subject, d.sequence, d.body, d.digest, d.events, d.entries, d.ticket
FROM deliveries d WHERE d.id = ANY($1::uuid[])
ORDER BY d.sequence, d.id
RETURNING *, NULL::uuid AS successor_id
"""

# The latest delivery of each event, unless it is still pending. Index: `deliveries_list`.
_REPLAYABLE: Final = f"""
SELECT id, type FROM (
  SELECT DISTINCT ON (d.event_id) d.id, d.type, d.event_id, d.state, d.sequence FROM deliveries d
  WHERE d.integration_id = $1 AND d.id >= $5 AND d.created_at >= $2 AND d.type <> '{TEST_EVENT}'
  ORDER BY d.event_id, d.replay DESC) AS latest
WHERE latest.state <> 'pending' AND ($3::text IS NULL OR latest.state = $3)
ORDER BY latest.sequence, latest.id LIMIT $4
"""

_IS_NEW: Final = """o.type = ANY($types) AND o.bus_seq > $after::bigint
  AND NOT EXISTS (SELECT FROM deliveries d
    WHERE d.integration_id = $integration_id AND d.event_id = o.event_id)"""

# The events of $types after the sequence number $after. They come from the outbox or, once pruned there,
# from the audit log. Indexes: `outbox_by_workspace`, `audit_events_bus`, and the unique one of `deliveries`.
_PAST_EVENTS: Final = f"""
SELECT * FROM (
  (SELECT o.bus_seq, o.event_id, o.workspace_id, o.type, o.subject, o.data, o.attributes, o.occurred_at
   FROM outbox o
   WHERE o.workspace_id = $workspace_id
     AND o.batch_last_seq > greatest($after, (SELECT pruned_seq FROM bus_state))
     AND o.created_at >= $since AND o.created_at < $until AND o.batch_types && $types::text[] AND {_IS_NEW}
   ORDER BY o.batch_last_seq, o.bus_seq LIMIT $limit)
  UNION ALL
  (SELECT o.bus_seq, o.event_id, o.workspace_id, o.type, o.subject, o.data,
     jsonb_strip_nulls(jsonb_build_object('actorid', o.actor_id, 'actortype', o.actor_type,
       'actorissuers', o.actor_issuers, 'outcome', o.outcome)),
     o.occurred_at
   FROM audit_events o
   WHERE o.workspace_id = $workspace_id AND o.bus_seq <= (SELECT pruned_seq FROM bus_state)
     AND o.occurred_at >= $since AND o.occurred_at < $until AND {_IS_NEW}
   ORDER BY o.bus_seq LIMIT $limit)
) AS event
ORDER BY bus_seq LIMIT $limit
"""


async def list_deliveries(conn: Connection, ref: IntegrationRef, page: PageRequest) -> Page[Delivery]:
    """List the deliveries of an integration, even if the integration was deleted."""
    # Uses the index deliveries_list.
    if not await query.exists(conn, integrations, is_integration(ref)):
        raise not_found("integration", ref.integration_id, NOT_FOUND_HINT)
    statement = select(*_DELIVERY_COLUMNS).filter_by(**asdict(ref))
    return await fetch_page(conn, statement, ORDERS, page, Delivery)


async def get_delivery(conn: Connection, workspace_id: UUID, delivery_id: UUID) -> DeliveryDetail:
    """Return a delivery, or raise `delivery.not_found`."""
    statement = select(*_DELIVERY_COLUMNS, deliveries.c.body).filter_by(
        workspace_id=workspace_id, id=delivery_id
    )
    hint = "See `runlane api GET integrations/ID/deliveries`."
    row = require_found(await query.fetch_record(conn, statement), "delivery", delivery_id, hint)
    attempts = select(delivery_attempts).filter_by(workspace_id=workspace_id, delivery_id=delivery_id)
    history = await query.fetch_all(conn, attempts.order_by("attempt"), DeliveryAttemptLog)
    return DeliveryDetail(**row, attempt_history=history)


async def replay_delivery(
    conn: Connection, workspace_id: UUID, delivery_id: UUID, audit: AuditContext
) -> Delivery:
    """Queue a delivery's event to be sent to the same integration again, and return the new delivery.

    If the event is already waiting to be sent there, that pending delivery is returned instead.
    """
    original = await get_delivery(conn, workspace_id, delivery_id)
    ref = IntegrationRef(workspace_id, original.integration_id)
    await _lock_active(conn, ref)
    statement = select(*_DELIVERY_COLUMNS).filter_by(
        integration_id=ref.integration_id, event_id=original.event_id, state=DeliveryState.PENDING
    )
    if pending := await query.fetch_optional(conn, statement.limit(1), Delivery):
        return pending
    copy = await query.fetch_one(conn, _COPY_FOR_REPLAY, Delivery, [delivery_id])
    await _schedule_and_audit(conn, ref, audit, AuditAction.DELIVERY_REPLAY, str(delivery_id))
    return copy


async def retry_delivery(
    conn: Connection, workspace_id: UUID, delivery_id: UUID, audit: AuditContext
) -> bool:
    """Make the next attempt of a delivery due now, and end its integration's pause after failures.

    A receiver's `Retry-After` still applies.

    Returns:
        False, without a change, if the delivery has ended, is being sent or has had no attempt.
    """
    ref = IntegrationRef(workspace_id, (await get_delivery(conn, workspace_id, delivery_id)).integration_id)
    await _lock_active(conn, ref)
    waiting = update(deliveries).filter_by(
        workspace_id=workspace_id, id=delivery_id, state=DeliveryState.PENDING, claimed_at=None
    )
    due_at = func.least(deliveries.c.due_at, query.clock_timestamp())
    if not await query.execute(conn, waiting.where(deliveries.c.attempts > 0).values(due_at=due_at)):
        return False
    await query.execute(conn, update(integrations).where(is_integration(ref)).values(paused_until=None))
    await _schedule_and_audit(conn, ref, audit, AuditAction.DELIVERY_REPLAY, str(delivery_id))
    return True


async def replay_deliveries(
    conn: Connection, ref: IntegrationRef, since: datetime, state: DeliveryState | None, audit: AuditContext
) -> ReplayedDeliveries:
    """Queue an integration's past deliveries to be sent again, oldest first, starting at the time `since`.

    If `state` is given, only deliveries in that state are queued. Events that are already waiting to be sent
    are skipped. One call queues at most `MAX_REPLAY_SIZE` deliveries; call again immediately for the next
    batch.
    """
    await _lock_active(conn, ref)
    rows = await _find_replayable(conn, ref, since, state)
    ids = [row["id"] for row in rows[:MAX_REPLAY_SIZE]]
    if ids:
        await conn.execute(_COPY_FOR_REPLAY, ids)
        summary = f"{len(ids)} since {since.isoformat()}"
        await _schedule_and_audit(conn, ref, audit, AuditAction.DELIVERIES_REPLAY, summary)
    return ReplayedDeliveries(len(ids), len(rows) > MAX_REPLAY_SIZE)


async def count_replayable(
    conn: Connection, ref: IntegrationRef, since: datetime, state: DeliveryState | None
) -> Counter[str]:
    """Count the deliveries that `replay_deliveries` would queue, by event type."""
    await get_integration(conn, ref)
    return Counter(row["type"] for row in (await _find_replayable(conn, ref, since, state))[:MAX_REPLAY_SIZE])


async def _find_replayable(
    conn: Connection, ref: IntegrationRef, since: datetime, state: DeliveryState | None
) -> list[Record]:
    # A lower bound for the UUIDv7 ids, which are generated slightly before `created_at`.
    min_id = UUID(int=max(int(since.timestamp() * 1_000) - _ID_MARGIN_MS, 0) << 80)
    return await conn.fetch(_REPLAYABLE, ref.integration_id, since, state, MAX_REPLAY_SIZE + 1, min_id)


async def backfill(
    conn: Connection, ref: IntegrationRef, filters: BackfillFilter, audit: AuditContext
) -> ReplayedDeliveries:
    """Queue deliveries of events that occurred before the integration was created.

    The oldest events are queued first, each as a separate message. One call queues at most `filters.limit`
    events. Call again to queue the next batch: events that were already queued or sent are skipped.

    Raises:
        Invalid: `integration.time` if the time range is empty.
        Invalid, NotFound: As for `resolve_filter`.
    """
    # The lock would hold up the integrations lane during the search, so it is taken afterwards.
    integration = await get_integration(conn, ref)
    until = min(filters.until or integration.created_at, integration.created_at)
    if filters.since >= until:
        detail = (
            "`since` must be earlier than both `until` and the time when the integration was created. Use "
            f"a time before {until}."
        )
        raise Invalid(detail, code="integration.time", fields={"since": detail})
    wanted = await resolve_integration_filter(conn, ref.workspace_id, integration.kind, filters.events)
    subscriber = Subscriber(**{name: getattr(integration, name) for name in Subscriber.__match_args__})
    own = list_types(integration.filter, list_receivable_types(integration.kind, integration.filter.types))
    types = list_types(wanted, {*own, *FOLLOW_UP_EVENTS})
    search = {**asdict(ref), "types": types, "since": filters.since, "until": until}
    found: list[OutboundEvent] = []
    after = 0
    while len(found) <= filters.limit and (
        rows := await query.fetch_records(
            conn, _PAST_EVENTS, **search, after=after, limit=MAX_REPLAY_SIZE + 1
        )
    ):
        after, events = rows[-1]["bus_seq"], {each.facts: each for each in map(_to_event, rows)}
        selected = await select_events(conn, ref.workspace_id, wanted, events)
        selected = (await route_events(conn, [subscriber], selected))[subscriber.id]
        await record_tickets(conn, subscriber, selected)
        found += [events[each] for each in selected]
    await _lock_active(conn, ref)
    if chosen := found[: filters.limit]:
        await insert_deliveries(conn, [Draft([subscriber], [each]) for each in chosen])
        summary = f"{len(chosen)} backfilled since {filters.since.isoformat()}"
        await _schedule_and_audit(conn, ref, audit, AuditAction.DELIVERIES_REPLAY, summary)
    return ReplayedDeliveries(len(chosen), len(found) > filters.limit)


async def enqueue_test_delivery(conn: Connection, ref: IntegrationRef) -> Delivery:
    """Queue a test message for an integration.

    The message is sent even if other deliveries are paused because of failures or a `Retry-After` header. No
    event is published for it.
    """
    integration = await _lock_active(conn, ref)
    unpause = update(integrations).where(is_integration(ref)).values(paused_until=None, wakeup_at=None)
    await query.execute(conn, unpause)
    subject, data = (
        names.integration_subject(integration.id),
        {"name": integration.name, "kind": integration.kind},
    )
    message = await insert_message(conn, ref, TEST_EVENT, subject, data, sequence=0)
    return await query.fetch_one(
        conn, select(*_DELIVERY_COLUMNS).filter_by(id=message["id"], **asdict(ref)), Delivery
    )


async def _lock_active(conn: Connection, ref: IntegrationRef) -> IntegrationRow:
    row = await get_integration(conn, ref, lock=True)
    if row.status != "active":
        raise Conflict(f"Integration '{row.name}' is disabled. Enable it first.", code="integration.disabled")
    return row


async def _schedule_and_audit(
    conn: Connection, ref: IntegrationRef, audit: AuditContext, action: AuditAction, value: str
) -> None:
    await schedule_senders(conn, [ref.integration_id])
    subject = names.integration_subject(ref.integration_id)
    await record_audit(conn, audit, AuditEntry(action, ref.workspace_id, subject, ordinal=None, value=value))


def _to_event(row: Record) -> OutboundEvent:
    sequence, event_id, workspace_id, event_type, subject, data, attributes, occurred_at = row
    attributes = {name: str(value) for name, value in attributes.items()}
    envelope = Envelope(event_id, event_type, workspace_id, subject, data, attributes)
    return OutboundEvent(BusEvent(envelope, sequence, occurred_at))
