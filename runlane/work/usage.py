"""Usage counters of work items, such as tokens. An item's usage is the sum of its attempts' totals."""

from collections.abc import Sequence
from typing import Final

from runlane.db.connection import Connection, Record
from runlane.work.leases import claim_arrays
from runlane.work.model import AttemptReport, clean_usage

_RECORD: Final = """
WITH held AS MATERIALIZED (
  SELECT r.* FROM unnest($1::uuid[], $2::uuid[], $3::uuid[], $4::jsonb[])
    AS r (workspace_id, id, token, usage)
  JOIN work_items w ON w.workspace_id = r.workspace_id AND w.id = r.id
  ORDER BY w.id FOR NO KEY UPDATE OF w
)
UPDATE work_attempts a SET usage = h.usage
FROM held h WHERE a.workspace_id = h.workspace_id AND a.item_id = h.id AND a.token = h.token
RETURNING h.workspace_id, h.id, h.usage
"""

_SUM: Final = """
UPDATE work_item_details d
SET usage = (
  SELECT jsonb_object_agg(t.key, t.total) FROM (
    SELECT u.key, sum(u.value::numeric) AS total
    FROM (SELECT usage FROM work_attempts WHERE workspace_id = d.workspace_id AND item_id = d.item_id
          UNION ALL SELECT d.pruned_usage) AS a,
      jsonb_each(CASE jsonb_typeof(a.usage) WHEN 'object' THEN a.usage END) AS u
    WHERE jsonb_typeof(u.value) = 'number'
    GROUP BY u.key) AS t)
FROM unnest($1::uuid[], $2::uuid[]) AS i (workspace_id, id)
WHERE d.workspace_id = i.workspace_id AND d.item_id = i.id
"""


async def record_usage(conn: Connection, reports: Sequence[AttemptReport]) -> None:
    """Store the resource usage of work item attempts, such as language model tokens. Idempotent.

    The usage is stored even if the worker has lost the item's lease.
    """
    if used := [report for report in reports if report.usage]:
        totals = [clean_usage(report.usage) for report in used]
        await sum_usage(conn, await conn.fetch(_RECORD, *claim_arrays([each.ref for each in used]), totals))


async def sum_usage(conn: Connection, attempts: Sequence[Record]) -> None:
    """Recompute the total resource usage, such as tokens, of each work item that has a row in `attempts`.

    Attempts without usage are ignored. The caller must have locked the items.
    """
    if rows := [(row["workspace_id"], row["id"]) for row in attempts if row["usage"]]:
        await conn.execute(_SUM, *zip(*rows, strict=True))
