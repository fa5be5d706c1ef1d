# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Optional steps, which a run leaves out if no worker has their tool, and the programs that a run used."""

from enum import StrEnum
from functools import partial
from typing import Final
from uuid import UUID

from runlane.core.names import IMPORT_KIND
from runlane.core.read_models import described, read_model
from runlane.db.connection import Connection
from runlane.registry.fleet.routing import load_routes
from runlane.registry.lifecycle.guards import COMPLETED, FAILED, is_optional_sql, is_rerun
from runlane.registry.lifecycle.states import NO_WORKER, StepStatus
from runlane.scanning.catalog import PROGRAMS
from runlane.scanning.tools import Toolset
from runlane_sdk._engine.step_graph import Condition

# A join and the ends of its branches stay, because inherited dependencies would change what it means.
_OPTIONAL: Final = f"""
SELECT s.step_id, t.toolset, t.enabled, w.allow_shared
FROM run_steps s
JOIN tools t ON t.id = s.tool_id
JOIN workspaces w ON w.id = s.workspace_id
WHERE s.workspace_id = $1 AND s.run_id = $2 AND s.status = '{StepStatus.WAITING}' AND {is_optional_sql("s")}
  AND s.task IS NULL AND NOT EXISTS (
    SELECT FROM run_needs n JOIN run_steps later USING (run_id, step_id)
    WHERE n.run_id = $2 AND s.step_id IN (n.step_id, n.needs) AND later.condition = '{Condition.ANY}')
"""

_REMOVE: Final = """
WITH inherited AS (
  INSERT INTO run_needs (workspace_id, run_id, step_id, needs)
  SELECT workspace_id, run_id, dependent.step_id, removed.needs
  FROM run_needs dependent JOIN run_needs removed USING (workspace_id, run_id)
  WHERE workspace_id = $1 AND run_id = $2 AND dependent.needs = $3 AND removed.step_id = $3
  ON CONFLICT DO NOTHING
)
DELETE FROM run_steps WHERE workspace_id = $1 AND run_id = $2 AND step_id = $3
"""

_USAGE: Final = f"""
SELECT step.value ->> 'run' AS tool_id, s.step_id IS NULL AS is_removed, j.*
FROM job_histories h
CROSS JOIN jsonb_each(h.definition -> 'jobs') AS step
LEFT JOIN run_steps s ON s.workspace_id = $1 AND s.run_id = h.id AND s.step_id = step.key
CROSS JOIN LATERAL (
  SELECT bool_or(j.status = {COMPLETED} AND cardinality(a.argv) > 0) AS has_run,
         bool_or(j.status = {FAILED}) AS has_failed, bool_or(j.reason = '{NO_WORKER}') AS is_unserved,
         max(a.tool_version) AS version
  FROM jobs j LEFT JOIN job_attempts a ON a.job_id = j.id AND a.attempt = j.attempt
  WHERE j.workspace_id = $1 AND j.run_id = $2 AND j.step_id = s.step_id AND NOT {is_rerun("j")}) j
WHERE h.workspace_id = $1 AND h.id = $2 AND h.kind <> '{IMPORT_KIND}' AND h.jobs_pruned_at IS NULL
  AND step.value ->> 'run' = ANY ($3::text[])
"""


async def remove_unavailable_steps(conn: Connection, workspace_id: UUID, run_id: UUID) -> None:
    """Remove a new run's optional steps whose tools are disabled or on none of the online workers.

    Dependents inherit a removed step's dependencies, and the run's definition still lists it. While no worker
    is online, nothing is known about their tools, so the steps stay.

    `conn` needs the system role to see shared workers.
    """
    for step in await conn.fetch(_OPTIONAL, workspace_id, run_id):
        routes = partial(load_routes, conn, workspace_id, allow_shared=step["allow_shared"])
        is_missing = not (await routes(step["toolset"])).is_served and (await routes(Toolset.PROBE)).is_served
        if is_missing or not step["enabled"]:
            await remove_step(conn, workspace_id, run_id, step["step_id"])


async def remove_step(conn: Connection, workspace_id: UUID, run_id: UUID, step_id: str) -> None:
    await conn.execute(_REMOVE, workspace_id, run_id, step_id)


class ProgramStatus(StrEnum):
    USED = "used"
    FAILED = "failed"  # for at least one job
    MISSING = "missing"
    UNUSED = "unused"  # it had nothing to scan, or its jobs were skipped or cancelled


@read_model
class ProgramUsage:
    """What became of an external program, such as nmap, that the run's definition uses."""

    name: str
    status: ProgramStatus
    version: str | None
    remedy: str | None = described("The command that installs a missing program.")


async def list_program_usage(conn: Connection, workspace_id: UUID, run_id: UUID) -> list[ProgramUsage]:
    """Return what became of each external program in a run's definition, sorted by name."""
    rows = await conn.fetch(_USAGE, workspace_id, run_id, list(PROGRAMS))
    usage = []
    for programs in {PROGRAMS[row["tool_id"]] for row in rows}:
        steps = [row for row in rows if PROGRAMS[row["tool_id"]] == programs]
        status, remedy = ProgramStatus.UNUSED, None
        if any(step["has_failed"] for step in steps):
            status = ProgramStatus.FAILED
        elif any(step["has_run"] for step in steps):
            status = ProgramStatus.USED
        elif any(step["is_removed"] or step["is_unserved"] for step in steps):
            status, remedy = ProgramStatus.MISSING, " && ".join(each.install for each in programs)
        version = next((step["version"] for step in steps if step["version"]), None)
        usage.append(ProgramUsage(programs[0].name, status, version, remedy))
    return sorted(usage, key=lambda each: each.name)
