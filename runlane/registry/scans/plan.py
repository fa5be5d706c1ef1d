# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Dry runs, which report the jobs that a request would create and the workers that would run them.

A dry run starts a real run and then rolls it back, so the same validation and scan exclusions apply.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final
from uuid import UUID

from sqlalchemy import select

from runlane.core.read_models import described, read_model
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import run_steps, tools, workspaces
from runlane.registry.fleet.routing import ZONE_SQL, Routes
from runlane.registry.jobs import admission
from runlane.registry.lifecycle.pending_reason import describe_disabled_tool, describe_no_worker
from runlane.registry.lifecycle.states import JobStatus
from runlane.registry.runs.lookups import STEP_NEEDS
from runlane.registry.runs.start import RunRequest, resolve_request, start_run
from runlane_sdk._engine.step_graph import WORKFLOW_TOOLSET

MAX_ADMITTED: Final = 5_000
"""Maximum number of jobs that a dry run counts per step. Beyond it, the count is a lower bound."""

MAX_CHUNKS: Final = 10
"""Maximum job creation chunks per step. The first chunks of a large selection create only assets."""


@read_model
class RoutePlan:
    """The number of jobs that a step would send to one Temporal task queue, as predicted by a dry run."""

    task_queue: str
    network: str | None = described("The internal network of the targets.")
    jobs: int
    slots: int = described("Total slots of the online workers that poll the queue.")


@read_model
class StepPlan:
    """A dry run's forecast of one step's jobs, based on the current inventory."""

    step_id: str
    name: str
    tool_id: str
    toolset: str
    needs: Sequence[str]
    config: Mapping[str, object] = described("The definition's options, with the run's applied.")
    jobs: int
    is_exact: bool = described("False if upstream steps may discover more, or if counting stopped early.")
    skipped: dict[str, int] = described(
        "Jobs that would be skipped immediately, by reason.", default_factory=dict
    )
    routes: Sequence[RoutePlan] = ()
    missing: Sequence[str] = described("Descriptions of missing workers and disabled tools.", default=())


@read_model
class RunPlan:
    """The jobs that a run would create, as predicted by a dry run that starts nothing."""

    name: str
    jobs: int
    steps: Sequence[StepPlan]
    missing: Sequence[str]


@dataclass(frozen=True, slots=True)
class _StepRow:
    step_id: str
    name: str
    tool_id: str
    config: dict[str, object]
    toolset: str
    enabled: bool
    is_admitted: bool
    allow_shared: bool
    needs: list[str]


@dataclass(frozen=True, slots=True)
class _JobGroup:
    step_id: str
    zone_id: UUID
    network: str | None
    status: str
    reason: str | None
    jobs: int


_STEPS: Final = (
    select(run_steps, tools.c.toolset, tools.c.enabled, workspaces.c.allow_shared)
    .add_columns(run_steps.c.admitted_at.is_not(None).label("is_admitted"), STEP_NEEDS.label("needs"))
    .join_from(run_steps, tools, tools.c.id == run_steps.c.tool_id)
    .join(workspaces, workspaces.c.id == run_steps.c.workspace_id)
    .order_by(run_steps.c.position)
)

_JOBS: Final = f"""
SELECT j.step_id, j.zone_id, n.name AS network, j.status, j.reason, count(*) AS jobs
FROM (SELECT step_id, {ZONE_SQL} AS zone_id, status, reason FROM jobs
      WHERE workspace_id = $1 AND run_id = $2) AS j
LEFT JOIN internal_networks n ON n.id = j.zone_id
GROUP BY 1, 2, 3, 4, 5
ORDER BY 1, 3
"""


@dataclass(frozen=True, slots=True)
class RunDraft:
    """The raw data of a dry run: the steps and job counts that the run would have.

    `build_plan` turns this data into the result that users see.
    """

    name: str
    allow_shared: bool
    steps: Sequence[_StepRow]
    jobs: Sequence[_JobGroup]
    optional_steps: frozenset[str]

    @property
    def toolsets(self) -> list[str]:
        return sorted({step.toolset for step in self.steps} - {WORKFLOW_TOOLSET})


async def draft_run(conn: Connection, request: RunRequest) -> RunDraft:
    """Return the steps and job counts that a request would produce, without creating a run.

    This calls `start_run` inside a savepoint and then rolls the savepoint back. It therefore raises the same
    errors as `start_run`.
    """
    start = await resolve_request(conn, request)
    savepoint = conn.transaction()
    await savepoint.start()
    try:
        run_id = (await start_run(conn, start)).run_id
        for step in start.definition.steps:
            await _admit(conn, run_id, step.step_id)
        in_run = (run_steps.c.workspace_id == request.workspace_id, run_steps.c.run_id == run_id)
        steps = await query.fetch_all(conn, _STEPS.where(*in_run), _StepRow)
        jobs = await query.fetch_all(conn, _JOBS, _JobGroup, request.workspace_id, run_id)
    finally:
        await savepoint.rollback()
    optional = frozenset(step.step_id for step in start.definition.steps if step.is_optional)
    return RunDraft(start.name, steps[0].allow_shared, steps, jobs, optional)


async def _admit(conn: Connection, run_id: UUID, step_id: str) -> None:
    await admission.open_step(conn, run_id, step_id)
    admitted = 0
    for _ in range(MAX_CHUNKS):
        chunk = await admission.admit_chunk(conn, run_id, step_id)
        admitted += chunk.jobs
        if chunk.is_done or admitted >= MAX_ADMITTED:
            return


def build_plan(draft: RunDraft, routes: Sequence[Routes]) -> RunPlan:
    """Build the result of a dry run: how many jobs each step would send to each task queue.

    `draft` holds the job counts. `routes` holds the available task queues, and needs one entry for each
    toolset that the steps use.
    """
    by_toolset = {entry.toolset: entry for entry in routes}
    steps = [_step_plan(step, draft.jobs, by_toolset.get(step.toolset)) for step in draft.steps]
    missing = sorted(
        {text for step in steps if step.step_id not in draft.optional_steps for text in step.missing}
    )
    return RunPlan(draft.name, sum(step.jobs for step in steps), steps, missing)


def _step_plan(step: _StepRow, jobs: Sequence[_JobGroup], routes: Routes | None) -> StepPlan:
    groups = [row for row in jobs if row.step_id == step.step_id]
    live = [row for row in groups if row.status == JobStatus.PENDING]
    planned = _route_plans(live, routes) if routes else []
    missing = [
        routes.describe_unserved(row.zone_id, row.network)
        for row in live
        if routes and not routes.get_route(row.zone_id)[1]
    ]
    if routes and not planned and not routes.is_served:
        missing = [describe_no_worker(routes.toolset)]
    if not step.enabled:
        missing = [describe_disabled_tool(step.tool_id), *missing]
    skipped = {row.reason or row.status: row.jobs for row in groups if row.status != JobStatus.PENDING}
    return StepPlan(
        step_id=step.step_id,
        name=step.name,
        tool_id=step.tool_id,
        toolset=step.toolset,
        needs=step.needs,
        config=step.config,
        jobs=sum(row.jobs for row in live),
        is_exact=step.is_admitted and not step.needs,
        skipped=skipped,
        routes=planned,
        missing=missing,
    )


def _route_plans(rows: Sequence[_JobGroup], routes: Routes) -> list[RoutePlan]:
    """Add up a dry run's job counts by the task queue that the jobs would be sent to."""
    plans: dict[str, RoutePlan] = {}
    for row in rows:
        queue, slots = routes.get_route(row.zone_id)
        jobs = row.jobs + (plans[queue].jobs if queue in plans else 0)
        plans[queue] = RoutePlan(queue, row.network, jobs, slots)
    return list(plans.values())
