# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Queries that list and count events.

Every event stays in the outbox table for 7 days. After that, an event is listed only if it is in the audit
log.
"""

import re
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from datetime import datetime
from typing import Final, cast
from uuid import UUID

from sqlalchemy import select

from runlane.bridge.bus.outbox_rows import MAX_BATCH_EVENTS
from runlane.bridge.events import BusEvent, Envelope
from runlane.bridge.events.wire import to_fields
from runlane.core import names
from runlane.core.errors import Invalid
from runlane.core.read_models import described, read_model
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.crud import not_found
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.db.pagination import PageRequest
from runlane.db.tables import bus_state, run_triggers
from runlane.db.tables.bus import IS_NOT_ROUTINE

_NO_CURSOR: Final = 2**63 - 1

_SUBJECT: Final = "($subject::text IS NULL OR subject = $subject)"


def _in_range_sql(column: str) -> str:
    return f"""($since::timestamptz IS NULL OR {column} >= $since)
  AND ($until::timestamptz IS NULL OR {column} < $until)"""


def _build_list_query(condition: str, batches: str = "true", *, is_audit_log: bool = False) -> str:
    """Build the SQL that lists one page of events, newest first, from the outbox and the audit log.

    `condition` is SQL, such as `workspace_id = $workspace_id`, and `batches` a condition that
    applies to the outbox only.
    """
    if is_audit_log:
        batches = "false"
    audited = "true" if is_audit_log else "bus_seq <= (SELECT pruned_seq FROM bus_state)"
    # Do not simplify the conditions on `type` and `batch_last_seq`: with the obvious forms, the planner
    # underestimates the matching rows and sorts the whole outbox instead of using its index.
    return f"""
SELECT * FROM (
  (SELECT bus_seq AS sequence, event_id, workspace_id, type, subject, occurred_at, attributes, data,
     'outbox' AS stored_in
   FROM outbox
   WHERE {condition} AND bus_seq < $before::bigint AND {_SUBJECT} AND {_in_range_sql("created_at")}
     AND batch_last_seq < least($before, {2**62}) + {MAX_BATCH_EVENTS}
     AND bus_seq > (SELECT pruned_seq FROM bus_state) AND {batches}
     AND ($types::text[] IS NULL OR $types && batch_types
       AND CASE WHEN type = ANY ($types) THEN true ELSE false END)
   ORDER BY batch_last_seq DESC, bus_seq DESC LIMIT $limit)
  UNION ALL
  (SELECT bus_seq, event_id, workspace_id, type, subject, occurred_at, attributes, data, 'audit'
   FROM audit_events, LATERAL (
     SELECT jsonb_strip_nulls(jsonb_build_object(
       'actorid', actor_id, 'actortype', actor_type, 'actorissuers', actor_issuers, 'outcome', outcome))
   ) AS a (attributes)
   WHERE {condition} AND bus_seq < $before AND {audited} AND {_SUBJECT}
     AND ($types IS NULL OR type = ANY ($types)) AND {_in_range_sql("occurred_at")}
   ORDER BY bus_seq DESC LIMIT $limit)
) AS event
ORDER BY sequence DESC LIMIT $limit
"""


LIST_EVENTS: Final = _build_list_query("workspace_id = $workspace_id")
"""Lists one workspace's events. Uses the indexes outbox_by_workspace and audit_events_bus."""

LIST_ALL_EVENTS: Final = _build_list_query("true")
"""Lists the events of all workspaces. Uses the indexes outbox_by_sequence and audit_events_all."""

# As with `type` above, CASE keeps the planner from expecting so few matches that it sorts them all.
_HAS_TEXT: Final = """
CASE WHEN event_id::text = lower($text::text) OR concat_ws(' ', type, subject, data) ~* $pattern::text
  THEN true ELSE false END"""

_ACTOR_IDS: Final = """
  SELECT id::text FROM members WHERE workspace_id = $workspace_id AND subject = $actor::text
  UNION ALL SELECT id::text FROM api_keys WHERE workspace_id = $workspace_id AND name = $actor"""

_BY_ACTOR: Final = f"""
string_to_array(concat_ws(' ', attributes ->> 'actorid', attributes ->> 'actorissuers'), ' ')
  && ARRAY({_ACTOR_IDS})"""

_BATCHES_BY_ACTOR: Final = f"batch_text LIKE ANY (ARRAY(SELECT '%' || id || '%' FROM ({_ACTOR_IDS}) AS a))"

_WORD: Final = re.compile(r"[\w.@-]+")
"""Text that JSON writes the same way in a stored batch and in a decoded event, but for two exceptions."""
_MAX_TESTED_WORDS: Final = 4
_HAS_UNICODE_ESCAPE: Final = r"batch_text LIKE E'%\\u%' ESCAPE ''"
_HAS_EXPONENT: Final = r"batch_text ~ E'[0-9][eE][-+]?[0-9]+[],}[:space:]]'"

_OF_RUN: Final = f"""(data ->> 'run_id' = $run_id::uuid::text
  OR event_id IN (SELECT event_id FROM run_triggers WHERE workspace_id = $workspace_id AND run_id = $run_id)
  OR subject IN (SELECT '{names.WORK_PREFIX}' || work_item_id FROM jobs
                 WHERE workspace_id = $workspace_id AND run_id = $run_id AND work_item_id IS NOT NULL))"""

_MARGIN: Final = "interval '1 minute'"
"""Far more than the time between an event and a row that the same transaction writes."""

# Decoding a row's events costs far more than searching its text, so first find the rows that may have any:
# those that name the run, those from the time of its triggers, and those of work items while it was open.
# Routine events end with the run and its last job. Index for the later ones: outbox_not_routine.
_NAMES_RUN: Final = "(strpos(b.events::text, h.id::text) > 0 OR h.id = ANY (b.template_ids))"
_BATCHES_OF_RUN: Final = f"""batch_last_seq = ANY (ARRAY(
  SELECT b.last_seq FROM job_histories h,
    LATERAL (SELECT min(queued_at) AS first_at, max(queued_at) AS last_at,
                    CASE count(*) WHEN 1 THEN min(event_id::text) ELSE '' END AS only_id
             FROM run_triggers WHERE run_id = h.id) t,
    LATERAL (SELECT {_MARGIN} + greatest(coalesce(h.closed_at, 'infinity'), t.last_at,
                                         max(created_at), max(coalesce(completed_at, 'infinity'))) AS quiet_at
             FROM jobs WHERE run_id = h.id) j,
    LATERAL (
      SELECT b.last_seq FROM outbox_batches b
      WHERE b.workspace_id = h.workspace_id
        AND b.created_at BETWEEN least(h.created_at, t.first_at) - {_MARGIN} AND j.quiet_at
        AND ({_NAMES_RUN}
          OR b.created_at <= t.last_at + {_MARGIN} AND strpos(b.events::text, t.only_id) > 0
          OR b.created_at >= h.created_at AND strpos(b.events::text, '"{names.WORK_PREFIX}') > 0)
      UNION ALL
      SELECT b.last_seq FROM outbox_batches b
      WHERE b.workspace_id = h.workspace_id AND b.created_at > j.quiet_at AND {IS_NOT_ROUTINE}
        AND {_NAMES_RUN}
      {AS_LOOKUP}) b
  WHERE h.workspace_id = $workspace_id AND h.id = $run_id))"""

# The outbox has no index on IDs. Search it backwards, from the event's time if it has started a run.
_FIND_SEQUENCE: Final = f"""
SELECT coalesce(
  (SELECT bus_seq FROM audit_events WHERE workspace_id = $1 AND event_id = $2),
  (SELECT o.bus_seq FROM (
     SELECT last_seq FROM outbox_batches
     WHERE workspace_id = $1 AND (strpos(events::text, $2::text) > 0 OR $2 = ANY (template_ids))
       AND created_at < (SELECT coalesce(max(queued_at) + {_MARGIN}, 'infinity') FROM run_triggers
                         WHERE workspace_id = $1 AND event_id = $2)
     ORDER BY created_at DESC) b, {lookup_sql("outbox", "batch_last_seq = b.last_seq")} o
   WHERE o.event_id = $2 LIMIT 1))
"""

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
    text: str | None = None
    """An event's ID, or the start of a word in the type, subject or redacted data, in any case."""
    run_id: UUID | None = None
    """Selects the events that started the run, and those of its steps, jobs and work items."""
    actor: str | None = None
    """The name of a member or API key. It also matches the credentials that they issued."""
    is_audit_log: bool = False
    newer_than: int | None = None
    """A sequence number."""
    except_types: list[str] | None = None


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

    def as_cloud_event(self) -> dict[str, object]:
        """Return the event as the stream carries it, in the JSON format of CloudEvents 1.0."""
        attributes = {name: str(value) for name, value in self.attributes.items()}
        envelope = Envelope(self.event_id, self.type, self.workspace_id, self.subject, self.data, attributes)
        fields = to_fields(BusEvent(envelope, self.sequence, self.occurred_at))
        del fields["data"]  # There it is JSON text.
        return {"type": self.type, "data": self.data, **fields}


@read_model
class EventPage:
    """One page of events."""

    items: Sequence[Event]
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

    Across workspaces, only the types, subject and times of `filters` apply.

    Raises:
        Invalid: `sort.unknown` or `cursor.invalid`.
    """
    if page.sort is not None:
        detail = "Events are always listed newest first. Remove the `sort` parameter."
        raise Invalid(detail, code="sort.unknown", fields={"sort": detail})
    page.reject_id_suffix()
    params = {"workspace_id": workspace_id, "before": _parse_cursor(page.after), "limit": page.limit + 1}
    words = _list_words(filters.text) + _list_words(filters.subject)
    statement = LIST_ALL_EVENTS if workspace_id is None else _build_search_query(filters, words)
    pattern = filters.text and f"(?<![[:alnum:]]){re.escape(filters.text)}"
    texts = {f"word_{n}": word.lower() if word.isascii() else re.escape(word) for n, word in enumerate(words)}
    rows = await query.fetch_all(
        conn, statement, Event, **asdict(filters), **params, **texts, pattern=pattern
    )
    items = rows[: page.limit]
    cursor = str(items[-1].sequence) if len(rows) > page.limit else None
    return EventPage(items, cursor, await query.fetch_value(conn, select(bus_state.c.pruned_seq)))


def _list_words(text: str | None) -> list[str]:
    """Return the longest words that a batch's text must have if one of its events has `text`."""
    return sorted(_WORD.findall(text or ""), key=len, reverse=True)[:_MAX_TESTED_WORDS]


def _may_have_word_sql(word: str, parameter: str) -> str:
    """Build a condition on a batch's undecoded text. It admits every batch whose events have the word."""
    tests = [f"batch_text ~* ${parameter}::text", _HAS_UNICODE_ESCAPE]
    if word.isascii():  # Several times faster. No writer of the outbox escapes these characters.
        tests = [f'strpos(lower(batch_text COLLATE "C"), ${parameter}::text) > 0']
    if re.fullmatch(r"[\d.-]+", word):  # Decoding turns 1e-07 into 0.0000001.
        tests.append(_HAS_EXPONENT)
    return f"CASE WHEN {' OR '.join(tests)} THEN true ELSE false END"


def _build_search_query(filters: EventSearch, words: Sequence[str]) -> str:
    conditions = ["workspace_id = $workspace_id"]
    batches = ["true", *(_may_have_word_sql(word, f"word_{n}") for n, word in enumerate(words))]
    if filters.run_id:
        conditions.append(_OF_RUN)
        batches.append(_BATCHES_OF_RUN)
    if filters.text:
        conditions.append(_HAS_TEXT)
    if filters.actor:
        conditions.append(_BY_ACTOR)
        batches.append(f"CASE WHEN {_BATCHES_BY_ACTOR} THEN true ELSE false END")
    if filters.except_types:
        conditions.append("type <> ALL ($except_types::text[])")
        batches.append("CASE WHEN batch_types <@ $except_types THEN false ELSE true END")
    if filters.newer_than is not None:
        conditions.append("bus_seq > $newer_than::bigint")
        batches.append("batch_last_seq > $newer_than")
    return _build_list_query(
        " AND ".join(conditions), " AND ".join(batches), is_audit_log=filters.is_audit_log
    )


async def get_event(conn: Connection, workspace_id: UUID, reference: int | UUID) -> Event:
    """Return the workspace's event with this sequence number or ID, or raise `event.not_found`."""
    if isinstance(reference, UUID):
        sequence = await conn.fetchval(_FIND_SEQUENCE, workspace_id, reference) or 0
    else:
        sequence = reference
    params = {"workspace_id": workspace_id, "before": min(sequence + 1, _NO_CURSOR), "limit": 1}
    row = await query.fetch_optional(conn, LIST_EVENTS, Event, **asdict(EventSearch()), **params)
    if row is None or row.sequence != sequence:
        hint = (
            "Events are deleted after 7 days unless they belong to the audit log. "
            "A new one appears once the lanes process has published it."
        )
        raise not_found("event", reference, hint)
    return row


async def find_starting_event(conn: Connection, workspace_id: UUID, run_id: UUID) -> UUID | None:
    """Return the ID of the event that started a run, or of the first of several."""
    events = select(run_triggers.c.event_id).filter_by(workspace_id=workspace_id, run_id=run_id)
    return cast(
        "UUID | None", await query.fetch_value(conn, events.order_by(run_triggers.c.queued_at).limit(1))
    )


async def count_events(conn: Connection, workspace_id: UUID) -> dict[str, int]:
    """Count a workspace's events in the outbox by type."""
    rows = await conn.fetch(_COUNT_BY_TYPE, workspace_id)
    return {row[0]: row[1] for row in rows}


def _parse_cursor(after: str | None) -> int:
    if after is None:
        return _NO_CURSOR
    if not (after.isascii() and after.isdigit() and int(after) <= _NO_CURSOR):
        detail = f"Invalid cursor {after[:40]!r}. Pass the `next` value of the previous page as `after`."
        raise Invalid(detail, code="cursor.invalid", fields={"after": detail})
    return int(after)
