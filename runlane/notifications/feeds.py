"""Feeds: events of the bus and notifications, as rows in the order of a number, for whoever follows them.

A number that is visible stands for all below it: those of the bus are given by one leading relay, those of
notifications by one lane, each under a lock that it holds until its commit.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Protocol
from uuid import UUID

import orjson

from runlane.db.connection import Connection, Record
from runlane.events import Severity
from runlane.events.digests import SEVERITY_ORDER, get_severity
from runlane.notifications.model import format_text, matches_pattern


@dataclass(frozen=True, slots=True)
class FeedItem:
    """One row of a feed. `recipient`: whom it is for, None: for all of the workspace."""

    position: int
    workspace_id: UUID
    recipient: str | None
    type: str
    severity: Severity
    body: bytes
    """JSON."""


@dataclass(frozen=True, slots=True)
class FeedRange:
    """What a feed has: numbers from `first` on, up to `last`. What lies before may be gone.

    `newest`: the highest number that was ever given. It is behind `last` when what had it is gone, and before
    a number that somebody has seen only when the database is an older one.
    """

    first: int
    last: int
    newest: int


@dataclass(frozen=True, slots=True)
class FeedFilter:
    """What one reader follows."""

    workspace_id: UUID
    recipient: str | None = None
    types: tuple[str, ...] = ()
    min_severity: Severity = Severity.NONE

    def matches(self, item: FeedItem) -> bool:
        """Whether an item is for this reader."""
        return (
            item.workspace_id == self.workspace_id
            and item.recipient == self.recipient
            and (not self.types or any(matches_pattern(item.type, pattern) for pattern in self.types))
            and SEVERITY_ORDER.index(item.severity) >= SEVERITY_ORDER.index(self.min_severity)
        )


class Feed(Protocol):
    """A feed, read by numbers."""

    @property
    def name(self) -> str:
        """What its items are called in a stream."""

    async def get_range(self, conn: Connection) -> FeedRange:
        """What it has now, of all workspaces: the connection must see them."""

    async def read(
        self, conn: Connection, first: int, last: int, subscriber: FeedFilter | None = None
    ) -> Sequence[FeedItem]:
        """All items from `first` to `last` in order; with `subscriber`, of its workspace and recipient only."""


_BUS_RANGE: Final = "SELECT pruned_seq + 1, last_seq, last_seq FROM bus_state"

_BUS_EVENTS: Final = """
SELECT bus_seq AS position, workspace_id, event_id, type, subject, attributes, data, occurred_at
FROM outbox
WHERE bus_seq BETWEEN $1 AND $2 AND ($3::uuid IS NULL OR workspace_id = $3)
ORDER BY bus_seq
"""

# The oldest row says nothing of what is gone: a digest that grows takes another number along.
_NOTIFICATIONS_RANGE: Final = """
SELECT pruned_seq + 1, coalesce((SELECT seq FROM notifications ORDER BY seq DESC LIMIT 1), 0),
       coalesce(pg_sequence_last_value('notifications_seq'), 0)
FROM notification_state
"""

_NOTIFICATIONS: Final = """
SELECT seq AS position, workspace_id, recipient, id, type, severity, subject, run_id, target_id, data,
       is_digest, events, event_ids, occurred_at, created_at, updated_at, read_at
FROM notifications
WHERE seq BETWEEN $1 AND $2 AND ($3::uuid IS NULL OR workspace_id = $3 AND recipient = $4)
ORDER BY seq
"""


class BusFeed:
    """Events of the bus, by their places on it. Index: outbox_bus_seq."""

    name = "event"

    async def get_range(self, conn: Connection) -> FeedRange:
        """From the oldest that the outbox has to the newest with a place."""
        return await _span(conn, _BUS_RANGE)

    async def read(
        self, conn: Connection, first: int, last: int, subscriber: FeedFilter | None = None
    ) -> Sequence[FeedItem]:
        """Events with these places, those of one workspace if asked."""
        workspace_id = subscriber.workspace_id if subscriber else None
        return [_event_item(row) for row in await conn.fetch(_BUS_EVENTS, first, last, workspace_id)]


class NotificationFeed:
    """Notifications, by the numbers of their changes: a digest that grew comes again.

    Index: notifications_changes.
    """

    name = "notification"

    async def get_range(self, conn: Connection) -> FeedRange:
        """From what was pruned last to the newest that is kept."""
        return await _span(conn, _NOTIFICATIONS_RANGE)

    async def read(
        self, conn: Connection, first: int, last: int, subscriber: FeedFilter | None = None
    ) -> Sequence[FeedItem]:
        """Notifications with these numbers, those of one recipient if asked."""
        of = (subscriber.workspace_id, subscriber.recipient) if subscriber else (None, None)
        return [_notification_item(row) for row in await conn.fetch(_NOTIFICATIONS, first, last, *of)]


async def _span(conn: Connection, query: str) -> FeedRange:
    (row,) = await conn.fetch(query)
    return FeedRange(*row.values())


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
    return FeedItem(row["position"], row["workspace_id"], None, row["type"], severity, orjson.dumps(body))


def _notification_item(row: Record) -> FeedItem:
    hidden = ("position", "workspace_id", "recipient")
    fields = {name: value for name, value in row.items() if name not in hidden}
    fields["text"] = format_text(row["type"], row["events"], row["data"])
    severity = Severity(row["severity"])
    # asyncpg's UUID is a subclass that orjson does not know
    body = orjson.dumps(fields, default=str)
    return FeedItem(row["position"], row["workspace_id"], row["recipient"], row["type"], severity, body)
