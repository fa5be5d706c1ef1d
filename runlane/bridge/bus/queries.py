# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Queries that list and count events.

Every event stays in the outbox table for 7 days. After that, an event is listed only if it is in the audit
log.
"""

from dataclasses import asdict, dataclass
from datetime import datetime
from typing import Final
from uuid import UUID

from sqlalchemy import select

from runlane.bridge.bus.outbox import UNSEQUENCED_EVENTS
from runlane.bridge.bus.outbox_rows import MAX_BATCH_EVENTS
from runlane.core.errors import Invalid
from runlane.core.read_models import described, read_model
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.crud import not_found
from runlane.db.pagination import PageRequest
from runlane.db.tables import bus_state

_NO_CURSOR: Final = 2**63 - 1

_SUBJECT: Final = "($subject::text IS NULL OR subject = $subject)"


def _in_range_sql(column: str) -> str:
    return f"""($since::timestamptz IS NULL OR {column} >= $since)
  AND ($until::timestamptz IS NULL OR {column} < $until)"""


def _build_list_query(workspace: str) -> str:
    """Build the SQL that lists one page of events, newest first, from the outbox and the audit log.

    `workspace` is an SQL condition, such as `workspace_id = $workspace_id`.
    """
    # Do not simplify the conditions on `type` and `batch_last_seq`: with the obvious forms, the planner
    # underestimates the matching rows and sorts the whole outbox instead of using its index.
    return f"""
SELECT * FROM (
  (SELECT bus_seq AS sequence, event_id, workspace_id, type, subject, occurred_at, attributes, data,
     'outbox' AS stored_in
   FROM outbox
   WHERE {workspace} AND bus_seq < $before::bigint AND {_SUBJECT} AND {_in_range_sql("created_at")}
     AND batch_last_seq < least($before, {2**62}) + {MAX_BATCH_EVENTS}
     AND bus_seq > (SELECT pruned_seq FROM bus_state)
     AND ($types::text[] IS NULL OR $types && batch_types
       AND CASE WHEN type = ANY ($types) THEN true ELSE false END)
   ORDER BY batch_last_seq DESC, bus_seq DESC LIMIT $limit)
  UNION ALL
  (SELECT bus_seq, event_id, workspace_id, type, subject, occurred_at,
     jsonb_strip_nulls(jsonb_build_object(
       'actorid', actor_id, 'actortype', actor_type, 'actorissuers', actor_issuers, 'outcome', outcome)),
     data, 'audit'
   FROM audit_events
   WHERE {workspace} AND bus_seq < $before AND bus_seq <= (SELECT pruned_seq FROM bus_state) AND {_SUBJECT}
     AND ($types IS NULL OR type = ANY ($types)) AND {_in_range_sql("occurred_at")}
   ORDER BY bus_seq DESC LIMIT $limit)
) AS event
ORDER BY sequence DESC LIMIT $limit
"""


LIST_EVENTS: Final = _build_list_query("workspace_id = $workspace_id")
"""Lists one workspace's events. Uses the indexes outbox_by_workspace and audit_events_bus."""

LIST_ALL_EVENTS: Final = _build_list_query("true")
"""Lists the events of all workspaces. Uses the indexes outbox_by_sequence and audit_events_all."""

_COUNT_BY_TYPE: Final = (
    "SELECT type, count(*) FROM outbox WHERE workspace_id = $1 GROUP BY type ORDER BY type"
)


@dataclass(frozen=True, slots=True)
class EventSearch:
    """Conditions that select events. None matches any value."""

    types: list[str] | None = None
    subject: str | None = None
    since: datetime | None = None
    until: datetime | None = None


@read_model
class Event:
    """A record of something that happened, such as a job completing."""

    sequence: int = described("Position in the global event order.")
    event_id: UUID
    workspace_id: UUID
    type: str
    subject: str
    occurred_at: datetime
    attributes: dict[str, object] = described("CloudEvents extension attributes, such as the actor.")
    data: dict[str, object]
    stored_in: str = described("`outbox`, or `audit` for an older event read from the audit log.")


@read_model
class EventPage:
    """One page of events."""

    items: list[Event]
    next: str | None = described(
        "Pass as `after` to get the next page; null on the last page. With a scope or a minimum "
        "severity, earlier pages can be short or empty."
    )
    complete_after: int = described(
        "All events after this sequence number can be listed and replayed. Earlier events are "
        "available only if they were audited."
    )


async def list_events(
    conn: Connection, workspace_id: UUID | None, filters: EventSearch, page: PageRequest
) -> EventPage:
    """List the events of one workspace, or of all workspaces (None), newest first.

    Raises:
        Invalid: `sort.unknown` or `cursor.invalid`.
    """
    if page.sort is not None:
        detail = "Events are always listed newest first. Remove the `sort` parameter."
        raise Invalid(detail, code="sort.unknown", fields={"sort": detail})
    page.reject_id_suffix()
    params = {"workspace_id": workspace_id, "before": _parse_cursor(page.after), "limit": page.limit + 1}
    statement = LIST_ALL_EVENTS if workspace_id is None else LIST_EVENTS
    rows = await query.fetch_all(conn, statement, Event, **asdict(filters), **params)
    items = rows[: page.limit]
    cursor = str(items[-1].sequence) if len(rows) > page.limit else None
    return EventPage(items, cursor, await query.fetch_value(conn, select(bus_state.c.pruned_seq)))


async def get_event(conn: Connection, workspace_id: UUID, sequence: int) -> Event:
    """Return the workspace's event with this sequence number, or raise `event.not_found`."""
    params = {"workspace_id": workspace_id, "before": sequence + 1, "limit": 1}
    row = await query.fetch_optional(conn, LIST_EVENTS, Event, **asdict(EventSearch()), **params)
    if row is None or row.sequence != sequence:
        raise not_found(
            "event", sequence, "Events are deleted after 7 days unless they belong to the audit log."
        )
    return row


async def count_events(conn: Connection, workspace_id: UUID) -> dict[str, int]:
    """Count a workspace's events in the outbox by type."""
    rows = await conn.fetch(_COUNT_BY_TYPE, workspace_id)
    return {row[0]: row[1] for row in rows}


async def count_unpublished(conn: Connection) -> int:
    """Count the events of all workspaces that have not been published to Redis yet."""
    return int(await conn.fetchval(f"SELECT {UNSEQUENCED_EVENTS} + last_seq - published_seq FROM bus_state"))


def _parse_cursor(after: str | None) -> int:
    if after is None:
        return _NO_CURSOR
    if not (after.isascii() and after.isdigit() and int(after) <= _NO_CURSOR):
        detail = f"Invalid cursor {after[:40]!r}. Pass the `next` value of the previous page as `after`."
        raise Invalid(detail, code="cursor.invalid", fields={"after": detail})
    return int(after)
