"""The content, links, escaping, filters and paging of console pages."""

import re
from typing import Final

import httpx2
import pytest

from api.console import security
from api.console.app import load_routes
from api.console.routing import find_route
from lanes.tasks import summaries
from tests.support.api_harness import ApiHarness, Caller
from tests.support.console.client import ConsoleClient, anonymous, links_of, select, signed_in, text_of
from tests.support.console.pages import CONTENT
from tests.support.console.seed import HOSTILE, fill_path
from tests.support.knowledge.advisories import osv
from tests.support.knowledge.pipeline import Pipeline

pytestmark = pytest.mark.integration
SEARCHES: Final = {
    "/findings?search=GIT+repo": 1,
    "/findings?severity=high,low&search=ci.": 2,
    "/inventory?search=9.0.3": 1,
    "/inventory?search=%25": 0,
    "/inventory/services?search=openssh": 4,
    "/inventory/services?technology=nginx&port=443": 2,
    "/inventory?search=jetty": 1,
    "/inventory/services?search=shop.acme.test:22": 1,
    "/targets?search=ACME": 1,
    "/search?q=nowhere": 0,
    "/screenshots?search=shop": 1,
}
NOT_HTML: Final = {
    "/live",
    "/jobs/{job_id:uuid}/output",
    "/jobs/{job_id:uuid}/result",
    "/runs/{run_id:uuid}/values/{digest}",
    "/work-items/{item_id:uuid}/log",
    "/screenshots/{screenshot_id:uuid}",
}
POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
    "form-action 'self'; base-uri 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; "
    "trusted-types 'none'"
)
"""Repeated here so that weakening the policy fails a test."""


def assert_headers(response: httpx2.Response, policy: str = POLICY) -> None:
    assert response.headers["content-security-policy"] == policy, response.url
    assert response.headers["x-content-type-options"] == "nosniff", response.url
    assert response.headers["x-frame-options"] == "DENY", response.url


def assert_safe(response: httpx2.Response) -> None:
    assert_headers(response)
    assert {name: response.headers[name] for name in security.HEADERS} == security.HEADERS
    assert not select(response, "script:not([src]), body script, style, [style], [href^=javascript]")
    assert not [name for node in select(response, "*") for name in node.attributes if re.match("on.", name)]
    assert not re.search("[\u202e\x1b]", response.text)


async def test_every_page_shows_its_data_as_text(console: ConsoleClient, ids: dict[str, str]) -> None:
    for path, expected in CONTENT.items():
        response = await console.open(fill_path(path, ids))
        assert expected in text_of(response), path
        assert "`" not in text_of(response).replace(HOSTILE.strip(), ""), path
        assert_safe(response)
    screenshot = await console.open(f"/screenshots/{ids['screenshot_id']}")
    assert screenshot.content.startswith(b"\x89PNG")
    assert screenshot.headers["content-type"] == "image/png"
    assert_headers(screenshot, "sandbox")
    for download in (await console.submit("/report"), await console.submit("/events/export")):
        assert download.headers["content-disposition"].startswith("attachment")
        assert_headers(download, "sandbox")
    for path, rows in SEARCHES.items():
        assert len(select(await console.open(path), "tbody tr, figure")) == rows, path
    for stat in select(await console.open("/"), ".stats a[href*='/findings']"):
        listed = await console.open(str(stat.attributes["href"]).removeprefix("/console"))
        assert len(select(listed, "tbody tr")) == int(stat.css("strong")[0].text()), listed.url
    covered = [find_route(fill_path(path, ids)) for path in CONTENT]
    assert {route.path for route in load_routes() if not route.is_action and route not in covered} == NOT_HTML
    assert "result" in text_of(await console.http.get(f"/jobs/{ids['job_id']}/result"), "code")


@pytest.mark.slow
async def test_every_link_that_a_member_sees_works(
    api: ApiHarness, caller: Caller, ids: dict[str, str]
) -> None:
    for group in ("operators", "viewers"):
        async with signed_in(api, caller.workspace_id, group) as client:
            pending, seen = ["/"], set()
            while pending:
                path = pending.pop(0)
                shape = re.sub(r"[0-9a-f-]{36}|\d+$|(?<!sort)=[^&]*", "", path)
                if shape not in seen and "&sort" not in shape:
                    seen.add(shape)
                    response = await client.open(path)
                    if response.headers["content-security-policy"] != "sandbox":
                        assert_safe(response)
                        pending += links_of(response)
            assert ("/runs//cancel" in seen) == (group == "operators")
            assert bool(select(await client.open("/work-items"), "#bulk")) == (group == "operators")


async def test_responses_without_a_session_have_security_headers(api: ApiHarness) -> None:
    async with anonymous(api) as client:
        for path in ("/sign-in", "/sign-in?token=x", "/sign-in/oidc", "/sign-in/callback"):
            assert_safe(await client.http.get(path))
        for path in ("/runs", "/live", "/static/console.js", "/static/icon.svg"):
            assert_headers(await client.http.get(path, follow_redirects=False))


async def test_main_action_of_a_schedule_runs_or_resumes_it(
    console: ConsoleClient, ids: dict[str, str]
) -> None:
    path = f"/schedules/{ids['schedule_id']}"
    assert text_of(await console.open(path), ".heading .primary") == "Run now"
    await console.submit(f"{path}/pause")
    assert text_of(await console.open(path), ".heading .primary") == "Resume"


async def test_failure_of_a_source_leads_its_page(
    api: ApiHarness, console: ConsoleClient, ids: dict[str, str]
) -> None:
    path = f"/sources/{ids['source_id']}"
    assert not select(await console.open(path), ".notice.bad")
    await api.pool.execute("UPDATE sources SET error = 'The file is empty.'")
    assert text_of(await console.open(path), ".notice.bad") == "The file is empty."


async def test_unusable_filters_are_named(console: ConsoleClient) -> None:
    cases = {
        f"{path.partition('?')[0]}?colour=red": "colour"
        for path in links_of(await console.open("/"), "#navigation a:not([data-dialog])")
    }
    cases |= {
        "/runs?status=sleepy": "status",
        "/runs?since=soon": "since",
        "/runs?name=a&name=b": "name",
        "/runs?name=%00": "name",
        "/runs?_loop_vars=1": "_loop_vars",  # Reserved as a keyword argument in templates.
        "/jobs?after=x": "after",
        "/jobs?sort=size": "sort",
        "/events?limit=0": "limit",
    }
    for path, name in cases.items():
        response = await console.http.get(path)
        assert (response.status_code, text_of(response, ".notice strong")) == (400, f"{name}:"), path
    for path in ("/nowhere", "/runs/1", f"/events/{10**30}", "/lanes/%00/pause", "/static/app.py"):
        response = await console.http.get(path)
        assert response.status_code == 404, path
        assert_safe(response)


async def test_paging_keeps_filters_and_order(console: ConsoleClient) -> None:
    await console.submit("/targets/new", {"text": "\r\n".join(f"h{n}.test,t{n % 2}" for n in range(10))})
    pages, following = [], ["/targets?tag=t1&value=&sort=value&limit=2"]
    while following:
        response = await console.open(following[0])
        pages.append(text_of(response, "td[data-label=Target]"))
        following = links_of(response, "[rel=next]")
    assert pages == ["h1.test h3.test", "h5.test h7.test", "h9.test"]
    assert "Nothing matches" in text_of(await console.open("/runs?since=2031-01-01T00:00"))
    assert "No open findings" in text_of(await console.open("/findings"))


async def test_service_page_shows_exposures_and_coverage(
    api: ApiHarness, caller: Caller, console: ConsoleClient, ids: dict[str, str]
) -> None:
    await Pipeline(api.pool, caller.workspace_id).add("newer.json", osv(day=2, summary=HOSTILE))

    page = await console.open(f"/inventory/services/{ids['service_id']}")

    assert f"CVE-2099-1000: {HOSTILE.strip()}" in text_of(page)
    assert "nginx 1.18.0: matched against 1 advisory" in text_of(page)
    assert_safe(page)


async def test_cve_data_says_when_it_is_missing_failed_or_loaded(
    api: ApiHarness, caller: Caller, console: ConsoleClient
) -> None:
    assert "No public CVE data is loaded" in text_of(await console.open("/findings"))
    async with signed_in(api, caller.workspace_id, "admins", "bo@acme.test") as member:
        assert "Ask an operator to load it." in text_of(await member.open("/advisories"))
        assert (await member.http.get("/advisories/sync")).status_code == 403
        assert "is being loaded" in text_of(await console.submit("/advisories/sync", {"feeds": "nvd"}))
        audited = "SELECT data ->> 'value' FROM outbox WHERE data ->> 'action' = 'advisory.sync'"
        assert await api.pool.fetchval(audited) == "nvd"
        item_id = await api.pool.fetchval("SELECT item_id FROM feeds")
        await caller.http.post(f"/v1/work-items/{item_id}/cancel")
        assert "NVD ✕ Failed It was cancelled." in text_of(await console.open("/advisories"))
        assert "NVD ✕ Failed 0" in text_of(await member.open("/advisories"))

    await api.pool.execute("UPDATE feeds SET status = 'loaded', records = 1200, uri = 'https://mirror.test'")
    loaded = text_of(await console.open("/advisories"))
    assert "NVD ✓ Loaded 1,200" in loaded
    assert "No public CVE data" not in loaded + text_of(await console.open("/findings"))
    await console.submit("/advisories/sync", {"feeds": "nvd"})
    assert await api.pool.fetchval("SELECT uri FROM feeds") == "https://mirror.test"


@pytest.mark.usefixtures("ids")
@pytest.mark.parametrize("few_hosts", [0, 100])
async def test_search_finds_the_same_among_few_and_many_candidates(
    api: ApiHarness, console: ConsoleClient, monkeypatch: pytest.MonkeyPatch, few_hosts: int
) -> None:
    monkeypatch.setattr("runlane.inventory.lists.summary_search.FEW_HOSTS", few_hosts)
    await summaries.apply_changes(api.pool)

    for text in ("jetty", "ci.acme", "acme.test:443", "CI.acme.test."):
        assert "ci.acme.test:443" in text_of(await console.open(f"/search?q={text}")), text
