# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Starts a run that waits for its key or replaces the key's run, and gives it the key when that is free.

Until then the run is queued and has a `key_wait`, which exempts it from the unique index on open keys. It
joins its workflow's `concurrency` only afterwards, so that it holds up no run with another key.

Source: `runlane_sdk._engine.key_waits`.
"""

from dataclasses import dataclass, replace
from typing import Final
from uuid import UUID

from asyncpg import UniqueViolationError
from sqlalchemy import select

from runlane.bridge.bus.audit import AuditContext
from runlane.core import names
from runlane.core.validation import raising_refused
from runlane.db import commands, locks, query
from runlane.db.connection import Connection
from runlane.db.lookups import lookup_sql
from runlane.db.tables import job_histories
from runlane.registry.lifecycle import run_links
from runlane.registry.lifecycle.blocked_reasons import BlockCode, BlockedReason, has_reason_sql
from runlane.registry.runs import cancel, concurrency, failed_loops, sent_values, start
from runlane.registry.runs.lookups import lock_run
from runlane.registry.runs.start import StartedRun, StartRun
from runlane_sdk._engine.key_waits import (
    REPLACED,
    IfRunning,
    KeyClaim,
    check_start,
    describe_debt,
    describe_key_wait,
    list_replaced,
)
from runlane_sdk._engine.run_state import RunState

_CLAIMS: Final = """
SELECT id, definition ->> 'name' AS workflow, parent_id IS NOT NULL AS is_child,
  (definition -> 'reuse' = 'true') IS TRUE AS runs_once, key_wait
FROM job_histories WHERE id = ANY ($1::uuid[]) ORDER BY id
"""

# A debt counts for the keys of its run's ancestors, and of the runs that those repeat. A rerun that only
# compensates lists its debts until it has ended. Indexes: job_histories_owing, job_histories_key.
_OBSTACLES: Final = f"""
WITH RECURSIVE owing AS (
  SELECT id AS debtor_id, closed_at IS NOT NULL AS is_overdue, id, parent_id, earlier_runs
  FROM job_histories WHERE {{workspaces}} AND cardinality(owed_undos) > 0
  UNION
  SELECT debtor_id, is_overdue, p.id, p.parent_id, p.earlier_runs
  FROM owing, {lookup_sql("job_histories", "id = owing.parent_id")} p
), debts AS MATERIALIZED (
  SELECT debtor_id, is_overdue, line.workspace_id, line.key
  FROM owing, unnest(earlier_runs || id) AS k (id), {lookup_sql("job_histories", "id = k.id")} line
)
SELECT h.id, debt.debtor_id, debt.is_overdue IS TRUE AS is_overdue,
  {has_reason_sql("h", BlockCode.OWED_UNDO)} AS is_reported,
  coalesce(
    (SELECT id FROM job_histories WHERE (workspace_id, key) = (h.workspace_id, h.key) AND closed_at IS NULL
       AND key_wait IS NULL),
    (SELECT id FROM job_histories WHERE (workspace_id, key) = (h.workspace_id, h.key) AND closed_at IS NULL
       AND key_wait IS NOT NULL AND id < h.id ORDER BY id LIMIT 1)) AS holder_id
FROM job_histories h LEFT JOIN LATERAL (
  SELECT * FROM debts WHERE h.key_wait = 'replace' AND (workspace_id, key) = (h.workspace_id, h.key)
  ORDER BY is_overdue DESC, debtor_id LIMIT 1) debt ON true
WHERE {{runs}}
"""
_OWN_OBSTACLES: Final = _OBSTACLES.format(workspaces="workspace_id = $1", runs="h.id = $2")
_FIRST_OBSTACLES: Final = _OBSTACLES.format(
    workspaces="true",
    runs="""h.nudged_at IS NULL AND h.owner IS NOT NULL AND h.id = ANY (ARRAY(
      SELECT DISTINCT ON (workspace_id, key) id FROM job_histories
      WHERE is_queued AND closed_at IS NULL AND key_wait IS NOT NULL ORDER BY workspace_id, key, id))""",
)

# A key's latest run is the one that was created last, and a loop can have repeated while this one waited.
_TAKE: Final = """
UPDATE job_histories h SET key_wait = NULL, created_at = CASE WHEN EXISTS (
    SELECT FROM job_histories WHERE (workspace_id, key) = (h.workspace_id, h.key)
      AND created_at > h.created_at AND key_wait IS NULL)
  THEN clock_timestamp() ELSE created_at END
WHERE id = $1
"""


@dataclass(frozen=True, slots=True)
class _Obstacles:
    """What keeps a waiting run from its key."""

    id: UUID
    holder_id: UUID | None
    """The run that has the key, or that has waited longer."""
    debtor_id: UUID | None
    is_overdue: bool
    """Whether the debtor has ended, so that its compensation needs a person."""
    is_reported: bool

    @property
    def is_news(self) -> bool:
        return not self.holder_id and (not self.debtor_id or self.is_overdue != self.is_reported)


async def start_run(
    conn: Connection, request: StartRun, if_running: IfRunning, audit: AuditContext
) -> StartedRun:
    """Store a run that begins once its key is free. With `replace`, cancel the key's open runs first.

    Raises:
        Invalid: `run.key`. Also the errors of `start.start_run`.
        Conflict: `run.key_taken` if the key's run is one that is never replaced.
    """
    if if_running == "replace":
        for run_id in await find_replaced(conn, request):
            await cancel.cancel_run(conn, request.workspace_id, run_id, replace(audit, reason=REPLACED))
    else:
        await _lock_key(conn, request.workspace_id, _require_key(request, if_running))
    return await store_run(conn, request, if_running)


async def store_run(conn: Connection, request: StartRun, if_running: IfRunning) -> StartedRun:
    return await start.start_run(conn, replace(request, key_wait=if_running, takes_turn=False))


async def find_replaced(conn: Connection, request: StartRun, *, locks_runs: bool = True) -> list[UUID]:
    """Return the open runs that a replacing start cancels. Raises `run.key` and `run.key_taken`."""
    workspace_id = request.workspace_id
    key = _require_key(request, "replace")
    if locks_runs:
        await _lock_key(conn, workspace_id, key)
        open_ids = await run_links.lock_open_runs(conn, workspace_id, job_histories.c.key == key)
    else:
        with_key = select(job_histories.c.id).filter_by(workspace_id=workspace_id, key=key, closed_at=None)
        open_ids = await query.fetch_values(conn, with_key)
    claims = await query.fetch_all(conn, _CLAIMS, KeyClaim, open_ids)
    with raising_refused():
        return list_replaced(request.definition.name, key, claims)


def _require_key(request: StartRun, if_running: IfRunning) -> str:
    key = request.definition.prepare_start(request.input, request.key)[1] or ""
    with raising_refused():
        check_start(request.definition, key or None, if_running, reuse=request.reuse)
    return key


async def _lock_key(conn: Connection, workspace_id: UUID, key: str) -> None:
    """With this lock, the IDs of a key's runs show the order of their starts."""
    await locks.lock(conn, f"run-key/{workspace_id}/{key}")


async def take_key(
    conn: Connection, workspace_id: UUID, run_id: UUID, state: RunState
) -> BlockedReason | None:
    """Give a locked, waiting run its key, or return why it cannot have it yet."""
    run = await lock_run(conn, workspace_id, run_id)
    step_id = next(step.step_id for step in state.steps if step.is_open and not step.undoes)
    found = await query.fetch_one(conn, _OWN_OBSTACLES, _Obstacles, workspace_id, run_id)
    if found.debtor_id and found.is_overdue and not found.holder_id:
        text = describe_debt(found.debtor_id)
        if not found.is_reported:
            await sent_values.alert(conn, run, text, str(found.debtor_id))
        return BlockedReason(BlockCode.OWED_UNDO, step_id, text)
    if awaited_id := found.holder_id or found.debtor_id:
        return BlockedReason(BlockCode.TURN, step_id, describe_key_wait(awaited_id))
    loop_id = await failed_loops.lock_previous_loop(conn, workspace_id, run.key or "", run.chain_id)
    try:
        async with conn.transaction():
            await conn.execute(_TAKE, run_id)
    except UniqueViolationError:  # A rerun has just taken the key.
        return await take_key(conn, workspace_id, run_id, state)
    if loop_id:
        await failed_loops.give_way(conn, workspace_id, loop_id, run_id)
    await concurrency.join_queue(conn, run)
    return None


async def nudge_due_runs(conn: Connection) -> None:
    """Wake the run that has waited longest for each key, if it can take the key or has a debt to report."""
    waiting = await query.fetch_all(conn, _FIRST_OBSTACLES, _Obstacles)
    if workflow_ids := [names.run_workflow_id(each.id) for each in waiting if each.is_news]:
        await commands.nudge_nowait(conn, workflow_ids)
