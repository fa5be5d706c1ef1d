"""The figures of the work queue, of all workspaces: exact counts of what waits and what runs."""

from typing import Final

from runlane.db.guards import RUNNABLE_WORK, RUNNING_WORK
from runlane.db.pool import Connection
from runlane.exposition import Family, Kind, Sample
from runlane.work.kinds import Lane

_HELP: Final = {
    "due": "work items that a worker may claim now",
    "delayed": "work items whose time has not come",
    "running": "work items under a lease",
    "aged": "work items that wait or run with a priority that ageing has raised",
    "oldest_due_seconds": "how long ago the time of the oldest work item came that waits for a worker",
}

# Indexes: work_items_runnable, work_items_leases.
_COUNTS: Final = f"""
WITH live AS (
  SELECT lane, aged, statement_timestamp() - greatest(run_after, created_at) AS waited
  FROM work_items w WHERE {RUNNABLE_WORK}
  UNION ALL
  SELECT lane, aged, NULL FROM work_items w WHERE {RUNNING_WORK}
)
SELECT lane, count(*) FILTER (WHERE waited >= '0') AS due, count(*) FILTER (WHERE waited < '0') AS delayed,
  count(*) FILTER (WHERE waited IS NULL) AS running, count(*) FILTER (WHERE aged > 0) AS aged,
  extract(epoch FROM greatest(max(waited), '0'))::float8 AS oldest_due_seconds
FROM live GROUP BY lane
"""


async def work_figures(conn: Connection) -> list[Family]:
    """Gauges `runlane_work_…`, each with a value for every lane. Reads nothing that has ended."""
    rows = {row["lane"]: row for row in await conn.fetch(_COUNTS)}
    return [
        Family(
            f"runlane_work_{name}",
            Kind.GAUGE,
            sentence,
            [Sample(rows[lane][name] if lane in rows else 0, {"lane": lane}) for lane in Lane],
        )
        for name, sentence in _HELP.items()
    ]
