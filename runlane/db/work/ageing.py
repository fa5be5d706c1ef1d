"""Ageing: what is due and waits gains priority, up to a ceiling, so that a busy queue starves nothing.

The row's priority is raised, so a claim costs the same with and without ageing. The bound is a priority and
no number of steps: a backlog that is ahead ages as well, and would stay ahead for ever.
"""

from collections.abc import Sequence
from typing import Final
from uuid import UUID

from runlane.db.guards import work_may
from runlane.db.pool import Connection
from runlane.sweeps import Ageing
from runlane.work.states import WorkVerb

# $1 seconds of one step, $2 ceiling
_GAIN: Final = """least(
  floor(extract(epoch FROM statement_timestamp() - greatest(w.run_after, w.created_at)) / $1::int) - w.aged,
  $2::int - w.priority)"""

_IS_OWED: Final = f"{work_may(WorkVerb.CLAIM, 'w')} AND {_GAIN} > 0"

# Index: work_items_list.
_FIND: Final = f"""
SELECT owed.id FROM workspaces s CROSS JOIN LATERAL (
  SELECT w.id FROM work_items w WHERE w.workspace_id = s.id AND w.id > $3 AND {_IS_OWED}
  ORDER BY w.id LIMIT $4
) AS owed
ORDER BY owed.id LIMIT $4
"""

_AGE: Final = f"""
WITH owed AS MATERIALIZED (
  SELECT w.workspace_id, w.id, {_GAIN} AS gain FROM work_items w WHERE w.id = ANY($3::uuid[]) AND {_IS_OWED}
  FOR NO KEY UPDATE SKIP LOCKED
)
UPDATE work_items w SET priority = w.priority + o.gain, aged = w.aged + o.gain
FROM owed o WHERE w.workspace_id = o.workspace_id AND w.id = o.id
RETURNING w.id
"""


async def find_overdue(conn: Connection, after: UUID, limit: int, rule: Ageing) -> list[UUID]:
    """Items behind an id, in order, that have waited long enough to rise; none while ageing is off."""
    if not rule.step_s:
        return []
    return [row["id"] for row in await conn.fetch(_FIND, rule.step_s, rule.ceiling, after, limit)]


async def age(conn: Connection, ids: Sequence[UUID], rule: Ageing) -> list[UUID]:
    """Gives these items the priority that they have waited for; returns those that rose.

    Never waits for a claim. Harmless to repeat: what an item has gained is counted on its row.
    """
    return [row["id"] for row in await conn.fetch(_AGE, rule.step_s, rule.ceiling, ids)]
