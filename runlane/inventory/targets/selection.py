# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Selection of the targets that a run or schedule scans, by id, by group or by tag.

When a run starts, its targets are looked up entirely in SQL, so even 100,000 targets are never loaded into
memory.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final
from uuid import UUID

from runlane.db.connection import Connection


@dataclass(frozen=True, slots=True)
class TargetSelection:
    """The targets to scan, selected by id, by group or by tag. Deleted targets never match."""

    targets: Sequence[UUID] = ()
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


def targets_by_id_sql(ids: str) -> str:
    """Return a query for the existing targets of workspace `$1` whose ids are in the SQL array `ids`."""
    # OFFSET 0 forces one lookup by id each. The planner expects a new workspace to have a single target, and
    # would otherwise compare each of the workspace's targets with each id.
    return f"""
SELECT t.* FROM (SELECT DISTINCT unnest({ids}::uuid[]) ORDER BY 1) AS wanted (id)
CROSS JOIN LATERAL (SELECT * FROM targets WHERE id = wanted.id OFFSET 0) AS t
WHERE t.workspace_id = $1 AND t.deleted_at IS NULL"""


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

# One lookup by id each, as in `targets_by_id_sql`.
_MISSING: Final = """
SELECT id FROM unnest($2::uuid[]) u (id)
WHERE (SELECT t.workspace_id = $1 AND t.deleted_at IS NULL FROM targets t WHERE t.id = u.id) IS NOT TRUE
"""


def source_from_selection(selection: TargetSelection) -> TargetSource:
    """Build a SQL query for the ids of the targets that are selected by id, group or tag."""
    parts: list[tuple[str, list[UUID] | list[str]]] = [(_BY_ID, list(selection.targets))]
    if selection.tags:
        parts.append((_BY_TAG, list(selection.tags)))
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
