# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Loads the `RunState` of runs, from which the pure rules of `runlane_sdk._engine` make every decision.

One statement reads it for any number of runs. To decide on it, lock the runs first, in a separate statement:
one that has waited for a lock still sees other tables as they were before.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, fields, replace
from functools import lru_cache
from operator import itemgetter
from typing import Any, Final
from uuid import UUID

from runlane.db import query
from runlane.db.connection import Connection, Record
from runlane.db.crud import require_found
from runlane.db.lookups import AS_LOOKUP, RUN_KEYS
from runlane.registry.jobs import child_jobs, task_jobs
from runlane.registry.jobs.step_counts import counts_sql
from runlane.registry.jobs.task_jobs import StepKey
from runlane.registry.lifecycle.guards import (
    COMPLETED,
    FAILED,
    LIVE_JOB,
    is_outcome_unknown_sql,
    is_rerun,
    unknown_pivot_jobs_sql,
)
from runlane.registry.lifecycle.states import JobStatus, StepStatus
from runlane.registry.lifecycle.waits import has_live_jobs
from runlane.registry.policies.pauses import is_paused_sql
from runlane_sdk._engine.job_specs import RESULT_REUSED
from runlane_sdk._engine.linked_runs import MIN_WAIT, REFUSALS, UNANSWERED
from runlane_sdk._engine.run_state import ChainState, LiveJobs, RunState
from runlane_sdk._engine.step_graph import (
    WORKFLOW_TOOLSET,
    Condition,
    Step,
    StepCounts,
    WorkflowTool,
)
from runlane_sdk._engine.stored_stops import StoredStop

# The fields of `ChainState`, for the run `h`. Under row-level security, no index would serve `coalesce`.
_CHAIN: Final = f"""jsonb_build_object(
  'repeat_step', h.definition -> 'repeat' -> 'step',
  'max_burst', coalesce(h.definition -> 'repeat' -> 'burst', '1'),
  'burst_length', h.burst_length,
  'is_cancelled', (h.stop_request -> 'stops_chain' = 'true') IS TRUE,
  'is_expired', (h.expires_at <= clock_timestamp()) IS TRUE,
  'is_paused', EXISTS (
    SELECT FROM pauses p WHERE p.workspace_id = h.workspace_id AND p.run_id = h.id AND p.resumed_at IS NULL),
  'has_waited', EXISTS (
    SELECT FROM run_steps s WHERE s.run_id = h.id AND s.task IS NULL AND (
      s.closed_at - s.opened_at >= interval '{MIN_WAIT.total_seconds()} s' OR s.received IS NOT NULL
      OR s.tool_id = '{WorkflowTool.APPROVAL}' AND s.opened_at IS NOT NULL) {AS_LOOKUP}),
  'has_next_input', EXISTS (
    SELECT FROM run_steps s WHERE s.run_id = h.id AND s.step_id = h.definition -> 'repeat' ->> 'step'
      AND EXISTS (
        SELECT FROM jobs WHERE run_id = CASE WHEN s.copied_from IS NULL THEN s.run_id ELSE s.copied_from END
          AND step_id = s.step_id AND status = {COMPLETED} AND result <> 'null' {AS_LOOKUP}) {AS_LOOKUP}),
  'unread_steps', ARRAY(
    SELECT DISTINCT step_id FROM sent_values WHERE chain_id = h.chain_id AND run_id IS NULL),
  'stranded_steps', ARRAY(
    SELECT DISTINCT step_id FROM sent_values
    WHERE chain_id = h.chain_id AND run_id IS NULL AND start_request IS NULL),
  'forced_undos', ARRAY(SELECT step_id FROM run_steps WHERE run_id = h.id AND is_forced AND NOT is_pivot))"""


def _has_job_sql(condition: str) -> str:
    """Build the condition that `s` is a task or child step with such a job `j` that was not rerun."""
    return f"""((s.task IS NOT NULL OR s.tool_id = '{WorkflowTool.CHILD}') AND EXISTS (
    SELECT FROM jobs j WHERE run_id = s.executed_in AND step_id = s.step_id
      AND {condition} AND NOT {is_rerun("j")} {AS_LOOKUP}))"""


_WORKFLOW_TOOLS: Final = ", ".join(f"'{tool}'" for tool in WorkflowTool)

# A scan step without work can still get hosts, so it is over only if the caller says that it is drained.
_IS_OVER: Final = f"""s.status = '{StepStatus.RUNNING}' AND s.admitted_at IS NOT NULL
  AND (s.tool_id IN ({_WORKFLOW_TOOLS})
       OR s.run_id || '/' || s.step_id = ANY ((SELECT $drained::text[])::text[]))
  AND NOT EXISTS (
    SELECT FROM jobs WHERE run_id = s.run_id AND step_id = s.step_id AND {LIVE_JOB} {AS_LOOKUP})"""

# One row for each step, with the run's columns and the fields of `Step`. What needs a search of a step's jobs
# is read only where a rule uses it. `executed_in` is the run that has those jobs.
_LOAD: Final = f"""
SELECT h.*, s.* FROM {RUN_KEYS}
CROSS JOIN LATERAL (
SELECT h.id AS run_id, h.workspace_id, h.kind, h.status AS run_status, h.parent_id, h.chain_id,
  h.is_queued, h.key_wait, h.blocked_reasons,
  h.added_defaults IS NOT NULL AND EXISTS (
    SELECT FROM conversions WHERE run_id = h.id AND cardinality(outdated_approvals) > 0 {AS_LOOKUP}
  ) AS has_outdated_approvals,
  extract(epoch FROM h.expires_at - clock_timestamp())::float8 AS seconds_left,
  h.failure IS NOT NULL AS has_timed_out, h.stop_request,
  {is_paused_sql("h.workspace_id", "h.id", f"'{WORKFLOW_TOOLSET}'")} AS is_paused,
  CASE WHEN h.chain_id IS NOT NULL THEN {_CHAIN} END AS chain, h.earlier_runs,
  CASE WHEN h.successor_id IS NOT NULL THEN h.owed_undos || h.unknown_pivots END AS retained_steps,
  EXISTS (
    SELECT FROM run_steps WHERE run_id = h.id AND condition = '{Condition.UNDO}' {AS_LOOKUP}) AS has_undos
FROM job_histories h WHERE h.id = k.run_id {AS_LOOKUP}
) h
LEFT JOIN LATERAL (
SELECT s.step_id, s.tool_id, s.status, s.tolerance, s.jobs_total, s.condition, s.task, s.is_flowing,
  s.is_cancelling, s.copied_from, s.for_each, s.handles_unknown, s.is_pivot, s.is_partial, s.unless,
  s.admitted_at IS NOT NULL AS is_admitted, s.settlement IS NOT NULL AS is_settled,
  s.resumes IS NOT NULL AS is_resumed,
  round(extract(epoch FROM s.closed_at - s.opened_at), 3)::float8 AS duration_s,
  ARRAY(SELECT needs FROM run_needs WHERE run_id = s.run_id AND step_id = s.step_id ORDER BY 1) AS needs,
  CASE WHEN s.is_pivot
    THEN EXISTS (SELECT FROM jobs WHERE run_id = ANY (h.earlier_runs || h.run_id) AND step_id = s.step_id
                   AND status = {COMPLETED} {AS_LOOKUP})
    ELSE h.has_undos AND (
      s.received IS NOT NULL OR {_has_job_sql(f"status = {COMPLETED} AND copied_from IS NULL")})
  END AS has_results,
  CASE WHEN s.is_pivot THEN EXISTS ({unknown_pivot_jobs_sql("s")})
    ELSE h.has_undos AND (s.closed_at IS NOT NULL OR s.is_over)
      AND {_has_job_sql(is_outcome_unknown_sql("j"))}
  END AS has_unknown_outcome,
  s.condition = '{Condition.UNDO}' AND (s.closed_at IS NOT NULL OR s.is_over)
    AND {_has_job_sql("is_premature")} AS is_premature,
  s.condition = '{Condition.UNDO}' AND s.status = '{StepStatus.FAILED}'
    AND {_has_job_sql(f"reason = '{RESULT_REUSED}'")} AS is_contested,
  s.condition = '{Condition.UNDO}' AND h.chain_id IS NOT NULL AND EXISTS (
    SELECT FROM sent_values WHERE run_id = ANY (s.resumes || s.executed_in) AND undo_id = s.step_id
    {AS_LOOKUP}) AS undoes_unread,
  s.tool_id = '{WorkflowTool.CHILD}' AND s.status = '{StepStatus.FAILED}'
    AND NOT {_has_job_sql(f"status = {FAILED} AND reason NOT IN {UNANSWERED}")} AS is_unanswered,
  s.tool_id = '{WorkflowTool.CHILD}' AND (s.status = '{StepStatus.FAILED}' OR s.is_over)
    AND {_has_job_sql(f"status = {FAILED}")}
    AND NOT {_has_job_sql(f"status = {FAILED} AND reason NOT IN {REFUSALS}")} AS has_refused_children,
  s.tolerance IS NOT NULL AND (s.status = '{StepStatus.COMPLETED}' OR s.is_over)
    AND {_has_job_sql(f"status IN ({FAILED}, '{JobStatus.CANCELLED}')")} AS has_failed_jobs,
  s.warning, s.is_slow, s.is_over, c.*
FROM (
  SELECT s.*, coalesce(s.copied_from, s.run_id) AS executed_in, {_IS_OVER} AS is_over
  FROM run_steps s WHERE s.run_id = h.run_id {AS_LOOKUP}) s
LEFT JOIN LATERAL ({counts_sql("s")} AND s.is_over) c ON true
ORDER BY s.position
) s ON true
"""

_STEP_FIELDS: Final = [each.name for each in fields(Step) if each.name != "needs"]
_get_step_values: Final = itemgetter(*_STEP_FIELDS)


@dataclass(frozen=True, slots=True)
class StoredRun:
    """A run's state, and the rows that it was read from. They also have what no rule depends on."""

    state: RunState
    row: Record
    step_rows: dict[str, Record]


async def load_runs(
    conn: Connection, run_ids: Sequence[UUID], drained: Collection[StepKey] = ()
) -> dict[UUID, StoredRun]:
    """Read those of the runs that exist, without the costly fields of `RunState`.

    `drained` are the scan steps that may end if they have no work.
    """
    by_run: dict[UUID, list[Record]] = {}
    if run_ids:
        for row in await query.fetch_records(conn, _LOAD, run_ids=run_ids, drained=list(map(str, drained))):
            by_run.setdefault(row["run_id"], []).append(row)
    return {run_id: _build_run(rows) for run_id, rows in by_run.items()}


async def load_state(conn: Connection, run_id: UUID) -> RunState:
    """Like `load_runs`, for one run. Raises `run.not_found`."""
    return require_found((await load_runs(conn, [run_id])).get(run_id), "run", run_id).state


async def load_steps(conn: Connection, run_id: UUID) -> list[Step]:
    """Return a run's step graph, in the order of its definition."""
    """A run that does not exist has no steps."""
    found = (await load_runs(conn, [run_id])).get(run_id)
    return list(found.state.steps) if found else []


async def lock_live_jobs(
    conn: Connection, workspace_id: UUID, run_id: UUID, state: RunState, steps: Sequence[Step]
) -> RunState:
    """Add the `live_jobs` of these steps to a locked run's state, and keep their tasks from starting.

    This reads the work items, because their outcomes reach the jobs and the steps only later.
    """
    live = {}
    for step in steps:
        if step.task:
            jobs = await task_jobs.lock_live_jobs(conn, workspace_id, run_id, step.step_id)
            live[step.step_id] = LiveJobs(len(jobs.started), len(jobs.retrying), len(jobs.unstarted))
        else:
            live[step.step_id] = await count_live_jobs(conn, run_id, step)
    return replace(state, live_jobs=live)


async def count_live_jobs(conn: Connection, run_id: UUID, step: Step) -> LiveJobs:
    """Count a running step's unfinished jobs, without locking them."""
    if step.task:
        return await task_jobs.count_live_jobs(conn, run_id, step.step_id)
    if step.is_child:
        started, unstarted = await child_jobs.count_live_jobs(conn, run_id, step.step_id)
        return LiveJobs(started, unstarted=unstarted)
    return LiveJobs(unstarted=int(await has_live_jobs(conn, run_id, step.step_id)))


@lru_cache(4_096)
def _build_step(values: tuple[object, ...], *needs: str) -> Step:
    """Cached by all of its values, because most steps of a long workflow are the same at each advance."""
    row: Any = dict(zip(_STEP_FIELDS, values, strict=True), needs=needs)
    return query.to_row(row, Step)


def _build_run(rows: Sequence[Record]) -> StoredRun:
    run = rows[0]
    step_rows = {row["step_id"]: row for row in rows if row["step_id"] is not None}
    stop = run["stop_request"]
    state = RunState(
        [_build_step(_get_step_values(row), *row["needs"]) for row in step_rows.values()],
        counts={key: query.to_row(row, StepCounts) for key, row in step_rows.items() if row["is_over"]},
        pending_stop=StoredStop(**stop).pending if stop else None,
        has_timed_out=run["has_timed_out"],
        chain=ChainState(**run["chain"]) if run["chain"] else None,
        retained_steps=run["retained_steps"],
        is_queued=run["is_queued"],
    )
    return StoredRun(state, run, step_rows)
