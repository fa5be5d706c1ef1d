"""Two teams and their manager in Chromium, from the first sign-in to verified fixes.

A complete installation scans nginx, and talks to Gitea, an SMTP server and a stand-in for Slack.
"""

import asyncio
import os
import re
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from playwright.async_api import Browser, Locator, Page, expect

from runlane.cli.commands.keys import create_sign_in_link
from runlane.local.embedded.fork_server import ForkServer
from runlane.maintenance.model import SWEEPS
from tests.e2e.installation import RUN_LIMIT_S, Installation, open_installation
from tests.support.bus.receivers import Receiver, Reply, receiver
from tests.support.console import browser
from tests.support.console.client import MEMBER as MANAGER
from tests.support.console.client import PASSWORD
from tests.support.servers.gitea import Gitea, Repository, run_gitea
from tests.support.servers.nginx import Nginx, run_nginx, write_files
from tests.support.servers.smtp import Mailbox, serve_smtp
from tests.support.time_travel import pass_days
from tests.support.waiting import until
from workflows.sweep_schedules import run_now, wait_for_result

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

NETWORK, PORT = f"127.47.{os.getpid() % 256}", 14180
HOSTS = {"shop": f"{NETWORK}.1", "blog": f"{NETWORK}.2", "unowned": f"{NETWORK}.3"}
FINDING = "Exposed .env file"
DAYS_TO_FIX, DAYS_PASSED = 7, 10
SCAN_TIMEOUT_MS = 1000 * RUN_LIMIT_S

_IS_IDLE = """
SELECT NOT EXISTS (SELECT FROM job_histories WHERE closed_at IS NULL)
  AND NOT EXISTS (SELECT FROM work_items WHERE kind = 'sync_tickets' AND status <> 'done')
  AND NOT EXISTS (SELECT FROM deliveries WHERE state = 'pending' AND digest IS NULL)
  AND NOT EXISTS (
    SELECT FROM outbox_batches b, unnest(b.types) type, lane_checkpoints c
    WHERE type ^@ 'vulnerability.' AND c.lane IN ('projects', 'notifications', 'integrations')
      AND (b.last_seq IS NULL OR b.last_seq > c.last_seq))
"""
"""Digests are left out, because they wait for a minute. One snapshot sees each step or what it has caused."""


@dataclass(frozen=True)
class Team:
    name: str
    owner: str
    page: Page
    repository: Repository


@dataclass(frozen=True)
class Company:
    runlane: Installation
    nginx: Nginx
    gitea: Gitea
    mailbox: Mailbox
    chat: Receiver
    chromium: Browser
    stack: AsyncExitStack

    async def call(self, method: str, path: str, **body: object) -> Any:
        return await asyncio.to_thread(self.runlane.api.request, method, path, json=body)

    async def sign_in(self, member: str, group: str) -> Page:
        page = await self.stack.enter_async_context(browser.open_tab(self.chromium))
        link = await create_sign_in_link(self.runlane.platform.settings, "default", member, group)
        await browser.sign_in(page, link, sets_password=member == MANAGER)
        return page

    async def add_team(self, name: str) -> Team:
        """Create a project with a channel, a tracker and an owner who is limited to it."""
        owner, repository = f"{name}-owner@acme.test", self.gitea.add_repository()
        page = await self.sign_in(owner, "analysts")
        await page.goto("about:blank")  # An open page reloads on events.
        rules, days = [{"kind": "cidr", "value": f"{HOSTS[name]}/32"}], {"critical": DAYS_TO_FIX}
        await self.call("POST", "/v1/projects", name=name, rules=rules, owner=owner, days_to_fix=days)
        member_id = await self.runlane.pool.fetchval("SELECT id FROM members WHERE subject = $1", owner)
        await self.call("PUT", f"/v1/members/{member_id}/projects", projects=[name])
        channel = {"secrets": {"url": f"http://127.0.0.1:{self.chat.port}/{name}"}}
        config = {"url": self.gitea.url, "repository": repository.name}
        tracker = {"config": config, "secrets": {"token": self.gitea.token}}
        for kind, preset, settings in (
            ("slack", "urgent-findings", channel),
            ("gitea", "on-request", tracker),
        ):
            body = {"kind": kind, "name": f"{name} {kind}", "preset": preset, "scope": {"projects": [name]}}
            await self.call("POST", "/v1/integrations", **body, **settings)
        return Team(name, owner, page, repository)

    async def open(self, page: Page, path: str) -> str:
        """Open a console page, and return its text."""
        await page.goto(f"{self.runlane.platform.settings.browser_url}/console{path}")
        return await page.locator("main").inner_text()

    async def wait_until_idle(self) -> None:
        await until(lambda: self.runlane.pool.fetchval(_IS_IDLE), RUN_LIMIT_S, poll_s=0.2)

    async def sweep(self, name: str) -> None:
        """Run a sweep through its Temporal schedule, and wait for everything that it causes."""
        await wait_for_result(self.runlane.temporal, await run_now(self.runlane.temporal, SWEEPS[name]))
        await self.wait_until_idle()

    async def close_ticket(self, team: Team) -> tuple[bool, str]:
        """Close a ticket in Gitea. After Runlane's comment, return whether it is open, and the outcome."""
        count = len(team.repository.read()[1])
        await team.repository.close()
        async with asyncio.timeout(RUN_LIMIT_S):
            while len(team.repository.read()[1]) == count:  # One sync starts the retest, a later one reports.
                await self.sweep("tickets")
        await self.wait_until_idle()
        is_open, comments = team.repository.read()
        [comment] = comments[count:]
        return is_open, comment.partition(":")[0]

    def fix(self, site: str) -> None:
        (self.nginx.folder / site / ".env").unlink()

    def read_emails(self, address: str) -> list[str]:
        return [each.get_content() for each in self.mailbox.messages if each["To"] == address]


@pytest.fixture
async def company(tmp_path: Path, fork_server: ForkServer | None) -> AsyncIterator[Company]:
    for site in HOSTS:
        write_files(tmp_path / site, {"index.html": site, ".env": "DB_PASSWORD=hunter2\nDEBUG=1\n"})
    servers = "".join(f"server {{ listen {host}:{PORT}; root {site}; }}" for site, host in HOSTS.items())
    settings = {"RUNLANE_OUTBOUND_ALLOWED_NETWORKS": "127.0.0.1/32,::1/128"}
    (tmp_path / "gitea").mkdir()
    with run_nginx(tmp_path, servers) as nginx, run_gitea(tmp_path / "gitea") as gitea:
        async with (
            browser.launch_browser() as chromium,
            serve_smtp() as mailbox,
            receiver(lambda _: Reply(body=b"ok")) as chat,
            open_installation(
                tmp_path / "state", settings, scenario="small", fork_server=fork_server
            ) as runlane,
            AsyncExitStack() as stack,
        ):
            yield Company(runlane, nginx, gitea, mailbox, chat, chromium, stack)


async def follow(page: Page, name: str) -> None:
    await browser.choose(page.get_by_role("link", name=name, exact=True, include_hidden=True).first)


async def submit(page: Page, **values: Any) -> None:
    """Fill in the open form, by field name, and submit it."""
    for name, value in values.items():
        control = page.locator(f"#action [name={name}]")
        await control.wait_for(state="attached")  # The dialog may still be loading.
        if await page.locator(f"#action details:not([open]) [name={name}]").count():
            await page.get_by_text("More options").click()
        is_menu = await control.evaluate("(node) => node.matches('select')")
        await (control.select_option(value) if is_menu else control.fill(str(value)))
    await page.locator("#action").get_by_role("button").last.click()


async def act(page: Page, action: str, outcome: str, **values: Any) -> None:
    await follow(page, action)
    await submit(page, **values)
    await expect(page.locator("main")).to_contain_text(outcome, timeout=SCAN_TIMEOUT_MS)


def find_fact(page: Page, label: str) -> Locator:
    return page.locator(f"dt:text-is('{label}') + dd")


def find_sites(text: str) -> set[str]:
    return {site for site, host in HOSTS.items() if host in text}


async def set_up_and_scan(company: Company, page: Page) -> None:
    await follow(page, "Settings")
    await follow(page, "Policies")
    await act(page, "Allow range", "Range allowed", cidr=f"{NETWORK}.0/24")
    await follow(page, "Settings")
    await follow(page, "Add integration")
    await submit(page, kind="email")
    config = company.mailbox.config | {"recipients": MANAGER}
    await submit(page, name="Email", **{f"config_{key}": value for key, value in config.items()})
    await expect(page.locator("h1")).to_have_text("Email")

    await follow(page, "Runs")
    scan = {"target": "\n".join(HOSTS.values()), "ports": PORT, "resolver": company.runlane.lab.resolver}
    await act(page, "scan a target", "Run started", definition="builtin_only", **scan)
    await expect(page.locator(".badges")).to_contain_text("Completed", timeout=SCAN_TIMEOUT_MS)
    await page.goto("about:blank")
    await company.wait_until_idle()


async def fix_through_ticket(company: Company, team: Team) -> None:
    page = team.page
    await company.open(page, "/notifications")
    await page.get_by_role("link", name="Overdue").click()
    await expect(page.locator("h1")).to_have_text(FINDING)
    await expect(page.locator(".timeline")).to_contain_text(f"Assigned to {team.owner}. Due on")
    await act(page, "Create or link ticket", f"Queued for {team.name} gitea.")
    await company.wait_until_idle()

    assert await company.close_ticket(team) == (True, "Retest failed, still present")
    await page.reload()
    await expect(find_fact(page, "Ticket")).to_have_text(f"{team.name} gitea #1 ↗ Open")
    await expect(find_fact(page, "Status")).to_contain_text("Open")

    company.fix(team.name)
    assert await company.close_ticket(team) == (False, "Retest passed, fixed")
    await page.reload()
    await expect(find_fact(page, "Ticket")).to_have_text(f"{team.name} gitea #1 ↗ Closed")
    await expect(find_fact(page, "Status")).to_contain_text("Resolved")
    await page.goto("about:blank")


async def fix_by_hand(company: Company, page: Page) -> None:
    """Follow the alert about the host in no project, and work its finding to a report."""
    host = HOSTS["unowned"]
    [alert] = [each for each in company.read_emails(MANAGER) if host in each.splitlines()[0]]
    assert alert.startswith(f"Critical: {FINDING} on {host}:{PORT}")
    assert re.findall(r"^(\w+): ", alert, re.MULTILINE)[1:4] == ["URL", "Evidence", "Fix"]
    assert "hunter2" not in alert

    await page.context.clear_cookies()
    await page.goto(re.findall(r"Open in Runlane: (\S+)", alert)[0])
    await submit(page, name=MANAGER, secret_password=PASSWORD)
    await expect(page.locator("h1")).to_have_text(FINDING)
    await act(page, "Assign", f"Assigned to {MANAGER}", assignee=MANAGER, due_on="2099-01-01")
    await act(page, "Comment", "Removing the file.", comment="Removing the file.")

    await act(page, "Retest", "Still present")
    company.fix("unowned")
    await act(page, "Retest", "Fixed.")
    await expect(find_fact(page, "Status")).to_contain_text("Resolved")

    await follow(page, host)
    await follow(page, "Download report")
    async with page.expect_download() as download:
        await submit(page)
    report = (await (await download.value).path()).read_text()
    assert find_sites(report) == {"unowned"}
    assert "1 fixed and verified by a scan" in report
    await page.goto("about:blank")


async def assert_sees_only_its_own(company: Company, team: Team) -> None:
    posts = [each.body.decode() for each in company.chat.received if each.target == f"/{team.name}"]
    emails = company.read_emails(team.owner)
    inbox = await company.open(team.page, "/notifications")
    assert [FINDING in each for each in posts] == [True]
    assert sum(f"Overdue: {FINDING}" in each for each in emails) == 1
    assert all(each in inbox for each in (f"Assigned to {team.owner}", f"Overdue: {FINDING}"))
    lists = [await company.open(team.page, path) for path in ("/findings", "/inventory")]
    for text in (*posts, *emails, inbox, *lists):
        assert find_sites(text) == {team.name}, text

    others = "SELECT id FROM vulnerabilities WHERE name = $1 AND strpos(url, $2) = 0"
    pages = [
        await company.open(team.page, f"/findings/{row['id']}")
        for row in await company.runlane.pool.fetch(others, FINDING, HOSTS[team.name])
    ]
    assert [("not found" in each.lower(), find_sites(each)) for each in pages] == [(True, set())] * 2
    await team.page.goto("about:blank")


async def count_from_events(company: Company, *sites: str) -> dict[str, str]:
    """Compute the progress of some sites from nothing but the event log."""
    events = await company.runlane.pool.fetch("SELECT type, data FROM outbox ORDER BY id")
    addresses = {HOSTS[site] for site in sites}
    hosts = {
        data["asset_id"] for kind, data in events if kind == "asset.discovered" and data["value"] in addresses
    }
    findings, dated = defaultdict(set), set()
    for kind, data in events:
        if kind.startswith("vulnerability.") and data.get("asset_id") in hosts:
            findings[kind.removeprefix("vulnerability.")].add(data["vulnerability_id"])
            if data.get("due_on"):
                dated.add(data["vulnerability_id"])
    new, fixed, late = findings["detected"], findings["resolved"], findings["overdue"]
    on_time = (fixed & dated) - late
    return {
        "Open": str(len(new - fixed)),
        "New": str(len(new)),
        "Reopened": str(len(findings["reopened"])),
        "Fixed": str(len(fixed)),
        "Time to fix": f"{DAYS_PASSED} days" if fixed else "–",
        "On time": f"{100 * len(on_time) // len(on_time | late)}%",
        "Median age": f"{DAYS_PASSED} days" if new - fixed else "–",
        "Overdue": str(len(late - fixed)),
    }


async def assert_progress_matches_events(company: Company, page: Page) -> None:
    total = await count_from_events(company, *HOSTS)
    assert (total["Fixed"], total["On time"], total["Overdue"]) == ("2", "33%", "1")

    await company.open(page, "/projects")
    for project in ("shop", "blog"):
        expected = await count_from_events(company, project)
        row = page.get_by_role("row").filter(has=page.get_by_role("link", name=project, exact=True))
        expected["Fixed on time"] = expected["On time"]
        for label in ("Open", "Overdue", "Fixed on time"):
            shown = await row.locator(f"[data-label='{label}']").inner_text()
            assert shown.split()[0] == expected[label], project
    text = " ".join((await company.open(page, "/progress")).split())
    for label in ("Time to fix", "On time", "Median age", "Overdue"):
        assert f"{label} {total[label]} " in text
    assert f"Open findings {total['Open']} now" in text
    assert f"New and reopened {total['New']} " in text
    assert f"Verified fixes {total['Fixed']} " in text
    assert f"Overdue {total['Overdue']} " in " ".join((await company.open(page, "/")).split())


async def test_each_team_gets_its_findings_and_the_manager_sees_them_close(company: Company) -> None:
    manager = await company.sign_in(MANAGER, "operators")
    shop, blog = await company.add_team("shop"), await company.add_team("blog")
    await set_up_and_scan(company, manager)

    await pass_days(company.runlane.pool, DAYS_PASSED)
    await company.sweep("inventory")
    await fix_through_ticket(company, shop)
    await fix_by_hand(company, manager)
    await company.wait_until_idle()

    for team in (shop, blog):
        await assert_sees_only_its_own(company, team)
    assert company.gitea.call("GET", f"/repos/{blog.repository.name}/issues?state=all") == []
    titles = sorted(each.splitlines()[0] for each in company.read_emails(MANAGER))
    assert titles == [f"Critical: {FINDING} on {host}:{PORT}" for host in HOSTS.values()]
    await assert_progress_matches_events(company, manager)
