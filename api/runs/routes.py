"""Routes for runs and their steps."""

from typing import Annotated
from uuid import UUID

from fastapi import APIRouter, BackgroundTasks, Path, Query, Response
from fastapi.responses import JSONResponse

from api.dependencies import Access, AppResources, IdempotencyKey, ReadRuns, WriteRuns, keyed
from api.pauses.schemas import Pause
from api.problems import problems
from api.resources import Resources
from api.runs.reruns import Reruns
from api.runs.schemas import (
    NewPriority,
    NewRun,
    PriorityChanged,
    Rerun,
    RerunRun,
    Run,
    RunCancelled,
    RunDetail,
    RunPlan,
    RunProgress,
    RunQuery,
    RunRef,
    StartQuery,
    StepCancelled,
)
from api.schemas import PageOf, ReasonRequest, reason_of
from runlane.bus.audit import StepRef
from runlane.core.errors import Conflict, NotFound
from runlane.registry.fleet.routing import load_routes
from runlane.registry.lifecycle.states import RunStatus
from runlane.registry.policies import pauses
from runlane.registry.policies.pauses import NewPause
from runlane.registry.runs import cancel, priority, rerun, start
from runlane.registry.runs import queries as run_queries
from runlane.registry.runs.plan import build_plan, draft_run
from runlane.registry.runs.queries import get_progress
from runlane.registry.runs.start import ROUTE, RunRequest, accept_run
from workflows.starters import RunToStart


async def plan_run(access: Access, resources: Resources, request: RunRequest) -> RunPlan:
    """Says what a request would start; nothing of it stays.

    Raises:
        Refused: for the same reasons as a start.
    """
    draft = await draft_run(access.conn, request)
    # shared workers belong to no workspace, so only the system role sees how many there are
    async with resources.system_pool.acquire() as conn:
        routes = [
            await load_routes(conn, access.workspace_id, toolset, allow_shared=draft.allow_shared)
            for toolset in draft.toolsets
        ]
    return RunPlan.model_validate(build_plan(draft, routes), from_attributes=True)


router = APIRouter(tags=["runs"])

RunId = Annotated[UUID, Path(description="id of a run")]


@router.get("/runs")
async def list_runs(access: ReadRuns, query: Annotated[RunQuery, Query()]) -> PageOf[Run]:
    """Lists runs; sorts by `created_at`, `name`, `status` or `started_by`."""
    page = await run_queries.list_runs(access.conn, access.workspace_id, query.filters, query.page)
    return PageOf[Run].model_validate(page, from_attributes=True)


@router.post(
    "/runs",
    status_code=202,
    response_model=RunRef,
    responses={200: {"model": RunPlan, "description": "the plan"}, **problems(NotFound, Conflict)},
)
async def start_run(
    access: WriteRuns,
    body: NewRun,
    query: Annotated[StartQuery, Query()],
    response: Response,
    background: BackgroundTasks,
    resources: AppResources,
    key: IdempotencyKey = None,
) -> RunRef | Response:
    """Accepts a run: its rows are written when this answers. `Location` is where to watch it."""
    if query.plan:
        plan = await plan_run(access, resources, _request(access, body))
        return JSONResponse(plan.model_dump(mode="json"))
    accepted = await accept_run(access.conn, _request(access, body), keyed(access, ROUTE, key, body))
    ref = RunRef.model_validate(accepted.stored.response)
    if (run := accepted.started) is None:
        response.headers["Idempotency-Replayed"] = "true"
    else:
        to_start = RunToStart(ref.run_id, run.workspace_id, run.name, run.kind)
        background.add_task(resources.starter.start_soon, to_start)  # runs after the commit
    response.headers["Location"] = f"/v1/runs/{ref.run_id}"
    return ref


@router.get("/runs/{run_id}", responses=problems(NotFound))
async def get_run(access: ReadRuns, resources: AppResources, run_id: RunId) -> RunDetail:
    """Shows one run with its steps and its jobs counted by status."""
    found = await run_queries.get_run(access.conn, access.workspace_id, run_id, resources.tallies)
    return RunDetail.model_validate(found)


@router.post("/runs/{run_id}/cancel", responses=problems(NotFound, Conflict))
async def cancel_run(access: WriteRuns, run_id: RunId, body: ReasonRequest | None = None) -> RunCancelled:
    """Cancels a run, final at once, and its jobs that have not ended; results in flight are discarded.

    Of more than a thousand jobs the rest follows in portions, as an operation; nothing of them is begun.
    """
    audit = access.act(reason_of(body))
    result = await cancel.cancel_run(access.conn, access.workspace_id, run_id, audit)
    return RunCancelled(run_id=run_id, status=RunStatus.CANCELLED, jobs=result.jobs)


@router.post(
    "/runs/{run_id}/resume",
    status_code=202,
    responses=problems(NotFound, Conflict),
)
async def resume_run(access: WriteRuns, run_id: RunId, body: ReasonRequest | None = None) -> RunRef:
    """Lets an open run go on: lifts its pause, and starts its workflow if it is gone. Else harmless."""
    audit = access.act(reason_of(body))
    status = await start.resume_run(access.conn, access.workspace_id, run_id, audit)
    return RunRef(run_id=run_id, status=status)


@router.post("/runs/{run_id}/pause", responses=problems(NotFound, Conflict))
async def pause_run(access: WriteRuns, run_id: RunId, body: ReasonRequest | None = None) -> Pause:
    """Stops dispatch of a run until it is resumed; what runs is finished."""
    request = NewPause(access.workspace_id, run_id=run_id)
    result = await pauses.create_pause(access.conn, request, access.act(reason_of(body)))
    return Pause.model_validate(result.row)


@router.post("/runs/{run_id}/priority", responses=problems(NotFound, Conflict))
async def set_run_priority(access: WriteRuns, run_id: RunId, body: NewPriority) -> PriorityChanged:
    """Gives a run a priority, with all its jobs that have not ended or are still to come."""
    audit = access.act(body.reason)
    result = await priority.set_run_priority(access.conn, access.workspace_id, run_id, body.priority, audit)
    return PriorityChanged(run_id=run_id, priority=body.priority, jobs=result.jobs, moved=result.moved)


@router.post(
    "/runs/{run_id}/rerun",
    status_code=202,
    responses=problems(NotFound, Conflict),
)
async def rerun_run(
    access: WriteRuns,
    run_id: RunId,
    responder: Reruns,
    body: RerunRun | None = None,
    key: IdempotencyKey = None,
) -> Rerun:
    """Does a run once more as a new run: whole, or from a step on with all that needs it."""
    options = body or RerunRun()
    conn, audit = access.conn, access.act(options.reason)
    request = keyed(access, f"POST /v1/runs/{run_id}/rerun", key, options)

    return await responder.respond(
        conn,
        request,
        lambda: rerun.rerun_run(conn, access.workspace_id, run_id, audit, from_step=options.from_step),
    )


def _request(access: WriteRuns, body: NewRun) -> RunRequest:
    return RunRequest(
        workspace_id=access.workspace_id,
        definition=body.definition,
        targets=body.targets,
        groups=body.groups,
        tags=body.tags,
        name=body.name,
        priority=body.priority,
        config=body.config,
        created_by=access.principal.name,
    )


StepId = Annotated[str, Path(max_length=64, pattern=r"^[a-z0-9_-]+$", description="id of a step")]


@router.post("/runs/{run_id}/steps/{step_id}/cancel", responses=problems(NotFound, Conflict))
async def cancel_step(
    access: WriteRuns, run_id: RunId, step_id: StepId, body: ReasonRequest | None = None
) -> StepCancelled:
    """Cancels a step and its jobs that have not ended. Steps that need it are skipped, others go on."""
    audit = access.act(reason_of(body))
    result = await cancel.cancel_step(access.conn, StepRef(access.workspace_id, run_id, step_id), audit)
    return StepCancelled(run_id=run_id, step_id=step_id, jobs=result.jobs)


@router.post("/runs/{run_id}/steps/{step_id}/priority", responses=problems(NotFound, Conflict))
async def set_step_priority(
    access: WriteRuns, run_id: RunId, step_id: StepId, body: NewPriority
) -> PriorityChanged:
    """Gives a step a priority, and its jobs that have not ended or are still to come."""
    step = StepRef(access.workspace_id, run_id, step_id)
    result = await priority.set_step_priority(access.conn, step, body.priority, access.act(body.reason))
    return PriorityChanged(run_id=run_id, priority=body.priority, jobs=result.jobs, moved=result.moved)


@router.get("/runs/{run_id}/progress", responses=problems(NotFound))
async def get_run_progress(access: ReadRuns, resources: AppResources, run_id: RunId) -> RunProgress:
    """Counts the jobs of a run by step and status, and estimates when each step and the run ends."""
    found = await get_progress(access.conn, access.workspace_id, run_id, resources.tallies)
    return RunProgress.model_validate(found, from_attributes=True)
