"""The changes that a run's workflow makes, for one run at a time."""

from uuid import UUID

from runlane.bridge.bus import outbox
from runlane.db.connection import Connection
from runlane.registry.jobs.task_jobs import StepKey
from runlane.registry.lifecycle.states import RunVerb, StepStatus
from runlane.registry.runs import service
from runlane.registry.runs.advance import AdvanceRequest, AdvanceResult, advance_runs
from runlane.registry.runs.run_states import load_runs
from runlane_sdk._engine.advancement import plan_advance


async def adopt_run(conn: Connection, run_id: UUID, owner: service.RunOwner) -> list[UUID]:
    return (await service.adopt_runs(conn, {run_id: owner}))[run_id]


async def advance_run(conn: Connection, request: AdvanceRequest) -> AdvanceResult:
    return (await advance_runs(conn, [request]))[0]


async def close_step(conn: Connection, run_id: UUID, step_id: str) -> StepStatus:
    """End a step if its jobs have ended, without starting the next one, and return its status."""
    workspace_id = await conn.fetchval("SELECT workspace_id FROM job_histories WHERE id = $1", run_id)
    run = (await load_runs(conn, [run_id], drained=[StepKey(run_id, step_id)]))[run_id].state
    events = outbox.Buffer()
    for step in plan_advance(run).ended:
        if step.step_id == step_id:
            ending = service.StepEnding(workspace_id, run_id, step, run.counts[step_id])
            await service.close_steps(conn, [ending], events)
    await events.flush(conn)
    status = "SELECT status FROM run_steps WHERE run_id = $1 AND step_id = $2"
    return StepStatus(await conn.fetchval(status, run_id, step_id))


async def close_run(conn: Connection, run_id: UUID, verb: RunVerb) -> None:
    await service.close_runs(conn, [service.RunEnding(run_id, verb)])
