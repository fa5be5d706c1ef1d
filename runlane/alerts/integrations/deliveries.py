# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The queue of deliveries for integrations.

A delivery carries either one event or a digest. The integration's row is locked while deliveries are added.
During that time, the integration cannot be disabled and its digests are not sent.

Each integration has one Temporal workflow that sends its deliveries. The workflow's next start time is stored
in `integrations.wakeup_at`. Adding a delivery that is due sooner makes that time earlier. A running workflow
schedules its own next start before it ends. It holds the row lock while doing so, and therefore cannot miss a
new delivery.
"""

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass
from datetime import datetime, timedelta
from functools import cached_property
from typing import Any, Final
from uuid import UUID, uuid4

from sqlalchemy import insert, select, update

from runlane.alerts.integrations.model import (
    CHAT_KINDS,
    EMAIL_ADDRESS,
    FOLLOW_UP_EVENTS,
    TICKET_KINDS,
    DeliveryState,
    IntegrationKind,
    can_receive,
    get_delivery_severity,
)
from runlane.alerts.integrations.secrets import IntegrationRef
from runlane.alerts.messages.model import DigestEntry
from runlane.alerts.messages.scopes import get_team_scope, limit_envelopes
from runlane.alerts.messages.service import load_entries, merge_entries_sql, read_id
from runlane.alerts.notifications.model import get_personal_inbox, select_recipients
from runlane.alerts.notifications.rules import load_audiences
from runlane.bridge.events import EVENT_CATALOG, BusEvent, Envelope
from runlane.bridge.events.digests import (
    ANNOUNCEMENTS,
    DIGEST_WINDOW,
    SEVERITY_ORDER,
    count_individual,
    is_always_individual,
    severity_rank_sql,
)
from runlane.bridge.events.filters import EventFacts, matches
from runlane.bridge.events.outbound import outbound_body
from runlane.core import names
from runlane.db import query
from runlane.db.commands import CommandKind
from runlane.db.connection import Connection, Record, encode_json
from runlane.db.tables import deliveries, integrations, members
from runlane.inventory.event_filters import locate_events
from runlane.work.states import is_held_sql
from runlane_sdk.event_filter import EventFilter
from runlane_sdk.scope import Scope

OVERDUE_AFTER: Final = timedelta(minutes=1)
"""A delivery that has been due for this long is assumed to have lost its sender."""

DIGEST_MARGIN: Final = timedelta(seconds=5)
"""The delay between the end of a digest's window and its delivery."""

MAX_ROWS_PER_BATCH: Final = 2_000
"""The deliveries that the lane creates in one transaction.

Few of the integrations with a scope receive a given event, so each counts as a tenth. At worst, a transaction
therefore creates ten times as many.
"""

MAX_DATA_PER_BATCH: Final = 2_000_000
"""The most event data that the lane turns into deliveries in one transaction, in characters of JSON."""

DISABLED_REASON: Final = "The integration was disabled."


class OutboundEvent:
    """An event to send to integrations. `is_bulk` is true if one user action caused many such events.

    With a `recipient`, it is the email to the member whom the event is for. That has an ID of its own,
    because the same integration may also send the event to its configured addresses.
    """

    def __init__(self, event: BusEvent, recipient: str | None = None) -> None:
        envelope = self.envelope = event.envelope
        self.event = event
        self.recipient = recipient
        self.workspace_id = envelope.workspace_id
        self.event_id = (
            names.event_id(envelope.type, recipient, str(envelope.id)) if recipient else envelope.id
        )
        self.type = envelope.type
        self.subject = envelope.subject
        self.sequence = event.sequence
        self.time = event.time
        self.severity = get_delivery_severity(envelope.type, envelope.data)
        self.facts = EventFacts.of(envelope)
        self.is_bulk = "cause" in envelope.attributes

    @cached_property
    def group_id(self) -> UUID | None:
        """The run or the recipient that the events of a digest have in common."""
        return read_id(self.envelope.data, "member_id" if self.recipient else "run_id")

    @cached_property
    def body(self) -> str:
        return encode_json(
            outbound_body(self.event) | ({"recipient": self.recipient} if self.recipient else {})
        )


@dataclass(frozen=True, slots=True)
class Subscriber:
    """An integration that may receive events, with its event filter and status."""

    id: UUID
    workspace_id: UUID
    kind: IntegrationKind
    filter: EventFilter
    status: str
    version: int
    created_at: datetime


@dataclass(slots=True)
class Draft:
    """A message that becomes one row of the `deliveries` table per subscriber.

    `digest`, `due_at` and `entries` are set only for a summary of several events, which is sent later.
    """

    subscribers: list[Subscriber]
    events: list[OutboundEvent]
    digest: str | None = None
    due_at: datetime | None = None
    entries: Sequence[DigestEntry] = ()


_LOCK_SUBSCRIBERS: Final = """
SELECT id, workspace_id, kind, filter, status, version, created_at FROM integrations
WHERE workspace_id = ANY($1::uuid[]) AND deleted_at IS NULL
ORDER BY id FOR NO KEY UPDATE
"""

_COUNT_SUBSCRIBERS: Final = """
SELECT workspace_id, sum(CASE WHEN filter ? 'scope' THEN 0.1 ELSE 1 END) FROM integrations
WHERE workspace_id = ANY($1::uuid[]) AND deleted_at IS NULL GROUP BY workspace_id
"""

_SUBSCRIPTION_STARTS: Final = """
SELECT workspace_id, min(created_at) FROM integrations
WHERE workspace_id = ANY($1::uuid[]) AND deleted_at IS NULL GROUP BY workspace_id
"""

_COUNT_IN_WINDOWS: Final = """
INSERT INTO delivery_windows AS w (workspace_id, integration_id, type, run_id, events, started_at)
SELECT *, clock_timestamp() FROM unnest($1::uuid[], $2::uuid[], $3::text[], $4::uuid[], $5::int[])
ON CONFLICT (workspace_id, integration_id, type, run_id) DO UPDATE SET
  started_at = CASE WHEN w.started_at > excluded.started_at - $6::interval THEN w.started_at
                  ELSE excluded.started_at END,
  events = excluded.events + CASE WHEN w.started_at > excluded.started_at - $6::interval THEN
  w.events ELSE 0 END
RETURNING workspace_id, integration_id, type, run_id, started_at, events
"""

# LATERAL forces one unique-index lookup per pair. A plain join could read each integration's whole log.
EXISTING_DELIVERIES: Final = """
SELECT i.id AS integration_id, e.id AS event_id
FROM unnest($1::uuid[]) AS i (id) CROSS JOIN unnest($2::uuid[]) AS e (id)
CROSS JOIN LATERAL (
  SELECT FROM deliveries d WHERE d.integration_id = i.id AND d.event_id = e.id LIMIT 1) AS known
"""

_TICKETS: Final = """
SELECT integration_id, subject FROM tickets
WHERE workspace_id = $1 AND integration_id = ANY($2::uuid[]) AND subject = ANY($3::text[])
"""

_INSERT_TICKETS: Final = """
INSERT INTO tickets (workspace_id, integration_id, subject)
SELECT $1, $2, unnest($3::text[]) ON CONFLICT DO NOTHING
"""


# A message is sent and parsed once, however many integrations receive it.
_INSERT: Final = """
INSERT INTO deliveries
  (workspace_id, integration_id, event_id, type, severity, subject, sequence, body, digest, events, due_at,
   entries, state, ended_at, error)
SELECT r.workspace_id, i.id, r.event_id, r.type, r.severity, r.subject, r.sequence, r.body,
  r.digest, r.events, coalesce(r.due_at, clock_timestamp()), r.entries,
  CASE WHEN i.is_disabled THEN 'skipped' ELSE 'pending' END,
  CASE WHEN i.is_disabled THEN clock_timestamp() END, CASE WHEN i.is_disabled THEN $reason::text END
FROM unnest($workspace_ids::uuid[], $integration_ids::text[], $event_ids::uuid[], $types::text[],
            $severities::text[], $subjects::text[], $sequences::bigint[], $bodies::text[]::jsonb[],
            $digests::text[], $events::int[], $due_times::timestamptz[], $entries::text[]::jsonb[])
  AS r (workspace_id, integration_ids, event_id, type, severity, subject, sequence, body, digest, events,
        due_at, entries)
CROSS JOIN LATERAL (
  SELECT id, id = ANY($disabled_ids::uuid[]) AS is_disabled
  FROM unnest(string_to_array(r.integration_ids, ',')::uuid[]) AS id) AS i
"""

_INSERT_ARRAYS: Final = (
    *("workspace_ids", "integration_ids", "event_ids", "types", "severities", "subjects", "sequences"),
    *("bodies", "digests", "events", "due_times", "entries"),
)
_INSERT_INDIVIDUAL: Final = f"{_INSERT} ON CONFLICT (integration_id, event_id, replay) DO NOTHING"

_UPSERT_DIGESTS: Final = f"""
{_INSERT}
ON CONFLICT (integration_id, digest) WHERE digest IS NOT NULL AND replay = 0
DO UPDATE SET
  events = deliveries.events + excluded.events,
  entries = {merge_entries_sql("deliveries.entries", "excluded.entries")},
  (severity, subject, body) = (
    SELECT each.severity, each.subject, each.body
    FROM (VALUES (0, deliveries.severity, deliveries.subject, deliveries.body),
                 (1, excluded.severity, excluded.subject, excluded.body))
      AS each (ordinal, severity, subject, body)
    ORDER BY {severity_rank_sql("each.severity")} DESC, each.ordinal LIMIT 1)
"""


async def get_subscription_starts(conn: Connection, workspace_ids: Collection[UUID]) -> dict[UUID, datetime]:
    """Return the creation time of each workspace's oldest integration, keyed by workspace id.

    Events from before that time do not need to be delivered. Workspaces without integrations are omitted.
    """
    return {row[0]: row[1] for row in await conn.fetch(_SUBSCRIPTION_STARTS, list(workspace_ids))}


async def choose_batch_size(conn: Connection, events: Sequence[BusEvent]) -> int:
    """Return how many events, from the start of `events`, to turn into deliveries in one transaction."""
    workspace_ids = list({event.envelope.workspace_id for event in events})
    counts = {row[0]: row[1] for row in await conn.fetch(_COUNT_SUBSCRIBERS, workspace_ids)}
    rows = length = 0
    for index, event in enumerate(events):
        if count := counts.get(event.envelope.workspace_id):
            rows += count
            length += len(encode_json(event.envelope.data))
            if rows > MAX_ROWS_PER_BATCH or length > MAX_DATA_PER_BATCH:
                return max(1, index)
    return len(events)


async def route_events(
    conn: Connection, subscribers: Sequence[Subscriber], events: Sequence[EventFacts]
) -> dict[UUID, list[EventFacts]]:
    """Return the events that each of one workspace's integrations receives, in order, by its ID.

    A tracker that was told of a finding also receives the events that close or reopen its ticket, whatever
    its filter says: the finding's severity, its host's project or the filter may have changed since. A chat
    whose scope names a project also receives its weekly summary, and no team gets another project's events.
    """
    workspace_id, routes = subscribers[0].workspace_id, {}
    await locate_events(conn, workspace_id, [each.filter for each in subscribers], events)
    later = {each.subject for each in events if each.type in FOLLOW_UP_EVENTS}
    trackers = [each.id for each in subscribers if each.kind in TICKET_KINDS]
    stored = await conn.fetch(_TICKETS, workspace_id, trackers, later) if trackers and later else ()
    opened = set(map(tuple, stored))

    def receives(integration: Subscriber, event: EventFacts) -> bool:
        kind, projects = integration.kind, integration.filter.scope.projects
        if projects and (project_id := event.data.get("project_id")):
            if project_id not in projects:
                return False
            if kind in CHAT_KINDS and event.type == EVENT_CATALOG.project.summarized.name:
                return True
        if event.type in FOLLOW_UP_EVENTS and (integration.id, event.subject) in opened:
            return True
        return matches(integration.filter, event) and can_receive(kind, integration.filter.types, event.type)

    for each in subscribers:
        routes[each.id] = selected = list[EventFacts]()
        for event in events:
            if receives(each, event):
                selected.append(event)
                if each.kind in TICKET_KINDS and event.type in ANNOUNCEMENTS:
                    opened.add((each.id, event.subject))
    return routes


async def record_tickets(conn: Connection, integration: Subscriber, events: Collection[EventFacts]) -> None:
    """Remember the findings for which queuing these events asks a tracker to open a ticket. Idempotent."""
    subjects = [each.subject for each in events if each.type in ANNOUNCEMENTS]
    if subjects and integration.kind in TICKET_KINDS:
        await conn.execute(_INSERT_TICKETS, integration.workspace_id, integration.id, subjects)


async def _lock_subscribers(
    conn: Connection, events: Sequence[OutboundEvent]
) -> dict[OutboundEvent, list[Subscriber]]:
    """Return the integrations that receive each event. Events that none receives are omitted.

    The result also has the emails to members.
    """
    found: dict[OutboundEvent, list[Subscriber]] = {event: [] for event in events}
    workspace_ids = list({event.workspace_id for event in events})
    locked = await query.fetch_all(conn, _LOCK_SUBSCRIBERS, Subscriber, workspace_ids)
    for key in {each.workspace_id for each in locked}:
        subscribers = [each for each in locked if each.workspace_id == key]
        own = {event.facts: event for event in events if event.workspace_id == key}
        routes = await route_events(conn, subscribers, list(own))
        for each in subscribers:
            selected = [facts for facts in routes[each.id] if each.created_at <= own[facts].time]
            await record_tickets(conn, each, selected)
            for facts in selected:
                found[own[facts]].append(each)
        found |= await _route_to_members(conn, subscribers, own.values())
    return {event: subscribers for event, subscribers in found.items() if subscribers}


async def _route_to_members(
    conn: Connection, subscribers: Sequence[Subscriber], events: Collection[OutboundEvent]
) -> dict[OutboundEvent, list[Subscriber]]:
    """Return an email for each personal event that reaches its member's inbox, and the integration for it.

    That is the oldest active email integration whose scope has the event, whatever its types and severity.
    A member who is limited to projects gets none through another team's.
    """
    mailers = [each for each in subscribers if each.kind is IntegrationKind.EMAIL and each.status == "active"]
    personal = {event: inbox for event in events if (inbox := get_personal_inbox(event.facts))}
    if not (mailers and personal):
        return {}
    key, emails = mailers[0].workspace_id, {}
    audience = (await load_audiences(conn, [key]))[key]
    filters = [*audience.filters, *(EventFilter(scope=each.filter.scope) for each in mailers)]
    await locate_events(conn, key, filters, [event.facts for event in personal])
    rows = await query.fetch_records(conn, select(*members.c["id", "subject"]).filter_by(workspace_id=key))
    addresses = {names.member_subject(row[0]): row[1] for row in rows if re.fullmatch(EMAIL_ADDRESS, row[1])}
    for event, inbox in personal.items():
        limit = audience.limits.get(inbox, EventFilter())
        if (
            inbox in addresses
            and inbox in select_recipients(event.facts, audience)
            and matches(limit, event.facts)
        ):
            own = set(limit.scope.projects)
            emails[OutboundEvent(event.event, addresses[inbox])] = [
                each
                for each in mailers
                if (not (scope := each.filter.scope) or scope in event.facts.scopes)
                and not (own and scope.projects and own.isdisjoint(scope.projects))
            ][:1]
    return emails


async def get_receiver_scope(
    conn: Connection, workspace_id: UUID, own: Scope, recipient: str | None
) -> Scope:
    """Return the scope that a message is limited to: the integration's `own`, or that of the member."""
    if recipient is None:
        return own
    member = select(members.c.project_ids).filter_by(workspace_id=workspace_id, subject=recipient)
    return get_team_scope(await query.fetch_value(conn, member) or ())


async def enqueue_deliveries(conn: Connection, events: Sequence[OutboundEvent]) -> None:
    """For each event, queue one delivery per integration that subscribes to the event.

    This also schedules the Temporal workflows that send the messages.

    For a chat, many similar events are combined into one digest. The digest has the id of the first of these
    events, has the title of the most severe one, and lists the worst findings.
    """
    routes = await _lock_subscribers(conn, events)
    if not routes:
        return
    windows = await _assign_digest_windows(conn, routes)
    existing = set()
    if windows:
        ids = map(set, zip(*windows, strict=True))
        existing = set(map(tuple, await conn.fetch(EXISTING_DELIVERIES, *ids)))
    individual = []
    digests: dict[tuple[UUID, str], Draft] = {}
    for event, subscribers in routes.items():
        if direct := [each for each in subscribers if (each.id, event.event_id) not in windows]:
            individual.append(Draft(direct, [event]))
        for subscriber in subscribers:
            pair = (subscriber.id, event.event_id)
            if (started_at := windows.get(pair)) and pair not in existing:
                # The version keeps new events out of a digest that was skipped by disabling.
                key = f"{event.type}/{event.group_id}/{started_at.isoformat()}/{subscriber.version}"
                empty = Draft([subscriber], [], key, started_at + DIGEST_WINDOW + DIGEST_MARGIN)
                digests.setdefault((subscriber.id, key), empty).events.append(event)
    for draft in digests.values():
        first = draft.events[0]
        scope = await get_receiver_scope(
            conn, first.workspace_id, draft.subscribers[0].filter.scope, first.recipient
        )
        limited = await limit_envelopes(conn, scope, [each.envelope for each in draft.events])
        [draft.entries] = await load_entries(conn, [limited])
    await insert_deliveries(conn, individual)
    await insert_deliveries(conn, list(digests.values()))
    await schedule_senders(conn, sorted({each.id for found in routes.values() for each in found}))


async def insert_deliveries(conn: Connection, drafts: Sequence[Draft]) -> None:
    """Store either single events or digests. Those for a disabled integration are logged as skipped."""
    if drafts:
        statement = _UPSERT_DIGESTS if drafts[0].digest else _INSERT_INDIVIDUAL
        disabled = {each.id for draft in drafts for each in draft.subscribers if each.status != "active"}
        arrays = query.arrays(map(_to_values, drafts), *_INSERT_ARRAYS)
        await query.execute(conn, statement, **arrays, disabled_ids=disabled, reason=DISABLED_REASON)


async def insert_message(
    conn: Connection, ref: IntegrationRef, kind: str, subject: str, data: dict[str, Any], **columns: object
) -> Record:
    """Queue a delivery that reports no event of the bus, and return its row. Lock the integration first."""
    event = Envelope(uuid4(), kind, ref.workspace_id, subject, data, {})
    body = outbound_body(BusEvent(event, 0, await conn.fetchval("SELECT clock_timestamp()")))
    values = {**asdict(ref), "event_id": event.id, "type": kind, "subject": subject, "body": body, **columns}
    [row] = await query.fetch_records(conn, insert(deliveries).values(values).returning(deliveries))
    await schedule_senders(conn, [ref.integration_id])
    return row


async def skip_pending_deliveries(
    conn: Connection, integration_id: UUID, reason: str = DISABLED_REASON
) -> None:
    """Mark an integration's pending deliveries as skipped, so that they are not sent."""
    # Uses the index deliveries_pending.
    statement = (
        update(deliveries)
        .where(deliveries.c.integration_id == integration_id, deliveries.c.state == query.inline("pending"))
        .values(state=DeliveryState.SKIPPED, ended_at=query.clock_timestamp(), error=reason)
    )
    await query.execute(conn, statement)


# When each active integration can next send. An ordered integration waits for its first delivery. Test
# deliveries (sequence 0) ignore `held_until`. Indexes: `deliveries_pending`, `deliveries_ordered`.
def _next_due_sql(lock: str = "") -> str:
    return f"""
held AS (
  SELECT id, workspace_id, is_ordered, paused_until, held_until, wakeup_at,
    (SELECT t.due_at FROM deliveries t
     WHERE t.integration_id = i.id AND t.state = 'pending' AND t.sequence = 0
     ORDER BY t.id LIMIT 1) AS test_at
  FROM integrations i
  WHERE id = ANY($ids::uuid[]) AND status = 'active' AND deleted_at IS NULL
    AND NOT {is_held_sql("workspace_id")}
  ORDER BY id {lock}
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
)
"""


_FIND_IDLE: Final = f"""
WITH {_next_due_sql()}
SELECT id FROM held EXCEPT SELECT id FROM waiting WHERE due_at <= clock_timestamp()
"""

_SCHEDULE_SENDERS: Final = f"""
WITH {_next_due_sql("FOR NO KEY UPDATE")}, called AS (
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

_OVERDUE: Final = """
SELECT i.id FROM integrations i
WHERE i.id > $1 AND i.status = 'active' AND i.deleted_at IS NULL
  AND coalesce(greatest(i.paused_until, i.held_until) < clock_timestamp() - $3::interval, true)
  AND EXISTS (SELECT FROM deliveries d WHERE d.integration_id = i.id AND d.state = 'pending'
              AND d.due_at < clock_timestamp() - $3::interval)
ORDER BY i.id LIMIT $2
"""


async def schedule_senders(conn: Connection, integration_ids: Sequence[UUID]) -> None:
    """Schedule each integration's Temporal workflow to start when a delivery is next due.

    Call this in the transaction that inserts the deliveries. Idempotent.
    """
    await query.execute(conn, _SCHEDULE_SENDERS, ids=list(integration_ids))


async def release_sender(conn: Connection, integration_id: UUID) -> None:
    """Record that an integration's Temporal workflow has stopped sending deliveries.

    If deliveries remain, the workflow is scheduled to start again when the next one is due. Idempotent.
    """
    await query.execute(conn, update(integrations).filter_by(id=integration_id).values(wakeup_at=None))
    await schedule_senders(conn, [integration_id])


async def restart_senders(conn: Connection) -> None:
    """Like `release_sender`, for every integration whose Temporal workflow may have been running."""
    forget = update(integrations).where(integrations.c.wakeup_at.is_not(None)).values(wakeup_at=None)
    await schedule_senders(conn, await query.fetch_values(conn, forget.returning(integrations.c.id)))


async def find_idle(conn: Connection, integration_ids: Sequence[UUID]) -> list[UUID]:
    """Filter `integration_ids` to the integrations that are active but have no delivery to send now."""
    return await query.fetch_values(conn, _FIND_IDLE, ids=list(integration_ids))


async def find_overdue(conn: Connection, after: UUID, limit: int) -> list[UUID]:
    """Return the ids of up to `limit` integrations whose deliveries are overdue.

    For pagination, only ids greater than `after` are returned.
    """
    return await query.fetch_values(conn, _OVERDUE, after, limit, OVERDUE_AFTER)


async def reschedule_senders(conn: Connection, integration_ids: Sequence[UUID]) -> list[UUID]:
    """Request a new start of the Temporal workflows that send these integrations' overdue deliveries.

    Returns `integration_ids` unchanged. Idempotent.
    """
    clear = update(integrations).where(
        query.any_of(integrations.c.id, integration_ids),
        integrations.c.wakeup_at < query.clock_timestamp() - OVERDUE_AFTER,
    )
    await query.execute(conn, clear.values(wakeup_at=None))
    await schedule_senders(conn, integration_ids)
    return list(integration_ids)


async def _assign_digest_windows(
    conn: Connection, routes: Mapping[OutboundEvent, Sequence[Subscriber]]
) -> dict[tuple[UUID, UUID], datetime]:
    """Decide which events to combine into digests instead of sending them one by one.

    The events of one type and run that a chat receives are counted in fixed time windows. Once a window has
    too many events, further ones go into its digest, like all events from bulk actions.

    Returns:
        `{(integration id, event id): start of its time window}` for the events that go into a digest.
    """
    groups: dict[tuple[UUID, UUID, str, UUID | None], list[OutboundEvent]] = {}
    for event, subscribers in routes.items():
        for each in subscribers:
            if each.kind in CHAT_KINDS and not is_always_individual(event.type, event.envelope.data):
                groups.setdefault((event.workspace_id, each.id, event.type, event.group_id), []).append(event)
    if not groups:
        return {}
    sizes = [len(group) for group in groups.values()]
    rows = await conn.fetch(_COUNT_IN_WINDOWS, *zip(*groups, strict=True), sizes, DIGEST_WINDOW)
    windows = {}
    for workspace_id, integration_id, event_type, run_id, started_at, total in rows:
        group = groups[workspace_id, integration_id, event_type, run_id]
        for recent, event in enumerate(group, total - len(group)):
            if not count_individual(1, recent, is_bulk=event.is_bulk):
                windows[integration_id, event.event_id] = started_at
    return windows


def _to_values(draft: Draft) -> tuple[object, ...]:
    first = draft.events[0]
    most_severe = max(draft.events, key=lambda event: SEVERITY_ORDER.index(event.severity))
    return (
        first.workspace_id,
        ",".join(str(each.id) for each in draft.subscribers),
        first.event_id,
        first.type,
        most_severe.severity,
        most_severe.subject,
        first.sequence,
        most_severe.body,
        draft.digest,
        len(draft.events),
        draft.due_at,
        encode_json(draft.entries),
    )
