"""Debian's Chromium, driven by Playwright."""

import os
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final, Literal

import pytest
from axe_playwright_python.base import AXE_SCRIPT
from playwright.async_api import Browser, ConsoleMessage, Locator, Page, async_playwright, expect

from tests.support.console.client import PASSWORD
from tests.support.waiting import WAIT_S

Theme = Literal["light", "dark", "forced"]
PHONE_WIDTH: Final = 320
DESKTOP_WIDTH: Final = 1360

_SERIOUS_VIOLATIONS: Final = """
async (options) => (await axe.run(options)).violations
  .filter(({impact}) => ["serious", "critical"].includes(impact))
  .flatMap(({id, nodes}) => nodes.map((node) => `${id}: ${node.html} ${node.failureSummary}`))
"""


@asynccontextmanager
async def launch_browser() -> AsyncIterator[Browser]:
    """Start Chromium, or skip the test if it is not installed."""
    program = shutil.which("chromium-headless-shell") or shutil.which("chromium")
    if program is None:
        pytest.skip("Chromium is not installed")
    expect.set_options(timeout=1000 * WAIT_S)
    async with (
        async_playwright() as playwright,
        await playwright.chromium.launch(
            executable_path=program,
            chromium_sandbox=os.geteuid() != 0,
            args=["--disable-gpu"],  # Emulating a GPU costs more than the tests do.
        ) as browser,
    ):
        yield browser


@asynccontextmanager
async def open_tab(
    browser: Browser, *, has_scripts: bool = True, time_zone: str = "UTC"
) -> AsyncIterator[Page]:
    """Open a tab with its own cookies. Fails on script errors, alerts and CSP violations."""
    problems: list[str] = []

    def record(message: ConsoleMessage) -> None:
        # Chromium also logs every error status and lost connection, which tests provoke.
        if message.type == "error" and not message.text.startswith("Failed to load resource"):
            problems.append(message.text)

    async with await browser.new_context(java_script_enabled=has_scripts, timezone_id=time_zone) as context:
        context.set_default_timeout(1000 * WAIT_S)
        page = await context.new_page()
        page.on("console", record)
        page.on("pageerror", lambda error: problems.append(str(error)))
        page.on("dialog", lambda dialog: problems.append(f"alert: {dialog.message}"))
        await resize(page, DESKTOP_WIDTH)
        yield page
    assert not problems, problems


async def sign_in(page: Page, link: str, *, sets_password: bool = False) -> None:
    await page.goto(link)
    if sets_password:
        await page.get_by_label("New password").fill(PASSWORD)
        await page.get_by_label("Repeat the password").fill(PASSWORD)
    await press(page.get_by_role("button", name="Sign in"))
    await expect(page.locator("h1")).to_have_text("Overview")


async def press(control: Locator, key: str = "Enter") -> None:
    """Reach a control with the Tab key, as someone without a mouse would, and press `key` on it."""
    await control.page.wait_for_load_state()
    if await (summary := await _find_closed_menu(control)).count():
        await press(summary)
    await expect(control).to_be_visible()
    for _ in range(100):
        if await control.and_(control.page.locator(":focus")).count():
            return await control.page.keyboard.press(key)
        await control.page.keyboard.press("Tab")
    pytest.fail(f"The Tab key does not reach {control}.")


async def choose(control: Locator) -> None:
    """Click a control, after opening its menu if it is in one."""
    if await (summary := await _find_closed_menu(control)).count():
        await summary.click()
    await control.click()


async def _find_closed_menu(control: Locator) -> Locator:
    await expect(control).to_be_attached()
    return control.locator("xpath=ancestor::*/parent::details[not(@open)][@name='menu']/summary")


async def resize(page: Page, width: int) -> None:
    await page.set_viewport_size({"width": width, "height": 880})


async def set_theme(page: Page, theme: Theme) -> None:
    await page.emulate_media(
        color_scheme="dark" if theme == "dark" else "light",
        forced_colors="active" if theme == "forced" else "none",
    )


async def scrolls_sideways(page: Page) -> bool:
    return bool(await page.evaluate("document.documentElement.scrollWidth > innerWidth"))


async def find_accessibility_violations(page: Page) -> list[str]:
    """Return the serious and critical violations that axe-core finds in any theme."""
    if not await page.evaluate("'axe' in window"):
        await page.evaluate(AXE_SCRIPT)
    colors = {"runOnly": ["color-contrast", "link-in-text-block"]}
    runs: dict[Theme, dict[str, list[str]]] = {"forced": colors, "dark": colors, "light": {}}
    violations = []
    for theme, rules in runs.items():
        await set_theme(page, theme)
        found = await page.evaluate(_SERIOUS_VIOLATIONS, {"resultTypes": ["violations"], **rules})
        violations += [f"{page.url} ({theme}): {violation}" for violation in found]
    return violations
