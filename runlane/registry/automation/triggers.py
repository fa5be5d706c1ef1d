# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Runs that events start: all saved definitions of the workspace that name the event, and whose filter fits.

Events are gathered for a moment (`runlane.registry.definitions.trigger_queue`), so that an import of many targets is one run of
each definition and not thousands. A command for each definition, made by the relay, is due later and takes
what was gathered with the start; a run that has no room among the open runs of its workspace waits there and
is tried again.
"""

from collections.abc import Mapping
from typing import Final, TypeAlias
from uuid import UUID

from runlane.bus import outbox
from runlane.core import names
from runlane.core.errors import Refused
from runlane.db.commands import CommandKind
from runlane.db.connection import Connection, Record
from runlane.events import EVENT_CATALOG, envelope
from runlane.events.payloads.automation import TriggerStopped
from runlane.registry.definitions.service import read_definition
from runlane.registry.definitions.trigger_queue import HOPS_EXCEEDED, TRIGGER_EVENT_SQL
from runlane.registry.runs.start import NO_TARGET, StartRun, start_run
from runlane.registry.targets.selection import TargetSource, in_group_sql

DEBOUNCE_S: Final = 30
"""From the first event to the run: what comes meanwhile is in the same run."""

HOP_LIMIT: Final = "hop_limit"
"""Reason of a trigger that was stopped because its run would be too far from a person."""

_Which: TypeAlias = tuple[UUID, int, UUID | None]
"""What was gathered: for which definition, how far from a person, for which project."""

# One open command for each definition and distance: `request_id` is free again once it is done.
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

# The same, for each project too: the run is one of that project.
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

_DEFINITION: Final = """
SELECT id, workspace_id, name, body, version FROM workflow_definitions WHERE id = $1 AND deleted_at IS NULL
"""

_CAUSE: Final = """
SELECT event FROM pending_triggers
WHERE definition_id = $1 AND hops = $2 AND project_id IS NOT DISTINCT FROM $3::uuid ORDER BY id LIMIT 1
"""

_DEQUEUE: Final = """
DELETE FROM pending_triggers
WHERE definition_id = {definition} AND hops = {hops} AND project_id IS NOT DISTINCT FROM {project}
RETURNING target_id, event, rule, run_id, project_id, workspace_id
"""

_DROP: Final = _DEQUEUE.format(definition="$1", hops="$2", project="$3::uuid")

# By the entries of the definition as it is now: what was gathered for one that it had before does not fit.
_MATCHING_TARGETS: Final = f"""
SELECT DISTINCT t.id AS target_id FROM taken
JOIN targets t ON t.id = taken.target_id AND t.deleted_at IS NULL
JOIN workflow_definitions d ON d.id = $3
CROSS JOIN LATERAL (SELECT d.body -> 'on' -> (taken.rule - 1) AS entry) o
WHERE {TRIGGER_EVENT_SQL} = taken.event
  AND (NOT o.entry ? 'tags' OR t.tags && ARRAY(SELECT jsonb_array_elements_text(o.entry -> 'tags')))
  AND (NOT o.entry ? 'groups' OR EXISTS (
    SELECT FROM target_groups named
    WHERE named.workspace_id = t.workspace_id AND o.entry -> 'groups' ? named.name
      AND {in_group_sql("t", "named.id")}))
  AND (NOT o.entry ? 'projects' OR EXISTS (
    SELECT FROM projects p
    WHERE p.id = taken.project_id AND p.deleted_at IS NULL AND o.entry -> 'projects' ? p.name))
"""


async def create_trigger_commands(conn: Connection) -> None:
    """Writes the commands that will take what was gathered. Harmless to repeat.

    Indexes: `workflow_definitions_triggered`, `pending_triggers_by_definition`, `pending_triggers_project`.
    """
    await conn.execute(_CREATE_COMMANDS)
    await conn.execute(_CREATE_PROJECT_COMMANDS)


async def start_triggered_run(conn: Connection, gathered: Mapping[str, object]) -> UUID | None:
    """Starts the run of what was gathered, in one transaction of the caller, and takes it.

    None: nothing is left of it, or a run would be too far from a person: then an event says so.

    Raises:
        Conflict: `run.too_many_open`, there is no room now.
        Refused: the run can never be started; `discard_triggers` is next.
    """
    which = _which(gathered)
    definition = await conn.fetchrow(_DEFINITION, which[0])
    event = await conn.fetchval(_CAUSE, *which)
    if definition is None or event is None:
        await conn.execute(_DROP, *which)
        return None
    if which[1] == HOPS_EXCEEDED:
        await _stop(conn, definition, which, HOP_LIMIT)
        return None
    graph = await read_definition(conn, definition["workspace_id"], definition["body"])
    request = StartRun(
        workspace_id=definition["workspace_id"],
        definition=graph,
        target_ids=(),
        name=graph.name,
        created_by=f"event {event}",
        trigger="event",
        definition_id=definition["id"],
        definition_version=definition["version"],
        project_id=which[2],
        hops=which[1],
        source=TargetSource(
            _MATCHING_TARGETS, which, cte=_DEQUEUE.format(definition="$3", hops="$4", project="$5::uuid")
        ),
    )
    return (await start_run(conn, request)).run_id


async def discard_triggers(conn: Connection, gathered: Mapping[str, object], error: Refused) -> None:
    """Drops what was gathered for a run that was refused for good, and says so, unless no target was left."""
    which = _which(gathered)
    definition = await conn.fetchrow(_DEFINITION, which[0])
    if definition is None or error.code == NO_TARGET:
        await conn.execute(_DROP, *which)
    else:
        await _stop(conn, definition, which, error.code)


def _which(gathered: Mapping[str, object]) -> _Which:
    project = gathered.get("project")
    return (
        UUID(str(gathered["definition"])),
        int(str(gathered["hops"])),
        UUID(str(project)) if project else None,
    )


async def _stop(conn: Connection, definition: Record, which: _Which, reason: str) -> None:
    rows = await conn.fetch(_DROP, *which)
    if not rows:
        return
    payload = TriggerStopped(
        definition_id=definition["id"],
        name=definition["name"],
        cause=rows[0]["event"],
        reason=reason,
        targets=len({row["target_id"] for row in rows}),
        run_id=rows[0]["run_id"],
    )
    moment = await conn.fetchval("SELECT clock_timestamp()")
    stopped = envelope(
        EVENT_CATALOG.workflow.trigger.stopped,
        payload,
        workspace_id=definition["workspace_id"],
        subject=names.definition_subject(definition["id"]),
        ordinal=moment.isoformat(),
    )
    await outbox.insert(conn, [stopped])
