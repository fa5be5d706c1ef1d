# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Selection of the targets that a run or schedule scans, by id, by group or by tag.

When a run starts, its targets are looked up entirely in SQL, so even 100,000 targets are never loaded into
memory.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final
from uuid import UUID

from sqlalchemy import select

from runlane.core.errors import NotFound
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import target_groups


@dataclass(frozen=True, slots=True)
class TargetSelection:
    """The targets to scan, selected by id, by group or by tag. Deleted targets never match."""

    targets: Sequence[UUID] = ()
    groups: Sequence[UUID] = ()
    tags: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class TargetSource:
    """A SQL subquery that selects scan targets, with its parameter values. It yields a `target_id` column.

    The statement that embeds `query` must bind `$1` to the workspace id, and `$3`, `$4`, ... to `values`. The
    subquery does not use `$2`, so that parameter is free for the statement's own use.

    If `cte` is set, the subquery depends on it, and the statement must begin with `WITH dequeued AS (<cte>)`.
    """

    query: str
    values: tuple[object, ...]
    cte: str | None = None


def in_group_sql(target: str, group: str) -> str:
    """Return a SQL condition that is true if a target is in a group.

    `target` is the alias of the `targets` table, and `group` is a SQL expression for the group's id.
    """
    return f"""EXISTS (
  SELECT FROM target_groups g
  WHERE g.workspace_id = {target}.workspace_id AND g.id = {group}
    AND (g.tags <> '{{}}' AND {target}.tags @> g.tags OR EXISTS (
      SELECT FROM target_group_members m WHERE m.group_id = g.id AND m.target_id = {target}.id)))"""


def targets_by_id_sql(ids: str) -> str:
    """Return a query for the existing targets of workspace `$1` whose ids are in the SQL array `ids`."""
    # OFFSET 0 forces one lookup by id each. The planner expects a new workspace to have a single target, and
    # would otherwise compare each of the workspace's targets with each id.
    return f"""
SELECT t.* FROM (SELECT DISTINCT unnest({ids}::uuid[]) ORDER BY 1) AS wanted (id)
CROSS JOIN LATERAL (SELECT * FROM targets WHERE id = wanted.id OFFSET 0) AS t
WHERE t.workspace_id = $1 AND t.deleted_at IS NULL"""


_BY_GROUP: Final = """
SELECT t.id AS target_id FROM target_groups g
JOIN target_group_members m ON m.group_id = g.id
JOIN targets t ON t.id = m.target_id AND t.deleted_at IS NULL
WHERE g.workspace_id = $1 AND g.id = ANY({value}::uuid[])
UNION
SELECT t.id FROM target_groups g
JOIN targets t ON t.workspace_id = g.workspace_id AND t.tags @> g.tags AND t.deleted_at IS NULL
WHERE g.workspace_id = $1 AND g.id = ANY({value}::uuid[]) AND g.tags <> '{{}}'
"""

_BY_ID: Final = f"SELECT id AS target_id FROM ({targets_by_id_sql('{value}')}) chosen\n"

_BY_TAG: Final = """
SELECT id AS target_id FROM targets
WHERE workspace_id = $1 AND tags && {value}::text[] AND deleted_at IS NULL
"""

_BY_RUN: Final = """
SELECT r.target_id FROM run_targets r
JOIN targets t ON t.id = r.target_id AND t.deleted_at IS NULL
WHERE r.workspace_id = $1 AND r.run_id = $3
"""

GROUP_TARGETS: Final = _BY_GROUP.format(value="ARRAY[$2::uuid]")
"""A query for the targets of group `$2` in workspace `$1`."""

# One lookup by id each, as in `targets_by_id_sql`.
_MISSING: Final = """
SELECT id FROM unnest($2::uuid[]) u (id)
WHERE (SELECT t.workspace_id = $1 AND t.deleted_at IS NULL FROM targets t WHERE t.id = u.id) IS NOT TRUE
"""

_RESOLVE_GROUPS: Final = """
SELECT u.name, g.id FROM unnest($2::text[]) u (name)
LEFT JOIN target_groups g ON g.workspace_id = $1 AND (g.name = u.name OR g.id::text = lower(u.name))
"""


def source_from_selection(selection: TargetSelection) -> TargetSource:
    """Build a SQL query for the ids of the targets that are selected by id, group or tag."""
    parts: list[tuple[str, list[UUID] | list[str]]] = [(_BY_ID, list(selection.targets))]
    if selection.tags:
        parts.append((_BY_TAG, list(selection.tags)))
    if selection.groups:
        parts.append((_BY_GROUP, list(selection.groups)))
    sql = "UNION".join(part.format(value=f"${number}") for number, (part, _) in enumerate(parts, 3))
    return TargetSource(sql, tuple(values for _, values in parts))


def source_from_run(run_id: UUID) -> TargetSource:
    """Build a SQL query for the ids of an existing run's targets, except deleted ones."""
    return TargetSource(_BY_RUN, (run_id,))


async def find_missing_targets(
    conn: Connection, workspace_id: UUID, target_ids: Sequence[UUID]
) -> list[UUID]:
    """Return the ids that are not existing targets of the workspace."""
    if not target_ids:
        return []
    return [row["id"] for row in await conn.fetch(_MISSING, workspace_id, list(target_ids))]


async def find_groups(conn: Connection, workspace_id: UUID, groups: Sequence[str]) -> list[UUID]:
    """Look up target groups by name or id, and return their ids, sorted.

    Raises `group.not_found`, which lists the groups that do not exist.
    """
    if not groups:
        return []
    rows = await conn.fetch(_RESOLVE_GROUPS, workspace_id, list(groups))
    if missing := sorted({row["name"] for row in rows if row["id"] is None}):
        detail = f"Groups not found: {', '.join(missing[:5])}. List groups with `runlane target group list`."
        raise NotFound(detail, code="group.not_found", fields={"groups": detail})
    return sorted({row["id"] for row in rows})


async def pin_groups(conn: Connection, workspace_id: UUID, groups: Sequence[str]) -> list[UUID]:
    """Resolve target group names or ids to ids, and lock the groups against deletion in this transaction."""
    ids = await find_groups(conn, workspace_id, groups)
    pin = (
        select(target_groups.c.id)
        .where(target_groups.c.workspace_id == workspace_id, query.any_of(target_groups.c.id, ids))
        .order_by(target_groups.c.id)
        .with_for_update(read=True, key_share=True)
    )
    if ids and await query.execute(conn, pin) < len(ids):
        return await find_groups(conn, workspace_id, groups)  # raises for the group that was just deleted
    return ids
