"""The triage queue: its order, groups, counts, filters, timeline and reports."""

import csv
import io
from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

from runlane.db.connection import Pool
from runlane.inventory.findings import triage
from runlane.inventory.lists import finding_groups
from runlane.inventory.lists.queries import InventoryFilter
from runlane.scanning.tools import Category
from runlane.workspaces.members import save_member
from tests.support.api_harness import ApiHarness, Caller, assert_problem, served
from tests.support.cli import Terminal
from tests.support.console.client import MEMBER, links_of, signed_in, text_of
from tests.support.factories import LOCATE_FINDINGS, insert_pending_run
from tests.support.registry.merge_harness import MergeHarness
from tests.support.scanner.scan_records import COVERAGE, finding

pytestmark = pytest.mark.integration

UPGRADE = "Upgrade nginx 1.18.0 to 1.26.2"
BY_RISK = ["exploited", "env", "env", "likely", "unlikely", "hsts", "backported"]
INSERT = """
INSERT INTO vulnerabilities (workspace_id, asset_id, check_id, name, severity, epss_score, verdict, upgrade,
                             is_exploited, evidence, fingerprint, first_seen, last_seen)
SELECT $1, a.id, name, name, severity, epss, verdict, upgrade, name IN ('exploited', 'backported'),
       'Seen', sha256((host || name)::bytea), now() - make_interval(days => age), now()
FROM (VALUES ('app', 'likely', 'high', 0.9, 'affected', $2, 0),
             ('app', 'unlikely', 'high', 0.1, 'affected', $2, 0),
             ('app', 'exploited', 'medium', 0.5, 'affected', $2, 0),
             ('app', 'backported', 'critical', 1, 'possible', 'Upgrade Exim', 0),
             ('app', 'env', 'critical', NULL, NULL, NULL, 0),
             ('shop', 'env', 'critical', NULL, NULL, NULL, 40),
             ('shop', 'hsts', 'low', NULL, NULL, NULL, 10)
     ) AS f (host, name, severity, epss, verdict, upgrade, age)
JOIN assets a ON a.workspace_id = $1 AND a.value = host || '.lab.test'
"""
PROJECT = """
WITH p AS (INSERT INTO projects (workspace_id, name) VALUES ($1, 'sales') RETURNING id)
INSERT INTO project_assets (workspace_id, project_id, asset_id) SELECT $1, id, $2 FROM p
"""


@dataclass
class Queue:
    caller: Caller
    shop_id: UUID
    pool: Pool

    async def get(self, path: str) -> Any:
        response = await self.caller.http.get(f"/v1/{path}")
        assert response.status_code == 200, response.text
        return response.json() if "json" in response.headers["content-type"] else response.text

    async def checks(self, filters: str = "") -> list[str]:
        """List the matches, after comparing their number with the total and the groups."""
        rows = (await self.get(f"findings?{filters}"))["items"]
        groups = (await self.get(f"findings/groups?{filters}"))["items"]
        counts = await self.get(f"findings/counts?{filters}")
        total = counts["total"] + counts["possible"]
        assert total == sum(group["findings"] for group in groups) == len(rows), filters
        return [row["check_id"] for row in rows]

    async def change(self, check: str, **changes: object) -> int:
        body = {"filter": {"check": check, "status": "any"}, **changes}
        response = await self.caller.http.post("/v1/findings/triage", json=body)
        assert response.status_code == 200, response.text
        return int(response.json()["changed"])

    async def close(self, check: str) -> None:
        """Report the fix of a finding that no scan can check."""
        await self.pool.execute("UPDATE vulnerabilities SET tool_id = 'gone' WHERE name = $1", check)
        await self.change(check, status="resolved", reason="Fixed")

    async def timeline(self, check: str) -> list[tuple[object, ...]]:
        (row,) = (await self.get(f"findings?status=any&check={check}"))["items"]
        entries = (await self.get(f"findings/{row['id']}/timeline?sort=created_at"))["items"]
        return [(each["actor"], each["summary"], each["comment"]) for each in entries]


@pytest.fixture
async def queue(api: ApiHarness, merge_harness: MergeHarness) -> AsyncIterator[Queue]:
    shop_id = await merge_harness.add_asset("shop.lab.test")
    await merge_harness.rows(INSERT, UPGRADE)
    await merge_harness.pool.execute(LOCATE_FINDINGS)
    await merge_harness.rows(PROJECT, shop_id)
    async with api.pool.acquire() as conn, conn.transaction():
        await save_member(conn, merge_harness.workspace_id, MEMBER, "operators")
    async with api.caller_in(merge_harness.workspace_id) as caller:
        yield Queue(caller, shop_id, api.pool)


async def test_queue_is_ordered_by_risk_and_grouped_by_check_or_upgrade(queue: Queue) -> None:
    first = await queue.get("findings/groups?limit=2")
    rest = await queue.get(f"findings/groups?after={first['next']}")

    assert await queue.checks() == BY_RISK
    assert [
        (each["title"], each["findings"], each["exploited"]) for each in first["items"] + rest["items"]
    ] == [(UPGRADE, 3, 1), ("env", 2, None), ("hsts", 1, None), ("Upgrade Exim", 1, 1)]
    assert first["items"][0]["worst"]["check_id"] == "exploited"
    assert first["items"][0]["severity"] == "high"


async def test_overdue_group_leads_its_severity_and_names_the_late_finding(queue: Queue) -> None:
    await queue.change("hsts", severity_override="critical", reason="Payments")
    for host, expected in (("app", ["env", "hsts"]), ("shop", ["env", "hsts"]), ("none", ["hsts", "env"])):
        await queue.pool.execute(
            """UPDATE vulnerabilities v SET due_on = CASE WHEN a.value = $2 AND v.name = 'env'
                 THEN date '2020-01-01' END
               FROM assets a WHERE a.id = v.asset_id AND v.workspace_id = $1""",
            queue.caller.workspace_id,
            f"{host}.lab.test",
        )
        first = await queue.get("findings/groups?limit=2")
        groups = first["items"] + (await queue.get(f"findings/groups?after={first['next']}"))["items"]
        assert [each["title"] for each in groups] == [UPGRADE, *expected, "Upgrade Exim"]
        assert host == "none" or groups[1]["worst"]["host"] == f"{host}.lab.test"


async def test_lists_groups_and_totals_take_the_same_filters(queue: Queue) -> None:
    await queue.change("unlikely", status="false_positive", reason="Not built in", due_on="2020-01-01")
    await queue.change("hsts", assignee=MEMBER.upper(), due_on="2020-01-01")
    await queue.change("likely", severity_override="info", reason="Internal", due_on="2999-01-01")

    for filters, expected in {
        "": "exploited env env hsts likely backported",
        "status=any&verdict=affected": "exploited likely unlikely",
        "status=accepted,false_positive": "unlikely",
        "severity=info,low&severity=high": "hsts likely",
        "overdue=true&status=any": "hsts",
        f"assignee={MEMBER}": "hsts",
        "assignee=none&kind=finding": "env env",
        "exploited=true": "exploited backported",
        "exploited=false&overdue=false&kind=exposure": "likely",
        f"group={UPGRADE}": "exploited likely",
        "project=sales": "env hsts",
        "host=shop.lab.test&since=2w": "hsts",
        "since=2999-01-01": "",
    }.items():
        assert await queue.checks(filters) == expected.split(), filters
    counts = await queue.get("findings/counts?severity=high,low")
    assert counts["severity"] == {"critical": 2, "medium": 1, "low": 1, "info": 1}
    assert (counts["status"], counts["assignee"]) == ({"open": 1, "false_positive": 1}, {MEMBER: 1})


async def test_counts_cover_all_matches(queue: Queue, api: ApiHarness) -> None:
    filters = InventoryFilter(), InventoryFilter(search="shop"), InventoryFilter(severity=["low"])
    async with api.pool.acquire() as conn:
        counts = [
            await finding_groups.count_findings(conn, queue.caller.workspace_id, each) for each in filters
        ]

    assert [each.total for each in counts] == [6, 2, 1]


async def test_deleted_hosts_and_targets_leave_the_counts(queue: Queue, api: ApiHarness) -> None:
    await api.pool.execute("DELETE FROM assets WHERE id = $1", queue.shop_id)
    assert await queue.checks("kind=finding") == ["env"]
    await api.pool.execute("UPDATE targets SET deleted_at = now()")
    assert await queue.checks() == []


async def test_timeline_keeps_every_reason_and_triage_outlives_a_resolution(
    queue: Queue, merge_harness: MergeHarness
) -> None:
    async def scan(minute: int, *found: object) -> list[object]:
        job = merge_harness.job(Category.VULNERABILITIES, *found, minute=minute, coverage=COVERAGE)
        return [
            each.data["severity"]
            for each in (await merge_harness.merge(Category.VULNERABILITIES, job)).envelopes
        ]

    await scan(0, finding())
    for reason in ("First", "Second"):
        await queue.change("exposed-git", status="confirmed", severity_override="low", reason=reason)
    assert [await queue.change("exposed-git", assignee=MEMBER, due_on="2020-01-01") for _ in "12"] == [1, 0]
    await queue.change("exposed-git", comment="It leaks\nAKIAIOSFODNN7EXAMPLE")

    assert [await scan(1), await scan(2), await scan(3, finding())] == [[], ["low"], ["low"]]
    assert await queue.checks(f"assignee={MEMBER}&overdue=true&severity=low") == ["exposed-git"]
    await queue.change("exposed-git", assignee=None, due_on=None, severity_override=None, reason="Reset")
    assert await queue.timeline("exposed-git") == [
        ("test", "Marked as confirmed. Severity set to low.", "First"),
        ("test", "Marked as confirmed.", "Second"),
        ("test", f"Assigned to {MEMBER}. Due on 2020-01-01.", None),
        ("test", "Commented.", "It leaks\n***"),
        (None, "Marked as resolved.", "The check passed on the same application."),
        (None, "Marked as open.", "Detected again."),
        ("test", "Unassigned. Due date removed. Severity reset.", "Reset"),
    ]


async def test_finding_that_is_no_longer_seen_is_not_reported_as_fixed(queue: Queue) -> None:
    await queue.close("hsts")
    report = await queue.get("report?status=any")

    assert ([row["check_id"] for row in report["closed"]], report["resolved"]) == (["hsts"], [])
    total = report["overview"]["progress"]["total"]
    assert [total[name] for name in ("fixed", "no_longer_seen", "dismissed")] == [0, 1, 0]


async def test_expired_acceptance_reopens_once_unless_the_finding_is_gone(
    queue: Queue, api: ApiHarness
) -> None:
    tomorrow = str(datetime.now(UTC).date() + timedelta(days=1))
    for check in ("likely", "unlikely", "hsts"):
        await queue.change(check, status="accepted", accepted_until=tomorrow, reason="Later")
    await api.pool.execute(
        "UPDATE vulnerabilities SET accepted_until = '2020-01-01' WHERE name IN ('likely', 'hsts')"
    )
    await api.pool.execute("DELETE FROM vulnerabilities WHERE name = 'env'")
    await api.pool.execute("UPDATE vulnerabilities SET is_alerted = true WHERE name = 'likely'")
    await api.pool.execute(
        "UPDATE finding_locations SET status = 'closed', ended_at = now() WHERE asset_id = $1", queue.shop_id
    )

    async with api.pool.acquire() as conn, conn.transaction():
        found = await triage.find_expired(conn, UUID(int=0), 10)
        assert [len(await triage.reopen_expired(conn, found)) for _ in "12"] == [2, 0]

    assert await queue.checks("status=accepted") == ["unlikely"]
    assert (await queue.timeline("likely"))[-1] == (
        None,
        "Marked as open.",
        "The risk was accepted until 2020-01-01.",
    )
    events = await api.pool.fetch(
        "SELECT data ->> 'check_id', type FROM outbox WHERE type ~ 'ability.(closed|re)'"
    )
    assert sorted(map(tuple, events)) == [
        ("hsts", "vulnerability.closed"),
        ("likely", "vulnerability.reopened"),
    ]


async def test_bad_requests_change_nothing(
    queue: Queue, api: ApiHarness, caller: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, http = "/v1/findings/triage", queue.caller.http
    async with api.pool.acquire() as conn, conn.transaction():
        await save_member(conn, caller.workspace_id, "stranger", "operators")
    cases: list[tuple[dict[str, object], str]] = [
        ({}, "Nothing to change"),
        ({"status": None}, "cannot be null"),
        ({"severity_override": "low"}, "Give a reason"),
        ({"accepted_until": "2999-01-01"}, "Set the status to accepted"),
        ({"status": "accepted", "reason": "r", "accepted_until": "2020-01-01"}, "2020-01-01 has passed"),
        ({"assignee": "stranger"}, "'stranger' is not a member"),
        ({"assignee": "me"}, "An API key"),
        ({"comment": "\0"}, "comment"),
        ({"comment": "c", "filter": None}, "Give either"),
        ({"comment": "c", "filter": {"severity": ""}}, "severity"),
        ({"comment": "c", "filter": {"since": "lately"}}, "'lately' is neither"),
    ]
    for body, message in cases:
        response = await http.post(path, json={"filter": {}} | body)
        assert (response.status_code, message in response.text) == (422, True), response.text
    everything = {"filter": {}, "comment": "c"}
    assert (await caller.http.post(path, json=everything)).json() == {"changed": 0}
    monkeypatch.setattr(finding_groups, "MAX_MATCHES", 6)
    assert_problem(await http.post(path, json=everything), 422, "finding.too_many")
    assert await api.pool.fetchval("SELECT count(*) FROM finding_activity") == 0


async def test_unknown_names_do_not_look_like_clean_results(queue: Queue, caller: Caller) -> None:
    for path in ("findings", "findings/groups", "findings/counts", "report", "hosts"):
        assert_problem(await caller.http.get(f"/v1/{path}?project=sales"), 404, "project.not_found")
    assert_problem(await caller.http.get(f"/v1/findings?assignee={MEMBER}"), 404, "member.not_found")
    assert_problem(await caller.http.get(f"/v1/report?host_id={queue.shop_id}"), 404, "host.not_found")


async def test_filtered_report_names_no_other_host(queue: Queue) -> None:
    await queue.change("hsts", assignee=MEMBER)
    for filters, expected in {
        "search=shop.lab.test": 2,
        "project=sales": 2,
        f"host_id={queue.shop_id}": 2,
        f"assignee={MEMBER}": 1,
    }.items():
        for name in ("html", "json", "sarif", "csv"):
            text = str(await queue.get(f"report?{filters}&format={name}"))
            assert ("shop.lab.test" in text, "app.lab.test" in text) == (True, False), (filters, name)
        assert len(list(csv.DictReader(io.StringIO(text)))) == expected


async def test_report_opens_with_a_summary(queue: Queue) -> None:
    await queue.close("hsts")

    summary = text_of(await queue.caller.http.get("/v1/report?format=html"), "header, main > p")
    fixed = await queue.get("report?status=closed")

    for text in (
        "5 open findings on 2 sites or servers, 4 of them critical or high. "
        "Attackers are known to exploit 1.",
        "The oldest was found 40 days ago.",
        "Listed but not counted: 1 possible finding",
        "From 1 to 5 open findings: 5 new, 0 reopened, 0 fixed and verified by a scan, 1 no longer seen",
        f"high {UPGRADE} closes 3 Exploited",
        "Worst machines app.lab.test 1 critical 2 high 1 medium shop.lab.test",
        "What was checked No completed checks are on record.",
    ):
        assert text in summary
    assert (fixed["findings"], len(fixed["closed"])) == ([], 1)


async def test_run_includes_the_exposures_of_the_services_that_it_saw(
    queue: Queue, merge_harness: MergeHarness, api: ApiHarness
) -> None:
    port = {"port": 80, "protocol": "tcp", "address": "127.7.0.3"}
    await merge_harness.merge(Category.PORTS_SCANNER, merge_harness.job(Category.PORTS_SCANNER, port))
    await merge_harness.pool.execute(
        "UPDATE vulnerabilities SET service_id = (SELECT id FROM asset_services) WHERE name ~ 'likely'"
    )
    await merge_harness.pool.execute(f"DELETE FROM finding_locations; {LOCATE_FINDINGS}")  # noqa: S608
    await queue.close("unlikely")

    report = await queue.get(f"report?run={merge_harness.run_id}")

    assert [each["check_id"] for each in report["findings"]] == ["likely"]
    assert "app.lab.test" not in str(await queue.get(f"report?run={merge_harness.run_id}&project=sales"))

    run_id = await insert_pending_run(queue.pool, queue.caller.workspace_id, jobs=1)
    await queue.pool.execute("UPDATE run_observations SET run_id = $1", run_id)
    await queue.pool.execute("UPDATE jobs SET status = 'completed', completed_at = now()")
    end = "UPDATE job_histories SET status = 'completed', closed_at = now() WHERE id = $1"
    await queue.pool.execute(end, run_id)
    async with signed_in(api, queue.caller.workspace_id) as console:
        page = await console.open(f"/runs/{run_id}")
    await queue.pool.execute("DELETE FROM job_histories WHERE id = $1", run_id)  # It has no events.
    assert "1 high" in text_of(page, ".heading")
    assert "1 exposure (1 high)" in text_of(page, ".notice")


async def test_cli_works_the_queue(queue: Queue, api: ApiHarness, tmp_path: Path) -> None:
    short = (await queue.get("findings?check=hsts"))["items"][0]["id"][-8:]
    steps = {
        "finding list --severity high,critical": "unlikely",
        f"finding assign {MEMBER} --all --project sales --due 2020-01-01 --reason Audit": "updated: 2",
        "finding list --overdue": "2020-01-01",
        f"finding triage accepted {short} --until 2999-01-01 --reason Later": "updated: 1",
        f"finding comment Asked {short}": "updated: 1",
        f"finding show {short}": "Accepted until 2999-01-01.\n  Later",
        "finding comment Oops --severity high": "Give either",
        "report --project sales --format html": "1 open finding on 1 site or server",
    }
    async with served(api.app) as url:
        terminal = Terminal(url, queue.caller.key, tmp_path, api.settings)
        for command, expected in steps.items():
            result = await terminal.run(*command.split())
            assert expected in result.out + result.err, command


async def test_console_leads_from_a_group_to_its_triage_and_report(queue: Queue, api: ApiHarness) -> None:
    async with signed_in(api, queue.caller.workspace_id) as console:
        groups = await console.open("/findings?view=groups")
        upgrade = await console.open(links_of(groups, "tbody a")[0])
        form = links_of(upgrade, ".heading .menu a")[0]
        await console.submit(form, {"assignee": MEMBER})
        mine = await console.open("/findings?assignee=me")
        report = await console.submit(links_of(mine, ".heading .primary")[0], {"format": "json"})
        await console.submit(form, {"accepted_until": "2999-01-01", "reason": "Later", "assignee": "none"})
        detail = await console.open(links_of(upgrade, "tbody a")[0])

    assert "6 findings" in text_of(groups)
    assert "and 1 possible" in text_of(groups)
    assert "Critical (2)" in text_of(groups, ".filters")
    assert [each["upgrade"] for each in report.json()["findings"]] == [UPGRADE] * 3
    assert await queue.checks() == ["env", "env", "hsts", "backported"]
    assert text_of(detail, "main h2").startswith("Evidence")
    assert "Accepted until 2999-01-01. Unassigned. Later" in text_of(detail, ".timeline")


async def test_console_asks_again_if_more_findings_match_than_it_showed(
    queue: Queue, api: ApiHarness
) -> None:
    async with signed_in(api, queue.caller.workspace_id) as console:
        form = await console.open("/findings/triage-all?matching=severity%3Dlow")
        await queue.change("likely", severity_override="low", reason="Internal")
        refused = await console.submit(form, {"status": "false_positive", "reason": "Noise"})
        assert (refused.status_code, await queue.checks("severity=low")) == (409, ["likely", "hsts"])
        await console.submit(refused)

    assert await queue.checks("severity=low") == []
