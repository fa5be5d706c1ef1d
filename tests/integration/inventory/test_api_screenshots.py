"""Listing and downloading screenshots through the API and CLI."""

import base64
from pathlib import Path
from uuid import UUID

import pytest

from runlane.clients.storage import Storage
from runlane.core import names
from runlane.db.connection import Pool
from runlane.scanning.tools import Category
from runlane.settings import Settings
from tests.support.api_harness import ApiHarness, assert_problem, served
from tests.support.cli import Terminal
from tests.support.registry.merge_harness import MergeHarness, png

pytestmark = pytest.mark.integration

URL = "http://app.lab.test:8080/"


async def take_screenshot(inventory: MergeHarness, settings: Settings) -> Storage:
    scan = {"port": 8080, "protocol": "tcp", "address": "127.7.0.3", "banner": None, "tls": False}
    await inventory.merge(Category.PORTS_SCANNER, inventory.job(Category.PORTS_SCANNER, scan))
    screenshot = {"url": URL, "png": base64.b64encode(png()).decode()}
    job = inventory.job(Category.SCREENSHOT, screenshot, minute=1)
    screenshots = Storage(settings.storage).screenshot_bucket()
    await screenshots.ensure_bucket()
    await screenshots.put(names.screenshot_key(job.workspace_id, job.run_id, job.job_id, 1), png())
    await inventory.merge(Category.SCREENSHOT, job)
    return screenshots


async def test_screenshots_are_visible_only_to_their_workspace(
    api: ApiHarness, pool: Pool, settings: Settings
) -> None:
    inventory = await MergeHarness.create(pool)
    await take_screenshot(inventory, settings)

    async with api.caller_in(inventory.workspace_id) as owner, api.caller("others") as other_tenant:
        (row,) = (await owner.http.get("/v1/screenshots")).json()["items"]
        image = await owner.http.get(f"/v1/screenshots/{row['id']}/image")
        filtered = [
            len((await owner.http.get(f"/v1/screenshots?{name}={value}")).json()["items"])
            for name, value in (
                ("target", inventory.target_id),
                ("run", inventory.run_id),
                ("host_id", inventory.asset_id),
                ("run", UUID(int=7)),
            )
        ]
        other_items = (await other_tenant.http.get("/v1/screenshots")).json()["items"]
        refused = await other_tenant.http.get(f"/v1/screenshots/{row['id']}/image")

    assert (row["url"], row["host"], row["width"], row["size_bytes"]) == (
        URL,
        "app.lab.test",
        1280,
        len(png()),
    )
    assert (image.content, image.headers["content-type"]) == (png(), "image/png")
    assert image.headers["x-content-type-options"] == "nosniff"
    assert (filtered, other_items) == ([1, 1, 1, 0], [])
    assert_problem(refused, 404, "screenshot.not_found")


async def test_api_command_writes_an_image_unchanged(
    api: ApiHarness, pool: Pool, settings: Settings, tmp_path: Path
) -> None:
    inventory = await MergeHarness.create(pool)
    await take_screenshot(inventory, settings)
    async with api.caller_in(inventory.workspace_id) as owner, served(api.app) as url:
        terminal = Terminal(url, owner.key, tmp_path, settings)
        saved = await terminal.api("GET screenshots/@last/image")

    assert saved.out.encode(errors="surrogateescape") == png()


async def test_corrupt_screenshot_returns_409(api: ApiHarness, pool: Pool, settings: Settings) -> None:
    inventory = await MergeHarness.create(pool)
    screenshots = await take_screenshot(inventory, settings)
    row = await inventory.row("SELECT id, object_key FROM screenshots WHERE workspace_id = $1")
    await screenshots.put(row["object_key"], png(b"else"))

    async with api.caller_in(inventory.workspace_id) as owner:
        response = await owner.http.get(f"/v1/screenshots/{row['id']}/image")

    assert_problem(response, 409, "screenshot.unreadable")
