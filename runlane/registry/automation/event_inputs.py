# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Queuing of Runlane's own events for the definitions that take an event as their input.

The integrations lane calls this in the transaction that deduplicates its events, as it does for tasks with
`on=`. `event_runs` then starts one run for each queued event.

Source: `docs/guides/workflows/findings.md`.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final
from uuid import UUID

from runlane.bridge.events import EVENT_CATALOG
from runlane.bridge.events.filters import matches
from runlane.db import query
from runlane.db.connection import Connection, Record, encode_json
from runlane.inventory.event_filters import locate_events
from runlane.inventory.trigger_queue import triggers_sql
from runlane.work.chains import find_event_hops
from runlane.work.triggers import TaskEvent
from runlane_sdk._engine.definitions.triggers import list_input_events
from runlane_sdk.event_filter import EventFilter

_RUN_ENDS: Final = (EVENT_CATALOG.workflow.run.completed.name, EVENT_CATALOG.workflow.run.failed.name)

# A subscription counts from its first version, so that a deploy loses no event that the lane has yet to read.
_SUBSCRIPTIONS: Final = f"""
SELECT d.workspace_id, d.id AS definition_id, o.entry, coalesce((
  SELECT min(v.saved_at) FROM definition_versions v
  WHERE v.definition_id = d.id AND v.body -> 'on' @> '[{{"per_event": true}}]'), d.created_at) AS since
FROM workflow_definitions d CROSS JOIN {triggers_sql("d")} o (entry, rule)
WHERE d.workspace_id = ANY ($1::uuid[]) AND d.deleted_at IS NULL AND d.body ? 'on' AND o.entry ? 'per_event'
"""

_ENDED_RUNS: Final = """
SELECT id::text, definition ->> 'name' AS name, next_id, parent_id
FROM job_histories WHERE workspace_id = $1 AND id = ANY ($2::uuid[])
"""

_QUEUE: Final = """
INSERT INTO pending_triggers (workspace_id, definition_id, hops, event, event_id, run_id, queued_at, input)
SELECT $workspace_id, e.definition_id, e.hops, e.type, e.id, e.run_id, e.time, e.input::jsonb
FROM unnest($definition_ids::uuid[], $hops::int[], $types::text[], $ids::uuid[], $run_ids::uuid[],
            $times::timestamptz[], $inputs::text[])
  WITH ORDINALITY AS e (definition_id, hops, type, id, run_id, time, input, ordinal)
ORDER BY e.ordinal
"""


@dataclass(frozen=True, slots=True)
class _Subscription:
    workspace_id: UUID
    definition_id: UUID
    entry: dict[str, Any]
    """A stored `Trigger`."""
    since: datetime

    def build_filter(self) -> EventFilter:
        return EventFilter(
            **{name: self.entry[name] for name in self.entry.keys() & EventFilter.model_fields}
        )

    def accepts_end(self, run: Record | None) -> bool:
        """Apply the rules of `queue_run_triggers` to the run whose end an event reports, if any."""
        if run is None:
            return "definitions" not in self.entry
        names = self.entry.get("definitions", [] if run["parent_id"] else [run["name"]])
        return not run["next_id"] and run["name"] in names


async def match_events(conn: Connection, events: Sequence[TaskEvent]) -> list[tuple[TaskEvent, UUID]]:
    """Pair events, in the order of each workspace, with the ids of the definitions that take them."""
    by_workspace = defaultdict(list)
    for event in events:
        if event.facts.type in list_input_events():
            by_workspace[event.facts.workspace_id].append(event)
    if not by_workspace:
        return []
    subscriptions = await query.fetch_all(conn, _SUBSCRIPTIONS, _Subscription, list(by_workspace))
    pairs = []
    for workspace_id, own_events in by_workspace.items():
        if own := [each for each in subscriptions if each.workspace_id == workspace_id]:
            pairs += await _match_workspace(conn, workspace_id, own_events, own)
    return pairs


async def _match_workspace(
    conn: Connection, workspace_id: UUID, events: Sequence[TaskEvent], subscriptions: Sequence[_Subscription]
) -> list[tuple[TaskEvent, UUID]]:
    filters = [each.build_filter() for each in subscriptions]
    await locate_events(conn, workspace_id, filters, [event.facts for event in events])
    ends = {each.envelope.id: each.facts.data["run_id"] for each in events if each.facts.type in _RUN_ENDS}
    rows = await conn.fetch(_ENDED_RUNS, workspace_id, list(ends.values())) if ends else []
    runs = {row["id"]: row for row in rows}
    pairs = []
    for event in events:
        run = runs.get(ends.get(event.envelope.id))
        definition_ids = {
            each.definition_id
            for each, event_filter in zip(subscriptions, filters, strict=True)
            if event.time >= each.since and matches(event_filter, event.facts) and each.accepts_end(run)
        }
        pairs += [(event, definition_id) for definition_id in definition_ids]
    return pairs


async def queue_events(conn: Connection, events: Sequence[TaskEvent]) -> None:
    """Queue each event once for each definition that takes it. The caller must deduplicate the events."""
    by_workspace = defaultdict(list)
    for event, definition_id in await match_events(conn, events):
        by_workspace[event.facts.workspace_id].append((event, definition_id))
    for workspace_id, pairs in by_workspace.items():
        all_hops = await find_event_hops(conn, workspace_id, [event.envelope for event, _ in pairs])
        await query.execute(
            conn,
            _QUEUE,
            workspace_id=workspace_id,
            definition_ids=[definition_id for _, definition_id in pairs],
            hops=[hops + 1 for hops in all_hops],
            types=[event.envelope.type for event, _ in pairs],
            ids=[event.envelope.id for event, _ in pairs],
            run_ids=[event.envelope.data.get("run_id") for event, _ in pairs],
            times=[event.time for event, _ in pairs],
            inputs=[encode_json(event.payload) for event, _ in pairs],
        )
