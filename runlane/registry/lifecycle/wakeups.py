# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Wake-ups of delayed scheduled runs, of chains that wait for a new version, and of triggers on a run's end.

A scheduled run may have to wait, in a Temporal workflow, until the schedule's previous run ends. Each signal
to that workflow is stored in the caller's transaction and sent after the commit.
"""

from typing import Final
from uuid import UUID

from runlane.core import names
from runlane.db import commands, query
from runlane.db.commands import CommandKind
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.inventory.trigger_queue import HOPS_EXCEEDED, accepts_sql, collects_sql, triggers_sql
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

# Most runs match no trigger, and their targets are then not read. The planner expects a new run to have a
# single target, and would otherwise look for triggers once per target.
_QUEUE_RUN_END: Final = f"""
WITH matching AS MATERIALIZED (
  SELECT d.workspace_id, d.id, h.id AS run_id, h.hops, o.rule, o.entry ? 'scope' AS has_scope
  FROM job_histories h
  JOIN workflow_definitions d ON d.workspace_id = h.workspace_id AND d.deleted_at IS NULL AND d.body ? 'on'
  CROSS JOIN {triggers_sql("d")} o (entry, rule)
  WHERE h.id = $run_id AND h.kind <> '{names.IMPORT_KIND}' AND {collects_sql("o.entry", "$event")}
    AND {accepts_sql("o.entry", "definitions", "(h.definition ->> 'name')")}
    AND h.next_id IS NULL AND (h.parent_id IS NULL OR o.entry ? 'definitions')
), without_targets AS (
  INSERT INTO pending_triggers (workspace_id, definition_id, hops, event, run_id, input, event_id)
  SELECT DISTINCT workspace_id, id, hops + 1, $event::text, run_id, '{{}}'::jsonb, $event_id::uuid
  FROM matching m
  WHERE NOT has_scope AND NOT EXISTS (SELECT FROM run_targets WHERE run_id = m.run_id {AS_LOOKUP})
)
INSERT INTO pending_triggers (workspace_id, definition_id, hops, event, rule, run_id, target_id, host,
                              event_id)
SELECT m.workspace_id, m.id, least(m.hops + 1, {HOPS_EXCEEDED}), $event, m.rule, $run_id, t.id, x.host,
       $event_id
FROM matching m, run_targets r
CROSS JOIN {lookup_sql("targets", "id = r.target_id", "id, deleted_at")} t
LEFT JOIN run_hosts x ON r.is_partial AND x.run_id = $run_id AND x.target_id = r.target_id
WHERE r.run_id = $run_id AND t.deleted_at IS NULL AND EXISTS (SELECT FROM matching)
"""


async def queue_run_triggers(conn: Connection, run_id: UUID, event: str) -> None:
    """Queue `event`, which reports the end of a run, for each saved scan that this event triggers.

    The event is queued once for each whole target and each single host of the ended run, or once if it has
    none. A chain counts when its last run ends, and a child only for a trigger that names its definition.
    Otherwise a workflow that its own end triggers would multiply with each hop.
    """
    event_id = names.event_id(event, names.run_subject(run_id))
    await query.execute(conn, _QUEUE_RUN_END, run_id=run_id, event=event, event_id=event_id)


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
