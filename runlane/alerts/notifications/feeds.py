# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Feeds: the ordered sequences of events and of notifications that are streamed to clients.

Each entry has an increasing sequence number, called its position. Entries become visible in that order, so a
reader can resume after the last position that it saw without missing any. The order is guaranteed because
each feed has only one writer, which holds a lock until it commits.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final
from uuid import UUID

import orjson

from runlane.alerts.messages.model import add_count
from runlane.alerts.notifications.service import to_facts
from runlane.bridge.bus.outbox_rows import MAX_BATCH_EVENTS
from runlane.bridge.events.digests import get_severity
from runlane.bridge.events.filters import EventFacts
from runlane.db.connection import Connection, Record
from runlane.inventory.event_filters import select_events
from runlane_sdk.event_filter import EventFilter


@dataclass(frozen=True, slots=True)
class FeedItem:
    """One event or notification in a stream, with its JSON `body`.

    If `recipient` is not set, every member of the workspace may see the item.
    """

    position: int
    recipient: str | None
    facts: EventFacts
    body: bytes


@dataclass(frozen=True, slots=True)
class FeedRange:
    """The range of sequence numbers, `first` to `last`, of the events or notifications that are still stored.

    `newest` is the highest number ever assigned. It is greater than `last` if the newest entry was deleted.
    """

    first: int
    last: int
    newest: int


@dataclass(frozen=True, slots=True)
class FeedFilter:
    """The conditions that select which events or notifications one subscriber receives."""

    workspace_id: UUID
    recipient: str | None = None
    events: EventFilter = field(default_factory=EventFilter)

    async def select(self, conn: Connection, items: Sequence[FeedItem]) -> list[FeedItem]:
        """Return the items that this subscriber receives, in order."""
        own = {item.facts: item for item in items if item.recipient == self.recipient}
        return [own[each] for each in await select_events(conn, self.workspace_id, self.events, own)]


@dataclass(frozen=True, slots=True)
class Feed:
    """A sequence of events or notifications that can be read by sequence number (position)."""

    name: str
    """The value of the `event:` field when this feed's entries are sent as server-sent events."""
    range_sql: str
    entries_sql: str
    to_item: Callable[[Record], FeedItem]

    async def get_range(self, conn: Connection) -> FeedRange:
        """Return the range of sequence numbers of the events or notifications that are still stored.

        All workspaces share one sequence, so row-level security must not restrict `conn` to a single
        workspace.
        """
        (row,) = await conn.fetch(self.range_sql)
        return FeedRange(*row)

    async def read(
        self, conn: Connection, first: int, last: int, subscriber: FeedFilter | None = None
    ) -> Sequence[FeedItem]:
        """Read the entries at positions `first` to `last`, in order.

        If `subscriber` is given, only the entries for its workspace and recipient are read.
        """
        inbox = (subscriber.workspace_id, subscriber.recipient) if subscriber else (None, None)
        return [self.to_item(row) for row in await conn.fetch(self.entries_sql, first, last, *inbox)]


_BUS_RANGE: Final = "SELECT pruned_seq + 1, last_seq, last_seq FROM bus_state"

# Uses the index outbox_by_sequence.
_BUS_EVENTS: Final = f"""
SELECT bus_seq AS position, workspace_id, event_id, type, subject, attributes, data, occurred_at
FROM outbox
WHERE bus_seq BETWEEN $1 AND $2 AND batch_last_seq BETWEEN $1 AND $2 + {MAX_BATCH_EVENTS}
  AND ($3::uuid IS NULL OR workspace_id = $3 AND $4::text IS NULL)
ORDER BY bus_seq
"""

# The oldest row does not show how far pruning went, because a digest gets a new position when it grows.
_NOTIFICATIONS_RANGE: Final = """
SELECT pruned_seq + 1, coalesce((SELECT seq FROM notifications ORDER BY seq DESC LIMIT 1), 0),
       coalesce(pg_sequence_last_value('notifications_seq'), 0)
FROM notification_state
"""

# Uses the index notifications_changes.
_NOTIFICATIONS: Final = """
SELECT seq AS position, workspace_id, recipient, id, type, severity, subject, run_id, target_id, data, title,
       is_digest, events, event_ids, occurred_at, created_at, updated_at, read_at
FROM notifications
WHERE seq BETWEEN $1 AND $2 AND ($3::uuid IS NULL OR workspace_id = $3 AND recipient = $4)
ORDER BY seq
"""


def _event_item(row: Record) -> FeedItem:
    attributes = row["attributes"]
    severity = get_severity(row["type"], row["data"])
    body = {
        "id": str(row["event_id"]),
        "type": row["type"],
        "severity": severity,
        "subject": row["subject"],
        "time": row["occurred_at"],
        "actor": attributes.get("actorid"),
        "actor_type": attributes.get("actortype"),
        "cause": attributes.get("cause"),
        "data": row["data"],
    }
    facts = EventFacts(row["workspace_id"], row["type"], severity, row["subject"], row["data"])
    return FeedItem(row["position"], None, facts, orjson.dumps(body))


def _notification_item(row: Record) -> FeedItem:
    hidden = ("position", "workspace_id", "recipient", "title")
    fields = {name: value for name, value in row.items() if name not in hidden}
    fields["text"] = add_count(row["title"], row["events"])
    # `default` handles asyncpg's UUID subclass, which orjson does not recognize.
    body = orjson.dumps(fields, default=str)
    return FeedItem(row["position"], row["recipient"], to_facts(row), body)


BUS_FEED: Final = Feed("event", _BUS_RANGE, _BUS_EVENTS, _event_item)
"""All published events, in order of sequence number."""
NOTIFICATION_FEED: Final = Feed("notification", _NOTIFICATIONS_RANGE, _NOTIFICATIONS, _notification_item)
"""All notifications, in order of last change. A digest is streamed again each time it grows."""
