# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Events from before an endpoint was connected, delivered to it afterwards: from the outbox, then the trail.

The lane tells an endpoint only of what comes once it is there. What a person wants told of the time before
becomes rows like any other; an event that has one has had its turn.

The log of deliveries, and what a person has sent once more. Rows that have ended are never changed.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final
from uuid import UUID, uuid4

from sqlalchemy import select

from runlane.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.core import names
from runlane.core.errors import Conflict, Invalid, NotFound
from runlane.db.connection import Connection, Record, encode_json
from runlane.db.pagination import Orders, Page, PageRequest, fetch_page
from runlane.db.tables import deliveries
from runlane.events import EVENT_POLICY, BusEvent, Envelope
from runlane.events.outbound import outbound_body
from runlane.integrations.deliveries import schedule_senders
from runlane.integrations.model import (
    TEST_EVENT,
    DeliveryState,
    IntegrationKind,
    find_filter_errors,
    is_deliverable,
    matches_filter,
    severities_from,
    severity_of,
    supports_event,
)
from runlane.integrations.secrets import IntegrationRef

MAX_REPLAY_SIZE: Final = 1_000
"""Deliveries of one replay."""

_ID_MARGIN_MS: Final = 1_000

ORDERS: Final[Orders] = {"created_at": (deliveries.c.id,)}

_SHOWN: Final = (
    "id", "integration_id", "event_id", "replay", "type", "severity", "subject", "sequence", "events",
    "state", "attempts", "losses", "due_at", "status", "error", "ticket", "duration_ms", "created_at",
    "ended_at",
)  # fmt: skip
_COLUMNS: Final = ", ".join(_SHOWN)


@dataclass(frozen=True, slots=True)
class ReplayFilter:
    """Deliveries of an endpoint that were made since a time. `state` None: whatever became of them."""

    since: datetime
    state: DeliveryState | None
    limit: int = MAX_REPLAY_SIZE


@dataclass(frozen=True, slots=True)
class ReplayResult:
    """How many are to be delivered once more, and whether there are more of that kind."""

    deliveries: int
    has_more: bool


_FIND: Final = f"SELECT {_COLUMNS}, body FROM deliveries WHERE workspace_id = $1 AND id = $2"

_ATTEMPTS: Final = """
SELECT attempt, outcome, status, excerpt, error, duration_ms, ended_at FROM delivery_attempts
WHERE workspace_id = $1 AND delivery_id = $2 ORDER BY attempt
"""

_IS_KNOWN: Final = "SELECT EXISTS (SELECT FROM integrations WHERE workspace_id = $1 AND id = $2)"

_HOLD: Final = """
SELECT id, kind, name, status, events, min_severity, created_at FROM integrations
WHERE workspace_id = $1 AND id = $2 AND deleted_at IS NULL FOR NO KEY UPDATE
"""

_OPEN: Final = f"""
SELECT {_COLUMNS} FROM deliveries WHERE integration_id = $1 AND event_id = $2 AND state = 'pending'
"""

# Numbers of replays are drawn under the lock of the endpoint's row.
_COPY_FOR_REPLAY: Final = f"""
INSERT INTO deliveries
  (workspace_id, integration_id, event_id, replay, type, severity, subject, sequence, body, digest, events,
   ticket)
SELECT d.workspace_id, d.integration_id, d.event_id,
  (SELECT max(o.replay) + 1 FROM deliveries o
   WHERE o.integration_id = d.integration_id AND o.event_id = d.event_id),
  d.type, d.severity, d.subject, d.sequence, d.body, d.digest, d.events, d.ticket
FROM deliveries d WHERE d.id = ANY($1::uuid[])
ORDER BY d.sequence, d.id
RETURNING {_COLUMNS}
"""

# Of each event the latest; one that is still to be delivered is left alone. Index: `deliveries_list`.
_REPLAYABLE: Final = f"""
SELECT id FROM (
  SELECT DISTINCT ON (d.event_id) d.id, d.event_id, d.state, d.sequence FROM deliveries d
  WHERE d.integration_id = $1 AND d.id >= $5 AND d.created_at >= $2 AND d.type <> '{TEST_EVENT}'
  ORDER BY d.event_id, d.replay DESC) AS latest
WHERE latest.state <> 'pending' AND ($3::text IS NULL OR latest.state = $3)
ORDER BY latest.sequence, latest.id LIMIT $4
"""

_TEST: Final = f"""
INSERT INTO deliveries (workspace_id, integration_id, event_id, type, subject, sequence, body)
VALUES ($1, $2, $3, '{TEST_EVENT}', $4, 0, $5)
RETURNING {_COLUMNS}
"""

_UNPAUSE: Final = "UPDATE integrations SET paused_until = NULL, wakeup_at = NULL WHERE id = $1"


async def list_deliveries(conn: Connection, of: IntegrationRef, page: PageRequest) -> Page[dict[str, object]]:
    """Deliveries of an endpoint, disconnected or not; the newest first. Index: `deliveries_list`.

    Raises:
        NotFound: `integration.not_found`.
    """
    if not await conn.fetchval(_IS_KNOWN, of.workspace_id, of.integration_id):
        raise NotFound("no such integration", code="integration.not_found")
    statement = select(*(deliveries.c[name] for name in _SHOWN)).where(
        deliveries.c.workspace_id == of.workspace_id, deliveries.c.integration_id == of.integration_id
    )
    return await fetch_page(conn, statement, ORDERS, page)


async def get_delivery(conn: Connection, workspace_id: UUID, delivery_id: UUID) -> dict[str, object]:
    """One delivery, with its body and how each attempt at it went.

    Raises:
        NotFound: `delivery.not_found`.
    """
    row = await conn.fetchrow(_FIND, workspace_id, delivery_id)
    if row is None:
        raise _not_found()
    attempts = await conn.fetch(_ATTEMPTS, workspace_id, delivery_id)
    return {**row, "tries": [dict(each) for each in attempts]}


async def replay_delivery(
    conn: Connection, workspace_id: UUID, delivery_id: UUID, audit: AuditContext
) -> dict[str, object]:
    """Has an event delivered once more, as another row; the receiver knows it by the same id.

    Repeatable: while it is still to be delivered, that row is the answer.

    Raises:
        NotFound: `delivery.not_found`, `integration.not_found`.
        Conflict: `integration.disabled`.
    """
    row = await conn.fetchrow(_FIND, workspace_id, delivery_id)
    if row is None:
        raise _not_found()
    place = IntegrationRef(workspace_id, row["integration_id"])
    await hold(conn, place)
    if open_row := await conn.fetchrow(_OPEN, place.integration_id, row["event_id"]):
        return dict(open_row)
    (again,) = await conn.fetch(_COPY_FOR_REPLAY, [delivery_id])
    await schedule_senders(conn, [place.integration_id])
    deed = AuditEntry(
        AuditAction.DELIVERY_REPLAY,
        workspace_id,
        names.integration_subject(place.integration_id),
        ordinal=str(again["id"]),
        value=str(delivery_id),
    )
    await record_audit(conn, audit, deed)
    return dict(again)


async def replay_since(
    conn: Connection, of: IntegrationRef, chosen: ReplayFilter, audit: AuditContext
) -> ReplayResult:
    """Has what was made since a time delivered once more, the oldest first and so many at most.

    A second call finds what the first one has made still to be delivered, and goes on behind it.

    Raises:
        NotFound: `integration.not_found`.
        Conflict: `integration.disabled`.
    """
    await hold(conn, of)
    rows = await conn.fetch(
        _REPLAYABLE, of.integration_id, chosen.since, chosen.state, chosen.limit + 1, _first_id(chosen.since)
    )
    ids = [row["id"] for row in rows[: chosen.limit]]
    if ids:
        await conn.execute(_COPY_FOR_REPLAY, ids)
        await schedule_senders(conn, [of.integration_id])
        deed = AuditEntry(
            AuditAction.DELIVERIES_REPLAY,
            of.workspace_id,
            names.integration_subject(of.integration_id),
            ordinal=str(ids[0]),
            value=f"{len(ids)} since {chosen.since.isoformat()}",
        )
        await record_audit(conn, audit, deed)
    return ReplayResult(len(ids), len(rows) > chosen.limit)


async def send_test(conn: Connection, of: IntegrationRef) -> dict[str, object]:
    """Has a test sent, which is no event; it does not wait for an endpoint that is left alone for a while.

    Raises:
        NotFound: `integration.not_found`.
        Conflict: `integration.disabled`.
    """
    endpoint = await hold(conn, of)
    body = {
        "type": TEST_EVENT,
        "workspaceId": str(of.workspace_id),
        "occurredAt": (await conn.fetchval("SELECT clock_timestamp()")).isoformat(),
        "outcome": "success",
        "actor": None,
        "resourceType": "integration",
        "resourceId": str(of.integration_id),
        "changes": {},
        "metadata": {},
        "payload": {"name": endpoint["name"], "kind": endpoint["kind"]},
    }
    subject = names.integration_subject(of.integration_id)
    (row,) = await conn.fetch(_TEST, of.workspace_id, of.integration_id, uuid4(), subject, body)
    await conn.execute(_UNPAUSE, of.integration_id)
    await schedule_senders(conn, [of.integration_id])
    return dict(row)


async def hold(conn: Connection, of: IntegrationRef) -> Record:
    """Locks an endpoint that may be sent to.

    Raises:
        NotFound: `integration.not_found`.
        Conflict: `integration.disabled`.
    """
    row = await conn.fetchrow(_HOLD, of.workspace_id, of.integration_id)
    if row is None:
        raise NotFound("no such integration", code="integration.not_found")
    if row["status"] != "active":
        raise Conflict("the integration is disabled: enable it first", code="integration.disabled")
    return row


def _first_id(moment: datetime) -> UUID:
    """An id below those of all rows that were made at that time or later: ids are older than their rows."""
    return UUID(int=max(int(moment.timestamp() * 1_000) - _ID_MARGIN_MS, 0) << 80)


def _not_found() -> NotFound:
    return NotFound("no such delivery", code="delivery.not_found")


@dataclass(frozen=True, slots=True)
class BackfillFilter:
    """Events of a time. `types`: as an endpoint asks for them; none: all that it gets.

    `until` None: until it was connected.
    """

    since: datetime
    until: datetime | None = None
    types: Sequence[str] = ()
    limit: int = MAX_REPLAY_SIZE


# Of findings the severity stands in the event; of all others their policy was judged before.
_PAST_EVENTS: Final = """
SELECT * FROM (
  (SELECT o.bus_seq, o.event_id, o.workspace_id, o.type, o.subject, o.data, o.attributes, o.occurred_at
   FROM outbox o JOIN unnest($3::text[], $4::text[]) AS p (type, severity) ON p.type = o.type
   WHERE o.workspace_id = $1 AND o.bus_seq > (SELECT pruned_seq FROM bus_state)
     AND o.created_at >= $6 AND o.created_at < $7
     AND {is_loud} AND {is_new}
   ORDER BY o.bus_seq LIMIT $8)
  UNION ALL
  (SELECT o.bus_seq, o.event_id, o.workspace_id, o.type, o.subject, o.data,
     jsonb_strip_nulls(
       jsonb_build_object('actorid', o.actor_id, 'actortype', o.actor_type, 'outcome', o.outcome)),
     o.occurred_at
   FROM audit_events o JOIN unnest($3::text[], $4::text[]) AS p (type, severity) ON p.type = o.type
   WHERE o.workspace_id = $1 AND o.bus_seq <= (SELECT pruned_seq FROM bus_state)
     AND o.occurred_at >= $6 AND o.occurred_at < $7
     AND {is_loud} AND {is_new}
   ORDER BY o.bus_seq LIMIT $8)
) AS event
ORDER BY bus_seq LIMIT $8
""".format(
    is_loud="""coalesce(
       CASE WHEN starts_with(o.type, 'vulnerability.') THEN o.data->>'severity' END, p.severity)
       = ANY($5::text[])""",
    is_new="NOT EXISTS (SELECT FROM deliveries d WHERE d.integration_id = $2 AND d.event_id = o.event_id)",
)
"""Indexes: outbox_by_workspace, audit_events_bus, and the unique one of deliveries."""

_INSERT_PAST_EVENTS: Final = """
INSERT INTO deliveries (workspace_id, integration_id, event_id, type, severity, subject, sequence, body)
SELECT $1, $2, r.event_id, r.type, r.severity, r.subject, r.sequence, r.body::jsonb
FROM unnest($3::uuid[], $4::text[], $5::text[], $6::text[], $7::bigint[], $8::text[])
  AS r (event_id, type, severity, subject, sequence, body)
ON CONFLICT (integration_id, event_id, replay) DO NOTHING
"""


async def backfill(
    conn: Connection, of: IntegrationRef, past: BackfillFilter, audit: AuditContext
) -> ReplayResult:
    """Has events of a time before an endpoint was connected delivered to it, the oldest first, one by one.

    As far as it asks for them, and so many at most; a second call goes on behind the first.

    Raises:
        NotFound: `integration.not_found`.
        Conflict: `integration.disabled`.
        Invalid: `integration.events`, an entry means nothing; `integration.time`, the time is none.
    """
    endpoint = await hold(conn, of)
    until = min(past.until or endpoint["created_at"], endpoint["created_at"])
    if past.since >= until:
        detail = "a time before the integration was connected is needed, and an end behind its beginning"
        raise Invalid(detail, code="integration.time", fields={"since": detail})
    types = _types(endpoint, past.types)
    rows = await conn.fetch(
        _PAST_EVENTS, of.workspace_id, of.integration_id, list(types), list(types.values()),
        severities_from(endpoint["min_severity"]), past.since, until, past.limit + 1,
    )  # fmt: skip
    events = [_event(row) for row in rows[: past.limit]]
    if events:
        await conn.execute(_INSERT_PAST_EVENTS, of.workspace_id, of.integration_id, *_columns(events))
        await schedule_senders(conn, [of.integration_id])
        deed = AuditEntry(
            AuditAction.DELIVERIES_REPLAY,
            of.workspace_id,
            names.integration_subject(of.integration_id),
            ordinal=f"past/{events[0].envelope.id}",
            value=f"{len(events)} of the past, since {past.since.isoformat()}",
        )
        await record_audit(conn, audit, deed)
    return ReplayResult(len(events), len(rows) > past.limit)


def _types(endpoint: Record, wanted: Sequence[str]) -> dict[str, str]:
    """Types that the endpoint gets and that are wanted, with the severity that each has by policy."""
    kind = IntegrationKind(endpoint["kind"])
    if faults := find_filter_errors(kind, wanted):
        raise Invalid("some of the events mean nothing here", code="integration.events", fields=faults)
    filters = [each for each in (endpoint["events"], wanted) if each]
    return {
        name: str(policy.severity)
        for name, policy in EVENT_POLICY.items()
        if is_deliverable(name)
        and supports_event(kind, name)
        and all(any(matches_filter(entry, name) for entry in entries) for entries in filters)
    }


def _event(row: Record) -> BusEvent:
    said = {name: str(value) for name, value in row["attributes"].items()}
    sent = Envelope(row["event_id"], row["type"], row["workspace_id"], row["subject"], row["data"], said)
    return BusEvent(sent, row["bus_seq"], row["occurred_at"])


def _columns(events: Sequence[BusEvent]) -> tuple[list[object], ...]:
    sent = [event.envelope for event in events]
    return (
        [each.id for each in sent],
        [each.type for each in sent],
        [severity_of(each.type, each.data) for each in sent],
        [each.subject for each in sent],
        [event.sequence for event in events],
        [encode_json(outbound_body(event)) for event in events],
    )
