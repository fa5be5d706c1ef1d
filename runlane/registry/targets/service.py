# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Tags of many targets at once: added and removed in one statement, whatever is selected.

Import of many targets at once: all of a file or, if a line is wrong, none of it.

Moving a target into an internal network, into another one, or out of any.

What waits goes with it: it is dispatched anew, for the workers of the place where the target is now. A target
with jobs in progress stays where it is until they have ended: what they find was seen in the old place.
The inventory stays with the target; what is not there any more is closed by the scans that do not see it.

Targets: what a workspace asks to have scanned.
"""

from asyncio import to_thread
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final
from uuid import UUID

import asyncpg
from sqlalchemy import select

from runlane.bus import outbox
from runlane.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.core import names
from runlane.core.errors import Conflict, Invalid, NotFound
from runlane.db import commands, query
from runlane.db.connection import Connection, Record
from runlane.db.pagination import Orders, Page, PageRequest, fetch_page
from runlane.db.tables import targets
from runlane.events import EVENT_CATALOG, Actor, envelope
from runlane.events.payloads.inventory import TargetCreated
from runlane.registry.definitions import trigger_queue
from runlane.registry.lifecycle.guards import IN_PROGRESS, LIVE_JOB
from runlane.registry.targets.networks import AddressSpace, get_address_space, pin_network
from runlane.registry.targets.selection import (
    TargetSelection,
    find_groups,
    find_missing_targets,
    source_from_selection,
)
from runlane.tools.targets import MAX_TAGS, FileFormat, LineError, check_tags, parse_target, read_targets


@dataclass(frozen=True, slots=True)
class TagUpdate:
    """Which targets (groups by name or id), and which tags they get and lose."""

    targets: Sequence[UUID] = ()
    groups: Sequence[str] = ()
    tags: Sequence[str] = ()
    add: Sequence[str] = ()
    remove: Sequence[str] = ()


# `$2` is what they get and lose: what is in both is removed.
_RETAG: Final = """
WITH wanted AS (SELECT $2::jsonb AS tags), chosen AS MATERIALIZED (
  SELECT t.id, ARRAY(SELECT tag FROM (
    SELECT unnest(t.tags) UNION SELECT jsonb_array_elements_text(w.tags -> 'add')
    EXCEPT SELECT jsonb_array_elements_text(w.tags -> 'remove')) AS kept (tag) ORDER BY tag) AS tags
  FROM ({source}) source
  JOIN targets t ON t.workspace_id = $1 AND t.id = source.target_id
  CROSS JOIN wanted w
  ORDER BY t.id
  FOR NO KEY UPDATE OF t
), changed AS (
  UPDATE targets SET tags = chosen.tags FROM chosen
  WHERE targets.id = chosen.id AND targets.tags <> chosen.tags
  RETURNING cardinality(targets.tags) AS tags
)
SELECT count(*)::int AS changed, coalesce(max(tags), 0) AS most FROM changed
"""

_MOMENT: Final = "SELECT clock_timestamp()"


async def update_tags(conn: Connection, workspace_id: UUID, wanted: TagUpdate, audit: AuditContext) -> int:
    """Gives tags to targets and takes others from them; answers how many changed. Repeatable.

    Raises:
        Invalid: `targets.tags`, one is not a tag, or a target would have too many; `targets.none`, nothing
            was said.
        NotFound: `target.not_found`, `group.not_found`.
    """
    add, remove = list(check_tags(wanted.add)), list(check_tags(wanted.remove))
    if not (add or remove) or not (wanted.targets or wanted.groups or wanted.tags):
        raise Invalid("say which targets, and add or remove", code="targets.none", fields={"add": "empty"})
    if missing := await find_missing_targets(conn, workspace_id, wanted.targets):
        detail = f"not in this workspace: {', '.join(str(each) for each in missing[:5])}"
        raise NotFound(detail, code="target.not_found", fields={"targets": detail})
    groups = await find_groups(conn, workspace_id, wanted.groups)
    source = source_from_selection(TargetSelection(wanted.targets, groups, wanted.tags))
    statement = _RETAG.format(source=source.query)
    (done,) = await conn.fetch(statement, workspace_id, {"add": add, "remove": remove}, *source.values)
    if done["most"] > MAX_TAGS:
        detail = f"a target has at most {MAX_TAGS} tags"
        raise Invalid(detail, code="targets.tags", fields={"add": detail})
    if done["changed"]:
        moment = await conn.fetchval(_MOMENT)
        value = " ".join([*(f"+{tag}" for tag in add), *(f"-{tag}" for tag in remove)])
        subject = names.workspace_subject(workspace_id)
        deed = AuditEntry(
            AuditAction.TARGETS_TAG, workspace_id, subject, ordinal=moment.isoformat(), value=value
        )
        await record_audit(conn, audit, deed)
    return int(done["changed"])


# In one order, so that two imports of the same targets do not wait for each other.
_UPSERT: Final = """
INSERT INTO targets (workspace_id, kind, value, tags, network_id)
SELECT $1, u.kind, u.value, string_to_array(u.tags, ' '), $5
FROM unnest($2::text[], $3::text[], $4::text[]) AS u (kind, value, tags)
ORDER BY u.value
ON CONFLICT (workspace_id, value, network_id) WHERE deleted_at IS NULL DO UPDATE
SET tags = ARRAY(SELECT DISTINCT tag FROM unnest(targets.tags || excluded.tags) AS t (tag) ORDER BY tag)
WHERE NOT targets.tags @> excluded.tags
RETURNING id, kind, value, old.id IS NULL AS is_new
"""


@dataclass(frozen=True, slots=True)
class ImportRequest:
    """A file of targets, all in the internal network of this name or id, or in none."""

    text: str
    format: FileFormat
    network: str | None = None


@dataclass(frozen=True, slots=True)
class ImportResult:
    """What an import did. `known` were targets already, of which `tagged` got more tags."""

    added: int
    known: int
    tagged: int
    faults: Sequence[LineError]


async def import_targets(
    conn: Connection, workspace_id: UUID, given: ImportRequest, actor: Actor | None = None
) -> ImportResult:
    """Adds the targets of a file in their one spelling, in the transaction of the caller. Repeatable.

    Raises:
        Invalid: `targets.too_many`.
        NotFound: `network.not_found`.
    """
    reach = await get_address_space(conn, workspace_id, given.network)
    read = partial(read_targets, is_bound=reach.is_bound)
    file = await to_thread(read, given.text, given.format, reach.cidrs)  # others have their turn meanwhile
    if file.errors:
        return ImportResult(0, 0, 0, file.errors)
    rows = await conn.fetch(
        _UPSERT,
        workspace_id,
        [target.kind for target in file.targets],
        [target.value for target in file.targets],
        [" ".join(sorted(tags)) for tags in file.targets.values()],
        reach.network_id,
    )
    added = [row for row in rows if row["is_new"]]
    await outbox.insert(
        conn,
        [
            envelope(
                EVENT_CATALOG.target.created,
                TargetCreated(
                    target_id=row["id"], kind=row["kind"], value=row["value"], network_id=reach.network_id
                ),
                workspace_id=workspace_id,
                subject=names.target_subject(row["id"]),
                actor=actor,
            )
            for row in added
        ],
    )
    event = EVENT_CATALOG.target.created.name
    await trigger_queue.queue_target_triggers(conn, workspace_id, event, [row["id"] for row in added])
    return ImportResult(len(added), len(file.targets) - len(added), len(rows) - len(added), ())


# The rows of runs before those of targets and jobs, as everybody does; whoever admits jobs holds the first.
_RUNS: Final = """
SELECT h.id FROM job_histories h
WHERE h.workspace_id = $1 AND h.closed_at IS NULL
  AND EXISTS (SELECT FROM run_targets r WHERE r.run_id = h.id AND r.target_id = $2)
ORDER BY h.id
"""

_HOLD_RUNS: Final = f"{_RUNS} FOR NO KEY UPDATE OF h"

# Not waited for: whoever merges results holds jobs, then pins their targets.
_HOLD: Final = """
SELECT id, kind, value, network_id, tags, created_at FROM targets
WHERE workspace_id = $1 AND id = $2 AND deleted_at IS NULL
FOR UPDATE NOWAIT
"""

_LOCK_LIVE_JOBS: Final = f"""
SELECT id, status = {IN_PROGRESS} AS is_in_progress FROM jobs
WHERE run_id = ANY($1::uuid[]) AND {LIVE_JOB} AND target_id = $2
ORDER BY id
FOR UPDATE NOWAIT
"""

_MOVE: Final = """
UPDATE targets SET network_id = $2 WHERE id = $1
RETURNING id, kind, value, network_id, tags, created_at, clock_timestamp() AS progressed_at
"""

_MOVE_JOBS: Final = "UPDATE jobs SET network_id = $2, dispatch_id = NULL WHERE id = ANY($1::uuid[])"


async def move_target(
    conn: Connection, workspace_id: UUID, target_id: UUID, network: str | None, audit: AuditContext
) -> dict[str, object]:
    """Puts a target into the network of this name or id, or into none. Repeated, it changes nothing.

    Reads live jobs of open runs about it only, by `jobs_live`.

    Raises:
        NotFound: `target.not_found`, `network.not_found`.
        Invalid: `target.address_refused`, it may not be a target there.
        Conflict: `target.duplicate`, it is a target there already; `target.busy`, jobs of it are in progress,
            a run about it begins, or others are at work on it at this moment.
    """
    reach = await get_address_space(conn, workspace_id, network)
    runs = [row["id"] for row in await conn.fetch(_HOLD_RUNS, workspace_id, target_id)]
    held = await _hold(conn, _HOLD, workspace_id, target_id)
    if not held:
        raise NotFound("no such target", code="target.not_found")
    (target,) = held
    if target["network_id"] == reach.network_id:
        return dict(target)
    parse_target(target["value"], reach.cidrs, is_bound=reach.is_bound)
    if [row["id"] for row in await conn.fetch(_RUNS, workspace_id, target_id)] != runs:
        raise Conflict("a run about it begins or ends at this moment: try again", code="target.busy")
    jobs = await _hold(conn, _LOCK_LIVE_JOBS, runs, target_id)
    if any(job["is_in_progress"] for job in jobs):
        raise Conflict("jobs of it are in progress: wait for them or cancel them", code="target.busy")
    moved = await _move(conn, target_id, reach)
    await conn.execute(_MOVE_JOBS, [job["id"] for job in jobs], reach.network_id)
    await commands.nudge_runs(conn, runs)
    deed = AuditEntry(
        AuditAction.TARGET_NETWORK,
        workspace_id,
        names.target_subject(target_id),
        ordinal=moved["progressed_at"].isoformat(),
        value=str(reach.network_id) if reach.network_id else None,
        jobs=len(jobs),
    )
    await record_audit(conn, audit, deed)
    return dict(moved)


async def _hold(conn: Connection, statement: str, *arguments: object) -> list[Record]:
    try:
        return await conn.fetch(statement, *arguments)
    except asyncpg.LockNotAvailableError as error:
        raise Conflict("others are at work on it at this moment: try again", code="target.busy") from error


async def _move(conn: Connection, target_id: UUID, reach: AddressSpace) -> Record:
    try:
        (row,) = await conn.fetch(_MOVE, target_id, reach.network_id)
    except asyncpg.UniqueViolationError as error:
        raise Conflict("it is a target there already", code="target.duplicate") from error
    return row


ORDERS: Final[Orders] = {"created_at": (targets.c.id,), "value": (targets.c.value, targets.c.id)}

_COLUMNS: Final = (
    targets.c.id,
    targets.c.kind,
    targets.c.value,
    targets.c.network_id,
    targets.c.tags,
    targets.c.created_at,
)

_INSERT: Final = """
INSERT INTO targets (workspace_id, kind, value, network_id) VALUES ($1, $2, $3, $4)
ON CONFLICT (workspace_id, value, network_id) WHERE deleted_at IS NULL DO NOTHING
RETURNING id, kind, value, network_id, tags, created_at
"""


@dataclass(frozen=True, slots=True)
class NewTarget:
    """What is to be a target. `network`: name or id of the internal network that it is in; None: in none."""

    text: str
    network: str | None = None


@dataclass(frozen=True, slots=True)
class TargetFilter:
    """Which targets a reader asks for; an empty field is no condition."""

    value: str | None = None
    tags: Sequence[str] = ()
    network: str | None = None


async def add_target(
    conn: Connection, workspace_id: UUID, new: NewTarget, actor: Actor | None = None
) -> dict[str, object]:
    """Adds a target in its one spelling and says so on the bus, in the transaction of the caller.

    The same address in another network is another target.

    Raises:
        Invalid: `target.*`, it is not a target, or not one that may be scanned there.
        NotFound: `network.not_found`.
        Conflict: `target.duplicate`.
    """
    reach = await get_address_space(conn, workspace_id, new.network)
    try:
        target = parse_target(new.text, reach.cidrs, is_bound=reach.is_bound)
    except Invalid as error:
        raise Invalid(error.detail, code=error.code, fields={"value": error.detail}) from error
    row = await conn.fetchrow(_INSERT, workspace_id, target.kind, target.value, reach.network_id)
    if row is None:
        detail = f"{target.value} is a target already"
        raise Conflict(detail, code="target.duplicate", fields={"value": detail})
    payload = TargetCreated(
        target_id=row["id"], kind=target.kind, value=target.value, network_id=reach.network_id
    )
    created = envelope(
        EVENT_CATALOG.target.created,
        payload,
        workspace_id=workspace_id,
        subject=names.target_subject(row["id"]),
        actor=actor,
    )
    await outbox.insert(conn, [created])
    await trigger_queue.queue_target_triggers(
        conn, workspace_id, EVENT_CATALOG.target.created.name, [row["id"]]
    )
    return dict(row)


async def list_targets(
    conn: Connection, workspace_id: UUID, wanted: TargetFilter, page: PageRequest
) -> Page[dict[str, object]]:
    """Targets of a workspace that were not deleted, with all these tags, in that network, of that spelling.

    Raises:
        NotFound: `network.not_found`.
    """
    statement = select(*_COLUMNS).where(
        targets.c.workspace_id == workspace_id, targets.c.deleted_at.is_(None)
    )
    if wanted.value is not None:
        statement = statement.where(targets.c.value == wanted.value)
    if wanted.tags:
        statement = statement.where(targets.c.tags.contains(list(wanted.tags)))
    if wanted.network is not None:
        network_id = await pin_network(conn, workspace_id, wanted.network)
        statement = statement.where(targets.c.network_id == network_id)
    return await fetch_page(conn, statement, ORDERS, page)


async def get_target(conn: Connection, workspace_id: UUID, target_id: UUID) -> dict[str, object]:
    """One target.

    Raises:
        NotFound: `target.not_found`.
    """
    statement = select(*_COLUMNS).where(
        targets.c.workspace_id == workspace_id, targets.c.id == target_id, targets.c.deleted_at.is_(None)
    )
    row = await conn.fetchrow(*query.to_sql(statement))
    if row is None:
        raise NotFound("no such target", code="target.not_found")
    return dict(row)
