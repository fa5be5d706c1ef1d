"""Settling an owed undo, by which a person states that nothing is left to take back."""

from sqlalchemy import update

from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, StepIdentity, record_audit
from runlane.core.errors import Conflict
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import job_histories, run_steps
from runlane.registry.lifecycle.states import RUNS
from runlane.registry.runs.lookups import is_step, load_steps, lock_run, lock_step
from runlane_sdk.step_graph import owed_undos


async def settle_undo(conn: Connection, ref: StepIdentity, audit: AuditContext) -> list[str]:
    """Record that an undo of an ended run is no longer owed, and return those that still are.

    Its step then counts as undone, so a rerun repeats it with new idempotency keys.

    Raises:
        NotFound: `run.not_found`, `step.not_found`.
        Conflict: `run.open`; `run.has_successor` if a rerun has taken the undo over; `step.not_owed`.
    """
    run = await lock_run(conn, ref.workspace_id, ref.run_id)
    await lock_step(conn, run, ref.step_id)
    if run.status not in RUNS.terminal:
        raise Conflict(f"Run '{run.id}' has not ended. Settle its undos when it has.", code="run.open")
    if run.successor_id:
        detail = f"Run '{run.id}' has been rerun. Settle the undo in its successor '{run.successor_id}'."
        raise Conflict(detail, code="run.has_successor")
    owed = owed_undos(await load_steps(conn, run.id))
    if ref.step_id not in owed:
        detail = f"Step '{ref.step_id}' is not an owed undo. The run owes: {', '.join(owed) or 'nothing'}."
        raise Conflict(detail, code="step.not_owed")
    owed.remove(ref.step_id)
    step = update(run_steps).where(is_step(run.id, ref.step_id))
    await query.execute(conn, step.values(settlement=f"{audit.name}: {audit.clean_reason}"))
    await query.execute(conn, update(job_histories).filter_by(id=run.id).values(owed_undos=owed))
    entry = AuditEntry(
        AuditAction.STEP_SETTLE, ref.workspace_id, ref.subject, run_id=run.id, step_id=ref.step_id
    )
    await record_audit(conn, audit, entry)
    return owed
