"""A team's week in Chromium, from the first sign-in to a verified fix, against nginx and an SMTP server."""

import os
import re
from pathlib import Path
from typing import Any

import pytest
from playwright.async_api import Page, expect

from runlane.cli.commands.keys import create_sign_in_link
from runlane.local.embedded.fork_server import ForkServer
from tests.e2e.installation import RUN_LIMIT_S, open_installation
from tests.support.console import browser
from tests.support.console.client import MEMBER, PASSWORD
from tests.support.servers.nginx import run_nginx, write_files
from tests.support.servers.smtp import serve_smtp
from tests.support.waiting import until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

NETWORK = f"127.47.{os.getpid() % 256}"
HOST, NEIGHBOR, PORT = f"{NETWORK}.1", f"{NETWORK}.2", 14180
FILES = {"shop/index.html": "Shop", "shop/.env": "DB_PASSWORD=hunter2\nDEBUG=1\n", "blog/index.html": "Blog"}
SERVERS = (
    f"server {{ listen {NEIGHBOR}:{PORT}; root blog; }} server {{ listen {HOST}:{PORT}; root shop; %s }}"
)
SCAN_TIMEOUT_MS = 1000 * RUN_LIMIT_S


async def follow(page: Page, name: str) -> None:
    await page.get_by_role("link", name=name, exact=True).first.click()


async def submit(page: Page, **values: Any) -> None:
    """Fill in the open form, by field name, and submit it."""
    for name, value in values.items():
        control = page.locator(f"#action [name={name}]")
        if await page.locator(f"#action details:not([open]) [name={name}]").count():
            await page.get_by_text("More options").click()
        is_menu = await control.evaluate("(node) => node.matches('select')")
        await (control.select_option(value) if is_menu else control.fill(str(value)))
    await page.locator("#action").get_by_role("button").last.click()


async def act(page: Page, action: str, outcome: str, **values: Any) -> None:
    await follow(page, action)
    await submit(page, **values)
    await expect(page.locator("main")).to_contain_text(outcome, timeout=SCAN_TIMEOUT_MS)


async def test_from_alert_to_verified_fix(tmp_path: Path, fork_server: ForkServer | None) -> None:
    settings = {"RUNLANE_OUTBOUND_ALLOWED_NETWORKS": "127.0.0.1/32,::1/128"}
    write_files(tmp_path, FILES)
    with run_nginx(tmp_path, SERVERS % "") as nginx:
        async with (
            browser.launch_browser() as chromium,
            serve_smtp() as mailbox,
            open_installation(
                tmp_path / "state", settings, scenario="small", fork_server=fork_server
            ) as runlane,
            browser.open_tab(chromium) as page,
        ):
            link = await create_sign_in_link(runlane.platform.settings, "default", MEMBER, "operators")
            await browser.sign_in(page, link, sets_password=True)
            await follow(page, "Policies")
            await act(page, "Allow range", "Range allowed", cidr=f"{NETWORK}.0/24")
            await follow(page, "Settings")
            await follow(page, "Add integration")
            await submit(page, kind="email")
            await submit(
                page, name="Team", **{f"config_{key}": value for key, value in mailbox.config.items()}
            )
            await expect(page.locator("h1")).to_have_text("Team")

            await follow(page, "Runs")
            scan = {"target": f"{HOST}\n{NEIGHBOR}", "ports": PORT, "resolver": runlane.lab.resolver}
            await act(page, "Start run", "Run started", definition="builtin_only", **scan)
            await expect(page.locator(".badges")).to_contain_text("Completed", timeout=SCAN_TIMEOUT_MS)
            await until(lambda: bool(mailbox.messages))
            alert = mailbox.messages[0].get_content()
            assert alert.startswith(f"Critical: Exposed .env file on {HOST}:{PORT}")
            assert re.findall(r"^(\w+): ", alert, re.MULTILINE)[1:4] == ["URL", "Evidence", "Fix"]
            assert "hunter2" not in alert

            await page.goto("about:blank")
            await page.context.clear_cookies()
            await page.goto(re.findall(r"Open in Runlane: (\S+)", alert)[0])
            await submit(page, name=MEMBER, secret_password=PASSWORD)
            await expect(page.locator("h1")).to_have_text("Exposed .env file")
            await act(page, "Assign", f"Assigned to {MEMBER}", assignee=MEMBER)
            await act(page, "Comment", "Blocking it in nginx.", comment="Blocking it in nginx.")

            await act(page, "Retest", "Still present")
            nginx.restart(SERVERS % "location = /.env { return 404; }")
            await act(page, "Retest", "Fixed.")
            await expect(page.locator(".badges")).to_contain_text("Resolved")

            await follow(page, HOST)
            await follow(page, "Download report")
            async with page.expect_download() as download:
                await submit(page)
            report = (await (await download.value).path()).read_text()

    assert HOST in report
    assert NEIGHBOR not in report
    assert len(mailbox.messages) == 1
    assert "1 fixed and verified by a scan" in report
