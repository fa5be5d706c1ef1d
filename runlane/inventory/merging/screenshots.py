# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Merging of screenshot metadata. The images are written to object storage beforehand."""

from collections.abc import Sequence
from typing import Final
from uuid import UUID

from runlane.core import names
from runlane.db import query
from runlane.db.connection import Connection
from runlane.inventory.events import screenshot_captured
from runlane.inventory.merging.observations import MergeJob, MergeTracker, chunks
from runlane.inventory.merging.subjects import filter_own_records, find_services, pin_assets
from runlane.scanning.tools.records import ScreenshotRecord

_COLUMNS: Final = """workspace_id uuid, run_id uuid, service_id uuid, job_id uuid, url text, object_key text,
  size_bytes int, sha256 bytea, width int, height int, observed_at timestamptz"""
_OBSERVE: Final = f"""
INSERT INTO screenshots AS o (workspace_id, run_id, service_id, job_id, url, object_key, size_bytes, sha256,
                              width, height, observed_at)
SELECT workspace_id, run_id, service_id, job_id, url, object_key, size_bytes, sha256, width, height,
       observed_at
FROM {query.unnest_sql("r", _COLUMNS)}
ORDER BY r.run_id, r.service_id, r.job_id
ON CONFLICT (run_id, service_id, job_id) DO UPDATE SET
  url = excluded.url, object_key = excluded.object_key, size_bytes = excluded.size_bytes,
  sha256 = excluded.sha256, width = excluded.width, height = excluded.height,
  observed_at = excluded.observed_at
WHERE excluded.observed_at >= o.observed_at
RETURNING o.workspace_id, o.run_id, o.service_id, o.job_id, old.id IS NULL AS is_new
"""


async def merge_screenshots(conn: Connection, jobs: Sequence[MergeJob], tracker: MergeTracker) -> None:
    """Add these jobs' screenshots to the inventory, at most one per job.

    Each job's first screenshot of a known service on the scanned host is used.
    """
    assets = await pin_assets(conn, jobs)
    services = await find_services(conn, jobs)
    accepted: dict[UUID, tuple[MergeJob, UUID, ScreenshotRecord]] = {}
    asset_ids: dict[UUID, UUID] = {}
    for chunk in chunks(jobs, ScreenshotRecord):
        for asset_id, job, record in filter_own_records(chunk, assets, tracker):
            service = services.get((asset_id, record.port))
            if service is None or job.job_id in accepted:
                tracker.count_outside(job)
            else:
                accepted[job.job_id] = (job, service["id"], record)
                asset_ids[job.job_id] = asset_id
    if not accepted:
        return
    owners, service_ids, records = zip(*accepted.values(), strict=True)
    for row in await query.fetch_records(
        conn,
        _OBSERVE,
        workspace_id=[job.workspace_id for job in owners],
        run_id=[job.run_id for job in owners],
        service_id=service_ids,
        job_id=list(accepted),
        url=[record.url for record in records],
        object_key=[names.screenshot_key(j.workspace_id, j.run_id, j.job_id, j.attempt) for j in owners],
        size_bytes=[len(record.png) for record in records],
        sha256=[record.sha256 for record in records],
        width=[record.width for record in records],
        height=[record.height for record in records],
        observed_at=[job.observed_at for job in owners],
    ):
        if row["is_new"]:
            job = accepted[row["job_id"]][0]
            tracker.count_new(job)
            tracker.events.append(screenshot_captured(row, asset_ids[job.job_id]))
