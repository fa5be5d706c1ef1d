"""Take screenshots of console pages for review. The test suite does not collect this file.

SCREENSHOTS=folder PAGES='/ /runs/{run_id}@dark /jobs@phone /runs@empty' pytest THIS_FILE
"""

import os
import re
import shutil
from pathlib import Path

from playwright.async_api import async_playwright

from runlane.db.connection import Pool
from runlane.settings import Settings
from tests.support.api_harness import open_api, served
from tests.support.console.client import create_link
from tests.support.console.seed import fill_path, seed_workspace


async def test_take_screenshots(settings: Settings, pool: Pool) -> None:
    settings = settings.model_copy(update={"temporal_address": "127.0.0.1:1"})
    async with (
        open_api(settings, pool) as api,
        api.caller("Acme") as full,
        api.caller("New") as empty,
        served(api.app) as origin,
        async_playwright() as playwright,
    ):
        ids = await seed_workspace(api, full)
        browser = await playwright.chromium.launch(
            executable_path=shutil.which("chromium-headless-shell"), chromium_sandbox=os.geteuid() != 0
        )
        page = await browser.new_page()
        errors: list[object] = []
        page.on("pageerror", lambda error: errors.append(error))  # noqa: PLW0108  # Playwright rejects built-ins.
        current = None
        for entry in os.environ["PAGES"].split():
            path, *modes = entry.split("@")
            if current is not (caller := empty if "empty" in modes else full):
                current = caller
                await page.goto(await create_link(api, caller.workspace_id, origin=origin))
                await page.get_by_role("button", name="Sign in").click()
            width = 320 if "phone" in modes else 1360
            await page.set_viewport_size({"width": width, "height": 860})
            await page.emulate_media(color_scheme="dark" if "dark" in modes else "light")
            await page.goto(f"{origin}/console{fill_path(path, ids)}")
            await page.locator("#live:not(.good)").wait_for(state="detached")
            await page.evaluate("Promise.all([...document.images].map(i => (i.loading = '', i.decode())))")
            name = re.sub(r"\W+", "-", f"page{entry}").strip("-")
            await page.screenshot(path=Path(os.environ["SCREENSHOTS"], f"{name}.png"), full_page=True)
            if await page.evaluate("document.documentElement.scrollWidth") > width:
                errors.append(f"{entry} scrolls sideways")
        await browser.close()
        assert not errors
