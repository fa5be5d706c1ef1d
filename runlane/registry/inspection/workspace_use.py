# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Which of Runlane's two halves a workspace uses. It follows from what the workspace holds."""

from dataclasses import dataclass
from typing import Final
from uuid import UUID

from runlane.core.names import TASKS_KIND, definition_subject, schedule_subject
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP
from runlane_sdk._engine.step_graph import TASK_PREFIX, WORKFLOW_TOOLS, WORKFLOW_TOOLSET

LATEST_RUNS: Final = 1_000
"""How many ended runs are searched for one of a workflow. A workspace that only scans would read them all."""


@dataclass(frozen=True, slots=True)
class WorkspaceUse:
    has_scans: bool
    """It has a target, a listed scan or import, or a saved definition that scans."""
    has_saved_workflows: bool = False
    """It has a saved definition that does more than scan."""
    has_workflow_runs: bool = False
    """A run without a scan step is open, or among the latest runs."""

    @property
    def has_workflows(self) -> bool:
        return self.has_saved_workflows or self.has_workflow_runs

    @property
    def has_both(self) -> bool:
        return self.has_scans and self.has_workflows


_SAVED_STEPS: Final = """
    SELECT FROM workflow_definitions d, jsonb_each(d.body -> 'jobs') step
    WHERE d.workspace_id = $1 AND d.deleted_at IS NULL"""
_IS_SCAN_STEP: Final = f"step.value ->> 'run' IN (SELECT id FROM tools WHERE toolset <> '{WORKFLOW_TOOLSET}')"

# Indexes: job_histories_scans, job_histories_list, job_histories_open_by_workspace.
_USE: Final = f"""
SELECT EXISTS (SELECT FROM targets WHERE workspace_id = $1 AND deleted_at IS NULL)
  OR (SELECT id FROM job_histories
      WHERE workspace_id = $1 AND jobs_pruned_at IS NULL AND kind <> '{TASKS_KIND}'
      ORDER BY id DESC LIMIT 1) IS NOT NULL
  OR EXISTS ({_SAVED_STEPS} AND {_IS_SCAN_STEP}) AS has_scans,
  EXISTS ({_SAVED_STEPS}
    AND (step.value ->> 'run' ^@ '{TASK_PREFIX}' OR step.value ->> 'run' = ANY ($2))) AS has_saved_workflows,
  EXISTS (
    SELECT FROM (
      SELECT kind FROM job_histories WHERE workspace_id = $1 ORDER BY created_at DESC LIMIT $3) latest
    WHERE kind = '{TASKS_KIND}')
  OR EXISTS (
    SELECT FROM (
      SELECT kind FROM job_histories WHERE workspace_id = $1 AND closed_at IS NULL {AS_LOOKUP}) open
    WHERE kind = '{TASKS_KIND}') AS has_workflow_runs
"""

# A schedule has its definition, or names a saved one. Any other name is that of a built-in scan.
_SAVED_SUBJECTS: Final = f"""
SELECT subject FROM (
  SELECT '{definition_subject("")}' || id AS subject, body -> 'jobs' AS steps
  FROM workflow_definitions WHERE workspace_id = $1
  UNION ALL
  SELECT '{schedule_subject("")}' || s.id, coalesce(s.run #> '{{definition,jobs}}', d.body -> 'jobs')
  FROM schedules s LEFT JOIN workflow_definitions d
    ON d.workspace_id = $1 AND d.name = s.run ->> 'definition' AND d.deleted_at IS NULL
  WHERE s.workspace_id = $1 AND s.deleted_at IS NULL) saved
WHERE $2 = (steps IS NULL OR EXISTS (SELECT FROM jsonb_each(steps) step WHERE {_IS_SCAN_STEP}))
"""


async def list_saved_subjects(conn: Connection, workspace_id: UUID, *, scans: bool) -> list[str]:
    """Return the event subjects of the definitions and schedules that scan, or else of those that do not."""
    return [row["subject"] for row in await conn.fetch(_SAVED_SUBJECTS, workspace_id, scans)]


async def load_use(conn: Connection, workspace_id: UUID) -> WorkspaceUse:
    (row,) = await conn.fetch(_USE, workspace_id, list(WORKFLOW_TOOLS), LATEST_RUNS)
    return query.to_row(row, WorkspaceUse)
