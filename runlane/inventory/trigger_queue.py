# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The queue of events that will trigger a run of a saved scan definition. `automation.triggers` consumes it.

Events are queued in the transaction that emits them, with plain inserts that never block each other. Those of
projects and applications are queued by the projects lane.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final
from uuid import UUID

from runlane.bridge.events import EVENT_CATALOG, Envelope
from runlane.bridge.events.digests import meets_minimum_sql
from runlane.bridge.events.policy import TRIGGER_EVENTS
from runlane.core.names import IMPORT_KIND
from runlane.db.connection import Connection
from runlane.db.containment import containing_sql

MAX_HOPS: Final = 3
"""The maximum length of a chain of runs that trigger each other. A constraint on `hops` enforces it too."""

HOPS_EXCEEDED: Final = MAX_HOPS + 1
"""The hop count that marks a trigger chain as too long. It emits `workflow.trigger.stopped`."""

FINDING_EVENT: Final = EVENT_CATALOG.vulnerability.detected.name

TRIGGER_ENTRIES_SQL: Final = "jsonb_array_elements(d.body -> 'on') WITH ORDINALITY AS o (entry, rule)"
"""SQL that expands the triggers of the definition aliased `d` into numbered rows aliased `o`."""
TRIGGER_TYPES_SQL: Final = "coalesce(o.entry -> 'types', jsonb_build_array(o.entry))"
"""SQL for the JSON array of the event types of the trigger aliased `o`."""


def severity_matches_sql(severity: str) -> str:
    """Build a condition for whether a finding's severity meets the minimum of the trigger aliased `o`.

    NULL stands for another event, and passes: a stored trigger has only the types that can meet its minimum.
    """
    return meets_minimum_sql(severity, "o.entry ->> 'min_severity'") + " IS NOT FALSE"


def filter_matches_sql(key: str, value: str) -> str:
    """Build a SQL condition for whether an event passes one filter of a trigger that starts a scan.

    `key` names the filter, and `value` is a SQL expression for the event's value. For example, with the key
    `tools`, the trigger `{"tools": ["mine"]}` accepts only the value `mine`. A trigger without that key
    accepts any value. The query must provide the trigger's JSON as `o.entry`.
    """
    return f"(NOT o.entry ? '{key}' OR o.entry -> '{key}' ? {value})"


_SUBSCRIBED_EVENTS: Final = f"""
SELECT DISTINCT jsonb_array_elements_text({TRIGGER_TYPES_SQL}) AS event
FROM workflow_definitions d CROSS JOIN LATERAL {TRIGGER_ENTRIES_SQL}
WHERE d.workspace_id = $1 AND d.deleted_at IS NULL AND d.body ? 'on'
"""

# The projects lane queues a finding for the projects of a scope, once it has updated their membership.
_QUEUE_EVENTS: Final = f"""
INSERT INTO pending_triggers (workspace_id, definition_id, hops, event, rule, run_id, target_id, host)
SELECT DISTINCT d.workspace_id, d.id, least(coalesce(h.hops, $3::int) + 1, {HOPS_EXCEEDED}), e.event,
       o.rule, h.id, t.id, a.value
FROM unnest($4::text[], $5::uuid[], $6::uuid[], $7::uuid[], $8::text[])
  AS e (event, target_id, asset_id, service_id, severity)
LEFT JOIN asset_services s ON s.workspace_id = $1 AND s.id = e.service_id
LEFT JOIN assets a ON a.workspace_id = $1 AND a.id = coalesce(e.asset_id, s.asset_id)
LEFT JOIN LATERAL (
  SELECT c.id FROM {containing_sql("a")} c
  WHERE EXISTS (SELECT FROM run_targets WHERE run_id = $2 AND target_id = c.id OFFSET 0)) scanned ON true
JOIN targets t ON t.workspace_id = $1 AND t.id = coalesce(scanned.id, e.target_id, a.target_id)
  AND t.deleted_at IS NULL
LEFT JOIN job_histories h ON h.workspace_id = $1 AND h.id = $2
JOIN workflow_definitions d ON d.workspace_id = $1 AND d.deleted_at IS NULL AND d.body ? 'on'
CROSS JOIN LATERAL {TRIGGER_ENTRIES_SQL}
WHERE {TRIGGER_TYPES_SQL} ? e.event AND {filter_matches_sql("tools", "$9::text")}
  AND {severity_matches_sql("e.severity")}
  AND (e.event <> '{FINDING_EVENT}' OR (o.entry -> 'scope') - 'projects' IS DISTINCT FROM '{{}}')
  AND h.kind IS DISTINCT FROM '{IMPORT_KIND}'
"""

# Most runs match no trigger, and their targets are then not read. The planner expects a new run to have a
# single target, and would otherwise look for triggers once per target. OFFSET 0 forces a lookup by id.
_QUEUE_RUN_END: Final = f"""
WITH matching AS MATERIALIZED (
  SELECT d.workspace_id, d.id, h.hops, o.rule
  FROM job_histories h
  JOIN workflow_definitions d ON d.workspace_id = h.workspace_id AND d.deleted_at IS NULL AND d.body ? 'on'
  CROSS JOIN LATERAL {TRIGGER_ENTRIES_SQL}
  WHERE h.id = $1 AND h.kind <> '{IMPORT_KIND}' AND {TRIGGER_TYPES_SQL} ? $2
    AND {filter_matches_sql("definitions", "(h.definition ->> 'name')")}
)
INSERT INTO pending_triggers (workspace_id, definition_id, hops, event, rule, run_id, target_id, host)
SELECT m.workspace_id, m.id, least(m.hops + 1, {HOPS_EXCEEDED}), $2, m.rule, $1, t.id, x.host
FROM matching m, run_targets r
CROSS JOIN LATERAL (SELECT id, deleted_at FROM targets WHERE id = r.target_id OFFSET 0) t
LEFT JOIN run_hosts x ON r.is_partial AND x.run_id = $1 AND x.target_id = r.target_id
WHERE r.run_id = $1 AND t.deleted_at IS NULL AND EXISTS (SELECT FROM matching)
"""

_QUEUE_APPLICATION_EVENTS: Final = f"""
INSERT INTO pending_triggers (workspace_id, definition_id, hops, event, rule)
SELECT d.workspace_id, d.id, 1, e.event, o.rule
FROM workflow_definitions d CROSS JOIN LATERAL {TRIGGER_ENTRIES_SQL}
JOIN unnest($2::text[]) AS e (event) ON {TRIGGER_TYPES_SQL} ? e.event
WHERE d.workspace_id = $1 AND d.deleted_at IS NULL AND d.body ? 'on'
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
    if target_ids:
        nulls = [None] * len(target_ids)
        columns = ([event] * len(target_ids), list(target_ids), nulls, nulls, nulls)
        await conn.execute(_QUEUE_EVENTS, workspace_id, None, hops, *columns, None)


async def queue_discovery_triggers(
    conn: Connection, discoverer: Discoverer, envelopes: Sequence[Envelope]
) -> None:
    """Queue a run's discovery events, such as a new host, for the saved scans that start on such events."""
    found = [event for event in envelopes if event.type in TRIGGER_EVENTS]
    if not found:
        return
    subscribed = {row["event"] for row in await conn.fetch(_SUBSCRIBED_EVENTS, discoverer.workspace_id)}
    if matching := [event for event in found if event.type in subscribed]:
        columns = zip(*((event.type, *_event_columns(event.data)) for event in matching), strict=True)
        await conn.execute(
            _QUEUE_EVENTS,
            discoverer.workspace_id,
            discoverer.run_id,
            0,
            *map(list, columns),
            discoverer.tool_id,
        )


async def queue_run_triggers(conn: Connection, run_id: UUID, event: str) -> None:
    """Queue `event`, which reports the end of a run, for each saved scan that this event triggers.

    The event is queued once for each whole target and each single host of the ended run.
    """
    await conn.execute(_QUEUE_RUN_END, run_id, event)


async def queue_application_triggers(conn: Connection, workspace_id: UUID, events: Collection[str]) -> None:
    """Queue an application's events, given as `emitted:NAME`, for the definitions that they trigger."""
    await conn.execute(_QUEUE_APPLICATION_EVENTS, workspace_id, list(events))


def _event_columns(data: Mapping[str, object]) -> tuple[object, ...]:
    """Extract an event's target id, asset id, service id and severity."""
    ids = (data.get(name) for name in ("target_id", "asset_id", "service_id"))
    severity = data.get("severity")
    return (*(UUID(str(value)) if value else None for value in ids), str(severity) if severity else None)
