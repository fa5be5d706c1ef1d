"""Manual triage of findings: persistence across scans, events and access control."""

import asyncio
from datetime import UTC, datetime, timedelta
from pathlib import Path
from uuid import UUID, uuid4

import pytest
import pytest_asyncio

from lanes.tasks import summaries
from runlane.bridge.bus.audit import AuditContext
from runlane.bridge.events import Envelope
from runlane.db.connection import Pool
from runlane.inventory.findings.lifecycle import FindingStatus
from runlane.inventory.findings.triage import FindingChanges, update_findings
from runlane.registry.scans import rescans
from runlane.scanning.tools import Category
from tests.support.api_harness import ApiHarness, Caller, assert_problem, served
from tests.support.bus.projections import project_events, refresh_summaries
from tests.support.cli import Terminal
from tests.support.factories import insert_pending_run
from tests.support.registry.merge_harness import START, MergeHarness
from tests.support.scanner.scan_records import COVERAGE, finding
from tests.support.waiting import until

pytestmark = pytest.mark.integration

FINDINGS = Category.VULNERABILITIES
CHECKS = ("exposed-git", "exposed-env")
EVENTS = """
SELECT type, subject, data, attributes ->> 'cause' AS cause, attributes ->> 'actortype' AS actor
FROM outbox WHERE type LIKE 'vulnerability.%' ORDER BY id
"""


@pytest_asyncio.fixture
async def harness(caller: Caller, pool: Pool) -> MergeHarness:
    """A harness with two findings in the caller's workspace."""
    harness = MergeHarness(pool, caller.workspace_id, uuid4(), uuid4(), uuid4())
    harness.run_id = await harness.add_run()
    harness.target_id = await harness.add_target("domain", "lab.test")
    harness.asset_id = await harness.add_asset("app.lab.test", "127.7.0.3")
    await scan(harness, minute=0)
    return harness


async def scan(harness: MergeHarness, minute: float) -> list[str]:
    """Merge a scan that reports both findings, and return the emitted event types."""
    found = [finding(check, url=f"http://app.lab.test:8080/{check}") for check in CHECKS]
    job = harness.job(FINDINGS, *found, minute=minute, coverage=COVERAGE)
    return [event.type for event in (await harness.merge(FINDINGS, job)).envelopes]


async def list_finding_ids(caller: Caller) -> list[str]:
    found = (await caller.http.get("/v1/findings", params={"sort": "created_at"})).json()["items"]
    return [item["id"] for item in found]


async def get_finding(caller: Caller, finding_id: str) -> dict[str, object]:
    found: list[dict[str, object]] = (await caller.http.get("/v1/findings?status=any")).json()["items"]
    return next(item for item in found if item["id"] == finding_id)


def minutes_from_now(minutes: int) -> float:
    return (datetime.now(UTC) + timedelta(minutes=minutes) - START).total_seconds() / 60


@pytest.mark.parametrize("status", ["confirmed", "accepted", "false_positive"])
async def test_triage_emits_one_event_and_survives_a_rescan(
    harness: MergeHarness, caller: Caller, pool: Pool, status: str
) -> None:
    one, _ = await list_finding_ids(caller)
    path, body = f"/v1/findings/{one}/triage", {"status": status, "reason": "looked at it by hand"}

    responses = [await caller.http.post(path, json=body) for _ in range(2)]
    scan_events = await scan(harness, minute=minutes_from_now(5))

    assert [response.json() for response in responses] == [{"changed": 1}, {"changed": 0}]
    now = await get_finding(caller, one)
    triage = now["triage"]
    assert isinstance(triage, dict)
    assert (now["status"], triage["by"], triage["reason"]) == (status, "test", "looked at it by hand")
    assert scan_events == []
    (event,) = await pool.fetch(EVENTS)
    assert (event["type"], event["subject"]) == ("vulnerability.status.updated", f"vulnerability/{one}")
    assert (event["data"]["before"], event["data"]["after"], event["actor"]) == ("open", status, "api_key")
    assert (event["data"]["reason"], event["cause"]) == ("looked at it by hand", None)


async def test_reported_fix_starts_one_retest_and_lasts_until_a_later_scan_sees_it(
    harness: MergeHarness, caller: Caller, pool: Pool
) -> None:
    one, _ = await list_finding_ids(caller)
    body = {"status": "resolved", "reason": "patched"}
    responses = [await caller.http.post(f"/v1/findings/{one}/triage", json=body) for _ in range(2)]

    assert await scan(harness, minute=1) == []  # This scan predates the report.
    still = await get_finding(caller, one)
    assert await scan(harness, minute=minutes_from_now(5)) == []
    again = await get_finding(caller, one)

    assert [response.json()["changed"] for response in responses] == [1, 0]
    assert await pool.fetchval(
        "SELECT array_agg(rescan_of::text) FROM job_histories WHERE rescan_of NOTNULL"
    ) == [one]
    assert (still["status"], "was reported" in str(still["status_reason"])) == ("open", True)
    assert (again["status"], again["fix_reported_at"], again["status_reason"]) == ("open", None, None)


@pytest.mark.parametrize(
    ("run", "job", "status"),
    [("completed", "skipped", "closed"), ("completed", "failed", "open"), ("cancelled", "skipped", "open")],
)
async def test_report_is_taken_on_trust_only_if_a_complete_retest_cannot_check(
    harness: MergeHarness, caller: Caller, pool: Pool, run: str, job: str, status: str
) -> None:
    one, _ = await list_finding_ids(caller)
    async with pool.acquire() as conn, conn.transaction():
        report: FindingChanges = {"status": FindingStatus.RESOLVED}
        await update_findings(conn, harness.workspace_id, [UUID(one)], report, AuditContext())
    run_id = await insert_pending_run(pool, harness.workspace_id, 1)
    await pool.execute("UPDATE jobs SET status = $1, completed_at = now()", job)
    await pool.execute("UPDATE run_steps SET status = 'cancelled', closed_at = now()")
    await pool.execute(
        "UPDATE job_histories SET status = $2, closed_at = now(), rescan_of = $3 WHERE id = $1",
        run_id,
        run,
        one,
    )

    async with pool.acquire() as conn, conn.transaction():
        await rescans.retest_reported(conn, await rescans.find_reported(conn, UUID(int=0), 10))

    assert (await get_finding(caller, one))["status"] == status
    assert await pool.fetchval("SELECT count(rescan_of) FROM job_histories") == 1
    await pool.execute("DELETE FROM job_histories WHERE id = $1", run_id)


async def test_confirmed_finding_counts_as_open_and_resolves_when_scans_miss_it(
    harness: MergeHarness, caller: Caller, pool: Pool
) -> None:
    one, other = await list_finding_ids(caller)
    for finding_id, status in ((one, "confirmed"), (other, "false_positive")):
        body = {"status": status, "reason": "seen"}
        await caller.http.post(f"/v1/findings/{finding_id}/triage", json=body)
    await pool.execute(
        "INSERT INTO target_summaries (workspace_id, target_id) VALUES ($1, $2)",
        caller.workspace_id,
        harness.target_id,
    )
    await summaries.refresh_stale(pool)
    assert await pool.fetchval("SELECT findings_high FROM target_summaries") == 1

    for minute in (4, 5):
        job = harness.job(FINDINGS, minute=minutes_from_now(minute), coverage=COVERAGE)
        await pool.execute("UPDATE job_histories SET created_at = $1", job.observed_at)  # Another run
        await harness.merge(FINDINGS, job)

    assert [(await get_finding(caller, key))["status"] for key in (one, other)] == ["resolved"] * 2
    assert (await get_finding(caller, one))["triage"] is None


async def test_bulk_triage_is_atomic_and_emits_bulk_events(
    harness: MergeHarness, caller: Caller, pool: Pool
) -> None:
    findings = await list_finding_ids(caller)
    body = {"status": "accepted", "reason": "behind the firewall"}
    path = "/v1/findings/triage"

    missing = await caller.http.post(path, json={**body, "findings": [*findings, str(uuid4())]})
    assert_problem(missing, 404, "finding.not_found")
    assert await pool.fetch(EVENTS) == []
    done = [await caller.http.post(path, json={**body, "findings": findings}) for _ in range(2)]

    assert [response.json()["changed"] for response in done] == [2, 0]
    events = await pool.fetch(EVENTS)
    assert [(row["type"].partition(".")[2], row["cause"]) for row in events] == [
        ("status.updated", "bulk"),
        ("status.updated", "bulk"),
        ("bulk_updated", None),
    ]
    assert events[2]["data"] == {"vulnerabilities": 2, "after": "accepted", "reason": "behind the firewall"}


async def test_concurrent_triage_reports_the_status_that_it_replaced(
    harness: MergeHarness, caller: Caller, pool: Pool
) -> None:
    one, _ = await list_finding_ids(caller)
    args = (harness.workspace_id, [UUID(one)])

    async with pool.acquire() as first, pool.acquire() as second:
        async with first.transaction():
            await update_findings(first, *args, {"status": FindingStatus.CONFIRMED}, AuditContext())
            waiting = asyncio.create_task(
                update_findings(second, *args, {"status": FindingStatus.ACCEPTED}, AuditContext())
            )
            await until(lambda: pool.fetchval("SELECT pg_blocking_pids($1)", second.get_server_pid()))
        await waiting

    changes = [(row["data"]["before"], row["data"]["after"]) for row in await pool.fetch(EVENTS)]
    assert changes == [("open", "confirmed"), ("confirmed", "accepted")]


async def test_triage_refreshes_the_target_summary(harness: MergeHarness, caller: Caller, pool: Pool) -> None:
    findings = await list_finding_ids(caller)
    body = {"status": "false_positive", "reason": "no"}
    await caller.http.post("/v1/findings/triage", json={**body, "findings": findings[:1]})
    events = await pool.fetch("SELECT event_id, type, subject, data FROM outbox WHERE type LIKE 'vuln%'")

    envelopes = [
        Envelope(row["event_id"], row["type"], caller.workspace_id, row["subject"], row["data"])
        for row in events
    ]
    await project_events(pool, envelopes)
    await refresh_summaries(pool)

    summary = (await caller.http.get(f"/v1/targets/{harness.target_id}/summary")).json()
    assert (summary["findings"]["high"], summary["stale_since"]) == (1, None)


async def test_unauthorized_or_invalid_triage_is_rejected(
    api: ApiHarness, harness: MergeHarness, caller: Caller, pool: Pool
) -> None:
    one, _ = await list_finding_ids(caller)
    path, body = f"/v1/findings/{one}/triage", {"status": "accepted", "reason": "mine"}

    async with api.caller("other_tenant") as other_tenant:
        assert_problem(await other_tenant.http.post(path, json=body), 404, "finding.not_found")
    async with api.caller_in(caller.workspace_id, ["inventory:read"]) as reader:
        assert_problem(await reader.http.post(path, json=body), 403, "key.permission")
    for bad in ({"status": "fixed"}, {"reason": ""}, {"reason": None}, {"reason": "x" * 1001}, {"x": 1}):
        assert_problem(await caller.http.post(path, json={**body, **bad}), 422, "request.invalid")
    empty = await caller.http.post("/v1/findings/triage", json={**body, "findings": []})
    assert_problem(empty, 422, "request.invalid")

    assert harness.workspace_id == caller.workspace_id
    assert (await get_finding(caller, one))["status"] == "open"
    assert await pool.fetch(EVENTS) == []


async def test_credential_in_a_reason_is_masked_in_row_and_event(
    harness: MergeHarness, caller: Caller, pool: Pool
) -> None:
    one, _ = await list_finding_ids(caller)
    reason = "the key is AKIAIOSFODNN7EXAMPLE"
    await caller.http.post(f"/v1/findings/{one}/triage", json={"status": "accepted", "reason": reason})

    stored = await pool.fetchval("SELECT triage ->> 'reason' FROM vulnerabilities WHERE id = $1", UUID(one))
    (event,) = await pool.fetch(EVENTS)
    assert stored == event["data"]["reason"] == "the key is ***"
    assert harness.workspace_id == caller.workspace_id


async def test_cli_triages_findings(
    api: ApiHarness, harness: MergeHarness, caller: Caller, tmp_path: Path
) -> None:
    one, other = await list_finding_ids(caller)
    async with served(api.app) as url:
        terminal = Terminal(url, caller.key, tmp_path, api.settings)
        single = await terminal.run("finding", "triage", "confirmed", one[-12:], "--reason", "seen")
        both = await terminal.run("finding", "triage", "accepted", one, other, "--reason", "old", "--json")
        listed = await terminal.run("finding", "list", "--status", "any", "--json")
        wrong = await terminal.run("finding", "triage", "fixed", one, "--reason", "no")

    assert "Findings updated: 1." in single.err
    assert both.json == {"changed": 2}
    assert {row["status"] for row in listed.json["items"]} == {"accepted"}  # type: ignore[attr-defined]  # JSON
    assert wrong.code != 0
    assert harness.workspace_id == caller.workspace_id
