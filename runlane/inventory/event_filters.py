# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The parts of event filters that need the inventory: validating a scope, and finding the events in it.

An event is in a scope if it concerns at least one of the scope's hosts, according to the current inventory.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final
from uuid import UUID

from runlane.bridge.bus.queries import EventPage, EventSearch, list_events
from runlane.bridge.events import LEAVES, Severity
from runlane.bridge.events.digests import get_severity
from runlane.bridge.events.filters import EventFacts, check_filter, list_types, matches
from runlane.core.errors import Invalid, Refused
from runlane.db import query
from runlane.db.connection import Connection, encode_json
from runlane.db.containment import contained_sql
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.db.pagination import PageRequest
from runlane.inventory.projects.membership import match_rules_sql
from runlane.inventory.scopes import Scope, resolve_scope
from runlane_sdk.event_filter import EventFilter

SEARCH_CHUNK_SIZE: Final = 1_000
MAX_SEARCH_CHUNKS: Final = 10
"""Chunks of events that are searched for one page. The cursor continues from there."""


def _referenced_sql(table: str, alias: str, field: str) -> str:
    """Build a join operand with the row of `table` that the reference `r` names in a payload field."""
    row = lookup_sql(table, f"id = r.id AND r.field = '{field}'")
    return f"JOIN {row} {alias} ON {alias}.workspace_id = $workspace_id"


# A reference stands for hosts or, with `is_tree`, also for all below them.
# Project rules are evaluated here too, because the projects lane may not have seen a new host yet, or may
# already have removed one that has gone. Each row has a reference and what contains it: the ID of a project,
# or the position in `$scopes`, which have no projects. So fifty teams cost one query, like one.
_REFERENCES_IN_SCOPE: Final = f"""
WITH refs AS (SELECT * FROM unnest($fields::text[], $ids::uuid[]) AS r (field, id)
), runs AS (SELECT x.id, x.project_id FROM refs r {_referenced_sql("job_histories", "x", "run_id")}
), scheduled AS (
  SELECT x.id, x.run -> 'scope' AS scope FROM refs r {_referenced_sql("schedules", "x", "schedule_id")}
), places (ref, network_id, value, is_tree, addresses) AS (  -- A host.
  SELECT r.id, x.network_id, x.value, false, x.addresses
  FROM refs r {_referenced_sql("assets", "x", "asset_id")}
  UNION ALL  -- The hosts of a finding.
  SELECT r.id, a.network_id, a.value, false, a.addresses
  FROM refs r {_referenced_sql("vulnerabilities", "x", "vulnerability_id")},
    LATERAL (SELECT x.asset_id UNION SELECT asset_id FROM finding_locations
             WHERE finding_id = x.id AND runlane_location_applies(status, x.status)) l,
    {lookup_sql("assets", "id = l.asset_id")} a
  UNION ALL  -- The host of a service.
  SELECT r.id, a.network_id, a.value, false, a.addresses
  FROM refs r {_referenced_sql("asset_services", "x", "service_id")},
    {lookup_sql("assets", "id = x.asset_id")} a
  UNION ALL  -- The host of a job, or its whole target.
  SELECT r.id, x.network_id, x.spec ->> 'host', x.asset_id IS NULL, NULL
  FROM refs r {_referenced_sql("jobs", "x", "job_id")}
  UNION ALL  -- A target.
  SELECT r.id, x.network_id, x.value, true, NULL
  FROM refs r {_referenced_sql("targets", "x", "target_id")}
  UNION ALL  -- The targets of a run, or the hosts that it selected in them.
  SELECT h.id, t.network_id, coalesce(x.host, t.value), NOT r.is_partial, NULL
  FROM runs h CROSS JOIN {lookup_sql("run_targets", "run_id = h.id")} r
  CROSS JOIN {lookup_sql("targets", "id = r.target_id")} t
  LEFT JOIN {lookup_sql("run_hosts", "run_id = h.id AND target_id = t.id AND r.is_partial")} x ON true
  UNION ALL  -- The targets that a schedule selects by ID or tag.
  SELECT s.id, t.network_id, t.value, true, NULL
  FROM scheduled s JOIN targets t ON t.workspace_id = $workspace_id
  WHERE t.deleted_at IS NULL AND (s.scope -> 'targets' ? t.id::text OR s.scope -> 'tags' ?| t.tags)
  UNION ALL  -- The hosts that a schedule selects by tag.
  SELECT s.id, a.network_id, a.value, false, NULL
  FROM scheduled s JOIN assets a ON a.workspace_id = $workspace_id
  WHERE a.tags <> '{{}}' AND a.deleted_at IS NULL AND s.scope -> 'tags' ?| a.tags
  UNION ALL  -- The hosts, wildcards and ranges that a schedule lists.
  SELECT s.id, NULL, ltrim(entry, '*.'), entry ~ '[*/]', NULL
  FROM scheduled s, jsonb_array_elements_text(s.scope -> 'hosts') entry
  UNION ALL  -- The hosts of a schedule's projects.
  SELECT s.id, a.network_id, a.value, false, NULL
  FROM scheduled s, jsonb_array_elements_text(s.scope -> 'projects') entry,
    {lookup_sql("project_assets", "project_id = entry::uuid")} m, {lookup_sql("assets", "id = m.asset_id")} a
), hosts AS MATERIALIZED (
  SELECT $workspace_id::uuid AS workspace_id, p.ref, p.network_id, p.value, p.is_tree, at.path,
    at.path || '~' AS path_end, coalesce(a.id, p.ref) AS id, coalesce(p.addresses, a.addresses) AS addresses,
    a.tags
  FROM places p
  CROSS JOIN LATERAL (SELECT runlane_path(p.network_id, p.value) COLLATE "C" AS path {AS_LOOKUP}) at
  LEFT JOIN {lookup_sql("assets", "workspace_id = $workspace_id AND path = at.path")} a ON true
), scopes AS (
  SELECT (number - 1)::text AS key, scope
  FROM unnest($scopes::text[]::jsonb[]) WITH ORDINALITY s (scope, number) WHERE scope <> '{{}}'
), {match_rules_sql("hosts a", "cardinality($project_ids::uuid[]) > 0")}
SELECT ref::text, key FROM hosts h, scopes
WHERE runlane_in_scope(scope, $workspace_id, network_id, value) OR is_tree AND (
  EXISTS (SELECT FROM {contained_sql("h", "targets")} t
          WHERE scope -> 'targets' ? t.id::text OR scope -> 'tags' ?| t.tags)
  OR scope ? 'tags' AND EXISTS (
    SELECT FROM assets a
    WHERE a.workspace_id = $workspace_id AND a.tags <> '{{}}' AND a.path ^@ h.path
      AND scope -> 'tags' ?| a.tags)
  OR EXISTS (SELECT FROM jsonb_array_elements_text(scope -> 'hosts') entry
             WHERE runlane_path(h.network_id, ltrim(entry, '*.')) ^@ h.path))
UNION SELECT r.id::text, key FROM scopes, refs r {_referenced_sql("targets", "x", "target_id")}
  WHERE scope -> 'tags' ?| x.tags
UNION SELECT ref::text, project_id::text FROM hosts h JOIN matched m ON m.asset_id = h.id
UNION SELECT ref::text, project_id::text
  FROM hosts h, {lookup_sql("project_assets", "workspace_id = h.workspace_id AND asset_id = h.id")} m
UNION SELECT ref::text, project_id::text FROM hosts h, LATERAL (
  SELECT DISTINCT project_id FROM {contained_sql("h")} a,
    {lookup_sql("project_assets", "workspace_id = a.workspace_id AND asset_id = a.id")} m
  WHERE h.is_tree AND cardinality($project_ids) > 0) m
UNION SELECT id::text, project_id::text FROM runs
UNION SELECT id::text, jsonb_array_elements_text(scope -> 'projects') FROM scheduled
"""


async def resolve_filter(
    conn: Connection,
    workspace_id: UUID,
    event_filter: EventFilter,
    available: Collection[str] = LEAVES,
    receiver: str = "This request",
) -> EventFilter:
    """Validate a filter for a `receiver` of the `available` event types, and resolve its scope.

    Raises:
        Invalid: `filter.no_match` if the filter, or an entry of its `types`, can never match.
        Invalid, NotFound: As for `resolve_scope`.
    """
    check_filter(event_filter, available, receiver)
    return event_filter.model_copy(
        update={"scope": await resolve_scope(conn, workspace_id, event_filter.scope)}
    )


async def select_events(
    conn: Connection, workspace_id: UUID, event_filter: EventFilter, events: Iterable[EventFacts]
) -> list[EventFacts]:
    """Return the events of a workspace that match a resolved filter, in order."""
    own = [event for event in events if event.workspace_id == workspace_id]
    await locate_events(conn, workspace_id, [event_filter], own)
    return [event for event in own if matches(event_filter, event)]


async def select_ids(
    conn: Connection, workspace_id: UUID, scope: Scope, field: str, ids: Iterable[object]
) -> set[object]:
    """Return those of `ids` that are in a resolved scope. `field`, such as `asset_id`, says what they are."""
    events = [EventFacts(workspace_id, "", Severity.INFO, data={field: key}) for key in ids]
    return {e.data[field] for e in await select_events(conn, workspace_id, EventFilter(scope=scope), events)}


async def locate_events(
    conn: Connection,
    workspace_id: UUID,
    filters: Sequence[EventFilter],
    events: Sequence[EventFacts],
    *,
    has_names: bool = False,
) -> None:
    """Add to the `scopes` of a workspace's events, so that `matches` can compare them with these filters.

    With `has_names`, the scopes are not resolved yet. Names that this workspace lacks then match nothing.
    """
    scopes = {each.scope: each.scope for each in filters if each.scope}
    if has_names:
        scopes = {scope: await _resolve_known(conn, workspace_id, scope) for scope in scopes}
    conditions = {(each.types, each.min_severity): each for each in filters if each.scope}.values()
    by_reference: dict[tuple[str, str], list[EventFacts]] = defaultdict(list)
    for event in events:
        if event.workspace_id == workspace_id and any(
            matches(e, event, ignore_scope=True) for e in conditions
        ):
            for reference in event.references:
                by_reference[reference].append(event)
    if not by_reference:
        return
    by_key: dict[str, list[Scope]] = defaultdict(list)
    for number, (scope, resolved) in enumerate(scopes.items()):
        for key in (str(number), *resolved.targets, *resolved.projects):
            by_key[key].append(scope)
    rows = await query.fetch_records(
        conn,
        _REFERENCES_IN_SCOPE,
        workspace_id=workspace_id,
        scopes=[encode_json(each.model_copy(update={"projects": []}).as_json()) for each in scopes.values()],
        project_ids=list({key for each in scopes.values() for key in each.projects}),
        **query.arrays(by_reference, "fields", "ids"),
    )
    containers = {key: [key] for _, key in by_reference}
    for key, container in rows:
        containers[key].append(container)
    for (_, key), found in by_reference.items():
        inside = {scope for container in containers[key] for scope in by_key.get(container, ())}
        for event in found:
            event.scopes.update(inside)


async def search_events(
    conn: Connection,
    workspace_id: UUID | None,
    event_filter: EventFilter,
    search: EventSearch,
    page: PageRequest,
) -> EventPage:
    """Validate a filter, and list the matching events of one workspace, or of all (None), newest first.

    If few events match, a page can be short or empty although it has a `next` cursor.

    Raises:
        Invalid, NotFound: As for `resolve_filter` and `list_events`.
        Invalid: `filter.workspace` if there is a scope but no workspace.
    """
    if workspace_id:
        event_filter = await resolve_filter(conn, workspace_id, event_filter)
    elif event_filter.scope:
        raise Invalid("A scope belongs to one workspace. Set `workspace` too.", code="filter.workspace")
    else:
        check_filter(event_filter)
    search = replace(search, types=list_types(event_filter) if event_filter else None)
    items, request = [], page
    for _ in range(MAX_SEARCH_CHUNKS):
        listing = await list_events(conn, workspace_id, search, request)
        rows = {
            EventFacts(
                row.workspace_id, row.type, get_severity(row.type, row.data), row.subject, row.data
            ): row
            for row in listing.items
        }
        if workspace_id:
            await locate_events(conn, workspace_id, [event_filter], list(rows))
        items += [row for facts, row in rows.items() if matches(event_filter, facts)]
        if len(items) >= page.limit or listing.next is None:
            break
        request = replace(page, after=listing.next, limit=SEARCH_CHUNK_SIZE)
    cursor = str(items[page.limit - 1].sequence) if len(items) > page.limit else listing.next
    return replace(listing, items=items[: page.limit], next=cursor)


async def _resolve_known(conn: Connection, workspace_id: UUID, scope: Scope) -> Scope:
    known: dict[str, list[str]] = defaultdict(list)
    for kind, entries in scope.as_json().items():
        for entry in entries:
            with suppress(Refused):
                known[kind] += getattr(
                    await resolve_scope(conn, workspace_id, Scope(**{kind: [entry]})), kind
                )
    return Scope(**known)
