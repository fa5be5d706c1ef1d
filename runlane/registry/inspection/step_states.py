# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The queries behind `lifecycle.status_text`. Their number does not depend on that of the runs."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final
from uuid import UUID

from runlane.core.hosts import format_endpoint
from runlane.db import query
from runlane.db.connection import Connection, Record
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.registry.inspection.outcome import REASON_DESCRIPTIONS, summarize_error
from runlane.registry.jobs.elements import element_sql, name_element
from runlane.registry.lifecycle.blocked_reasons import BlockCode, join_reasons, load_reasons
from runlane.registry.lifecycle.guards import COMPLETED, FAILED, IN_PROGRESS, LIVE_JOB, is_rerun
from runlane.registry.lifecycle.run_links import find_unsettled_children
from runlane.registry.lifecycle.states import JOBS, JobStatus, RunStatus, StepStatus
from runlane.registry.lifecycle.status_text import JobState, RunState, StepState
from runlane.registry.policies.pauses import is_paused_sql
from runlane.registry.runs.run_states import load_runs
from runlane.registry.runs.sent_values import OWN_STEP
from runlane.work.kinds import AnyKind
from runlane.work.model import AttemptOutcome
from runlane.work.queries import WaitExplanation, explain_waits
from runlane.work.registry import load_kinds
from runlane.work.states import WorkStatus, count_attempts_sql, is_snoozed_sql
from runlane_sdk._engine.step_graph import WORKFLOW_TOOLSET, Condition, WorkflowTool, is_past_pivot

BY_ATTENTION: Final = f"""
  (j.{LIVE_JOB} AND j.failures > 0 AND j.due_at > statement_timestamp()) DESC, j.status = {FAILED} DESC,
  j.status = {IN_PROGRESS} DESC, j.{LIVE_JOB} DESC, j.status = '{JobStatus.CANCELLED}' DESC,
  j.attempt > j.failures + 1 DESC, j.subject_id, j.id"""
"""Orders the jobs `j` of a step: in back-off, failed, running, pending, cancelled, interrupted, others."""

# A fan-out has few jobs that did not complete, and only those pay for the lookup.
_IS_CURRENT: Final = (
    f"(j.status = {COMPLETED} AND s.for_each IS NOT NULL OR j.{LIVE_JOB} OR NOT {is_rerun('j')})"
)
_IN_STEP: Final = "j.run_id = (SELECT coalesce(s.copied_from, s.run_id)) AND j.step_id = s.step_id"
_READS_JOBS: Final = f"""t.toolset = '{WORKFLOW_TOOLSET}' AND s.status <> '{StepStatus.WAITING}' AND (
  $has_all_jobs OR s.jobs_failed > 0 OR s.condition = '{Condition.UNDO}' AND s.jobs_total > 0
  OR s.status NOT IN ('{StepStatus.COMPLETED}', '{StepStatus.SKIPPED}'))"""

_HAS_SUCCEEDED_LATE: Final = f"""(
  EXISTS (SELECT FROM work_attempts WHERE (workspace_id, item_id) = (j.workspace_id, j.work_item_id)
            AND succeeded_late_at IS NOT NULL {AS_LOOKUP})
  OR EXISTS (SELECT FROM work_item_archive WHERE (workspace_id, item_id) = (j.workspace_id, j.work_item_id)
               AND attempts @? '$[*].succeeded_late_at ? (@ != null)' {AS_LOOKUP}))"""

# A scan step can have a million ended jobs, which are not counted. Compaction deletes only completed ones.
_STEPS: Final = f"""
SELECT s.run_id, s.step_id, s.tool_id, s.status, s.condition, s.for_each, s.settlement, s.warning,
  s.is_cancelling, s.is_partial, s.jobs_total, s.jobs_failed, s.copied_from IS NOT NULL AS is_copied,
  s.opened_at, s.received IS NOT NULL AS has_value, t.toolset <> '{WORKFLOW_TOOLSET}' AS is_scan,
  CASE s.tool_id WHEN '{WorkflowTool.APPROVAL}' THEN s.config ->> 'message' END AS question,
  h.status AS run_status, h.owed_undos, h.failure, h.successor_id, h.blocked_reasons,
  h.redone_by, h.held_undos, h.unknown_pivots, h.stop_request ->> 'outcome' AS cancellation, h.next_id,
  s.unless, (h.stop_request -> 'stops_chain' = 'true') IS TRUE AS is_chain_cancelled,
  CASE WHEN h.closed_at IS NOT NULL AND (h.chain_id IS NOT NULL OR s.tool_id = '{WorkflowTool.CHILD}')
      AND h.next_id IS NULL AND h.successor_id IS NULL
    THEN (SELECT count(*) FROM sent_values
          WHERE chain_id = (SELECT coalesce(h.chain_id, h.id)) AND {OWN_STEP} = s.step_id AND run_id IS NULL)
    ELSE 0 END AS unread,
  ARRAY(SELECT needs FROM run_needs n WHERE (n.run_id, n.step_id) = (s.run_id, s.step_id)) AS needs,
  s.status = '{StepStatus.RUNNING}'
    AND {is_paused_sql("s.workspace_id", "s.run_id", "t.toolset")} AS is_paused,
  h.earlier_runs, {_READS_JOBS} AND EXISTS (
    SELECT FROM jobs j WHERE {_IN_STEP} AND CASE WHEN j.is_outcome_unknown THEN {_HAS_SUCCEEDED_LATE} END
      AND {_IS_CURRENT} {AS_LOOKUP}) AS has_late_success,
  s.condition = '{Condition.UNDO}' AND EXISTS (
    SELECT FROM jobs j WHERE {_IN_STEP} AND j.is_premature AND {_IS_CURRENT} {AS_LOOKUP}) AS is_premature,
  CASE WHEN $has_all_jobs AND t.toolset <> '{WORKFLOW_TOOLSET}' AND s.status = '{StepStatus.COMPLETED}'
    THEN EXISTS (SELECT FROM jobs j WHERE {_IN_STEP} {AS_LOOKUP})
      AND NOT EXISTS (SELECT FROM jobs j WHERE {_IN_STEP} AND j.status <> '{JobStatus.SKIPPED}' {AS_LOOKUP})
      AND NOT EXISTS (SELECT FROM compacted_jobs WHERE (workspace_id, run_id, step_id)
                        = (s.workspace_id, (SELECT coalesce(s.copied_from, s.run_id)), s.step_id) {AS_LOOKUP})
  END AS has_skipped_all,
  c.counts, CASE WHEN c.due_at > statement_timestamp() THEN c.due_at END AS due_at,
  CASE WHEN {_READS_JOBS} THEN (
    SELECT j.id FROM jobs j WHERE {_IN_STEP} AND {_IS_CURRENT} ORDER BY {BY_ATTENTION} LIMIT 1)
  WHEN s.status = '{StepStatus.FAILED}' THEN (
    SELECT j.id FROM jobs j WHERE {_IN_STEP} AND j.status = {FAILED} AND NOT {is_rerun("j")}
    ORDER BY j.subject_id LIMIT 1) END AS job_id
FROM unnest($run_ids::uuid[]) AS wanted (id), {lookup_sql("job_histories", "id = wanted.id")} h,
  {lookup_sql("run_steps", "run_id = h.id")} s, {lookup_sql("tools", "id = s.tool_id")} t, LATERAL (
    SELECT jsonb_object_agg(status, jobs) AS counts, min(due_at) AS due_at FROM (
      SELECT j.status, count(*) AS jobs, min(j.due_at) AS due_at FROM jobs j
      WHERE t.toolset <> '{WORKFLOW_TOOLSET}' AND s.status = '{StepStatus.RUNNING}'
        AND {_IN_STEP} AND j.{LIVE_JOB} GROUP BY 1
      UNION ALL
      SELECT j.status, count(*), NULL FROM jobs j
      WHERE {_READS_JOBS} AND {_IN_STEP} AND {_IS_CURRENT} GROUP BY 1) counted) c
WHERE h.workspace_id = $workspace_id
ORDER BY s.closed_at, s.position
"""

_WAITING: Final = (WorkStatus.PENDING, WorkStatus.RUNNABLE)
_IS_LIVE_ITEM: Final = f"j.{LIVE_JOB} AND (workspace_id, id) = (j.workspace_id, j.work_item_id)"

JOB_HOST: Final = "coalesce(j.spec -> 'undone', j.spec) ->> 'host'"
"""The host of the job `j`, or of the job that it undoes."""

JOB_ATTEMPTS: Final = """
  SELECT attempt, outcome, claimed_at, ended_at, log, error, snoozed_until FROM work_attempts
  WHERE (workspace_id, item_id) = (j.workspace_id, j.work_item_id)
  UNION ALL
  SELECT t.* FROM work_item_archive, jsonb_to_recordset(attempts) AS t (
    attempt int, outcome text, claimed_at timestamptz, ended_at timestamptz, log text, error text,
    snoozed_until timestamptz)
  WHERE (workspace_id, item_id) = (j.workspace_id, j.work_item_id)"""
"""Selects the attempts of the task of the job `j`, whether or not they are archived."""

_JOBS: Final = f"""
SELECT j.id, j.status, j.reason, j.attempt, j.failures, j.picked_at, j.due_at, statement_timestamp() AS as_of,
  j.child_id,
  {element_sql("j")} AS element, j.spec -> 'position' AS position,
  {JOB_HOST} AS host, coalesce(j.spec -> 'undone', j.spec) -> 'port' AS port,
  CASE j.tool_id WHEN '{WorkflowTool.APPROVAL}' THEN j.result END AS decision,
  (SELECT message FROM job_error_logs e
   WHERE (e.workspace_id, e.job_id) = (j.workspace_id, j.id) AND j.status NOT IN ({COMPLETED}, 'cancelled')
   ORDER BY last_occurred_at DESC LIMIT 1) AS error,
  CASE WHEN coalesce(w.attempt, j.attempt - 1) > 0 THEN (
    SELECT max(attempt) FROM (
      SELECT row_number() OVER (ORDER BY attempt) AS attempt, outcome FROM ({JOB_ATTEMPTS}) attempts
      WHERE snoozed_until IS NULL) numbered
    WHERE outcome = '{AttemptOutcome.EXPIRED}') END AS lost_attempt,
  w.kind, w.status AS item_status, {count_attempts_sql("w")} AS item_attempt, w.failures AS item_failures,
  w.run_after, w.snoozes, {is_snoozed_sql("w")} AS is_snoozed,
  w.id AS item_id, d.last_error, d.progress,
  (SELECT claimed_at FROM work_attempts
   WHERE (workspace_id, item_id) = (j.workspace_id, j.work_item_id) AND attempt = w.attempt) AS claimed_at
FROM unnest($job_ids::uuid[]) AS wanted (id)
CROSS JOIN {lookup_sql("jobs", "id = wanted.id")} j
LEFT JOIN {lookup_sql("work_items", _IS_LIVE_ITEM)} w ON true
LEFT JOIN {lookup_sql("work_item_details", "(workspace_id, item_id) = (w.workspace_id, w.id)")} d ON true
WHERE j.workspace_id = $workspace_id
"""

_STEPLESS: Final = """
SELECT id, status, failure, thinned_at IS NOT NULL FROM job_histories
WHERE workspace_id = $1 AND id = ANY ($2)
"""


async def load_run_states(
    conn: Connection, workspace_id: UUID, run_ids: Sequence[UUID], *, has_all_jobs: bool = False
) -> dict[UUID, RunState]:
    """Return the state of each of these runs that exists.

    Without `has_all_jobs`, the jobs of steps that went well are not read. That is enough for `describe_run`.
    """
    rows = await query.fetch_records(
        conn, _STEPS, workspace_id=workspace_id, run_ids=run_ids, has_all_jobs=has_all_jobs
    )
    jobs = await load_job_states(conn, workspace_id, [row["job_id"] for row in rows if row["job_id"]])
    steps = defaultdict(list)
    for row in rows:
        steps[row["run_id"]].append(_build_step(row, jobs.get(row["job_id"])))
    parents = {row["run_id"]: row["earlier_runs"] for row in rows if row["tool_id"] == WorkflowTool.CHILD}
    unsettled = await find_unsettled_children(conn, workspace_id, parents)
    # Only a person's record can leave undos held although no pivot has taken effect.
    recorded = list({row["run_id"] for row in rows if row["held_undos"] and row["settlement"]})
    loaded = await load_runs(conn, recorded) if recorded else {}
    before_pivot = {run_id for run_id, run in loaded.items() if not is_past_pivot(run.state.steps)}
    states = {
        run_id: RunState(
            RunStatus(row["run_status"]),
            steps[run_id],
            row["owed_undos"],
            row["failure"],
            has_successor=row["successor_id"] is not None,
            is_redone=row["redone_by"] is not None,
            held_undos=row["held_undos"],
            unknown_pivots=row["unknown_pivots"],
            is_past_pivot=run_id not in before_pivot,
            cancellation=row["cancellation"],
            has_next=row["next_id"] is not None,
            is_chain_cancelled=row["is_chain_cancelled"],
            blocked_reasons=load_reasons(row["blocked_reasons"]),
            unsettled_child=unsettled.get(run_id),
        )
        for run_id, row in {row["run_id"]: row for row in rows}.items()
    }
    if stepless := [run_id for run_id in run_ids if run_id not in states]:
        for run_id, status, failure, is_thin in await conn.fetch(_STEPLESS, workspace_id, stepless):
            states[run_id] = RunState(RunStatus(status), (), failure=failure, is_thin=is_thin)
    return states


def _build_step(row: Record, job: JobState | None) -> StepState:
    counts = {JobStatus(status): count for status, count in (row["counts"] or {}).items()}
    total = row["jobs_total"] if row["is_scan"] or not counts else sum(counts.values())
    if row["has_skipped_all"]:
        counts[JobStatus.SKIPPED] = total
    if row["jobs_failed"]:
        counts.setdefault(JobStatus.FAILED, row["jobs_failed"])
    is_idle_scan = row["is_scan"] and counts.keys() == {JobStatus.PENDING}
    reasons = [each for each in load_reasons(row["blocked_reasons"]) if each.step_id == row["step_id"]]
    block = f"The scan is blocked: {join_reasons(reasons)}" if reasons else None
    limit = next((each.text for each in reasons if each.code is BlockCode.LIMIT), None)
    return StepState(
        step_id=row["step_id"],
        tool_id=row["tool_id"],
        status=StepStatus(row["status"]),
        needs=row["needs"],
        condition=Condition(row["condition"]),
        for_each=row["for_each"],
        question=row["question"],
        settlement=row["settlement"],
        unless=row["unless"],
        warning=block if is_idle_scan else row["warning"] or limit,
        has_started=row["opened_at"] is not None or row["is_copied"],
        is_copied=row["is_copied"],
        is_paused=row["is_paused"] or any(each.code is BlockCode.PAUSED for each in reasons),
        is_cancelling=row["is_cancelling"],
        is_partial=row["is_partial"],
        is_premature=row["is_premature"],
        has_late_success=row["has_late_success"],
        has_value=row["has_value"],
        unread=row["unread"],
        turn=next(
            (each.text for each in reasons if each.code in (BlockCode.TURN, BlockCode.OWED_UNDO)), None
        ),
        total=total,
        counts=counts,
        due_at=row["due_at"],
        job=job,
    )


async def load_job_states(
    conn: Connection, workspace_id: UUID, job_ids: Sequence[UUID]
) -> dict[UUID, JobState]:
    """Return the state of each of these jobs that exists."""
    if not job_ids:
        return {}
    rows = await query.fetch_records(conn, _JOBS, workspace_id=workspace_id, job_ids=job_ids)
    waiting = {row["kind"] for row in rows if row["item_status"] in _WAITING}
    kinds = await load_kinds(conn, workspace_id, waiting) if waiting else {}
    waits = await explain_waits(conn, workspace_id, [row["item_id"] for row in rows if row["item_id"]])
    return {row["id"]: _build_job(row, kinds, waits.get(row["item_id"], WaitExplanation())) for row in rows}


def _build_job(row: Record, kinds: Mapping[str, AnyKind], wait: WaitExplanation) -> JobState:
    status = JobStatus(row["status"])
    reason = REASON_DESCRIPTIONS.get(row["reason"], row["reason"]) if status in JOBS.terminal else None
    host = row["host"] and format_endpoint(row["host"], row["port"])
    job = JobState(
        id=row["id"],
        status=status,
        subject=host or name_element(row["element"], row["position"]),
        attempt=row["attempt"],
        lost_attempt=row["lost_attempt"],
        failures=row["failures"],
        reason=row["reason"],
        error=summarize_error(row["error"] or reason or ""),
        decision=row["decision"],
        child_id=row["child_id"],
        started_at=row["picked_at"],
        due_at=row["due_at"] if row["due_at"] > row["as_of"] else None,
    )
    if row["item_status"] is None:
        return job
    kind = kinds.get(row["kind"])
    limit = kind.max_attempts if kind else None
    return replace(
        job,
        status=JobStatus.PENDING if row["item_status"] in _WAITING else JobStatus.IN_PROGRESS,
        attempt=row["item_attempt"],
        last_attempt=limit and row["item_attempt"] + max(limit - row["item_failures"], 1),
        failures=row["item_failures"],
        snoozes=row["snoozes"],
        is_snoozed=row["is_snoozed"],
        error=summarize_error(row["last_error"] or ""),
        warning=wait.warning,
        wait_reason=wait.wait_reason,
        limits=_name_limits(kind) if kind else (),
        progress=row["progress"],
        started_at=row["claimed_at"],
        due_at=row["run_after"] if row["run_after"] > row["as_of"] else None,
    )


def _name_limits(kind: AnyKind) -> list[str]:
    """Name a task's own and shared limits as its code declares them."""

    def name(**settings: object) -> str:
        return ", ".join(f"{key}={value}" for key, value in settings.items() if value)

    own = name(concurrency=kind.concurrency, rate=kind.rate, ordered=kind.ordered, per=kind.per)
    shared = [f"{each.name} ({name(concurrency=each.concurrency, rate=each.rate)})" for each in kind.limits]
    return [own, *shared] if own else shared
