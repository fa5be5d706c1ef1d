"""Take screenshots of console pages for review. The test suite does not collect this file.

SCREENSHOTS=folder PAGES='/ /runs/{run_id}@dark /jobs@phone /runs@empty' pytest THIS_FILE

Without PAGES, it takes every page.
"""

import os
import re
from pathlib import Path

from runlane.db.connection import Pool
from runlane.settings import Settings
from tests.support.api_harness import open_api, served
from tests.support.console import browser
from tests.support.console.client import create_link
from tests.support.console.pages import CONTENT
from tests.support.console.seed import fill_path, seed_workspace


async def test_take_screenshots(settings: Settings, pool: Pool) -> None:
    settings = settings.model_copy(update={"temporal_address": "127.0.0.1:1"})
    async with (
        open_api(settings, pool) as api,
        api.caller("Acme") as full,
        api.caller("New") as empty,
        served(api.app) as origin,
        browser.launch_browser() as chromium,
        browser.open_tab(chromium) as page,
    ):
        ids = await seed_workspace(api, full)
        selected = os.environ.get("PAGES", "").split()
        current, problems = None, []
        for entry in selected or CONTENT:
            path, *modes = entry.split("@")
            if current is not (caller := empty if "empty" in modes else full):
                current = caller
                await browser.sign_in(page, await create_link(api, caller.workspace_id, origin=origin))
            await browser.resize(page, browser.PHONE_WIDTH if "phone" in modes else browser.DESKTOP_WIDTH)
            await browser.set_theme(page, "dark" if "dark" in modes else "light")
            await page.goto(f"{origin}/console{fill_path(path, ids)}")
            await page.locator("#live:not(.good)").wait_for(state="detached")
            await page.evaluate("Promise.all([...document.images].map(i => (i.loading = '', i.decode())))")
            name = re.sub(r"\W+", "-", f"page{entry}").strip("-")
            await page.screenshot(path=Path(os.environ["SCREENSHOTS"], f"{name}.png"), full_page=True)
            if await browser.scrolls_sideways(page):
                problems.append(f"{entry} scrolls sideways")
        assert not problems, "\n".join(problems)
