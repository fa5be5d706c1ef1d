"""Scans the estate of real servers, and takes the documentation's pictures of the console and the report."""

import argparse
import asyncio
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from playwright.async_api import Page

from benchmarks.scan import estate
from benchmarks.scan.__main__ import install
from benchmarks.scan.hosts import ISOLATE, ZONE, prepare_namespace
from benchmarks.scan.scanners import RUNLANE, run_runlane, start_runlane
from tests.support.console import browser

_IMAGES: Final = Path(__file__).parents[2] / "docs/images"
_PICTURES: Final = {
    "console": "/",
    "console-findings": "/findings",
    "console-hosts": "/inventory?sort=value",
}
_WIDTHS: Final = {"phone": 390, "desktop": browser.DESKTOP_WIDTH}


async def open_page(page: Page, url: str) -> None:
    await page.goto(url)
    await page.locator("#live:not(.good)").wait_for(state="detached")


async def take_pictures(link: str, report: Path, review: Path | None) -> None:
    root = link.partition("/sign-in")[0]
    async with browser.launch_browser() as chromium, browser.open_tab(chromium) as page:
        await open_page(page, report.as_uri())
        await page.screenshot(path=_IMAGES / "report.png")
        await browser.sign_in(page, link)
        for name, path in _PICTURES.items():
            await open_page(page, root + path)
            await page.screenshot(path=_IMAGES / f"{name}.png")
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


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, help="Keeps the installation. Its scan is reused.")
    parser.add_argument("--review", type=Path, help="Also save every page in this folder.")
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    folder = options.folder.resolve()
    report = folder / "report.html"
    if not options.isolated:
        install()
        sys.exit(
            subprocess.call([*ISOLATE, sys.executable, "-m", __spec__.name, "--isolated", *sys.argv[1:]])
        )
    folder.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="estate-", ignore_cleanup_errors=True) as servers:
        prepare_namespace(Path(servers))
        with start_runlane(folder):
            if not report.exists():
                estate.start_estate(Path(servers))
                run_runlane(folder, ZONE, "--no-external", "--default-logins")
            subprocess.run([RUNLANE, "report", "--run", "@last", "--output", report], cwd=folder, check=True)
            output = subprocess.check_output([RUNLANE, "sign-in"], cwd=folder, text=True)
            asyncio.run(take_pictures(re.findall(r"http\S+", output)[0], report, options.review))


if __name__ == "__main__":
    main()
