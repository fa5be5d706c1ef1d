"""The `concurrency` of a workflow, which lets its runs begin in order, a limited number at a time.

Each such run is stored as queued. It begins when its own workflow finds that it is the oldest queued run with
its `concurrency_key`, and that a place is free. A run that ends or begins nudges the next one in line.

Source: `docs/concepts/workflows.md`, "Taking turns".
"""

from typing import Final
from uuid import UUID

from runlane.core import names
from runlane.db import commands, locks
from runlane.db.connection import Connection
from runlane.registry.lifecycle import run_links
from runlane.registry.lifecycle.blocked_reasons import BlockCode, BlockedReason
from runlane.registry.runs import service
from runlane.registry.runs.lookups import LockedRun, lock_run
from runlane.registry.scan_jobs import run_hooks
from runlane_sdk._engine.linked_runs import describe_turn, has_turn
from runlane_sdk._engine.run_state import RunState

HAS_QUEUED_RUNS: Final = "EXISTS (SELECT FROM job_histories WHERE is_queued AND closed_at IS NULL)"

# The open runs with the concurrency key of the run `h`. Index: job_histories_turns.
_SAME_KEY: Final = """job_histories
  WHERE (workspace_id, concurrency_key) = (h.workspace_id, h.concurrency_key) AND closed_at IS NULL"""

_TURN: Final = f"""
SELECT (h.definition -> 'concurrency')::int AS concurrency,
  (SELECT count(*) FROM {_SAME_KEY} AND NOT is_queued) AS begun,
  NOT EXISTS (SELECT FROM {_SAME_KEY} AND is_queued AND id < h.id) AS is_oldest
FROM job_histories h WHERE id = $1
"""  # noqa: S608

_OLDEST_QUEUED: Final = f"""
SELECT h.id, (h.definition -> 'concurrency')::int AS concurrency,
  (SELECT count(*) FROM {_SAME_KEY} AND NOT is_queued) AS begun
FROM (
  SELECT DISTINCT ON (workspace_id, concurrency_key) id FROM job_histories
  WHERE is_queued AND closed_at IS NULL ORDER BY workspace_id, concurrency_key, id) oldest
JOIN job_histories h USING (id) WHERE h.nudged_at IS NULL AND h.owner IS NOT NULL
"""  # noqa: S608

_LEAVE_QUEUE: Final = "UPDATE job_histories SET is_queued = false, concurrency_key = $2 WHERE id = $1"


async def take_turn(
    conn: Connection, workspace_id: UUID, run_id: UUID, state: RunState
) -> BlockedReason | None:
    """Let a locked, queued run begin, or return why it has to wait.

    A run that has only undos left, because it was stopped in the queue, begins without taking a place.
    """
    run = await lock_run(conn, workspace_id, run_id)
    if state.needs_turn and not await _claim_place(conn, run):
        first = next(step for step in state.steps if step.is_open and not step.undoes)
        text = describe_turn(run.definition["concurrency"], run.definition.get("per"))
        return BlockedReason(BlockCode.TURN, first.step_id, text)
    await conn.execute(_LEAVE_QUEUE, run_id, run.concurrency_key if state.needs_turn else None)
    await service.mark_running(conn, run_id)
    await run_hooks.on_adopt(conn, workspace_id, run_id, run.kind)
    if run.timeout_s:
        await commands.enqueue_timeout(conn, workspace_id, run_id, run.timeout_s)
    await run_links.nudge_next_in_line(conn, workspace_id, run.concurrency_key)
    return None


async def _claim_place(conn: Connection, run: LockedRun) -> bool:
    # Only the oldest run asks for the lock. It has a rival only if an older one was committed late.
    return (
        await _is_next(conn, run.id)
        and await locks.try_lock(conn, f"run-turn/{run.workspace_id}/{run.concurrency_key}")
        and await _is_next(conn, run.id)
    )


async def _is_next(conn: Connection, run_id: UUID) -> bool:
    ((concurrency, begun, is_oldest),) = await conn.fetch(_TURN, run_id)
    return has_turn(concurrency, begun=begun, is_oldest=is_oldest)


async def nudge_due_runs(conn: Connection) -> None:
    """Wake each queue's oldest run if a place is free. It can miss its nudge by racing the end of a run."""
    run_ids = [
        run_id
        for run_id, concurrency, begun in await conn.fetch(_OLDEST_QUEUED)
        if has_turn(concurrency, begun=begun, is_oldest=True)
    ]
    if run_ids:
        await commands.nudge_nowait(conn, [names.run_workflow_id(run_id) for run_id in run_ids])
