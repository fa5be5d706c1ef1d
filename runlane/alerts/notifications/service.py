# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Storage of each recipient's inbox.

A recipient is a workspace member or the name of an API key (see `Principal.inbox`). Each row belongs to one
recipient, and is either one event or a digest. Rows are created only under the notifications lane's lock.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from datetime import datetime
from itertools import batched
from typing import Any, Final
from uuid import UUID

from pydantic import computed_field
from sqlalchemy import and_, cast, delete, func, or_, select, update

from runlane.alerts.messages.model import DigestEntry, add_count, describe_unlisted
from runlane.alerts.messages.scopes import limit_envelopes
from runlane.alerts.messages.service import load_entries, load_titles, merge_entries_sql, read_id
from runlane.alerts.notifications.model import (
    BULK_DIGEST_IDLE,
    DEFAULT_MIN_SEVERITY,
    DIGEST_IDLE,
    MAX_DIGEST_AGE,
    MAX_DIGEST_IDS,
    PERSONAL_TYPES,
    TOPIC_PREFIXES,
    TOPIC_SUBJECTS,
    Audience,
    Topic,
    count_within_row_limit,
    digest_key,
    get_cause,
    is_own_dead_letter,
    select_recipients,
)
from runlane.alerts.notifications.rules import count_recipients, get_oldest_rule_times, load_audiences
from runlane.bridge.bus import outbox
from runlane.bridge.events import EVENT_CATALOG, BusEvent, Severity, envelope
from runlane.bridge.events.digests import (
    DIGEST_THRESHOLD,
    DIGEST_WINDOW,
    SEVERITY_ORDER,
    count_individual,
    get_severity,
    severities_from,
    severity_rank_sql,
)
from runlane.bridge.events.filters import EventFacts, matches
from runlane.bridge.events.payloads.delivery import NotificationPayload
from runlane.core import names
from runlane.core.read_models import described, internal, read_model
from runlane.db import query
from runlane.db.connection import Connection, Record
from runlane.db.lookups import AS_LOOKUP
from runlane.db.pagination import Orders, Page, PageRequest, Statement, fetch_page
from runlane.db.project_limits import whole_workspace
from runlane.db.query import Condition
from runlane.db.tables import job_histories, notifications
from runlane.inventory.event_filters import SEARCH_CHUNK_SIZE, locate_events, select_events
from runlane.inventory.merging.upserts import to_json
from runlane.inventory.scopes import Scope, resolve_scope
from runlane.registry.inspection.workspace_use import list_saved_subjects
from runlane.workspaces.api_keys import MAX_RECIPIENTS
from runlane_sdk.event_filter import EventFilter

MAX_ROWS_PER_BATCH: Final = MAX_RECIPIENTS

ORDERS: Final[Orders] = {
    "created_at": (notifications.c.id,),
    "updated_at": (notifications.c.updated_at, notifications.c.id),
}


@read_model
class Notification:
    """A notification of one event, or a digest of several similar events."""

    id: UUID
    type: str
    severity: Severity
    subject: str = described("The subject of the first event.")
    run_id: UUID | None
    target_id: UUID | None
    data: dict[str, object] = described("The payload of the first event.")
    title: str = internal()
    is_digest: bool
    events: int = described("The number of events covered.")
    event_ids: list[UUID] = described("The IDs of the first events, at most 10.")
    entries: list[DigestEntry] = described("The worst findings of a digest, worst first, at most 15.")
    occurred_at: datetime = described("The time of the latest event.")
    created_at: datetime
    updated_at: datetime
    read_at: datetime | None

    @computed_field(description="A one-line summary.")  # type: ignore[prop-decorator]
    @property
    def text(self) -> str:
        return add_count(self.title, self.events)

    @computed_field(description="The findings that are not in `entries`.")  # type: ignore[prop-decorator]
    @property
    def unlisted(self) -> str:
        return describe_unlisted(self.entries, self.events)


@dataclass(frozen=True, slots=True)
class _RoutedEvent:
    event: BusEvent
    facts: EventFacts


@dataclass(frozen=True, slots=True)
class _DigestGroup:
    """A key for grouping one recipient's similar notifications, which can be combined into a summary."""

    workspace_id: UUID
    recipient: str
    digest_key: str


@dataclass(frozen=True, slots=True)
class _Draft:
    """The events to store in a new notification, or to add to an existing digest."""

    group: _DigestGroup
    items: Sequence[_RoutedEvent]
    is_digest: bool = True
    digest_id: UUID | None = None

    @property
    def most_severe(self) -> _RoutedEvent:
        return max(self.items, key=lambda item: SEVERITY_ORDER.index(item.facts.severity))


_IS_UNREAD: Final = notifications.c.read_at.is_(None)

# Per group, the number of recent notifications and the open digest.
# Uses the index notifications_by_digest_key.
_DIGEST_STATE: Final = """
SELECT r.recent::int, d.id AS digest_id
FROM unnest($1::uuid[], $2::text[], $3::text[], $4::interval[])
  WITH ORDINALITY AS u (workspace_id, recipient, digest_key, idle, ordinal)
CROSS JOIN LATERAL (
  SELECT count(*) AS recent FROM (
    SELECT FROM notifications n
    WHERE n.workspace_id = u.workspace_id AND n.recipient = u.recipient AND n.digest_key = u.digest_key
      AND n.created_at > clock_timestamp() - $5::interval
    LIMIT $6) alike
) r
LEFT JOIN LATERAL (
  SELECT n.id FROM notifications n
  WHERE n.workspace_id = u.workspace_id AND n.recipient = u.recipient AND n.digest_key = u.digest_key
    AND n.created_at > clock_timestamp() - $7::interval
    AND n.is_digest AND n.updated_at > clock_timestamp() - u.idle
  ORDER BY n.created_at DESC LIMIT 1
) d ON true
ORDER BY u.ordinal
"""

_COLUMNS: Final = """workspace_id, recipient, type, severity, subject, run_id, target_id, data, digest_key,
  is_digest, events, event_ids, occurred_at, title, entries"""
_INSERT: Final = f"""
INSERT INTO notifications ({_COLUMNS})
SELECT {_COLUMNS} FROM json_populate_recordset(NULL::notifications, $1::text::json)
RETURNING id, workspace_id, type
"""

_IS_MORE_SEVERE: Final = f"{severity_rank_sql('u.severity')} > {severity_rank_sql('n.severity')}"
_EXTEND_DIGESTS: Final = f"""
UPDATE notifications n SET
  seq = nextval('notifications_seq'), events = n.events + u.events, updated_at = clock_timestamp(),
  event_ids = (n.event_ids || u.event_ids)[1:{MAX_DIGEST_IDS}],
  occurred_at = greatest(n.occurred_at, u.occurred_at),
  severity = CASE WHEN {_IS_MORE_SEVERE} THEN u.severity ELSE n.severity END,
  title = CASE WHEN {_IS_MORE_SEVERE} THEN u.title ELSE n.title END,
  entries = {merge_entries_sql("n.entries", "u.entries")},
  read_at = NULL
FROM json_populate_recordset(NULL::notifications, $1::text::json) u
WHERE n.id = u.id AND n.id = ANY ($2::uuid[])
"""


async def list_inbox(
    conn: Connection,
    workspace_id: UUID,
    recipient: str,
    scope: Scope,
    page: PageRequest,
    *,
    only_unread: bool,
    topic: Topic | None = None,
) -> Page[Notification]:
    """List a recipient's notifications about the hosts of a scope, or raise the errors of `resolve_scope`."""
    wanted = EventFilter(scope=await resolve_scope(conn, workspace_id, scope, discovered=True))
    # Uses the indexes notifications_list and notifications_unread.
    statement = select(notifications).where(_in_inbox(workspace_id, recipient))
    if only_unread:
        statement = statement.where(_IS_UNREAD)
    if topic:
        other: Topic = "scans" if topic == "workflows" else "workflows"
        saved = await list_saved_subjects(conn, workspace_id, scans=other == "scans")
        statement = statement.where(~_is_about(other, saved))
    async with whole_workspace(conn):  # The inbox was filled within the member's limit.
        if scope:
            found = await _find_matches(conn, workspace_id, statement, wanted, page)
            statement = statement.where(query.any_of(notifications.c.id, found))
        return await fetch_page(conn, statement, ORDERS, page, Notification)


def _is_about(topic: Topic, saved: Sequence[str]) -> Condition:
    """Build the condition for one topic. Notifications about the installation itself have neither.

    Args:
        saved: The subjects of the topic's definitions and schedules.
    """
    run, subject = job_histories.c, notifications.c.subject
    is_workflow = run.kind == names.TASKS_KIND
    named_run = cast(func.substring(subject, f"^{names.RUN_PREFIX}([0-9a-f-]{{36}})"), run.id.type)
    runs = select(run.id).filter_by(id=func.coalesce(notifications.c.run_id, named_run))
    runs = runs.where(is_workflow if topic == "workflows" else ~is_workflow).suffix_with(AS_LOOKUP)
    types = (notifications.c.type.startswith(prefix, autoescape=True) for prefix in TOPIC_PREFIXES[topic])
    subjects = (subject.startswith(prefix, autoescape=True) for prefix in TOPIC_SUBJECTS[topic])
    return or_(*types, *subjects, query.any_of(subject, saved), runs.exists())


async def _find_matches(
    conn: Connection, workspace_id: UUID, inbox: Statement, wanted: EventFilter, page: PageRequest
) -> list[UUID]:
    """Read on from the start of a page until more notifications match than it holds. Return their IDs."""
    found: list[UUID] = []
    request = replace(page, limit=SEARCH_CHUNK_SIZE)
    while True:
        chunk = await fetch_page(conn, inbox, ORDERS, request, Notification)
        ids = {to_facts(asdict(each) | {"workspace_id": workspace_id}): each.id for each in chunk.items}
        found += [ids[each] for each in await select_events(conn, workspace_id, wanted, ids)]
        if len(found) > page.limit or chunk.next is None:
            return found
        request = replace(request, after=chunk.next)


def to_facts(row: Record | Mapping[str, Any]) -> EventFacts:
    """Return the properties of a stored notification that filters test."""
    # A digest has the payload of its first event only, but all of its events belong to one run.
    data = {"run_id": row["run_id"]} if row["events"] > 1 and row["run_id"] else row["data"]
    return EventFacts(row["workspace_id"], row["type"], Severity(row["severity"]), row["subject"], data)


async def count_unread(conn: Connection, workspace_id: UUID, recipient: str) -> int:
    # Uses the index notifications_unread.
    return await query.count(conn, notifications, _in_inbox(workspace_id, recipient), _IS_UNREAD)


async def mark_notifications(
    conn: Connection,
    workspace_id: UUID,
    recipient: str,
    ids: Sequence[UUID] | None,
    up_to: UUID | None,
    *,
    is_read: bool,
) -> int:
    """Mark notifications (all if `ids` is None) as read or unread, and return how many changed.

    If `up_to` is given, notifications newer than the one with that id are left unchanged.
    """
    statement = (
        update(notifications)
        .where(_in_inbox(workspace_id, recipient), _IS_UNREAD if is_read else ~_IS_UNREAD)
        .values(read_at=query.clock_timestamp() if is_read else None)
    )
    if ids is not None:
        statement = statement.where(query.any_of(notifications.c.id, ids))
    if up_to is not None:
        statement = statement.where(notifications.c.id <= up_to)
    return await query.execute(conn, statement)


async def clear_inbox(conn: Connection, workspace_id: UUID, recipient: str) -> None:
    await query.execute(conn, delete(notifications).where(_in_inbox(workspace_id, recipient)))


async def choose_batch_size(conn: Connection, events: Sequence[BusEvent]) -> int:
    """Return how many events, from the start of `events`, to turn into notifications in one transaction.

    The number is chosen so that the transaction creates at most `MAX_ROWS_PER_BATCH` notifications.
    """
    sizes = await count_recipients(conn, sorted({event.envelope.workspace_id for event in events}))
    return count_within_row_limit(events, sizes, MAX_ROWS_PER_BATCH)


async def select_notifiable(conn: Connection, events: Sequence[BusEvent]) -> list[BusEvent]:
    """Return the events that might cause a notification, as a quick check before the rules are evaluated.

    An event is kept if it is personal, or severe enough for the built-in default rule. It is also kept if its
    workspace has a custom rule that was created before the event.
    """
    since = await get_oldest_rule_times(conn, {event.envelope.workspace_id for event in events})
    default_severities = severities_from(Severity(DEFAULT_MIN_SEVERITY))
    return [
        event
        for event in events
        if get_severity(event.envelope.type, event.envelope.data) in default_severities
        or event.envelope.type in PERSONAL_TYPES
        or ((start := since.get(event.envelope.workspace_id)) and event.time >= start)
    ]


async def create_notifications(conn: Connection, events: Sequence[BusEvent]) -> None:
    """Notify the recipients that the notification rules select for each event.

    Similar events may be combined into one summary. Only one caller may write notifications at a time, so the
    caller must hold the notifications lane's lock.
    """
    items = [
        _RoutedEvent(each, EventFacts.of(each.envelope)) for each in events if not is_own_dead_letter(each)
    ]
    items = [item for item in items if item.facts.severity is not Severity.NONE]
    audiences = await load_audiences(conn, sorted({item.facts.workspace_id for item in items}))
    for key, audience in list(audiences.items()):
        await locate_events(conn, key, audience.filters, [item.facts for item in items])
        teams: dict[EventFilter, set[str]] = defaultdict(set)
        for inbox, limit in audience.limits.items():
            teams[limit].add(inbox)
        for limit, inboxes in teams.items():
            own = [item for item in items if item.facts.workspace_id == key and matches(limit, item.facts)]
            limited = await limit_envelopes(conn, limit.scope, [item.event.envelope for item in own])
            own = [replace(a, event=a.event._replace(envelope=b)) for a, b in zip(own, limited, strict=True)]
            await _notify(conn, {key: replace(audience, eligible=frozenset(inboxes))}, own)
        audiences[key] = replace(audience, eligible=audience.eligible.difference(audience.limits))
    await _notify(conn, audiences, items)


async def _notify(conn: Connection, audiences: dict[UUID, Audience], items: Sequence[_RoutedEvent]) -> None:
    for chunk in _split_audiences(audiences, max(1, MAX_ROWS_PER_BATCH // max(1, len(items)))):
        groups: dict[_DigestGroup, list[_RoutedEvent]] = defaultdict(list)
        for item in items:
            workspace_id = item.event.envelope.workspace_id
            if workspace_id in chunk:
                for recipient in sorted(select_recipients(item.facts, chunk[workspace_id])):
                    groups[_DigestGroup(workspace_id, recipient, digest_key(item.event))].append(item)
        if groups:
            await _write_groups(conn, groups)


def _in_inbox(workspace_id: UUID, recipient: str) -> Condition:
    return and_(notifications.c.workspace_id == workspace_id, notifications.c.recipient == recipient)


def _split_audiences(audiences: dict[UUID, Audience], size: int) -> Iterator[dict[UUID, Audience]]:
    """Split the notification recipients of several workspaces into chunks of at most `size` recipients.

    Each chunk maps workspace ids to the recipients from that workspace.
    """
    recipients = [(key, name) for key, audience in audiences.items() for name in sorted(audience.eligible)]
    for batch in batched(recipients, size, strict=False):
        chunk: dict[UUID, set[str]] = defaultdict(set)
        for workspace_id, name in batch:
            chunk[workspace_id].add(name)
        yield {key: replace(audiences[key], eligible=frozenset(subset)) for key, subset in chunk.items()}


async def _write_groups(conn: Connection, groups: dict[_DigestGroup, list[_RoutedEvent]]) -> None:
    """Store notifications for groups of events. Each group has similar events for one recipient.

    The first few events of a group become separate notifications, and the rest are combined into one summary.
    """
    states = await conn.fetch(
        _DIGEST_STATE,
        [group.workspace_id for group in groups],
        [group.recipient for group in groups],
        [group.digest_key for group in groups],
        [BULK_DIGEST_IDLE if get_cause(items[0].event) else DIGEST_IDLE for items in groups.values()],
        DIGEST_WINDOW,
        DIGEST_THRESHOLD,
        MAX_DIGEST_AGE,
    )
    drafts: list[_Draft] = []
    for (group, items), (recent, digest_id) in zip(groups.items(), states, strict=True):
        is_bulk = get_cause(items[0].event) is not None
        split = count_individual(len(items), recent, is_digest_open=digest_id is not None, is_bulk=is_bulk)
        split = split if group.digest_key else len(items)
        drafts += [_Draft(group, [item], is_digest=False) for item in items[:split]]
        drafts += [_Draft(group, items[split:], digest_id=digest_id)] if items[split:] else []
    values = await _to_rows(conn, drafts)
    if additions := [each for each in values if each["id"]]:
        await conn.execute(_EXTEND_DIGESTS, to_json(additions), [each["id"] for each in additions])
    rows = await conn.fetch(_INSERT, to_json([each for each in values if not each["id"]]))
    created = [
        envelope(
            EVENT_CATALOG.notification.created,
            NotificationPayload(notification_id=row["id"], cause=row["type"]),
            workspace_id=row["workspace_id"],
            subject=names.notification_subject(row["id"]),
        )
        for row in rows
    ]
    await outbox.insert(conn, created)


async def _to_rows(conn: Connection, drafts: Sequence[_Draft]) -> list[dict[str, object]]:
    titles = await load_titles(conn, [draft.most_severe.event.envelope for draft in drafts])
    folded = [[item.event.envelope for item in draft.items] if draft.is_digest else [] for draft in drafts]
    return [
        {
            **asdict(draft.group),
            **{name: getattr(draft.items[0].event.envelope, name) for name in ("type", "subject", "data")},
            **{name: read_id(draft.items[0].facts.data, name) for name in ("run_id", "target_id")},
            "id": draft.digest_id,
            "severity": draft.most_severe.facts.severity,
            "is_digest": draft.is_digest,
            "events": len(draft.items),
            "event_ids": [item.event.envelope.id for item in draft.items[:MAX_DIGEST_IDS]],
            "occurred_at": draft.items[-1].event.time,
            "title": titles[draft.most_severe.event.envelope.id],
            "entries": entries,
        }
        for draft, entries in zip(drafts, await load_entries(conn, folded), strict=True)
    ]
