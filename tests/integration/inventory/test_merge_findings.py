"""Merging, resolving and reopening of findings."""

from typing import Any

import pytest

from runlane.inventory.merging.observations import CHUNK_SIZE
from runlane.scanning.tools import Category
from runlane.scanning.tools.adapters.nuclei import read_finding
from runlane.scanning.tools.outcomes import JobReason
from runlane.scanning.tools.records import Fields
from tests.support.factories import insert_pending_run
from tests.support.registry.merge_harness import MergeHarness, at, types
from tests.support.scanner.scan_records import COVERAGE, ORIGIN, finding
from tests.support.scanner.scan_samples import nuclei_result

pytestmark = pytest.mark.integration

FINDINGS = Category.VULNERABILITIES
ROW = "SELECT * FROM vulnerabilities WHERE workspace_id = $1"


@pytest.mark.core
async def test_new_finding_is_stored_with_one_event(merge_harness: MergeHarness) -> None:
    web = {"url": ORIGIN, "status": 200}
    await merge_harness.merge(Category.HTTP_PROBE, merge_harness.job(Category.HTTP_PROBE, web))
    job = merge_harness.job(
        FINDINGS, finding(evidence="ref: refs/heads/main", references=["https://a", 'q"{,'])
    )

    merged = await merge_harness.merge(FINDINGS, job)

    row = await merge_harness.row(ROW)
    service = await merge_harness.row("SELECT id FROM asset_services WHERE workspace_id = $1")
    assert (row["check_id"], row["severity"], row["status"]) == ("exposed-git", "high", "open")
    assert (row["service_id"], row["tool_id"], row["run_id"]) == (
        service["id"],
        "webcheck",
        merge_harness.run_id,
    )
    assert (row["cwe"], row["reference_urls"]) == (["CWE-527"], ["https://a", 'q"{,'])
    assert types(merged) == ["vulnerability.detected"]
    assert merged.envelopes[0].subject == f"vulnerability/{row['id']}"
    assert merged.summaries[job.job_id].new == 1


async def test_findings_are_distinct_per_port_and_asset(merge_harness: MergeHarness) -> None:
    other = await merge_harness.add_asset("app2.lab.test")
    here = merge_harness.job(
        FINDINGS, finding(), finding(url="http://app.lab.test:9090/.git/HEAD"), finding()
    )
    there = merge_harness.job(FINDINGS, finding(url="http://app2.lab.test:8080/.git/HEAD"), asset_id=other)

    merged = await merge_harness.merge(FINDINGS, here, there)

    assert len(await merge_harness.rows(ROW)) == 3
    assert (merged.summaries[here.job_id].new, merged.summaries[here.job_id].duplicate) == (2, 1)


async def test_finding_on_another_host_is_skipped(merge_harness: MergeHarness) -> None:
    job = merge_harness.job(FINDINGS, finding(url="http://bank.example/.git/HEAD"))

    assert (await merge_harness.merge(FINDINGS, job)).summaries[job.job_id].outside == 1
    assert await merge_harness.rows(ROW) == []


async def test_secret_in_the_evidence_is_masked(merge_harness: MergeHarness) -> None:
    planted = "AKIA" + "Q" * 16
    await merge_harness.merge(
        FINDINGS, merge_harness.job(FINDINGS, finding(evidence=f"KEY={planted} and more"))
    )

    evidence = (await merge_harness.row(ROW))["evidence"]
    assert planted not in evidence
    assert evidence.endswith("and more")


async def test_older_result_does_not_overwrite_a_finding(merge_harness: MergeHarness) -> None:
    await merge_harness.merge(FINDINGS, merge_harness.job(FINDINGS, finding(severity="critical"), minute=9))

    await merge_harness.merge(
        FINDINGS, merge_harness.job(FINDINGS, finding(severity="low", cwe=[]), minute=1)
    )

    row = await merge_harness.row(ROW)
    assert (row["severity"], row["cwe"], row["first_seen"], row["last_seen"]) == (
        "critical",
        ["CWE-527"],
        at(1),
        at(9),
    )


@pytest.mark.core
async def test_finding_missed_twice_is_resolved_and_reopens_when_seen(merge_harness: MergeHarness) -> None:
    await merge_harness.merge(FINDINGS, merge_harness.job(FINDINGS, finding(), minute=0))
    events: list[list[str]] = []
    for minute in (1, 2):
        merged = await merge_harness.merge(
            FINDINGS, merge_harness.job(FINDINGS, minute=minute, coverage=COVERAGE)
        )
        events.append(types(merged))
    row = await merge_harness.row(ROW)
    assert (row["status"], row["ended_at"], row["missed"]) == ("resolved", at(2), 2)
    assert events == [[], ["vulnerability.resolved"]]

    back = await merge_harness.merge(FINDINGS, merge_harness.job(FINDINGS, finding(), minute=3))

    assert types(back) == ["vulnerability.reopened"]
    row = await merge_harness.row(ROW)
    assert (row["status"], row["ended_at"], row["missed"]) == ("open", None, 0)


async def test_udp_finding_resolves_only_if_its_check_is_covered(merge_harness: MergeHarness) -> None:
    host = {"host": "app.lab.test"}
    records = [
        {**host, "check": check, "name": check, "severity": "low", "port": 161, "protocol": "udp"}
        for check in "abc"
    ]
    await merge_harness.merge(FINDINGS, merge_harness.job(FINDINGS, *records, minute=0))

    for minute in (1, 2):
        coverage = {**host, "checks": ["a"], "ruled_out": ["b"]}
        await merge_harness.merge(FINDINGS, merge_harness.job(FINDINGS, minute=minute, coverage=coverage))

    statuses = {row["check_id"]: row["status"] for row in await merge_harness.rows(ROW)}
    assert statuses == {"a": "resolved", "b": "open", "c": "open"}


@pytest.mark.parametrize(
    ("changes", "options", "is_try"),
    [
        ({"coverage": {"url": ORIGIN, "ruled_out": ["exposed-git"]}}, {}, True),
        ({"coverage": {"url": ORIGIN}, "reason": JobReason.BLOCKED}, {}, True),
        ({"reason": JobReason.LOGIN_REQUIRED}, {}, True),
        ({"reason": JobReason.LOGIN_REQUIRED}, {"skip": ["exposed-git"]}, False),
        ({"coverage": {"url": ORIGIN, "checks": ["exposed-env"]}}, {"only": ["exposed-env"]}, False),
        ({"coverage": {"url": "http://app.lab.test/"}}, {}, False),
        ({"coverage": COVERAGE, "tool_id": "nuclei"}, {}, False),
    ],
)
async def test_only_a_job_that_would_have_run_the_check_is_a_try(
    merge_harness: MergeHarness, changes: dict[str, Any], options: dict[str, object], is_try: bool
) -> None:
    await merge_harness.merge(FINDINGS, merge_harness.job(FINDINGS, finding(), minute=0))
    run_id = await insert_pending_run(merge_harness.pool, merge_harness.workspace_id, 1)
    await merge_harness.pool.execute("UPDATE run_steps SET config = $1", options)
    job_id = await merge_harness.pool.fetchval("SELECT id FROM jobs WHERE run_id = $1", run_id)

    for day in (1, 8, 15):
        job = merge_harness.job(FINDINGS, minute=day * 1_440, job_id=job_id, **changes)
        merged = await merge_harness.merge(FINDINGS, job)

    assert (await merge_harness.row(ROW))["status"] == ("closed" if is_try else "open")
    assert types(merged) == ["vulnerability.closed"] * is_try


async def test_external_tool_without_a_witness_resolves_nothing(
    merge_harness: MergeHarness,
) -> None:
    for minute, found in enumerate(([finding()], [], [])):
        job = merge_harness.job(FINDINGS, *found, tool_id="nuclei", minute=minute, coverage=COVERAGE)
        await merge_harness.merge(FINDINGS, job)

    row = await merge_harness.row(ROW)
    assert (row["status"], "whether it was blocked" in row["status_reason"]) == ("open", True)


async def test_finding_events_include_the_run_id(merge_harness: MergeHarness) -> None:
    """Notifications use the run ID to group events into digests."""
    merges = [
        await merge_harness.merge(
            FINDINGS, merge_harness.job(FINDINGS, *found, minute=minute, coverage=COVERAGE)
        )
        for minute, found in enumerate(((finding(),), (), (), (finding(),)))
    ]

    events = [(event.type, event.data["run_id"]) for merged in merges for event in merged.envelopes]
    run_id = str(merge_harness.run_id)
    assert events == [
        ("vulnerability.detected", run_id),
        ("vulnerability.resolved", run_id),
        ("vulnerability.reopened", run_id),
    ]


async def test_older_observation_does_not_reopen_a_finding(merge_harness: MergeHarness) -> None:
    await merge_harness.merge(FINDINGS, merge_harness.job(FINDINGS, finding(), minute=0))
    await merge_harness.merge(
        FINDINGS, *(merge_harness.job(FINDINGS, minute=minute, coverage=COVERAGE) for minute in (4, 5))
    )

    await merge_harness.merge(FINDINGS, merge_harness.job(FINDINGS, finding(), minute=2))

    row = await merge_harness.row(ROW)
    assert (row["status"], row["ended_at"], row["last_seen"]) == ("resolved", at(5), at(2))


@pytest.mark.parametrize("status", ["accepted", "false_positive"])
async def test_dismissal_lasts_until_the_fix_is_verified(merge_harness: MergeHarness, status: str) -> None:
    await merge_harness.merge(FINDINGS, merge_harness.job(FINDINGS, finding(), minute=0))
    await merge_harness.pool.execute("UPDATE vulnerabilities SET status = $1", status)

    statuses = []
    for minute, found in enumerate(([], [finding()], [], [], [finding()]), 1):
        job = merge_harness.job(FINDINGS, *found, minute=minute, coverage=COVERAGE)
        await merge_harness.merge(FINDINGS, job)
        statuses.append((await merge_harness.row(ROW))["status"])

    assert statuses == [status, status, status, "resolved", "open"]


@pytest.mark.parametrize(
    "changes",
    [
        {"complete": False},
        {"reachable": False},
        {"tool_id": "other"},
        {"coverage": {"url": ORIGIN, "checks": ["exposed-env"]}},
        {"coverage": {"url": "http://app.lab.test/", "checks": ["exposed-git"]}},
        {"coverage": {"url": ORIGIN}},
    ],
)
async def test_scan_that_does_not_cover_a_finding_counts_no_miss(
    merge_harness: MergeHarness, changes: dict[str, object]
) -> None:
    await merge_harness.merge(FINDINGS, merge_harness.job(FINDINGS, finding(), minute=0))

    for minute in (1, 2):
        values = {"minute": minute, "coverage": COVERAGE} | changes
        await merge_harness.merge(FINDINGS, merge_harness.job(FINDINGS, **values))  # type: ignore[arg-type]

    assert (await merge_harness.row(ROW))["missed"] == 0


async def test_finding_keeps_its_classification_and_the_url_as_sent(merge_harness: MergeHarness) -> None:
    sent = "http://app.lab.test:9090/static/.%2e/.%2e/etc/hosts?q=a b"
    details = {
        "cvss_score": 9.8,
        "cvss_vector": "AV:N",
        "epss_score": 0.5,
        "cpe": ["cpe:/a:x"],
        "tags": ["lfi"],
    }
    raw = finding("lfi", sent, cve=["cve-2099-1", "n/a"], reproduction="curl --path-as-is", **details)

    await merge_harness.merge(FINDINGS, merge_harness.job(FINDINGS, raw))

    row = await merge_harness.row(ROW)
    assert {name: row[name] for name in details} == details
    assert (row["url"], row["port"]) == ("http://app.lab.test:9090/etc/hosts?q=a%20b", 9090)
    assert (row["matched_at"], row["cve"], row["reproduction"]) == (sent, ["CVE-2099-1"], "curl --path-as-is")


async def test_identity_has_a_discriminator_but_no_query(merge_harness: MergeHarness) -> None:
    for n in range(3):
        raws = (finding(url=f"{ORIGIN}?q=r{n}&r{n}", discriminator=name, evidence=f"r{n}") for name in "ab")
        await merge_harness.merge(FINDINGS, merge_harness.job(FINDINGS, *raws, minute=n))

    rows = await merge_harness.rows(ROW)
    assert sorted((row["discriminator"], row["evidence"]) for row in rows) == [("a", "r2"), ("b", "r2")]


async def test_evidence_ends_with_one_transcript(merge_harness: MergeHarness) -> None:
    records = [finding(evidence="HEAD", transcript=f"> GET /{n}", reproduction=f"curl {n}") for n in (1, 2)]

    await merge_harness.merge(FINDINGS, merge_harness.job(FINDINGS, *records))

    row = await merge_harness.row(ROW)
    assert (row["evidence"], row["reproduction"]) == ("HEAD\n\n> GET /1", "curl 1")


@pytest.mark.parametrize(
    ("transcript", "is_shown"), [(r"< \0\n5", False), (r"> \x10\x0c", False), (r"< caf\xc3\xa9\r\n", True)]
)
async def test_evidence_omits_a_binary_transcript(
    merge_harness: MergeHarness, transcript: str, is_shown: bool
) -> None:
    record = finding(evidence="Open.", transcript=transcript)

    await merge_harness.merge(FINDINGS, merge_harness.job(FINDINGS, record))

    row = await merge_harness.row(ROW)
    assert row["evidence"] == (f"Open.\n\n{transcript}" if is_shown else "Open.")
    assert row["matches"][0]["transcript"] == transcript


async def test_all_matches_of_a_scan_are_kept_across_chunks(merge_harness: MergeHarness) -> None:
    job = merge_harness.job(FINDINGS, *(finding(evidence=text) for text in "a" + "b" * CHUNK_SIZE + "c"))

    summary = (await merge_harness.merge(FINDINGS, job)).summaries[job.job_id]

    row = await merge_harness.row(ROW)
    assert [match["evidence"] for match in row["matches"]] == row["evidence"].split("\n") == ["a", "b", "c"]
    assert (summary.new, summary.updated, summary.duplicate) == (1, 2, CHUNK_SIZE - 1)


@pytest.mark.parametrize("order", [[[0], [1]], [[1], [0]], [[0, 1]]])
async def test_finding_of_two_tools_is_stored_once_and_resolved_by_the_builtin_check(
    merge_harness: MergeHarness, order: list[list[int]]
) -> None:
    from_nuclei = read_finding(
        Fields.from_raw(nuclei_result(f"{ORIGIN}.git/config", template_id="git-config"))
    )
    jobs = [
        merge_harness.job(FINDINGS, finding(evidence="HEAD")),
        merge_harness.job(
            FINDINGS, from_nuclei, tool_id="nuclei", minute=1, coverage={"url": ORIGIN, "profile": "p"}
        ),
    ]
    for group in order:
        await merge_harness.merge(FINDINGS, *(jobs[number] for number in group))

    for minute in (2, 3):
        await merge_harness.merge(
            FINDINGS,
            merge_harness.job(FINDINGS, minute=minute, coverage={"url": ORIGIN, "checks": ["exposed-git"]}),
        )

    row = await merge_harness.row(ROW)
    location = await merge_harness.row("SELECT profile_key FROM finding_locations WHERE workspace_id = $1")
    assert (row["evidence"], location["profile_key"], row["status"]) == ("HEAD", None, "resolved")


@pytest.mark.parametrize(("tags", "misses"), [(["nginx"], 0), (["nginx", "tomcat"], 1), ([], 1)])
async def test_scan_misses_a_finding_only_if_its_tags_select_the_template(
    merge_harness: MergeHarness, tags: list[str], misses: int
) -> None:
    coverage = {"url": ORIGIN, "profile": "p", "witness": {"/": "Tomcat"}}
    found = finding("cve-2099-1", tags=["cve", "tomcat"])
    await merge_harness.merge(
        FINDINGS, merge_harness.job(FINDINGS, found, tool_id="nuclei", coverage=coverage)
    )

    await merge_harness.merge(
        FINDINGS, merge_harness.job(FINDINGS, tool_id="nuclei", minute=1, coverage={**coverage, "tags": tags})
    )

    assert (await merge_harness.row(ROW))["missed"] == misses
