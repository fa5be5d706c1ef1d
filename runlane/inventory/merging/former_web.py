# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Inventory updates for services whose port is still open but no longer speaks HTTP.

As soon as one scan reports this, the service's HTTP details are cleared, so that later steps do not treat it
as a web service. After `MISSES_TO_CLOSE` scans have reported it, the service's URLs and technologies are
marked as gone. Each such scan is a try that did not see the findings at those URLs.
"""

from collections.abc import Mapping, Sequence
from typing import Final
from uuid import UUID

from runlane.db import query
from runlane.db.connection import Connection
from runlane.inventory import history
from runlane.inventory.events import technology_removed
from runlane.inventory.findings.locations import finding_sql, of_host_sql
from runlane.inventory.findings.rechecks import IS_TRACKED, Evidence, apply_evidence
from runlane.inventory.merging.observations import (
    MISSES_TO_CLOSE,
    MergeJob,
    MergeTracker,
    can_prove_absence,
    non_http_port,
)
from runlane.inventory.merging.planner_statistics import of_asset_sql
from runlane.inventory.merging.subjects import PinnedAsset, find_rescans

_JOBS: Final = """unnest($workspace_ids::uuid[], $asset_ids::uuid[], $ports::int[], $run_ids::uuid[],
  $times::timestamptz[]) AS job (workspace_id, asset_id, port, run_id, at)"""
_SERVICES: Final = f"""
SELECT s.workspace_id, s.id, s.asset_id, s.port, count(*)::int AS misses, max(job.at) AS at
FROM {_JOBS}
JOIN asset_services s ON s.workspace_id = job.workspace_id AND s.asset_id = job.asset_id
  AND s.port = job.port AND s.protocol = 'tcp'
GROUP BY s.id
"""

_CLEAR_SERVICES: Final = f"""
UPDATE asset_services o
SET (scheme, url, status, title, server, access, web_seen_at) = (NULL, NULL, NULL, NULL, NULL, NULL, NULL)
FROM ({_SERVICES}) s
WHERE o.id = s.id AND o.web_seen_at < s.at
RETURNING o.id, o.asset_id, o.port
"""


def _count_misses_sql(table: str, closed_at: str, condition: str) -> str:
    """Build an UPDATE that closes the URLs or technologies of services that stopped speaking HTTP.

    Each scan that gets a non-HTTP response increments `missed` in the service's rows of `table`. When
    `missed` reaches `MISSES_TO_CLOSE`, the row is closed by setting the timestamp column `closed_at`.

    `condition` joins a row (alias `o`) to its service (alias `s`).
    """
    return f"""
UPDATE {table} o SET
  missed = o.missed + s.misses, {closed_at} = CASE WHEN o.missed + s.misses >= {MISSES_TO_CLOSE} THEN s.at END
FROM ({_SERVICES}) s
WHERE o.workspace_id = s.workspace_id AND o.{closed_at} IS NULL AND o.last_seen < s.at AND {condition}
"""


_OF_ASSET: Final = of_asset_sql("o", "s.asset_id")

_CLOSE_URLS: Final = _count_misses_sql("urls", "gone_at", f"{_OF_ASSET} AND o.service_id = s.id")

_REMOVE_TECHNOLOGIES: Final = (
    _count_misses_sql("technologies", "gone_at", "o.service_id = s.id")
    + "RETURNING o.workspace_id, o.service_id, o.name, o.version, o.gone_at AS at"
)

_WEB_FINDINGS: Final = f"""
SELECT job.workspace_id, l.finding_id, l.id, job.run_id, job.at, job.port
FROM {_JOBS},
  {of_host_sql("job.workspace_id", "job.asset_id")} l, {finding_sql("l")} v
WHERE l.url IS NOT NULL AND l.port = job.port AND {IS_TRACKED}
"""


async def merge_former_web_services(
    conn: Connection, jobs: Sequence[MergeJob], assets: Mapping[UUID, PinnedAsset], tracker: MergeTracker
) -> None:
    """Clear the stored HTTP details of the services that these jobs found to no longer speak HTTP."""
    probes = [
        (job, port)
        for job in jobs
        if job.asset_id and (asset := assets.get(job.asset_id)) and can_prove_absence(job) and not job.records
        if (port := non_http_port(job.coverage, asset.hosts))
    ]
    await clear_web_details(conn, probes, tracker)


async def clear_web_details(
    conn: Connection, probes: Sequence[tuple[MergeJob, int]], tracker: MergeTracker
) -> None:
    """Record that each job found another protocol than HTTP on the given TCP port of its asset."""
    if not probes:
        return
    rescans = await find_rescans(conn, [job for job, _ in probes])
    misses = [*probes, *[each for each in probes if each[0].run_id in rescans] * (MISSES_TO_CLOSE - 1)]
    scans = [(j.workspace_id, j.asset_id, port, j.run_id, j.observed_at) for j, port in misses]
    keys = query.arrays(scans, "workspace_ids", "asset_ids", "ports", "run_ids", "times")
    services = await query.fetch_records(conn, _CLEAR_SERVICES, **keys)
    cleared = {(row["asset_id"], row["port"]): row["id"] for row in services}
    await query.execute(conn, _CLOSE_URLS, **keys)
    for row in await query.fetch_records(conn, _REMOVE_TECHNOLOGIES, **keys):
        if row["at"] is not None:
            tracker.events.append(technology_removed(row))
    evidence = [
        Evidence.from_row(row, f"Port {row['port']} no longer speaks HTTP.")
        for row in await query.fetch_records(conn, _WEB_FINDINGS, **keys)
    ]
    await apply_evidence(conn, evidence, tracker)
    if changed := [
        (cleared[job.asset_id, port], job) for job, port in probes if (job.asset_id, port) in cleared
    ]:
        await history.record_non_http(conn, changed)
    await history.record_absences(conn, [job for job, _ in probes])
