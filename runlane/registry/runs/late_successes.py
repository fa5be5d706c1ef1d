# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Reopens what a run had decided about a job, when an attempt that was given up reports a success.

The queue worker only notes the success on its attempt. The lanes process then calls `review_late_successes`.
It corrects the facts from which a run's loose ends are derived, and executes nothing:

- The job of an undo that had already begun is *premature*, so the undo is owed again.
- The settlement of an undo is withdrawn.
- A pivot that was recorded as having had no effect has an unknown outcome again.

Source: `docs/concepts/workflows.md`, "Late successes".
"""

from dataclasses import asdict, dataclass, replace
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
from runlane.registry.runs.run_states import load_state
from runlane.work.changes import mark_late_success_seen
from runlane_sdk._engine.job_specs import derive_key
from runlane_sdk._engine.step_graph import Condition, Step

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
_SEED: Final = "coalesce(s.key_seed, s.run_id)"

_EFFECT: Final = f"""
SELECT j.id AS job_id, j.run_id, j.step_id, {_SEED} AS seed, {_IDENTITY} AS identity, s.is_pivot,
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
WHERE h.rerun_of = $run_id AND {_SEED} = $seed ORDER BY h.id LIMIT 1
"""

_HAS_SAME_KEYS: Final = f"""s.step_id = $step_id AND {_SEED} = $seed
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


@dataclass(frozen=True, slots=True)
class _Effect:
    """A job whose effect has come late: that of the task, or an ancestor's job for the child with it."""

    job_id: UUID
    run_id: UUID
    step_id: str
    seed: UUID
    identity: str
    is_pivot: bool
    is_undo: bool
    is_live: bool
    has_undo: bool
    parent_job_id: UUID | None


@dataclass(frozen=True, slots=True)
class _Outcomes:
    """How the jobs with one idempotency key have ended, in all reruns."""

    has_completed: bool
    is_unknown: bool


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
    # While the job is unfinished, nothing has been decided about it, and its undo is yet to begin.
    if not effects or effects[0].is_live or effects[0].is_undo:
        return
    own = effects[0]
    affected = [each for each in effects if each.has_undo or (own.is_pivot and each.is_pivot)]
    if not affected:
        return
    last_id = own.run_id
    while rerun_id := await _find_next_rerun(conn, own, last_id):
        last_id = rerun_id
    if (await _load_outcomes(conn, own, last_id)).has_completed:
        return
    for effect in reversed(affected):  # The lock order: a parent before its children.
        await _reopen(conn, late, effect, is_pivot=own.is_pivot and effect.is_pivot)


async def _list_effects(conn: Connection, late: _LateSuccess) -> list[_Effect]:
    """Return the task's job and those of its run's ancestors, up to the first step that has an undo.

    A pivot concerns all ancestors.
    """
    effects: list[_Effect] = []
    job_id = late.job_id
    while job_id and (
        effect := await query.fetch_optional(conn, _EFFECT, _Effect, late.workspace_id, job_id)
    ):
        effects.append(effect)
        job_id = None if effect.has_undo and not effects[0].is_pivot else effect.parent_job_id
    return effects


async def _find_next_rerun(conn: Connection, effect: _Effect, run_id: UUID) -> UUID | None:
    """Return the rerun of a run, if the job's step has the same idempotency keys in it."""
    found = await query.fetch_values(
        conn, _NEXT_RERUN, run_id=run_id, step_id=effect.step_id, seed=effect.seed
    )
    return found[0] if found else None


async def _lock_last_run(conn: Connection, workspace_id: UUID, effect: _Effect) -> LockedRun:
    """Lock the job's run and the reruns in which its step has the same keys, and return the last one."""
    run = await lock_run(conn, workspace_id, effect.run_id)
    while rerun_id := await _find_next_rerun(conn, effect, run.id):
        run = await lock_run(conn, workspace_id, rerun_id)
    return run


async def _load_outcomes(conn: Connection, effect: _Effect, last_id: UUID) -> _Outcomes:
    key: dict[str, Any] = {"step_id": effect.step_id, "seed": effect.seed, "identity": effect.identity}
    return await query.fetch_one(conn, _OUTCOMES, _Outcomes, run_id=last_id, **key)


async def _reopen(conn: Connection, late: _LateSuccess, effect: _Effect, *, is_pivot: bool) -> None:
    run = await _lock_last_run(conn, late.workspace_id, effect)
    outcomes = await _load_outcomes(conn, effect, run.id)
    step_ids = []
    if is_pivot and not (effect.is_live or outcomes.has_completed):
        await query.execute(conn, update(jobs).filter_by(id=effect.job_id).values(is_outcome_unknown=True))
        outcomes = replace(outcomes, is_unknown=True)
        step_ids.append(effect.step_id)
    steps = (await load_state(conn, run.id)).steps
    undo = next((step for step in steps if step.undoes == effect.step_id), None)
    if undo and (outcomes.is_unknown or (outcomes.has_completed and not undo.is_partial)):
        await _reopen_undo(conn, run.id, undo, effect, outcomes, late.succeeded_late_at)
        step_ids.append(undo.step_id)
    if step_ids:
        await _update_loose_ends(conn, run, step_ids, effect, late)


async def _reopen_undo(
    conn: Connection, run_id: UUID, undo: Step, effect: _Effect, outcomes: _Outcomes, succeeded_at: datetime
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
    conn: Connection, run: LockedRun, reopened: list[str], effect: _Effect, late: _LateSuccess
) -> None:
    """Store what a run now leaves to a person, and send an alert if that is more than before."""
    state = await load_state(conn, run.id)
    if state.retained_steps is not None:
        state = replace(state, retained_steps=[*state.retained_steps, *reopened])
    loose = state.loose_ends
    stored = update(job_histories).filter_by(id=run.id)
    if run.status not in RUNS.terminal:  # It derives its loose ends when it ends, and sends its own alert.
        if state.retained_steps is not None:
            owed = [*run.owed_undos, *(each for each in loose.owed_undos if each not in run.owed_undos)]
            await query.execute(conn, stored.values(owed_undos=owed, unknown_pivots=loose.unknown_pivots))
        return
    await query.execute(conn, stored.values(asdict(loose)))
    reasons = []
    if pivots := [each for each in loose.unknown_pivots if each not in run.unknown_pivots]:
        reasons.append(f"Record the outcome of this pivot again: {', '.join(pivots)}.")
    if undos := [each for each in loose.owed_undos if each not in run.owed_undos]:
        reasons.append(f"Its effect may stand, so run or settle this undo: {', '.join(undos)}.")
    if reasons:
        reason = " ".join([f"A task of step {effect.step_id} succeeded after it was given up.", *reasons])
        event = envelope(
            EVENT_CATALOG.workflow.run.held,
            RunPayload(run_id=run.id, name=run.name, kind=run.kind, reason=reason),
            workspace_id=run.workspace_id,
            subject=names.run_subject(run.id),
            ordinal=f"{late.item_id}/{late.attempt}",
            hops=run.hops,
        )
        await outbox.insert(conn, [event])
