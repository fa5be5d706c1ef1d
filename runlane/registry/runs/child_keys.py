# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Children with a key: waiting until the key is free, and reusing the result of the key's latest run.

A job that waits stays pending, and names the run that it waits for. The lanes process releases it when that
run has ended. The parent then tries again, because a third run may have taken the key meanwhile.

Source: `docs/concepts/workflows.md`, "Children with a key".
"""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Final
from uuid import UUID

from runlane.bridge.bus.audit import StepIdentity
from runlane.core import names
from runlane.core.errors import Conflict
from runlane.core.validation import raising_refused
from runlane.db import commands, locks, query
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP
from runlane.registry.compatibility.adaptations import mark_as_mixed
from runlane.registry.definitions.model import Definition
from runlane.registry.jobs import child_jobs
from runlane.registry.jobs.workflow_jobs import end_jobs
from runlane.registry.lifecycle import run_links
from runlane.registry.lifecycle.guards import LIVE_JOB
from runlane.registry.lifecycle.states import RUNS
from runlane.registry.runs import approvals
from runlane.registry.runs.concurrency import CURRENT_DEFINITION
from runlane.registry.runs.lookups import LockedRun, lock_run
from runlane.registry.runs.reuse import find_compensation, has_other_input, lock_latest_with_key
from runlane.registry.runs.start import KeyTaken
from runlane_sdk._engine.child_keys import (
    ENDLESS_WAIT,
    Compensation,
    KeyedRun,
    KeyUse,
    Wait,
    decide_key_use,
    describe_endless_wait,
    is_endless,
)
from runlane_sdk._engine.step_graph import WorkflowTool

RETRY_S: Final = 1.0

_RELEASED_PER_RUN: Final = 20
"""How many jobs that waited for one run are released at a time. Without `reuse`, only one gets the key."""

# Index: jobs_awaiting.
_IS_WAITING: Final = f"awaited_run_id IS NOT NULL AND {LIVE_JOB}"

HAS_WAITING_JOBS: Final = f"EXISTS (SELECT FROM jobs WHERE {_IS_WAITING})"

_WAIT: Final = "UPDATE jobs SET awaited_run_id = $2, expires_at = $3 WHERE id = $1"
_AWAITED: Final = (
    f"SELECT awaited_run_id FROM jobs WHERE run_id = $1 AND step_id = $2 AND {_IS_WAITING} LIMIT 1"
)

_RELEASE: Final = f"""
UPDATE jobs SET awaited_run_id = NULL WHERE id = ANY (ARRAY(
  SELECT id FROM jobs WHERE id = ANY (ARRAY(
    SELECT id FROM (
      SELECT id, row_number() OVER (PARTITION BY awaited_run_id ORDER BY id) AS place FROM jobs j
      WHERE {_IS_WAITING} AND (expires_at <= statement_timestamp() OR NOT EXISTS (
        SELECT FROM job_histories WHERE id = j.awaited_run_id AND closed_at IS NULL {AS_LOOKUP}))) due
    WHERE place <= {_RELEASED_PER_RUN}))
  FOR UPDATE SKIP LOCKED))
RETURNING run_id
"""

# For the run $1 and all that it waits for: the runs that must end first, and those whose place it could take.
_WAITS: Final = f"""
WITH RECURSIVE waits (id, other_id, places) AS (
  SELECT NULL::uuid, $1::uuid, NULL::int
  UNION
  SELECT h.id, later.id, later.places FROM waits, LATERAL (
    SELECT * FROM job_histories WHERE id = waits.other_id AND closed_at IS NULL {AS_LOOKUP}) h, LATERAL (
    SELECT id, NULL::int AS places FROM job_histories WHERE parent_id = h.id AND closed_at IS NULL
    UNION ALL
    SELECT awaited_run_id, NULL FROM jobs WHERE run_id = h.id AND {_IS_WAITING}
    UNION ALL
    SELECT id, (current ->> 'concurrency')::int
    FROM job_histories, (SELECT {CURRENT_DEFINITION}) AS version (current)
    WHERE h.is_queued AND current ? 'concurrency'
      AND (workspace_id, concurrency_key) = (h.workspace_id, h.concurrency_key)
      AND closed_at IS NULL AND NOT is_queued) later
)
SELECT id AS run_id, other_id, places FROM waits WHERE id IS NOT NULL
"""

_CAN_WAIT_FOR_RUNS: Final = f"""
SELECT EXISTS (SELECT FROM run_steps WHERE run_id = $1 AND tool_id = '{WorkflowTool.CHILD}')
"""
_IS_QUEUED: Final = "SELECT is_queued FROM job_histories WHERE id = $1"

# Equal elements of one step share a child, and fail or stand together.
_REUSE: Final = """
WITH linked AS (UPDATE jobs SET child_id = $2, copied_from = $2 WHERE id = $1 RETURNING run_id, step_id)
UPDATE job_histories h SET is_reused = true FROM linked
WHERE h.id = $2 AND NOT EXISTS (
  SELECT FROM jobs WHERE id = h.parent_job_id AND (run_id, step_id) = (linked.run_id, linked.step_id))
"""


class Contended(Exception):
    """Another parent is beginning to wait. Try again after `RETRY_S`."""


@dataclass(frozen=True, slots=True)
class LatestRun:
    """The latest run with the key of a child that has `reuse`. It has ended, and is locked."""

    run: KeyedRun
    compensating_id: UUID | None
    """The ancestor whose undo is running."""

    @property
    def id(self) -> UUID:
        return self.run.id

    def decide(self) -> KeyUse:
        """Apply `decide_key_use`, but raise `KeyTaken` if the child has to wait."""
        with raising_refused():
            use = decide_key_use(self.run)
        if use is KeyUse.WAIT and self.compensating_id:
            raise KeyTaken(self.compensating_id, self.run.key)
        return use


async def load_latest(
    conn: Connection,
    parent: LockedRun,
    definition: Definition,
    values: Mapping[str, object],
    *,
    needs_result: bool,
) -> LatestRun | None:
    """Return the run that a child with this input may reuse, or raise `KeyTaken` if that run is open."""
    if not definition.reuse:
        return None
    values, key = definition.prepare_start(values)
    if not (key and (row := await lock_latest_with_key(conn, parent.workspace_id, definition, key))):
        return None
    if row["status"] not in RUNS.terminal:
        raise KeyTaken(row["id"], key)
    run = await lock_run(conn, parent.workspace_id, row["id"])  # See `child_jobs.lock_reused_work`.
    if run.successor_id and (successor := await lock_run(conn, run.workspace_id, run.successor_id)).key:
        raise KeyTaken(successor.id, key)  # It was rerun while this waited for the lock.
    failure = await child_jobs.load_outcome(conn, run.id)
    compensation, compensating_id = await find_compensation(conn, run)
    if run.jobs_pruned_at and failure:  # Its jobs no longer show what it has done.
        compensation = Compensation.UNKNOWN
        failure = None
    found = KeyedRun(
        run.id,
        key,
        has_same_input=not await has_other_input(conn, row, definition, values),
        failure=failure,
        compensation=compensation,
        lacks_result=needs_result and run.jobs_pruned_at is not None,
    )
    return LatestRun(found, compensating_id)


async def reuse_result(
    conn: Connection, parent: LockedRun, step_id: str, job_id: UUID, child_id: UUID
) -> None:
    """Complete a job with the result of a run that it did not start, and that its undo will leave alone.

    Raises:
        Forbidden: `step.own_run` if someone who supplied that run's values has approved their use here.
    """
    workspace_id = parent.workspace_id
    child = await lock_run(conn, workspace_id, child_id)
    readers = [*await run_links.list_ancestors(conn, workspace_id, parent.id), (parent.id, step_id)]
    for name in set(child.supplied_by).difference(parent.supplied_by):
        for reader in readers:
            await approvals.check_sender(conn, StepIdentity(workspace_id, *reader), name)
    await conn.execute(_REUSE, job_id, child_id)
    await child_jobs.take_outcome(conn, parent.id, step_id, child_id)
    ending = await child_jobs.copy_result(conn, parent.id, step_id, job_id, child_id)
    if ending.release not in (None, parent.release):
        await mark_as_mixed(conn, workspace_id, parent.id)
    await end_jobs(conn, [ending])


async def wait_for_run(
    conn: Connection, parent: LockedRun, job_id: UUID, awaited_id: UUID, expires_at: datetime | None
) -> None:
    """Let a pending job wait for the end of another run, at most until `expires_at`.

    Raises:
        Conflict: `run.deadlock` if that run is waiting for the parent.
        Contended: It cannot be decided now.
    """
    await _refuse_endless_wait(conn, parent, awaited_id)
    await conn.execute(_WAIT, job_id, awaited_id, expires_at)


async def check_queued_child(conn: Connection, parent: LockedRun, child_id: UUID) -> None:
    """Like `wait_for_run`, for a new child that may be waiting for its turn."""
    can_be_awaited = parent.parent_id or parent.concurrency_key or parent.key
    if can_be_awaited and await conn.fetchval(_IS_QUEUED, child_id):
        await _refuse_endless_wait(conn, parent, child_id)


async def _refuse_endless_wait(conn: Connection, parent: LockedRun, awaited_id: UUID) -> None:
    # Two parents that begin to wait for each other at once would each miss the other's wait.
    can_close_cycle = await conn.fetchval(_CAN_WAIT_FOR_RUNS, awaited_id)
    if can_close_cycle and not await locks.try_lock(conn, f"run-waits/{parent.workspace_id}"):
        raise Contended
    if is_endless(await query.fetch_all(conn, _WAITS, Wait, awaited_id), awaited_id, parent.id):
        raise Conflict(describe_endless_wait(awaited_id), code=ENDLESS_WAIT)


async def find_awaited(conn: Connection, run_id: UUID, step_id: str) -> UUID | None:
    """Return a run for which one of a step's jobs is waiting."""
    awaited_id: UUID | None = await conn.fetchval(_AWAITED, run_id, step_id)
    return awaited_id


async def release_jobs(conn: Connection) -> bool:
    """Wake each parent whose job has timed out, or waited for a run that has ended. Return False if none."""
    async with conn.transaction():
        if run_ids := set(await query.fetch_values(conn, _RELEASE)):
            await commands.nudge_nowait(conn, [names.run_workflow_id(run_id) for run_id in run_ids])
    return bool(run_ids)
