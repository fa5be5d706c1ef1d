# SQL interpolates only constants; values are bound parameters.
"""Scan targets: creation, bulk import, tagging and deletion."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final
from uuid import UUID

from sqlalchemy import Text, case, cast, func, select, update
from sqlalchemy.dialects.postgresql import INET, insert

from runlane.bridge.bus import outbox
from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.bridge.events import EVENT_CATALOG, Actor, Envelope, envelope
from runlane.bridge.events.payloads.administration import TargetDeleted
from runlane.bridge.events.payloads.inventory import TargetCreated
from runlane.core import names
from runlane.core.addresses import parse_address
from runlane.core.errors import Conflict, Invalid
from runlane.core.hosts import parse_range
from runlane.core.offload import run_in_thread
from runlane.core.read_models import described, read_model
from runlane.db import containment, locks, query
from runlane.db.connection import Connection, Record
from runlane.db.crud import require_found
from runlane.db.pagination import Orders, Page, PageRequest, Statement, fetch_page
from runlane.db.tables import assets, targets
from runlane.inventory import protection, trigger_queue
from runlane.inventory.findings.locations import release_hosts
from runlane.inventory.projects.membership import reevaluate_hosts
from runlane.inventory.scopes import ListScope, Scope, resolve_list_scope, resolve_scope
from runlane.inventory.targets import overlaps
from runlane.inventory.targets.networks import get_address_space, pin_network
from runlane.inventory.targets.selection import has_host_in, targets_in
from runlane.scanning.tools.targets import (
    MAX_TAGS,
    FileFormat,
    LineError,
    TargetKind,
    check_tags,
    parse_target,
    read_targets,
)

ORDERS: Final[Orders] = {"created_at": (targets.c.id,), "value": (targets.c.value, targets.c.id)}


@read_model
class Target:
    """A domain, IP address or CIDR to scan."""

    id: UUID
    kind: str
    value: str
    network_id: UUID | None = described("The internal network that the target is in, if any.")
    tags: list[str]
    created_at: datetime


@dataclass(frozen=True, slots=True)
class TargetFilter:
    """Conditions that listed targets must all meet. `network` is a name or an id."""

    values: Sequence[str] = ()
    scope: Scope = field(default_factory=Scope)
    network: str | None = None
    search: str | None = None


@dataclass(frozen=True, slots=True)
class TagUpdate:
    """A request to add the tags `add` to the targets of a scope, and remove the tags `remove`."""

    scope: Scope
    add: Sequence[str] = ()
    remove: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class ImportRequest:
    """A request to import a file of scan targets, optionally into the internal `network` (a name or id)."""

    text: str
    format: FileFormat
    network: str | None = None


@read_model
class TargetsImported:
    """The result of an import. If there are errors, nothing was imported."""

    added: int = described("The number of targets that were created.")
    known: int = described("The number of targets that already existed.")
    tagged: int = described("The number of existing targets that gained tags.")
    errors: Sequence[LineError]
    created: Sequence[Target] = ()


_COLUMNS: Final = query.columns(targets, Target)
_IS_LIVE: Final = targets.c.deleted_at.is_(None)
_NOT_FOUND_HINT: Final = "List targets with `runlane target list`."


def select_targets(workspace_id: UUID) -> Statement:
    """Build a query for a workspace's undeleted targets, with the columns of `Target`."""
    return select(*_COLUMNS).where(targets.c.workspace_id == workspace_id, _IS_LIVE)


async def create_target(
    conn: Connection, workspace_id: UUID, value: str, network: str | None, audit: AuditContext
) -> Target:
    """Create a scan target from a domain, IP address or CIDR range, after normalizing the value.

    The same address may be a target in several internal networks.

    Raises:
        Invalid: `target.*`, the value is malformed or may not be scanned in that network.
        NotFound: `network.not_found`.
        Conflict: `target.duplicate`.
        PolicyLifted: A policy covered some of its hosts before their target was deleted, and no longer does.
    """
    space = await get_address_space(conn, workspace_id, network)
    try:
        parsed = parse_target(value, space.cidrs, is_bound=space.is_bound)
    except Invalid as error:
        raise Invalid(error.detail, code=error.code, fields={"value": error.detail}) from error
    await overlaps.lock_for_addition(conn, workspace_id)
    statement = (
        insert(targets)
        .values(workspace_id=workspace_id, kind=parsed.kind, value=parsed.value, network_id=space.network_id)
        .on_conflict_do_nothing(index_elements=["workspace_id", "value", "network_id"], index_where=_IS_LIVE)
    )
    rows = await query.fetch_records(conn, statement.returning(*_COLUMNS))
    if not rows:
        detail = f"Target '{parsed.value}' already exists."
        raise Conflict(detail, code="target.duplicate", fields={"value": detail})
    await protection.check_new_targets(conn, workspace_id, [rows[0]["id"]], audit)
    await _emit_created(conn, workspace_id, space.network_id, rows, audit.actor)
    return query.to_row(rows[0], Target)


async def find_target(
    conn: Connection, workspace_id: UUID, value: str, network: str | None = None
) -> Target | None:
    """Return the target with this domain or address, or None.

    `value` is validated and normalized as in `create_target`.
    """
    space = await get_address_space(conn, workspace_id, network)
    parsed = parse_target(value, space.cidrs, is_bound=space.is_bound)
    matches = (targets.c.value == parsed.value, targets.c.network_id == space.network_id)
    return await query.fetch_optional(conn, select_targets(workspace_id).where(*matches), Target)


async def get_target(conn: Connection, workspace_id: UUID, target_id: UUID) -> Target:
    """Return a target, or raise `target.not_found`."""
    statement = select_targets(workspace_id).where(targets.c.id == target_id)
    target = await query.fetch_optional(conn, statement, Target)
    return require_found(target, "target", target_id, _NOT_FOUND_HINT)


async def count_assets(conn: Connection, workspace_id: UUID, target_id: UUID) -> int:
    """Count the assets ever found for a target, including those that later disappeared."""
    return await query.count(
        conn, assets, assets.c.workspace_id == workspace_id, containment.of_target(target_id)
    )


async def get_target_values(conn: Connection, workspace_id: UUID, ids: Collection[UUID]) -> dict[UUID, str]:
    """Return a mapping from target id to the target's domain or address, ordered by that value.

    Deleted and unknown targets are omitted.
    """
    statement = select_targets(workspace_id).where(query.any_of(targets.c.id, ids)).order_by(targets.c.value)
    return {target.id: target.value for target in await query.fetch_all(conn, statement, Target)}


async def list_targets(
    conn: Connection, workspace_id: UUID, filters: TargetFilter, page: PageRequest
) -> Page[Target]:
    """List targets. Filtering by an unknown name raises `NotFound`."""
    return await fetch_page(conn, await _select_matches(conn, workspace_id, filters), ORDERS, page, Target)


async def count_targets_by(
    conn: Connection, workspace_id: UUID, filters: TargetFilter, name: str
) -> dict[str, int]:
    """Count the matching targets by `tag`."""
    value = {"tag": func.unnest(targets.c.tags)}[name]
    return await query.count_by(conn, await _select_matches(conn, workspace_id, filters), value)


async def _select_matches(conn: Connection, workspace_id: UUID, filters: TargetFilter) -> Statement:
    statement = select_targets(workspace_id)
    if filters.values:
        statement = statement.where(query.any_of(targets.c.value, filters.values))
    if filters.search is not None:
        text = func.concat_ws(" ", targets.c.value, func.array_to_string(targets.c.tags, " "), type_=Text)
        matches = text.icontains(filters.search, autoescape=True)
        if searched := parse_range(filters.search):
            overlaps = case((targets.c.kind != "domain", cast(targets.c.value, INET).op("&&")(searched)))
            matches = has_host_in(workspace_id, ListScope(hosts=[str(searched)])) | overlaps.is_(True)
        statement = statement.where(matches)
    if scope := await resolve_list_scope(conn, workspace_id, filters.scope):
        statement = statement.where(targets_in(workspace_id, scope))
    if filters.network is not None:
        network_id = await pin_network(conn, workspace_id, filters.network)
        statement = statement.where(targets.c.network_id == network_id)
    return statement


# Rows are inserted in a fixed order, so that overlapping imports cannot deadlock.
_UPSERT: Final = """
INSERT INTO targets (workspace_id, kind, value, tags, network_id)
SELECT $1, u.kind, u.value, string_to_array(u.tags, ' '), $5
FROM unnest($2::text[], $3::text[], $4::text[]) AS u (kind, value, tags)
ORDER BY u.value
ON CONFLICT (workspace_id, value, network_id) WHERE deleted_at IS NULL DO UPDATE
SET tags = ARRAY(SELECT DISTINCT tag FROM unnest(targets.tags || excluded.tags) AS t (tag) ORDER BY tag)
WHERE NOT targets.tags @> excluded.tags
RETURNING id, kind, value, network_id, tags, created_at, old.id IS NULL AS is_new
"""


async def import_targets(
    conn: Connection, workspace_id: UUID, request: ImportRequest, audit: AuditContext
) -> TargetsImported:
    """Import the targets listed in a file. If a line is invalid, nothing is imported. Idempotent.

    Raises:
        Invalid: `targets.too_many`.
        NotFound: `network.not_found`.
        PolicyLifted: As for `create_target`.
    """
    space = await get_address_space(conn, workspace_id, request.network)
    # Parsing a large file would block the event loop.
    file = await run_in_thread(
        workspace_id, lambda: read_targets(request.text, request.format, space.cidrs, is_bound=space.is_bound)
    )
    if file.errors:
        return TargetsImported(0, 0, 0, file.errors)
    await overlaps.lock_for_addition(conn, workspace_id)
    rows = await conn.fetch(
        _UPSERT,
        workspace_id,
        [target.kind for target in file.targets],
        [target.value for target in file.targets],
        [" ".join(sorted(tags)) for tags in file.targets.values()],
        space.network_id,
    )
    added = [row for row in rows if row["is_new"]]
    await protection.check_new_targets(conn, workspace_id, [row["id"] for row in added], audit)
    await _emit_created(conn, workspace_id, space.network_id, added, audit.actor)
    created = [query.to_row(row, Target) for row in added]
    return TargetsImported(len(added), len(file.targets) - len(added), len(rows) - len(added), (), created)


async def create_imported_targets(
    conn: Connection, workspace_id: UUID, network_id: UUID | None, hosts: Collection[str], audit: AuditContext
) -> int:
    """Create a target for each normalized host from an imported scan file, and return how many are new.

    The targets get the tag `imported` and trigger no automatic scans. This function does not check whether
    their addresses may be scanned; workers check that before each scan. It raises `PolicyLifted` as
    `create_target` does.
    """
    kinds = [TargetKind.DOMAIN if parse_address(host) is None else TargetKind.IP for host in hosts]
    rows = await conn.fetch(_UPSERT, workspace_id, kinds, list(hosts), ["imported"] * len(hosts), network_id)
    added = [row for row in rows if row["is_new"]]
    await protection.check_new_targets(conn, workspace_id, [row["id"] for row in added], audit)
    events = await run_in_thread(
        workspace_id, lambda: _created_events(workspace_id, network_id, added, audit.actor)
    )
    await outbox.insert(conn, events)
    return len(added)


# `$2` holds the tags to add and to remove. A tag in both lists is removed.
_UPDATE_TAGS: Final = """
WITH requested AS (SELECT $2::jsonb AS tags), chosen AS MATERIALIZED (
  SELECT t.id, ARRAY(SELECT tag FROM (
    SELECT unnest(t.tags) UNION SELECT jsonb_array_elements_text(w.tags -> 'add')
    EXCEPT SELECT jsonb_array_elements_text(w.tags -> 'remove')) AS kept (tag) ORDER BY tag) AS tags
  FROM unnest($3::uuid[]) AS wanted (id)
  JOIN targets t ON t.workspace_id = $1 AND t.id = wanted.id
  CROSS JOIN requested w
  ORDER BY t.id
  FOR NO KEY UPDATE OF t
), changed AS (
  UPDATE targets SET tags = chosen.tags FROM chosen
  WHERE targets.id = chosen.id AND targets.tags <> chosen.tags
  RETURNING cardinality(targets.tags) AS tags
)
SELECT count(*)::int AS changed, coalesce(max(tags), 0) AS max_tags FROM changed
"""


async def update_tags(conn: Connection, workspace_id: UUID, request: TagUpdate, audit: AuditContext) -> int:
    """Add and remove tags in one statement, and return the number of targets that changed. Idempotent.

    Raises:
        Invalid: `targets.tags` for an invalid tag or too many tags; `targets.none` for an empty request.
        NotFound: The scope has an unknown name.
        PolicyLifted: A policy would no longer cover a host.
    """
    add, remove = list(check_tags(request.add)), list(check_tags(request.remove))
    if not (add or remove) or not request.scope:
        detail = "Select targets with `scope`, and set `add` or `remove`."
        raise Invalid(detail, code="targets.none", fields={"add": detail})
    scope = await resolve_scope(conn, workspace_id, request.scope, discovered=True)
    ids = await query.fetch_values(conn, select_targets(workspace_id).where(targets_in(workspace_id, scope)))
    async with protection.guard(conn, workspace_id, protection.Change(target_ids=ids, tags=remove), audit):
        tags = {"add": add, "remove": remove}
        [(changed, max_tags)] = await conn.fetch(_UPDATE_TAGS, workspace_id, tags, ids)
        if max_tags > MAX_TAGS:
            detail = f"A target would have {max_tags} tags, but the limit is {MAX_TAGS}. Remove some first."
            raise Invalid(detail, code="targets.tags", fields={"add": detail})
    if changed:
        await reevaluate_hosts(conn, workspace_id, target_ids=ids)
        value = " ".join([*(f"+{tag}" for tag in add), *(f"-{tag}" for tag in remove)])
        subject = names.workspace_subject(workspace_id)
        entry = AuditEntry(AuditAction.TARGETS_TAG, workspace_id, subject, ordinal=None, value=value)
        await record_audit(conn, audit, entry)
    return int(changed)


_OPEN_RUNS: Final = """
SELECT h.id FROM job_histories h
WHERE h.workspace_id = $1 AND h.closed_at IS NULL
  AND EXISTS (SELECT FROM run_targets r WHERE r.run_id = h.id AND r.target_id = $2)
ORDER BY h.id
"""


async def delete_target(conn: Connection, workspace_id: UUID, target_id: UUID, audit: AuditContext) -> Target:
    """Mark a target as deleted, which hides its inventory and removes it from future runs.

    Assets that another target contains stay visible, with their findings.

    Raises:
        NotFound: `target.not_found`.
        Conflict: `target.busy`, an unfinished run includes the target.
        PolicyLifted: A policy would no longer cover a host that another target goes on scanning.
    """
    await overlaps.lock_for_removal(conn, workspace_id)
    change = protection.Change(target_ids=[target_id], is_deletion=True)
    async with protection.guard(conn, workspace_id, change, audit):
        await locks.lock_inventory(conn, [target_id])
        await lock_idle_target(conn, workspace_id, target_id)
        target = await get_target(conn, workspace_id, target_id)
        if await overlaps.hand_over_assets(conn, workspace_id, target_id):
            # Events that are still on their way name this target, which will no longer overlap any other.
            await overlaps.request_recount(conn, [(workspace_id, target_id)])
        await release_hosts(conn, workspace_id, target_id)
        hide = update(assets).filter_by(workspace_id=workspace_id, target_id=target_id)
        await query.execute(conn, hide.values(deleted_at=query.clock_timestamp()))
        mark = update(targets).filter_by(workspace_id=workspace_id, id=target_id)
        await query.execute(conn, mark.values(deleted_at=query.clock_timestamp()))
    event = envelope(
        EVENT_CATALOG.target.deleted,
        TargetDeleted(target_id=target_id, kind=target.kind, value=target.value),
        workspace_id=workspace_id,
        subject=names.target_subject(target_id),
        actor=audit.actor,
    )
    await outbox.insert(conn, [event])
    return target


async def lock_idle_target(conn: Connection, workspace_id: UUID, target_id: UUID) -> None:
    """Keep runs from starting on a target until the transaction ends. Raise `target.busy` if one is open."""
    # This lock conflicts with the foreign key check of a run that is being started.
    statement = select(targets.c.value).filter_by(workspace_id=workspace_id, id=target_id).with_for_update()
    value = await query.fetch_value(conn, statement)
    if runs := await query.fetch_values(conn, _OPEN_RUNS, workspace_id, target_id):
        detail = f"Target '{value}' is being scanned. Wait, or use `runlane run cancel {runs[0]}`."
        raise Conflict(detail, code="target.busy")


async def _emit_created(
    conn: Connection, workspace_id: UUID, network_id: UUID | None, rows: Sequence[Record], actor: Actor | None
) -> None:
    """Emit `target.created` for new targets, and queue any automatic scans that are set up for that event."""
    await outbox.insert(conn, _created_events(workspace_id, network_id, rows, actor))
    event = EVENT_CATALOG.target.created.name
    await trigger_queue.queue_target_triggers(conn, workspace_id, event, [row["id"] for row in rows])


def _created_events(
    workspace_id: UUID, network_id: UUID | None, rows: Sequence[Record], actor: Actor | None
) -> list[Envelope]:
    return [
        envelope(
            EVENT_CATALOG.target.created,
            TargetCreated(target_id=row["id"], kind=row["kind"], value=row["value"], network_id=network_id),
            workspace_id=workspace_id,
            subject=names.target_subject(row["id"]),
            actor=actor,
        )
        for row in rows
    ]
