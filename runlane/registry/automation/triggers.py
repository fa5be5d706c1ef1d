# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Starting of scan runs in response to events, such as the creation of a target.

The events are first collected in a queue for a short time (see `definitions.trigger_queue`). Importing
thousands of targets therefore starts one run per scan definition, not thousands. A background task then
removes the events from the queue and starts the run in one transaction. If the workspace already has its
maximum number of unfinished runs, the task retries later.
"""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple
from uuid import UUID

from sqlalchemy import delete, select

from runlane.bridge.bus import outbox
from runlane.bridge.events import EVENT_CATALOG, envelope
from runlane.bridge.events.payloads.automation import TriggerStopped
from runlane.core import names
from runlane.core.errors import Refused
from runlane.db import query
from runlane.db.commands import CommandKind
from runlane.db.connection import Connection
from runlane.db.containment import contained_sql, containing_sql
from runlane.db.lookups import AS_LOOKUP
from runlane.db.tables import pending_triggers
from runlane.inventory.targets.selection import (
    TargetSelection,
    selection_from_scope,
)
from runlane.inventory.trigger_queue import FINDING_EVENT, HOPS_EXCEEDED, event_types_sql
from runlane.registry.definitions.model import Definition
from runlane.registry.definitions.service import LIVE_DEFINITIONS, SavedDefinition, read_definition
from runlane.registry.runs.start import NO_TARGET, StartRun, start_run
from runlane_sdk.scope import Scope

DEBOUNCE_S: Final = 30
"""The delay from the first event to the run. Events that arrive meanwhile join the same run."""

HOP_LIMIT: Final = "hop_limit"
"""The reason for stopping a chain of runs that trigger each other."""


class _TriggerKey(NamedTuple):
    """The values by which queued events are grouped. Each group of events starts one scan run."""

    definition_id: UUID
    hops: int
    project_id: UUID | None


# `request_id` allows one open command per definition and hop count. It is released when the command is done.
_CREATE_COMMANDS: Final = f"""
INSERT INTO commands (workspace_id, kind, workflow_id, payload, request_id, due_at)
SELECT d.workspace_id, '{CommandKind.TRIGGER}', '{names.TRIGGER_PREFIX}' || d.id,
       jsonb_build_object('definition', d.id, 'hops', n.hops),
       '{names.TRIGGER_PREFIX}' || d.id || '/' || n.hops,
       first.queued_at + interval '{DEBOUNCE_S} seconds'
FROM workflow_definitions d CROSS JOIN generate_series(1, {HOPS_EXCEEDED}) AS n (hops)
CROSS JOIN LATERAL (
  SELECT g.queued_at FROM pending_triggers g
  WHERE g.definition_id = d.id AND g.hops = n.hops AND g.project_id IS NULL ORDER BY g.queued_at LIMIT 1
) AS first
WHERE d.body ? 'on'
  AND NOT EXISTS (SELECT FROM commands c
                  WHERE c.request_id = '{names.TRIGGER_PREFIX}' || d.id || '/' || n.hops)
ON CONFLICT (request_id) DO NOTHING
"""

_PROJECT_REQUEST_ID: Final = (
    f"'{names.TRIGGER_PREFIX}' || g.definition_id || '/' || g.hops || '/' || g.project_id"
)

# Events of a project start a separate run, which belongs to that project.
_CREATE_PROJECT_COMMANDS: Final = f"""
INSERT INTO commands (workspace_id, kind, workflow_id, payload, request_id, due_at)
SELECT d.workspace_id, '{CommandKind.TRIGGER}', '{names.TRIGGER_PREFIX}' || d.id,
       jsonb_build_object('definition', d.id, 'hops', g.hops, 'project', g.project_id),
       {_PROJECT_REQUEST_ID},
       (SELECT min(o.queued_at) FROM pending_triggers o
        WHERE o.definition_id = g.definition_id AND o.hops = g.hops AND o.project_id = g.project_id)
         + interval '{DEBOUNCE_S} seconds'
FROM (SELECT DISTINCT definition_id, hops, project_id FROM pending_triggers WHERE project_id IS NOT NULL) g
JOIN workflow_definitions d ON d.id = g.definition_id
WHERE NOT EXISTS (SELECT FROM commands c WHERE c.request_id = {_PROJECT_REQUEST_ID})
ON CONFLICT (request_id) DO NOTHING
"""

_DEQUEUE: Final = """
DELETE FROM pending_triggers
WHERE definition_id = $definition_id AND hops = $hops AND project_id IS NOT DISTINCT FROM $project_id::uuid
  AND target_id IS NOT NULL
RETURNING target_id, host, event, rule, project_id
"""

# Uses the definition's current triggers, so events queued for a trigger that was since removed do not match.
# An event about a host scans only that host, and a run never leaves the trigger's scope.
_MATCHING_TARGETS: Final = f"""
SELECT DISTINCT t.id AS target_id, chosen.host FROM (SELECT DISTINCT * FROM dequeued) q
JOIN targets t ON t.id = q.target_id AND t.deleted_at IS NULL
JOIN workflow_definitions d ON d.id = $definition_id
CROSS JOIN LATERAL (SELECT d.body -> 'on' -> (q.rule - 1) AS entry) o
CROSS JOIN LATERAL (
  SELECT CASE WHEN NOT o.entry ? 'scope' THEN '{{}}'
              WHEN q.event = '{FINDING_EVENT}' AND q.project_id IS NULL
                THEN nullif((o.entry -> 'scope') - 'projects', '{{}}')
              ELSE o.entry -> 'scope' END AS scope {AS_LOOKUP}) s
CROSS JOIN LATERAL (
  SELECT q.host IS NULL
    AND (s.scope = '{{}}' OR EXISTS (
      SELECT FROM {containing_sql("t")} c
      WHERE s.scope -> 'targets' ? c.id::text OR s.scope -> 'tags' ?| c.tags)) AS is_whole {AS_LOOKUP}) w
CROSS JOIN LATERAL (
  SELECT NULL AS host WHERE w.is_whole
  UNION ALL
  SELECT host FROM (
    SELECT coalesce(q.host, t.value) WHERE q.host IS NOT NULL OR t.kind <> 'cidr'
    UNION SELECT a.value FROM {contained_sql("t")} a WHERE q.host IS NULL AND a.gone_at IS NULL) h (host)
  WHERE NOT w.is_whole AND runlane_in_scope(s.scope, t.workspace_id, t.network_id, host)) chosen
WHERE {event_types_sql("o.entry")} ? q.event
"""


async def create_trigger_commands(conn: Connection) -> None:
    """Request a run of each scan that the queued events have triggered. Idempotent.

    Events that trigger the same scan share one run. The run is due `DEBOUNCE_S` seconds after the first of
    them, so that it also covers the events that arrive in the meantime.
    """
    # Uses the indexes workflow_definitions_triggered, pending_triggers_by_definition and
    # pending_triggers_project.
    await conn.execute(_CREATE_COMMANDS)
    await conn.execute(_CREATE_PROJECT_COMMANDS)


async def start_triggered_run(conn: Connection, payload: Mapping[str, Any]) -> UUID | None:
    """Start the scan run that a group of queued events has triggered, and remove the events from the queue.

    `payload` identifies the group.

    Returns:
        The run's id. None if the scan definition or the events no longer exist. Also None if a chain of runs,
        each triggered by the one before, has become too long.

    Raises:
        Conflict: `run.too_many_open`. Retry later.
        Refused: The run can never start. Call `discard_triggers`.
    """
    key = _parse_key(payload)
    saved = await _find_definition(conn, key)
    events = select(pending_triggers.c.event).filter_by(**key._asdict()).order_by(pending_triggers.c.id)
    first_event = await query.fetch_value(conn, events.limit(1))
    if saved is None or first_event is None or key.hops == HOPS_EXCEEDED:
        await _discard(conn, key, HOP_LIMIT if key.hops == HOPS_EXCEEDED else None)
        return None
    definition = await read_definition(conn, saved.workspace_id, saved.body)
    selection, has_application_event = await _build_selection(conn, key, definition)
    request = StartRun(
        workspace_id=saved.workspace_id,
        definition=definition,
        target_ids=(),
        name=definition.name,
        created_by=f"event {first_event}",
        trigger="event",
        definition_id=saved.id,
        definition_version=saved.version,
        project_id=key.project_id,
        hops=key.hops,
        may_intrude=True,  # Saving an intrusive definition took the permission.
        selection=selection,
        may_be_empty=has_application_event,
    )
    return (await start_run(conn, request)).run_id


async def _build_selection(
    conn: Connection, key: _TriggerKey, definition: Definition
) -> tuple[TargetSelection, bool]:
    """Select the hosts of the queued events, and return whether an application's event is among them.

    Such an event stands for its trigger's whole scope.
    """
    row = pending_triggers.c
    dequeue = delete(pending_triggers).filter_by(**key._asdict(), target_id=None).returning(row.event)
    events = set(await query.fetch_values(conn, dequeue))
    scopes = [trigger.scope for trigger in definition.on if events.intersection(trigger.types)]
    if not scopes:
        return TargetSelection(_MATCHING_TARGETS, key._asdict(), cte=_DEQUEUE), False
    union = {
        kind: [entry for scope in scopes for entry in getattr(scope, kind)] for kind in Scope.model_fields
    }
    scoped = selection_from_scope(Scope().model_copy(update=union))
    sql = f"{_MATCHING_TARGETS} UNION {scoped.query}"
    return TargetSelection(sql, {**key._asdict(), **scoped.params}, cte=_DEQUEUE), True


async def discard_triggers(conn: Connection, payload: Mapping[str, Any], error: Refused) -> None:
    """Delete a group of queued events because the scan run that they triggered cannot start.

    `error` says why the run was refused. Emits `workflow.trigger.stopped`, unless the reason is that there
    was no target to scan.
    """
    await _discard(conn, _parse_key(payload), None if error.code == NO_TARGET else error.code)


def _parse_key(payload: Mapping[str, Any]) -> _TriggerKey:
    project = payload.get("project")
    return _TriggerKey(UUID(payload["definition"]), int(payload["hops"]), UUID(project) if project else None)


async def _find_definition(conn: Connection, key: _TriggerKey) -> SavedDefinition | None:
    return await query.fetch_optional(conn, LIVE_DEFINITIONS.filter_by(id=key.definition_id), SavedDefinition)


async def _discard(conn: Connection, key: _TriggerKey, reason: str | None) -> None:
    """Delete queued events that would have triggered a run.

    If a `reason` is given and the scan definition still exists, `workflow.trigger.stopped` is emitted.
    """
    statement = delete(pending_triggers).filter_by(**key._asdict()).returning(pending_triggers)
    rows = await query.fetch_records(conn, statement)
    definition = await _find_definition(conn, key)
    if not rows or reason is None or definition is None:
        return
    payload = TriggerStopped(
        definition_id=definition.id,
        name=definition.name,
        cause=rows[0]["event"],
        reason=reason,
        targets=len({row["target_id"] for row in rows} - {None}),
        run_id=rows[0]["run_id"],
    )
    stopped = envelope(
        EVENT_CATALOG.workflow.trigger.stopped,
        payload,
        workspace_id=definition.workspace_id,
        subject=names.definition_subject(definition.id),
        ordinal=str(rows[0]["id"]),
    )
    await outbox.insert(conn, [stopped])
