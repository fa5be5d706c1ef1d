"""Build the documentation site strictly, and ask its search in Chromium."""

import subprocess
import sys
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from aiohttp import test_utils, web
from playwright.async_api import expect
from selectolax.lexbor import LexborHTMLParser

import runlane_sdk
from tests.support.console.browser import launch_browser, open_tab
from tests.support.paths import ROOT

pytestmark = pytest.mark.slow

ANSWERS = {
    "Exclude a host": "runlane policy exclusion create --host",
    "Run nuclei": "nuclei -update-templates",
    "Slack for new high findings": "Incoming Webhooks",
    "Load real CVE data": "runlane advisory sync",
    "Daily sign-in without SSO": "your name and password",
    "How do I reset my password?": "runlane sign-in",
    "scheduling weekly scans": "runlane schedule create",
    "configure Okta": "RUNLANE_OIDC_ISSUER",
    "unit test a task": "runlane_queue",
    "monitor certificate expiry": "tls-expiring",
    "take screenshots": "runlane api GET screenshots",
    "How do I stop a scan from hitting a fragile production server too hard?": "--rate 20",
    "How do I give a colleague read-only access?": "viewers",
    "How do I make my pipeline fail when new vulnerabilities appear?": "--fail-on-new",
    "why are no CVEs shown": "no CVE data",
    "exponential backoff": "max_attempts",
    "dead letter queue": "runlane work retry",
    "middleware": "@hook",
    "worker affinity": "--queue gpu",
    "bulk enqueue": "1,000",
    "StepRef": "typed reference",
    "kuberne": "helm",
    "compensation": "Workflow.undo",
    "DAG": "directed acyclic graph",
    "signal": "Workflow.receive",
    "human in the loop": "Workflow.approval",
    "durable execution": "completed steps are not repeated",
    "durable sleep": "Workflow.wait",
    "continue-as-new": "Workflow.repeat",
    "workflow versioning": "runlane workflow releases",
    "query handler": "cannot call into a running workflow",
    "message passing": "Workflow.receive",
    "singleton": "business identifier",
    "step parallelism": "run in parallel",
    "throttling": "a rate limit to throttle",
    "acks_late": "runs again after a worker crashes",
    "sync vs async": "async def",
    "time limits": "30 minutes",
    "RBAC": "role-based access control",
    "Workflow.step": "Add a step to the workflow",
    "Limit": "that several tasks share",
    "batch defer": "instead of calling enqueue in a loop",
    "testing suite": "runlane_queue",
    "authentication and authorization": "single sign-on",
    "TypeScript": "must be Python functions",
}
"""Each question, and a text that one of the first three sections found must contain."""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("docs") / "site"
    subprocess.run([sys.executable, ROOT / "docs/build.py", folder], check=True)
    return folder


def read_section(site: Path, link: str) -> str:
    """Return the text between the heading that a link leads to and the next heading."""
    url = urlsplit(link)
    page = LexborHTMLParser((site / url.path.lstrip("/")).read_text())
    node = page.css(f'[id="{url.fragment}"]' if url.fragment else "h1")[0].next
    text = ""
    while node is not None and node.tag not in ("h2", "h3"):
        text, node = text + node.text(), node.next
    return " ".join(text.split())


def test_pages_embed_nothing_from_other_hosts(site: Path) -> None:
    pages = {path: LexborHTMLParser(path.read_text()) for path in site.rglob("*.html")}

    assert site / "generated/states.html" in pages
    assert [path for path, page in pages.items() if page.css('[src*="//"], link[href*="//"], .mermaid')] == []


def test_reference_renders_the_public_api(site: Path) -> None:
    pages = [LexborHTMLParser(path.read_text()) for path in site.glob("reference/sdk/*.html")]
    anchors = {heading.id for page in pages for heading in page.css(".doc-heading")}
    members = ["Workflow.step", "Client.get", "testing.InlineQueue.fail", "events.ApplicationEmitted"]

    assert {f"runlane_sdk.{name}" for name in (*runlane_sdk.__all__, *members)} - anchors == set()


def test_menu_entries_exist(site: Path) -> None:
    links = LexborHTMLParser((site / "index.html").read_text()).css("a.md-nav__link")
    paths = {urlsplit(str(link.attributes["href"])).path for link in links}

    assert paths
    assert [path for path in paths if not (site / path).exists()] == []


async def test_search_answers_within_three_results(site: Path) -> None:
    app = web.Application()
    app.router.add_static("/", site)
    hosts: set[str | None] = set()
    async with test_utils.TestServer(app) as server, launch_browser() as browser, open_tab(browser) as page:
        page.context.on("request", lambda request: hosts.add(urlsplit(request.url).hostname))
        await page.goto(str(server.make_url("/index.html")))
        search_box, results = page.get_by_role("combobox", include_hidden=True), page.locator("ol a")
        await expect(search_box).to_be_attached()
        await page.get_by_role("button", name="Search").first.click()

        for question, answer in ANSWERS.items():
            await search_box.fill(question)
            await expect(results.first, question).to_be_visible()
            links = await results.evaluate_all("links => links.slice(0, 3).map(link => link.href)")
            assert any(answer in read_section(site, link) for link in links), (question, links)
            await search_box.clear()
            await expect(results).to_have_count(0)

    assert hosts == {server.host}
