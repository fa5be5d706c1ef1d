# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The tags and the note that people give a host."""

from collections.abc import Collection, Sequence
from typing import Final
from uuid import UUID

from sqlalchemy import select, update

from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.core import names
from runlane.core.errors import Invalid, NotFound
from runlane.core.read_models import internal, read_model
from runlane.db import locks, query
from runlane.db.connection import Connection
from runlane.db.crud import require_found
from runlane.db.lookups import lookup_sql
from runlane.db.tables import assets
from runlane.inventory import protection
from runlane.inventory.projects.membership import reevaluate_hosts
from runlane.inventory.scopes import is_pattern, resolve_scope
from runlane.inventory.targets.selection import hosts_in
from runlane.inventory.targets.service import TagUpdate
from runlane.scanning.tools.targets import MAX_TAGS, check_tags

MAX_TARGETS: Final = 1_000
"""Targets whose hosts one request may tag. Each takes an entry in PostgreSQL's lock table."""

_UPDATE_TAGS: Final = f"""
WITH chosen AS MATERIALIZED (
  SELECT a.id, ARRAY(SELECT tag FROM (
    SELECT unnest(a.tags || $3::text[]) EXCEPT SELECT unnest($4::text[])) AS kept (tag) ORDER BY tag) AS tags
  FROM unnest($2::uuid[]) AS wanted, {lookup_sql("assets", "id = wanted", "id, tags")} a
), changed AS (
  UPDATE assets a SET tags = chosen.tags FROM chosen
  WHERE a.workspace_id = $1 AND a.id = chosen.id AND a.tags <> chosen.tags
  RETURNING cardinality(a.tags) AS tags
)
SELECT count(*)::int AS changed, coalesce(max(tags), 0) AS max_tags FROM changed
"""


@read_model
class HostAnnotations:
    """The tags and the note of a host."""

    id: UUID
    target_id: UUID = internal()
    value: str
    tags: list[str]
    note: str


_HOSTS: Final = select(*query.columns(assets, HostAnnotations)).where(assets.c.deleted_at.is_(None))


async def get_annotations(conn: Connection, workspace_id: UUID, asset_id: UUID) -> HostAnnotations:
    """Return a host's own tags and its note, or raise `host.not_found`."""
    statement = _HOSTS.filter_by(workspace_id=workspace_id, id=asset_id)
    found = await query.fetch_optional(conn, statement, HostAnnotations)
    return require_found(found, "host", asset_id, "List hosts with `runlane host list`.")


async def tag_hosts(conn: Connection, workspace_id: UUID, request: TagUpdate, audit: AuditContext) -> int:
    """Add and remove tags on the hosts of a scope, and return how many changed. Idempotent.

    Raises:
        Invalid: `targets.tags` for an invalid tag; `hosts.tags` for too many tags; `hosts.none` for an empty
            request; `hosts.too_many` if the hosts belong to more than `MAX_TARGETS` targets.
        NotFound: The scope has an unknown name or no host, or names a host that no run has found yet.
        PolicyLifted: A policy would no longer cover a host.
    """
    if not (request.add or request.remove) or not request.scope:
        detail = "Select hosts with `scope`, and set `add` or `remove`."
        raise Invalid(detail, code="hosts.none", fields={"add": detail})
    scope = await resolve_scope(conn, workspace_id, request.scope, discovered=True)
    statement = _HOSTS.filter_by(workspace_id=workspace_id).where(hosts_in(workspace_id, scope))
    hosts = await query.fetch_all(conn, statement, HostAnnotations)
    # A policy may rely on the tag, so a host must not be passed over in silence.
    missing = {host for host in scope.hosts if not is_pattern(host)} - {host.value for host in hosts}
    if missing or not hosts:
        subject = f"Host '{min(missing)}' is not" if missing else f"No host of {request.scope} is"
        detail = f"{subject} in the inventory yet. Scan it first, or use `runlane target tag`."
        raise NotFound(detail, code="host.not_found")
    subject = names.workspace_subject(workspace_id)
    change = protection.Change(host_ids=[host.id for host in hosts], tags=set(check_tags(request.remove)))
    async with protection.guard(conn, workspace_id, change, audit):
        return await _update_tags(conn, workspace_id, hosts, (request.add, request.remove), audit, subject)


async def annotate_host(
    conn: Connection,
    workspace_id: UUID,
    asset_id: UUID,
    audit: AuditContext,
    *,
    tags: Sequence[str] | None = None,
    note: str | None = None,
) -> HostAnnotations:
    """Replace a host's own tags, its note or both. None leaves a value as it is.

    Raises:
        Invalid: `targets.tags`.
        NotFound: `host.not_found`.
        PolicyLifted: A policy would no longer cover the host.
    """
    subject = names.asset_subject(asset_id)
    async with protection.guard(conn, workspace_id, protection.Change(host_ids=[asset_id]), audit):
        await locks.lock_inventory(conn, [(await get_annotations(conn, workspace_id, asset_id)).target_id])
        host = await get_annotations(conn, workspace_id, asset_id)
        if tags is not None:
            changes = sorted(set(tags) - set(host.tags)), sorted(set(host.tags) - set(tags))
            await _update_tags(conn, workspace_id, [host], changes, audit, subject)
    if note is not None and note != host.note:
        await query.execute(
            conn, update(assets).filter_by(workspace_id=workspace_id, id=asset_id).values(note=note)
        )
        entry = AuditEntry(AuditAction.HOST_NOTE, workspace_id, subject, ordinal=None, value=host.value)
        await record_audit(conn, audit, entry)
    return await get_annotations(conn, workspace_id, asset_id)


async def _update_tags(
    conn: Connection,
    workspace_id: UUID,
    hosts: Collection[HostAnnotations],
    changes: tuple[Sequence[str], Sequence[str]],
    audit: AuditContext,
    subject: str,
) -> int:
    add, remove = (list(check_tags(tags)) for tags in changes)
    if len(target_ids := {host.target_id for host in hosts}) > MAX_TARGETS:
        detail = (
            f"The hosts belong to {len(target_ids)} targets, but the limit is {MAX_TARGETS}. "
            "Select fewer, or use `runlane target tag`."
        )
        raise Invalid(detail, code="hosts.too_many")
    await locks.lock_inventory(conn, target_ids)  # Merges update the same rows in another order.
    ids = [host.id for host in hosts]
    [(changed, max_tags)] = await conn.fetch(_UPDATE_TAGS, workspace_id, ids, add, remove)
    if max_tags > MAX_TAGS:
        detail = f"A host would have {max_tags} tags, but the limit is {MAX_TAGS}. Remove some first."
        raise Invalid(detail, code="hosts.tags", fields={"add": detail})
    if changed:
        await reevaluate_hosts(conn, workspace_id, asset_ids=ids)
        value = " ".join([*(f"+{tag}" for tag in add), *(f"-{tag}" for tag in remove)])
        entry = AuditEntry(AuditAction.HOSTS_TAG, workspace_id, subject, ordinal=None, value=value)
        await record_audit(conn, audit, entry)
    return int(changed)
