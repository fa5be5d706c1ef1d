"""Steps of runs: what people do to them."""

from typing import Annotated
from uuid import UUID

from fastapi import APIRouter, Path

from api.action_schemas import NewPriority, Prioritised, StepCancelled, Why, reason_of
from api.deps import WriteRuns
from api.problems import problems
from runlane.db import cancel, priorities
from runlane.db.acts import StepOfRun
from runlane.errors import Conflict, NotFound

router = APIRouter(prefix="/runs/{run_id}/steps/{step_id}", tags=["runs"])

RunId = Annotated[UUID, Path(description="id of a run")]
StepId = Annotated[str, Path(max_length=64, pattern=r"^[a-z0-9_-]+$", description="id of a step")]


@router.post("/cancel", responses=problems(NotFound, Conflict))
async def cancel_step(
    access: WriteRuns, run_id: RunId, step_id: StepId, body: Why | None = None
) -> StepCancelled:
    """Cancels a step and its jobs that have not ended. Steps that need it are skipped, others go on."""
    act = access.act(reason_of(body))
    done = await cancel.cancel_step(access.conn, StepOfRun(access.workspace_id, run_id, step_id), act)
    return StepCancelled(run_id=run_id, step_id=step_id, jobs=done.jobs)


@router.post("/priority", responses=problems(NotFound, Conflict))
async def set_step_priority(
    access: WriteRuns, run_id: RunId, step_id: StepId, body: NewPriority
) -> Prioritised:
    """Gives a step a priority, and its jobs that have not ended or are still to come."""
    step = StepOfRun(access.workspace_id, run_id, step_id)
    done = await priorities.prioritise_step(access.conn, step, body.priority, access.act(body.reason))
    return Prioritised(run_id=run_id, priority=body.priority, jobs=done.jobs, moved=done.moved)
