# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""What a person can state about an ended run: that an owed undo is not needed, or what a pivot has done.

Source: `docs/guides/workflows/pivots.md`, and "Resolve a pending compensation" in `undo.md`.
"""

from dataclasses import asdict, dataclass
from typing import Final
from uuid import UUID

from sqlalchemy import func, select, update

from runlane.bridge.bus import outbox
from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, StepIdentity, record_audit
from runlane.core.validation import raising_refused
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import job_histories, jobs, run_steps
from runlane.registry.jobs.workflow_jobs import RECORDED, JobEnding, end_jobs
from runlane.registry.lifecycle.events import job_created_event
from runlane.registry.lifecycle.guards import unknown_pivot_jobs_sql
from runlane.registry.lifecycle.states import RUNS
from runlane.registry.runs.choices import add_supplier
from runlane.registry.runs.lookups import is_step, lock_run, lock_step, read_job
from runlane.registry.runs.received_values import encode_value
from runlane.registry.runs.rerun import CopyOptions, copy_jobs
from runlane.registry.runs.run_states import load_state
from runlane_sdk._engine.reruns import check_settlement, require_settleable, select_element
from runlane_sdk._engine.step_graph import LooseEnds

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
    """Settle an owed undo or, with `outcome`, record the unknown outcome of a pivot. Return what is left.

    The step of a settled undo counts as undone, so a rerun repeats it with new idempotency keys.
    A pivot's job that took effect counts as completed, so a rerun goes on after it.

    Raises:
        NotFound: `run.not_found`, `step.not_found`.
        Conflict: `run.open`; `run.has_successor` if a rerun has taken the step over; `step.not_owed`;
            `step.outcome_known`.
        Invalid: `step.outcome` if `outcome` is missing or names no unknown job; `step.value`.
    """
    run = await lock_run(conn, ref.workspace_id, ref.run_id)
    await lock_step(conn, run, ref.step_id)
    # A late success can leave a step to a person after the run has been rerun.
    is_retained = ref.step_id in (*run.owed_undos, *run.unknown_pivots)
    successor_id = None if is_retained else run.successor_id
    with raising_refused():
        require_settleable(run.id, ref.step_id, successor_id, has_ended=run.status in RUNS.terminal)
        loose = (await load_state(conn, run.id)).loose_ends
        check_settlement(ref.step_id, loose, has_outcome=outcome is not None)
    author = audit.name
    finding = None
    if outcome:
        finding = "it took effect" if outcome.took_effect else "it had no effect"
        author = f"{audit.name}, who found that {finding}"
        await _record_outcome(conn, ref, outcome)
        await add_supplier(conn, run.id, audit.name)
    settlement = f"{author}: {audit.clean_reason}"
    await query.execute(
        conn, update(run_steps).where(is_step(run.id, ref.step_id)).values(settlement=settlement)
    )
    left = (await load_state(conn, run.id)).loose_ends
    await query.execute(conn, update(job_histories).filter_by(id=run.id).values(asdict(left)))
    entry = AuditEntry(
        AuditAction.STEP_SETTLE, ref.workspace_id, ref.subject, None, run.id, ref.step_id, value=finding
    )
    await record_audit(conn, audit, entry)
    return left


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
    await end_jobs(conn, [JobEnding(copy_id, result=encode_value(ref, outcome.result))])
    await conn.execute(_RESUME, ref.run_id, ref.step_id, job.run_id)
