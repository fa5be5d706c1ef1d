# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Routing of jobs to Temporal task queues, and rerouting when workers come and go.

A worker serves one workspace, one internal network of a workspace, or all workspaces (a shared worker). Each
such pool of workers has one task queue per toolset. Shared workers run in the platform's network, so they
never receive jobs marked `workspace_workers_only`.

If no suitable worker is online, a run's workflow sleeps until one is. If a queue loses its last worker, the
workflows with jobs on that queue are nudged to send them to another queue.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final
from uuid import UUID

from runlane.core import names
from runlane.db import commands, query
from runlane.db.connection import Connection
from runlane.registry.lifecycle.guards import IN_PROGRESS, LIVE_JOB, PENDING
from runlane.registry.lifecycle.pending_reason import describe_no_worker

_BLOCKED = f"""
WITH blocked AS (
  SELECT DISTINCT h.id
  FROM workers w
  JOIN job_histories h ON h.closed_at IS NULL AND h.blocked_reasons <> '[]'
    AND {commands.is_scanning_sql("h")}
  JOIN workspaces s ON s.id = h.workspace_id
  WHERE w.id = ANY($worker_ids::uuid[])
    AND (w.workspace_id = h.workspace_id OR (w.tenancy = 'shared' AND s.allow_shared))
)
SELECT '{names.RUN_PREFIX}' || id AS workflow_id FROM blocked
UNION ALL
SELECT r.workflow_id FROM run_shards r JOIN blocked b ON b.id = r.run_id WHERE r.closed_at IS NULL
"""


def worker_queue_sql(worker: str, toolset: str) -> str:
    """Build SQL for a worker's task queue for a toolset, given the worker's alias and an expression."""
    return f"""CASE {worker}.tenancy
  WHEN 'shared' THEN '{names.SHARED_QUEUE_PREFIX}' || {toolset}
  ELSE '{names.SCAN_QUEUE_PREFIX}' || {worker}.workspace_id
       || coalesce('{names.NETWORK_PART}' || {worker}.network_id, '') || '.' || {toolset} END"""


# Skip workflows with jobs in progress on a worker that left: they are about to receive its activity results,
# and an earlier resync would count released jobs as lost.
_STRANDED = f"""
SELECT DISTINCT d.workflow_id
FROM workers w
CROSS JOIN unnest(w.toolsets) AS t (toolset)
JOIN dispatches d ON d.closed_at IS NULL AND d.task_queue = {worker_queue_sql("w", "t.toolset")}
WHERE w.id = ANY($worker_ids::uuid[])
  AND NOT EXISTS (
    SELECT FROM workers o
    WHERE o.status = 'online' AND o.deleted_at IS NULL AND t.toolset = ANY(o.toolsets)
      AND o.tenancy = w.tenancy AND o.workspace_id IS NOT DISTINCT FROM w.workspace_id
      AND o.network_id IS NOT DISTINCT FROM w.network_id)
  AND NOT EXISTS (
    SELECT FROM jobs j
    JOIN dispatches mine ON mine.id = j.dispatch_id AND mine.workflow_id = d.workflow_id
    WHERE j.worker_id = w.id AND j.{LIVE_JOB} AND j.dispatch_id IS NOT NULL AND j.status = {IN_PROGRESS})
"""

_LOST = f"""
{_STRANDED}
UNION
SELECT d.workflow_id FROM jobs j JOIN dispatches d ON d.id = j.dispatch_id
WHERE j.worker_id = ANY($worker_ids::uuid[]) AND j.{LIVE_JOB} AND j.dispatch_id IS NOT NULL
  AND j.status = {IN_PROGRESS}
"""


async def nudge_blocked_workflows(conn: Connection, worker_ids: Sequence[UUID]) -> int:
    """Tell the workflows of blocked runs that these scan workers have come online.

    A run is blocked if it cannot start its jobs. It is nudged only if its workspace may use one of the
    workers. Returns the number of nudges queued.
    """
    return await _nudge(conn, _BLOCKED, worker_ids)


async def nudge_stranded_workflows(conn: Connection, worker_ids: Sequence[UUID]) -> int:
    """Wake the workflows whose jobs are stuck on a task queue because its last worker has left.

    `worker_ids` are the workers that left. Returns the number of nudges queued.
    """
    return await _nudge(conn, _STRANDED, worker_ids)


async def recover_jobs(conn: Connection, worker_ids: Sequence[UUID]) -> int:
    """Nudge workflows to requeue their jobs after these scan workers have died or been revoked.

    A workflow is nudged if it has jobs running on one of the workers, or waiting on a task queue that now has
    no worker. Returns the number of nudges queued.

    Call this only once per transaction. Each call locks runs in order, so two calls could deadlock.
    """
    return await _nudge(conn, _LOST, worker_ids)


async def _nudge(conn: Connection, statement: str, worker_ids: Sequence[UUID]) -> int:
    if not worker_ids:
        return 0
    rows = await query.fetch_records(conn, statement, worker_ids=list(worker_ids))
    return await commands.nudge(conn, [row["workflow_id"] for row in rows]) if rows else 0


NO_NETWORK: Final = UUID(int=0)
"""The routing zone (see `ZONE_SQL`) of jobs that are in no internal network and may run on shared workers."""

WORKSPACE_ONLY: Final = UUID(int=1)
"""The routing zone of jobs that are in no internal network but need the workspace's own workers."""

ZONE_SQL: Final = f"""coalesce(network_id, CASE WHEN workspace_workers_only THEN '{WORKSPACE_ONLY}' ELSE
  '{NO_NETWORK}' END::uuid)"""
"""SQL for a job's routing zone, which selects its workers: its internal network's id or a constant above."""

_SLOTS = """
SELECT tenancy, network_id, sum(coalesce((slots ->> $2)::int, 1))::int AS slots
FROM workers
WHERE status = 'online' AND deleted_at IS NULL AND $2 = ANY(toolsets)
  AND (workspace_id = $1 OR tenancy = 'shared')
GROUP BY tenancy, network_id
"""

# A locked job is being claimed or cancelled, so it is not stranded.
_RECALL_JOBS = f"""
UPDATE jobs SET dispatch_id = NULL
WHERE (id, workspace_id) IN (
  SELECT j.id, j.workspace_id
  FROM dispatches d
  JOIN jobs j ON j.dispatch_id = d.id AND j.{LIVE_JOB} AND j.status = {PENDING}
  WHERE d.run_id = $1 AND d.step_id = $2 AND d.workflow_id = $3 AND d.closed_at IS NULL
    AND d.task_queue = ANY($4::text[])
  FOR UPDATE OF j SKIP LOCKED
)
"""

_UNSERVED_ZONES = f"""
SELECT zone_id, n.name
FROM (SELECT DISTINCT {ZONE_SQL} AS zone_id FROM jobs
      WHERE run_id = $1 AND step_id = $2 AND {LIVE_JOB} AND status = {PENDING}) AS waiting
LEFT JOIN internal_networks n ON n.id = zone_id
WHERE zone_id <> ALL($3::uuid[])
"""


@dataclass(frozen=True, slots=True)
class Routes:
    """The task queues that can receive a workspace's jobs for one toolset.

    `slots` maps each pool of online workers to the number of batches that it can run at once. The keys:

    - `("shared", None)`: the workers that all workspaces share.
    - `("workspace", network id)`: the workspace's own workers in that internal network.
    - `("workspace", None)`: the workspace's other workers.
    """

    workspace_id: UUID
    toolset: str
    slots: Mapping[tuple[str, UUID | None], int]

    @property
    def is_served(self) -> bool:
        """Whether any online worker can run the workspace's jobs for this toolset."""
        return sum(self.slots.values()) > 0

    @property
    def live_zones(self) -> list[UUID]:
        """The ids of the zones that have an online scan worker.

        A job's zone says which workers may run it. The zone is one of:

        - An internal network's id: only the workers in that network.
        - `WORKSPACE_ONLY`: only the workspace's own workers.
        - `NO_NETWORK`: the workspace's own workers or those that all workspaces share.
        """
        live = {network or NO_NETWORK for (_, network), slots in self.slots.items() if slots}
        return sorted(live | {WORKSPACE_ONLY} if self.slots.get(("workspace", None)) else live)

    @property
    def live_queues(self) -> set[str]:
        """Task queues that an online worker polls."""
        return {
            names.shared_scan_queue(self.toolset)
            if tenancy == "shared"
            else names.scan_queue(self.workspace_id, self.toolset, network)
            for (tenancy, network), slots in self.slots.items()
            if slots
        }

    def get_route(self, zone: UUID) -> tuple[str, int]:
        """Return the task queue for some jobs, and how many batches that queue's workers can run at once.

        `zone` says which workers may run the jobs. It is an internal network's id, `WORKSPACE_ONLY` for the
        workspace's own workers, or `NO_NETWORK` to also allow the workers that all workspaces share. Shared
        workers are chosen only if none of the workspace's own is online.
        """
        network_id = None if zone in (NO_NETWORK, WORKSPACE_ONLY) else zone
        own = self.slots.get(("workspace", network_id), 0)
        shared = self.slots.get(("shared", None), 0) if zone == NO_NETWORK else 0
        if own == 0 and shared > 0:
            return names.shared_scan_queue(self.toolset), shared
        return names.scan_queue(self.workspace_id, self.toolset, network_id), own

    def describe_unserved(self, zone: UUID, network: str | None) -> str:
        """Return a message that tells the user which kind of scan worker must come online to run some jobs.

        `zone` says which workers the jobs need (see `get_route`). `network` is the name of their internal
        network, if any.
        """
        workspace_only = zone == WORKSPACE_ONLY and NO_NETWORK in self.live_zones
        return describe_no_worker(self.toolset, network, workspace_only=workspace_only)


async def load_routes(conn: Connection, workspace_id: UUID, toolset: str, *, allow_shared: bool) -> Routes:
    rows = await conn.fetch(_SLOTS, workspace_id, toolset)
    slots = {(row["tenancy"], row["network_id"]): row["slots"] for row in rows}
    if not allow_shared:
        slots = {key: count for key, count in slots.items() if key[0] != "shared"}
    return Routes(workspace_id, toolset, slots)


async def recall_stranded_jobs(
    conn: Connection, run_id: UUID, step_id: str, workflow_id: str, routes: Routes, queues: Collection[str]
) -> None:
    """Take back a step's pending jobs from task queues that have no online worker, so they can be rerouted.

    Only the task queues in `queues` are checked. The step's workflow is nudged to stop waiting for the
    activities that were to run the jobs. Does nothing if no online worker could run the step's tool.
    """
    dead = set(queues) - routes.live_queues
    if not dead or not routes.is_served:
        return
    if await query.execute(conn, _RECALL_JOBS, run_id, step_id, workflow_id, sorted(dead)):
        await commands.nudge_nowait(conn, [workflow_id])


async def describe_unserved_zones(conn: Connection, run_id: UUID, step_id: str, routes: Routes) -> list[str]:
    """Describe each kind of worker that the step's pending jobs need but that is not online."""
    rows = await conn.fetch(_UNSERVED_ZONES, run_id, step_id, routes.live_zones)
    return sorted({routes.describe_unserved(row["zone_id"], row["name"]) for row in rows})
