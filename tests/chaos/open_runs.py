"""A description of the runs that are still open, which tells a stuck run from a backlog."""

import os
from typing import Final

from runlane.db.connection import Connection
from runlane.registry.inspection.explain import explain_run

_OPEN_RUNS: Final = """
SELECT h.id, h.workspace_id, h.name, h.status,
       extract(epoch FROM now() - h.created_at)::int AS age_s,
       count(*) FILTER (WHERE j.status = 'in_progress') AS in_progress,
       count(j.completed_at) AS finished,
       count(*) FILTER (WHERE j.completed_at > now() - interval '1 minute') AS finished_in_last_minute,
       extract(epoch FROM now() - max(j.completed_at))::int AS last_finished_s_ago
FROM job_histories h LEFT JOIN jobs j ON j.run_id = h.id
WHERE h.closed_at IS NULL GROUP BY h.id ORDER BY h.id
"""

_POLICIES: Final = """
SELECT 'pause' AS kind, level AS scope FROM pauses WHERE resumed_at IS NULL
UNION ALL SELECT 'blackout', scope::text FROM blackout_windows
UNION ALL SELECT 'exclusion', scope::text FROM exclusions
UNION ALL SELECT 'rate limit', scope::text FROM rates
"""


async def describe_open_runs(conn: Connection) -> list[str]:
    """Return lines with each open run's progress and pending reasons, the policies and the machine's load."""
    lines: list[str] = []
    for run in await conn.fetch(_OPEN_RUNS):
        lines.append(", ".join(f"{key} {value}" for key, value in run.items() if key != "workspace_id"))
        diagnosis = await explain_run(conn, run["workspace_id"], run["id"])
        lines += [
            f"  step {step.step_id}, {group.jobs} pending: {group.explanation.text}"
            for step in diagnosis.steps
            for group in step.groups
        ]
    policies = [f"{row['kind']} {row['scope']}" for row in await conn.fetch(_POLICIES)]
    return [
        *lines,
        f"remaining policies: {', '.join(policies) or 'none'}",
        f"load average: {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores",
    ]
