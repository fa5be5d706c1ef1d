"""The changes that a run's workflow makes, for one run at a time."""

from uuid import UUID

from runlane.db.connection import Connection
from runlane.registry.lifecycle.states import RunVerb, StepStatus
from runlane.registry.runs import service
from runlane.registry.runs.advance import AdvanceRequest, AdvanceResult, advance_runs
from runlane.registry.runs.lookups import load_steps


async def adopt_run(conn: Connection, run_id: UUID, owner: service.RunOwner) -> list[UUID]:
    return (await service.adopt_runs(conn, {run_id: owner}))[run_id]


async def advance_run(conn: Connection, request: AdvanceRequest) -> AdvanceResult:
    return (await advance_runs(conn, [request]))[0]


async def close_step(conn: Connection, run_id: UUID, step_id: str) -> StepStatus:
    """End a step if its jobs have ended, without starting the next one, and return its status."""
    workspace_id = await conn.fetchval("SELECT workspace_id FROM job_histories WHERE id = $1", run_id)
    (step,) = (each for each in await load_steps(conn, run_id) if each.step_id == step_id)
    await service.close_steps(conn, [service.LockedRunStep(workspace_id, run_id, step)])
    status = "SELECT status FROM run_steps WHERE run_id = $1 AND step_id = $2"
    return StepStatus(await conn.fetchval(status, run_id, step_id))


async def close_run(conn: Connection, run_id: UUID, verb: RunVerb) -> None:
    await service.close_runs(conn, [service.RunEnding(run_id, verb)])
