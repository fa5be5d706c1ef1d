# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Dead letters as people see them: lists, one letter, redrive and purge. A lane does what was asked.

Dead letters as lanes write them: what was given up, what is to be handled once more, what goes.

The row is the truth, written in the transaction in which the lane goes on; the dead-letter stream has a copy.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from enum import StrEnum
from typing import Final
from uuid import UUID

import structlog
from sqlalchemy import select

from runlane.bus import outbox
from runlane.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.core import names
from runlane.core.errors import Invalid, NotFound
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.pagination import Orders, Page, PageRequest, Statement, fetch_page
from runlane.db.tables import dead_letters
from runlane.events import EVENT_CATALOG, Actor, envelope
from runlane.events.payloads.delivery import DeadLetterCreated, DeadLetterRedriven

RETENTION: Final = timedelta(days=30)
"""How long a letter is kept after it was given up, or redriven."""

CAP: Final = 10_000
"""Letters of one workspace that are kept; the oldest go first."""

OWN_DOMAIN: Final = "dead_letter."
"""Events about dead letters: that one of them was given up is no event itself, or it would never end."""


class LetterStatus(StrEnum):
    """What is to become of a letter."""

    OPEN = "open"
    ASKED = "asked"
    """Somebody has asked that its lane handles it once more."""
    REDRIVEN = "redriven"
    PURGING = "purging"
    """It is no letter any more: the lane removes it, and its copy on the stream."""


@dataclass(frozen=True, slots=True)
class Failure:
    """How the attempts at an event ended. `error` is scrubbed and bounded; `first_at` None: now."""

    attempts: int
    error: str
    first_at: datetime | None = None


@dataclass(frozen=True, slots=True)
class GivenUp:
    """An event that its lane gives up. `entry_id` None: it was read from the outbox."""

    lane: str
    workspace_id: UUID
    event_id: UUID
    sequence: int
    type: str
    subject: str
    fields: Mapping[str, str]
    entry_id: str | None


@dataclass(frozen=True, slots=True)
class Asked:
    """A letter that its lane is to handle once more."""

    id: UUID
    workspace_id: UUID
    event_id: UUID
    sequence: int
    type: str
    fields: dict[str, str]
    requested_by: str | None


@dataclass(frozen=True, slots=True)
class Purged:
    """A letter that is gone. Without a workspace it is that of an entry."""

    workspace_id: UUID | None
    event_id: UUID | None
    entry_id: str | None


# A workspace that is gone takes no letter: there is nobody who could read it.
_WRITE: Final = """
INSERT INTO dead_letters
  (workspace_id, lane, event_id, bus_seq, type, subject, entry_id, fields, attempts, error, first_failed_at)
SELECT w.id, $2, $3, $4, $5, $6, $7, $8, $9, $10, coalesce($11, clock_timestamp())
FROM workspaces w WHERE w.id = $1
ON CONFLICT (lane, event_id) WHERE workspace_id IS NOT NULL DO NOTHING
RETURNING id
"""

_WRITE_ENTRY: Final = """
INSERT INTO dead_letters (lane, type, entry_id, fields, attempts, error, first_failed_at)
VALUES ($1, $2, $3, $4, 0, $5, clock_timestamp())
ON CONFLICT (entry_id) WHERE workspace_id IS NULL DO NOTHING
"""

_NEXT_ASKED: Final = f"""
SELECT id, workspace_id, event_id, bus_seq, type, fields, requested_by FROM dead_letters
WHERE lane = $1 AND status = '{LetterStatus.ASKED}'
ORDER BY bus_seq LIMIT 1 FOR UPDATE SKIP LOCKED
"""

_FINISH: Final = f"""
UPDATE dead_letters SET redrives = redrives + 1, redrive_error = $3,
  redriven_at = CASE WHEN $3::text IS NULL THEN clock_timestamp() END,
  status = CASE WHEN $3::text IS NULL THEN '{LetterStatus.REDRIVEN}' ELSE '{LetterStatus.OPEN}' END
WHERE id = $1 AND workspace_id = $2 AND status = '{LetterStatus.ASKED}'
RETURNING redrives
"""

_DROP_PURGED: Final = f"""
DELETE FROM dead_letters WHERE id IN (
  SELECT id FROM dead_letters WHERE lane = $1 AND status = '{LetterStatus.PURGING}'
  LIMIT $2 FOR UPDATE SKIP LOCKED
) RETURNING workspace_id, event_id, entry_id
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


async def write(conn: Connection, letter: GivenUp, failure: Failure) -> bool:
    """Keeps an event that its lane gives up, and says so by an event. A second call makes no second letter.

    False: its workspace is gone, or the letter is there.
    """
    letter_id: UUID | None = await conn.fetchval(
        _WRITE,
        letter.workspace_id,
        letter.lane,
        letter.event_id,
        letter.sequence,
        letter.type,
        letter.subject,
        letter.entry_id,
        dict(letter.fields),
        failure.attempts,
        failure.error,
        failure.first_at,
    )
    if letter_id is None:
        return False
    if not letter.type.startswith(OWN_DOMAIN):
        payload = DeadLetterCreated(
            letter_id=letter_id,
            lane=letter.lane,
            event_id=letter.event_id,
            event_type=letter.type,
            sequence=letter.sequence,
            attempts=failure.attempts,
            error=failure.error,
        )
        made = envelope(
            EVENT_CATALOG.dead_letter.created,
            payload,
            workspace_id=letter.workspace_id,
            subject=names.dead_letter_subject(letter_id),
        )
        await outbox.insert(conn, [made])
    return True


async def write_entry(
    conn: Connection, lane: str, entry_id: str, fields: Mapping[str, str], fault: str
) -> None:
    """Keeps an entry that belongs to no workspace or no known event: once, whichever lane met it first."""
    await conn.execute(_WRITE_ENTRY, lane, fields.get("type"), entry_id, dict(fields), fault)


async def next_asked(conn: Connection, lane: str) -> Asked | None:
    """Locks the oldest letter of a lane that is to be handled once more. Index: dead_letters_by_status."""
    row = await conn.fetchrow(_NEXT_ASKED, lane)
    return None if row is None else Asked(*row.values())


async def finish(conn: Connection, lane: str, letter: Asked, error: str | None) -> None:
    """Notes what became of a letter that was handled once more, and says so by an audited event."""
    redrives = await conn.fetchval(_FINISH, letter.id, letter.workspace_id, error)
    if redrives is None:
        return
    payload = DeadLetterRedriven(
        letter_id=letter.id,
        lane=lane,
        event_id=letter.event_id,
        event_type=letter.type,
        sequence=letter.sequence,
        has_succeeded=error is None,
        error=error,
    )
    made = envelope(
        EVENT_CATALOG.dead_letter.redriven,
        payload,
        workspace_id=letter.workspace_id,
        subject=names.dead_letter_subject(letter.id),
        ordinal=redrives,
        actor=Actor(letter.requested_by, "api_key") if letter.requested_by else None,
    )
    await outbox.insert(conn, [made])


async def drop_purged(conn: Connection, lane: str, limit: int) -> Sequence[Purged]:
    """Deletes letters of a lane that somebody has purged; answers which, for the stream to follow."""
    return [Purged(*row.values()) for row in await conn.fetch(_DROP_PURGED, lane, limit)]


async def prune(conn: Connection, limit: int) -> int:
    """Deletes up to `limit` letters that are past their retention or beyond the cap; returns how many."""
    status = await conn.execute(_PRUNE, RETENTION, CAP, limit)
    return int(status.rpartition(" ")[2])


log = structlog.get_logger(__name__)

CHUNK: Final = 500
"""Letters of one redrive or purge at most."""

_ORDERS: Final[Orders] = {"created_at": (dead_letters.c.created_at, dead_letters.c.id)}

_CHOOSE: Final = """
WITH chosen AS (
  SELECT id FROM dead_letters
  WHERE workspace_id = $1 AND status = ANY($2::text[])
    AND ($3::uuid[] IS NULL OR id = ANY($3)) AND ($4::text IS NULL OR lane = $4)
    AND ($5::text IS NULL OR type = $5)
  ORDER BY created_at, id LIMIT $6 FOR UPDATE
)
"""

_ASK: Final = f"""
{_CHOOSE}
UPDATE dead_letters d SET status = '{LetterStatus.ASKED}', requested_at = clock_timestamp(), requested_by = $7
FROM chosen WHERE d.id = chosen.id
RETURNING d.id
"""

_PURGE: Final = f"""
{_CHOOSE}
UPDATE dead_letters d SET status = '{LetterStatus.PURGING}' FROM chosen WHERE d.id = chosen.id
RETURNING d.id
"""


_ENTRIES: Final = f"""
SELECT id, lane, entry_id, type, fields, error, created_at FROM dead_letters
WHERE workspace_id IS NULL AND status <> '{LetterStatus.PURGING}' ORDER BY created_at DESC, id DESC LIMIT $1
"""

_PURGE_ENTRIES: Final = f"""
UPDATE dead_letters SET status = '{LetterStatus.PURGING}' WHERE id IN (
  SELECT id FROM dead_letters
  WHERE workspace_id IS NULL AND status <> '{LetterStatus.PURGING}'
    AND ($1::uuid[] IS NULL OR id = ANY($1)) AND ($2::text IS NULL OR lane = $2)
    AND ($3::text IS NULL OR type = $3)
  ORDER BY created_at, id LIMIT $4 FOR UPDATE
)
RETURNING id
"""


@dataclass(frozen=True, slots=True)
class Letters:
    """Which letters. None: whatever it is."""

    ids: list[UUID] | None = None
    lane: str | None = None
    type: str | None = None
    status: LetterStatus | None = None
    since: datetime | None = None
    until: datetime | None = None


async def list_letters(
    conn: Connection, workspace_id: UUID, which: Letters, request: PageRequest
) -> Page[dict[str, object]]:
    """Lists the letters of a workspace. Index: dead_letters_list.

    Raises:
        Invalid: `sort.unknown`, `cursor.invalid`.
    """
    return await fetch_page(conn, _fitting(workspace_id, which), _ORDERS, request)


def _fitting(workspace_id: UUID, which: Letters) -> Statement:
    table = dead_letters.c
    statement = select(dead_letters).where(
        table.workspace_id == workspace_id, table.status != LetterStatus.PURGING
    )
    for column, value in ((table.lane, which.lane), (table.type, which.type), (table.status, which.status)):
        if value is not None:
            statement = statement.where(column == value)
    if which.since is not None:
        statement = statement.where(table.created_at >= which.since)
    if which.until is not None:
        statement = statement.where(table.created_at < which.until)
    return statement


async def get_letter(conn: Connection, workspace_id: UUID, letter_id: UUID) -> dict[str, object]:
    """Reads one letter with its envelope.

    Raises:
        NotFound: `dead_letter.not_found`.
    """
    statement = _fitting(workspace_id, Letters()).where(dead_letters.c.id == letter_id)
    row = await conn.fetchrow(*query.to_sql(statement))
    if row is None:
        raise NotFound("no such dead letter", code="dead_letter.not_found")
    return dict(row)


async def redrive(conn: Connection, workspace_id: UUID, which: Letters, audit: AuditContext) -> int:
    """Asks the lanes of letters to handle them once more, up to `CHUNK` of them; answers how many.

    Letters that were redriven, or are to be, are left as they are, so a second call changes nothing.

    Raises:
        Invalid: `filter.empty`.
    """
    _require_choice(which)
    actor = audit.actor.id if audit.actor else None
    found = await conn.fetch(_ASK, *_choice(workspace_id, [LetterStatus.OPEN], which), actor)
    await _tell(conn, workspace_id, AuditAction.DEAD_LETTERS_REDRIVE, len(found), audit)
    return len(found)


async def purge(conn: Connection, workspace_id: UUID, which: Letters, audit: AuditContext) -> int:
    """Has letters removed, and their copies on the stream, up to `CHUNK` of them; answers how many.

    Raises:
        Invalid: `filter.empty`.
    """
    _require_choice(which)
    status = [LetterStatus.OPEN, LetterStatus.ASKED, LetterStatus.REDRIVEN]
    found = await conn.fetch(_PURGE, *_choice(workspace_id, status, which))
    await _tell(conn, workspace_id, AuditAction.DEAD_LETTERS_PURGE, len(found), audit)
    return len(found)


async def list_entries(conn: Connection, limit: int) -> list[dict[str, object]]:
    """The newest entries of the stream that belong to no workspace or no known event; for the platform."""
    return [dict(row) for row in await conn.fetch(_ENTRIES, limit)]


async def purge_entries(conn: Connection, which: Letters, audit: AuditContext) -> int:
    """Has entries of no workspace removed, and their copies, up to `CHUNK` of them; answers how many.

    They are on nobody's trail, so the log says who did it.

    Raises:
        Invalid: `filter.empty`.
    """
    _require_choice(which)
    found = await conn.fetch(_PURGE_ENTRIES, which.ids, which.lane, which.type, CHUNK)
    if found:
        log.info("entries_purged", entries=len(found), by=audit.name, reason=audit.clean_reason)
    return len(found)


def _require_choice(which: Letters) -> None:
    if which.ids is None and which.lane is None and which.type is None:
        raise Invalid("say which letters", code="filter.empty", fields={"filter": "empty"})


def _choice(workspace_id: UUID, status: list[LetterStatus], which: Letters) -> tuple[object, ...]:
    return workspace_id, status, which.ids, which.lane, which.type, CHUNK


async def _tell(
    conn: Connection, workspace_id: UUID, action: AuditAction, letters: int, audit: AuditContext
) -> None:
    if not letters:
        return
    moment = await conn.fetchval("SELECT uuidv7()")
    deed = AuditEntry(
        action, workspace_id, names.workspace_subject(workspace_id), ordinal=str(moment), value=str(letters)
    )
    await record_audit(conn, audit, deed)
