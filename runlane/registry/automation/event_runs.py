# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Starting one run for each of an application's own events, and for those that `event_inputs` queues.

A task's follow-up that names a workflow counts as an event to which only that workflow subscribes.

The event waits in `pending_triggers`, and is deleted in the transaction that stores its run, so it is neither
lost nor doubled. A definition has one open command, whose lock makes its events start in order.

| The run | The event |
|-|-|
| can start | becomes its input |
| exists with the same input, and the definition has `reuse` | is linked to that run |
| would exceed a limit on open runs, or its key is taken | waits |
| would start during the pause after a restore | waits, so that the review shows how old it is |
| is of a workflow or trigger that a release has removed | waits for a person; see `held_events` |
| can never start as it is | becomes the input of a failed run, which says why |
| raises an unexpected error | is parked, and only later events with its key wait for it |
| would be too far down a chain, or is no longer wanted | is dropped, with `workflow.trigger.stopped` |

These events are not debounced, because each carries data.

Source: `docs/guides/automation.md`.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Final
from uuid import UUID

from sqlalchemy import update

from runlane.core import names
from runlane.core.errors import Refused
from runlane.db import parking, query
from runlane.db.commands import CommandKind
from runlane.db.connection import Connection
from runlane.db.tables import pending_triggers
from runlane.inventory.targets.selection import (
    TargetSelection,
    selection_from_hosts,
    selection_from_ids,
    selection_from_scope,
)
from runlane.inventory.trigger_queue import is_held_event_sql
from runlane.registry.automation.triggers import build_request, discard_triggers, lock_definition, must_wait
from runlane.registry.definitions.service import read_definition
from runlane.registry.lifecycle.states import RunVerb
from runlane.registry.runs import service
from runlane.registry.runs.cancel import cancel_open_steps
from runlane.registry.runs.failure_causes import NOT_STARTED
from runlane.registry.runs.input_validation import accept_snapshot
from runlane.registry.runs.reuse import KEY_TAKEN, AlreadyStarted
from runlane.registry.runs.start import (
    RunLinks,
    StartRun,
    check_input,
    insert_run,
    start_run,
    write_targets,
)
from runlane.work.chains import HOP_LIMIT, MAX_EVENT_HOPS
from runlane.work.states import is_held_sql
from runlane_sdk._engine.job_specs import derive_seed
from runlane_sdk.effects import RunStart
from runlane_sdk.event_filter import is_emitted
from runlane_sdk.scope import Scope

BATCH_SIZE: Final = 25
"""Events per transaction, after which other definitions get a turn."""

UNSUBSCRIBED: Final = "unsubscribed"
"""The reason for dropping the events that waited for a definition or trigger that a person removed."""

_LOOP: Final = parking.Loop("event runs")


@dataclass(frozen=True, slots=True)
class _Event:
    id: int
    event: str
    hops: int
    input: dict[str, object]
    key: str | None
    supplied_by: list[str]
    event_id: UUID | None

    @property
    def is_own_input(self) -> bool:
        """Whether it is one of Runlane's events with its data. Its trigger's scope is then only a filter."""
        return bool(self.input) and not is_emitted(self.event)


# An event does not wait for the end of a run that it would reuse.
# Indexes: pending_triggers_events, job_histories_key.
_IS_DUE: Final = f"""g.target_id IS NULL AND NOT EXISTS (
  SELECT FROM job_histories h
  WHERE h.workspace_id = g.workspace_id AND h.key = g.key AND h.closed_at IS NULL AND NOT EXISTS (
    SELECT FROM workflow_definitions d
    WHERE d.id = g.definition_id AND d.body -> 'reuse' = 'true' AND d.name = h.definition ->> 'name'))
  AND NOT {is_held_sql("g.workspace_id")}
  AND NOT {is_held_event_sql("g")}
  AND {parking.is_due_sql(_LOOP, "g.id")}
  AND (g.key IS NULL OR (g.workspace_id, g.key) NOT IN (
    SELECT workspace_id, key FROM pending_triggers
    WHERE target_id IS NULL AND key IS NOT NULL AND NOT {parking.is_due_sql(_LOOP, "id")}))"""

_REQUEST_ID: Final = f"'{names.TRIGGER_PREFIX}' || definition_id"

_CREATE_COMMANDS: Final = f"""
INSERT INTO commands (workspace_id, kind, workflow_id, payload, request_id)
SELECT workspace_id, '{CommandKind.EVENT_RUNS}', {_REQUEST_ID},
       jsonb_build_object('workspace', workspace_id, 'definition', definition_id), {_REQUEST_ID}
FROM (SELECT DISTINCT workspace_id, definition_id FROM pending_triggers g WHERE {_IS_DUE}) due
WHERE NOT EXISTS (SELECT FROM commands c WHERE c.request_id = {_REQUEST_ID})
ON CONFLICT (request_id) DO NOTHING
"""

_DUE_EVENTS: Final = f"""
SELECT id, event, hops, input, key, supplied_by, event_id FROM pending_triggers g
WHERE workspace_id = $1 AND definition_id = $2 AND {_IS_DUE} ORDER BY id LIMIT {BATCH_SIZE}
"""

_ASSIGN_TO_RUN: Final = """
WITH dequeued AS (DELETE FROM pending_triggers WHERE workspace_id = $1 AND id = $2 RETURNING *)
INSERT INTO run_triggers (workspace_id, run_id, event_id, queued_at)
SELECT workspace_id, $3, event_id, queued_at FROM dequeued WHERE event_id IS NOT NULL
ON CONFLICT DO NOTHING
"""


async def create_commands(conn: Connection) -> None:
    """Request a call of `start_runs` for each definition with an event that is due. Idempotent."""
    await conn.execute(_CREATE_COMMANDS)


async def start_runs(conn: Connection, payload: Mapping[str, Any]) -> None:
    """Start the runs of a definition's oldest events that are due.

    Raises:
        Conflict: `run.too_many_open` if not even the first can start. Retry later.
        Invalid: The saved definition is no longer valid. Its events wait for a new version.
    """
    workspace_id, definition_id = UUID(payload["workspace"]), UUID(payload["definition"])
    saved = await lock_definition(conn, definition_id)
    request = saved and build_request(saved, await read_definition(conn, workspace_id, saved.body))
    events = await query.fetch_all(conn, _DUE_EVENTS, _Event, workspace_id, definition_id)
    row = pending_triggers.c
    is_own = (row.workspace_id == workspace_id) & row.target_id.is_(None)
    taken: set[str | None] = set()
    for event in events:
        scopes = (
            [each.scope for each in request.definition.on if event.event in each.types] if request else []
        )
        is_follow_up = event.event == names.FOLLOW_UP
        if not (request and (scopes or is_follow_up)):
            await discard_triggers(conn, definition_id, UNSUBSCRIBED, is_own & (row.event == event.event))
        elif request.definition.needs_targets and not (any(scopes) or event.is_own_input or is_follow_up):
            # It is the end of a run that scanned nothing.
            await discard_triggers(conn, definition_id, None, is_own & (row.id == event.id))
        elif event.hops > MAX_EVENT_HOPS:
            await discard_triggers(conn, definition_id, HOP_LIMIT, is_own & (row.id == event.id))
        elif event.key not in taken:
            conflict = None
            async with parking.isolate(conn, _LOOP, event.id) as outcome:
                prepared = (
                    _for_follow_up(request, event) if is_follow_up else _for_event(request, event, scopes)
                )
                conflict = await _start_run(conn, prepared, event)
            if (outcome.is_parked and event.key) or (conflict and conflict.code == KEY_TAKEN):
                taken.add(event.key)
            elif conflict and event is events[0]:
                raise conflict
            elif conflict:
                return


def _for_event(request: StartRun, event: _Event, scopes: Sequence[Scope]) -> StartRun:
    selection = _select_subject(request, event) if event.is_own_input else _select_scopes(scopes)
    return replace(
        request,
        created_by=f"event {event.event}",
        hops=event.hops,
        input=request.definition.select_event_fields(event.input) if event.is_own_input else event.input,
        supplied_by=event.supplied_by,
        scan=replace(request.scan, selection=selection),
        links=RunLinks(key_seed=event.event_id and derive_seed(event.event_id, request.definition.name)),
    )


def _for_follow_up(request: StartRun, event: _Event) -> StartRun:
    """Whoever saved the workflow has not chosen a follow-up's scope, so its scans may not be intrusive."""
    start = RunStart.model_validate(event.input)
    selection = selection_from_scope(Scope(**start.scope)) if request.definition.needs_targets else None
    return replace(
        request,
        created_by="follow-up",
        hops=event.hops,
        input=start.input,
        validation=accept_snapshot(
            start.input_snapshot, is_validated=start.is_input_validated, may_enqueue=True
        ),
        supplied_by=event.supplied_by,
        scan=replace(request.scan, selection=selection, may_intrude=False),
        links=RunLinks(
            key_seed=derive_seed(request.workspace_id, request.definition.name, start.origin)
            if start.origin
            else None
        ),
    )


def _select_scopes(scopes: Sequence[Scope]) -> TargetSelection:
    union = {kind: [entry for each in scopes for entry in getattr(each, kind)] for kind in Scope.model_fields}
    return selection_from_scope(Scope().model_copy(update=union))


def _select_subject(request: StartRun, event: _Event) -> TargetSelection | None:
    """Select the event's host or target, if the run has a step that needs one."""
    if not request.definition.needs_targets:
        return None
    if asset_id := event.input.get("asset_id"):
        return selection_from_hosts([UUID(str(asset_id))])
    target_id = event.input.get("target_id")
    return selection_from_ids([UUID(str(target_id))]) if target_id else None


async def _start_run(conn: Connection, request: StartRun, event: _Event) -> Refused | None:
    """Replace an event with its run, or return the conflict because of which it has to wait."""
    is_event = (pending_triggers.c.workspace_id == request.workspace_id, pending_triggers.c.id == event.id)
    try:
        values = await check_input(request.workspace_id, request.definition, request.input)
        request = replace(request, input=values)
        # An event with a key only joins the line for it. Starting now could overtake an earlier one.
        if (key := request.definition.prepare_start(request.input)[1]) != event.key:
            await query.execute(conn, update(pending_triggers).where(*is_event).values(key=key))
            return None
        async with conn.transaction():
            run_id = (await start_run(conn, request)).run_id
    except AlreadyStarted as existing:
        run_id = existing.run_id
    except Refused as error:
        if must_wait(error):
            return error
        run_id = await _record_refusal(conn, request, error.describe())
    except Exception as error:
        if not parking.is_permanent(error):
            raise
        run_id = await _record_refusal(conn, request, parking.summarize_error(error))
    await conn.execute(_ASSIGN_TO_RUN, request.workspace_id, event.id, run_id)
    return None


async def _record_refusal(conn: Connection, request: StartRun, reason: str) -> UUID:
    """Store a run that fails without running a step, so that the event's data and the reason are kept."""
    run_id = await insert_run(conn, replace(request, takes_turn=False))
    with suppress(Refused):  # A rerun needs the targets, unless they are the problem.
        async with conn.transaction():
            await write_targets(conn, run_id, request)
    await service.mark_running(conn, run_id)
    await service.set_failure(conn, run_id, f"The run could not start. {reason}")
    await cancel_open_steps(conn, run_id)
    await service.close_runs(conn, [service.RunEnding(run_id, RunVerb.FAIL, error_type=NOT_STARTED)])
    return run_id
