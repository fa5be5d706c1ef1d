"""The sweep that deletes unreferenced screenshots."""

import json
from datetime import UTC, datetime, timedelta
from uuid import UUID, uuid4

import pytest

from runlane.core import names
from runlane.db.connection import Pool
from runlane.local.embedded.supervisor import Stack
from runlane.maintenance.model import SweepPart
from runlane.scanning.tools import Category
from tests.support.registry.merge_harness import MergeHarness, screenshot
from tests.support.registry.sweep_harness import SweepHarness
from tests.support.scanner.scan_records import PORTS, URL

pytestmark = pytest.mark.integration


def age_screenshot(stack: Stack, key: str, age: timedelta) -> None:
    """Backdate a screenshot in the object store's metadata."""
    sidecar = stack.folder / "s3" / "data" / names.SCREENSHOTS_BUCKET / ".nanio-meta" / f"{key}.json"
    known = json.loads(sidecar.read_text())
    known["last_modified"] = (datetime.now(UTC) - age).isoformat()
    sidecar.write_text(json.dumps(known))


async def test_only_old_unreferenced_screenshots_are_deleted(
    sweeps: SweepHarness, stack: Stack, pool: Pool
) -> None:
    harness = await MergeHarness.create(pool)
    scan = {"port": 8080, "protocol": "tcp", "address": "127.7.0.3", "banner": None, "tls": False}
    await harness.merge(PORTS, harness.job(PORTS, scan))
    taken = harness.job(Category.SCREENSHOT, screenshot(URL))
    await harness.merge(Category.SCREENSHOT, taken)
    screenshots = sweeps.buckets.results.screenshot_bucket()
    await screenshots.ensure_bucket()

    def build_key(job_id: UUID) -> str:
        return names.screenshot_key(harness.workspace_id, harness.run_id, job_id, 1)

    kept, orphan, young = build_key(taken.job_id), build_key(uuid4()), build_key(uuid4())
    foreign = f"{harness.workspace_id}/logo.png"
    for key in (kept, orphan, young, foreign):
        await screenshots.put(key, b"x")
        age_screenshot(stack, key, timedelta(days=29 if key == young else 31))

    report = await sweeps.sweep(SweepPart.SCREENSHOTS)

    assert set(await screenshots.keys(f"{harness.workspace_id}/")) == {kept, young, foreign}
    assert (report.changed, report.failed) == (1, 0)
