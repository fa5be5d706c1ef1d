# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The history of the assets, services and findings that each scan run saw, used to compare runs.

The inventory tables hold only the current state, so the history is in `run_observations`. That table has a
row for each entry that a run saw, and for each entry that the run found to have disappeared. It has no row
for an entry that the run did not check. An unreachable host or a shorter port list therefore never looks like
a change. When a run is pruned, its rows for unchanged assets and services are deleted.
"""

import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from typing import Final
from uuid import UUID

from runlane.core.hosts import format_endpoint
from runlane.core.names import MANUAL_TOOL
from runlane.core.read_models import described, read_model
from runlane.db import query
from runlane.db.connection import Connection, Record
from runlane.db.containment import contained_sql, run_assets_sql
from runlane.db.crud import require_found
from runlane.db.lookups import AS_LOOKUP
from runlane.inventory.comparison import Attributes, describe_changes, flatten
from runlane.inventory.findings.conditions import IS_OPEN, UNCOUNTED_VERDICT
from runlane.inventory.findings.locations import finding_sql, of_host_sql
from runlane.inventory.merging.observations import MergeJob, columns
from runlane.inventory.merging.planner_statistics import of_asset_sql
from runlane.scanning.catalog import TOOLS
from runlane.scanning.tools import Category
from runlane.scanning.tools.products import NON_WEB_SERVICES
from runlane.scanning.tools.records import FindingRecord, HttpRecord, PortRecord, SubdomainRecord, Technology

FETCH_SIZE: Final = 2_000


class EntryKind(StrEnum):
    HOST = "host"
    SERVICE = "service"
    FINDING = "finding"


class ChangeType(StrEnum):
    """The way in which a host, service or finding changed between scans.

    The change is `gone` as soon as one scan no longer finds the item. The inventory itself is more cautious:
    it lists the item as present until two scans in a row have not found it.
    """

    NEW = "new"
    REOPENED = "reopened"
    """A resolved or closed finding was detected again."""
    RETURNED = "returned"
    CHANGED = "changed"
    GONE = "gone"


@read_model
class InventoryChange:
    """A host, service or finding that appeared, changed or disappeared."""

    change: ChangeType
    kind: EntryKind
    id: UUID
    location: str
    name: str | None = described("A finding's name or a service's product.")
    severity: str | None
    detail: str | None = described("Such as `version: 9.2 → 9.6`, or why a `gone` finding is still open.")


@read_model
class RunDiff:
    """The changes that a run detected in hosts, services and findings."""

    run_id: UUID
    previous_run_id: UUID | None = described(
        "The requested base, or the previous run on any of the targets. Null for a first run."
    )
    changes: list[InventoryChange]
    totals: dict[str, int] = described("The number of changes of each type, on all pages.")
    next: str | None = described("Pass as `after` to get the next page. Null on the last page.")


@dataclass(frozen=True, slots=True)
class ChangePage:
    """The changes that `diff_run` lists. Only `kind` also applies to its totals."""

    kind: EntryKind | None = None
    change: ChangeType | None = None
    offset: int = 0
    limit: int = sys.maxsize


_ALL_CHANGES: Final = ChangePage()


_RECORD_SEEN: Final = """
INSERT INTO run_observations AS o (workspace_id, run_id, entry_id, asset_id, kind, is_present, attributes,
                                   observed_at)
SELECT DISTINCT ON (run_id, entry_id)
  workspace_id, run_id, entry_id, asset_id, CASE WHEN entry_id = asset_id THEN 'host' ELSE $7 END, true,
  attributes, observed_at
FROM unnest($1::uuid[], $2::uuid[], $3::timestamptz[], $4::uuid[], $5::uuid[], $6::jsonb[])
  AS r (workspace_id, run_id, observed_at, entry_id, asset_id, attributes)
ORDER BY run_id, entry_id, attributes DESC
ON CONFLICT (run_id, entry_id) DO UPDATE SET
  is_present = true, attributes = o.attributes || excluded.attributes,
  observed_at = GREATEST(o.observed_at, excluded.observed_at)
"""

# An entry is missing if it, its service or its asset has been missed, and for a finding no other host
# still has it. So is a web finding whose port no longer speaks HTTP. Being seen in the same run wins.
_RECORD_ABSENCES: Final = f"""
INSERT INTO run_observations (workspace_id, run_id, entry_id, asset_id, kind, is_present, observed_at)
SELECT job.workspace_id, job.run_id, entry.id, a.id, entry.kind, false, job.observed_at
FROM unnest($1::uuid[], $2::uuid[], $3::timestamptz[], $4::uuid[], $5::uuid[])
  AS job (workspace_id, run_id, observed_at, target_id, asset_id)
CROSS JOIN LATERAL (
  SELECT id, missed > 0 OR gone_at IS NOT NULL AS is_missing FROM assets
  WHERE workspace_id = job.workspace_id AND id = job.asset_id
  UNION ALL
  SELECT a.id, true FROM targets t, {contained_sql("t")} a
  WHERE job.asset_id IS NULL AND t.workspace_id = job.workspace_id AND t.id = job.target_id
    AND (missed > 0 OR gone_at IS NOT NULL)
) a
CROSS JOIN LATERAL (
  SELECT a.id, 'host' AS kind WHERE a.is_missing
  UNION ALL
  SELECT s.id, 'service' FROM asset_services s
  WHERE s.workspace_id = job.workspace_id AND {of_asset_sql("s", "a.id")}
    AND (a.is_missing OR s.missed > 0 OR s.closed_at IS NOT NULL)
  UNION ALL
  SELECT v.id, 'finding' FROM {of_host_sql("job.workspace_id", "a.id")} l CROSS JOIN {finding_sql("l")} v
  WHERE v.missed > 0 OR v.ended_at IS NOT NULL AND v.rechecked_at IS NOT NULL
    OR (a.is_missing OR (
      SELECT missed > 0 OR l.url IS NOT NULL AND l.rechecked_at > l.last_seen AND web_seen_at IS NULL
        AND service IS DISTINCT FROM 'http'
      FROM asset_services WHERE id = l.service_id)) AND NOT EXISTS (
      SELECT FROM finding_locations o WHERE o.finding_id = v.id AND o.asset_id <> a.id AND o.status = 'open'
        AND (a.is_missing OR o.address <> l.address) {AS_LOOKUP}) {AS_LOOKUP}
) entry
WHERE (SELECT o.is_present AND o.observed_at < job.observed_at FROM run_observations o
       WHERE o.entry_id = entry.id ORDER BY o.observed_at DESC LIMIT 1)
ON CONFLICT (run_id, entry_id) DO NOTHING
"""


async def record_assets(conn: Connection, seen: Iterable[tuple[UUID, MergeJob, SubdomainRecord]]) -> None:
    """Add the host names that a run saw to the scan history. `seen` holds `(asset ID, job, record)`."""
    rows = []
    for asset_id, job, record in seen:
        addresses = sorted(record.addresses)
        rows.append(_row(job, asset_id, asset_id, {"addresses": addresses} if addresses else {}))
    await conn.execute(_RECORD_SEEN, *columns(rows), EntryKind.HOST)


async def record_ports(conn: Connection, seen: Iterable[tuple[UUID, MergeJob, PortRecord]]) -> None:
    """Add the open ports that a run saw to the scan history. `seen` holds `(service ID, job, record)`."""
    entries = []
    for service_id, job, record in seen:
        attributes: Attributes = {}
        if record.service == "http" or record.service in NON_WEB_SERVICES:  # Tools disagree about the others.
            attributes["service"] = record.service
        if record.product:
            attributes[job.tool_id] = {"product": record.product, "version": record.version}
        entries.append((service_id, job, attributes))
    await _record_with_assets(conn, EntryKind.SERVICE, entries)


async def record_responses(conn: Connection, seen: Iterable[tuple[UUID, MergeJob, HttpRecord]]) -> None:
    """Add a run's HTTP responses to the scan history. `seen` holds `(service ID, job, record)`."""
    entries = []
    for service_id, job, record in seen:
        technologies = {
            each.name: each.version
            for each in sorted(record.technologies, key=lambda each: each.version or "")
        }
        attributes: Attributes = {
            "status": record.status,
            "server": record.server,
            "technologies": technologies,
        }
        if not record.is_unfollowed_redirect:
            attributes["title"] = record.title
        entries.append((service_id, job, {job.tool_id: attributes}))
    await _record_with_assets(conn, EntryKind.SERVICE, entries)


async def record_libraries(
    conn: Connection, seen: Iterable[tuple[UUID, MergeJob, Sequence[Technology]]]
) -> None:
    """Add a run's JavaScript libraries to the scan history. `seen` holds `(service ID, job, libraries)`."""
    entries = (
        (service_id, job, {job.tool_id: {"technologies": {each.name: each.version for each in libraries}}})
        for service_id, job, libraries in seen
    )
    await _record_with_assets(conn, EntryKind.SERVICE, entries)


async def record_non_http(conn: Connection, services: Iterable[tuple[UUID, MergeJob]]) -> None:
    """Record that a run found that the services with these IDs no longer speak HTTP."""
    attributes: Attributes = {"status": None, "title": None, "server": None, "technologies": {}}
    by_tool = {name: attributes for name, tool in TOOLS.items() if tool.category is Category.HTTP_PROBE}
    entries = ((service_id, job, by_tool) for service_id, job in services)
    await _record_with_assets(conn, EntryKind.SERVICE, entries)


async def record_findings(conn: Connection, seen: Iterable[tuple[UUID, MergeJob, FindingRecord]]) -> None:
    """Add the findings that a run saw to the scan history. `seen` holds `(finding ID, job, record)`."""
    entries = ((finding_id, job, {"severity": record.severity}) for finding_id, job, record in seen)
    await _record_with_assets(conn, EntryKind.FINDING, entries)


async def _record_with_assets(
    conn: Connection, kind: EntryKind, entries: Iterable[tuple[UUID, MergeJob, Mapping[str, object]]]
) -> None:
    """Record that a run saw these services or findings, and therefore also the assets that they are on."""
    rows, jobs = [], {}
    for entry_id, job, attributes in entries:
        rows.append(_row(job, entry_id, job.asset_id, attributes))
        jobs[job.job_id, job.asset_id] = job
    rows += [_row(job, job.asset_id, job.asset_id, {}) for job in jobs.values()]
    await conn.execute(_RECORD_SEEN, *columns(rows), kind)


async def record_absences(conn: Connection, jobs: Sequence[MergeJob]) -> None:
    """Record in the scan history which assets, services and findings have disappeared since the last scan.

    Call this after the results of `jobs` have been written to the inventory tables.
    """
    await conn.execute(_RECORD_ABSENCES, *columns([_row(job, job.target_id, job.asset_id) for job in jobs]))


def _row(job: MergeJob, *values: object) -> tuple[object, ...]:
    return (job.workspace_id, job.run_id, job.observed_at, *values)


_ATTRIBUTES: Final = """
SELECT entry_id, attributes FROM run_observations
WHERE workspace_id = $1 AND run_id = $2 AND entry_id = ANY ($3::uuid[])
"""


async def get_attributes(
    conn: Connection, workspace_id: UUID, run_id: UUID, entry_ids: Sequence[UUID]
) -> dict[UUID, Attributes]:
    """Return, by ID, the attributes that a run recorded for these assets, services or findings."""
    rows = await conn.fetch(_ATTRIBUTES, workspace_id, run_id, entry_ids)
    return {row["entry_id"]: flatten(row["attributes"]) for row in rows}


_UNCHECKED: Final = f"""
SELECT v.effective_severity, count(DISTINCT v.id) FROM {run_assets_sql("$run_id")} a
JOIN job_histories h ON h.id = $run_id AND h.kind NOT IN ('import', 'tasks')
CROSS JOIN {of_host_sql("$workspace_id", "a.id")} l CROSS JOIN {finding_sql("l")} v
WHERE h.workspace_id = $workspace_id AND l.status = 'open' AND v.{IS_OPEN}
  AND (v.check_id ^@ (v.tool_id || ':')) IS NOT TRUE  -- a tool's imported raw output, which no scan rechecks
  AND v.tool_id IS DISTINCT FROM '{MANUAL_TOOL}'
  AND NOT EXISTS (SELECT FROM run_observations o WHERE o.run_id = $run_id AND o.entry_id = v.id)
  AND (SELECT o.is_present FROM run_observations o WHERE o.entry_id = v.id AND o.observed_at < h.created_at
       ORDER BY o.observed_at DESC LIMIT 1)
GROUP BY 1
"""


async def count_unchecked_findings(conn: Connection, workspace_id: UUID, run_id: UUID) -> dict[str, int]:
    """Count, by severity, the open findings of earlier scans of a run's targets that it did not recheck."""
    return {
        row[0]: row[1]
        for row in await query.fetch_records(conn, _UNCHECKED, workspace_id=workspace_id, run_id=run_id)
    }


# An import's observations can be much older than its run.
_OBSERVED_AT: Final = """
SELECT coalesce((SELECT max(o.observed_at) FROM run_observations o WHERE o.run_id = h.id), h.created_at)
FROM job_histories h WHERE h.workspace_id = $1 AND h.id = $2
"""


def _shares_target_sql(runs: str) -> str:
    """Build the condition that the run `h` has a target of `runs`, an operand of `=`. Either may be thin."""
    ours = f"""(SELECT target_id FROM run_targets WHERE run_id = {runs}
    UNION ALL SELECT unnest(target_ids) FROM job_histories WHERE id = {runs})"""
    return f"""(
  EXISTS (SELECT FROM run_targets WHERE run_id = h.id AND target_id IN {ours} {AS_LOOKUP})
  OR h.target_ids IS NOT NULL AND EXISTS (SELECT unnest(h.target_ids) INTERSECT {ours}))"""


_PREVIOUS_RUN: Final = f"""
SELECT h.id FROM job_histories h
WHERE h.workspace_id = $workspace_id AND h.kind NOT IN ('import', 'tasks')
  AND h.created_at < (
    SELECT created_at FROM job_histories WHERE workspace_id = $workspace_id AND id = $run_id)
  AND {_shares_target_sql("$run_id")}
ORDER BY h.created_at DESC
LIMIT 1
"""

# A pruned run lacks the rows of what it saw unchanged. If they differ, a run in between recorded the change.
_RUNS_BETWEEN: Final = f"""
SELECT h.id FROM job_histories h, (
  SELECT min(created_at) AS since, max(created_at) AS until FROM job_histories
  WHERE workspace_id = $workspace_id AND id = ANY ($run_ids) HAVING count(jobs_pruned_at) > 0) span
WHERE h.workspace_id = $workspace_id AND h.created_at BETWEEN span.since AND span.until
  AND {_shares_target_sql("ANY ($run_ids)")}
"""


def _state_sql(run: str, until: str, other_run: str) -> str:
    """Build a subquery for the state of an asset, service or finding (`e.entry_id`) as of a scan run.

    The subquery selects one row of `run_observations`: the row that `run` recorded, if there is one.
    Otherwise it selects the latest row up to the time `until` that was not recorded by `other_run`. All three
    arguments are SQL expressions.
    """
    return f"""
  SELECT * FROM (
    SELECT 0 AS rank, o.* FROM run_observations o WHERE o.entry_id = e.entry_id AND o.run_id = {run}
    UNION ALL
    (SELECT 1, o.* FROM run_observations o
     WHERE o.entry_id = e.entry_id AND o.observed_at <= {until} AND o.run_id IS DISTINCT FROM {other_run}
     ORDER BY o.observed_at DESC LIMIT 1)
  ) candidates ORDER BY rank LIMIT 1"""


def _is_reopened_sql(observation: str, since: str) -> str:
    """Build the condition that a scan reopened a finding between `since` and an observation of it."""
    return f"""EXISTS (
  SELECT FROM finding_activity
  WHERE finding_id = {observation}.entry_id AND workspace_id = $workspace_id AND cause = 'scan'
    AND status = 'open' AND previous_status IN ('resolved', 'closed')
    AND created_at <= {observation}.observed_at AND created_at > {since} {AS_LOOKUP})"""


_SEEN_BEFORE: Final = """(
  SELECT max(observed_at) FROM run_observations
  WHERE entry_id = o.entry_id AND observed_at < o.observed_at)"""

_REOPENED: Final = f"""
SELECT count(*) FROM run_observations o
WHERE o.workspace_id = $workspace_id AND o.run_id = $run_id AND o.entry_id = ANY (ARRAY(
    SELECT finding_id FROM finding_activity WHERE workspace_id = $workspace_id AND cause = 'scan'
      AND status = 'open' AND previous_status IN ('resolved', 'closed')))
  AND {_is_reopened_sql("o", _SEEN_BEFORE)}
"""


async def count_reopened(conn: Connection, workspace_id: UUID, run_id: UUID) -> int:
    """Count the resolved or closed findings that a run detected again."""
    return int(await query.fetch_value(conn, _REOPENED, workspace_id=workspace_id, run_id=run_id))


_DIFF: Final = f"""
DECLARE changes NO SCROLL CURSOR FOR
SELECT e.entry_id, after.kind, judged.change,
  coalesce(before.attributes, '{{}}') AS before, after.attributes AS after,
  a.value AS host, coalesce(v.port, s.port) AS port, s.protocol, v.url, v.name, v.discriminator, v.verdict,
  CASE WHEN NOT after.is_present AND v.{IS_OPEN}
    THEN concat_ws(' ', 'The finding is still open.', v.status_reason) END AS caveat
FROM (SELECT DISTINCT entry_id FROM run_observations
  WHERE workspace_id = $workspace_id AND run_id = ANY ($run_ids) AND kind = ANY ($kinds)) e
CROSS JOIN LATERAL ({_state_sql("$run_id", "$until", "NULL")}) after
LEFT JOIN LATERAL ({_state_sql("$base_run_id", "coalesce($since, after.observed_at)", "$run_id")}) before
  ON true
JOIN assets a ON a.workspace_id = $workspace_id AND a.id = after.asset_id
JOIN targets t ON t.id = a.target_id AND t.deleted_at IS NULL
LEFT JOIN asset_services s ON s.id = e.entry_id
LEFT JOIN vulnerabilities v ON v.id = e.entry_id
CROSS JOIN LATERAL (SELECT after.kind = 'finding' AND after.is_present
  AND ($base_run_id IS NULL OR NOT before.is_present)
  AND {_is_reopened_sql("after", "before.observed_at")} AS is_reopened {AS_LOOKUP}) reopening
CROSS JOIN LATERAL (SELECT CASE
  WHEN NOT after.is_present THEN '{ChangeType.GONE}'
  WHEN before.is_present IS NULL THEN '{ChangeType.NEW}'
  WHEN reopening.is_reopened THEN '{ChangeType.REOPENED}'
  WHEN before.is_present THEN '{ChangeType.CHANGED}'
  ELSE '{ChangeType.RETURNED}' END AS change) judged
WHERE after.is_present <> coalesce(before.is_present, false) OR reopening.is_reopened
   OR before.attributes || after.attributes <> after.attributes || before.attributes
   OR after.kind = 'service'
      AND NOT (before.attributes @> after.attributes OR before.attributes <@ after.attributes)
ORDER BY array_position($types::text[], judged.change), a.value, port NULLS FIRST, v.name NULLS FIRST,
  e.entry_id
"""


async def diff_run(
    conn: Connection,
    workspace_id: UUID,
    run_id: UUID,
    base_run_id: UUID | None = None,
    page: ChangePage = _ALL_CHANGES,
) -> RunDiff:
    """Return the assets, services and findings that a scan run found to be new, back, changed or gone.

    By default, each entry that the run checked is compared with the previous scan of that entry. If
    `base_run_id` is given, the two runs are compared instead, from the older to the newer.

    Raises:
        NotFound: `run.not_found`.
    """
    until, since = await _observed_at(conn, workspace_id, run_id), None
    run_ids = [run_id]
    if base_run_id is not None:
        run_ids.append(base_run_id)
        run_ids += await query.fetch_values(conn, _RUNS_BETWEEN, workspace_id=workspace_id, run_ids=run_ids)
        since = await _observed_at(conn, workspace_id, base_run_id)
        (since, base_run_id), (until, run_id) = sorted([(since, base_run_id), (until, run_id)])
    runs = {"run_id": run_id, "base_run_id": base_run_id, "run_ids": run_ids}
    wanted = {"kinds": [page.kind] if page.kind else list(EntryKind), "types": list(ChangeType)}
    totals = {each.value: 0 for each in ChangeType}
    listed = range(page.offset, page.offset + page.limit)
    position = 0
    changes = []
    async with conn.transaction():  # A cursor keeps all but the page out of memory.
        await query.execute(
            conn, _DIFF, workspace_id=workspace_id, **runs, **wanted, since=since, until=until
        )
        while rows := await conn.fetch(f"FETCH {FETCH_SIZE} FROM changes"):
            for row in filter(_is_change, rows):
                totals[row["change"]] += 1
                if page.change in (None, row["change"]):
                    if position in listed:
                        changes.append(_to_change(row))
                    position += 1
        await conn.execute("CLOSE changes")
    if base_run_id is None:
        base_run_id = await query.fetch_value(conn, _PREVIOUS_RUN, workspace_id=workspace_id, run_id=run_id)
    return RunDiff(run_id, base_run_id, changes, totals, str(listed.stop) if position > listed.stop else None)


async def _observed_at(conn: Connection, workspace_id: UUID, run_id: UUID) -> datetime:
    moment: datetime | None = await conn.fetchval(_OBSERVED_AT, workspace_id, run_id)
    return require_found(moment, "run", run_id, "See `runlane run list`.")


def _is_change(row: Record) -> bool:
    """Stored attributes can differ in ways that say nothing, such as in the tool that reported them."""
    return row["change"] != ChangeType.CHANGED or bool(describe_changes(row["before"], row["after"]))


def _to_change(row: Record) -> InventoryChange:
    attributes = flatten(row["before"]) | flatten(row["after"])
    suffix = "/udp" if row["protocol"] == "udp" else ""
    name = f"{row['name']} ({row['discriminator']})" if row["discriminator"] else row["name"]
    if row["verdict"] == UNCOUNTED_VERDICT:
        name += " (possible)"
    return InventoryChange(
        change=ChangeType(row["change"]),
        kind=EntryKind(row["kind"]),
        id=row["entry_id"],
        location=row["url"] or format_endpoint(row["host"], row["port"]) + suffix,
        name=name or attributes.get("product") or attributes.get("server"),
        severity=attributes.get("severity"),
        detail=row["caveat"] or describe_changes(row["before"], row["after"]) or None,
    )
