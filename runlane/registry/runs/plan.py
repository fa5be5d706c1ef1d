# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Dry runs, which report the jobs that a request would create and the workers that would run them.

The run is started by the normal code path and then rolled back, so validation and exclusions are identical.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final
from uuid import UUID

from runlane.db.connection import Connection, Record
from runlane.registry.fleet.routing import ZONE_SQL, Routes
from runlane.registry.jobs import admission
from runlane.registry.lifecycle.pending_reason import describe_disabled_tool, describe_no_worker
from runlane.registry.lifecycle.states import JobStatus
from runlane.registry.runs.start import RunRequest, resolve_request, start_run

MAX_ADMITTED: Final = 5_000
"""Jobs counted per step. A larger step is reported as inexact."""

MAX_CHUNKS: Final = 10
"""Admission chunks per step. The first chunks of a large selection create only assets."""


@dataclass(frozen=True, slots=True)
class RoutePlan:
    """The jobs of a step that share a task queue."""

    task_queue: str
    network: str | None
    jobs: int
    slots: int
    """Total slots of the online workers that poll the queue."""


@dataclass(frozen=True, slots=True)
class StepPlan:
    """The forecast for one step, based on the current inventory."""

    step_id: str
    name: str
    tool_id: str
    toolset: str
    needs: Sequence[str]
    config: Mapping[str, object]
    """The effective options, including those of the config profile."""
    jobs: int
    is_exact: bool
    """False if upstream steps may discover more, or if counting stopped at `MAX_ADMITTED`."""
    skipped: dict[str, int] = field(default_factory=dict)
    """Jobs that would be skipped immediately, by reason."""
    routes: Sequence[RoutePlan] = ()
    missing: Sequence[str] = ()
    """Descriptions of missing workers and disabled tools."""


@dataclass(frozen=True, slots=True)
class RunPlan:
    """The result of a dry run."""

    name: str
    jobs: int
    steps: Sequence[StepPlan]
    missing: Sequence[str]


_STEPS: Final = """
SELECT s.step_id, s.name, s.tool_id, s.config, t.toolset, t.enabled, s.admitted_at IS NOT NULL AS is_admitted,
       w.allow_shared,
       ARRAY(SELECT n.needs FROM run_needs n WHERE n.run_id = s.run_id AND n.step_id = s.step_id
             ORDER BY n.needs) AS needs
FROM run_steps s
JOIN tools t ON t.id = s.tool_id
JOIN workspaces w ON w.id = s.workspace_id
WHERE s.workspace_id = $1 AND s.run_id = $2
ORDER BY s.position
"""

_JOBS: Final = f"""
SELECT j.step_id, j.place, n.name AS network, j.status, j.reason, count(*) AS jobs
FROM (SELECT step_id, {ZONE_SQL} AS place, status, reason FROM jobs
      WHERE workspace_id = $1 AND run_id = $2) AS j
LEFT JOIN internal_networks n ON n.id = j.place
GROUP BY 1, 2, 3, 4, 5
ORDER BY 1, 3
"""


@dataclass(frozen=True, slots=True)
class RunDraft:
    """The steps and grouped jobs of a rolled-back run, as opaque input for `build_plan`."""

    name: str
    allow_shared: bool
    steps: Sequence[Record]
    jobs: Sequence[Record]

    @property
    def toolsets(self) -> list[str]:
        return sorted({step["toolset"] for step in self.steps})


async def draft_run(conn: Connection, request: RunRequest) -> RunDraft:
    """Start a run in a savepoint, read it and roll it back. Raises the same errors as `start_run`."""
    start = await resolve_request(conn, request)
    savepoint = conn.transaction()
    await savepoint.start()
    try:
        run_id = (await start_run(conn, start)).run_id
        for step in start.definition.steps:
            await _admit(conn, run_id, step.step_id)
        steps = await conn.fetch(_STEPS, request.workspace_id, run_id)
        jobs = await conn.fetch(_JOBS, request.workspace_id, run_id)
    finally:
        await savepoint.rollback()
    return RunDraft(start.name, steps[0]["allow_shared"], steps, jobs)


async def _admit(conn: Connection, run_id: UUID, step_id: str) -> None:
    await admission.open_step(conn, run_id, step_id)
    admitted = 0
    for _ in range(MAX_CHUNKS):
        chunk = await admission.admit_chunk(conn, run_id, step_id)
        admitted += chunk.jobs
        if chunk.is_done or admitted >= MAX_ADMITTED:
            return


def build_plan(draft: RunDraft, routes: Sequence[Routes]) -> RunPlan:
    """Assign a draft's jobs to task queues. `routes` must have one entry per toolset of the draft."""
    by_toolset = {entry.toolset: entry for entry in routes}
    steps = [_step_plan(step, draft.jobs, by_toolset[step["toolset"]]) for step in draft.steps]
    missing = sorted({text for step in steps for text in step.missing})
    return RunPlan(draft.name, sum(step.jobs for step in steps), steps, missing)


def _step_plan(step: Record, jobs: Sequence[Record], routes: Routes) -> StepPlan:
    groups = [row for row in jobs if row["step_id"] == step["step_id"]]
    live = [row for row in groups if row["status"] == JobStatus.PENDING]
    planned = _route_plans(live, routes)
    missing = [
        routes.describe_unserved(row["place"], row["network"])
        for row in live
        if not routes.get_route(row["place"])[1]
    ]
    if not planned and not routes.is_served:
        missing = [describe_no_worker(routes.toolset)]
    if not step["enabled"]:
        missing = [describe_disabled_tool(step["tool_id"]), *missing]
    skipped = {
        row["reason"] or row["status"]: row["jobs"] for row in groups if row["status"] != JobStatus.PENDING
    }
    return StepPlan(
        step_id=step["step_id"],
        name=step["name"],
        tool_id=step["tool_id"],
        toolset=step["toolset"],
        needs=step["needs"],
        config=step["config"],
        jobs=sum(route.jobs for route in planned),
        is_exact=step["is_admitted"] and not step["needs"],
        skipped=skipped,
        routes=planned,
        missing=missing,
    )


def _route_plans(rows: Sequence[Record], routes: Routes) -> list[RoutePlan]:
    """Sum job groups by task queue, since several groups may share one."""
    plans: dict[str, RoutePlan] = {}
    for row in rows:
        queue, slots = routes.get_route(row["place"])
        jobs = row["jobs"] + (plans[queue].jobs if queue in plans else 0)
        plans[queue] = RoutePlan(queue, row["network"], jobs, slots)
    return list(plans.values())
