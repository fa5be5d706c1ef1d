# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Evaluation of which assets belong to which projects, and triggering of scans for newly added assets.

Membership is updated in two ways. Each asset that has changed is checked by itself, and a background task
checks all assets after a project's rules change. Both lock the project's row, so they never overlap with each
other or with a rule change. Both use only the current rules and assets, so they are safe to repeat.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final
from uuid import UUID, uuid4

from sqlalchemy import select

from runlane.bridge.bus import outbox
from runlane.bridge.events import EVENT_CATALOG, envelope
from runlane.bridge.events.digests import ANNOUNCEMENTS, minimums_met_sql
from runlane.bridge.events.payloads.automation import ProjectAssets, ProjectTriggerMatched
from runlane.core import names
from runlane.db import parking, query
from runlane.db.connection import Connection, Record
from runlane.db.containment import contained_sql, containing_sql, domain_sql
from runlane.db.lookups import lookup_sql
from runlane.db.tables import project_assets
from runlane.inventory.findings.conditions import IS_OPEN
from runlane.inventory.findings.locations import finding_sql, of_host_sql
from runlane.inventory.projects.assignment import assign_findings_of_hosts
from runlane.inventory.trigger_queue import (
    HOPS_EXCEEDED,
    MAX_HOPS,
    collects_sql,
    finding_matches_sql,
    triggers_sql,
)

CHUNK_SIZE: Final = 1_000
"""Assets evaluated per transaction."""

EVENT_SAMPLE_SIZE: Final = 100
"""The maximum number of asset ids in a membership event."""

REEVALUATION_INTERVAL_H: Final = 24
"""Hours between full evaluations, which pick up changes that have no event."""


@dataclass(frozen=True, slots=True)
class AffectedAsset:
    """The asset or service that an event is about, with the related finding and run, if any."""

    asset_id: UUID | None = None
    service_id: UUID | None = None
    finding_id: UUID | None = None
    run_id: UUID | None = None
    event_type: str | None = None


@dataclass(frozen=True, slots=True)
class _AssetOrigin:
    """An asset and the scan run that changed it, if any.

    A run can trigger another run, which can trigger a third. `hops` counts the triggers in the chain that led
    to this run, so that endless chains can be stopped.
    """

    asset_id: UUID
    run_id: UUID | None
    hops: int


_LOCK_PROJECTS: Final = """
SELECT id, name FROM projects WHERE workspace_id = $1 AND deleted_at IS NULL ORDER BY id FOR NO KEY UPDATE
"""


def match_rules_sql(hosts: str, condition: str) -> str:
    """Build CTEs that evaluate the rules of `$project_ids`. The last is `matched (project_id, asset_id)`.

    `hosts` is a FROM item with the alias `a` and the columns of `assets`, and `condition` filters it.
    """
    return f"""looked AS MATERIALIZED (
  SELECT a.workspace_id, a.id, t.id AS target_id, a.value, a.addresses, t.tags || a.tags AS tags
  FROM {hosts} CROSS JOIN {containing_sql("a")} t WHERE {condition}
), rules AS MATERIALIZED (
  SELECT s.project_id, s.kind, s.value FROM project_rules s WHERE s.project_id = ANY($project_ids::uuid[])
), facts AS MATERIALIZED (
  SELECT l.id, 'domain' AS kind, array_to_string(x.labels[n:], '.') AS value
  FROM looked l CROSS JOIN LATERAL (SELECT string_to_array(l.value, '.') AS labels) x
  CROSS JOIN LATERAL generate_subscripts(x.labels, 1) n
  UNION ALL SELECT id, 'target', target_id::text FROM looked
  UNION ALL SELECT l.id, 'tag', tag FROM looked l CROSS JOIN unnest(l.tags) tag
  UNION ALL
  SELECT l.id, 'port', s.port::text
  FROM looked l
  JOIN {lookup_sql("asset_services", "workspace_id = l.workspace_id AND asset_id = l.id")} s
    ON s.closed_at IS NULL
  WHERE EXISTS (SELECT FROM rules WHERE kind = 'port')
  UNION ALL
  SELECT l.id, 'technology', lower(h.name)
  FROM looked l
  JOIN {lookup_sql("asset_services", "workspace_id = l.workspace_id AND asset_id = l.id")} s
    ON s.closed_at IS NULL
  JOIN {lookup_sql("technologies", "workspace_id = s.workspace_id AND service_id = s.id")} h
    ON h.gone_at IS NULL
  WHERE EXISTS (SELECT FROM rules WHERE kind = 'technology')
  UNION ALL
  SELECT l.id, 'severity', minimum
  FROM looked l
  JOIN {of_host_sql("l.workspace_id", "l.id")} at ON at.status = 'open'
  JOIN {finding_sql("at")} v ON v.{IS_OPEN}
  CROSS JOIN jsonb_array_elements_text({minimums_met_sql("v.effective_severity")}) minimum
  WHERE EXISTS (SELECT FROM rules WHERE kind = 'severity')
), matched AS MATERIALIZED (
  SELECT r.project_id, f.id AS asset_id FROM facts f JOIN rules r ON r.kind = f.kind AND r.value = f.value
  UNION
  SELECT r.project_id, l.id
  FROM looked l CROSS JOIN unnest(l.addresses) address
  JOIN rules r ON CASE r.kind WHEN 'cidr' THEN address <<= r.value::inet ELSE false END
)"""


_WANTED_ASSETS: Final = (
    f"unnest($asset_ids::uuid[]) AS wanted (id) CROSS JOIN {lookup_sql('assets', 'id = wanted.id')} a"
)

SYNC_MEMBERSHIP: Final = f"""
WITH {match_rules_sql(_WANTED_ASSETS, "a.workspace_id = $workspace_id AND a.gone_at IS NULL")}, members AS (
  SELECT project_id, asset_id FROM project_assets
  WHERE workspace_id = $workspace_id AND asset_id = ANY($asset_ids::uuid[])
    AND project_id = ANY($project_ids::uuid[])
), removed AS (
  DELETE FROM project_assets m USING (TABLE members EXCEPT TABLE matched) x
  WHERE m.project_id = x.project_id AND m.asset_id = x.asset_id
  RETURNING m.project_id, m.asset_id
), added AS (
  INSERT INTO project_assets (workspace_id, project_id, asset_id)
  SELECT $workspace_id, project_id, asset_id FROM (TABLE matched EXCEPT TABLE members ORDER BY 1, 2) x
  -- The lock skips an asset that was deleted after this statement began.
  CROSS JOIN LATERAL (SELECT FROM assets WHERE id = x.asset_id FOR KEY SHARE) a
  ON CONFLICT DO NOTHING
  RETURNING project_id, asset_id
)
SELECT project_id, asset_id, true AS is_added FROM added
UNION ALL
SELECT project_id, asset_id, false FROM removed
"""

_ASSET_ORIGINS: Final = f"""
SELECT a.id AS asset_id, (array_agg(h.id ORDER BY h.hops DESC))[1] AS run_id,
       coalesce(max(h.hops), 0)::int AS hops
FROM unnest($2::uuid[], $3::uuid[], $4::uuid[], $5::uuid[]) AS e (asset_id, service_id, finding_id, run_id)
LEFT JOIN {lookup_sql("asset_services", "id = e.service_id")} s ON s.workspace_id = $1
LEFT JOIN {lookup_sql("finding_locations", "finding_id = e.finding_id")} at ON at.workspace_id = $1
JOIN {lookup_sql("assets", "id = (SELECT coalesce(at.asset_id, e.asset_id, s.asset_id))")} a
  ON a.workspace_id = $1
LEFT JOIN {lookup_sql("vulnerabilities", "id = e.finding_id")} v ON v.workspace_id = $1
LEFT JOIN {lookup_sql("job_histories", "id = (SELECT coalesce(e.run_id, v.run_id, s.run_id, a.run_id))")} h
  ON h.workspace_id = $1
GROUP BY a.id
"""

_LOOP: Final = parking.Loop("project membership")

NEXT_DUE: Final = f"""
SELECT id, workspace_id, name, updated_at, evaluation_cursor FROM projects
WHERE deleted_at IS NULL AND due_at <= statement_timestamp() AND {parking.is_due_sql(_LOOP, "id")}
ORDER BY due_at
LIMIT 1
FOR NO KEY UPDATE SKIP LOCKED
"""

# Assets older than the last rule change ($3) join because of a user's action, so their hop count is 0.
NEXT_ASSETS: Final = f"""
SELECT a.id AS asset_id, h.id AS run_id,
       CASE WHEN a.created_at < $3 THEN 0 ELSE coalesce(h.hops, 0)::int END AS hops
FROM (SELECT id, run_id, created_at FROM assets
      WHERE workspace_id = $1 AND ($2::uuid IS NULL OR id > $2) ORDER BY id LIMIT $4) a
LEFT JOIN {lookup_sql("job_histories", "id = a.run_id")} h ON h.workspace_id = $1
ORDER BY a.id
"""

_ADVANCE_CURSOR: Final = f"""
UPDATE projects
SET evaluation_cursor = $2,
    due_at = CASE WHEN $2::uuid IS NOT NULL THEN due_at
                  WHEN needs_reevaluation THEN clock_timestamp()
                  ELSE clock_timestamp() + interval '{REEVALUATION_INTERVAL_H} hours' END,
    needs_reevaluation = needs_reevaluation AND $2::uuid IS NOT NULL
WHERE id = $1
"""

# An evaluation in progress finishes first. If every change restarted it, it might never reach the last
# assets.
_REQUEST_REEVALUATION: Final = f"""
UPDATE projects p SET due_at = least(due_at, clock_timestamp()),
  needs_reevaluation = evaluation_cursor IS NOT NULL
WHERE p.workspace_id = $1 AND p.deleted_at IS NULL AND p.id = ANY($2::uuid[])
RETURNING pg_notify('{names.PROJECTS_CHANNEL}', '')
"""

# A deleted target and the hosts that were deleted with it have no path.
_HOSTS_OF_TARGETS: Final = f"""
SELECT a.id FROM targets t, {domain_sql("t.workspace_id", "t.network_id", "t.value")} z, LATERAL (
  SELECT id FROM {contained_sql("z")} c
  UNION ALL SELECT id FROM assets WHERE target_id = t.id AND path IS NULL) a
WHERE t.workspace_id = $1 AND t.id = ANY($2::uuid[]) LIMIT $3
"""


def _queue_triggers_sql(members: str, condition: str = "") -> str:
    return f"""
INSERT INTO pending_triggers (workspace_id, definition_id, hops, event, rule, run_id, target_id, project_id,
                              host)
SELECT DISTINCT $workspace_id::uuid, d.id, least(m.hops + 1, {HOPS_EXCEEDED}), $event::text, o.rule, m.run_id,
       t.id, p.id, a.value
FROM {members}
JOIN projects p ON p.id = m.project_id
JOIN {lookup_sql("assets", "id = m.asset_id")} a ON a.workspace_id = $workspace_id
CROSS JOIN LATERAL (SELECT o.id FROM {containing_sql("a")} o ORDER BY o.path DESC LIMIT 1) t
JOIN workflow_definitions d ON d.workspace_id = $workspace_id AND d.deleted_at IS NULL AND d.body ? 'on'
CROSS JOIN {triggers_sql("d")} o (entry, rule)
WHERE {collects_sql("o.entry", "$event")}
  AND coalesce(o.entry -> 'scope' -> 'projects' ? p.id::text, true) {condition}
  AND NOT EXISTS (SELECT FROM {lookup_sql("job_histories", "id = m.run_id")} i
                  WHERE i.workspace_id = $workspace_id AND i.kind = '{names.IMPORT_KIND}')
RETURNING id, definition_id, project_id, hops
"""


_SET_TRIGGER_EVENTS: Final = """
UPDATE pending_triggers g SET event_id = e.event_id
FROM unnest($2::bigint[], $3::uuid[]) AS e (id, event_id) WHERE g.workspace_id = $1 AND g.id = e.id
"""

_QUEUE_ASSET_TRIGGERS: Final = _queue_triggers_sql(
    """unnest($project_ids::uuid[], $asset_ids::uuid[], $run_ids::uuid[], $hops::int[])
  AS m (project_id, asset_id, run_id, hops)"""
)

# Triggers whose scope has no projects are queued when the finding is merged.
_QUEUE_FINDING_TRIGGERS: Final = _queue_triggers_sql(
    f"""(
  SELECT DISTINCT m.project_id, m.asset_id, h.id AS run_id, coalesce(h.hops, 0) AS hops, v.tool_id,
    v.effective_severity AS severity
  FROM unnest($ids::uuid[], $run_ids::uuid[]) AS wanted (id, run_id)
  CROSS JOIN {lookup_sql("vulnerabilities", "id = wanted.id")} v
  CROSS JOIN {lookup_sql("finding_locations", "finding_id = v.id")} at
  CROSS JOIN {lookup_sql("project_assets", "workspace_id = v.workspace_id AND asset_id = at.asset_id")} m
  LEFT JOIN {lookup_sql("job_histories", "id = (SELECT coalesce(wanted.run_id, v.run_id))")} h
    ON h.workspace_id = $workspace_id
  WHERE v.workspace_id = $workspace_id) m""",
    f"""AND o.entry -> 'scope' ? 'projects'
  AND {finding_matches_sql("o.entry", "m.severity", "m.tool_id")}""",
)


async def apply_asset_changes(conn: Connection, workspace_id: UUID, changes: Sequence[AffectedAsset]) -> None:
    """Add changed assets to the projects whose rules they now match, and remove them from the others.

    Their findings then get an assignee and a due date.
    """
    project_names = {row["id"]: row["name"] for row in await conn.fetch(_LOCK_PROJECTS, workspace_id)}
    if not project_names:
        return
    ids = [(change.asset_id, change.service_id, change.finding_id, change.run_id) for change in changes]
    assets = await query.fetch_all(conn, _ASSET_ORIGINS, _AssetOrigin, workspace_id, *zip(*ids, strict=True))
    await _sync_membership(conn, workspace_id, project_names, assets)
    await assign_findings_of_hosts(conn, workspace_id, [asset.asset_id for asset in assets])
    for cause in ANNOUNCEMENTS:
        if findings := [(each.finding_id, each.run_id) for each in changes if each.event_type == cause]:
            arrays = query.arrays(findings, "ids", "run_ids")
            triggers = await query.fetch_records(
                conn, _QUEUE_FINDING_TRIGGERS, workspace_id=workspace_id, event=cause, **arrays
            )
            await _emit_trigger_matches(conn, workspace_id, project_names, cause, triggers)


async def reevaluate_hosts(
    conn: Connection, workspace_id: UUID, *, asset_ids: Sequence[UUID] = (), target_ids: Sequence[UUID] = ()
) -> None:
    """Update the projects of hosts and of targets' hosts: up to `CHUNK_SIZE` now, more in the background."""
    if project_ids := await query.fetch_values(conn, _LOCK_PROJECTS, workspace_id):
        found = await query.fetch_values(conn, _HOSTS_OF_TARGETS, workspace_id, target_ids, CHUNK_SIZE + 1)
        if len(hosts := [*asset_ids, *found]) > CHUNK_SIZE:
            await request_reevaluation(conn, workspace_id, project_ids)
        elif hosts:
            await apply_asset_changes(conn, workspace_id, [AffectedAsset(host) for host in hosts])


async def request_reevaluation(conn: Connection, workspace_id: UUID, project_ids: Sequence[UUID]) -> None:
    """Schedule a background check of all assets against the rules of these projects."""
    await conn.execute(_REQUEST_REEVALUATION, workspace_id, list(project_ids))


async def evaluate_next_chunk(conn: Connection) -> bool:
    """Check the next batch of assets against one project's membership rules, and update its members.

    The project that has waited longest for such a check is chosen. Concurrent callers get different projects.
    Returns False if no project is waiting.
    """
    # Uses the index projects_due, and the index of assets by workspace and id.
    project = await conn.fetchrow(NEXT_DUE)
    if project is None:
        return False
    async with parking.isolate(conn, _LOOP, project["id"]):
        await _evaluate_chunk(conn, project)
    return True


async def _evaluate_chunk(conn: Connection, project: Record) -> None:
    project_id, workspace_id, name, updated_at, cursor = project
    assets = await query.fetch_all(
        conn, NEXT_ASSETS, _AssetOrigin, workspace_id, cursor, updated_at, CHUNK_SIZE
    )
    changed = await _sync_membership(conn, workspace_id, {project_id: name}, assets)
    own = select(project_assets.c.asset_id).filter_by(workspace_id=workspace_id, project_id=project_id)
    own = own.where(query.any_of(project_assets.c.asset_id, (asset.asset_id for asset in assets)))
    await assign_findings_of_hosts(conn, workspace_id, {*changed, *await query.fetch_values(conn, own)})
    cursor = assets[-1].asset_id if len(assets) == CHUNK_SIZE else None
    await conn.execute(_ADVANCE_CURSOR, project_id, cursor)


async def _sync_membership(
    conn: Connection, workspace_id: UUID, project_names: Mapping[UUID, str], assets: Sequence[_AssetOrigin]
) -> list[UUID]:
    """Add assets to projects or remove them as the projects' rules require, and emit events for the changes.

    This also queues any scans that are configured to start when an asset joins a project. Returns the IDs of
    the assets that were added or removed.
    """
    origins = {asset.asset_id: asset for asset in assets}
    ids = {"asset_ids": list(origins), "project_ids": list(project_names)}
    changes = await query.fetch_records(conn, SYNC_MEMBERSHIP, workspace_id=workspace_id, **ids)
    if not changes:
        return []
    grouped: dict[tuple[UUID, bool], list[UUID]] = defaultdict(list)
    added = []
    for project_id, asset_id, is_added in changes:
        grouped[project_id, is_added].append(asset_id)
        if is_added:
            added.append((project_id, asset_id, origins[asset_id].run_id, origins[asset_id].hops))
    leaves = EVENT_CATALOG.project.assets
    events = [
        envelope(
            leaves.added if is_added else leaves.removed,
            ProjectAssets(
                project_id=project_id,
                name=project_names[project_id],
                assets=len(asset_ids),
                sample=tuple(sorted(asset_ids)[:EVENT_SAMPLE_SIZE]),
            ),
            workspace_id=workspace_id,
            subject=names.project_subject(project_id),
            ordinal=str(uuid4()),
            hops=max(origins[asset_id].hops for asset_id in asset_ids),
        )
        for (project_id, is_added), asset_ids in sorted(grouped.items())
    ]
    await outbox.insert(conn, events)
    if added:
        cause = leaves.added.name
        arrays = query.arrays(added, "project_ids", "asset_ids", "run_ids", "hops")
        triggers = await query.fetch_records(
            conn, _QUEUE_ASSET_TRIGGERS, workspace_id=workspace_id, event=cause, **arrays
        )
        await _emit_trigger_matches(conn, workspace_id, project_names, cause, triggers)
    return [row["asset_id"] for row in changes]


async def _emit_trigger_matches(
    conn: Connection,
    workspace_id: UUID,
    project_names: Mapping[UUID, str],
    cause: str,
    triggers: Sequence[Record],
) -> None:
    pairs = sorted({(row["project_id"], row["definition_id"]) for row in triggers if row["hops"] <= MAX_HOPS})
    events = [
        envelope(
            EVENT_CATALOG.project.trigger.matched,
            ProjectTriggerMatched(
                project_id=project_id,
                name=project_names[project_id],
                cause=cause,
                definition_id=definition_id,
            ),
            workspace_id=workspace_id,
            subject=names.project_subject(project_id),
            ordinal=str(uuid4()),
        )
        for project_id, definition_id in pairs
    ]
    await outbox.insert(conn, events)
    if events:
        by_pair = {pair: event.id for pair, event in zip(pairs, events, strict=True)}
        event_ids = [by_pair.get((row["project_id"], row["definition_id"])) for row in triggers]
        await conn.execute(_SET_TRIGGER_EVENTS, workspace_id, [row["id"] for row in triggers], event_ids)
