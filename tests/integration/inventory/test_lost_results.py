"""Every result is stored or accounted for, and what was not checked says so."""

from datetime import UTC, datetime
from runpy import run_path

import pytest

from runlane.cli.errors import ExitCode
from runlane.cli.scan import exit_code
from runlane.core.errors import Invalid
from runlane.inventory.findings.locations import has_left_sql
from runlane.inventory.lists.check_states import CheckState, load_checks
from runlane.registry.inspection.step_states import load_run_states
from runlane.registry.lifecycle.status_text import describe_step
from runlane.registry.policies.exclusions import skip_jobs
from runlane.registry.runs.service import mark_running
from runlane.registry.scan_jobs.lost_records import find_lost_records
from runlane.reports import sarif
from runlane.scanning.probes import web, webcheck, webprobe
from runlane.scanning.tools import Category, FanOut
from runlane.scanning.tools.outcomes import JobReason
from tests.integration.registry.definitions.test_connectors import add
from tests.integration.registry.scan_jobs.test_job_outcomes import admit
from tests.support.api_harness import ApiHarness, Caller
from tests.support.bus.receivers import receiver
from tests.support.paths import ROOT
from tests.support.registry.importer import Importer
from tests.support.registry.merge_harness import MergeHarness
from tests.support.registry.run_changes import close_step
from tests.support.scanner.probe_servers import run_job
from tests.support.scanner.scan_samples import json_lines, nuclei_result

pytestmark = pytest.mark.integration

FINDING = {"name": "Weak reset", "severity": "high", "location": "https://shop.acme.test/reset"}
PORT = {"address": "127.7.0.3", "port": 80, "protocol": "tcp"}
JOB = "SELECT id, run_id FROM jobs WHERE workspace_id = $1 AND asset_id = $2 ORDER BY id DESC LIMIT 1"


@pytest.fixture
def importer(api: ApiHarness, caller: Caller) -> Importer:
    return Importer(api, caller)


async def test_connector_is_saved_only_if_its_jobs_can_store_its_records(merge_harness: MergeHarness) -> None:
    refused = set()
    for category in Category:
        for fans_out in FanOut:
            slug = f"{category}-{fans_out}".replace("_", "-")
            try:
                await add(
                    merge_harness.pool,
                    merge_harness.workspace_id,
                    slug=slug,
                    category=category,
                    fans_out=fans_out,
                )
            except Invalid as error:
                refused.add((category, fans_out, error.code))

    with_hosts = set(Category) - {Category.SUBDOMAINS, Category.BENCH}
    assert refused == {(category, FanOut.TARGETS, "connector.fans_out") for category in with_hosts}


async def test_skipped_finding_is_lost_only_if_its_host_is_in_the_run(merge_harness: MergeHarness) -> None:
    site, other = merge_harness, await MergeHarness.create(merge_harness.pool, "theirs.test", "a.theirs.test")
    await site.add_target("domain", "unscanned.test")
    await admit(site, "portprobe")
    row = await site.row(JOB, site.asset_id)
    exclusion = [{"kind": "host", "value": "excluded.lab.test"}]
    await site.pool.execute(
        "UPDATE job_histories SET exclusions = $2 WHERE id = $1", row["run_id"], exclusion
    )
    hosts = (
        "app.lab.test",
        "db.lab.test",
        "excluded.lab.test",
        "unscanned.test",
        "a.theirs.test",
        "cdn.example",
    )
    findings = ({"check": "c", "name": "C", "severity": "high", "host": host} for host in hosts)
    job = site.job(Category.VULNERABILITIES, *findings)

    summary = (await site.merge(Category.VULNERABILITIES, job)).summaries[job.job_id]

    async with site.pool.acquire() as conn:
        lost = [
            await find_lost_records(conn, each.workspace_id, row["run_id"], row["id"], summary.outside_hosts)
            for each in (site, other)
        ]
    assert (summary.new, summary.outside, lost) == (1, 5, [{"db.lab.test": 1}, {}])


async def test_adding_a_finding_again_erases_nothing(
    api: ApiHarness, caller: Caller, importer: Importer
) -> None:
    await api.add_target(caller, "acme.test")
    first = FINDING | {
        "description": "Any token works.",
        "evidence": "The reset worked twice.",
        "cvss_score": 8.1,
        "references": ["https://example.com/report"],
    }
    for body in (
        first,
        first,
        FINDING | {"severity": "low"},
        FINDING | {"severity": "low", "description": "New."},
    ):
        await importer.finish(await caller.http.post("/v1/findings", json=body))

    [finding] = (await caller.http.get("/v1/findings")).json()["items"]
    assert [finding[name] for name in ("severity", "description", "cvss_score")] == ["low", "New.", 8.1]
    assert await importer.rows("SELECT evidence, reference_urls[1] FROM vulnerabilities") == {
        ("The reset worked twice.", "https://example.com/report")
    }
    assert await importer.rows("SELECT comment FROM finding_activity") == {
        ("It was entered again.\nPrevious severity: high",),
        ("It was entered again.\nPrevious description: Any token works.",),
    }


async def test_each_finding_that_a_file_enters_again_keeps_its_own_text(importer: Importer) -> None:
    for rows in ("A,high,a.test,First\nB,critical,a.test,Second", "A,low,a.test,\nB,medium,a.test,"):
        await importer.run(f"Title,Severity,Host,Description\n{rows}".encode())

    assert await importer.rows(
        """SELECT description, (SELECT comment FROM finding_activity WHERE finding_id = v.id)
           FROM vulnerabilities v"""
    ) == {
        ("First", "It was entered again.\nPrevious severity: high"),
        ("Second", "It was entered again.\nPrevious severity: critical"),
    }


async def test_older_file_replaces_nothing_and_does_not_say_that_it_did(importer: Importer) -> None:
    for row in ("A,high,a.test,2026-03-14", "A,low,a.test,2026-01-02"):
        await importer.run(f"Title,Severity,Host,Date\n{row}".encode())

    assert await importer.rows("SELECT severity FROM vulnerabilities") == {("high",)}
    assert await importer.rows("SELECT comment FROM finding_activity") == set()


async def test_each_row_keeps_its_date_and_unreadable_rows_are_counted(importer: Importer) -> None:
    rows = "A,low,a.test,14/03/2026,\nB,low,a.test,02/03/2026,\nC,urgent,a.test,,\nD,low,a.test,,closed"

    summary = await importer.run(f"Title,Severity,Host,Date,Status\n{rows}".encode())

    assert (summary["merged"], summary["rejected"], summary["unreadable"]) == (2, 2, 1)
    assert await importer.rows("SELECT name, first_seen FROM vulnerabilities") == {
        ("A", datetime(2026, 3, 14, tzinfo=UTC)),
        ("B", datetime(2026, 3, 2, tzinfo=UTC)),
    }


async def test_finding_of_nuclei_is_found_by_its_address(caller: Caller, importer: Importer) -> None:
    await importer.run(json_lines(nuclei_result("http://a.test/", type="http", ip="192.0.2.10")))

    [finding] = (await caller.http.get("/v1/findings?host=192.0.2.10")).json()["items"]

    assert (finding["host"], finding["addresses"]) == ("a.test", ["192.0.2.10"])
    assert await importer.rows("SELECT addresses::text FROM assets") == {("{}",)}


@pytest.mark.parametrize(
    ("probe", "service", "reason"),
    [
        (webprobe, None, JobReason.TOO_SLOW),
        (webprobe, "http", JobReason.TOO_SLOW),
        (webprobe, "mysql", None),
        (webcheck, "http", JobReason.TOO_SLOW),
    ],
)
async def test_site_that_does_not_answer_in_time_says_so(
    monkeypatch: pytest.MonkeyPatch, probe, service: str | None, reason: JobReason | None
) -> None:
    monkeypatch.setattr(web, "REQUEST_TIMEOUT_S", 0.05)
    async with receiver(lambda _: None) as server:
        target = {"host": "127.0.0.1", "port": server.port, "tls": False, "service": service}
        records, result = await run_job(probe.run_job, target)

    assert (records, result.reason) == ([], reason)


async def test_slow_site_is_partly_checked_until_it_answers(merge_harness: MergeHarness) -> None:
    site = merge_harness
    await site.merge(Category.PORTS_SCANNER, site.job(Category.PORTS_SCANNER, PORT))
    await admit(site, "webprobe")
    row, states = await site.row(JOB, site.asset_id), []
    for minute, reason in enumerate((JobReason.TOO_SLOW, None), 1):
        await site.merge(
            Category.HTTP_PROBE, site.job(Category.HTTP_PROBE, minute=minute, job_id=row["id"], reason=reason)
        )
        async with site.pool.acquire() as conn, conn.transaction():
            states.append((await load_checks(conn, site.workspace_id, [site.asset_id]))[site.asset_id])

    assert states == [CheckState.PARTLY_CHECKED, CheckState.NOT_SCANNED]


@pytest.mark.parametrize(
    ("status", "reason", "code"),
    [
        ("completed", "too_slow", ExitCode.RUN_FAILED),
        ("skipped", "out_of_scope", ExitCode.OK),
        ("skipped", "no_worker", ExitCode.OK),
    ],
)
def test_gate_fails_for_a_slow_site_but_not_for_an_exclusion(
    status: str, reason: str, code: ExitCode
) -> None:
    summary = {"warning": None, "gaps": [{"status": status, "reason": reason, "jobs": 1}]}
    run, totals = {"status": "completed", "summary": summary}, {"findings": [], "not_rechecked": {}}

    assert exit_code(run, totals, ["high"]) == code
    assert exit_code(run, totals, ["high"], allow_incomplete=True) == ExitCode.OK


async def test_step_whose_jobs_were_all_skipped_is_not_shown_as_completed(
    merge_harness: MergeHarness,
) -> None:
    site = merge_harness
    await admit(site, "portprobe")
    run_id = (await site.row(JOB, site.asset_id))["run_id"]
    async with site.pool.acquire() as conn, conn.transaction():
        job_ids = await conn.fetchval("SELECT array_agg(id) FROM jobs WHERE run_id = $1", run_id)
        await mark_running(conn, run_id)
        await skip_jobs(conn, job_ids, "no_worker")
        await close_step(conn, run_id, "only")
        run = (await load_run_states(conn, site.workspace_id, [run_id], has_all_jobs=True))[run_id]

    line = describe_step(run.steps[0], run)

    assert (line.status, line.text.endswith("skipped. The step scanned nothing.")) == ("skipped", True)


async def test_sarif_keeps_to_the_limits_of_github(
    caller: Caller, importer: Importer, monkeypatch: pytest.MonkeyPatch
) -> None:
    tags = " ".join(f"tag{number}" for number in range(21))
    await importer.run(f"Title,Severity,Host,CWE,Tags\nA,low,a.test,79,{tags}\nB,low,a.test".encode())
    logs = []
    for limit in (2, 1):
        monkeypatch.setattr(sarif, "MAX_GITHUB_RESULTS", limit)
        logs.append((await caller.http.get("/v1/report?format=sarif")).json()["runs"][0])

    kept = max((rule["properties"]["tags"] for rule in logs[0]["tool"]["driver"]["rules"]), key=len)
    assert (len(kept), {"security", "external/cwe/cwe-79"} <= set(kept)) == (10, True)
    assert [("GitHub accepts" in str(log["invocations"]), len(log["results"])) for log in logs] == [
        (False, 2),
        (True, 2),
    ]


async def test_migration_subscribes_chats_but_not_webhooks_to_claims(merge_harness: MergeHarness) -> None:
    site, new = merge_harness, ["vulnerability.detected", "vulnerability.reopened"]
    stored = {"chat": ("slack", new), "hook": ("webhook", new), "other": ("slack", ["asset.discovered"])}
    add_integration = (
        "INSERT INTO integrations (workspace_id, name, kind, config, filter) VALUES ($1, $2, $3, '{}', $4)"
    )
    for name, (kind, types) in stored.items():
        await site.pool.execute(add_integration, site.workspace_id, name, kind, {"types": types})

    await site.pool.execute(run_path(str(next(ROOT.glob("migrations/versions/*_add_evidence.py"))))["ALERTS"])

    rows = await site.rows("SELECT name, filter -> 'types' FROM integrations WHERE workspace_id = $1")
    assert dict(map(tuple, rows)) == {
        "chat": [*new, "vulnerability.claimed"],
        "hook": new,
        "other": ["asset.discovered"],
    }


async def test_skipped_site_may_hide_findings(merge_harness):
    job = merge_harness.job(Category.HTTP_PROBE, {"url": "http://db.lab.test/", "status": 200})

    summary = (await merge_harness.merge(Category.HTTP_PROBE, job)).summaries[job.job_id]

    assert summary.outside_hosts == {"db.lab.test": 1}


async def test_alias_has_left_each_address_on_which_it_has_no_open_port(merge_harness):
    await merge_harness.merge(Category.PORTS_SCANNER, merge_harness.job(Category.PORTS_SCANNER, PORT))
    await merge_harness.pool.execute("UPDATE assets SET addresses = '{}'")
    statement = f"""SELECT array_agg({has_left_sql("own.address", "a")})
      FROM assets a, unnest('{{127.7.0.3, 127.7.0.4}}'::inet[]) AS own (address) WHERE a.id = $1"""  # noqa: S608

    assert await merge_harness.pool.fetchval(statement, merge_harness.asset_id) == [False, True]


async def test_long_description_is_whole_only_in_the_help_of_sarif(caller, importer):
    await importer.run(f"Title,Severity,Host,Description\nA,low,a.test,{'word ' * 400}end".encode())

    [rule] = (await caller.http.get("/v1/report?format=sarif")).json()["runs"][0]["tool"]["driver"]["rules"]

    assert (len(rule["fullDescription"]["text"]) <= 1_024, "word end" in rule["help"]["text"]) == (True, True)
