# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The workers that can run each step of a run."""

from typing import Final
from uuid import UUID

from runlane.core.read_models import described, read_model
from runlane.db.connection import Connection, Record
from runlane.registry.inspection.queries import get_run_summary
from runlane.work.release_tasks import is_left_alone_sql
from runlane.work.workers import list_queue_workers
from runlane_sdk._engine.step_graph import TASK_PREFIX, WORKFLOW_TOOLSET


@read_model
class StepWorkers:
    """A task or scan step, and the online workers that can run it."""

    step_id: str
    run: str = described("The tool, or `task:NAME`.")
    workers: list[str] = described("Their names. Shared scan workers appear as one entry.")
    remedy: str | None = described("What to do if there is none.")


# A scan worker counts if it may take the jobs of any of the run's targets. See `fleet.routing`.
_STEPS: Final = f"""
WITH networks AS (
  SELECT DISTINCT t.network_id FROM run_targets r JOIN targets t ON t.id = r.target_id WHERE r.run_id = $2)
SELECT s.step_id, s.task, s.tool_id, t.toolset,
  ARRAY(
    SELECT DISTINCT CASE w.tenancy WHEN 'shared' THEN 'Shared scan workers' ELSE w.name END FROM workers w
    WHERE w.status = 'online' AND w.deleted_at IS NULL AND t.toolset = ANY (w.toolsets)
      AND EXISTS (SELECT FROM networks n WHERE n.network_id IS NOT DISTINCT FROM w.network_id)
      AND (w.workspace_id = $1 OR w.tenancy = 'shared'
        AND (SELECT allow_shared FROM workspaces WHERE id = $1)
        AND (SELECT every(workspace_workers_only) FROM jobs WHERE run_id = $2) IS NOT TRUE)
    ORDER BY 1) AS scan_workers,
  ARRAY(
    SELECT unnest(i.refused_by)
    FROM jobs j JOIN work_items i ON i.workspace_id = $1 AND i.id = j.work_item_id
    WHERE s.task IS NOT NULL AND j.run_id = $2 AND j.step_id = s.step_id AND j.completed_at IS NULL
    UNION  -- In a definition that a person has written, a `signature` pins the types.
    SELECT k.worker FROM work_kinds k, job_histories h
    WHERE h.id = $2 AND h.release IS NULL AND k.name = s.task AND k.live_until > statement_timestamp()
      AND k.signature <> h.definition #>> ARRAY['jobs', s.step_id, 'signature']
  ) AS incompatible,
  ARRAY(
    SELECT k.worker FROM work_kinds k, LATERAL (
      SELECT s.workspace_id, k.name AS kind, k.spec ->> 'lane' AS lane, ARRAY(
        SELECT unnest(i.refused_by)
        FROM jobs j JOIN work_items i ON i.workspace_id = $1 AND i.id = j.work_item_id
        WHERE j.run_id = $2 AND j.step_id = s.step_id AND j.completed_at IS NULL) AS refused_by) item
    WHERE k.name = s.task AND k.live_until > statement_timestamp()
      AND {is_left_alone_sql("k.worker", "item")}
  ) AS replaced
FROM run_steps s JOIN tools t ON t.id = s.tool_id
WHERE s.workspace_id = $1 AND s.run_id = $2 AND (s.task IS NOT NULL OR t.toolset <> $3)
ORDER BY s.opened_at, s.position
"""


async def list_step_workers(conn: Connection, workspace_id: UUID, run_id: UUID) -> list[StepWorkers]:
    """Return the steps that need a worker, or raise `run.not_found`.

    `conn` needs the system role, which sees shared scan workers.
    """
    await get_run_summary(conn, workspace_id, run_id)
    online = [each for each in await list_queue_workers(conn, workspace_id) if each.status == "online"]
    steps = []
    for step in await conn.fetch(_STEPS, workspace_id, run_id, WORKFLOW_TOOLSET):
        if task := step["task"]:
            unable = {*step["incompatible"], *step["replaced"]}
            names = [each.name for each in online if task in each.tasks and each.name not in unable]
        else:
            names = step["scan_workers"]
        runs = f"{TASK_PREFIX}{task}" if task else step["tool_id"]
        steps.append(StepWorkers(step["step_id"], runs, names, None if names else _describe_remedy(step)))
    return steps


def _describe_remedy(step: Record) -> str:
    if step["incompatible"]:
        return "Start `runlane worker queue` with the version of the code that this run needs."
    if step["replaced"]:
        return "Start a worker of the current release, or use `runlane workflow rollback`."
    if step["task"]:
        return "Start `runlane worker queue` with this task's module in `--app`, and serve its queue."
    return f"Add a scan worker with the toolset {step['toolset']} in the targets' network."
