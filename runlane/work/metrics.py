# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Prometheus metrics of the work queue, across all workspaces."""

from typing import Final

from prometheus_client.core import GaugeMetricFamily

from runlane.db.connection import Connection
from runlane.work.states import find_pause_sql, runnable_sql, running_sql
from runlane_sdk.kinds import ClaimLane

_HELP: Final = {
    "due": "Work items that are ready to be claimed.",
    "delayed": "Work items scheduled for later.",
    "running": "Work items under a lease.",
    "aged": "Unfinished work items whose priority was raised by aging.",
    "oldest_due_seconds": "Time that the oldest due work item has been waiting.",
}

# Indexes: work_items_runnable, work_items_leases.
_COUNTS: Final = f"""
WITH live AS (
  SELECT lane, aged, CASE WHEN {find_pause_sql("w")} IS NOT NULL THEN interval '0'
    ELSE statement_timestamp() - greatest(run_after, created_at) END AS waited
  FROM work_items w WHERE {runnable_sql("w")}
  UNION ALL
  SELECT lane, aged, NULL FROM work_items w WHERE {running_sql("w")}
)
SELECT lane AS queue,
  count(*) FILTER (WHERE waited >= '0') AS due, count(*) FILTER (WHERE waited < '0') AS delayed,
  count(*) FILTER (WHERE waited IS NULL) AS running, count(*) FILTER (WHERE aged > 0) AS aged,
  extract(epoch FROM greatest(max(waited), '0'))::float8 AS oldest_due_seconds
FROM live GROUP BY lane
"""


async def work_metrics(conn: Connection) -> list[GaugeMetricFamily]:
    """Return Prometheus gauges for unfinished work items, such as the number that are due or running.

    Each gauge has a `queue` label.
    """
    rows = {row["queue"]: row for row in await conn.fetch(_COUNTS)}
    gauges = []
    for name, description in _HELP.items():
        gauge = GaugeMetricFamily(f"runlane_work_{name}", description, labels=["queue"])
        for queue in sorted({*ClaimLane, *rows}):
            gauge.add_metric([queue], rows[queue][name] if queue in rows else 0)
        gauges.append(gauge)
    return gauges
