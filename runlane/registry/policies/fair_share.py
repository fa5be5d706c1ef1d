# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Fair use of the scan workers that all workspaces share: a cap on each workspace's concurrent batches.

The cap applies only while other workspaces are waiting. Temporal assigns free worker slots to workspaces
round-robin, but without the cap a workspace with long batches would eventually hold all of them.
"""

from collections.abc import Collection
from dataclasses import dataclass
from math import floor
from typing import Final
from uuid import UUID

from runlane.core import names
from runlane.db import locks, query
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP
from runlane.registry.lifecycle.guards import IN_PROGRESS, LIVE_JOB, PENDING

SHARE_RECHECK_S: Final = 300.0
"""Recheck interval for a step at its cap. One of its own batches usually ends sooner."""

# Each lookup stops at the first match in its batch, instead of reading all dispatched jobs.
# Counting the running batches reads every job of the unclaimed ones, so it is done only when the cap applies.
_USAGE = f"""
WITH batches AS MATERIALIZED (
  SELECT id, workspace_id = $2 AS is_own FROM dispatches
  WHERE task_queue = $1 AND closed_at IS NULL AND id <> ALL($4::uuid[])
), others AS MATERIALIZED (
  SELECT EXISTS (SELECT FROM batches d WHERE NOT d.is_own AND EXISTS (
    SELECT FROM jobs j WHERE j.dispatch_id = d.id AND j.{LIVE_JOB} AND j.status = {PENDING}
    {AS_LOOKUP})) AS wait
)
SELECT (SELECT coalesce(sum(coalesce((w.slots ->> $3)::int, 1)), 0)::int FROM workers w
        WHERE w.tenancy = 'shared' AND w.status = 'online' AND w.deleted_at IS NULL
          AND $3 = ANY(w.toolsets)) AS slots,
       (SELECT shared_slot_share FROM workspaces WHERE id = $2)::float8 AS share,
       (SELECT count(*) FROM batches WHERE is_own)::int AS dispatched,
       CASE WHEN others.wait THEN (SELECT count(*) FROM batches d WHERE d.is_own AND EXISTS (
         SELECT FROM jobs j WHERE j.dispatch_id = d.id AND j.{LIVE_JOB} AND j.status = {IN_PROGRESS}
         {AS_LOOKUP}))::int END AS running,
       others.wait AS others_wait
FROM others
"""


@dataclass(frozen=True, slots=True)
class SharedUsage:
    """A workspace's usage of the scan workers that all workspaces share."""

    slots: int
    share: float
    dispatched: int
    """The workspace's open batches."""
    running: int | None
    """The open batches that a worker has claimed. They are counted only if `others_wait` is true."""
    others_wait: bool
    """Another workspace has a batch that no worker has claimed."""

    @property
    def max_slots(self) -> int:
        """The most batches that this workspace may run at once on shared workers.

        The cap applies only while other workspaces are waiting for those workers.
        """
        return max(1, floor(self.slots * self.share))

    @property
    def may_claim(self) -> bool:
        return self.running is None or self.running < self.max_slots

    @property
    def capacity(self) -> int | None:
        """How many more batches the workspace may send to shared workers, or None if there is no limit."""
        return max(0, self.max_slots - self.dispatched) if self.others_wait else None


@dataclass(frozen=True, slots=True)
class ShareKey:
    """A workspace and the toolset for which it uses shared workers."""

    workspace_id: UUID
    toolset: str


async def get_shared_usage(conn: Connection, key: ShareKey, *, exclude: Collection[UUID] = ()) -> SharedUsage:
    """Return a workspace's usage of the shared workers for one toolset.

    The batches in `exclude` are not counted.
    """
    # Uses the index dispatches_queued.
    queue = names.shared_scan_queue(key.toolset)
    return await query.fetch_one(
        conn, _USAGE, SharedUsage, queue, key.workspace_id, key.toolset, list(exclude)
    )


async def lock_shared_usage(conn: Connection, key: ShareKey, dispatch_id: UUID) -> SharedUsage:
    """Return a workspace's usage of the shared scan workers, to decide whether it may start another batch.

    `dispatch_id` is that batch, which is not counted in the usage. A lock is held until the transaction ends,
    so that only one such decision is made at a time for each toolset.
    """
    await locks.lock(conn, names.shared_scan_queue(key.toolset))
    return await get_shared_usage(conn, key, exclude=[dispatch_id])
