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
    Prioritised,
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
from runlane.registry.fleet.routing import routes_of
from runlane.registry.lifecycle.states import RunStatus
from runlane.registry.policies import pauses
from runlane.registry.policies.pauses import NewPause
from runlane.registry.runs import cancel, priority, rerun, start
from runlane.registry.runs import queries as run_queries
from runlane.registry.runs.plan import draft_run, plan_of
from runlane.registry.runs.queries import progress_of
from runlane.registry.runs.start import ROUTE, RunRequest, accept_run
from workflows.starters import RunToStart


async def plan_run(access: Access, opened: Resources, request: RunRequest) -> RunPlan:
    """Says what a request would start; nothing of it stays.

    Raises:
        Refused: for the same reasons as a start.
    """
    draft = await draft_run(access.conn, request)
    # shared workers belong to no workspace, so only the system role sees how many there are
    async with opened.system_pool.acquire() as conn:
        routes = [
            await routes_of(conn, access.workspace_id, toolset, allow_shared=draft.allow_shared)
            for toolset in draft.toolsets
        ]
    return RunPlan.model_validate(plan_of(draft, routes), from_attributes=True)


router = APIRouter(tags=["runs"])

RunId = Annotated[UUID, Path(description="id of a run")]


@router.get("/runs")
async def list_runs(access: ReadRuns, query: Annotated[RunQuery, Query()]) -> PageOf[Run]:
    """Lists runs; sorts by `created_at`, `name`, `status` or `started_by`."""
    page = await run_queries.list_runs(access.conn, access.workspace_id, query.wanted, query.page)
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
    opened: AppResources,
    key: IdempotencyKey = None,
) -> RunRef | Response:
    """Accepts a run: its rows are written when this answers. `Location` is where to watch it."""
    if query.plan:
        plan = await plan_run(access, opened, _request(access, body))
        return JSONResponse(plan.model_dump(mode="json"))
    accepted = await accept_run(access.conn, _request(access, body), keyed(access, ROUTE, key, body))
    ref = RunRef.model_validate(accepted.answer.response)
    if (run := accepted.written) is None:
        response.headers["Idempotency-Replayed"] = "true"
    else:
        to_start = RunToStart(ref.run_id, run.workspace_id, run.name, run.kind)
        background.add_task(opened.starter.start_soon, to_start)  # runs after the commit
    response.headers["Location"] = f"/v1/runs/{ref.run_id}"
    return ref


@router.get("/runs/{run_id}", responses=problems(NotFound))
async def get_run(access: ReadRuns, opened: AppResources, run_id: RunId) -> RunDetail:
    """Shows one run with its steps and its jobs counted by status."""
    found = await run_queries.get_run(access.conn, access.workspace_id, run_id, opened.tallies)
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
    wanted = NewPause(access.workspace_id, run_id=run_id)
    done = await pauses.pause(access.conn, wanted, access.act(reason_of(body)))
    return Pause.model_validate(done.row)


@router.post("/runs/{run_id}/priority", responses=problems(NotFound, Conflict))
async def set_run_priority(access: WriteRuns, run_id: RunId, body: NewPriority) -> Prioritised:
    """Gives a run a priority, with all its jobs that have not ended or are still to come."""
    audit = access.act(body.reason)
    done = await priority.prioritise_run(access.conn, access.workspace_id, run_id, body.priority, audit)
    return Prioritised(run_id=run_id, priority=body.priority, jobs=done.jobs, moved=done.moved)


@router.post(
    "/runs/{run_id}/rerun",
    status_code=202,
    responses=problems(NotFound, Conflict),
)
async def rerun_run(
    access: WriteRuns,
    run_id: RunId,
    rerunner: Reruns,
    body: RerunRun | None = None,
    key: IdempotencyKey = None,
) -> Rerun:
    """Does a run once more as a new run: whole, or from a step on with all that needs it."""
    wanted = body or RerunRun()
    conn, audit = access.conn, access.act(wanted.reason)
    request = keyed(access, f"POST /v1/runs/{run_id}/rerun", key, wanted)

    return await rerunner.answer(
        conn,
        request,
        lambda: rerun.rerun_run(conn, access.workspace_id, run_id, audit, from_step=wanted.from_step),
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
    done = await cancel.cancel_step(access.conn, StepRef(access.workspace_id, run_id, step_id), audit)
    return StepCancelled(run_id=run_id, step_id=step_id, jobs=done.jobs)


@router.post("/runs/{run_id}/steps/{step_id}/priority", responses=problems(NotFound, Conflict))
async def set_step_priority(
    access: WriteRuns, run_id: RunId, step_id: StepId, body: NewPriority
) -> Prioritised:
    """Gives a step a priority, and its jobs that have not ended or are still to come."""
    step = StepRef(access.workspace_id, run_id, step_id)
    done = await priority.prioritise_step(access.conn, step, body.priority, access.act(body.reason))
    return Prioritised(run_id=run_id, priority=body.priority, jobs=done.jobs, moved=done.moved)


@router.get("/runs/{run_id}/progress", responses=problems(NotFound))
async def get_run_progress(access: ReadRuns, opened: AppResources, run_id: RunId) -> RunProgress:
    """Counts the jobs of a run by step and status, and estimates when each step and the run ends."""
    found = await progress_of(access.conn, access.workspace_id, run_id, opened.tallies)
    return RunProgress.model_validate(found, from_attributes=True)
