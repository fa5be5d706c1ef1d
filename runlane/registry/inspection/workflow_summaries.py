"""A workspace's workflows, saved and built in, with what starts them and how their recent runs went."""

from collections.abc import Mapping
from datetime import datetime
from typing import Any, Final
from uuid import UUID

from runlane.core.read_models import described, read_model
from runlane.db.connection import Connection
from runlane.registry.definitions.builtin import BUILTIN
from runlane.registry.definitions.service import DefinitionDetail, list_all_definitions
from runlane.registry.inspection.run_counts import get_recent_start


@read_model
class RunStatistics:
    """The runs of a workflow that were created in the last 7 days or are still open."""

    runs: int = 0
    open: int = 0
    failed: int = 0
    failure_rate: float | None = described(
        "Failed runs among those that failed or completed, from 0 to 1.", default=None
    )
    median_s: float | None = described(
        "The median duration of the completed runs, from their creation to their end.", default=None
    )
    p95_s: float | None = described("The 95th percentile of their durations.", default=None)
    last_run_at: datetime | None = None


@read_model
class WorkflowSchedule:
    """A schedule that starts a workflow."""

    id: UUID
    name: str
    is_paused: bool


@read_model
class WorkflowSummary:
    """A workflow, what starts it, and statistics of its runs."""

    id: UUID | None = described("The saved definition, or null if the workflow is built in.")
    name: str
    version: int | None
    release: str | None = described("The current release of its application, if it is written in Python.")
    body: dict[str, Any]
    events: list[str] = described("The event types that start a run.")
    waiting_events: int = described("Events whose runs have not started, as when their key is taken.")
    schedules: list[WorkflowSchedule]
    statistics: RunStatistics


# A run's own copy of the definition is large, so it is read only if there is no saved one.
# Indexes: job_histories_list, job_histories_open_by_workspace.
_STATISTICS: Final = """
SELECT name, count(*) AS runs, count(*) FILTER (WHERE closed_at IS NULL) AS open,
  count(*) FILTER (WHERE status = 'failed') AS failed,
  avg((status = 'failed')::int) FILTER (WHERE status IN ('failed', 'completed'))::float8 AS failure_rate,
  percentile_cont(0.5) WITHIN GROUP (ORDER BY duration_s) AS median_s,
  percentile_disc(0.95) WITHIN GROUP (ORDER BY duration_s) AS p95_s,
  max(created_at) AS last_run_at
FROM (
  SELECT coalesce(d.name, h.definition ->> 'name') AS name, h.status, h.created_at, h.closed_at,
    CASE WHEN h.status = 'completed' THEN date_part('epoch', h.closed_at - h.created_at) END AS duration_s
  FROM job_histories h LEFT JOIN workflow_definitions d ON d.id = h.definition_id
  WHERE h.workspace_id = $1
    AND (h.created_at >= $2 OR h.closed_at IS NULL)
) AS recent
GROUP BY name
"""

_SCHEDULES: Final = """
SELECT run ->> 'definition', id, name, paused_at IS NOT NULL FROM schedules
WHERE workspace_id = $1 AND deleted_at IS NULL AND jsonb_typeof(run -> 'definition') = 'string' ORDER BY name
"""


async def list_summaries(conn: Connection, workspace_id: UUID) -> list[WorkflowSummary]:
    """Return all saved workflows by name, and then the built-in ones."""
    rows = await conn.fetch(_STATISTICS, workspace_id, get_recent_start())
    statistics = {name: RunStatistics(*values) for name, *values in rows}
    schedules = await conn.fetch(_SCHEDULES, workspace_id)

    def summarize(name: str, body: dict[str, Any], saved: DefinitionDetail | None = None) -> WorkflowSummary:
        return WorkflowSummary(
            id=saved.id if saved else None,
            name=name,
            version=saved.version if saved else None,
            release=saved.release if saved else None,
            body=body,
            events=_list_event_types(body),
            waiting_events=saved.waiting_events if saved else 0,
            schedules=[WorkflowSchedule(*values) for workflow, *values in schedules if workflow == name],
            statistics=statistics.get(name, RunStatistics()),
        )

    return [
        *(summarize(each.name, each.body, each) for each in await list_all_definitions(conn, workspace_id)),
        *(summarize(name, each.as_json()) for name, each in BUILTIN.items()),
    ]


def _list_event_types(body: Mapping[str, Any]) -> list[str]:
    types: list[str] = []
    for trigger in body.get("on", ()):
        types += [trigger] if isinstance(trigger, str) else trigger["types"]
    return list(dict.fromkeys(types))
