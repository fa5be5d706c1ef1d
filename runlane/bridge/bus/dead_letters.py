"""Storage of dead letters.

Each dead letter is a database row, with a copy in Redis. An operator can ask to redrive or purge a dead
letter. The request only sets the row's status, and the lane does the work later.

Malformed stream entries, such as those without a workspace or a known event type, are stored here too. They
are called unroutable.
"""

from dataclasses import asdict, dataclass, replace
from datetime import datetime, timedelta
from enum import StrEnum
from typing import Final
from uuid import UUID

import structlog
from sqlalchemy import Text, Update, bindparam, delete, select, update
from sqlalchemy.dialects.postgresql import insert

from runlane.bridge.bus import outbox
from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.bridge.events import EVENT_CATALOG, Actor, envelope
from runlane.bridge.events.payloads.delivery import DeadLetterCreated, DeadLetterRedriven
from runlane.core import names
from runlane.core.errors import Invalid
from runlane.core.read_models import described, read_model
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.crud import require_found
from runlane.db.pagination import Orders, Page, PageRequest, Statement, fetch_page
from runlane.db.status_guards import status_in
from runlane.db.tables import dead_letters, members

log = structlog.get_logger(__name__)

RETENTION: Final = timedelta(days=30)
"""How long a dead letter is kept after it was created or redriven."""

MAX_PER_WORKSPACE: Final = 10_000
MAX_BATCH_SIZE: Final = 500


class DeadLetterStatus(StrEnum):
    OPEN = "open"
    REDRIVE_REQUESTED = "redrive_requested"
    REDRIVEN = "redriven"
    PURGING = "purging"
    """Hidden from the API and waiting for its lane to delete the row and the Redis copy."""


@dataclass(frozen=True, slots=True)
class HandlerFailure:
    """How often a lane failed to handle an event, and with what error.

    `error` must already be redacted. `first_at` is the time of the first failure, and defaults to now.
    """

    attempts: int
    error: str
    first_at: datetime | None = None


@dataclass(frozen=True, slots=True)
class FailedEvent:
    """An event that a lane could not handle, to be stored as a dead letter.

    `entry_id` is its id in the Redis stream, or None if the event was read from the outbox.
    """

    lane: str
    workspace_id: UUID
    event_id: UUID
    bus_seq: int
    type: str
    subject: str
    fields: dict[str, str]
    entry_id: str | None


@dataclass(frozen=True, slots=True)
class DeadLetterRow(FailedEvent):
    id: UUID
    attempts: int
    error: str
    status: DeadLetterStatus
    first_failed_at: datetime
    created_at: datetime
    requested_at: datetime | None
    requested_by: str | None
    redrives: int
    redriven_at: datetime | None
    redrive_error: str | None


@read_model
class UnroutableEntry:
    """A malformed event stream entry, such as one with a missing workspace ID or an unknown event type."""

    id: UUID
    lane: str = described("The first lane that read the entry.")
    entry_id: str
    type: str | None
    fields: dict[str, str]
    error: str
    created_at: datetime


@dataclass(frozen=True, slots=True)
class PurgedDeadLetter:
    workspace_id: UUID | None
    event_id: UUID | None
    entry_id: str | None


@dataclass(frozen=True, slots=True)
class DeadLetterFilter:
    """Conditions that select dead letters. None matches any value."""

    ids: list[UUID] | None = None
    lane: str | None = None
    type: str | None = None
    status: DeadLetterStatus | None = None
    since: datetime | None = None
    until: datetime | None = None


_ORDERS: Final[Orders] = {"created_at": (dead_letters.c.created_at, dead_letters.c.id)}
_IN_LANE: Final = dead_letters.c.lane == bindparam("lane")
_IS_REQUESTED: Final = status_in(dead_letters, DeadLetterStatus.REDRIVE_REQUESTED)
_IS_PURGING: Final = status_in(dead_letters, DeadLetterStatus.PURGING)
_NEXT_REDRIVE: Final = (
    select(dead_letters)
    .where(_IN_LANE, _IS_REQUESTED)
    .order_by(dead_letters.c.bus_seq)
    .limit(1)
    .with_for_update(skip_locked=True)
)
_PURGED_IDS: Final = select(dead_letters.c.id).where(_IN_LANE, _IS_PURGING).limit(MAX_BATCH_SIZE)
_DELETE_PURGED: Final = (
    delete(dead_letters)
    .where(dead_letters.c.id.in_(_PURGED_IDS.with_for_update(skip_locked=True)))
    .returning(*query.columns(dead_letters, PurgedDeadLetter))
)

_INSERT: Final = """
INSERT INTO dead_letters
  (workspace_id, lane, event_id, bus_seq, type, subject, entry_id, fields, attempts, error, first_failed_at)
SELECT w.id, $lane, $event_id, $bus_seq, $type, $subject, $entry_id, $fields, $attempts, $error,
  coalesce($first_at, clock_timestamp())
FROM workspaces w WHERE w.id = $workspace_id
ON CONFLICT (lane, event_id) WHERE workspace_id IS NOT NULL DO NOTHING
RETURNING id
"""

_PRUNE: Final = """
DELETE FROM dead_letters WHERE id IN (
  SELECT id FROM (
    SELECT id, coalesce(redriven_at, created_at) AS kept_from,
      row_number() OVER (PARTITION BY workspace_id ORDER BY created_at DESC, id DESC) AS place
    FROM dead_letters
  ) AS letter
  WHERE kept_from < clock_timestamp() - $1::interval OR place > $2
  LIMIT $3
)
"""


async def create(conn: Connection, event: FailedEvent, failure: HandlerFailure) -> bool:
    """Store a failed event as a dead letter and emit `dead_letter.created`.

    Returns False if the dead letter already exists or its workspace was deleted, and otherwise True.
    """
    letter_id = await query.fetch_value(conn, _INSERT, **asdict(event), **asdict(failure))
    if letter_id is None:
        return False
    if not event.type.startswith("dead_letter."):  # Otherwise a failing lane would emit events forever.
        payload = DeadLetterCreated(
            letter_id=letter_id,
            lane=event.lane,
            event_id=event.event_id,
            event_type=event.type,
            sequence=event.bus_seq,
            attempts=failure.attempts,
            error_type=failure.error.partition(":")[0],
        )
        leaf, subject = EVENT_CATALOG.dead_letter.created, names.dead_letter_subject(letter_id)
        await outbox.insert(conn, [envelope(leaf, payload, workspace_id=event.workspace_id, subject=subject)])
    return True


async def create_unroutable(
    conn: Connection, lane: str, entry_id: str, fields: dict[str, str], error: str
) -> None:
    """Store a malformed Redis stream entry, such as one with an unknown event type, as a dead letter.

    The entry is stored only once, even if several lanes report it.
    """
    statement = (
        insert(dead_letters)
        .values(lane=lane, type=fields.get("type"), entry_id=entry_id, fields=fields)
        .values(attempts=0, error=error, first_failed_at=query.clock_timestamp())
        .on_conflict_do_nothing(
            index_elements=["entry_id"], index_where=dead_letters.c.workspace_id.is_(None)
        )
    )
    await query.execute(conn, statement)


async def lock_next_redrive(conn: Connection, lane: str) -> DeadLetterRow | None:
    """Lock and return this lane's oldest dead letter that is marked for a redrive, or None."""
    # Uses the index dead_letters_by_status.
    return await query.fetch_optional(conn, _NEXT_REDRIVE, DeadLetterRow, lane=lane)


async def finish_redrive(conn: Connection, row: DeadLetterRow, error: str | None) -> None:
    """Record the outcome of retrying a dead letter, and emit the audit event `dead_letter.redriven`.

    `error` is None if the retry succeeded. Otherwise the dead letter returns to the status `open`.
    """
    statement = (
        update(dead_letters)
        .where(dead_letters.c.id == row.id, dead_letters.c.workspace_id == row.workspace_id, _IS_REQUESTED)
        .values(
            redrives=dead_letters.c.redrives + 1,
            redrive_error=error,
            redriven_at=query.clock_timestamp() if error is None else None,
            status=DeadLetterStatus.REDRIVEN if error is None else DeadLetterStatus.OPEN,
        )
    )
    redrives = await query.fetch_value(conn, statement.returning(dead_letters.c.redrives))
    if redrives is None:
        return
    requester = (members.c.workspace_id == row.workspace_id, members.c.id.cast(Text) == row.requested_by)
    actor_type = "member" if await query.exists(conn, members, *requester) else "api_key"
    payload = DeadLetterRedriven(
        letter_id=row.id,
        lane=row.lane,
        event_id=row.event_id,
        event_type=row.type,
        sequence=row.bus_seq,
        has_succeeded=error is None,
        error_type=error and error.partition(":")[0],
    )
    event = envelope(
        EVENT_CATALOG.dead_letter.redriven,
        payload,
        workspace_id=row.workspace_id,
        subject=names.dead_letter_subject(row.id),
        ordinal=redrives,
        actor=Actor(row.requested_by, actor_type) if row.requested_by else None,
    )
    await outbox.insert(conn, [event])


async def delete_purged(conn: Connection, lane: str) -> list[PurgedDeadLetter]:
    """Delete one batch of the dead letters that an operator has marked for deletion.

    Only those of `lane` are deleted. They are returned, so that the caller can delete their copies in Redis.
    """
    return await query.fetch_all(conn, _DELETE_PURGED, PurgedDeadLetter, lane=lane)


async def prune(conn: Connection, limit: int) -> int:
    """Delete up to `limit` old dead letters, and return how many were deleted.

    A dead letter expires once `RETENTION` has passed since its creation, or since its successful retry if it
    had one. In addition, each workspace keeps only its newest `MAX_PER_WORKSPACE` dead letters.
    """
    return await query.execute(conn, _PRUNE, RETENTION, MAX_PER_WORKSPACE, limit)


async def list_dead_letters(
    conn: Connection, workspace_id: UUID, filters: DeadLetterFilter, page: PageRequest
) -> Page[DeadLetterRow]:
    """List a workspace's dead letters."""
    # Uses the index dead_letters_list.
    return await fetch_page(conn, _select(workspace_id, filters), _ORDERS, page, DeadLetterRow)


async def count_open(conn: Connection, workspace_id: UUID) -> int:
    """Count the dead letters that wait for a person."""
    letters = _select(workspace_id, DeadLetterFilter(status=DeadLetterStatus.OPEN))
    return await query.count(conn, letters.subquery())


async def get_dead_letter(conn: Connection, workspace_id: UUID, letter_id: UUID) -> DeadLetterRow:
    """Return one dead letter, or raise `dead_letter.not_found`."""
    row = await query.fetch_optional(
        conn, _select(workspace_id, DeadLetterFilter([letter_id])), DeadLetterRow
    )
    return require_found(row, "dead_letter", letter_id, "See `runlane api GET dead-letters`.")


async def list_unroutable(conn: Connection, limit: int) -> list[UnroutableEntry]:
    """List the newest malformed stream entries, such as those without a workspace or a known event type."""
    newest = _select(None, DeadLetterFilter()).order_by(
        dead_letters.c.created_at.desc(), dead_letters.c.id.desc()
    )
    return await query.fetch_all(conn, newest.limit(limit), UnroutableEntry)


async def redrive(
    conn: Connection, workspace_id: UUID, filters: DeadLetterFilter, audit: AuditContext
) -> int:
    """Request a redrive of the dead letters that match `filters` and have the status `open`.

    One call marks at most `MAX_BATCH_SIZE` events, oldest first, and returns how many it marked.

    Raises:
        Invalid: `filter.empty` if the filter has no condition.
    """
    statement = _update_oldest(workspace_id, replace(filters, status=DeadLetterStatus.OPEN)).values(
        status=DeadLetterStatus.REDRIVE_REQUESTED,
        requested_at=query.clock_timestamp(),
        requested_by=audit.actor.id if audit.actor else None,
    )
    if count := await query.execute(conn, statement):
        await record_audit(conn, audit, _audit_entry(AuditAction.DEAD_LETTERS_REDRIVE, workspace_id, count))
    return count


async def purge(
    conn: Connection, workspace_id: UUID | None, filters: DeadLetterFilter, audit: AuditContext
) -> int:
    """Request the deletion of the dead letters that match `filters`.

    One call marks at most `MAX_BATCH_SIZE` events, oldest first, and returns how many it marked. Pass None as
    `workspace_id` to select malformed stream entries, which belong to no workspace. Their deletion is not
    written to an audit log.

    Raises:
        Invalid: `filter.empty` if the filter has no condition.
    """
    statement = _update_oldest(workspace_id, filters).values(status=DeadLetterStatus.PURGING)
    count = await query.execute(conn, statement)
    if count and workspace_id:
        await record_audit(conn, audit, _audit_entry(AuditAction.DEAD_LETTERS_PURGE, workspace_id, count))
    elif count:
        log.info("unroutable_entries_purged", entries=count, by=audit.name, reason=audit.clean_reason)
    return count


def _select(workspace_id: UUID | None, filters: DeadLetterFilter) -> Statement:
    conditions = [dead_letters.c.workspace_id == workspace_id, ~_IS_PURGING]
    equal = {"lane": filters.lane, "type": filters.type, "status": filters.status}
    conditions += [dead_letters.c[name] == value for name, value in equal.items() if value is not None]
    if filters.ids is not None:
        conditions.append(query.any_of(dead_letters.c.id, filters.ids))
    if filters.since is not None:
        conditions.append(dead_letters.c.created_at >= filters.since)
    if filters.until is not None:
        conditions.append(dead_letters.c.created_at < filters.until)
    return select(dead_letters).where(*conditions)


def _update_oldest(workspace_id: UUID | None, filters: DeadLetterFilter) -> Update:
    if filters.ids is None and filters.lane is None and filters.type is None:
        detail = "The filter is empty. Select dead letters by `ids`, `lane` or `type`."
        raise Invalid(detail, code="filter.empty", fields={"filter": detail})
    ids = _select(workspace_id, filters).with_only_columns(dead_letters.c.id)
    oldest = ids.order_by(*_ORDERS["created_at"]).limit(MAX_BATCH_SIZE).with_for_update().cte("oldest")
    return update(dead_letters).where(dead_letters.c.id == oldest.c.id)


def _audit_entry(action: AuditAction, workspace_id: UUID, count: int) -> AuditEntry:
    subject = names.workspace_subject(workspace_id)
    return AuditEntry(action, workspace_id, subject, ordinal=None, value=str(count))
