# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Classes of workers that come to life or die, and the workflows that this concerns.

A workflow whose jobs nobody serves sleeps: it is called when a worker comes on line. One whose batches lie on
a queue that nobody polls any more is called, too: it takes them back and dispatches them where they are
served.

Routes: which task queue serves the jobs of a step, and what to do when nobody serves it any more.

A class is a workspace's own workers, those of one of its internal networks, or the shared ones. It is live
while a worker of it is on line.
Jobs at addresses inside (`jobs.workspace_workers_only`) are for own workers only: a shared
one stands in the platform's network and could but refuse them. Jobs already on the queue of a dead class are
taken back in their rows first; the activity is forgotten only then, when nothing of the batch is left in it.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final
from uuid import UUID

from runlane.core import names
from runlane.db import commands
from runlane.db.connection import Connection
from runlane.registry.lifecycle.guards import IN_PROGRESS, LIVE_JOB, PENDING
from runlane.registry.lifecycle.pending_reason import describe_no_worker

_BLOCKED = f"""
WITH blocked AS (
  SELECT DISTINCT h.id
  FROM workers w
  JOIN job_histories h ON h.closed_at IS NULL AND h.blocked_reason IS NOT NULL
  JOIN workspaces s ON s.id = h.workspace_id
  WHERE w.id = ANY($1::uuid[])
    AND (w.workspace_id = h.workspace_id OR (w.scope = 'shared' AND s.allow_shared))
)
SELECT '{names.RUN_PREFIX}' || id AS workflow_id FROM blocked
UNION ALL
SELECT r.workflow_id FROM run_shards r JOIN blocked b ON b.id = r.run_id WHERE r.closed_at IS NULL
"""

CLASS_QUEUE: Final = f"""CASE w.scope
  WHEN 'shared' THEN '{names.SHARED_QUEUE_PREFIX}' || t.toolset
  ELSE '{names.SCAN_QUEUE_PREFIX}' || w.workspace_id || coalesce('{names.NETWORK_PART}' || w.network_id, '')
       || '.' || t.toolset END"""
"""Task queue of a worker `w` for a tool set `t`."""

# A workflow with jobs in progress on a worker that has left is about to read how they ended: one that looks
# before would take for lost what was given back.
_STRANDED = f"""
SELECT DISTINCT d.workflow_id
FROM workers w
CROSS JOIN unnest(w.toolsets) AS t (toolset)
JOIN dispatches d ON d.closed_at IS NULL AND d.task_queue = {CLASS_QUEUE}
WHERE w.id = ANY($1::uuid[])
  AND NOT EXISTS (
    SELECT FROM workers o
    WHERE o.status = 'online' AND o.deleted_at IS NULL AND t.toolset = ANY(o.toolsets) AND o.scope = w.scope
      AND o.workspace_id IS NOT DISTINCT FROM w.workspace_id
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
WHERE j.worker_id = ANY($1::uuid[]) AND j.{LIVE_JOB} AND j.dispatch_id IS NOT NULL
  AND j.status = {IN_PROGRESS}
"""


async def call_blocked(conn: Connection, worker_ids: Sequence[UUID]) -> int:
    """Asks the workflows of blocked runs to look that these workers, now on line, may serve."""
    return await _nudge(conn, _BLOCKED, worker_ids)


async def call_stranded(conn: Connection, worker_ids: Sequence[UUID]) -> int:
    """Asks the workflows to look whose batches wait on queues that only these workers served."""
    return await _nudge(conn, _STRANDED, worker_ids)


async def look_after(conn: Connection, worker_ids: Sequence[UUID]) -> int:
    """The same, and asks those that have a job in progress on these workers, which are lost or revoked.

    All in one call: each locks the rows of runs in their order, and two calls of one transaction would lock
    them in an order of their own, which is how it and another one wait for each other.
    """
    return await _nudge(conn, _LOST, worker_ids)


async def _nudge(conn: Connection, statement: str, worker_ids: Sequence[UUID]) -> int:
    if not worker_ids:
        return 0
    rows = await conn.fetch(statement, list(worker_ids))
    return await commands.nudge(conn, [row["workflow_id"] for row in rows]) if rows else 0


NO_NETWORK: Final = UUID(int=0)
"""Stands for the network of ordinary targets where a list has to name it."""

OWN_ONLY: Final = UUID(int=1)
"""Stands in such a list for targets in no network that shared workers may not contact."""

PLACE: Final = f"""coalesce(network_id, CASE WHEN workspace_workers_only THEN '{OWN_ONLY}' ELSE
  '{NO_NETWORK}' END::uuid)"""
"""Where a job's target is, as such a list names it: a network, or one of the two above."""

_SLOTS = """
SELECT scope, network_id, sum(coalesce((slots ->> $2)::int, 1))::int AS slots
FROM workers
WHERE status = 'online' AND deleted_at IS NULL AND $2 = ANY(toolsets)
  AND (workspace_id = $1 OR scope = 'shared')
GROUP BY scope, network_id
"""

# A row that somebody holds is being claimed or cancelled: it is not stranded.
_TAKE_BACK = f"""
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

_DEAD = f"""
SELECT place, n.name
FROM (SELECT DISTINCT {PLACE} AS place FROM jobs
      WHERE run_id = $1 AND step_id = $2 AND {LIVE_JOB} AND status = {PENDING}) AS waiting
LEFT JOIN internal_networks n ON n.id = place
WHERE place <> ALL($3::uuid[])
"""


@dataclass(frozen=True, slots=True)
class Routes:
    """Where jobs of a step go. `slots`: of live workers that the workspace allows, by scope and network."""

    workspace_id: UUID
    toolset: str
    slots: Mapping[tuple[str, UUID | None], int]

    @property
    def is_served(self) -> bool:
        """Whether any class that the step's jobs may be in is live."""
        return sum(self.slots.values()) > 0

    @property
    def live_places(self) -> list[UUID]:
        """Places whose jobs a live worker may take."""
        live = {network or NO_NETWORK for (_, network), slots in self.slots.items() if slots}
        return sorted(live | {OWN_ONLY} if self.slots.get(("workspace", None)) else live)

    @property
    def live_queues(self) -> set[str]:
        """Task queues that a live worker polls."""
        return {
            names.shared_scan_queue(self.toolset)
            if scope == "shared"
            else names.scan_queue(self.workspace_id, self.toolset, network)
            for (scope, network), slots in self.slots.items()
            if slots
        }

    def queue_of(self, place: UUID) -> str:
        """Own workers first; shared ones for ordinary targets only, and only if live."""
        return self.route_of(place)[0]

    def route_of(self, place: UUID) -> tuple[str, int]:
        """The queue of a place, and the slots of live workers that poll it."""
        network_id = None if place in (NO_NETWORK, OWN_ONLY) else place
        own = self.slots.get(("workspace", network_id), 0)
        shared = self.slots.get(("shared", None), 0) if place == NO_NETWORK else 0
        if own == 0 and shared > 0:
            return names.shared_scan_queue(self.toolset), shared
        return names.scan_queue(self.workspace_id, self.toolset, network_id), own

    def nobody(self, place: UUID, network: str | None) -> str:
        """The words for a place that no live worker serves; `network` is its name."""
        is_own_only = place == OWN_ONLY and NO_NETWORK in self.live_places
        return describe_no_worker(self.toolset, network, is_own_only=is_own_only)


async def routes_of(conn: Connection, workspace_id: UUID, toolset: str, *, allow_shared: bool) -> Routes:
    """Reads which classes are live."""
    rows = await conn.fetch(_SLOTS, workspace_id, toolset)
    slots = {(row["scope"], row["network_id"]): row["slots"] for row in rows}
    if not allow_shared:
        slots = {key: count for key, count in slots.items() if key[0] != "shared"}
    return Routes(workspace_id, toolset, slots)


@dataclass(frozen=True, slots=True)
class Owned:
    """A step, and the workflow whose batches of it are meant."""

    run_id: UUID
    step_id: str
    workflow_id: str


async def take_back(conn: Connection, owned: Owned, routes: Routes, queues: Collection[str]) -> None:
    """Takes jobs back from the queues of dead classes, if one is live; they are dispatched anew at once.

    The workflow is asked to look: it finds the batches empty and stops waiting for them.
    """
    dead = set(queues) - routes.live_queues
    if not dead or not routes.is_served:
        return
    taken = await conn.execute(_TAKE_BACK, owned.run_id, owned.step_id, owned.workflow_id, sorted(dead))
    if taken != "UPDATE 0":
        await commands.nudge_unheld(conn, [owned.workflow_id])


async def dead_classes(conn: Connection, run_id: UUID, step_id: str, routes: Routes) -> list[str]:
    """Says of each class that jobs of the step wait for and nobody serves that it is so."""
    rows = await conn.fetch(_DEAD, run_id, step_id, routes.live_places)
    return sorted({routes.nobody(row["place"], row["name"]) for row in rows})
