# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Lines of waiting items, which let a claim pass over blocked work without reading it.

A line is the runnable items that have the same queue, kind, workspace and `blocker`. The index
work_items_runnable keeps each line together, in the order in which its items start. A claim reads the head of
each line, and skips the line if what blocks the head also blocks the rest.

| `blocker` | The items |
|-|-|
| empty | have not been set aside |
| `key/HASH` | waited for the limit or the order of their key |
| `run/ID` | waited for their run to be resumed |
| `runs` | waited for all runs of their workspace to be resumed |
| `refused/HASH` | were refused by the same workers |

An item is set aside when a claim has had to pass it. Nothing ever moves it back: `blocker` only says where
the item is filed, and each claim decides again whether its reason still holds.
"""

from collections.abc import Mapping, Sequence
from typing import Final

from runlane.db import query
from runlane.db.connection import Connection
from runlane.work import limits
from runlane.work.states import find_pause_sql, runnable_sql

MIN_SET_ASIDE: Final = 16
"""The items of a smaller key stay where they are, because a line costs a claim more than reading them."""
MAX_SET_ASIDE: Final = 2_000
"""By one claim, which its worker's other work waits for."""

IS_DUE: Final = f"{runnable_sql('w')} AND w.run_after <= statement_timestamp()"
IS_IN_LINE: Final = (
    "w.lane = l.lane AND w.kind = l.kind AND w.workspace_id = l.workspace_id AND w.blocker = l.blocker"
)
ORDER: Final = "w.priority DESC, w.run_after, w.id"

_COLUMNS: Final = """w.lane, w.kind, w.blocker, w.workspace_id, w.priority, w.run_after, w.id, w.label,
  w.limit_key, w.refused_by, w.losses, w.predecessor_id"""

# The first due item of each line. A skip scan passes over delayed items, which it would not do after a
# comparison of (blocker, workspace_id) as a row.
HEADS: Final = f"""
line_heads AS (
  SELECT n.* FROM unnest($queues::text[]) AS q (lane), unnest($due_kinds::text[]) AS k (kind), LATERAL (
    SELECT {_COLUMNS} FROM work_items w WHERE w.lane = q.lane AND w.kind = k.kind AND {IS_DUE}
    ORDER BY w.blocker, w.workspace_id, {ORDER} LIMIT 1
  ) AS n
  UNION ALL
  SELECT n.* FROM line_heads l, LATERAL (
    (SELECT {_COLUMNS} FROM work_items w
     WHERE w.lane = l.lane AND w.kind = l.kind AND w.blocker = l.blocker AND w.workspace_id > l.workspace_id
       AND {IS_DUE}
     ORDER BY w.workspace_id, {ORDER} LIMIT 1)
    UNION ALL
    (SELECT {_COLUMNS} FROM work_items w
     WHERE w.lane = l.lane AND w.kind = l.kind AND w.blocker > l.blocker AND {IS_DUE}
     ORDER BY w.blocker, w.workspace_id, {ORDER} LIMIT 1)
    LIMIT 1
  ) AS n
)"""


def find_blocker_sql(*, has_limits: bool, is_head: bool = False) -> str:
    """Build the `blocker` that holds back the item `w` now, or null if none does.

    For a line's head, the order of its key counts only if the item whose turn it is cannot start from there.
    """
    if not has_limits:
        return find_pause_sql("w")
    is_its_turn = f"w.id = {limits.FIRST_OF_KEY}"
    if is_head:
        is_its_turn = f"""coalesce((
  SELECT f.lane = w.lane AND f.blocker = w.blocker AND {runnable_sql("f")}
    AND f.run_after <= statement_timestamp()
  FROM work_items f WHERE f.workspace_id = w.workspace_id AND f.id = {limits.FIRST_OF_KEY}), false)"""
    return f"""coalesce({find_pause_sql("w")},
  CASE WHEN {limits.IS_KEY_FULL} OR {limits.IS_ORDERED} AND NOT {is_its_turn}
    THEN 'key/' || coalesce(w.limit_key, 0) END)"""


# A refused item stays in its line, which is how the workers that refused it pass over it.
# Locking returns an item's newest version, so `chosen` checks that it still has what the blocker came from.
_SET_ASIDE: Final = f"""
WITH {limits.USAGE}, passed AS MATERIALIZED (
  SELECT w.workspace_id, w.id, w.kind, w.label, w.limit_key, w.blocker,
    {find_blocker_sql(has_limits=True)} AS found
  FROM jsonb_to_recordset($lines::jsonb)
    AS l (lane text, kind text, workspace_id uuid, blocker text, passed int), LATERAL (
    SELECT * FROM work_items w WHERE {IS_IN_LINE} AND {IS_DUE}
    ORDER BY {ORDER} LIMIT least(l.passed, {MAX_SET_ASIDE})
  ) AS w
), chosen AS MATERIALIZED (
  SELECT p.workspace_id, p.id, p.found FROM passed p, LATERAL (
    SELECT FROM work_items w
    WHERE w.workspace_id = p.workspace_id AND w.id = p.id AND w.refused_by IS NULL
      AND (w.label, w.limit_key) IS NOT DISTINCT FROM (p.label, p.limit_key)
    FOR NO KEY UPDATE SKIP LOCKED
  ) AS locked
  WHERE p.found <> p.blocker AND (p.found NOT LIKE 'key/%' OR p.limit_key IS NULL OR (
    SELECT (e.limit_key, e.workspace_id, e.kind) = (p.limit_key, p.workspace_id, p.kind) FROM work_items e
    WHERE e.limit_key IS NOT NULL AND e.ended_at IS NULL
      AND (e.limit_key, e.workspace_id, e.kind) >= (p.limit_key, p.workspace_id, p.kind)
    ORDER BY e.limit_key, e.workspace_id, e.kind, e.id OFFSET $min_items::int - 1 LIMIT 1))
  LIMIT {MAX_SET_ASIDE}
), moved AS (
  UPDATE work_items w SET blocker = c.found
  FROM chosen c WHERE w.workspace_id = c.workspace_id AND w.id = c.id
  RETURNING w.kind
)
SELECT DISTINCT kind FROM moved
"""


async def set_aside(
    conn: Connection, lines: Sequence[Mapping[str, object]], rules: Sequence[Mapping[str, object]]
) -> list[str]:
    """Move the blocked items that a claim has passed to lines of their own, and return their kinds."""
    return await query.fetch_values(conn, _SET_ASIDE, lines=lines, rules=rules, min_items=MIN_SET_ASIDE)
