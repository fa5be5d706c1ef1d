"""Merging of screenshot metadata."""

import pytest
import pytest_asyncio

from runlane.core import names
from runlane.db.connection import Pool
from tests.support.registry.merge_harness import MergeHarness, at, png, screenshot
from tests.support.scanner.scan_records import PORTS, SCREENSHOT, URL

pytestmark = pytest.mark.integration

ROW = "SELECT * FROM screenshots WHERE workspace_id = $1"


@pytest_asyncio.fixture
async def merge_harness(pool: Pool) -> MergeHarness:
    harness = await MergeHarness.create(pool)
    scan = {"port": 8080, "protocol": "tcp", "address": "127.7.0.3", "banner": None, "tls": False}
    await harness.merge(PORTS, harness.job(PORTS, scan))
    return harness


async def test_screenshot_is_stored_with_its_service_and_run(merge_harness: MergeHarness) -> None:
    job = merge_harness.job(SCREENSHOT, screenshot(URL), minute=1)

    merged = await merge_harness.merge(SCREENSHOT, job)
    again = await merge_harness.merge(SCREENSHOT, job)

    assert merged.summaries[job.job_id].new == 1
    assert [event.type for event in merged.envelopes] == ["asset.screenshot.captured"]
    assert again.envelopes == []
    row = await merge_harness.row(ROW)
    service = await merge_harness.row("SELECT id FROM asset_services WHERE workspace_id = $1")
    assert (row["service_id"], row["run_id"], row["job_id"]) == (
        service["id"],
        merge_harness.run_id,
        job.job_id,
    )
    assert merged.envelopes[0].data["service_id"] == str(service["id"])
    assert (row["url"], row["width"], row["height"], row["size_bytes"]) == (URL, 1280, 800, len(png()))
    assert row["object_key"] == names.screenshot_key(
        merge_harness.workspace_id, merge_harness.run_id, job.job_id, 1
    )
    assert row["observed_at"] == at(1)


async def test_screenshot_of_another_host_or_unknown_port_is_skipped(merge_harness: MergeHarness) -> None:
    job = merge_harness.job(
        SCREENSHOT, screenshot("http://else.test:8080/"), screenshot("http://app.lab.test:81/")
    )

    merged = await merge_harness.merge(SCREENSHOT, job)

    assert merged.summaries[job.job_id].outside == 2
    assert await merge_harness.rows(ROW) == []


async def test_only_the_first_screenshot_of_a_job_counts(merge_harness: MergeHarness) -> None:
    job = merge_harness.job(SCREENSHOT, screenshot(URL), screenshot(URL, b"x"))

    merged = await merge_harness.merge(SCREENSHOT, job)

    assert (merged.summaries[job.job_id].new, merged.summaries[job.job_id].outside) == (1, 1)
    assert (await merge_harness.row(ROW))["size_bytes"] == len(png())


async def test_deleting_a_run_deletes_its_screenshots(merge_harness: MergeHarness) -> None:
    await merge_harness.merge(SCREENSHOT, merge_harness.job(SCREENSHOT, screenshot(URL)))

    await merge_harness.pool.execute("DELETE FROM job_histories WHERE id = $1", merge_harness.run_id)

    assert await merge_harness.rows(ROW) == []
    assert len(await merge_harness.rows("SELECT id FROM asset_services WHERE workspace_id = $1")) == 1


async def test_late_screenshot_does_not_replace_a_newer_one(merge_harness: MergeHarness) -> None:
    newer = merge_harness.job(SCREENSHOT, screenshot(URL, b"newer"), minute=5)
    older = merge_harness.job(SCREENSHOT, screenshot(URL), minute=1, job_id=newer.job_id)

    await merge_harness.merge(SCREENSHOT, newer)
    await merge_harness.merge(SCREENSHOT, older)

    assert (await merge_harness.row(ROW))["size_bytes"] == len(png(b"newer"))
