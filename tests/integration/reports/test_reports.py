"""Reports, run comparisons and inventory filters over a history of merged scans."""

import csv
import io
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest
from selectolax.lexbor import LexborHTMLParser

from runlane.reports.check_summary import CheckSummary
from runlane.scanning.tools import Category
from runlane.scanning.tools.checks import list_classes
from tests.support.api_harness import ApiHarness, Caller, assert_problem, served
from tests.support.cli import Terminal
from tests.support.registry.merge_harness import MergeHarness, at
from tests.support.scanner.scan_records import COVERAGE, ORIGIN, finding

pytestmark = pytest.mark.integration

ADDRESS = "127.7.0.3"
GIT, ENV, WEB, SSH = f"{ORIGIN}.git/HEAD", f"{ORIGIN}.env", "app.lab.test:8080", "app.lab.test:22"
EXPOSED_GIT = finding(cve=["cve-2099-1234"], cvss_score=7.5, evidence="ref: main", remediation="Deny it.")
EXPOSED_ENV = finding("exposed-env", ENV, name="Exposed .env", severity="critical")
HOSTILE = '=1+1"><script>alert(1)</script><img src=x>[a](http://evil.test){0}'


@pytest.fixture
async def owner(api: ApiHarness, merge_harness: MergeHarness) -> AsyncIterator[Caller]:
    async with api.caller_in(merge_harness.workspace_id) as caller:
        yield caller


async def scan(
    harness: MergeHarness,
    minute: int,
    *findings: object,
    ports: Sequence[int] = (22, 8080),
    scanned: str = "1-9000",
    title: str = "Shop",
) -> UUID:
    """Merge the results of a new run: ports and, if 8080 is open, its response, URL and findings."""
    run_id = harness.run_id = await harness.add_run()
    await harness.rows(
        "UPDATE job_histories SET created_at = $3 WHERE workspace_id = $1 AND id = $2", run_id, at(minute)
    )
    await harness.rows(
        "INSERT INTO run_targets (workspace_id, run_id, target_id) VALUES ($1, $2, $3)",
        run_id,
        harness.target_id,
    )

    async def merge(category: Category, *records: object, coverage: Any = None) -> None:
        await harness.merge(category, harness.job(category, *records, minute=minute, coverage=coverage))

    products = {22: {"product": "OpenSSH", "version": "9.2"}}
    records = [
        {"port": port, "protocol": "tcp", "address": ADDRESS, **products.get(port, {})} for port in ports
    ]
    await merge(Category.PORTS_SCANNER, *records, coverage={"address": ADDRESS, "ports": scanned})
    if 8080 in ports:
        response = {
            "url": ORIGIN,
            "status": 302,
            "title": title,
            "technologies": [{"name": "PHP", "version": "8.1"}],
            "headers": {"x-minute": str(minute)},
            "redirects": [{"url": ORIGIN, "status": 302}],
            "favicon_sha256": "ab" * 32,
        }
        await merge(Category.HTTP_PROBE, response)
        await merge(Category.URL_DISCOVERY, {"url": ORIGIN, "status": 302, "depth": 0, "found_in": "start"})
        await merge(Category.VULNERABILITIES, *findings, coverage=COVERAGE)
    return run_id


async def get(caller: Caller, path: str, **params: object) -> Any:
    response = await caller.http.get(
        f"/v1/{path}", params={name: str(value) for name, value in params.items()}
    )
    assert response.status_code == 200, response.text
    return response.json() if "json" in response.headers["content-type"] else response.text


async def changes(caller: Caller, run_id: UUID, **params: object) -> set[tuple[str, str]]:
    diff = await get(caller, f"runs/{run_id}/diff", **params)
    return {(each["change"], each["location"]) for each in diff["changes"]}


async def test_diff_and_report_of_older_runs_ignore_later_scans(
    merge_harness: MergeHarness, owner: Caller
) -> None:
    first = await scan(merge_harness, 1, EXPOSED_GIT)
    second = await scan(merge_harness, 2, EXPOSED_ENV, ports=[8080], title="Admin")
    third = await scan(merge_harness, 3, EXPOSED_ENV, ports=[8080], title="Admin")
    fourth = await scan(merge_harness, 4, EXPOSED_GIT, EXPOSED_ENV, title="Admin")
    fifth = await scan(merge_harness, 5, ports=[22])

    edits = {("new", ENV), ("changed", WEB), ("gone", GIT), ("gone", SSH)}
    assert await changes(owner, first) == {("new", each) for each in ("app.lab.test", SSH, WEB, GIT)}
    assert await changes(owner, second) == edits
    assert await changes(owner, third) == set()
    assert await changes(owner, fourth) == {("reopened", GIT), ("returned", SSH)}
    assert await changes(owner, fifth) == {("gone", WEB), ("gone", GIT), ("gone", ENV)}
    assert await changes(owner, third, base=first) == await changes(owner, first, base=third) == edits
    assert await changes(owner, fourth, base=first) == {("new", ENV), ("changed", WEB)}
    assert await changes(owner, second, base=second) == set()
    report = await get(owner, "report", run=first)
    assert [each["location"] for each in report["findings"]] == [GIT]
    assert [each["title"] for each in report["services"]] == [None, "Shop"]
    assert report["diff"]["previous_run_id"] is None
    assert "title: Shop → Admin" in await get(owner, "report", run=second, format="html")


async def test_services_without_a_check_are_named(merge_harness: MergeHarness, owner: Caller) -> None:
    run_id = await scan(merge_harness, 1, ports=[22])

    checks = (await get(owner, "report", run=run_id))["checks"]

    assert checks == {"distinct": 0, "total": 0, "unchecked": [f"{SSH} (unknown)"], "names": []}
    assert "No check ran on 1 service." in await get(owner, "report", run=run_id, format="html")


@pytest.mark.breaks_invariants  # The job has no events.
@pytest.mark.parametrize(
    ("tool", "check", "unchecked"),
    [("webcheck", "exposed-git", 0), ("nmapcheck", "exposed-git", 1), ("netcheck", "http-open-proxy", 1)],
)
async def test_proxy_test_or_nmap_script_alone_leaves_a_service_unchecked(
    merge_harness: MergeHarness, owner: Caller, tool: str, check: str, unchecked: int
) -> None:
    run_id = await scan(merge_harness, 1, ports=[8080])
    await merge_harness.rows(
        """
        WITH worker AS (
          INSERT INTO workers (tenancy, workspace_id, name, token_digest)
          VALUES ('workspace', $1, 'w', sha256('w')) RETURNING id
        ), step AS (
          INSERT INTO run_steps (workspace_id, run_id, step_id, position, name, tool_id)
          VALUES ($1, $2, 'a', 9, 'a', $3)
        ), job AS (
          INSERT INTO jobs (workspace_id, run_id, step_id, tool_id, toolset, category, subject_id, service_id,
                            spec, status, attempt, completed_at)
          SELECT $1, $2, 'a', $3, 'probe', 'vulnerabilities', id, id, '{}', 'completed', 1, now()
          FROM asset_services WHERE workspace_id = $1 RETURNING id
        )
        INSERT INTO job_attempts (job_id, attempt, workspace_id, dispatch_id, worker_id, incarnation,
                                  claim_key, ended_at, outcome, coverage)
        SELECT job.id, 1, $1, uuidv7(), worker.id, uuidv7(), 'k', clock_timestamp(), 'completed', $4
        FROM job, worker
        """,
        run_id,
        tool,
        {"checks": [check]},
    )

    checks = (await get(owner, "report", run=run_id))["checks"]

    assert (checks["total"], len(checks["unchecked"])) == (1, unchecked)
    assert checks["names"] == [check]
    classes = (await get(owner, "report", run=run_id))["coverage"]
    classes = (
        next(line for line in classes if "classes of" in line).partition(": ")[2].rstrip(".").split(", ")
    )
    assert (
        set(classes) == {name for name, ids in list_classes().items() if check not in ids} > {"mail-domains"}
    )
    for scope in ({"target": merge_harness.target_id}, {"host_id": merge_harness.asset_id}):
        assert (await get(owner, "report", **scope))["checks"] == checks


async def test_unchecked_entries_are_not_changes(merge_harness: MergeHarness, owner: Caller) -> None:
    await scan(merge_harness, 1, EXPOSED_GIT)
    category, output = Category.VULNERABILITIES, finding("nmap:http-title", severity="info")
    await merge_harness.merge(category, merge_harness.job(category, output, minute=1, tool_id="nmap"))
    narrow = await scan(merge_harness, 2, ports=[22], scanned="22")
    full = await scan(merge_harness, 3, EXPOSED_GIT)

    assert await changes(owner, narrow) == await changes(owner, full) == set()
    report = await get(owner, "report", run=narrow)
    assert report["warnings"][-1].endswith("did not recheck: 1.")
    assert list(report["not_rechecked"].values()) == [1]


async def test_late_merge_reports_only_its_own_findings(merge_harness: MergeHarness, owner: Caller) -> None:
    await scan(merge_harness, 2, EXPOSED_GIT, EXPOSED_ENV)
    older = await scan(merge_harness, 1, EXPOSED_GIT)

    assert [each["location"] for each in (await get(owner, "report", run=older))["findings"]] == [GIT]


async def test_diff_follows_a_name_that_moves_and_disappears(
    merge_harness: MergeHarness, owner: Caller
) -> None:
    await scan(merge_harness, 1, ports=[22])
    answers: list[dict[str, object]] = [
        {"records": {"A": [ADDRESS]}},
        {"records": {"A": ["127.7.0.9"]}},
        {"absent": True},
    ]
    diffs = []
    for minute, answer in enumerate(answers, 2):
        merge_harness.run_id = await merge_harness.add_run()
        job = merge_harness.job(Category.SUBDOMAINS, {"name": "app.lab.test", **answer}, minute=minute)
        await merge_harness.merge(Category.SUBDOMAINS, job)
        diffs.append(await changes(owner, job.run_id))

    assert diffs == [set(), {("changed", "app.lab.test")}, {("gone", "app.lab.test"), ("gone", SSH)}]


async def test_filters_apply_to_every_list(merge_harness: MergeHarness, owner: Caller) -> None:
    await merge_harness.add_asset("idle.lab.test")
    await scan(merge_harness, 1, EXPOSED_GIT, EXPOSED_ENV)
    rescan = await scan(merge_harness, 2, EXPOSED_GIT, ports=[8080])
    paths = ("hosts", "services", "urls", "findings", "screenshots")
    expected = {
        ("port", "22"): [1, 1, 0, 0, 0],
        ("port", "8080"): [1, 1, 1, 2, 0],
        ("product", "openssh 9"): [1, 1, 0, 0, 0],
        ("technology", "php 8"): [1, 1, 1, 2, 0],
        ("technology", "php 7"): [0, 0, 0, 0, 0],
        ("title", "SHO"): [1, 1, 1, 2, 0],
        ("title", "%"): [0, 0, 0, 0, 0],
        ("host", "IDLE.lab.test"): [1, 0, 0, 0, 0],
        ("run", str(rescan)): [1, 1, 1, 1, 0],
    }

    for (name, value), counts in expected.items():
        assert [len((await get(owner, path, **{name: value}))["items"]) for path in paths] == counts, name
    for params in ({"check": "exposed-git"}, {"cve": "cve-2099-1234"}):
        assert [each["location"] for each in (await get(owner, "findings", **params))["items"]] == [GIT]
    assert_problem(await owner.http.get("/v1/findings?host=a%20b"), 422, "scope.host")
    for invalid in ("cve=log4j", "port=0", "host=", "title=%00"):
        assert_problem(await owner.http.get(f"/v1/findings?{invalid}"), 422, "request.invalid")


async def test_formats_neutralize_hostile_scan_data(merge_harness: MergeHarness, owner: Caller) -> None:
    texts = ("name", "description", "evidence", "remediation", "reproduction")
    await scan(merge_harness, 1)
    hostile = finding("exposed-git", f"{ORIGIN}a b|[c]", **dict.fromkeys(texts, HOSTILE))
    run_id = await scan(merge_harness, 2, hostile, title=HOSTILE)
    await merge_harness.pool.execute("UPDATE vulnerabilities SET reference_urls = '{javascript:alert(1)}'")

    page = LexborHTMLParser(await get(owner, "report", run=run_id, format="html"))
    (row,) = csv.DictReader(io.StringIO(await get(owner, "report", format="csv")))
    (result,) = (await get(owner, "report", format="sarif"))["runs"][0]["results"]

    assert not page.css("script, link, [src], a:not([href^='#'])")
    assert [node.text() for node in page.css("pre, .prose")] == [HOSTILE] * 4
    assert {row[name] for name in texts} == {f"'{HOSTILE}"}
    assert r"\[a\](http://evil.test){{0}}" in result["message"]["text"]
    uri = result["locations"][0]["physicalLocation"]["artifactLocation"]["uri"]
    assert uri == f"{ORIGIN.replace('://', '/')}a%20b%7C%5Bc%5D"


async def test_accepted_findings_are_listed_but_not_counted(
    merge_harness: MergeHarness, owner: Caller
) -> None:
    await scan(merge_harness, 1, EXPOSED_GIT, EXPOSED_ENV)
    (env,) = (await get(owner, "findings", check="exposed-env"))["items"]
    await owner.http.post(f"/v1/findings/{env['id']}/triage", json={"status": "accepted", "reason": "Decoy"})

    report = await get(owner, "report", target=merge_harness.target_id)
    results = (await get(owner, "report", format="sarif"))["runs"][0]["results"]

    assert report["severities"] == {"critical": 0, "high": 1, "medium": 0, "low": 0, "info": 0}
    assert [len(result["suppressions"]) for result in results] == [0, 1]
    assert "Accepted: Decoy" in await get(owner, "report", format="html")


async def test_oversized_results_fail_instead_of_being_truncated(
    merge_harness: MergeHarness, owner: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    await scan(merge_harness, 1, EXPOSED_GIT, EXPOSED_ENV)
    monkeypatch.setattr("runlane.reports.model.MAX_ENTRIES", 1)
    monkeypatch.setattr("runlane.reports.model.MAX_HOSTS", 1)

    assert_problem(await owner.http.get("/v1/report"), 422, "report.too_large")


async def test_csv_has_all_findings_of_a_report_that_is_too_large(
    merge_harness: MergeHarness, owner: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    await scan(merge_harness, 1, EXPOSED_GIT, EXPOSED_ENV)
    expected = [each["id"] for each in (await get(owner, "report"))["findings"]]
    monkeypatch.setattr("runlane.reports.model.MAX_ENTRIES", 1)
    monkeypatch.setattr("runlane.reports.findings_csv.BATCH_SIZE", 1)

    rows = csv.DictReader((await get(owner, "report", format="csv")).splitlines())

    assert [row["id"] for row in rows] == expected
    assert len(expected) == 2


async def test_pages_of_changes_add_up_and_each_has_the_totals(
    merge_harness: MergeHarness, owner: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    await scan(merge_harness, 1)
    path = f"runs/{await scan(merge_harness, 2, EXPOSED_GIT, EXPOSED_ENV, ports=[8080], title='Store')}/diff"
    whole = await get(owner, path)
    monkeypatch.setattr("runlane.inventory.history.FETCH_SIZE", 3)

    first = await get(owner, path, limit=2)
    last = await get(owner, path, limit=2, after=first["next"])
    gone = await get(owner, path, kind="service", change="gone")

    assert (first["changes"] + last["changes"], last["next"]) == (whole["changes"], None)
    assert (
        first["totals"] == last["totals"] == {"new": 2, "reopened": 0, "returned": 0, "changed": 1, "gone": 1}
    )
    assert (gone["changes"], gone["totals"]) == (whole["changes"][3:], whole["totals"] | {"new": 0})


async def test_report_checks_the_workspace_and_permissions(
    api: ApiHarness, merge_harness: MergeHarness, caller: Caller
) -> None:
    of_run, of_target = (
        f"/v1/report?run={merge_harness.run_id}",
        f"/v1/report?target={merge_harness.target_id}",
    )

    assert_problem(await caller.http.get(of_run), 404, "run.not_found")
    assert_problem(await caller.http.get(of_target), 404, "target.not_found")
    async with api.caller_in(merge_harness.workspace_id, ["inventory:read"]) as reader:
        assert_problem(await reader.http.get(of_run), 403, "key.permission")


@pytest.mark.checks_route_event("DELETE /v1/targets/{target_id}")
async def test_deleting_an_idle_target_hides_its_results(
    api: ApiHarness, merge_harness: MergeHarness, owner: Caller
) -> None:
    run_id = await scan(merge_harness, 1, EXPOSED_GIT)
    path = f"/v1/targets/{merge_harness.target_id}"
    assert_problem(await owner.http.delete(path), 409, "target.busy")
    await owner.http.post(f"/v1/runs/{run_id}/cancel")

    assert (await owner.http.delete(path)).status_code == 200

    await merge_harness.row("SELECT FROM outbox WHERE workspace_id = $1 AND type = 'target.deleted'")
    for collection in ("targets", "hosts", "services", "urls", "findings"):
        assert (await get(owner, collection))["items"] == []
    assert "deleted targets are omitted: lab.test" in await get(owner, "report", run=run_id, format="html")
    assert await api.add_target(owner) != str(merge_harness.target_id)


async def test_commands_show_details_and_write_reports(
    api: ApiHarness, merge_harness: MergeHarness, owner: Caller, tmp_path: Path
) -> None:
    await scan(merge_harness, 1)
    run_id = await scan(merge_harness, 2, EXPOSED_GIT)
    (web,) = (await owner.http.get("/v1/services?port=8080")).json()["items"]
    expected = {
        "finding show @last": ["CVE-2099-1234", "7.5", "Evidence\n  ref: main", "Remediation\n  Deny it."],
        f"finding list --run {run_id} --port 8080 --cve CVE-2099-1234": [GIT],
        f"api GET services/{web['id']}": ['"x-minute":"2"', ORIGIN, "ab" * 32],
        "host service list --product openssh": ["OpenSSH\t9.2"],
        f"run diff {run_id}": [f"new\tfinding\t{GIT}"],
        "report --target lab.test --format csv": ["high,Exposed .git"],
        "report --output out.html": [],
        "admin workspace update w --allow 10.1.0.0/16 --allow 10.2.0.0/16": ["10.1.0.0/16, 10.2.0.0/16"],
        "admin workspace update w --disallow 10.1.0.0/16 --json": ['["10.2.0.0/16"'],
        "admin workspace list": ["w\t10.2.0.0/16"],
    }

    async with served(api.app) as url:
        terminal = Terminal(url, owner.key, tmp_path, api.settings)
        for command, texts in expected.items():
            result = await terminal.run(*command.split())
            assert result.code == 0, result.err
            assert [text for text in texts if text not in result.out] == [], result.out
    assert "Deny it." in (tmp_path / "out.html").read_text()


@pytest.mark.parametrize(("check", "is_listed"), [("unclaimed-site", True), ("dangling-cname", False)])
def test_check_that_passes_on_any_address_does_not_cover_its_class(check: str, is_listed: bool) -> None:
    *_, uncovered = CheckSummary(1, 1, [], [check]).describe_uncovered()

    assert (" dns," in uncovered) is is_listed


async def test_ways_in_come_first_within_a_severity(merge_harness: MergeHarness, owner: Caller) -> None:
    weaknesses = {"d-open": ["CWE-306"], "c-secret": ["CWE-798"], "b-cleartext": ["CWE-319"], "a-other": []}
    records = [finding(name, ENV, name=name, severity="high", cwe=cwe) for name, cwe in weaknesses.items()]
    await scan(merge_harness, 1, *records, EXPOSED_ENV)

    report = await get(owner, "report")

    assert [each["check_id"] for each in report["findings"]] == ["exposed-env", *weaknesses]
