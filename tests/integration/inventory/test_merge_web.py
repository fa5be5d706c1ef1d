"""Merging of HTTP probe and crawl results."""

import pytest

from runlane.scanning.tools import Category
from tests.support.registry.merge_harness import MergeHarness, at, types

pytestmark = pytest.mark.integration

WEB, URLS, PORTS = Category.HTTP_PROBE, Category.URL_DISCOVERY, Category.PORTS_SCANNER
ORIGIN = "http://app.lab.test:8080/"
CRAWLED = {"prefix": ORIGIN}
SERVICE = "SELECT * FROM asset_services WHERE workspace_id = $1 AND port = 8080"
URL = "SELECT * FROM urls WHERE workspace_id = $1 AND url = $2"
TLS = {
    "version": "TLSv1.3",
    "san": ["app.lab.test"],
    "not_after": "2099-01-01T00:00:00+00:00",
    "sha256": "ab" * 32,
    "self_signed": True,
}


def response(url: str = ORIGIN, **fields: object) -> object:
    return {"url": url, "status": 200, "title": "Home"} | fields


def link(path: str, status: int | None = 200, base: str = ORIGIN, **fields: object) -> object:
    return {"url": base + path, "status": status, "depth": 1, "found_in": "link"} | fields


async def test_response_updates_the_existing_service(merge_harness: MergeHarness) -> None:
    scan = {"port": 8080, "protocol": "tcp", "address": "127.7.0.3", "banner": None, "tls": False}
    await merge_harness.merge(PORTS, merge_harness.job(PORTS, scan, minute=0))
    job = merge_harness.job(
        WEB, response(server="nginx", technologies=[{"name": "nginx", "version": "1.2"}]), minute=1
    )

    merged = await merge_harness.merge(WEB, job)

    assert merged.summaries[job.job_id].new == 1
    assert types(merged) == ["asset.technology.detected"]
    row = await merge_harness.row(SERVICE)
    assert (row["scheme"], row["url"], row["status"], row["title"]) == ("http", ORIGIN, 200, "Home")
    assert (row["server"], row["tls"], row["web_seen_at"]) == ("nginx", None, at(1))
    assert (row["first_seen"], row["last_seen"]) == (at(0), at(1))


async def test_response_on_an_unknown_port_creates_a_service(merge_harness: MergeHarness) -> None:
    merged = await merge_harness.merge(WEB, merge_harness.job(WEB, response()))

    assert types(merged) == ["asset.service.discovered"]


async def test_second_response_does_not_count_as_new(merge_harness: MergeHarness) -> None:
    await merge_harness.merge(WEB, merge_harness.job(WEB, response(), minute=1))
    job = merge_harness.job(WEB, response(title="Other"), minute=2)

    merged = await merge_harness.merge(WEB, job)

    assert (merged.summaries[job.job_id].new, merged.envelopes) == (0, [])
    assert (await merge_harness.row(SERVICE))["title"] == "Other"


async def test_older_response_does_not_overwrite_a_service(merge_harness: MergeHarness) -> None:
    nginx = [{"name": "nginx", "version": "2"}]
    await merge_harness.merge(
        WEB, merge_harness.job(WEB, response(title="new", technologies=nginx), minute=9)
    )

    older = response(title="old", technologies=[{"name": "nginx", "version": "1"}])
    await merge_harness.merge(WEB, merge_harness.job(WEB, older, minute=1))

    row = await merge_harness.row(SERVICE)
    assert (row["title"], row["web_seen_at"], row["last_seen"]) == ("new", at(9), at(9))
    technology = await merge_harness.row("SELECT * FROM technologies WHERE workspace_id = $1")
    assert (technology["version"], technology["first_seen"], technology["last_seen"]) == ("2", at(1), at(9))


async def test_first_response_is_stored_despite_a_newer_port_scan(merge_harness: MergeHarness) -> None:
    scan = {"port": 8080, "protocol": "tcp", "address": "127.7.0.3", "banner": None, "tls": False}
    await merge_harness.merge(PORTS, merge_harness.job(PORTS, scan, minute=9))

    await merge_harness.merge(WEB, merge_harness.job(WEB, response(), minute=1))

    row = await merge_harness.row(SERVICE)
    assert (row["title"], row["web_seen_at"], row["last_seen"]) == ("Home", at(1), at(9))


async def test_full_response_is_stored_with_the_run(merge_harness: MergeHarness) -> None:
    redirects = [{"url": "http://app.lab.test:8080/a", "status": 302}]
    raw = response("https://app.lab.test:8080/", tls=TLS, headers={"X-A": "b"}, redirects=redirects)
    job = merge_harness.job(WEB, raw)

    await merge_harness.merge(WEB, job)

    row = await merge_harness.row("SELECT * FROM http_responses WHERE workspace_id = $1")
    assert (row["job_id"], row["run_id"], row["status"]) == (job.job_id, merge_harness.run_id, 200)
    assert row["response"]["headers"] == {"x-a": "b"}
    assert row["response"]["redirects"] == redirects
    assert row["response"]["tls"]["sha256"] == "ab" * 32
    assert (await merge_harness.row(SERVICE))["tls"]["not_after"] == "2099-01-01T00:00:00+00:00"


async def test_two_jobs_and_two_schemes_on_one_port_are_one_service(merge_harness: MergeHarness) -> None:
    plain, both = (
        merge_harness.job(WEB, response(status=400)),
        merge_harness.job(WEB, response(status=400), response("https://app.lab.test:8080/"), minute=1),
    )

    merged = await merge_harness.merge(WEB, both, plain)

    assert merged.summaries[plain.job_id].new == 1
    assert merged.summaries[both.job_id].new == 0
    assert (await merge_harness.row(SERVICE))["scheme"] == "https"
    assert len(await merge_harness.rows("SELECT FROM http_responses WHERE workspace_id = $1")) == 2


async def test_response_from_another_host_is_skipped(merge_harness: MergeHarness) -> None:
    job = merge_harness.job(WEB, response("http://evil.example/"), response("http://127.7.0.3:8080/"))

    merged = await merge_harness.merge(WEB, job)

    assert (merged.summaries[job.job_id].outside, merged.summaries[job.job_id].new) == (1, 1)
    assert len(await merge_harness.rows("SELECT FROM asset_services WHERE workspace_id = $1")) == 1


async def test_response_reopens_a_closed_service(merge_harness: MergeHarness) -> None:
    scan = {"port": 8080, "protocol": "tcp", "address": "127.7.0.3", "banner": None, "tls": False}
    coverage = {"address": "127.7.0.3", "ports": "8080"}
    await merge_harness.merge(PORTS, merge_harness.job(PORTS, scan, minute=0))
    await merge_harness.merge(
        PORTS, *(merge_harness.job(PORTS, minute=minute, coverage=coverage) for minute in (1, 2))
    )

    merged = await merge_harness.merge(WEB, merge_harness.job(WEB, response(), minute=3))

    assert "asset.service.discovered" in types(merged)
    row = await merge_harness.row(SERVICE)
    assert (row["missed"], row["closed_at"], row["last_seen"]) == (0, None, at(3))


async def test_new_urls_belong_to_the_service_of_their_port(merge_harness: MergeHarness) -> None:
    await merge_harness.merge(WEB, merge_harness.job(WEB, response()))
    other = "http://app.lab.test:9090/"
    job = merge_harness.job(URLS, link(""), link("a"), link("b", base=other), minute=1)

    merged = await merge_harness.merge(URLS, job)

    assert (merged.summaries[job.job_id].new, types(merged)) == (3, ["asset.url.discovered"] * 3)
    service_id = (await merge_harness.row(SERVICE))["id"]
    assert (await merge_harness.row(URL, ORIGIN + "a"))["service_id"] == service_id
    assert (await merge_harness.row(URL, other + "b"))["service_id"] is None
    seen = await merge_harness.rows("SELECT * FROM url_observations WHERE workspace_id = $1")
    assert {(row["run_id"], row["job_id"]) for row in seen} == {(merge_harness.run_id, job.job_id)}
    assert len(seen) == 3


async def test_url_on_another_host_is_skipped(merge_harness: MergeHarness) -> None:
    job = merge_harness.job(URLS, link("", base="http://elsewhere.example/"), link(""))

    merged = await merge_harness.merge(URLS, job)

    assert (merged.summaries[job.job_id].outside, merged.summaries[job.job_id].new) == (1, 1)


async def test_unrequested_link_does_not_overwrite_a_status(merge_harness: MergeHarness) -> None:
    job = merge_harness.job(URLS, link("a", None), link("a", 200), link("a", None), minute=1)

    merged = await merge_harness.merge(URLS, job)

    assert (merged.summaries[job.job_id].new, merged.summaries[job.job_id].duplicate) == (1, 2)
    assert (await merge_harness.row(URL, ORIGIN + "a"))["status"] == 200
    assert (await merge_harness.row("SELECT * FROM url_observations WHERE workspace_id = $1"))[
        "status"
    ] == 200


async def test_older_crawl_does_not_overwrite_a_url(merge_harness: MergeHarness) -> None:
    await merge_harness.merge(URLS, merge_harness.job(URLS, link("a", 404), minute=9))

    await merge_harness.merge(URLS, merge_harness.job(URLS, link("a", 200), minute=1))

    row = await merge_harness.row(URL, ORIGIN + "a")
    assert (row["status"], row["first_seen"], row["last_seen"]) == (404, at(1), at(9))


@pytest.mark.parametrize(
    ("coverage", "missed"),
    [
        ({"crawl": CRAWLED, "address": "192.0.2.1"}, 1),
        ({"crawl": CRAWLED, "address": "192.0.2.2"}, 0),
        ({"address": "192.0.2.1"}, 0),
    ],
)
async def test_check_job_merges_the_urls_of_its_crawl(
    merge_harness: MergeHarness, coverage: dict[str, object], missed: int
) -> None:
    site, checks = merge_harness, Category.VULNERABILITIES
    await site.rows("UPDATE assets SET addresses = '{192.0.2.1,192.0.2.2}' WHERE workspace_id = $1")
    await site.merge(URLS, site.job(URLS, link("old")))
    finding = {"check": "exposed-git", "name": "Git", "severity": "high", "url": ORIGIN + ".git/HEAD"}
    page = {"kind": "url", "url": ORIGIN + "new", "status": 200, "depth": 1, "found_in": "link"}
    job = site.job(checks, page, finding, minute=1, coverage=coverage)

    merged = await site.merge(checks, job)

    assert (merged.summaries[job.job_id].new, merged.summaries[job.job_id].updated) == (2, 0)
    assert (await site.row(URL, ORIGIN + "new"))["status"] == 200
    assert (await site.row(URL, ORIGIN + "old"))["missed"] == missed


async def test_url_missed_by_two_crawls_of_its_service_is_gone(merge_harness: MergeHarness) -> None:
    await merge_harness.merge(URLS, merge_harness.job(URLS, link(""), link("a"), minute=0))

    for minute in (1, 2):
        await merge_harness.merge(URLS, merge_harness.job(URLS, link(""), minute=minute, coverage=CRAWLED))

    gone, kept = await merge_harness.row(URL, ORIGIN + "a"), await merge_harness.row(URL, ORIGIN)
    assert (gone["missed"], gone["gone_at"]) == (2, at(2))
    assert (kept["missed"], kept["gone_at"]) == (0, None)

    await merge_harness.merge(URLS, merge_harness.job(URLS, link("a"), minute=3, coverage=CRAWLED))
    assert (await merge_harness.row(URL, ORIGIN + "a"))["gone_at"] is None


@pytest.mark.parametrize(
    "changes",
    [
        {"complete": False},
        {"reachable": False},
        {"coverage": {"prefix": "http://app.lab.test/"}},
        {"coverage": {"prefix": "http://app.lab.test:8080/b/"}},
        {"minute": -1},
        {"coverage": {"prefix": "%"}},
    ],
)
async def test_crawl_that_does_not_cover_a_url_counts_no_miss(
    merge_harness: MergeHarness, changes: dict[str, object]
) -> None:
    await merge_harness.merge(URLS, merge_harness.job(URLS, link("a"), minute=0))

    for minute in (1, 2):
        values = {"minute": minute, "coverage": CRAWLED} | changes
        await merge_harness.merge(URLS, merge_harness.job(URLS, **values))  # type: ignore[arg-type]

    assert (await merge_harness.row(URL, ORIGIN + "a"))["missed"] == 0
