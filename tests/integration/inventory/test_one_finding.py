"""One weakness stays one finding through new builds, and beside its lesser effects."""

import pytest

from runlane.bridge.bus.audit import AuditContext
from runlane.inventory.findings.lifecycle import FindingStatus
from runlane.inventory.findings.triage import update_findings
from runlane.scanning.tools import Category
from tests.support.registry.merge_harness import MergeHarness, types
from tests.support.scanner.scan_records import ORIGIN, finding

pytestmark = pytest.mark.integration

BUILDS = [
    f"token-in-page assets/index-{each}.js" for each in ("2UYvqkDm", "BQvQTKur", "C1x_9aZk", "Dd04-kQp")
]
OPEN_APP = "alertmanager-no-auth api/v2/status"
LESSER = ("metrics-exposed metrics", "go-pprof debug/pprof/", "go-expvar debug/vars")
UNENDED = "SELECT * FROM vulnerabilities WHERE workspace_id = $1 AND ended_at IS NULL ORDER BY id"


async def scan(harness: MergeHarness, *found: str, title: str = "Alertmanager", **fields: str) -> list[str]:
    """Merge a scan that found each `CHECK PATH`, and return the types of its events."""
    records = [finding(check, ORIGIN + path, **fields) for check, path in map(str.split, found)]
    checks = [each.split()[0] for each in (BUILDS[0], OPEN_APP, *LESSER)]
    coverage = {"url": ORIGIN, "checks": checks, "witness": {"/": f"HTTP 200 '{title}'"}}
    harness.run_id = await harness.add_run()
    job = harness.job(Category.VULNERABILITIES, *records, minute=harness.number, coverage=coverage)
    return types(await harness.merge(Category.VULNERABILITIES, job))


async def dismiss_first(harness: MergeHarness) -> None:
    ids = [(await harness.rows(UNENDED))[0]["id"]]
    async with harness.pool.acquire() as conn, conn.transaction():
        status = FindingStatus.FALSE_POSITIVE
        await update_findings(conn, harness.workspace_id, ids, {"status": status}, AuditContext())


def keep_hashes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Identify findings as 0.1.0 did."""
    monkeypatch.setattr("runlane.scanning.tools.finding_identity.mask_build_hash", str)


async def test_finding_keeps_its_triage_through_builds_and_ends_with_its_fix(
    merge_harness: MergeHarness,
) -> None:
    await scan(merge_harness, BUILDS[0])
    await dismiss_first(merge_harness)

    assert [await scan(merge_harness, each) for each in BUILDS[1:]] == [[], [], []]
    row = await merge_harness.row(UNENDED)
    assert (row["status"], row["url"]) == ("false_positive", ORIGIN + BUILDS[-1].split()[1])
    assert [await scan(merge_harness) for _ in range(2)] == [[], ["vulnerability.resolved"]]


@pytest.mark.parametrize("copies", [0, 2])
@pytest.mark.parametrize("status", ["open", "false_positive"])
async def test_stored_finding_is_carried_over(merge_harness: MergeHarness, copies: int, status: str) -> None:
    with pytest.MonkeyPatch.context() as monkeypatch:
        keep_hashes(monkeypatch)
        for count in range(copies + 1):
            await scan(merge_harness, *BUILDS[: count + 1])
    if status != "open":
        await dismiss_first(merge_harness)
    first = (await merge_harness.rows(UNENDED))[0]

    assert await scan(merge_harness, BUILDS[-1]) == ["vulnerability.closed"] * copies
    assert await scan(merge_harness, BUILDS[0]) == []
    row = await merge_harness.row(UNENDED)
    assert (row["id"], row["status"]) == (first["id"], status)


async def test_dismissal_is_not_carried_over_to_a_file_of_the_same_build(merge_harness: MergeHarness) -> None:
    with pytest.MonkeyPatch.context() as monkeypatch:
        keep_hashes(monkeypatch)
        await scan(merge_harness, *BUILDS[:2])
    await dismiss_first(merge_harness)

    await scan(merge_harness, *BUILDS[2:])

    assert (await merge_harness.row(UNENDED))["status"] == "open"


async def test_lesser_findings_are_part_of_a_missing_login_while_it_lasts(
    merge_harness: MergeHarness,
) -> None:
    await scan(merge_harness, LESSER[0])

    assert await scan(merge_harness, *LESSER, OPEN_APP) == ["vulnerability.closed", "vulnerability.detected"]
    assert await scan(merge_harness, *LESSER, OPEN_APP) == []
    assert "This finding includes" in (await merge_harness.row(UNENDED))["description"]
    assert await scan(merge_harness, LESSER[0]) == ["vulnerability.reopened"]


@pytest.mark.parametrize(
    ("found", "count"),
    [
        (("alertmanager-no-auth am/api/v2/status", "metrics-exposed am/metrics"), 1),
        (("alertmanager-no-auth am/api/v2/status", "metrics-exposed metrics"), 2),
        (("alertmanager-no-auth am/api/v2/status", "exposed-env am/.env"), 2),
        (("database-console-no-auth phpmyadmin/", "metrics-exposed metrics"), 2),
    ],
)
async def test_only_an_applications_own_endpoints_are_folded(
    merge_harness: MergeHarness, found: tuple[str, ...], count: int
) -> None:
    assert await scan(merge_harness, *found, title="Shop") == ["vulnerability.detected"] * count


@pytest.mark.parametrize(
    ("found", "evidence", "count"),
    [
        (("werkzeug-debugger ?__debugger__=yes", "stack-trace orders/1"), "Traceback", 1),
        (("django-debug app/runlane-not-found", "stack-trace app/"), "Traceback", 1),
        (("django-debug app/runlane-not-found", "stack-trace shop/"), "Traceback", 2),
        (("django-debug runlane-not-found", "stack-trace shop/"), "Cart.java:12)", 2),
        (("django-debug runlane-not-found", "metrics-exposed metrics"), "Traceback", 2),
        ((OPEN_APP, "stack-trace shop/"), "Traceback", 2),
    ],
)
async def test_debug_mode_includes_only_its_own_tracebacks(
    merge_harness: MergeHarness, found: tuple[str, ...], evidence: str, count: int
) -> None:
    assert await scan(merge_harness, *found, evidence=evidence) == ["vulnerability.detected"] * count


TREE = [f"directory-listing {path}" for path in ("app/a/b/", "app/", "app/a/", "app/c/")]


async def test_listed_tree_is_one_finding_at_its_top(merge_harness: MergeHarness) -> None:
    await scan(merge_harness, TREE[0])

    events = await scan(merge_harness, *TREE, "directory-listing apps/", "exposed-sql-dump app/a/db.sql")

    assert events == ["vulnerability.closed", *["vulnerability.detected"] * 3]
    paths = {row["url"].removeprefix(ORIGIN) for row in await merge_harness.rows(UNENDED)}
    assert paths == {"app/", "apps/", "app/a/db.sql"}
    assert await scan(merge_harness, TREE[0]) == []
    still_open = {row["url"].removeprefix(ORIGIN): row for row in await merge_harness.rows(UNENDED)}
    assert still_open.keys() == paths
    assert (still_open["app/"]["matched_at"], still_open["app/"]["missed"]) == (f"{ORIGIN}app/a/b/", 0)


async def test_listed_tree_is_not_fixed_while_one_of_its_folders_gives_no_answer(
    merge_harness: MergeHarness,
) -> None:
    site, check = merge_harness, "directory-listing"

    async def list_folders(*paths: str, unanswered: str = "") -> list[str]:
        coverage = {
            "url": ORIGIN,
            "checks": [check],
            "inconclusive": [ORIGIN + unanswered] * bool(unanswered),
        }
        site.run_id, records = await site.add_run(), (finding(check, ORIGIN + path) for path in paths)
        job = site.job(Category.VULNERABILITIES, *records, minute=site.number, coverage=coverage)
        return types(await site.merge(Category.VULNERABILITIES, job))

    await list_folders("app/", "app/a/", "app/b/")
    await list_folders("app/", unanswered="app/a/")

    assert [await list_folders(unanswered="app/a/") for _ in range(2)] == [[], []]
    assert [await list_folders(unanswered="app/b/") for _ in range(2)] == [[], ["vulnerability.resolved"]]
    assert await list_folders("app/a/") == ["vulnerability.detected"]


async def test_check_id_in_any_case_is_one_finding_that_its_fix_resolves(merge_harness: MergeHarness) -> None:
    assert await scan(merge_harness, "CVE-2021-41773 a", severity="CRITICAL") == ["vulnerability.detected"]
    row = await merge_harness.row(UNENDED)
    assert (row["check_id"], row["severity"]) == ("cve-2021-41773", "critical")

    coverage = {"url": ORIGIN, "checks": ["CVE-2021-41773"], "verified": ["CVE-2021-41773"]}
    for _ in range(2):
        merge_harness.run_id = await merge_harness.add_run()
        job = merge_harness.job(Category.VULNERABILITIES, minute=merge_harness.number, coverage=coverage)
        await merge_harness.merge(Category.VULNERABILITIES, job)

    assert not await merge_harness.rows(UNENDED)


@pytest.mark.parametrize(
    ("check", "other_evidence", "count"),
    [("mcp-no-auth", "refund", 1), ("mcp-no-auth", "deploy", 2), ("metrics-exposed", "refund", 2)],
)
async def test_same_api_on_two_ports_is_one_finding_without_a_title(
    merge_harness: MergeHarness, check: str, other_evidence: str, count: int
) -> None:
    for origin, evidence in ((ORIGIN, "refund"), ("https://app.lab.test/", other_evidence)):
        record = finding(check, f"{origin}mcp", evidence=evidence)
        coverage = {"url": origin, "checks": [check], "witness": {"/": "HTTP 404"}}
        job = merge_harness.job(Category.VULNERABILITIES, record, coverage=coverage)
        await merge_harness.merge(Category.VULNERABILITIES, job)

    assert len(await merge_harness.rows(UNENDED)) == count
