# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Keeps runs from overlapping: those with the same key, and more than their workflow's `concurrency` allows.

A run that may have to wait is stored as queued. It begins when its own workflow finds that it is the oldest
queued run with its `concurrency_key`, and that a place is free. A run that ends or begins nudges the next.

An ended run keeps its key and its place for as long as one of its cancelled attempts may still be running.

Source: `docs/concepts/workflows.md`, "Taking turns".
"""

from dataclasses import dataclass
from typing import Final
from uuid import UUID

from runlane.core import names
from runlane.db import commands, locks, query
from runlane.db.connection import Connection
from runlane.db.lookups import lookup_sql
from runlane.registry.definitions.service import read_definition
from runlane.registry.lifecycle import run_links
from runlane.registry.lifecycle.blocked_reasons import BlockCode, BlockedReason
from runlane.registry.runs import service
from runlane.registry.runs.lookups import LockedRun, load_input, lock_run
from runlane.registry.scan_jobs import run_hooks
from runlane.work import large_values
from runlane_sdk._engine.linked_runs import AWAITING_KEY, describe_turn, has_turn
from runlane_sdk._engine.run_state import RunState

HAS_QUEUED_RUNS: Final = "EXISTS (SELECT FROM job_histories WHERE is_queued AND closed_at IS NULL)"

CURRENT_DEFINITION: Final = """coalesce((
  SELECT body FROM workflow_definitions
  WHERE workspace_id = h.workspace_id AND id = h.definition_id AND deleted_at IS NULL), h.definition)"""
"""SQL for the version of its workflow whose `concurrency` and `per` the run `h` obeys."""

_MAX_REGROUPED: Final = 200

# The runs with an attempt that is being stopped, and their ancestors. Anyone can choose an item's label.
# Index: work_items_stopping.
_STOPPING: Final = f"""RECURSIVE stopping AS (
  SELECT h.id, h.workspace_id, h.parent_id, h.key, h.concurrency_key, h.closed_at
  FROM work_items w, LATERAL (
    SELECT CASE WHEN pg_input_is_valid(substr(w.label, {len(names.RUN_PREFIX) + 1}), 'uuid')
                THEN substr(w.label, {len(names.RUN_PREFIX) + 1})::uuid END) AS labelled (id),
    {lookup_sql("job_histories", "workspace_id = w.workspace_id AND id = labelled.id")} h
  WHERE w.stopping_until > statement_timestamp()
  UNION
  SELECT h.id, h.workspace_id, h.parent_id, h.key, h.concurrency_key, h.closed_at
  FROM stopping, {lookup_sql("job_histories", "id = stopping.parent_id")} h
)"""

_IS_KEY_BUSY: Final = f"""
WITH {_STOPPING}
SELECT EXISTS (SELECT FROM stopping WHERE workspace_id = $1 AND key = $2)
  OR EXISTS (SELECT FROM job_histories WHERE workspace_id = $1 AND key = $2 AND closed_at IS NULL)
"""

_IS_STOPPING: Final = f"WITH {_STOPPING} SELECT EXISTS (SELECT FROM stopping WHERE id = $1)"

# For the run `h`, whose workflow's current version is `current`.
# Indexes: job_histories_turns, job_histories_limited.
_TURN_COLUMNS: Final = """h.id, (current ->> 'concurrency')::int AS concurrency, current ->> 'per' AS per,
  (SELECT count(*) FROM job_histories
   WHERE (workspace_id, concurrency_key) = (h.workspace_id, h.concurrency_key) AND closed_at IS NULL
     AND NOT is_queued)
  + (SELECT count(*) FROM stopping
     WHERE (workspace_id, concurrency_key) = (h.workspace_id, h.concurrency_key) AND closed_at IS NOT NULL)
  AS begun,
  NOT EXISTS (
    SELECT FROM job_histories
    WHERE (workspace_id, concurrency_key) = (h.workspace_id, h.concurrency_key) AND closed_at IS NULL
      AND is_queued AND id < h.id) AS is_oldest,
  EXISTS (SELECT FROM stopping WHERE (workspace_id, key) = (h.workspace_id, h.key)) AS awaits_key,
  h.concurrency_key IS NOT NULL AND current ? 'concurrency' AND (
    SELECT (min(concurrency_per), max(concurrency_per))
      <> (coalesce(current ->> 'per', ''), coalesce(current ->> 'per', ''))
    FROM job_histories WHERE definition_id = h.definition_id AND concurrency_key IS NOT NULL
      AND closed_at IS NULL) IS TRUE AS has_other_per"""

_TURN: Final = f"""
WITH {_STOPPING}
SELECT {_TURN_COLUMNS} FROM job_histories h, LATERAL (SELECT {CURRENT_DEFINITION}) AS version (current)
WHERE h.id = $1
"""

_OLDEST_QUEUED: Final = f"""
WITH {_STOPPING}
SELECT {_TURN_COLUMNS}
FROM (
  SELECT DISTINCT ON (workspace_id, coalesce(concurrency_key, id::text)) id FROM job_histories
  WHERE is_queued AND closed_at IS NULL AND key_wait IS NULL
  ORDER BY workspace_id, coalesce(concurrency_key, id::text), id) oldest
JOIN job_histories h USING (id), LATERAL (SELECT {CURRENT_DEFINITION}) AS version (current)
WHERE h.nudged_at IS NULL AND h.owner IS NOT NULL
"""

_READ_CURRENT: Final = f"SELECT {CURRENT_DEFINITION} FROM job_histories h WHERE id = $1"
_LOCK_OTHER_PER: Final = f"""
SELECT id, coalesce(validation -> 'values', input) FROM job_histories
WHERE workspace_id = $1 AND definition_id = $2 AND concurrency_key IS NOT NULL AND closed_at IS NULL
  AND concurrency_per <> $3
LIMIT {_MAX_REGROUPED} FOR NO KEY UPDATE SKIP LOCKED
"""
_REGROUP: Final = "UPDATE job_histories SET concurrency_key = $2, concurrency_per = $3 WHERE id = $1"

_VALIDATED: Final = f"""
SELECT {CURRENT_DEFINITION}, validation -> 'values', concurrency_key FROM job_histories h
WHERE id = $1 AND concurrency_key IS NOT NULL AND validation -> 'values' IS NOT NULL
"""
_QUEUE_AGAIN: Final = "UPDATE job_histories SET is_queued = true WHERE id = $1"

_LEAVE_QUEUE: Final = """
UPDATE job_histories SET is_queued = false, concurrency_key = CASE WHEN $2 THEN concurrency_key END
WHERE id = $1 RETURNING old.concurrency_key
"""


@dataclass(frozen=True, slots=True)
class _Turn:
    """What decides whether a queued run may begin."""

    id: UUID
    concurrency: int | None
    per: str | None
    begun: int
    is_oldest: bool
    awaits_key: bool
    has_other_per: bool
    """Whether some open runs of its workflow are still grouped by the `per` of another version."""

    @property
    def has_come(self) -> bool:
        is_free = has_turn(self.concurrency, begun=self.begun, is_oldest=self.is_oldest)
        return is_free and not (self.awaits_key or self.has_other_per)


async def is_key_busy(conn: Connection, workspace_id: UUID, key: str) -> bool:
    """Return whether a new run with a key must be queued.

    An open run with the key counts too, because it can be cancelled before the new run is stored.
    """
    return bool(await conn.fetchval(_IS_KEY_BUSY, workspace_id, key))


async def may_pass_turn(conn: Connection, run: LockedRun) -> bool:
    """Return whether a loop's next iteration may take over a run's key and place now."""
    return not ((run.key or run.concurrency_key) and await conn.fetchval(_IS_STOPPING, run.id))


async def take_turn(
    conn: Connection, workspace_id: UUID, run_id: UUID, state: RunState
) -> BlockedReason | None:
    """Let a locked, queued run begin, or return why it has to wait.

    A run that has only undos left, because it was stopped in the queue, begins without taking a place.
    """
    run = await lock_run(conn, workspace_id, run_id)
    if state.needs_turn and (problem := await _claim_place(conn, run)):
        first = next(step for step in state.steps if step.is_open and not step.undoes)
        return BlockedReason(BlockCode.TURN, first.step_id, problem)
    concurrency_key = await conn.fetchval(_LEAVE_QUEUE, run_id, state.needs_turn)
    if await service.mark_running(conn, run_id):  # Otherwise it has come back, after `follow_validation`.
        await run_hooks.on_adopt(conn, workspace_id, run_id, run.kind)
        if run.timeout_s:
            await commands.enqueue_timeout(conn, workspace_id, run_id, run.timeout_s)
    await run_links.nudge_next_in_line(conn, workspace_id, concurrency_key)
    return None


async def _claim_place(conn: Connection, run: LockedRun) -> str | None:
    """Return why a run cannot begin, or None."""
    turn = await _load_turn(conn, run.id)
    if turn.has_other_per:
        await _regroup(conn, run)
        run = await lock_run(conn, run.workspace_id, run.id)
        turn = await _load_turn(conn, run.id)
    # Only the oldest run asks for the lock. It has a rival only if an older one was committed late.
    lock = f"run-turn/{run.workspace_id}/{run.concurrency_key or run.id}"
    if turn.has_come and await locks.try_lock(conn, lock) and (await _load_turn(conn, run.id)).has_come:
        return None
    return AWAITING_KEY if turn.awaits_key else describe_turn(turn.concurrency, turn.per)


async def _load_turn(conn: Connection, run_id: UUID) -> _Turn:
    return await query.fetch_one(conn, _TURN, _Turn, run_id)


async def _regroup(conn: Connection, run: LockedRun) -> None:
    """Give some open runs of a workflow the keys of its current `per`. Those that have begun count too."""
    definition = await read_definition(conn, run.workspace_id, await conn.fetchval(_READ_CURRENT, run.id))
    per = definition.per or ""
    for run_id, stored in await conn.fetch(_LOCK_OTHER_PER, run.workspace_id, run.definition_id, per):
        values = await large_values.load(conn, run.workspace_id, stored)
        if key := definition.build_concurrency_key(values):  # The limit may just have been dropped.
            await conn.execute(_REGROUP, run_id, key, per)


async def join_queue(conn: Connection, run: LockedRun) -> None:
    """Subject a locked, queued run to its workflow's `concurrency`, if that has one."""
    definition = await read_definition(conn, run.workspace_id, await conn.fetchval(_READ_CURRENT, run.id))
    if definition.concurrency and (key := definition.build_concurrency_key(await load_input(conn, run))):
        await conn.execute(_REGROUP, run.id, key, definition.per or "")


async def follow_validation(conn: Connection, workspace_id: UUID, run_id: UUID) -> bool:
    """Move a locked run to another queue if its validators have changed its `per`, and say if they have."""
    if not (row := await conn.fetchrow(_VALIDATED, run_id)):
        return False
    document, stored, old_key = row
    definition = await read_definition(conn, workspace_id, document)
    key = definition.build_concurrency_key(await large_values.load(conn, workspace_id, stored))
    if key in (None, old_key):
        return False
    await conn.execute(_REGROUP, run_id, key, definition.per or "")
    await conn.execute(_QUEUE_AGAIN, run_id)
    await run_links.nudge_next_in_line(conn, workspace_id, old_key)
    return True


async def nudge_due_runs(conn: Connection) -> None:
    """Wake each queue's oldest run if it can act.

    No nudge tells it that an attempt has stopped or a limit has changed, and it can race the end of a run.
    """
    turns = await query.fetch_all(conn, _OLDEST_QUEUED, _Turn)
    if run_ids := [turn.id for turn in turns if turn.has_come or turn.has_other_per]:
        await commands.nudge_nowait(conn, [names.run_workflow_id(run_id) for run_id in run_ids])
