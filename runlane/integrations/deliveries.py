# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Calls to deliver: one command for each endpoint and time, whoever finds that something is due.

The manner of nudges: what is called for is on the endpoint's row, and only the statement that makes it
earlier writes a command. Whoever begins to deliver empties it, under the lock of that row, so that it sees
what the call is about.

What is to be delivered: one row for each endpoint and event that it asks for, or one that counts many.

Written by the lane in the transaction of its turn; nothing is sent here. The endpoints are locked first, so
that none is switched off between being seen and being given a row, and no digest is sent while it still
counts.
"""

from collections import Counter
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final, TypeAlias
from uuid import UUID

from runlane.core import names
from runlane.db.commands import CommandKind
from runlane.db.connection import Connection, Record, encode_json
from runlane.events import Severity
from runlane.integrations.model import (
    DIGEST_ABOVE,
    DIGEST_WINDOW,
    TICKET_KINDS,
    IntegrationKind,
    is_louder,
    matches_filter,
    severities_from,
    supports_event,
)

# In an ordered endpoint nothing passes the first one. A test, which alone has no place on the bus, does not
# wait until the endpoint may be sent to. Indexes: `deliveries_pending`, `deliveries_ordered`.
_SCHEDULE_SENDERS: Final = f"""
WITH held AS (
  SELECT id, workspace_id, is_ordered, paused_until, held_until, wakeup_at,
    (SELECT t.due_at FROM deliveries t
     WHERE t.integration_id = i.id AND t.state = 'pending' AND t.sequence = 0
     ORDER BY t.id LIMIT 1) AS test_at
  FROM integrations i
  WHERE id = ANY($1::uuid[]) AND status = 'active' AND deleted_at IS NULL
  ORDER BY id FOR NO KEY UPDATE
), waiting AS (
  SELECT h.id, h.workspace_id, h.wakeup_at,
    greatest(least(greatest(first.due_at, h.held_until), h.test_at), h.paused_until) AS due_at
  FROM held h CROSS JOIN LATERAL (
    (SELECT d.due_at FROM deliveries d
     WHERE h.is_ordered AND d.integration_id = h.id AND d.state = 'pending'
     ORDER BY d.sequence, d.id LIMIT 1)
    UNION ALL
    (SELECT d.due_at FROM deliveries d
     WHERE NOT h.is_ordered AND d.integration_id = h.id AND d.state = 'pending'
     ORDER BY d.due_at LIMIT 1)
  ) AS first
), called AS (
  UPDATE integrations i SET wakeup_at = w.due_at FROM waiting w
  WHERE i.id = w.id AND (w.wakeup_at IS NULL OR w.wakeup_at > w.due_at)
  RETURNING i.workspace_id, i.id, w.due_at
), written AS (
  INSERT INTO commands (workspace_id, kind, workflow_id, due_at)
  SELECT workspace_id, '{CommandKind.DELIVER}', '{names.DELIVER_PREFIX}' || id, due_at FROM called
  RETURNING 1
)
SELECT count(*)::int, pg_notify('{names.COMMANDS_CHANNEL}', '') FROM written
"""

LATE: Final = timedelta(minutes=1)
"""A delivery that has been due for so long is one that nobody makes."""

_OVERDUE: Final = """
SELECT i.id FROM integrations i
WHERE i.id > $1 AND i.status = 'active' AND i.deleted_at IS NULL
  AND coalesce(greatest(i.paused_until, i.held_until) < clock_timestamp() - $3::interval, true)
  AND EXISTS (SELECT FROM deliveries d WHERE d.integration_id = i.id AND d.state = 'pending'
              AND d.due_at < clock_timestamp() - $3::interval)
ORDER BY i.id LIMIT $2
"""

_FORGET: Final = """
UPDATE integrations SET wakeup_at = NULL
WHERE id = ANY($1::uuid[]) AND wakeup_at < clock_timestamp() - $2::interval
"""


async def schedule_senders(conn: Connection, integration_ids: Sequence[UUID]) -> int:
    """Has the workflows of endpoints started when something is due there; returns how many it called.

    In the transaction of what is to be delivered. Harmless to repeat.
    """
    return int(await conn.fetchval(_SCHEDULE_SENDERS, list(integration_ids)))


async def find_overdue(conn: Connection, after: UUID, limit: int) -> list[UUID]:
    """Endpoints behind an id where something has been due for so long, and nobody delivers it."""
    return [row["id"] for row in await conn.fetch(_OVERDUE, after, limit, LATE)]


async def reschedule_senders(conn: Connection, integration_ids: Sequence[UUID]) -> list[UUID]:
    """Calls for endpoints once more whose call is that old: its workflow was lost. Harmless to repeat."""
    await conn.execute(_FORGET, list(integration_ids), LATE)
    await schedule_senders(conn, integration_ids)
    return list(integration_ids)


DIGEST_MARGIN: Final = timedelta(seconds=5)
"""A digest is sent so long after its window has closed."""

DISABLED: Final = "the integration was disabled"


@dataclass(frozen=True, slots=True)
class OutboundEvent:
    """An event as endpoints get it. `is_bulk`: one act has set off many of them."""

    workspace_id: UUID
    event_id: UUID
    type: str
    subject: str
    sequence: int
    severity: str
    run_id: UUID | None
    is_bulk: bool
    body: Mapping[str, object]


_Group: TypeAlias = tuple[UUID, str, UUID | None]
"""Workspace, type and run: what is told as one when there is too much of it."""


@dataclass(slots=True)
class _Row:
    """A delivery to be written. `digest`: the window that it counts in, and when that began.

    `event`: the first one, whose id it has; `loudest`: what it says.
    """

    endpoint: Record
    event: OutboundEvent
    loudest: OutboundEvent
    digest: str | None = None
    started_at: datetime | None = None
    events: int = 1

    def take_in(self, event: OutboundEvent) -> None:
        """Counts one more. The first of those that are equally loud is the one that is told."""
        self.events += 1
        if is_louder(event.severity, self.loudest.severity):
            self.loudest = event


_LOCK_INTEGRATIONS: Final = """
SELECT id, workspace_id, kind, events, min_severity, status, version FROM integrations
WHERE workspace_id = ANY($1::uuid[]) AND deleted_at IS NULL
ORDER BY id FOR NO KEY UPDATE
"""

_COUNT_IN_WINDOWS: Final = """
INSERT INTO delivery_windows AS w (workspace_id, type, run_id, started_at, events)
SELECT g.workspace_id, g.type, g.run_id, clock_timestamp(), g.events
FROM unnest($1::uuid[], $2::text[], $3::uuid[], $4::int[]) AS g (workspace_id, type, run_id, events)
ORDER BY g.workspace_id, g.type, g.run_id
ON CONFLICT (workspace_id, type, run_id) DO UPDATE SET
  started_at = CASE WHEN w.started_at > excluded.started_at - $5::interval THEN w.started_at
                  ELSE excluded.started_at END,
  events = excluded.events + CASE WHEN w.started_at > excluded.started_at - $5::interval THEN
  w.events ELSE 0 END
RETURNING workspace_id, type, run_id, started_at, events
"""

EXISTING_DELIVERIES: Final = """
SELECT i.id AS integration_id, e.id AS event_id
FROM unnest($1::uuid[]) AS i (id) CROSS JOIN unnest($2::uuid[]) AS e (id)
CROSS JOIN LATERAL (
  SELECT FROM deliveries d WHERE d.integration_id = i.id AND d.event_id = e.id LIMIT 1) AS known
"""
"""Each pair is looked up by the unique index: read by endpoint, it would be the whole log of each."""

_LEVELS: Final = ", ".join(f"'{each}'" for each in Severity)

_INSERT: Final = """
INSERT INTO deliveries
  (workspace_id, integration_id, event_id, type, severity, subject, sequence, body, digest, events, due_at,
   state, ended_at, error)
SELECT r.workspace_id, r.integration_id, r.event_id, r.type, r.severity, r.subject, r.sequence, r.body::jsonb,
  r.digest, r.events, coalesce(r.due_at, clock_timestamp()),
  CASE WHEN r.enabled THEN 'pending' ELSE 'skipped' END,
  CASE WHEN NOT r.enabled THEN clock_timestamp() END, CASE WHEN NOT r.enabled THEN $13::text END
FROM unnest($1::uuid[], $2::uuid[], $3::uuid[], $4::text[], $5::text[], $6::text[], $7::bigint[], $8::text[],
            $9::text[], $10::int[], $11::timestamptz[], $12::boolean[])
  AS r (workspace_id, integration_id, event_id, type, severity, subject, sequence, body, digest, events,
        due_at, enabled)
"""

_INSERT_INDIVIDUAL: Final = f"{_INSERT} ON CONFLICT (integration_id, event_id, replay) DO NOTHING"

_UPSERT_DIGESTS: Final = f"""
{_INSERT}
ON CONFLICT (integration_id, digest) WHERE digest IS NOT NULL AND replay = 0
DO UPDATE SET
  events = deliveries.events + excluded.events,
  (severity, subject, body) = (
    SELECT each.severity, each.subject, each.body
    FROM (VALUES (0, deliveries.severity, deliveries.subject, deliveries.body),
                 (1, excluded.severity, excluded.subject, excluded.body))
      AS each (ordinal, severity, subject, body)
    ORDER BY array_position(ARRAY[{_LEVELS}], each.severity) DESC, each.ordinal LIMIT 1)
"""


async def enqueue_deliveries(conn: Connection, events: Sequence[OutboundEvent]) -> int:
    """Writes what endpoints get of these events, in their order, and calls for what is due; returns the rows.

    A digest has the id of its first event, and says what the loudest of them says. What an endpoint was
    given already, as when a person wanted the past delivered, is in none.
    """
    endpoints = await conn.fetch(_LOCK_INTEGRATIONS, list({event.workspace_id for event in events}))
    heard = [event for event in events if any(_wants(endpoint, event) for endpoint in endpoints)]
    if not heard:
        return 0
    windows = await _count(conn, heard)
    crowded = _crowded(heard, windows)
    had = await _had(conn, endpoints, list(crowded))
    rows = _rows(endpoints, heard, crowded, had)
    each = [row for row in rows if row.digest is None]
    digests = [row for row in rows if row.digest is not None]
    for statement, chosen in ((_INSERT_INDIVIDUAL, each), (_UPSERT_DIGESTS, digests)):
        if chosen:
            await conn.execute(statement, *_columns(chosen), DISABLED)
    await schedule_senders(conn, sorted({row.endpoint["id"] for row in rows}))
    return len(rows)


@dataclass(slots=True)
class _Window:
    """How many events of a group came before those of this turn, and since when."""

    started_at: datetime
    before: int


async def _count(conn: Connection, events: Sequence[OutboundEvent]) -> dict[_Group, _Window]:
    came = Counter(_group(event) for event in events)
    columns = [list(column) for column in zip(*came, strict=True)]
    rows = await conn.fetch(_COUNT_IN_WINDOWS, *columns, list(came.values()), DIGEST_WINDOW)
    found = {(row["workspace_id"], row["type"], row["run_id"]): row for row in rows}
    return {group: _Window(row["started_at"], row["events"] - came[group]) for group, row in found.items()}


def _crowded(events: Sequence[OutboundEvent], windows: Mapping[_Group, _Window]) -> dict[UUID, datetime]:
    """Events that are too many to be told one by one, and when the window of each began."""
    found = {}
    for event in events:
        window = windows[_group(event)]
        window.before += 1
        if event.is_bulk or window.before > DIGEST_ABOVE:
            found[event.event_id] = window.started_at
    return found


async def _had(
    conn: Connection, endpoints: Sequence[Record], event_ids: Sequence[UUID]
) -> set[tuple[UUID, UUID]]:
    """Endpoints, each with an event of these that it was given before."""
    if not event_ids:
        return set()
    rows = await conn.fetch(EXISTING_DELIVERIES, [endpoint["id"] for endpoint in endpoints], event_ids)
    return {(row["integration_id"], row["event_id"]) for row in rows}


def _rows(
    endpoints: Sequence[Record],
    events: Sequence[OutboundEvent],
    crowded: Mapping[UUID, datetime],
    had: Container[tuple[UUID, UUID]],
) -> list[_Row]:
    rows: list[_Row] = []
    digests: dict[tuple[UUID, str], _Row] = {}
    for event in events:
        started_at = crowded.get(event.event_id)
        for endpoint in endpoints:
            if not _wants(endpoint, event):
                continue
            if (
                started_at is None or IntegrationKind(endpoint["kind"]) in TICKET_KINDS
            ):  # a ticket is about one finding
                rows.append(_Row(endpoint, event, event))
            elif (endpoint["id"], event.event_id) not in had:
                # what was skipped while the endpoint was off takes in nothing that comes when it is on again
                name = f"{event.type}/{event.run_id}/{started_at.isoformat()}/{endpoint['version']}"
                if known := digests.get((endpoint["id"], name)):
                    known.take_in(event)
                else:
                    digests[endpoint["id"], name] = row = _Row(endpoint, event, event, name, started_at)
                    rows.append(row)
    return rows


def _wants(endpoint: Record, event: OutboundEvent) -> bool:
    if endpoint["workspace_id"] != event.workspace_id or not supports_event(
        IntegrationKind(endpoint["kind"]), event.type
    ):
        return False
    if event.severity not in severities_from(endpoint["min_severity"]):
        return False
    return not endpoint["events"] or any(matches_filter(entry, event.type) for entry in endpoint["events"])


def _group(event: OutboundEvent) -> _Group:
    return event.workspace_id, event.type, event.run_id


def _columns(rows: Sequence[_Row]) -> tuple[list[object], ...]:
    after = DIGEST_WINDOW + DIGEST_MARGIN
    return (
        [row.event.workspace_id for row in rows],
        [row.endpoint["id"] for row in rows],
        [row.event.event_id for row in rows],
        [row.event.type for row in rows],
        [row.loudest.severity for row in rows],
        [row.loudest.subject for row in rows],
        [row.event.sequence for row in rows],
        [encode_json(row.loudest.body) for row in rows],
        [row.digest for row in rows],
        [row.events for row in rows],
        [row.started_at + after if row.started_at else None for row in rows],
        [row.endpoint["status"] == "active" for row in rows],
    )
