"""Console pages for one step of a run: its result, its logs and its approval."""

from collections.abc import Awaitable, Callable
from typing import Final
from uuid import UUID

from api.console.components import STATUS, Block, Column, Facts, Lines, Link, Mono, Notice, Table, Text, View
from api.console.formatting import clip, elapsed, humanize, plural, with_query
from api.console.forms import Done, Form, validate
from api.console.pages.jobs import describe_subject, format_result, load_logs
from api.console.routing import Context, action, page
from api.console.step_graph import describe_modifiers, get_step_status, link_step
from api.dependencies import Access
from api.jobs.routes import get_job, list_jobs
from api.jobs.schemas import JobQuery
from api.runs import routes as rest
from api.runs.schemas import RunDetail, SettleUndo, StepCancelled
from api.schemas import ReasonRequest
from runlane.db.connection import encode_json
from runlane.db.crud import require_found
from runlane.registry.lifecycle.states import TASK_SKIPPED, JobStatus, StepStatus
from runlane.registry.runs import approvals
from runlane.registry.runs.outcome import REASON_DESCRIPTIONS, summarize_error
from runlane.registry.runs.queries import Job, JobDetail, Step
from runlane.workspaces.api_keys import Permission
from runlane_sdk.step_graph import WORKFLOW_TOOLS, WorkflowTool

MAX_APPROVALS: Final = 20
MAX_JOBS: Final = 10
MAX_LOGS: Final = 3
_MAX_RESULT_CHARS: Final = 200


async def load_approvals(context: Context, run_id: UUID) -> Table:
    """Return the waiting approvals of a run, with their buttons."""
    access = context.access
    found = await approvals.list_waiting(access.conn, access.workspace_id, MAX_APPROVALS, run_id)
    columns = [
        Column("Step", lambda row: link_step(row.run_id, row.step_id), "s"),
        Column("Question", "question"),
        Column("Started by", "started_by", "s"),
        Column("Input", lambda row: _summarize_result(row.input or None)),
        Column("Times out", "expires_at", "m"),
    ]
    notes = [f"These are the oldest {MAX_APPROVALS}."] if len(found) == MAX_APPROVALS else []
    if not (may_approve := context.can(Permission.RUNS_APPROVE)):
        notes.append(f"Deciding needs the permission '{Permission.RUNS_APPROVE}'.")

    def list_actions(row: approvals.WaitingApproval) -> list[str]:
        return [f"{link_step(row.run_id, row.step_id).path}/{verb}" for verb in ("refuse", "approve")]

    return Table(
        found,
        columns,
        title="Waiting for approval",
        note=" ".join(notes),
        actions=list_actions if may_approve else None,
        has_export=False,
        wrap=True,
    )


def list_owed_undos(run: RunDetail) -> Table:
    """Return the undos that a run owes, with their buttons."""
    columns = [
        Column("Undo", lambda step: link_step(run.id, step.step_id), "m"),
        Column("May have had an effect", lambda step: link_step(run.id, step.needs[0])),
    ]
    return Table(
        [step for step in run.steps if step.step_id in run.owed_undos],
        columns,
        title="Owed undos",
        note="Run each undo, or settle it if the effect never happened or you took it back by hand.",
        key="step_id",
        actions=lambda step: [
            f"{link_step(run.id, step.step_id).path}/{verb}" for verb in ("settle", "undo")
        ],
        has_export=False,
    )


def list_results(run: RunDetail) -> Table:
    """Return a row for each task, wait and approval that has jobs or a copied result."""
    steps = [
        s for s in run.steps if s.tool_id in WORKFLOW_TOOLS and (any(s.jobs.values()) or s.result is not None)
    ]
    columns = [
        Column("Status", get_step_status, "s"),
        Column("Step", lambda step: link_step(run.id, step.step_id), "m"),
        Column("Result", _summarize_step),
        Column("Duration", lambda step: elapsed(step.opened_at, step.closed_at), "xs"),
        Column(
            "Log", lambda step: step.task and Link("Show log", link_step(run.id, step.step_id).path), "xs"
        ),
    ]
    return Table(steps, columns, title="Results", key="step_id", wrap=True)


def _summarize_step(step: Step) -> object:
    if step.settlement:
        return f"Settled by {step.settlement}"
    if step.for_each or (step.result is None and sum(step.jobs.values()) > 1):
        return [f"{count:,} {humanize(status).lower()}" for status, count in step.jobs.items() if count]
    if step.tool_id == WorkflowTool.APPROVAL and isinstance(decision := step.result, dict):
        text = f"{'Approved' if decision['approved'] else 'Refused'} by {decision['by']}"
        return f"{text}: {decision['reason']}" if decision["reason"] else text
    return _summarize_result(step.result)


def _summarize_result(result: object) -> Mono | None:
    return None if result is None else Mono(clip(" ".join(format_result(result).split()), _MAX_RESULT_CHARS))


def _summarize_job(job: JobDetail) -> object:
    if (job.status == JobStatus.FAILED or job.reason == TASK_SKIPPED) and job.errors:
        return summarize_error(job.errors[-1].message)
    return _summarize_result(job.result) or REASON_DESCRIPTIONS.get(job.reason or "", job.reason)


async def _get_step(context: Context, run_id: UUID, step_id: str) -> tuple[RunDetail, Step]:
    run = await rest.get_run(context.access, context.resources, run_id)
    step = next((step for step in run.steps if step.step_id == step_id), None)
    return run, require_found(step, "step", step_id)


@page("/runs/{run_id:uuid}/steps/{step_id}", Permission.RUNS_READ)
async def show_step(context: Context, run_id: UUID, step_id: str) -> View:
    run, step = await _get_step(context, run_id, step_id)
    facts = {
        "Run": Link(run.name, f"/runs/{run_id}"),
        "Runs": Lines(Mono(step.run), describe_modifiers(step)),
        "Needs": [link_step(run_id, each) for each in step.needs],
        "Copied from": step.copied_from and link_step(step.copied_from, step_id),
        "Settled by": step.settlement,
        "Started": step.opened_at,
        "Duration": elapsed(step.opened_at, step.closed_at),
    }
    is_approval = step.tool_id == WorkflowTool.APPROVAL
    blocks: list[Block | None] = [
        await load_approvals(context, run_id) if is_approval else None,
        await _describe_approval(context, run, step_id) if is_approval else None,
        Facts(facts),
        Text("Result", format_result(step.result)),
    ]
    if context.can(Permission.JOBS_READ):
        blocks += await _load_jobs(context, run_id, step)
    else:
        blocks.append(Notice(f"The step's jobs and logs need the permission '{Permission.JOBS_READ}'."))
    may_cancel = step.tool_id not in WORKFLOW_TOOLS or context.access.may_enqueue
    cancel = f"{link_step(run_id, step_id).path}/cancel" if may_cancel and not step.closed_at else None
    return View(f"Step {step.name}", blocks, badges=[get_step_status(step)], actions=[cancel])


async def _load_jobs(context: Context, run_id: UUID, step: Step) -> list[Block]:
    """Return the first jobs of a step, failures first, and the logs of the first of those."""
    found: dict[UUID, Job] = {}
    filters = {"run": run_id, "step": step.step_id}
    for statuses in ([JobStatus.FAILED], []):
        query = validate(JobQuery, {**filters, "status": statuses, "limit": MAX_JOBS})
        found |= {job.id: job for job in (await list_jobs(context.access, query)).items}
    jobs = [await get_job(context.access, job_id) for job_id in list(found)[:MAX_JOBS]]
    columns = [
        STATUS,
        Column("Job", lambda job: Link(describe_subject(job), f"/jobs/{job.id}"), "m"),
        Column("Result", _summarize_job),
        Column("Duration", lambda job: elapsed(job.picked_at, job.completed_at), "xs"),
    ]
    total, failed = sum(step.jobs.values()), step.jobs.get(JobStatus.FAILED, 0)
    table = Table(
        jobs,
        columns,
        title="Jobs",
        note=f"{failed:,} of {total:,} failed. Failures come first, and each job's page has its log."
        if jobs[1:]
        else "",
        empty="It was skipped." if step.status is StepStatus.SKIPPED else "It has no jobs.",
        more=Link(f"All {plural(total, 'job')}", with_query("/jobs", **filters)) if jobs[1:] else None,
        wrap=True,
    )
    blocks: list[Block] = [table]
    for job in jobs[:MAX_LOGS]:
        blocks += await load_logs(context, job, f"{describe_subject(job)}: " if jobs[1:] else "")
    return blocks


async def _confirm(
    context: Context,
    run_id: UUID,
    step_id: str,
    route: Callable[[Access, UUID, str, ReasonRequest], Awaitable[object]],
    texts: tuple[str, str, str],
) -> Form:
    """Build the form of an action on a step. `texts` are its verb, consequence and success message."""
    run, step = await _get_step(context, run_id, step_id)
    verb, consequence, message = texts

    async def submit(body: ReasonRequest) -> Done:
        result = await route(context.access, run_id, step_id, body)
        if isinstance(result, StepCancelled) and result.continues:
            return Done(f"{message} {result.continues}", f"/runs/{run_id}")
        return Done(message, f"/runs/{run_id}")

    text = f"{verb} the step {step_id} of “{run.name}”? {consequence}"
    is_approval = step.tool_id == WorkflowTool.APPROVAL
    return Form(
        text, submit, preview=await _describe_approval(context, run, step_id) if is_approval else None
    )


async def _describe_approval(context: Context, run: RunDetail, step_id: str) -> Facts:
    approval = await rest.get_approval(context.access, run.id, step_id)
    facts: dict[str, object] = {
        "Question": approval.question,
        "Started by": run.created_by or run.trigger,
        "Supplied by": describe_suppliers(run),
        "Input": Mono(format_result(approval.input)) if approval.input else None,
    }
    for name, options in approval.overrides.items():
        facts |= {f"Override {name}.{option}": Mono(encode_json(value)) for option, value in options.items()}
    for each in approval.results:
        facts[f"Result of {each.label}"] = Mono(format_result(each.result) or "None")
    for step in approval.next_steps:
        facts[f"Then {step.step_id}"] = Mono(
            f"{step.run} {encode_json(step.config)}" if step.config else step.run
        )
    return Facts(facts, "What this approval covers")


def describe_suppliers(run: RunDetail) -> str | None:
    """Name those who supplied a run's input, unless that is only its starter."""
    return None if run.supplied_by == [run.created_by] else ", ".join(run.supplied_by)


@action("/runs/{run_id:uuid}/steps/{step_id}/approve", Permission.RUNS_APPROVE, "Approve", "primary")
async def approve_step(context: Context, run_id: UUID, step_id: str) -> Form:
    texts = "Approve", "The run then continues.", "Step approved."
    return await _confirm(context, run_id, step_id, rest.approve_step, texts)


@action("/runs/{run_id:uuid}/steps/{step_id}/refuse", Permission.RUNS_APPROVE, "Refuse", "danger")
async def refuse_step(context: Context, run_id: UUID, step_id: str) -> Form:
    texts = (
        "Refuse",
        "The run then fails, and of the later steps only those for clean-up run.",
        "Step refused.",
    )
    return await _confirm(context, run_id, step_id, rest.refuse_step, texts)


@action("/runs/{run_id:uuid}/steps/{step_id}/cancel", Permission.RUNS_WRITE, "Cancel step", "danger")
async def cancel_step(context: Context, run_id: UUID, step_id: str) -> Form:
    texts = "Cancel", "The steps that need it are skipped. This cannot be undone.", "Step cancelled."
    return await _confirm(context, run_id, step_id, rest.cancel_step, texts)


@action("/runs/{run_id:uuid}/steps/{step_id}/settle", Permission.WORK_ITEMS_WRITE, "Settle")
async def settle_undo(context: Context, run_id: UUID, step_id: str) -> Form:
    await _get_step(context, run_id, step_id)

    async def submit(body: SettleUndo) -> Done:
        await rest.settle_undo(context.access, run_id, step_id, body)
        return Done("Undo settled.", f"/runs/{run_id}")

    text = f"Settle the undo {step_id} without running it? Its step then counts as undone."
    return Form(text, submit, model=SettleUndo)
