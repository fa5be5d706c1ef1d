"""The approval steps of runs: those that wait, and decisions on them."""

from dataclasses import dataclass
from datetime import datetime
from uuid import UUID

from sqlalchemy import and_, case, select

from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, StepIdentity, record_audit
from runlane.core.errors import Conflict, Forbidden
from runlane.db import commands, query
from runlane.db.connection import Connection, encode_json
from runlane.db.tables import job_histories, jobs, run_steps
from runlane.registry.definitions.control_options import ApprovalOptions
from runlane.registry.jobs import admission
from runlane.registry.jobs.workflow_jobs import REFUSED, JobEnding, advance_control_job, end_jobs
from runlane.registry.lifecycle.states import StepStatus
from runlane.registry.lifecycle.step_graph import WorkflowTool
from runlane.registry.runs.lookups import is_step, lock_run, lock_step
from runlane.registry.runs.start import check_approval_limit


@dataclass(frozen=True, slots=True)
class WaitingApproval:
    run_id: UUID
    run_name: str
    step_id: str
    question: str | None
    started_by: str | None
    input: dict[str, object]
    expires_at: datetime | None
    """None until the run's workflow has started the clock."""


async def list_waiting(
    conn: Connection, workspace_id: UUID, limit: int, run_id: UUID | None = None
) -> list[WaitingApproval]:
    """List the undecided approvals of a workspace or of one run, oldest first."""
    # Uses the indexes job_histories_open_by_workspace and jobs_live.
    run, step, job = job_histories.c, run_steps.c, jobs.c
    statement = (
        select(
            step.run_id,
            run.name.label("run_name"),
            step.step_id,
            step.config["message"].astext.label("question"),
            run.created_by.label("started_by"),
            run.input,
            case((job.picked_at.is_not(None), job.due_at)).label("expires_at"),
        )
        .join_from(job_histories, run_steps, step.run_id == run.id)
        .join(jobs, and_(job.run_id == step.run_id, job.step_id == step.step_id, job.completed_at.is_(None)))
        .where(
            run.workspace_id == workspace_id, run.closed_at.is_(None), *([run.id == run_id] if run_id else [])
        )
        .where(step.tool_id == WorkflowTool.APPROVAL, step.status == StepStatus.RUNNING)
    )
    return await query.fetch_all(conn, statement.order_by(step.opened_at).limit(limit), WaitingApproval)


async def decide(conn: Connection, ref: StepIdentity, audit: AuditContext, *, is_approved: bool) -> None:
    """Approve or refuse a step, and record that in the audit log. The first decision stands.

    The job's result is `{"approved": bool, "by": name, "reason": text or null}`. A refusal fails the step.

    Raises:
        NotFound: `run.not_found`, `step.not_found`.
        Conflict: `step.not_approval`; `step.waiting` if it has not started; `step.closed` if it was decided,
            has timed out or was cancelled; `run.too_many_open` if a scan follows that would exceed the limit.
        Forbidden: `step.own_run` if the step has `prevent_self_approval`.
    """
    await admission.lock_admission(conn, ref.run_id)
    step = await lock_step(conn, await lock_run(conn, ref.workspace_id, ref.run_id), ref.step_id)
    if step.tool_id != WorkflowTool.APPROVAL:
        detail = f"Step '{ref.step_id}' is not an approval. See `runlane run show {ref.run_id}`."
        raise Conflict(detail, code="step.not_approval")
    step.require_open()
    if step.status is StepStatus.WAITING:
        detail = f"Step '{ref.step_id}' cannot be decided yet. Wait for the steps that it needs."
        raise Conflict(detail, code="step.waiting")
    if is_approved:
        await _check_approver(conn, ref, audit.name)
    await admission.admit_chunk(conn, ref.run_id, ref.step_id)  # The workflow may be about to.
    if not (job := await advance_control_job(conn, ref.run_id, ref.step_id)):
        detail = f"Step '{ref.step_id}' was already decided or has timed out. See `runlane run show`."
        raise Conflict(detail, code="step.closed")
    if is_approved:
        await check_approval_limit(conn, ref.workspace_id, ref.run_id)
    result = encode_json({"approved": is_approved, "by": audit.name, "reason": audit.clean_reason})
    error = f"{audit.name} refused" + (f": {audit.clean_reason}" if audit.reason else ".")
    await end_jobs(conn, [JobEnding(job[0], None if is_approved else REFUSED, error, result)])
    await commands.nudge_runs(conn, [ref.run_id])
    action = AuditAction.STEP_APPROVE if is_approved else AuditAction.STEP_REFUSE
    entry = AuditEntry(action, ref.workspace_id, ref.subject, str(job[0]), ref.run_id, ref.step_id, job[0])
    await record_audit(conn, audit, entry)


async def _check_approver(conn: Connection, ref: StepIdentity, name: str | None) -> None:
    config = await query.fetch_value(conn, select(run_steps.c.config).where(is_step(ref.run_id, ref.step_id)))
    run_id = ref.run_id if ApprovalOptions.model_validate(config).prevent_self_approval else None
    while run_id:  # A rerun has the input that the original's starter chose.
        run = select(*job_histories.c["created_by", "rerun_of"]).filter_by(
            workspace_id=ref.workspace_id, id=run_id
        )
        ((starter, run_id),) = await query.fetch_records(conn, run)
        if starter == name:
            detail = (
                f"'{name}' started this run or one that it repeats, and step '{ref.step_id}' has "
                "`prevent_self_approval`. Ask someone else to approve it."
            )
            raise Forbidden(detail, code="step.own_run")
