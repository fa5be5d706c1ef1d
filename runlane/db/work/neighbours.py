"""What an item waits for, what waits for it, and what it is that holds it up."""

from typing import Final
from uuid import UUID

from runlane.db.pool import Connection
from runlane.work.effects import MAX_AFTER
from runlane.work.states import WorkStatus

MAX_SHOWN: Final = MAX_AFTER
"""Neighbours of each kind that are shown; an item has no more dependencies than this."""

_MAX_CHAIN: Final = 10_000
"""Items that are looked at on the way to what holds an item up."""

_DEPENDENCIES: Final = """
SELECT w.id, w.kind, w.status, e.satisfied_at
FROM work_item_edges e JOIN work_items w ON w.workspace_id = e.workspace_id AND w.id = e.dep_id
WHERE e.workspace_id = $1 AND e.item_id = $2
ORDER BY e.dep_id LIMIT $3
"""

# Index: work_item_edges_dependents.
_DEPENDENTS: Final = """
SELECT w.id, w.kind, w.status, e.satisfied_at
FROM work_item_edges e JOIN work_items w ON w.workspace_id = e.workspace_id AND w.id = e.item_id
WHERE e.workspace_id = $1 AND e.dep_id = $2
ORDER BY e.item_id LIMIT $3
"""

# Barriers first: of very many, they are what a person has to see.
_BLOCKERS: Final = f"""
WITH RECURSIVE chain AS (
  SELECT $2::uuid AS id
  UNION
  SELECT e.dep_id FROM chain c
  JOIN work_items w ON w.workspace_id = $1 AND w.id = c.id AND w.status = '{WorkStatus.PENDING}'
  JOIN work_item_edges e ON e.workspace_id = $1 AND e.item_id = c.id AND e.satisfied_at IS NULL
)
SELECT w.id, w.kind, w.status, w.reason
FROM (SELECT id FROM chain LIMIT {_MAX_CHAIN}) AS c
JOIN work_items w ON w.workspace_id = $1 AND w.id = c.id
WHERE w.id <> $2 AND w.status NOT IN ('{WorkStatus.PENDING}', '{WorkStatus.DONE}')
ORDER BY w.ended_at IS NULL, w.id LIMIT $3
"""


async def find_neighbours(
    conn: Connection, workspace_id: UUID, item_id: UUID
) -> dict[str, list[dict[str, object]]]:
    """`dependencies` and `dependents` of an item, and `blocked_by`: where its chains of those end.

    Each has `MAX_SHOWN` at most. Of what holds an item up, an item that failed or was cancelled is a barrier;
    the others are still to be worked on.
    """
    statements = {"dependencies": _DEPENDENCIES, "dependents": _DEPENDENTS, "blocked_by": _BLOCKERS}
    return {
        name: [dict(row) for row in await conn.fetch(statement, workspace_id, item_id, MAX_SHOWN)]
        for name, statement in statements.items()
    }
