# ruff: noqa: S608
"""Exposures follow both the advisories and the inventory."""

from itertools import permutations
from typing import Any

import pytest
from temporalio.testing import ActivityEnvironment

from activities.runs import AdvanceInput, RunActivities, RunRef
from lanes.tasks.backlogs import evaluate_projects
from runlane.bridge.bus.audit import AuditContext
from runlane.core.severities import RecordSeverity
from runlane.inventory.findings.lifecycle import FindingStatus
from runlane.inventory.findings.triage import FindingChanges, update_findings
from runlane.inventory.lists.queries import InventoryFilter
from runlane.inventory.projects.model import MembershipRule, RuleKind
from runlane.inventory.projects.service import create_project
from runlane.inventory.statistics.progress import read_progress
from runlane.knowledge.exposures import service as exposures
from runlane.maintenance.model import SweepPart
from runlane.registry.runs.advance import AdvanceRequest
from runlane.registry.scan_jobs.run_hooks import find_pending_matches
from tests.support.factories import insert_pending_run, insert_run_target, insert_workspace
from tests.support.knowledge.advisories import CVE, LAB_ADVISORIES, cve, kev, osv
from tests.support.knowledge.pipeline import Pipeline
from tests.support.registry.sweep_harness import SweepHarness
from tests.support.time_travel import pass_days

pytestmark = pytest.mark.integration

_END_STEPS = "UPDATE run_steps SET status = 'completed', closed_at = clock_timestamp()"


async def test_events_report_an_exposure_its_exploitation_and_its_end(pipeline: Pipeline) -> None:
    other = Pipeline(pipeline.pool, await insert_workspace(pipeline.pool, "other"))
    await other.add_service("theirs.test", "nginx/1.24.0")
    await pipeline.add_service("old.test", "nginx/1.24.0")
    await pipeline.add_service("new.test", "nginx/1.25.0")
    await pipeline.add("rating.md", f"# {CVE} (Low)".encode())

    await pipeline.add("a.json", osv())
    await pipeline.add("kev.json", kev(1))
    await pipeline.add("b.json", osv("OTHER-1", fixed="1.20.0"))
    (exposure,) = await pipeline.exposed()
    await pipeline.patch(action="pin", subject=CVE, predicate="affected", product="nginx", value="<1.20.0")

    assert (exposure.host, exposure.fixed_in, exposure.verdict) == ("old.test", "1.25.0", "disputed")
    assert (exposure.severity, exposure.is_exploited) == ("high", True)
    assert await pipeline.alerts() == [("detected", CVE), ("detected", CVE), ("closed", CVE)]
    assert not await other.rows("id", "vulnerabilities")


@pytest.mark.parametrize(
    "names", list(permutations(("exploited", "CVE-2099-0001", "LABDB-2099-1"))), ids=",".join
)
async def test_later_exploitation_alerts_again_but_a_second_publication_does_not(
    pipeline: Pipeline, names: tuple[str, ...]
) -> None:
    await pipeline.add_service("legacy.test", "Apache/2.2.22")

    for name in names:
        await pipeline.add(f"{name}.json", (LAB_ADVISORIES / f"{name}.json").read_bytes())

    assert await pipeline.alerts() == [("detected", "CVE-2099-0001")] * (1 if names[0] == "exploited" else 2)


async def test_exposure_that_causes_no_alert_gets_its_due_date_too(pipeline: Pipeline) -> None:
    await pipeline.add_all({"a.json": osv(), "b.json": osv("OTHER-1", "low", aliases=[])})
    await pipeline.add_service("a.test", "nginx/1.24.0")
    async with pipeline.pool.acquire() as conn, conn.transaction():
        rules, days = [MembershipRule(RuleKind.DOMAIN, "a.test")], {each.value: 9 for each in RecordSeverity}
        await create_project(conn, pipeline.workspace_id, "a", rules, AuditContext(), {"days_to_fix": days})
    await evaluate_projects(pipeline.pool)
    assert not await pipeline.exposed()

    await pipeline.rescan()

    assert len(await pipeline.alerts()) == 1
    assert await pipeline.rows("due_on - due_from", "vulnerabilities") == [(9,), (9,)]


async def test_a_rejection_overrides_other_publications(pipeline: Pipeline) -> None:
    await pipeline.add_service("a.test", "nginx/1.24.0")
    await pipeline.add("osv.json", osv())

    await pipeline.add("cve.json", cve(state="REJECTED"))

    assert await pipeline.alerts() == [("detected", CVE), ("closed", CVE)]
    assert "Rejected" in str((await pipeline.subject()).article)


async def test_documents_can_deny_and_limit_to_a_platform(pipeline: Pipeline) -> None:
    await pipeline.add_service("a.test", "nginx/1.24.0 (Unix)")
    await pipeline.add("osv.json", osv())

    await pipeline.add("cve.json", cve({"version": "1.24.0", "status": "unaffected"}))
    assert [each.verdict for each in await pipeline.exposed()] == ["disputed"]

    await pipeline.add("cve.json", cve({"version": "1.24.0"}, platforms=["Windows"]))
    assert not await pipeline.exposed()


@pytest.mark.parametrize(
    ("status", "after_scan"), [("false_positive",) * 2, ("accepted",) * 2, ("confirmed",) * 2]
)
async def test_triage_applies_to_one_host(pipeline: Pipeline, status: str, after_scan: str) -> None:
    for host in ("a.test", "b.test"):
        await pipeline.add_service(host, "nginx/1.24.0")
    await pipeline.add("a.json", osv())
    first, second = await pipeline.exposed()
    async with pipeline.session() as session:
        await update_findings(
            session.conn, pipeline.workspace_id, [first.id], {"status": FindingStatus(status)}, AuditContext()
        )

    await pipeline.add("kev.json", kev(1))
    assert [each.id for each in await pipeline.exposed()] == [second.id]

    await pipeline.rescan()
    assert (first.id, after_scan) in await pipeline.rows("id, status", "vulnerabilities")


@pytest.mark.parametrize(
    ("change", "status", "alerts"),
    [
        ("server = 'cloudflare'", "open", []),
        ("server = 'nginx'", "open", []),
        ("server = 'nginx/1.25.0'", "resolved", ["resolved", "reopened"]),
    ],
)
async def test_only_another_version_resolves_an_exposure(
    pipeline: Pipeline, change: str, status: str, alerts: list[str]
) -> None:
    await pipeline.add_service("a.test", "nginx/1.24.0")
    await pipeline.add("a.json", osv())
    columns = "status, status_reason IS NULL"

    for expected in ("open", status):  # It takes two scans.
        await pipeline.rescan(change)
        assert await pipeline.rows(columns, "vulnerabilities") == [(expected, False)]

    await pipeline.rescan("closed_at = NULL, server = 'nginx/1.24.0'")
    assert await pipeline.rows(columns, "vulnerabilities") == [("open", True)]
    assert [verb for verb, _ in await pipeline.alerts()] == ["detected", *alerts]


async def test_exposure_whose_version_stays_hidden_is_no_longer_seen(pipeline: Pipeline) -> None:
    await pipeline.add_service("a.test", "nginx/1.24.0")
    await pipeline.add("a.json", osv())

    for _ in range(3):
        assert await pipeline.exposed()
        await pass_days(pipeline.pool, 7)
        await pipeline.rescan("server = 'nginx'")
    await pipeline.rescan("server = 'nginx/1.24.0'")

    assert [verb for verb, _ in await pipeline.alerts()] == ["detected", "closed", "reopened"]


async def test_exposure_that_is_not_seen_takes_over_no_alert(pipeline: Pipeline) -> None:
    await pipeline.add_service("a.test", "nginx/1.24.0")
    await pipeline.add_all({"a.json": osv(), "b.json": osv("OTHER-1", "low", aliases=[])})
    before = await pipeline.alerts()
    [worst] = [each.id for each in await pipeline.exposed() if each.check_id == CVE]
    await pipeline.pool.execute("UPDATE vulnerabilities SET is_alerted = id = $1", worst)
    async with pipeline.session() as session:
        change: FindingChanges = {"status": FindingStatus.RESOLVED}
        await update_findings(session.conn, pipeline.workspace_id, [worst], change, AuditContext())

    await pipeline.rescan("server = 'nginx'")

    assert (await pipeline.alerts())[len(before) :] == [("updated", CVE), ("closed", CVE)]


async def test_corrected_advisory_is_no_fix(pipeline: Pipeline) -> None:
    await pipeline.add_service("a.test", "nginx/1.24.0")
    await pipeline.add("a.json", osv())
    await pipeline.rescan()

    await pipeline.add("a.json", osv(fixed="1.20.0"))

    [(status, cause, comment)] = await pipeline.rows("status, cause, comment", "finding_activity")
    assert (status, cause, "advisories" in comment) == ("closed", "advisory", True)
    async with pipeline.pool.acquire() as conn:
        total = (await read_progress(conn, pipeline.workspace_id, InventoryFilter())).total
    assert (total.fixed, total.no_longer_seen, total.dismissed, total.open) == (0, 0, 1, 0)


@pytest.mark.parametrize("is_known", [False, True])
async def test_name_that_moves_takes_no_dismissal_to_another_server(
    pipeline: Pipeline, is_known: bool
) -> None:
    await pipeline.add_service("demo.test", "nginx/1.24.0")
    if is_known:
        await pipeline.add_service("pay.test", "nginx/1.24.0")
    await place_services(pipeline, {"demo.test": "127.3.0.1", "pay.test": "127.3.0.2"})
    await pipeline.add("a.json", osv())
    [demo] = [each.id for each in await pipeline.exposed() if each.host == "demo.test"]
    async with pipeline.session() as session:
        change: FindingChanges = {"status": FindingStatus.ACCEPTED}
        await update_findings(session.conn, pipeline.workspace_id, [demo], change, AuditContext())

    await pipeline.pool.execute("UPDATE asset_services SET title = $1", None if is_known else "Payments")
    await place_services(pipeline, {"demo.test": "127.3.0.2"})

    assert [each.addresses for each in await pipeline.exposed()] == [["127.3.0.2"]]


async def test_a_run_updates_the_exposures_of_its_targets(pipeline: Pipeline) -> None:
    target_id = await pipeline.add_service("scanned.test", "nginx/1.24.0")
    await pipeline.add_service("other.test", "nginx/1.24.0")
    await pipeline.add("a.json", osv())
    run_id = await insert_pending_run(pipeline.pool, pipeline.workspace_id, 0)
    await insert_run_target(pipeline.pool, pipeline.workspace_id, run_id, target_id)

    for change, is_exposed in (
        ("server = 'nginx/1.25.0'", True),
        ("port = port", False),
        ("server = 'nginx/1.9.0'", True),
        ("server = 'nginx'", True),
    ):
        async with pipeline.pool.acquire() as conn, conn.transaction():
            await conn.execute(f"UPDATE asset_services SET last_seen = now(), {change}")
            await conn.execute(_END_STEPS)
            await exposures.match_pending(conn, await find_pending_matches(conn, run_id, 100))

        assert (
            sorted(each.host for each in await pipeline.exposed())
            == ["other.test"] + ["scanned.test"] * is_exposed
        )


async def test_an_unknown_product_matches_once_it_is_bound(pipeline: Pipeline) -> None:
    await pipeline.add_service("a.test", "nginx/1.24.0")
    await pipeline.add("a.json", osv(product="Engine X"))
    assert not await pipeline.exposed()

    await pipeline.patch(action="bind", type="product", name="Engine X", target="nginx")
    assert len(await pipeline.exposed()) == 1

    await pipeline.patch(action="bind", type="product", name="Engine X", target=None)
    assert not await pipeline.exposed()


async def test_sweeps_cover_every_knowledge_base(pipeline: Pipeline, sweeps: SweepHarness) -> None:
    both = [pipeline, Pipeline(pipeline.pool, await insert_workspace(pipeline.pool, "other"))]
    for each in both:
        await each.add("a.json", osv())
        await each.add_service("a.test", "nginx/1.24.0")

    await sweeps.sweep(SweepPart.EXPOSURES)
    await sweeps.sweep(SweepPart.ADVISORIES)

    for each in both:
        assert len(await each.exposed()) == 1
        assert await each.rows("kind", "work_items", "status = 'runnable'") == [("freshness_sweep",)]


async def test_asset_deleted_during_matching_does_not_keep_out_the_others(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    for host in ("deleted.test", "kept.test"):
        await pipeline.add_service(host, "nginx/1.24.0")
    assess = exposures._assess

    async def delete_and_assess(*arguments: Any) -> object:
        await pipeline.pool.execute("DELETE FROM assets WHERE value = 'deleted.test'")
        return await assess(*arguments)

    monkeypatch.setattr(exposures, "_assess", delete_and_assess)
    await pipeline.add("a.json", osv())

    assert [each.host for each in await pipeline.exposed()] == ["kept.test"]


async def place_services(pipeline: Pipeline, addresses: dict[str, str]) -> None:
    """Give each host an address, on which a scan saw its service."""
    await pipeline.pool.executemany(
        """WITH a AS (UPDATE assets SET addresses = ARRAY[$3::text::inet]
                      WHERE (workspace_id, value) = ($1, $2) RETURNING id)
           INSERT INTO ports (workspace_id, asset_id, address, port, protocol, first_seen, last_seen)
           SELECT $1, id, $3::text::inet, 80, 'tcp', now(), now() FROM a""",
        [(pipeline.workspace_id, *each) for each in addresses.items()],
    )
    await pipeline.rescan()


async def test_names_of_a_service_share_its_exposure_also_when_they_move(pipeline: Pipeline) -> None:
    for host, version in {"a.test": "1.24.0", "b.test": "1.24.0", "other.test": "1.23.0"}.items():
        await pipeline.add_service(host, f"nginx/{version}")
    await place_services(pipeline, dict.fromkeys(("a.test", "b.test", "other.test"), "127.3.0.1"))
    await pipeline.add("a.json", osv())
    before = {each.id: each.hosts for each in await pipeline.exposed()}

    await place_services(pipeline, dict.fromkeys(("a.test", "b.test", "other.test"), "127.3.0.2"))

    assert sorted(before.values()) == [["a.test", "b.test"], ["other.test"]]
    after = await pipeline.exposed()
    assert {each.id: each.hosts for each in after} == before
    assert [each.addresses for each in after] == [["127.3.0.2"]] * 2
    assert await pipeline.alerts() == [("detected", CVE)] * 2


async def test_exposure_follows_a_name_that_has_not_been_scanned_since_it_moved(pipeline: Pipeline) -> None:
    await pipeline.add_service("a.test", "nginx/1.24.0")
    await place_services(pipeline, {"a.test": "127.3.0.1"})
    await pipeline.add("a.json", osv())
    await pipeline.pool.execute("UPDATE assets SET addresses = '{127.3.0.2}'")

    await pipeline.add_service("b.test", "nginx/1.24.0")
    await place_services(pipeline, {"b.test": "127.3.0.2"})

    assert [each.hosts for each in await pipeline.exposed()] == [["a.test", "b.test"]]
    assert await pipeline.alerts() == [("detected", CVE)]


async def test_exposures_that_turn_out_to_be_one_keep_the_triage(pipeline: Pipeline) -> None:
    for host in ("a.test", "b.test"):
        await pipeline.add_service(host, "nginx/1.24.0")
    await pipeline.add("a.json", osv())
    triaged, duplicate = sorted(await pipeline.exposed(), key=lambda each: each.host, reverse=True)
    async with pipeline.session() as session:
        change: FindingChanges = {"status": FindingStatus.FALSE_POSITIVE}
        await update_findings(session.conn, pipeline.workspace_id, [triaged.id], change, AuditContext())

    await place_services(pipeline, dict.fromkeys(("a.test", "b.test"), "127.3.0.1"))

    statuses = dict(await pipeline.rows("id, status", "vulnerabilities"))
    assert statuses == {triaged.id: "false_positive", duplicate.id: "closed"}


SEEN = "UPDATE asset_services SET last_seen = clock_timestamp()"
FINDING = """
WITH added AS (
  INSERT INTO vulnerabilities (workspace_id, asset_id, service_id, run_id, check_id, name, severity,
                               fingerprint, cve, first_seen, last_seen)
  SELECT workspace_id, asset_id, id, (SELECT id FROM job_histories), 'c', 'n', 'low', sha256(id::text::bytea),
    '{%s}', now(), now()
  FROM asset_services RETURNING *)
INSERT INTO run_observations (workspace_id, run_id, entry_id, asset_id, kind, is_present, observed_at)
SELECT workspace_id, run_id, id, asset_id, 'finding', true, now() FROM added"""
TECHNOLOGY = """INSERT INTO technologies (workspace_id, service_id, name, first_seen, last_seen)
                SELECT workspace_id, id, 'PHP', now(), now() FROM asset_services"""


async def test_only_changes_that_matching_reads_request_a_match(
    pipeline: Pipeline, sweeps: SweepHarness
) -> None:
    both = {("exposed.test", True), ("safe.test", True)}
    await pipeline.add_service("exposed.test", "nginx/1.24.0")
    await pipeline.add_service("safe.test", "nginx/1.25.0")
    assert not await pipeline.rows("id", "pending_matches"), "There are no advisories yet."
    await pipeline.add("a.json", osv())
    await insert_pending_run(pipeline.pool, pipeline.workspace_id, 0)

    for statements, expected in (
        (SEEN, {("exposed.test", False)}),
        ("UPDATE assets SET last_seen = now(), note = 'x'", set()),
        (FINDING % "", set()),
        (f"DELETE FROM vulnerabilities WHERE upgrade IS NULL; {FINDING % CVE}", both),
        (f"UPDATE vulnerabilities SET fix_reported_at = now(); {SEEN}", {("exposed.test", True)}),
        (TECHNOLOGY, both),
        ("UPDATE technologies SET last_seen = now()", set()),
        ("UPDATE technologies SET version = '8.1'", both),
        ("UPDATE assets SET addresses = '{192.0.2.1}' WHERE value = 'safe.test'", {("safe.test", True)}),
        ("UPDATE asset_services SET closed_at = now()", both),
    ):
        await pipeline.pool.execute(statements)

        pending = "SELECT a.value, p.is_urgent FROM pending_matches p JOIN assets a ON a.id = p.asset_id"
        assert {tuple(row) for row in await pipeline.pool.fetch(pending)} == expected, statements
        await sweeps.sweep(SweepPart.EXPOSURES)
    assert not await pipeline.rows("id", "pending_matches")


@pytest.mark.core
async def test_run_ends_only_after_its_changed_hosts_are_matched_page_by_page(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(exposures, "PAGE_SIZE", 1)
    pool, workspace_id = pipeline.pool, pipeline.workspace_id
    await pipeline.add("a.json", osv())
    run_id = await insert_pending_run(pool, workspace_id, 0)
    for host in ("a.test", "b.test"):
        await insert_run_target(pool, workspace_id, run_id, await pipeline.add_service(host, "nginx/1.24.0"))
    await pipeline.add_service("other.test", "nginx/1.24.0")
    await pool.execute(f"{_END_STEPS}; UPDATE job_histories SET owner = 'test'")
    activities, call = RunActivities(pool, heartbeat_s=30), AdvanceInput(AdvanceRequest(run_id, "test"))

    waiting = await activities.advance_run(call)
    await ActivityEnvironment().run(activities.match_exposures, RunRef(str(run_id), ""))
    await pool.execute("UPDATE asset_services SET title = 'Changed by a later run'")
    ended = await activities.advance_run(call)

    assert (waiting.status, waiting.needs_exposures) == ("running", True)
    assert (ended.status, ended.needs_exposures) == ("completed", False)
    assert sorted(each.host for each in await pipeline.exposed()) == ["a.test", "b.test"]
