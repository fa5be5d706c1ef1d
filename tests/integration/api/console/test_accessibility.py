"""Accessibility of the console according to axe-core. Set AXE_ALL=1 to check everything, not a sample."""

import os
from collections.abc import AsyncIterator
from typing import Final

import pytest
from playwright.async_api import Page, expect

from api.console.app import load_routes
from api.console.formatting import with_query
from runlane.alerts.integrations.model import IntegrationKind
from tests.support.api_harness import ApiHarness, Caller, served
from tests.support.console import browser
from tests.support.console.client import create_link
from tests.support.console.pages import CONTENT, selection
from tests.support.console.seed import fill_path
from tests.support.factories import insert_pending_run

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(1_800)]
IS_EXHAUSTIVE: Final = bool(os.environ.get("AXE_ALL"))
SAMPLE_PAGES: Final = (
    "/",
    "/findings",
    "/runs",
    "/runs/{run_id}",
    "/inventory/services/{service_id}",
    "/inventory/addresses/{address}",
    "/targets/{target_id}",
    "/advisories/article?subject=DB-1",
    "/jobs/{pending_job_id}",
    "/workflows",
    "/workflows/{definition_id}",
    "/events",
    "/events/{sequence}",
    "/lanes",
    "/runs/{run_id}/workers",
    "/workers",
)
"""Pages that together use every component."""
SAMPLE_FORMS: Final = ("/findings/triage", "/runs/new")

_OPEN_DIALOG: Final = """
(href) => {
  const link = Object.assign(document.createElement("a"), {href});
  link.dataset.dialog = "";
  document.body.appendChild(link).click();
  link.remove();
}
"""
"""Opens an action as its button would. The sample data does not show a button for every action."""


async def visit_pages(page: Page, root: str, ids: dict[str, str]) -> AsyncIterator[str]:
    for path in CONTENT if IS_EXHAUSTIVE else SAMPLE_PAGES:
        await page.goto(root + fill_path(path, ids))
        yield "page"
        if IS_EXHAUSTIVE:
            await browser.resize(page, browser.PHONE_WIDTH)
            yield "phone"
            await browser.resize(page, browser.DESKTOP_WIDTH)


async def visit_forms(page: Page, root: str, ids: dict[str, str], *extra: str) -> AsyncIterator[str]:
    actions = [route.path for route in load_routes() if route.is_action] if IS_EXHAUSTIVE else SAMPLE_FORMS
    paths = [with_query(fill_path(action, ids), **selection(action, ids)) for action in actions]
    if IS_EXHAUSTIVE:
        paths += [*extra, *(f"/integrations/new/{kind}" for kind in IntegrationKind)]
        for path in paths:
            await page.goto(root + path)
            await expect(page.locator("#form-title")).to_be_visible()
            yield "form"
    await page.goto(f"{root}/account")
    for path in paths:
        await page.evaluate(_OPEN_DIALOG, root + path)
        await expect(page.locator("dialog #form-title")).to_be_visible()
        yield f"dialog {path}"
        await page.keyboard.press("Escape")


async def visit_states(page: Page, root: str) -> AsyncIterator[str]:
    await page.goto(f"{root}/keys/new")
    await page.locator("#field-name").fill("reader")
    await page.get_by_role("button", name="Create key").click()
    await expect(page.get_by_role("alert")).to_be_visible()
    yield "invalid form"
    await page.get_by_label("runs:read").check()
    await page.get_by_role("button", name="Create key").click()
    await expect(page.locator("h1")).to_have_text("API key created")
    yield "new secret"
    await page.goto(f"{root}/notifications/read-all")
    await page.locator("#action button").click()
    await expect(page.locator("#flash")).to_be_visible()
    yield "confirmation"
    await page.goto(f"{root}/findings?view=list&severity=critical,high,medium,low,info")
    await page.locator("#select-all").check()
    yield "selected rows"
    await page.locator(".filters summary").first.click()
    yield "open filter"
    await page.locator(".heading summary").click()
    yield "open actions"
    await browser.resize(page, browser.PHONE_WIDTH)
    await page.get_by_role("button", name="Menu").click()
    yield "open menu"
    await browser.resize(page, browser.DESKTOP_WIDTH)
    for path in ("/runs?status=sleepy", "/nowhere"):
        await page.goto(root + path)
        yield "error"


async def test_axe_finds_no_serious_violation(api: ApiHarness, caller: Caller, ids: dict[str, str]) -> None:
    async def visit(page: Page, origin: str) -> AsyncIterator[str]:
        """Bring the page into each state and yield the state's name."""
        root = f"{origin}/console"
        await page.goto(f"{root}/sign-in")
        yield "sign-in"
        await browser.sign_in(page, await create_link(api, caller.workspace_id, origin=origin))
        async for state in visit_pages(page, root, ids):
            yield state
        large_run_id = await insert_pending_run(api.pool, caller.workspace_id, 1_001)
        async for state in visit_forms(page, root, ids, f"/runs/{large_run_id}/cancel"):
            yield state
        async for state in visit_states(page, root):
            yield state
        if IS_EXHAUSTIVE:
            async with api.caller("New") as empty:
                link = await create_link(api, empty.workspace_id, origin=origin)
            await page.goto(link)
            yield "sign-in link"
            await browser.sign_in(page, link)
            for path in (path for path in CONTENT if "{" not in path and "article" not in path):
                await page.goto(root + path)
                yield "empty page"

    problems = []
    async with (
        served(api.app) as url,
        browser.launch_browser() as chromium,
        browser.open_tab(chromium) as tab,
    ):
        async for state in visit(tab, url):
            problems += [f"{state}: {found}" for found in await browser.find_accessibility_violations(tab)]
            if await browser.scrolls_sideways(tab):
                problems.append(f"{state}: {tab.url} scrolls sideways")
        # Confirm that the check can fail, even for a fault that exists only in a dialog in the dark theme.
        await tab.evaluate(_OPEN_DIALOG, f"{url}/console/account/theme")
        await tab.locator("dialog h1").evaluate("title => title.style.color = 'light-dark(#000, #222)'")
        (planted,) = await browser.find_accessibility_violations(tab)
        assert "(dark): color-contrast" in planted
    assert not problems, "\n".join(problems)
