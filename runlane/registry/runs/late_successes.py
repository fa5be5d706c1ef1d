# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Reopens what a run had decided about a job, when an attempt that was given up reports a success.

The queue worker only notes the success on its attempt. The lanes process then calls `review_late_successes`.
It applies the decisions of `runlane_sdk._engine.late_successes` to the facts from which a run's loose ends
are derived, and executes nothing:

- The job of an undo that had already begun is *premature*, so the undo is owed again.
- The settlement of an undo is withdrawn.
- A pivot that was recorded as having had no effect has an unknown outcome again.

Source: `docs/concepts/workflows.md`, "Late successes".
"""

from dataclasses import asdict, dataclass
from datetime import datetime
from typing import Any, Final
from uuid import UUID

from sqlalchemy import update

from runlane.bridge.bus import outbox
from runlane.bridge.events import EVENT_CATALOG, envelope
from runlane.bridge.events.payloads.automation import RunPayload
from runlane.core import names
from runlane.db import parking, query
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.db.tables import job_histories, jobs, run_steps
from runlane.db.tables.work import IS_UNSEEN_LATE_SUCCESS
from runlane.registry.lifecycle.guards import COMPLETED, LIVE_JOB
from runlane.registry.lifecycle.states import RUNS
from runlane.registry.runs.lookups import LockedRun, is_step, lock_run
from runlane.registry.runs.run_states import load_state, load_steps
from runlane.work.changes import mark_late_success_seen
from runlane_sdk._engine.job_specs import derive_key
from runlane_sdk._engine.late_successes import (
    KeyOutcomes,
    LateEffect,
    Reopening,
    describe_new_debts,
    list_affected,
    plan_reopening,
    reopen_loose_ends,
)
from runlane_sdk._engine.step_graph import Condition, LooseEnds, Step

MAX_PER_PASS: Final = 100

_LOOP: Final = parking.Loop("late successes")

# The item's provenance only finds the job. The job's own column proves that the item is its.
# Index: work_attempts_late.
_LOCK_NEXT: Final = f"""
SELECT a.workspace_id, a.item_id, a.attempt, a.token, a.succeeded_late_at, (
  SELECT j.id FROM work_item_details d JOIN jobs j ON j.id = CASE
    WHEN pg_input_is_valid(d.provenance ->> 'job', 'uuid') THEN (d.provenance ->> 'job')::uuid END
  WHERE (d.workspace_id, d.item_id) = (a.workspace_id, a.item_id)
    AND (j.workspace_id, j.work_item_id) = (a.workspace_id, a.item_id)) AS job_id
FROM work_attempts a WHERE {IS_UNSEEN_LATE_SUCCESS} AND {parking.is_due_sql(_LOOP, "a.token")}
ORDER BY succeeded_late_at LIMIT 1 FOR NO KEY UPDATE OF a SKIP LOCKED
"""

_IDENTITY: Final = (
    "CASE j.subject_id WHEN j.run_id THEN '' ELSE coalesce(j.spec ->> 'identity', j.subject_id::text) END"
)

_EFFECT: Final = f"""
SELECT j.id AS job_id, j.run_id, j.step_id, coalesce(s.key_seed, s.run_id) AS seed,
  {_IDENTITY} AS identity, s.is_pivot,
  s.condition = '{Condition.UNDO}' AS is_undo, j.{LIVE_JOB} AS is_live, h.parent_job_id, EXISTS (
    SELECT FROM run_needs n JOIN run_steps u USING (run_id, step_id)
    WHERE (n.run_id, n.needs) = (s.run_id, s.step_id) AND u.condition = '{Condition.UNDO}') AS has_undo
FROM jobs j, {lookup_sql("run_steps", "run_id = j.run_id AND step_id = j.step_id")} s,
  {lookup_sql("job_histories", "id = j.run_id")} h
WHERE j.workspace_id = $1 AND j.id = $2
"""

# A run can have two reruns, if it was left a debt after its successor had started. The successor is older.
_NEXT_RERUN: Final = f"""
SELECT h.id FROM job_histories h, {lookup_sql("run_steps", "run_id = h.id AND step_id = $step_id")} s
WHERE h.rerun_of = $run_id AND coalesce(s.key_seed, s.run_id) = $seed ORDER BY h.id LIMIT 1
"""

_HAS_SAME_KEYS: Final = """s.step_id = $step_id AND coalesce(s.key_seed, s.run_id) = $seed
  AND s.run_id = ANY ((SELECT earlier_runs || id FROM job_histories WHERE id = $run_id)::uuid[])"""

_OUTCOMES: Final = f"""
SELECT coalesce(bool_or(j.status = {COMPLETED}), false) AS has_completed,
  coalesce(bool_or(j.is_outcome_unknown), false) AS is_unknown
FROM run_steps s, {lookup_sql("jobs", "run_id = s.run_id AND step_id = s.step_id")} j
WHERE {_HAS_SAME_KEYS} AND {_IDENTITY} = $identity
"""

# An undo's job without a `key` is for all completed jobs of its step. An attempt that is claimed after the
# success finds its effect, as does the retry that follows a failed attempt, whose token is void.
_MARK_PREMATURE: Final = f"""
UPDATE jobs j SET is_premature = true
WHERE run_id = ANY (ARRAY(SELECT s.run_id FROM run_steps s WHERE {_HAS_SAME_KEYS}))
  AND step_id = $undo_id AND NOT is_premature
  AND coalesce(spec ->> 'key' = $key, $has_completed)
  AND EXISTS (
    SELECT FROM work_items w
    WHERE (w.workspace_id, w.id) = (j.workspace_id, j.work_item_id)
      AND (w.ended_at IS NOT NULL OR w.lease_token IS NOT NULL) AND NOT EXISTS (
        SELECT FROM work_attempts
        WHERE (workspace_id, item_id) = (w.workspace_id, w.id) AND claimed_at > $succeeded_at) {AS_LOOKUP})
"""


@dataclass(frozen=True, slots=True)
class _LateSuccess:
    workspace_id: UUID
    item_id: UUID
    attempt: int
    token: UUID
    succeeded_late_at: datetime
    job_id: UUID | None
    """None if the item is no step of a run, or retention has deleted its job."""


async def review_late_successes(conn: Connection) -> None:
    """Review the late successes that are new, each once and in a transaction of its own."""
    for _ in range(MAX_PER_PASS):
        async with conn.transaction():
            if not (late := await query.fetch_optional(conn, _LOCK_NEXT, _LateSuccess)):
                return
            async with parking.isolate(conn, _LOOP, late.token):
                await _review(conn, late)
                await mark_late_success_seen(conn, late.workspace_id, late.item_id, late.attempt)


async def _review(conn: Connection, late: _LateSuccess) -> None:
    effects = await _list_effects(conn, late)
    if not (affected := list_affected(effects)):
        return
    own = effects[0]
    last_id = own.run_id
    while rerun_id := await _find_next_rerun(conn, own, last_id):
        last_id = rerun_id
    if (await _load_outcomes(conn, own, last_id)).has_completed:
        return
    for effect in reversed(affected):  # The lock order: a parent before its children.
        await _reopen(conn, late, effect)


async def _list_effects(conn: Connection, late: _LateSuccess) -> list[LateEffect]:
    """Return the task's job and those of its run's ancestors."""
    effects = []
    job_id = late.job_id
    while job_id and (row := await conn.fetchrow(_EFFECT, late.workspace_id, job_id)):
        effects.append(query.to_row(row, LateEffect))
        job_id = row["parent_job_id"]
    return effects


async def _find_next_rerun(conn: Connection, effect: LateEffect, run_id: UUID) -> UUID | None:
    """Return the rerun of a run, if the job's step has the same idempotency keys in it."""
    found = await query.fetch_values(
        conn, _NEXT_RERUN, run_id=run_id, step_id=effect.step_id, seed=effect.seed
    )
    return found[0] if found else None


async def _lock_last_run(conn: Connection, workspace_id: UUID, effect: LateEffect) -> LockedRun:
    """Lock the job's run and the reruns in which its step has the same keys, and return the last one."""
    run = await lock_run(conn, workspace_id, effect.run_id)
    while rerun_id := await _find_next_rerun(conn, effect, run.id):
        run = await lock_run(conn, workspace_id, rerun_id)
    return run


async def _load_outcomes(conn: Connection, effect: LateEffect, last_id: UUID) -> KeyOutcomes:
    key: dict[str, Any] = {"step_id": effect.step_id, "seed": effect.seed, "identity": effect.identity}
    return await query.fetch_one(conn, _OUTCOMES, KeyOutcomes, run_id=last_id, **key)


async def _reopen(conn: Connection, late: _LateSuccess, effect: LateEffect) -> None:
    run = await _lock_last_run(conn, late.workspace_id, effect)
    outcomes = await _load_outcomes(conn, effect, run.id)
    plan = plan_reopening(effect, outcomes, await load_steps(conn, run.id))
    if plan.pivot:
        await query.execute(conn, update(jobs).filter_by(id=effect.job_id).values(is_outcome_unknown=True))
    if plan.undo:
        await _reopen_undo(conn, run.id, plan.undo, effect, outcomes, late.succeeded_late_at)
    if plan.step_ids:
        await _update_loose_ends(conn, run, plan, effect, late)


async def _reopen_undo(
    conn: Connection,
    run_id: UUID,
    undo: Step,
    effect: LateEffect,
    outcomes: KeyOutcomes,
    succeeded_at: datetime,
) -> None:
    await query.execute(
        conn,
        _MARK_PREMATURE,
        run_id=run_id,
        step_id=effect.step_id,
        seed=effect.seed,
        undo_id=undo.step_id,
        key=derive_key(effect.seed, effect.step_id, effect.identity),
        has_completed=outcomes.has_completed,
        succeeded_at=succeeded_at,
    )
    if undo.is_settled:
        await query.execute(
            conn, update(run_steps).where(is_step(run_id, undo.step_id)).values(settlement=None)
        )


async def _update_loose_ends(
    conn: Connection, run: LockedRun, plan: Reopening, effect: LateEffect, late: _LateSuccess
) -> None:
    """Store what a run now leaves to a person, and send an alert if that is more than before."""
    is_open = run.status not in RUNS.terminal
    before = LooseEnds(run.owed_undos, run.held_undos, run.unknown_pivots)
    after = reopen_loose_ends(await load_state(conn, run.id), plan, before, is_open=is_open)
    if after != before:
        await query.execute(conn, update(job_histories).filter_by(id=run.id).values(asdict(after)))
    # An open run sends its own alert when it ends.
    if not is_open and (reason := describe_new_debts(effect, before, after)):
        event = envelope(
            EVENT_CATALOG.workflow.run.held,
            RunPayload(run_id=run.id, name=run.name, kind=run.kind, reason=reason),
            workspace_id=run.workspace_id,
            subject=names.run_subject(run.id),
            ordinal=f"{late.item_id}/{late.attempt}",
            hops=run.hops,
        )
        await outbox.insert(conn, [event])
