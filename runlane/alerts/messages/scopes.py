# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Events as a receiver with a scope sees them: an integration, or a member who is limited to projects.

No message names a host outside the scope. A scope with projects is a team, which is also told of no other
team's run, schedule or member. Source: `docs/guides/projects.md`.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final
from uuid import UUID

from runlane.alerts.messages.model import EventSummary
from runlane.bridge.events import Envelope
from runlane.db.connection import Connection, Record
from runlane.db.lookups import lookup_sql
from runlane.inventory.event_filters import select_ids
from runlane.inventory.findings.locations import MAX_LISTED
from runlane.inventory.projects.service import OTHER_TEAM, list_other_teams
from runlane_sdk.scope import Scope

_SHARED: Final = "(shared with other teams)"

_FINDING_HOSTS: Final = f"""
SELECT DISTINCT ON (v.id, a.value) v.id::text AS finding_id, a.id::text AS asset_id, a.value AS host, l.url,
  l.port, l.applies
FROM unnest($2::uuid[]) AS wanted (id), {lookup_sql("vulnerabilities", "id = wanted.id")} v, LATERAL (
  SELECT asset_id, url, port, runlane_location_applies(status, v.status) AS applies FROM finding_locations
  WHERE finding_id = v.id UNION SELECT v.asset_id, v.url, v.port, true) l,
  {lookup_sql("assets", "id = l.asset_id", "id, value")} a
WHERE v.workspace_id = $1 ORDER BY v.id, a.value, NOT l.applies, l.port IS DISTINCT FROM v.port, l.url
"""

_OWN_RUNS: Final = """
SELECT id::text FROM job_histories WHERE workspace_id = $1 AND id = ANY ($2) AND project_id = ANY ($3::uuid[])
UNION ALL SELECT id::text FROM schedules WHERE workspace_id = $1 AND id = ANY ($2)
  AND run -> 'scope' <@ jsonb_build_object('projects', $3::uuid[])
"""


def get_team_scope(project_ids: Collection[UUID]) -> Scope:
    return Scope(projects=sorted(map(str, project_ids)))


async def limit_to_scope(
    conn: Connection, scope: Scope, events: Sequence[EventSummary]
) -> list[EventSummary]:
    """Rewrite the payloads of one workspace's events, and set what `describe_events` must replace."""
    if not (scope and events):
        return list(events)
    workspace_id = events[0].workspace_id

    def list_ids(*names: str) -> set[object]:
        return {key for event in events for name in names if (key := event.data.get(name))}

    hosts: dict[object, list[Record]] = defaultdict(list)
    for row in await conn.fetch(_FINDING_HOSTS, workspace_id, list_ids("vulnerability_id")):
        hosts[row["finding_id"]].append(row)
    keys = (
        {row["asset_id"] for rows in hosts.values() for row in rows} | list_ids("asset_id") if hosts else ()
    )
    inside = await select_ids(conn, workspace_id, scope, "asset_id", keys)
    runs = await conn.fetch(_OWN_RUNS, workspace_id, list_ids("run_id", "schedule_id"), scope.projects)
    own_runs, others = {row[0] for row in runs}, await list_other_teams(conn, workspace_id, scope.projects)

    limited = []
    for event in events:
        data, hidden = event.data, dict[str, Any](run_targets=None)
        source = data.get("schedule_id") or data.get("run_id")
        if event.type.startswith(("asset.", "vulnerability.")):
            hidden["run"] = None
        elif scope.projects and source and source not in own_runs:
            hidden |= {"input": None, "started_by": "a member"}
            hidden |= dict.fromkeys(("run", *filter(data.get, ("name", "reason", "question"))), _SHARED)
        if rows := hosts.get(data.get("vulnerability_id")):
            hidden |= _choose_own_host(data.get("asset_id"), rows, inside)
        if data.get("assignee") in others:
            hidden |= {"assignee": OTHER_TEAM, "member_id": None}
        if isinstance(changes := data.get("changes"), list | tuple | Mapping):
            kept = [each for each in changes if each.removesuffix(".").rpartition(" ")[2] not in others]
            hidden["changes"] = {key: changes[key] for key in kept} if isinstance(changes, Mapping) else kept
        payload = {name: hidden.get(name, value) for name, value in data.items()}
        limited.append(replace(event, data=payload, hidden=hidden, projects=scope.projects))
    return limited


def _choose_own_host(named_id: object, hosts: Sequence[Record], inside: Collection[object]) -> dict[str, Any]:
    """Return the fields that differ for a finding that has, or was named after, a host outside the scope."""
    others = [row["host"] for row in hosts if row["asset_id"] not in inside]
    own = [row for row in hosts if row["asset_id"] in inside and row["applies"]]
    if named_id in inside and not others:
        return {}
    fields = {"hosts": [row["host"] for row in own[:MAX_LISTED]], "addresses": None, "other_hosts": others}
    if not own:  # It has left the scope, but its ticket still gets comments.
        fields |= dict.fromkeys(("url", "evidence", "reproduction", "has_left"))
        return fields if named_id in inside else fields | {"host": "a host outside this scope", "port": None}
    chosen = next((row for row in hosts if row["asset_id"] == named_id and named_id in inside), own[0])
    return fields | {name: chosen[name] for name in ("asset_id", "host", "url", "port")}


async def limit_envelopes(conn: Connection, scope: Scope, events: Sequence[Envelope]) -> list[Envelope]:
    """Like `limit_to_scope`, for the events of which only the payload and title are needed."""
    limited = await limit_to_scope(conn, scope, [EventSummary.of(each) for each in events])
    return [event._replace(data=dict(each.data)) for event, each in zip(events, limited, strict=True)]
