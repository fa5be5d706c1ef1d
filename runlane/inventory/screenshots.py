"""Merging of screenshot metadata. The images are written to object storage beforehand."""

from collections.abc import Sequence
from typing import Final
from uuid import UUID

from runlane.bridge.events.payloads.inventory import AssetScreenshotCaptured
from runlane.core import names
from runlane.db.connection import Connection
from runlane.inventory.events import screenshot_captured
from runlane.inventory.observations import MergeJob, MergeTracker, chunks, columns
from runlane.inventory.subjects import filter_own_records, find_services, pin_assets
from runlane.scanning.tools.records import ScreenshotRecord

_OBSERVE: Final = """
INSERT INTO screenshots AS o (workspace_id, run_id, service_id, job_id, url, object_key, size_bytes, sha256,
                              width, height, observed_at)
SELECT r.*
FROM unnest($1::uuid[], $2::uuid[], $3::uuid[], $4::uuid[], $5::text[], $6::text[], $7::int[], $8::bytea[],
            $9::int[], $10::int[], $11::timestamptz[])
  AS r (workspace_id, run_id, service_id, job_id, url, object_key, size_bytes, sha256, width, height,
        observed_at)
ORDER BY r.run_id, r.service_id, r.job_id
ON CONFLICT (run_id, service_id, job_id) DO UPDATE SET
  url = excluded.url, object_key = excluded.object_key, size_bytes = excluded.size_bytes,
  sha256 = excluded.sha256, width = excluded.width, height = excluded.height,
  observed_at = excluded.observed_at
WHERE excluded.observed_at >= o.observed_at
RETURNING o.job_id, old.id IS NULL AS is_new
"""


async def merge_screenshots(conn: Connection, jobs: Sequence[MergeJob], tracker: MergeTracker) -> None:
    """Add these jobs' screenshots to the inventory, at most one per job.

    Each job's first screenshot of a known service on the scanned host is used.
    """
    assets = await pin_assets(conn, jobs)
    services = await find_services(conn, jobs)
    accepted: dict[UUID, tuple[MergeJob, AssetScreenshotCaptured, tuple[object, ...]]] = {}
    for chunk in chunks(jobs, ScreenshotRecord):
        for asset_id, job, record in filter_own_records(chunk, assets, tracker):
            service_id = services.get((asset_id, record.port))
            if service_id is None or job.job_id in accepted:
                tracker.count_outside(job)
            else:
                payload = AssetScreenshotCaptured(service_id=service_id, asset_id=asset_id, run_id=job.run_id)
                accepted[job.job_id] = (job, payload, _row(job, service_id, record))
    if not accepted:
        return
    for row in await conn.fetch(_OBSERVE, *columns([values for _, _, values in accepted.values()])):
        if row["is_new"]:
            job, payload, _ = accepted[row["job_id"]]
            tracker.count_new(job)
            tracker.events.append(screenshot_captured(job, payload))


def _row(job: MergeJob, service_id: UUID, record: ScreenshotRecord) -> tuple[object, ...]:
    key = names.screenshot_key(job.workspace_id, job.run_id, job.job_id, job.attempt)
    ids = (job.workspace_id, job.run_id, service_id, job.job_id)
    size = (len(record.png), record.sha256, record.width, record.height)
    return (*ids, record.url, key, *size, job.observed_at)
