# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""What events have caused: runs, work items, deliveries to integrations and dead letters."""

from collections.abc import Collection, Sequence
from enum import StrEnum
from typing import Final
from uuid import UUID

from runlane.core.read_models import described, read_model
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.lookups import lookup_sql


class ReactionKind(StrEnum):
    RUN = "run"
    WORKFLOW = "workflow"
    """A saved definition whose run has yet to start."""
    WORK_ITEM = "work_item"
    DELIVERY = "delivery"
    DEAD_LETTER = "dead_letter"


@read_model
class Reaction:
    """Something that an event has caused."""

    kind: ReactionKind = described("`workflow` stands for a run that has yet to start.")
    id: UUID
    name: str = described("The name of the run, workflow, task, integration or lane.")
    status: str
    detail: str | None = described("A run's key, or the error or HTTP status of the last attempt.")


_EVENTS: Final = "unnest($event_ids::uuid[]) AS e (id)"

# Each returns an event's ID, and the fields of a `Reaction` after `kind`.
_STATEMENTS: Final = {
    ReactionKind.RUN: f"""
SELECT e.id, h.id, h.name, h.status, h.key
FROM {_EVENTS}, {lookup_sql("run_triggers", "event_id = e.id")} t,
  {lookup_sql("job_histories", "id = t.run_id")} h
WHERE t.workspace_id = $workspace_id ORDER BY h.id
""",
    ReactionKind.WORKFLOW: """
SELECT DISTINCT g.event_id, d.id, d.name, 'waiting', g.key
FROM workflow_definitions d JOIN pending_triggers g ON g.definition_id = d.id
WHERE d.workspace_id = $workspace_id AND g.event_id = ANY ($event_ids::uuid[]) ORDER BY d.name
""",
    ReactionKind.WORK_ITEM: f"""
SELECT e.id, w.id, w.kind, w.status, w.reason
FROM {_EVENTS},
  {lookup_sql("work_items", "workspace_id = $workspace_id AND label = (SELECT 'event/' || e.id)")} w
ORDER BY w.id
""",
    ReactionKind.DELIVERY: f"""
SELECT e.id, d.id, i.name, d.state, coalesce(d.error, d.ticket, 'HTTP ' || d.status)
FROM {_EVENTS}, integrations i, {lookup_sql("deliveries", "integration_id = i.id AND event_id = e.id")} d
WHERE i.workspace_id = $workspace_id ORDER BY i.name, d.replay
""",
    ReactionKind.DEAD_LETTER: """
SELECT event_id, id, lane, status, coalesce(redrive_error, error) FROM dead_letters
WHERE workspace_id = $workspace_id AND event_id = ANY ($event_ids::uuid[]) AND status <> 'purging'
ORDER BY lane
""",
}


async def load_reactions(
    conn: Connection, workspace_id: UUID, event_ids: Sequence[UUID], kinds: Collection[ReactionKind]
) -> dict[UUID, list[Reaction]]:
    """Return the reactions of some `kinds` to a workspace's events, by event ID.

    A chat's digest counts for its first event only, and an email to a member for none.
    """
    found: dict[UUID, list[Reaction]] = {event_id: [] for event_id in event_ids}
    for kind in kinds if event_ids else ():
        rows = await query.fetch_records(
            conn, _STATEMENTS[kind], workspace_id=workspace_id, event_ids=event_ids
        )
        for event_id, *values in rows:
            found[event_id].append(Reaction(kind, *values))
    return found
