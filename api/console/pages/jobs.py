"""Pages for jobs, with their attempts, their output and the reasons why they are pending."""

import shlex
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final
from uuid import UUID

from fastapi import Response

from api.console.components import (
    STATUS,
    Column,
    Facts,
    Filters,
    Lines,
    Link,
    Log,
    Mono,
    Notice,
    Output,
    Pager,
    Status,
    Table,
    Text,
    View,
    id_link,
    run_tabs,
)
from api.console.filters import (
    add_counts,
    confirm_matches,
    find_matches,
    get_filters,
    has_matches,
    preview_matches,
    select_statuses,
    with_filters,
)
from api.console.formatting import as_text, elapsed, humanize, plural, sentence
from api.console.forms import REASON, Done, Field, Form, parse, report_bulk
from api.console.graph_layout import link_step
from api.console.pages.large_values import list_large_values
from api.console.pages.run_list import link_run
from api.console.rendering import redirect
from api.console.routing import Context, Deferred, action, page
from api.dependencies import JobReader
from api.jobs import routes as rest
from api.jobs.schemas import CancelJobs, JobQuery, RerunJob, ResultQuery
from api.runs.reruns import RerunResponder
from api.schemas import ReasonRequest, ScopeParams
from runlane.core.errors import NotFound
from runlane.core.hosts import format_endpoint
from runlane.core.read_models import get_values
from runlane.db.connection import Connection
from runlane.db.pagination import MAX_LIMIT, Page, PageRequest
from runlane.registry.inspection import queries
from runlane.registry.inspection.attempts import AttemptDetail
from runlane.registry.inspection.explain import JobDiagnosis
from runlane.registry.inspection.queries import Job, JobFilter
from runlane.registry.jobs.elements import name_element
from runlane.registry.lifecycle.states import JOBS, MAX_FAILURES, JobStatus, Priority
from runlane.registry.runs import rerun
from runlane.workspaces.api_keys import Permission
from runlane_sdk._engine.step_graph import WORKFLOW_TOOLS
from runlane_sdk._values.large_values import describe_references

_MAX_RETRIED: Final = 1_000


class ListedJobs(JobQuery):
    """The jobs of scans, or those of one run. A workflow's steps are on the page of their run."""

    @property
    def filters(self) -> JobFilter:
        return replace(super().filters, only_scans=self.run is None)


class MatchingJobs(ListedJobs, ReasonRequest):
    pass


def describe_subject(job: Job) -> str:
    if job.host:
        return format_endpoint(job.host, job.port)
    if element := name_element(job.element_value, job.element):
        return element
    return job.step_id if job.tool_id in WORKFLOW_TOOLS else str(job.id)


def _describe_job(job: Job) -> str:
    if job.tool_id in WORKFLOW_TOOLS:
        return f"step {job.step_id}" + (f" for {describe_subject(job)}" if job.host or job.element else "")
    return f"{job.tool_id} on {describe_subject(job)}"


async def _load_job_columns(context: Context, jobs: Sequence[Job]) -> list[Column]:
    """Return the columns for these jobs. Only a member who may read runs sees their names and keys."""
    runs = {}
    if context.can(Permission.RUNS_READ):
        run_ids = list({job.run_id for job in jobs})
        runs = await queries.get_runs(context.access.conn, context.access.workspace_id, run_ids)
    links = {run_id: link_run(run) for run_id, run in runs.items()}

    def link_job(job: Job) -> Link:
        return Link(describe_subject(job), f"/jobs/{job.id}")

    def identify(job: Job) -> Lines:
        step = None if describe_subject(job) == job.step_id else f"Step {job.step_id}"
        details = (step, job.tool_id, humanize(job.reason or ""), job.successor_id and "Retried")
        return Lines(link_job(job), " · ".join(each for each in details if each))

    run = Column("Run", lambda job: links.get(job.run_id) or id_link("/runs", job.run_id))
    last = [Column("Attempts", "attempt", "xxs"), Column("Created", "created_at", "xs", sort="created_at")]
    if context.is_export:
        step = [Column("Step", "step_id"), Column("Tool", "tool_id")]
        note = Column("Note", lambda job: humanize(job.reason or ""))
        return [STATUS, Column("Subject", link_job), *step, note, *last, run]
    return [STATUS, Column("Subject", identify), run, *last]


def redirect_to_step(job: Job) -> Response:
    """Lead to a job on its run's page. A job of a task, wait or approval has no page of its own."""
    return redirect(f"{link_step(job.run_id, job.step_id).path}?job={job.id}")


@page("/jobs", Permission.JOBS_READ, "Scan jobs")
async def list_jobs(context: Context) -> View:
    query = context.query(ListedJobs)
    found = await rest.list_jobs(context.access, query)
    is_scan = True
    if query.run:
        with suppress(NotFound):
            run = await queries.get_run_summary(context.access.conn, context.access.workspace_id, query.run)
            is_scan = run.is_scan
    scope = ScopeParams.model_fields if is_scan else ()
    filters = Filters(ListedJobs, ["tool", "status", "retried", *scope])
    filters = await add_counts(context, filters, queries.count_jobs_by, "tool", "status")
    bulk = []
    if is_scan and await _can_retry(context, query.filters):
        bulk.append("/jobs/retry-all")
    can_cancel = get_filters(context, JobQuery).keys() <= CancelJobs.model_fields.keys()
    if can_cancel and await has_matches(context, ListedJobs, queries.list_jobs, "pending", "in_progress"):
        bulk.append("/jobs/cancel-all")
    empty = "No scan jobs yet. A workflow's steps are on the page of its run."
    columns = await _load_job_columns(context, found.items)
    return View(
        "Jobs" if query.run else "Scan jobs",
        [filters, Table(found.items, columns, empty=empty), Pager(found.next)],
        actions=with_filters(context, JobQuery, *bulk),
        tabs=run_tabs(query.run, is_scan=is_scan),
    )


@page("/jobs/{job_id:uuid}", Permission.JOBS_READ)
async def show_job(context: Context, job_id: UUID) -> View | Response:
    access, path = context.access, f"/jobs/{job_id}"
    job = await rest.get_job(access, job_id)
    if job.tool_id in WORKFLOW_TOOLS and context.can(Permission.RUNS_READ):
        return redirect_to_step(job)
    diagnosis = await rest.get_job_pending_reasons(access, context.resources, job_id)
    attempts = (await rest.list_job_attempts(access, job_id)).items
    is_open, is_scan = job.status not in JOBS.terminal, job.tool_id not in WORKFLOW_TOOLS
    facts = {
        "Run": id_link("/runs", job.run_id),
        "Step": link_step(job.run_id, job.step_id),
        "Work item": id_link("/work-items", job.work_item_id),
        "Priority": humanize(list(Priority)[job.priority]),
        "Failures": f"{job.failures} of {MAX_FAILURES}" if is_scan and job.failures else job.failures or None,
        "Created": job.created_at,
        "Finished": job.completed_at,
        "Rerun of": id_link("/jobs", job.retry_of),
        "Rerun as": id_link("/jobs", job.successor_id),
        "ID": Mono(job.id),
    }
    attempt_columns = [
        Column("Attempt", "attempt", "xs"),
        Column("Outcome", lambda attempt: Status(attempt.outcome or "running"), "s"),
        Column("Worker", lambda attempt: attempt.worker or "Shared worker", "s"),
        Column("Started", "claimed_at", "m"),
        Column("Duration", lambda attempt: elapsed(attempt.claimed_at, attempt.ended_at), "xs"),
        Column("Result", _describe_result),
    ]
    is_plain = job.status == JobStatus.COMPLETED and not job.reason
    blocks = [
        Notice(Link("This job was retried. Open the retry.", f"/jobs/{job.successor_id}"))
        if job.successor_id
        else None,
        None if is_plain else Notice(sentence(diagnosis.text), Status(job.status).tone),
        Text("Result", format_result(job.result)),
        await list_large_values(context, job.run_id, {"result": job.result}),
        Facts(facts),
        Table(attempts, attempt_columns, title="Attempts", key="attempt", wrap=True),
        _summarize_checks(diagnosis),
        Output(f"{path}/output") if is_open and is_scan else None,
        *(
            Log(f"Error in attempt {error.attempt}", f"{error.message}\n\n{error.partial or ''}".strip())
            for error in job.errors[::-1]
        ),
        Text("Command", attempts and shlex.join(attempts[0].argv or ())),
        Text("Input", job.spec, is_folded=True),
    ]
    result = f"{path}/result" if any(attempt.result_bytes for attempt in attempts) else None
    actions = [result, None if job.successor_id else f"{path}/{'cancel' if is_open else 'rerun'}"]
    return View(_describe_job(job), blocks, badges=[Status(job.status)], actions=actions)


def format_result(result: object) -> str:
    """Return a job's result as text, which is empty only if there is none. 0 and false are results."""
    return "" if result is None else as_text(describe_references(result)) or '""'


def _summarize_checks(diagnosis: JobDiagnosis) -> Table:
    """Build the "Why this job is waiting" table.

    Each condition that blocks the job gets its own row. The conditions that are already met share one row.
    """
    checks = diagnosis.explanation.checks if diagnosis.explanation else []
    rows = [("blocking", sentence(check.text)) for check in checks if check.is_blocking]
    if passed := dict.fromkeys(sentence(check.text) for check in checks if not check.is_blocking):
        rows.append(("passed", " · ".join(passed)))
    columns = [Column("Result", lambda row: Status(row[0]), "s"), Column("Checks", lambda row: row[1])]
    return Table(rows, columns, title="Why this job is waiting", wrap=True)


def _describe_result(attempt: AttemptDetail) -> object:
    counts = get_values(attempt.summary) if attempt.summary else {}
    return attempt.staged_error or [f"{name}: {as_text(value)}" for name, value in counts.items() if value]


@page("/jobs/{job_id:uuid}/result", Permission.JOBS_READ, "Download result")
async def download_result(context: Context, job_id: UUID) -> Deferred:
    reader = JobReader(context.resources, context.access.workspace_id)
    return partial(rest.download_job_result, reader, job_id, context.query(ResultQuery))


@action("/jobs/{job_id:uuid}/cancel", Permission.JOBS_WRITE, "Cancel", "danger")
async def cancel_job(context: Context, job_id: UUID) -> Form:
    job = await rest.get_job(context.access, job_id)
    text = f"Stop {_describe_job(job)} and discard its result? The rest of the run continues."

    async def submit(body: ReasonRequest) -> Done:
        result = await rest.cancel_job(context.access, job_id, body)
        return Done(f"Cancelled. {result.continues or ''}".rstrip())

    return Form(text, submit)


@action("/jobs/{job_id:uuid}/rerun", Permission.RUNS_WRITE, "Run again", "primary")
async def rerun_job(context: Context, job_id: UUID) -> Form:
    job = await rest.get_job(context.access, job_id)

    async def submit(body: RerunJob) -> Done:
        rerun = await rest.rerun_job(context.access, job_id, RerunResponder(Response()), body)
        return Done("Queued." if rerun.changed else "A rerun is in progress.", f"/jobs/{rerun.job_id}")

    fields = [Field("follow", "Also run the dependent steps", ""), REASON]
    return Form(f"Run {_describe_job(job)} again.", submit, model=RerunJob, fields=fields)


async def _list_scan_jobs(
    conn: Connection, workspace_id: UUID, filters: JobFilter, page: PageRequest
) -> Page[Job]:
    return await queries.list_jobs(conn, workspace_id, replace(filters, only_scans=True), page)


async def _can_retry(context: Context, filters: JobFilter) -> bool:
    """Return whether a matching scan job has failed and was not rerun. Among many, one is assumed to."""
    if context.is_export or not select_statuses(context, JobStatus.FAILED):
        return False
    args = context.access.conn, context.access.workspace_id
    failed = await _list_scan_jobs(*args, replace(filters, status=[JobStatus.FAILED]), PageRequest(MAX_LIMIT))
    return bool(failed.next or await rerun.drop_replaced(*args, [job.id for job in failed.items]))


@action("/jobs/retry-all", Permission.RUNS_WRITE, "Retry all failed")
async def retry_matching(context: Context) -> Form:
    access = context.access
    failed = {job.id: job for job in await find_matches(context, ListedJobs, _list_scan_jobs, "failed")}
    ids = await rerun.drop_replaced(access.conn, access.workspace_id, list(failed))

    async def submit(body: MatchingJobs) -> Done:
        batch, left = ids[:_MAX_RETRIED], len(ids[_MAX_RETRIED:])
        results = await rerun.rerun_jobs(
            access.conn, access.workspace_id, batch, access.audit_context(body.reason)
        )
        done = report_bulk("Queued", len(results), len(batch), "job", "repeatable")
        return Done(f"{done.message} Repeat this for the other {left:,}.") if left else done

    form = confirm_matches(context, MatchingJobs, len(ids), "Retry", "failed job", submit)
    reasons = ((failed[each].tool_id, humanize(failed[each].reason or "failed")) for each in ids)
    return replace(form, preview=preview_matches(context, MatchingJobs, "tool", reasons))


@action("/jobs/cancel-all", Permission.JOBS_WRITE, "Cancel all unfinished", "danger")
async def cancel_matching(context: Context) -> Form:
    statuses = select_statuses(context, "pending", "in_progress")
    requests = []
    for status in statuses:
        given = get_filters(context, JobQuery) | {"status": [status]}
        request = parse(CancelJobs, given)
        if request.run:
            requests.append(request)
            continue
        # Naming each tool spares the steps of workflows, which the list does not show.
        args = context.access.conn, context.access.workspace_id, parse(ListedJobs, given).filters
        tools = await queries.count_jobs_by(*args, "tool")
        requests += [request.model_copy(update={"tool": tool_id}) for tool_id in sorted(tools)]

    async def submit(body: MatchingJobs) -> Done:
        operations = [
            await rest.cancel_jobs(
                context.access, each.model_copy(update={"reason": body.reason}), Response()
            )
            for each in requests
        ]
        more = "" if all(each.finished_at for each in operations) else " The rest follow in the background."
        return Done(f"Cancelled {plural(sum(each.changed for each in operations), 'job')}.{more}")

    jobs = await find_matches(context, ListedJobs, queries.list_jobs, *statuses)
    form = confirm_matches(context, MatchingJobs, len(jobs), "Cancel", "unfinished job", submit)
    matches = ((job.tool_id, humanize(job.status)) for job in jobs)
    return replace(form, preview=preview_matches(context, MatchingJobs, "tool", matches))
