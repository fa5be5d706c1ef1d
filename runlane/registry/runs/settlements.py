# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""What a person can state about an ended run: that an owed undo is not needed, or what a pivot has done.

Source: `docs/guides/workflows/pivots.md`, and "Resolve a pending compensation" in `undo.md`.
"""

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Any, Final
from uuid import UUID

from sqlalchemy import func, select, update

from runlane.bridge.bus import outbox
from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, StepIdentity, record_audit
from runlane.core.errors import Invalid
from runlane.core.offload import run_in_thread
from runlane.core.validation import raising_refused
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import job_histories, jobs, run_steps
from runlane.registry.compatibility.step_fit import declare, get_task_name
from runlane.registry.compatibility.stored_runs import CodeLoader
from runlane.registry.jobs import child_jobs
from runlane.registry.jobs.workflow_jobs import RECORDED, JobEnding, end_jobs
from runlane.registry.lifecycle import run_links
from runlane.registry.lifecycle.events import job_created_event
from runlane.registry.lifecycle.guards import unknown_pivot_jobs_sql
from runlane.registry.lifecycle.states import RUNS
from runlane.registry.runs import sent_values
from runlane.registry.runs.choices import add_supplier
from runlane.registry.runs.lookups import LockedRun, is_step, lock_run, lock_step, read_job
from runlane.registry.runs.received_values import encode_value
from runlane.registry.runs.rerun import CopyOptions, copy_jobs
from runlane.registry.runs.run_states import load_state
from runlane.work import large_values
from runlane.work.large_values import Holder
from runlane_sdk._engine.reruns import check_settlement, refuse_result, require_settleable, select_element
from runlane_sdk._engine.step_graph import LooseEnds, Step

# By element, the jobs of all runs that have tried it, newest first.
_UNKNOWN_JOBS: Final = f"""
SELECT array_agg(j.id ORDER BY j.id DESC) AS ids
FROM run_steps s, LATERAL ({unknown_pivot_jobs_sql("s")}) j
WHERE s.workspace_id = $1 AND s.run_id = $2 AND s.step_id = $3 GROUP BY j.identity ORDER BY 1
"""

# The job can belong to an earlier run, which the step's latest execution has not resumed.
_RESUME: Final = """
UPDATE run_steps SET resumes = resumes || $3::uuid
WHERE step_id = $2 AND coalesce(copied_from, run_id) <> $3 AND run_id = ANY (
  SELECT unnest(ARRAY[run_id, copied_from]) FROM run_steps WHERE (run_id, step_id) = ($1, $2))
"""

# IDs sort by time. No step has used a job that was recorded after the latest run ($3) began.
_RECORDED_JOBS: Final = f"""
SELECT id, retry_of FROM jobs
WHERE run_id = ANY ($1::uuid[]) AND step_id = $2 AND cause = '{RECORDED}' AND id > $3 ORDER BY id
"""
_MARK_UNKNOWN: Final = """
UPDATE jobs SET is_outcome_unknown = true WHERE workspace_id = $1 AND id = (
  SELECT id FROM jobs WHERE run_id = $2 AND step_id = $3 ORDER BY id DESC LIMIT 1)
"""
_CORRECT: Final = "UPDATE jobs SET result = $2::text::jsonb WHERE id = $1"

_LATEST_RESULT_TYPE: Final = """
SELECT t.types -> 'result' FROM release_tasks t
JOIN workspace_releases r ON (r.workspace_id, r.name) = (t.workspace_id, t.release)
WHERE t.workspace_id = $1 AND t.name = $2 ORDER BY r.created_at DESC LIMIT 1
"""

# A later job that could not resume the child has taken over the unknown outcome.
_MARK_KNOWN: Final = """
UPDATE jobs j SET is_outcome_unknown = false
FROM job_histories child JOIN jobs own ON own.id = child.parent_job_id,
  LATERAL (WITH RECURSIVE line AS (
    SELECT own.run_id AS id UNION ALL SELECT h.successor_id FROM line JOIN job_histories h USING (id))
    SELECT array_agg(id) AS ids FROM line) parents
WHERE child.id = ANY ($1::uuid[]) AND j.run_id = ANY (parents.ids) AND j.step_id = own.step_id
  AND j.is_outcome_unknown AND j.spec -> 'identity' IS NOT DISTINCT FROM own.spec -> 'identity'
  AND (j.id = own.id OR j.child_id IS NULL)
"""


@dataclass(frozen=True, slots=True)
class PivotOutcome:
    """What a person has found out about a job of a pivot."""

    took_effect: bool
    result: object = None
    """The JSON value that its task would have returned."""
    job_id: UUID | None = None
    """Required if several elements of a fan-out have an unknown outcome."""


async def settle_step(
    conn: Connection, ref: StepIdentity, audit: AuditContext, outcome: PivotOutcome | None = None
) -> LooseEnds:
    """Settle an owed undo or unread values or, with `outcome`, record what a pivot did. Return what is left.

    The step of a settled undo counts as undone, so a rerun repeats it with new idempotency keys.
    A pivot's job that took effect counts as completed, so a rerun goes on after it. Until a rerun has
    started, recording it again corrects its result, or a record that it had no effect.
    Settling a `receive` step discards its unread values.

    Raises:
        NotFound: `run.not_found`, `step.not_found`.
        Conflict: `run.open`; `run.has_successor` if a rerun has taken the step over; `step.not_owed`;
            `step.outcome_known`; `step.is_child`.
        Invalid: `step.outcome` if `outcome` is missing or names no unknown job; `step.value` if its result
            does not have the type that the step's function returns.
    """
    ancestors = await _lock_ancestors(conn, ref)
    run = await lock_run(conn, ref.workspace_id, ref.run_id)
    await lock_step(conn, run, ref.step_id)
    # A late success can leave a step to a person after the run has been rerun.
    is_retained = ref.step_id in (*run.owed_undos, *run.unknown_pivots)
    successor_id = None if is_retained else run.successor_id
    with raising_refused():
        require_settleable(run.id, ref.step_id, successor_id, has_ended=run.status in RUNS.terminal)
    state = await load_state(conn, run.id)
    step = state.get_step(ref.step_id)
    if not (outcome or run.next_id) and (count := await sent_values.discard(conn, run, ref.step_id)):
        await _audit(conn, ref, audit, f"discarded unread signals: {count}")
        return state.loose_ends
    if outcome and outcome.took_effect and await _withdraw_no_effect(conn, run, step):
        state = await load_state(conn, run.id)
    recorded_id = await _find_recorded_job(conn, run, ref.step_id, outcome, state.loose_ends)
    if not recorded_id:
        lines = {run.id: run.earlier_runs} if step.is_child else {}
        child = (await run_links.find_unsettled_children(conn, run.workspace_id, lines)).get(run.id)
        with raising_refused():
            check_settlement(
                step, state.loose_ends, has_outcome=bool(outcome), child_id=child.id if child else None
            )
    author = audit.name
    finding = None
    if outcome:
        finding = "it took effect" if outcome.took_effect else "it had no effect"
        author = f"{audit.name}, who found that {finding}"
        if outcome.took_effect:
            await _check_result(conn, run, ref, outcome.result)
        if recorded_id:
            await conn.execute(_CORRECT, recorded_id, await _store_result(conn, ref, outcome.result))
        else:
            await _record_outcome(conn, ref, outcome)
        await add_supplier(conn, run.id, audit.name)
    settlement = f"{author}: {audit.clean_reason}"
    await _store_settlement(conn, run.id, ref.step_id, settlement)
    left = await _store_loose_ends(conn, run.id)
    if outcome and not outcome.took_effect:
        await _update_ancestors(conn, run, ancestors, settlement)
    await _audit(conn, ref, audit, finding)
    return left


async def _audit(conn: Connection, ref: StepIdentity, audit: AuditContext, value: str | None) -> None:
    entry = AuditEntry(
        AuditAction.STEP_SETTLE, ref.workspace_id, ref.subject, None, ref.run_id, ref.step_id, value=value
    )
    await record_audit(conn, audit, entry)


async def _store_settlement(conn: Connection, run_id: UUID, step_id: str, settlement: str) -> None:
    await query.execute(conn, update(run_steps).where(is_step(run_id, step_id)).values(settlement=settlement))


async def _store_loose_ends(conn: Connection, run_id: UUID) -> LooseEnds:
    loose = (await load_state(conn, run_id)).loose_ends
    await query.execute(conn, update(job_histories).filter_by(id=run_id).values(asdict(loose)))
    return loose


async def _lock_ancestors(conn: Connection, ref: StepIdentity) -> list[tuple[LockedRun, str]]:
    """Lock the latest rerun of each ancestor, root first. Return it with the step that leads to the child."""
    found = []
    for run_id, step_id in await run_links.list_ancestors(conn, ref.workspace_id, ref.run_id):
        ancestor = await lock_run(conn, ref.workspace_id, run_id)
        while ancestor.successor_id:
            ancestor = await lock_run(conn, ref.workspace_id, ancestor.successor_id)
        found.append((ancestor, step_id))
    return found


async def _update_ancestors(
    conn: Connection, child: LockedRun, ancestors: Sequence[tuple[LockedRun, str]], settlement: str
) -> None:
    """Derive again whether each ancestor is past a pivot, now that one of the child's has had no effect."""
    for parent, step_id in reversed(ancestors):
        outcome = await child_jobs.load_outcome(conn, child.id)
        if not outcome or outcome.may_have_effect:
            return
        was_held = bool((await load_state(conn, parent.id)).loose_ends.held_undos)
        await conn.execute(_MARK_KNOWN, [*child.earlier_runs, child.id])
        if was_held:  # As in the child, a person still chooses between going on and compensating.
            await _store_settlement(conn, parent.id, step_id, settlement)
        if parent.status not in RUNS.terminal:
            return
        await _store_loose_ends(conn, parent.id)
        child = parent


async def _withdraw_no_effect(conn: Connection, run: LockedRun, step: Step) -> bool:
    """Make a pivot's outcome unknown again, if a person has recorded that it had no effect.

    A child's ancestors have derived their own state from that record, and a fan-out has one for each element.
    """
    is_recorded = step.is_pivot and step.is_settled and not step.has_effect
    if not is_recorded or step.is_child or step.for_each or run.parent_id or run.owed_undos != run.held_undos:
        return False
    return bool(await query.execute(conn, _MARK_UNKNOWN, run.workspace_id, run.id, step.step_id))


async def _find_recorded_job(
    conn: Connection, run: LockedRun, step_id: str, outcome: PivotOutcome | None, loose: LooseEnds
) -> UUID | None:
    """Return the job whose recorded result this outcome corrects, if it is no outcome of an unknown job."""
    if not (outcome and outcome.took_effect) or (step_id in loose.unknown_pivots and not outcome.job_id):
        return None
    rows = await conn.fetch(_RECORDED_JOBS, [*run.earlier_runs, run.id], step_id, run.id)
    matches = [row["id"] for row in rows if outcome.job_id in (None, row["id"], row["retry_of"])]
    if len(matches) > 1:
        detail = f"Step '{step_id}' has several recorded results. Name one, as in `--job {matches[0]}`."
        raise Invalid(detail, code="step.outcome", fields={"job": detail})
    return matches[0] if matches else None


async def _check_result(conn: Connection, run: LockedRun, ref: StepIdentity, result: object) -> None:
    """Raise `step.value` unless later steps can take a result, as the run's release declares its type."""
    steps: Any = run.definition["jobs"]
    code = await CodeLoader(conn, run.workspace_id).load(run.release)
    wanted = code.find_result_type(steps[ref.step_id])
    if not run.release and (task := get_task_name(steps[ref.step_id])):
        schema = await conn.fetchval(_LATEST_RESULT_TYPE, run.workspace_id, task)
        wanted = declare(schema) if schema else None
    if wanted and not await run_in_thread(run.workspace_id, lambda: wanted.accepts(result)):
        with raising_refused():
            raise refuse_result(ref.step_id, result, str(wanted))


async def _store_result(conn: Connection, ref: StepIdentity, result: object) -> str:
    """Store the large parts of a recorded result, and return the JSON text for its job."""
    encoded = await encode_value(ref, result)
    await large_values.store(conn, Holder(ref.workspace_id, ref.run_id), encoded.large_values)
    return encoded.text


async def _record_outcome(conn: Connection, ref: StepIdentity, outcome: PivotOutcome) -> None:
    unknown = await conn.fetch(_UNKNOWN_JOBS, ref.workspace_id, ref.run_id, ref.step_id)
    with raising_refused():
        job_ids = select_element(ref.step_id, [row["ids"] for row in unknown], outcome.job_id)
    if not outcome.took_effect:
        known = update(jobs).where(query.any_of(jobs.c.id, job_ids)).values(is_outcome_unknown=False)
        await query.execute(conn, known)
        return
    # A finished job is never reopened, so a completed copy takes its place. A rerun keeps that copy.
    job = await read_job(conn, ref.workspace_id, job_ids[0])
    generation = select(func.max(jobs.c.generation) + 1).filter_by(
        run_id=job.run_id, step_id=job.step_id, subject_id=job.subject_id
    )
    options = CopyOptions(job.run_id, RECORDED, await query.fetch_value(conn, generation))
    (copy_id,) = (await copy_jobs(conn, [job.id], options)).values()
    await outbox.insert(conn, [job_created_event(copy_id, job.run_id, asdict(job))])
    await end_jobs(conn, [JobEnding(copy_id, result=await _store_result(conn, ref, outcome.result))])
    await conn.execute(_RESUME, ref.run_id, ref.step_id, job.run_id)
