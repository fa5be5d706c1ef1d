# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The check with which a request finds out whether it must go on waiting for a run or a step."""

from dataclasses import dataclass
from typing import Final, Literal
from uuid import UUID

from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.registry.lifecycle.states import StepStatus

# A run and the next one of its chain change places in one transaction. Index: job_histories_open_chain.
_OPEN_RUN: Final = f"""
SELECT r.id, (SELECT status FROM run_steps WHERE run_id = r.id AND step_id = $step_id) AS step_status
FROM {lookup_sql("job_histories", "id = $run_id", "workspace_id, id, chain_id, closed_at")} h, LATERAL (
  SELECT h.id WHERE h.closed_at IS NULL
  UNION ALL
  (SELECT id FROM job_histories
   WHERE $follows_chain AND h.closed_at IS NOT NULL AND chain_id = h.chain_id AND closed_at IS NULL
   {AS_LOOKUP})) r
WHERE h.workspace_id = $workspace_id
"""

_TOO_EARLY: Final = {"started": (StepStatus.WAITING,), "ended": (StepStatus.WAITING, StepStatus.RUNNING)}


@dataclass(frozen=True, slots=True)
class RunGoal:
    """What to wait for: the end of a run or, with `step_id`, `until` that step has started or ended."""

    run_id: UUID
    step_id: str | None
    until: Literal["started", "ended"]
    follows_chain: bool


async def find_awaited_run(conn: Connection, workspace_id: UUID, goal: RunGoal) -> UUID | None:
    """Return the open run that has yet to reach the goal, or None. An unknown run or step is not awaited."""
    row = await query.fetch_record(
        conn,
        _OPEN_RUN,
        workspace_id=workspace_id,
        run_id=goal.run_id,
        step_id=goal.step_id,
        follows_chain=goal.follows_chain,
    )
    if row is None or (goal.step_id and row["step_status"] not in _TOO_EARLY[goal.until]):
        return None
    run_id: UUID = row["id"]
    return run_id
