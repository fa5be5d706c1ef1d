# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Starting of runs in response to events, such as the creation of a target.

The events are first collected in a queue for a short time (see `inventory.trigger_queue`). Importing
thousands of targets therefore starts one run per definition, not thousands. A background task then
removes the events from the queue and starts the run in one transaction. If the workspace already has its
maximum number of open scans, the task retries later. Events that concern no target are for `event_runs`.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final, NamedTuple
from uuid import UUID

from sqlalchemy import Boolean, and_, delete, literal_column, select

from runlane.bridge.events.payloads.automation import TriggerStopped
from runlane.core import names
from runlane.core.errors import Conflict, Refused
from runlane.db import query
from runlane.db.commands import CommandKind
from runlane.db.connection import Connection
from runlane.db.containment import contained_sql, containing_sql
from runlane.db.lookups import AS_LOOKUP
from runlane.db.tables import pending_triggers, workflow_definitions
from runlane.inventory.targets.selection import TargetSelection
from runlane.inventory.trigger_queue import (
    HOPS_EXCEEDED,
    event_types_sql,
    is_finding_event_sql,
    is_held_event_sql,
)
from runlane.registry.definitions.model import Definition
from runlane.registry.definitions.service import LIVE_DEFINITIONS, SavedDefinition, read_definition
from runlane.registry.runs.reuse import ALREADY_STARTED
from runlane.registry.runs.start import StartRun, start_run
from runlane.registry.scan_jobs.scope import NO_TARGET, ScanOptions
from runlane.work.chains import HOP_LIMIT, report_stop
from runlane_sdk._engine.run_keys import INPUT_DIFFERS

DEBOUNCE_S: Final = 30
"""The delay from the first event to the run. Events that arrive meanwhile join the same run."""


class _TriggerKey(NamedTuple):
    """The values by which queued events are grouped. Each group of events starts one run."""

    definition_id: UUID
    hops: int
    project_id: UUID | None


# `request_id` allows one open command per definition and hop count. It is released when the command is done.
# Events of a project start a separate run, which belongs to that project.
_CREATE_COMMANDS: Final = f"""
INSERT INTO commands (workspace_id, kind, workflow_id, payload, request_id, due_at)
SELECT d.workspace_id, '{CommandKind.TRIGGER}', '{names.TRIGGER_PREFIX}' || d.id,
       jsonb_strip_nulls(jsonb_build_object('definition', d.id, 'hops', g.hops, 'project', g.project_id)),
       request.id, g.queued_at + interval '{DEBOUNCE_S} seconds'
FROM (
  SELECT definition_id, hops, project_id, min(queued_at) AS queued_at FROM pending_triggers
  WHERE project_id IS NOT NULL AND NOT {is_held_event_sql("pending_triggers")} GROUP BY 1, 2, 3
  UNION ALL
  SELECT first.* FROM workflow_definitions d, generate_series(1, {HOPS_EXCEEDED}) AS n (hops), LATERAL (
    SELECT definition_id, hops, project_id, queued_at FROM pending_triggers
    WHERE definition_id = d.id AND hops = n.hops AND project_id IS NULL AND target_id IS NOT NULL
      AND NOT {is_held_event_sql("pending_triggers")}
    ORDER BY queued_at LIMIT 1) first
  WHERE d.body ? 'on'
) g JOIN workflow_definitions d ON d.id = g.definition_id,
  concat_ws('/', '{names.TRIGGER_PREFIX}' || d.id, g.hops, g.project_id) AS request (id)
WHERE NOT EXISTS (SELECT FROM commands c WHERE c.request_id = request.id)
ON CONFLICT (request_id) DO NOTHING
"""

_IN_GROUP: Final = """definition_id = $definition_id AND hops = $hops
  AND project_id IS NOT DISTINCT FROM $project_id::uuid AND target_id IS NOT NULL"""

_DEQUEUE: Final = f"""
DELETE FROM pending_triggers WHERE {_IN_GROUP} AND NOT {is_held_event_sql("pending_triggers")}
RETURNING target_id, host, event, rule, project_id
"""


# Uses the definition's current triggers, so events queued for a trigger that was since removed do not match.
# An event about a host scans only that host, and a run never leaves the trigger's scope.
def _select_matches_sql(columns: str, events: str, grouping: str = "") -> str:
    """Build the query for what the queued `events` (`q`) select: a target `t`, or its host `chosen.host`."""
    return f"""
SELECT {columns} FROM ({events}) q
JOIN targets t ON t.id = q.target_id AND t.deleted_at IS NULL
JOIN workflow_definitions d ON d.id = $definition_id
CROSS JOIN LATERAL (SELECT d.body -> 'on' -> (q.rule - 1) AS entry) o
CROSS JOIN LATERAL (
  SELECT CASE WHEN NOT o.entry ? 'scope' THEN '{{}}'
              WHEN {is_finding_event_sql("q.event")} AND q.project_id IS NULL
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
{grouping}
"""


_MATCHING_TARGETS: Final = _select_matches_sql(
    columns="DISTINCT t.id AS target_id, chosen.host", events="SELECT DISTINCT * FROM dequeued"
)

_MATCHING_EVENTS: Final = _select_matches_sql(
    columns="q.event_id, min(q.queued_at)",
    events=f"""SELECT * FROM pending_triggers
      WHERE {_IN_GROUP} AND NOT {is_held_event_sql("pending_triggers")} AND event_id IS NOT NULL""",
    grouping="GROUP BY q.event_id",
)

_RECORD_EVENTS: Final = """
INSERT INTO run_triggers (workspace_id, run_id, event_id, queued_at)
SELECT $1, $2, * FROM unnest($3::uuid[], $4::timestamptz[])
"""


async def create_trigger_commands(conn: Connection) -> None:
    """Request a run of each scan that the queued events have triggered. Idempotent.

    Events that trigger the same scan share one run. The run is due `DEBOUNCE_S` seconds after the first of
    them, so that it also covers the events that arrive in the meantime.
    """
    # Uses the indexes workflow_definitions_triggered, pending_triggers_by_definition and
    # pending_triggers_project.
    await conn.execute(_CREATE_COMMANDS)


async def start_triggered_run(conn: Connection, payload: Mapping[str, Any]) -> None:
    """Start the run that a group of queued events has triggered, and remove the events from the queue.

    `payload` identifies the group. If the run can never start, or a chain of runs has become too long, this
    emits `workflow.trigger.stopped` instead. It does not if the definition or the targets are gone.

    Raises:
        Conflict: `run.too_many_open`, `run.key_taken`. Retry later.
    """
    project = payload.get("project")
    key = _TriggerKey(UUID(payload["definition"]), int(payload["hops"]), UUID(project) if project else None)
    row = pending_triggers.c
    in_group = and_(row.hops == key.hops, row.project_id == key.project_id, row.target_id.is_not(None))
    in_group &= literal_column(f"NOT {is_held_event_sql('pending_triggers')}", Boolean)
    saved = await lock_definition(conn, key.definition_id)
    events = select(row.event).where(row.definition_id == key.definition_id, in_group).order_by(row.id)
    first_event = await query.fetch_value(conn, events.limit(1))
    if saved is None or first_event is None or key.hops == HOPS_EXCEEDED:
        await discard_triggers(conn, key.definition_id, HOP_LIMIT if saved else None, in_group)
        return
    try:
        async with conn.transaction():
            request = build_request(saved, await read_definition(conn, saved.workspace_id, saved.body))
            scan = replace(
                request.scan,
                project_id=key.project_id,
                selection=TargetSelection(_MATCHING_TARGETS, key._asdict(), cte=_DEQUEUE),
                may_be_empty=False,  # No event was in the trigger's scope then.
            )
            request = replace(request, scan=scan, created_by=f"event {first_event}", hops=key.hops)
            matching = await query.fetch_records(conn, _MATCHING_EVENTS, **key._asdict())
            run_id = (await start_run(conn, request)).run_id
            if matching:
                await conn.execute(_RECORD_EVENTS, saved.workspace_id, run_id, *zip(*matching, strict=True))
    except Refused as error:
        if must_wait(error):
            raise
        await discard_triggers(conn, saved.id, None if error.code == NO_TARGET else error.code, in_group)


async def lock_definition(conn: Connection, definition_id: UUID) -> SavedDefinition | None:
    """Return a definition unless it is deleted, and keep a deploy from changing it during the transaction.

    Otherwise an event of a new release could be judged by the old definition, and be dropped.
    """
    await conn.execute("SELECT FROM workflow_definitions WHERE id = $1 FOR SHARE", definition_id)
    return await query.fetch_optional(conn, LIVE_DEFINITIONS.filter_by(id=definition_id), SavedDefinition)


def must_wait(error: Refused) -> bool:
    """Return whether the run that was refused with this error can start once another run has ended."""
    return isinstance(error, Conflict) and error.code not in (ALREADY_STARTED, INPUT_DIFFERS)


def build_request(saved: SavedDefinition, definition: Definition) -> StartRun:
    """Build what all triggered runs of a saved definition have in common."""
    return StartRun(
        workspace_id=saved.workspace_id,
        definition=definition,
        scan=ScanOptions(may_intrude=True),  # Saving an intrusive definition took the permission.
        name=definition.name,
        trigger="event",
        definition_id=saved.id,
        definition_version=saved.version,
        release=saved.release,
    )


async def discard_triggers(
    conn: Connection, definition_id: UUID, reason: str | None, condition: query.Condition
) -> None:
    """Delete a definition's queued events that meet a condition. With a `reason`, report that."""
    row = pending_triggers.c
    statement = delete(pending_triggers).where(row.definition_id == definition_id, condition)
    rows = await query.fetch_records(
        conn, statement.returning(*row["id", "workspace_id", "event", "hops", "run_id", "target_id"])
    )
    if not rows or reason is None:
        return
    first = min(rows, key=lambda each: each["hops"])
    payload = TriggerStopped(
        definition_id=definition_id,
        name=await query.fetch_value(conn, select(workflow_definitions.c.name).filter_by(id=definition_id)),
        cause=first["event"],
        reason=reason,
        events=len(rows),
        targets=len({each["target_id"] for each in rows} - {None}),
        run_id=first["run_id"],
    )
    subject, ordinal = names.definition_subject(definition_id), str(first["id"])
    await report_stop(
        conn, first["workspace_id"], payload, subject=subject, ordinal=ordinal, hops=first["hops"]
    )
