# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The events that a member who is limited to projects may be told about."""

from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Final
from uuid import UUID

from runlane.bridge.events import BusEvent
from runlane.bridge.events.filters import EventFacts
from runlane.db.connection import Connection
from runlane.inventory.event_filters import select_events
from runlane.inventory.locations import affected_locations_sql
from runlane_sdk.event_filter import EventFilter
from runlane_sdk.scope import Scope

_TYPES: Final = ("asset.*", "vulnerability.*", "project.summarized")
"""Events about runs, jobs and targets can name the hosts of other projects."""

_HOSTS: Final = f"""
SELECT wanted.id::text, ARRAY(
  SELECT asset_id::text FROM {affected_locations_sql("wanted")} l WHERE workspace_id = $1)
FROM unnest($2::uuid[]) AS wanted (id)
"""


async def limit_events(
    conn: Connection, workspace_id: UUID, project_ids: Collection[UUID], events: Sequence[BusEvent]
) -> list[BusEvent]:
    """Return the events about the hosts and findings of these projects, in order.

    A finding that they share with another project is named after one of their own hosts.
    """
    if not project_ids:  # An empty scope would select everything.
        return []
    wanted = EventFilter(types=_TYPES, scope=Scope(projects=sorted(map(str, project_ids))))
    by_facts = {EventFacts.of(event.envelope): event for event in events}
    matches = await select_events(conn, workspace_id, wanted, by_facts)
    findings = {each.data["vulnerability_id"] for each in matches if "vulnerability_id" in each.data}
    hosts = {row[0]: row[1] for row in await conn.fetch(_HOSTS, workspace_id, findings)}
    candidates: dict[EventFacts, EventFacts] = {}
    for facts in matches:
        if finding := facts.data.get("vulnerability_id"):
            for host in filter(None, dict.fromkeys([facts.data.get("asset_id"), *hosts[finding]])):
                candidates[replace(facts, data={"asset_id": host}, scopes=[])] = facts
    own: dict[EventFacts, object] = {}
    for each in await select_events(conn, workspace_id, wanted, candidates):
        own.setdefault(candidates[each], each.data["asset_id"])
    return [
        _rename(by_facts[facts], own[facts]) if facts in own else by_facts[facts]
        for facts in matches
        if facts in own or "vulnerability_id" not in facts.data
    ]


def _rename(event: BusEvent, asset_id: object) -> BusEvent:
    data = dict(event.envelope.data)
    if data.get("asset_id") != asset_id:
        data = {name: value for name, value in data.items() if name not in ("url", "service_id")}
    return event._replace(envelope=event.envelope._replace(data=data | {"asset_id": asset_id}))
