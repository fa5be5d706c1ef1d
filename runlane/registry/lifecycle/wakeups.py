# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Signals that wake delayed scheduled runs, and chains that wait for a new version of their workflow.

A scheduled run may have to wait, in a Temporal workflow, until the schedule's previous run ends. Each signal
to that workflow is stored in the caller's transaction and sent after the commit.
"""

from typing import Final
from uuid import UUID

from runlane.core import names
from runlane.db import commands, query
from runlane.db.commands import CommandKind
from runlane.db.connection import Connection
from runlane.registry.lifecycle.blocked_reasons import BlockCode, has_reason_sql


def _nudge_sql(schedule_id_sql: str) -> str:
    return f"""
WITH written AS (
  INSERT INTO commands (workspace_id, kind, workflow_id)
  SELECT f.workspace_id, '{CommandKind.NUDGE}', f.workflow_id
  FROM schedule_firings f
  WHERE f.outcome = 'buffered' AND f.workflow_id IS NOT NULL AND f.schedule_id = {schedule_id_sql}
  RETURNING 1
)
SELECT pg_notify('{names.COMMANDS_CHANNEL}', '') FROM written
"""


_NUDGE_AFTER_RUN: Final = _nudge_sql("(SELECT schedule_id FROM job_histories WHERE id = $run_id)")
_NUDGE_BY_SCHEDULE: Final = _nudge_sql("$schedule_id")

_HELD_CHAINS: Final = f"""
SELECT id FROM job_histories h WHERE workspace_id = $1 AND closed_at IS NULL AND chain_id IS NOT NULL
  AND definition_id = $2 AND {has_reason_sql("h", BlockCode.NEXT_RUN)}
"""


async def nudge_held_chains(conn: Connection, workspace_id: UUID, definition_id: UUID) -> None:
    """Wake the runs whose next run could not start, because their definition has just got a new version."""
    if run_ids := await query.fetch_values(conn, _HELD_CHAINS, workspace_id, definition_id):
        # Such a run can be waiting for the definition's lock while it holds its own.
        await commands.nudge_nowait(conn, [names.run_workflow_id(run_id) for run_id in run_ids])


async def nudge_firings_after_run(conn: Connection, run_id: UUID) -> None:
    """Wake the workflows of scheduled runs that were waiting for this run, which has just ended."""
    # No signal can be missed: both a workflow that starts to wait and the transaction that ends the run lock
    # the run's row. Uses the index schedule_firings_waiting.
    await query.execute(conn, _NUDGE_AFTER_RUN, run_id=run_id)


async def nudge_firings(conn: Connection, schedule_id: UUID) -> None:
    """Tell the workflows of a schedule's delayed runs that the schedule has changed.

    A run is delayed while it waits for the schedule's previous run to end.
    """
    await query.execute(conn, _NUDGE_BY_SCHEDULE, schedule_id=schedule_id)
