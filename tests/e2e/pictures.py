"""Runs the demo, and takes the documentation's pictures of the console, a report and Temporal's UI."""

import argparse
import asyncio
import json
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final
from uuid import UUID

from playwright.async_api import Browser, Page

from runlane.cli.client import PROFILE_FILE
from runlane.core.names import run_workflow_url
from tests.support.console import browser

_RUNLANE: Final = Path(sys.executable).with_name("runlane")
_IMAGES: Final = Path(__file__).parents[2] / "docs/images"
_WIDTHS: Final = {"phone": 390, "desktop": browser.DESKTOP_WIDTH}


async def open_page(page: Page, url: str) -> None:
    await page.goto(url)
    await page.locator("#live:not(.good)").wait_for(state="detached")


async def save(page: Page, name: str) -> None:
    await page.mouse.move(600, 0)  # Away from the logo, which is a link.
    await page.screenshot(path=_IMAGES / f"{name}.png", animations="disabled")


async def open_local_tab(chromium: Browser) -> Page:
    """Open a tab that reaches only this machine. Its pictures stay sharp on dense screens."""
    page = await chromium.new_page(device_scale_factor=1.5, timezone_id="UTC", locale="en-US")
    await page.route(re.compile(r"^https?://(?!(127\.0\.0\.1|localhost):)"), lambda route: route.abort())
    await browser.resize(page, browser.DESKTOP_WIDTH)
    return page


async def take_console(page: Page, root: str, order_id: UUID) -> None:
    paths = {"console": "/", "console-findings": "/findings", "console-hosts": "/inventory?sort=value"}
    for name, path in paths.items():
        await open_page(page, root + path)
        await save(page, name)
    await open_page(page, f"{root}/runs/{order_id}")
    await page.set_viewport_size({"width": browser.DESKTOP_WIDTH, "height": 786})
    await save(page, "console-run")
    await page.locator("#steps").screenshot(path=_IMAGES / "console-timeline.png")


async def take_temporal(page: Page, url: str, order_id: UUID, scan_id: UUID) -> None:
    await page.set_viewport_size({"width": 1600, "height": 560})
    await page.goto(url)
    await page.get_by_text(str(order_id)).first.wait_for()
    await save(page, "temporal-runs")
    await page.set_viewport_size({"width": 1600, "height": 1300})  # The timeline draws only visible rows.
    for name, run_id in {"temporal-task-run": order_id, "temporal-run": scan_id}.items():
        await page.goto(run_workflow_url(url, "default", run_id))
        await page.get_by_text("report •").first.wait_for()
        await save(page, name)


async def take_pictures(folder: Path, order_id: UUID, scan_id: UUID, review: Path | None) -> None:
    report = folder / "report.html"
    run_command("report", "--run", str(scan_id), "--output", str(report))
    link = json.loads(run_command("sign-in", "ana", "--group", "analysts", "--json"))["url"]
    root = link.partition("/sign-in")[0]
    temporal_url = json.loads((folder / PROFILE_FILE).read_text())["temporal_ui_url"]
    async with browser.launch_browser() as chromium:
        page = await open_local_tab(chromium)
        await page.goto(report.as_uri())
        await save(page, "report")
        await browser.sign_in(page, link)
        await take_console(page, root, order_id)
        await take_temporal(page, temporal_url, order_id, scan_id)
        if review:
            await take_every_page(page, root, review)


async def take_every_page(page: Page, root: str, folder: Path) -> None:
    """Follow the console's links, and save one page of each kind at both widths."""
    pending, seen = [f"{root}/", f"{root}/search?q=apache"], set()
    for url in pending:
        name = re.sub(r"[0-9a-f-]{36}|\d+$", "one", url.removeprefix(root).partition("?")[0]).replace(
            "/", "-"
        )
        if name in seen or name.endswith("-result"):
            continue
        seen.add(name)
        await open_page(page, url)
        for device, width in _WIDTHS.items():
            await browser.resize(page, width)
            await page.screenshot(path=folder / f"{device}{name}.png", full_page=True)
            if await browser.scrolls_sideways(page):
                print(f"{url} scrolls sideways on a {device}.")
        pending += await page.locator("a[href^='/console/']:not([data-dialog])").evaluate_all(
            "links => links.map(link => new URL(link.getAttribute('href'), location).href)"
        )


def run_command(*arguments: str) -> str:
    return subprocess.check_output([_RUNLANE, *arguments], text=True)


@contextmanager
def reopen_demo(folder: Path) -> Iterator[None]:
    command = [str(_RUNLANE), "demo", "--open", "--state-dir", str(folder)]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        try:
            for line in process.stderr or ():
                if "/sign-in" in line:
                    break
                print(line, end="", file=sys.stderr)
            else:
                sys.exit("The demo did not open.")
            yield
        finally:
            process.terminate()
            process.communicate()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--review", type=Path, help="Also save every page of the console in this folder.")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="pictures-") as temporary:
        Path(temporary).chmod(0o711)  # Under root, PostgreSQL runs as another user.
        folder = Path(temporary, "demo")
        for name in [each for each in os.environ if each.startswith("RUNLANE_")]:
            del os.environ[name]  # The commands must not reach the user's own installation.
        os.environ.update(RUNLANE_STATE_DIR=str(folder), RUNLANE_WORK_APP_NAME="shop")
        demo = json.loads(run_command("demo", "--json", "--state-dir", str(folder)))
        order_id = next(UUID(each["run_id"]) for each in demo["orders"] if each["status"] == "failed")
        with reopen_demo(folder):
            asyncio.run(take_pictures(folder, order_id, UUID(demo["scan"]["run_id"]), options.review))
    print(f"The pictures are in {_IMAGES}.")


if __name__ == "__main__":
    main()
