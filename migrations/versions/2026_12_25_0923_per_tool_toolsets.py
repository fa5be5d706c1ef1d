"""Replace the `projectdiscovery` toolset with one toolset per tool, named after the tool.

An active pause or a job limit is copied to all five toolsets, so a limit now caps each tool separately. If a
tool already has a limit, the lower caps apply. Finished jobs are updated too, because reruns copy the toolset.

Steps read their toolset from `tools`. Workers report theirs when they rejoin, and dispatch recalls pending
jobs from the old task queue.
"""

from migrations.sql import execute_across_tenants

revision = "0923_per_tool_toolsets"
down_revision = "0922_skipped_attempts"

SQL = """
UPDATE tools SET toolset = id WHERE toolset = 'projectdiscovery';
UPDATE jobs SET toolset = tool_id WHERE toolset = 'projectdiscovery';

WITH replaced AS (DELETE FROM pauses WHERE toolset = 'projectdiscovery' AND resumed_at IS NULL RETURNING *)
INSERT INTO pauses (scope, workspace_id, toolset, reason, created_by, created_at)
SELECT scope, workspace_id, tool, reason, created_by, created_at
FROM replaced, unnest(ARRAY['subfinder', 'naabu', 'httpx', 'nuclei', 'katana']) AS tool
ON CONFLICT DO NOTHING;

INSERT INTO limits (workspace_id, toolset, max_in_progress, per_minute, created_at)
SELECT workspace_id, tool, max_in_progress, per_minute, created_at
FROM limits, unnest(ARRAY['subfinder', 'naabu', 'httpx', 'nuclei', 'katana']) AS tool
WHERE toolset = 'projectdiscovery'
ON CONFLICT (workspace_id, toolset) DO UPDATE
SET max_in_progress = least(limits.max_in_progress, excluded.max_in_progress),
    per_minute = least(limits.per_minute, excluded.per_minute);

INSERT INTO limit_claims (limit_id, workspace_id, job_id, attempt, claimed_at)
SELECT successor.id, c.workspace_id, c.job_id, c.attempt, c.claimed_at
FROM limit_claims c
JOIN limits replaced ON replaced.id = c.limit_id AND replaced.toolset = 'projectdiscovery'
JOIN jobs j ON j.id = c.job_id
JOIN limits successor ON successor.toolset = j.toolset
  AND successor.workspace_id IS NOT DISTINCT FROM replaced.workspace_id
ON CONFLICT DO NOTHING;

DELETE FROM limits WHERE toolset = 'projectdiscovery';
"""


def upgrade() -> None:
    """Move tools, jobs, pauses, limits and the limits' usage to the new toolsets."""
    execute_across_tenants(SQL, "tools", "jobs", "pauses", "limits", "limit_claims")
