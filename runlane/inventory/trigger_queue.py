# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The queue of events that will trigger a run of a saved definition. `automation.triggers` consumes it.

Events are queued in the transaction that emits them, with plain inserts that never block each other. Those of
projects are queued by the projects lane, those of applications by `runlane.work.application_events`, and the
ends of runs by `runlane.registry.lifecycle.wakeups`.
"""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Final
from uuid import UUID

from runlane.bridge.events import Envelope
from runlane.bridge.events.digests import ANNOUNCEMENTS, minimums_met_sql
from runlane.core.names import FOLLOW_UP, IMPORT_KIND, event_id, target_subject
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.containment import containing_sql
from runlane.db.lookups import AS_LOOKUP
from runlane_sdk._engine.definitions.triggers import TRIGGER_EVENTS

MAX_HOPS: Final = 3
"""The maximum length of a chain of runs that trigger each other through events about targets."""

HOPS_EXCEEDED: Final = MAX_HOPS + 1
"""The hop count that marks a trigger chain as too long. It emits `workflow.trigger.stopped`."""


def is_finding_event_sql(event: str) -> str:
    """Build the condition that an event type says that a finding needs attention."""
    return f"{event} IN {ANNOUNCEMENTS}"


def triggers_sql(definition: str) -> str:
    """Build a join operand for a definition's triggers, with the columns `(entry, rule)`: JSON and number.

    The functions below take an entry as `trigger`. All of their other arguments are SQL expressions too.
    """
    return f"LATERAL jsonb_array_elements({definition}.body -> 'on') WITH ORDINALITY"


def event_types_sql(trigger: str) -> str:
    """Build the JSON array of a trigger's event types."""
    return f"coalesce({trigger} -> 'types', jsonb_build_array({trigger}))"


def collects_sql(trigger: str, event: str) -> str:
    """Build the condition that a trigger collects the events of a type into one scan."""
    return f"{event_types_sql(trigger)} ? {event} AND NOT {trigger} ? 'per_event'"


def is_held_event_sql(event: str) -> str:
    """Build the condition that a release has removed the workflow or trigger of a queued event."""
    return f"""EXISTS (
  SELECT FROM workflow_definitions own
  WHERE own.id = {event}.definition_id AND own.release IS NOT NULL
    AND NOT ({event}.event = '{FOLLOW_UP}' AND own.deleted_at IS NULL) AND NOT EXISTS (
    SELECT FROM LATERAL jsonb_array_elements(own.body -> 'on') WITH ORDINALITY each (entry, rule)
    WHERE own.deleted_at IS NULL AND {event_types_sql("each.entry")} ? {event}.event))"""


def finding_matches_sql(trigger: str, severity: str, tool: str) -> str:
    """Build the condition that an event meets a trigger's minimum severity, and comes from one of its tools.

    An event without a severity passes, because a stored trigger has only the types that can meet its minimum.
    """
    is_severe = f"({minimums_met_sql(severity)} ? ({trigger} ->> 'min_severity'))"
    return f"{is_severe} IS NOT FALSE AND {accepts_sql(trigger, 'tools', tool)}"


def accepts_sql(trigger: str, key: str, value: str) -> str:
    """Build the condition that `value` is in a trigger's list `key`, or that it has no such list."""
    return f"(NOT {trigger} ? '{key}' OR {trigger} -> '{key}' ? {value})"


_SUBSCRIBED_EVENTS: Final = f"""
SELECT DISTINCT jsonb_array_elements_text({event_types_sql("o.entry")}) AS event
FROM workflow_definitions d CROSS JOIN {triggers_sql("d")} o (entry, rule)
WHERE d.workspace_id = $workspace_id AND d.deleted_at IS NULL AND d.body ? 'on'
"""

# The projects lane queues a finding for the projects of a scope, once it has updated their membership.
_QUEUE_EVENTS: Final = f"""
INSERT INTO pending_triggers (workspace_id, definition_id, hops, event, rule, run_id, target_id, host,
                              event_id)
SELECT DISTINCT d.workspace_id, d.id, least(coalesce(h.hops, $hops::int) + 1, {HOPS_EXCEEDED}), e.event,
       o.rule, h.id, t.id, a.value, e.id
FROM unnest($events::text[], $target_ids::uuid[], $asset_ids::uuid[], $service_ids::uuid[],
            $severities::text[], $ids::uuid[]) AS e (event, target_id, asset_id, service_id, severity, id)
LEFT JOIN asset_services s ON s.workspace_id = $workspace_id AND s.id = e.service_id
LEFT JOIN assets a ON a.workspace_id = $workspace_id AND a.id = coalesce(e.asset_id, s.asset_id)
LEFT JOIN LATERAL (
  SELECT c.id FROM {containing_sql("a")} c
  WHERE EXISTS (SELECT FROM run_targets WHERE run_id = $run_id AND target_id = c.id {AS_LOOKUP})
) scanned ON true
JOIN targets t ON t.workspace_id = $workspace_id AND t.id = coalesce(scanned.id, e.target_id, a.target_id)
  AND t.deleted_at IS NULL
LEFT JOIN job_histories h ON h.workspace_id = $workspace_id AND h.id = $run_id
JOIN workflow_definitions d ON d.workspace_id = $workspace_id AND d.deleted_at IS NULL AND d.body ? 'on'
CROSS JOIN {triggers_sql("d")} o (entry, rule)
WHERE {collects_sql("o.entry", "e.event")}
  AND {finding_matches_sql("o.entry", "e.severity", "$tool_id::text")}
  AND (NOT {is_finding_event_sql("e.event")} OR (o.entry -> 'scope') - 'projects' IS DISTINCT FROM '{{}}')
  AND h.kind IS DISTINCT FROM '{IMPORT_KIND}'
"""


@dataclass(frozen=True, slots=True)
class Discoverer:
    """The run and tool whose scan results caused a set of events."""

    workspace_id: UUID
    run_id: UUID | None
    tool_id: str | None = None


async def queue_target_triggers(
    conn: Connection, workspace_id: UUID, event: str, target_ids: Sequence[UUID], *, hops: int = 0
) -> None:
    """Queue `event` once per target, for each saved scan that is configured to start on that event.

    Runs can trigger one another through events. `hops` is the number of runs in the chain that led to this
    event, and is used to stop endless loops.
    """
    rows = [
        (event, target_id, None, None, None, event_id(event, target_subject(target_id)))
        for target_id in target_ids
    ]
    await _queue_events(conn, Discoverer(workspace_id, None), rows, hops)


async def queue_discovery_triggers(
    conn: Connection, discoverer: Discoverer, envelopes: Sequence[Envelope]
) -> None:
    """Queue a run's discovery events, such as a new host, for the saved scans that start on such events."""
    found = [event for event in envelopes if event.type in TRIGGER_EVENTS]
    if not found:
        return
    subscribed = await query.fetch_values(conn, _SUBSCRIBED_EVENTS, workspace_id=discoverer.workspace_id)
    rows = [
        (event.type, *_event_columns(event.data), event.id) for event in found if event.type in subscribed
    ]
    await _queue_events(conn, discoverer, rows, hops=0)


async def _queue_events(
    conn: Connection, discoverer: Discoverer, rows: Sequence[Sequence[object]], hops: int
) -> None:
    if rows:
        arrays = query.arrays(rows, "events", "target_ids", "asset_ids", "service_ids", "severities", "ids")
        await query.execute(conn, _QUEUE_EVENTS, **asdict(discoverer), **arrays, hops=hops)


def _event_columns(data: Mapping[str, object]) -> tuple[object, ...]:
    """Extract an event's target id, asset id, service id and severity."""
    ids = (data.get(name) for name in ("target_id", "asset_id", "service_id"))
    severity = data.get("severity")
    return (*(UUID(str(value)) if value else None for value in ids), str(severity) if severity else None)
