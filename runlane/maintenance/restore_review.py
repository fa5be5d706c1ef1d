# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The review after a restore, which lists the work that a release would resume, and discards it on request.

Discarded work has usually happened since the backup. It is therefore neither repeated nor undone.

Source: `docs/operations/backup/after-restore.md`.
"""

from collections import defaultdict
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from enum import StrEnum
from typing import Final
from uuid import UUID

from sqlalchemy import select, update

from runlane.alerts.integrations.model import DeliveryState
from runlane.bridge.bus.audit import AuditContext
from runlane.core import names
from runlane.core.errors import Conflict, NotFound
from runlane.core.schedule_spec import FiringOutcome
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import deliveries, pauses, pending_triggers, schedule_firings
from runlane.registry.automation.triggers import discard_triggers
from runlane.registry.definitions.service import read_definition
from runlane.registry.lifecycle.pending_reason import PauseLevel
from runlane.registry.lifecycle.wakeups import nudge_firings
from runlane.registry.runs.cancel import cancel_run
from runlane.work.admin import cancel_items
from runlane.work.model import ItemSelector
from runlane.work.registry import BUILT_IN
from runlane_sdk._engine.message_keys import list_order_dependent
from runlane_sdk._engine.run_state import StopRequest

REASON: Final = "Discarded after a restore."
_AUDIT: Final = AuditContext(reason=REASON)


class WaitingKind(StrEnum):
    FIRING = "firing"
    """A schedule's time that waits for the end of its previous run."""
    EVENT = "event"
    RUN = "run"
    TASK = "task"
    """An application's work item that belongs to no open run."""
    DELIVERY = "delivery"


@dataclass(frozen=True, slots=True)
class WaitingWork:
    workspace_id: UUID
    workspace: str
    kind: WaitingKind
    id: str
    """For a firing, the ID of its schedule."""
    name: str
    since: datetime
    """When it was requested or scheduled."""
    is_new: bool
    """Whether that was after the restore."""
    order_dependent_steps: Sequence[str] = ()
    """For a loop, the steps whose idempotency keys can change if its signals arrive in another order."""


# A schedule that catches up creates its run or item after the restore, for a time before it.
_WAITING: Final = f"""
SELECT p.workspace_id, s.name AS workspace, w.*, w.since > p.created_at AS is_new,
  '{{}}'::text[] AS order_dependent_steps
FROM pauses p JOIN workspaces s ON s.id = p.workspace_id, LATERAL (
  SELECT '{WaitingKind.FIRING}', c.id::text, c.name, f.due_at
  FROM schedule_firings f JOIN schedules c ON c.id = f.schedule_id
  WHERE f.workspace_id = s.id AND f.outcome = '{FiringOutcome.BUFFERED}'
  UNION ALL
  SELECT '{WaitingKind.EVENT}', g.id::text, concat(g.event, ' for ', d.name, ', key ' || g.key), g.queued_at
  FROM pending_triggers g JOIN workflow_definitions d ON d.id = g.definition_id
  WHERE g.workspace_id = s.id
  UNION ALL
  SELECT '{WaitingKind.RUN}', h.id::text, concat(h.name, ', key ' || h.key), least(h.created_at, f.due_at)
  FROM job_histories h LEFT JOIN schedule_firings f ON f.schedule_id = h.schedule_id AND f.run_id = h.id
  WHERE h.workspace_id = s.id AND h.closed_at IS NULL
  UNION ALL
  SELECT '{WaitingKind.TASK}', i.id::text, i.kind, least(i.created_at,
    CASE WHEN pg_input_is_valid(d.provenance ->> 'scheduled_at', 'timestamptz')
         THEN (d.provenance ->> 'scheduled_at')::timestamptz END)
  FROM work_items i JOIN work_item_details d ON d.workspace_id = i.workspace_id AND d.item_id = i.id
  WHERE i.workspace_id = s.id AND i.ended_at IS NULL AND i.kind <> ALL ($1::text[]) AND NOT EXISTS (
    SELECT FROM job_histories h
    WHERE h.workspace_id = s.id AND h.closed_at IS NULL AND '{names.RUN_PREFIX}' || h.id = i.label)
  UNION ALL
  SELECT '{WaitingKind.DELIVERY}', v.id::text, v.type || ' to ' || n.name, v.created_at
  FROM deliveries v JOIN integrations n ON n.id = v.integration_id
  WHERE v.workspace_id = s.id AND v.state = '{DeliveryState.PENDING}'
) AS w (kind, id, name, since)
WHERE p.level = '{PauseLevel.RESTORE}' AND p.resumed_at IS NULL AND s.deleted_at IS NULL
ORDER BY s.name, s.id, w.since, w.id
"""
_OPEN_LOOPS: Final = """
SELECT workspace_id, definition, array_agg(id::text) FROM job_histories
WHERE chain_id IS NOT NULL AND closed_at IS NULL GROUP BY 1, 2
"""


async def list_waiting(conn: Connection) -> list[WaitingWork]:
    """Return all unfinished work of the workspaces that are paused after a restore, oldest first in each."""
    waiting = await query.fetch_all(conn, _WAITING, WaitingWork, list(BUILT_IN))
    steps: dict[str, list[str]] = {}
    for workspace_id, definition, run_ids in await conn.fetch(_OPEN_LOOPS):
        found = list_order_dependent(await read_definition(conn, workspace_id, definition))
        steps |= dict.fromkeys(run_ids, found)
    return [replace(each, order_dependent_steps=steps.get(each.id, ())) for each in waiting]


async def discard_waiting(conn: Connection, only: Collection[str] = ()) -> list[WaitingWork]:
    """Drop the waiting work from before the restore, and return it. No clean-up or undo step runs.

    Args:
        only: Kinds and IDs to which this is limited. New work is dropped only if its ID is given.

    Raises:
        Conflict: `restore.not_paused`.
        NotFound: `restore.not_waiting` if an ID is not among the waiting work.
    """
    if not await query.exists(
        conn, pauses, pauses.c.level == PauseLevel.RESTORE, pauses.c.resumed_at.is_(None)
    ):
        detail = "No workspace is paused after a restore. Run `runlane admin restored` first."
        raise Conflict(detail, code="restore.not_paused")
    waiting = await list_waiting(conn)
    if unknown := set(only).difference(WaitingKind, (each.id for each in waiting)):
        detail = f"'{min(unknown)}' is not the ID or kind of waiting work. "
        detail += "See `runlane admin restored --list`."
        raise NotFound(detail, code="restore.not_waiting")
    kinds = only or list(WaitingKind)
    chosen = [each for each in waiting if each.id in only or (each.kind in kinds and not each.is_new)]
    for kind, discard in _DISCARD.items():
        by_workspace = defaultdict(list)
        for each in chosen:
            if each.kind == kind:
                by_workspace[each.workspace_id].append(each.id)
        for workspace_id, ids in by_workspace.items():
            await discard(conn, workspace_id, ids)
    return chosen


async def _discard_firings(conn: Connection, workspace_id: UUID, ids: Sequence[str]) -> None:
    for schedule_id in map(UUID, ids):
        await nudge_firings(conn, schedule_id)
        statement = update(schedule_firings).filter_by(
            workspace_id=workspace_id, schedule_id=schedule_id, outcome=FiringOutcome.BUFFERED
        )
        await query.execute(conn, statement.values(outcome=FiringOutcome.SKIPPED, reason=REASON))


async def _discard_events(conn: Connection, workspace_id: UUID, ids: Sequence[str]) -> None:
    row = pending_triggers.c
    is_chosen = (row.workspace_id == workspace_id) & query.any_of(row.id, map(int, ids))
    for definition_id in await query.fetch_values(
        conn, select(row.definition_id).where(is_chosen).distinct()
    ):
        await discard_triggers(conn, definition_id, "restore.discarded", is_chosen)


async def _discard_runs(conn: Connection, workspace_id: UUID, ids: Sequence[str]) -> None:
    for run_id in sorted(map(UUID, ids)):
        with suppress(Conflict):  # A harmless scan is not paused, and may just have ended.
            await cancel_run(conn, workspace_id, run_id, _AUDIT, StopRequest.FORCE)
        # The rest of a large run is cancelled in the background, which a release could overtake.
        await _cancel_all(conn, workspace_id, ItemSelector(label=names.run_subject(run_id)))


async def _discard_tasks(conn: Connection, workspace_id: UUID, ids: Sequence[str]) -> None:
    await _cancel_all(conn, workspace_id, ItemSelector(ids=tuple(map(UUID, ids))))


async def _cancel_all(conn: Connection, workspace_id: UUID, selector: ItemSelector) -> None:
    while await cancel_items(conn, workspace_id, selector, _AUDIT):
        pass


async def _discard_deliveries(conn: Connection, workspace_id: UUID, ids: Sequence[str]) -> None:
    statement = (
        update(deliveries)
        .filter_by(workspace_id=workspace_id, state=DeliveryState.PENDING)
        .where(query.any_of(deliveries.c.id, map(UUID, ids)))
        .values(state=DeliveryState.SKIPPED, ended_at=query.clock_timestamp(), error=REASON)
    )
    await query.execute(conn, statement)


# In lock order.
_DISCARD: Final = {
    WaitingKind.FIRING: _discard_firings,
    WaitingKind.EVENT: _discard_events,
    WaitingKind.RUN: _discard_runs,
    WaitingKind.TASK: _discard_tasks,
    WaitingKind.DELIVERY: _discard_deliveries,
}
