"""The overview, and how pages tell hosts that were not checked from clean ones."""

import pytest

from tests.support.api_harness import ApiHarness, Caller
from tests.support.console.client import ConsoleClient, links_of, select, signed_in, text_of

NO_FINDINGS = """
UPDATE target_summaries SET findings_critical = 0, findings_high = 0, findings_medium = 0, findings_low = 0,
  findings_info = 0, scanned_at = now()
"""


@pytest.mark.core
async def test_empty_console_offers_a_workflow_and_a_scan(api: ApiHarness, caller: Caller) -> None:
    async with signed_in(api, caller.workspace_id) as console:
        empty = await console.open("/")
        fields = {
            each.attributes["name"]: each.attributes.get("value") for each in select(empty, "main input")
        }
        assert (list(fields), select(empty, ".stats, table")) == (["_csrf", "target"], [])
        assert links_of(empty, "main a") == ["/workflows/new"]

        await caller.http.post("/v1/targets", json={"value": "acme.test"})
        unscanned = await console.open("/")
        assert "Not scanned 1 target acme.test" in text_of(unscanned)
        assert not select(unscanned, ".stats")


@pytest.mark.core
async def test_workspace_of_workflows_shows_no_scan_sections(api: ApiHarness, caller: Caller) -> None:
    definition = {"name": "release", "jobs": {"gate": {"run": "approval"}}}
    (await caller.http.post("/v1/runs", json={"definition": definition})).raise_for_status()
    async with signed_in(api, caller.workspace_id) as console:
        overview = await console.open("/")
    assert text_of(overview, "main h2") == "Runs of the last 7 days Runs that need you Recent runs"
    assert "Findings" not in text_of(overview, "th")
    assert text_of(overview, ".stats span") == "Open runs Waiting for approval Blocked Failed this week"


async def test_unscanned_target_does_not_hide_the_runs(api: ApiHarness, caller: Caller) -> None:
    definition = {"name": "release", "jobs": {"gate": {"run": "approval"}}}
    (await caller.http.post("/v1/runs", json={"definition": definition})).raise_for_status()
    await caller.http.post("/v1/targets", json={"value": "acme.test"})
    async with signed_in(api, caller.workspace_id) as console:
        overview = await console.open("/")
        scans = await console.open(links_of(overview, ".tabs a")[1])
    assert text_of(overview, "main h2").endswith("Runs that need you Recent runs")
    assert text_of(scans, "main h2") == "What was checked"


async def test_targets_and_projects_without_findings_show_no_zeros(
    api: ApiHarness, console: ConsoleClient, ids: dict[str, str]
) -> None:
    await api.pool.execute(NO_FINDINGS)
    assert text_of(await console.open(f"/targets/{ids['target_id']}"), ".stats") == "Hosts 4 Services 8"
    assert text_of(await console.open("/targets?search=acme"), ".counts") == "None known"
    assert text_of(await console.open("/projects"), "[data-label='Open']") == "None known"

    await api.pool.execute("UPDATE target_summaries SET scanned_at = NULL")  # As after an import.
    assert text_of(await console.open("/targets?search=acme"), ".counts") == "? No full scan"


async def test_unchecked_blocked_and_clean_hosts_differ(
    api: ApiHarness, console: ConsoleClient, ids: dict[str, str]
) -> None:
    await api.pool.execute("UPDATE vulnerabilities SET status = 'false_positive'")
    await api.pool.execute(
        """INSERT INTO assets (workspace_id, target_id, value, first_seen, last_seen)
           SELECT workspace_id, id, 'never.acme.test', now(), now() FROM targets WHERE id = $1""",
        ids["target_id"],
    )
    await api.pool.execute(
        """INSERT INTO service_checks
             (workspace_id, service_id, tool_id, options, tried_at, checked_at, reason)
           SELECT s.workspace_id, s.id, 'webcheck', '', clock_timestamp(), clock_timestamp(),
             CASE WHEN a.value = 'ci.acme.test' THEN 'blocked' END
           FROM asset_services s JOIN assets a ON a.id = s.asset_id
           WHERE a.value IN ('shop.acme.test', 'ci.acme.test')"""
    )
    for host, state in {"shop": "✓ No findings", "ci": "✕ Blocked", "never": "? Not scanned"}.items():
        for path in ("/inventory", f"/targets/{ids['target_id']}"):
            assert text_of(await console.open(f"{path}?search={host}."), ".counts") == state, path
    await api.pool.execute(NO_FINDINGS)
    assert text_of(await console.open("/targets?search=acme"), ".counts") == "✕ Blocked"
    assert text_of(await console.open("/inventory?search=never"), "[data-label='Last seen']") == "Never"
    overview = await console.open("/")
    assert "Hosts checked 1 of " in text_of(overview, ".stats")
    assert "Blocked Firewall, login or limit 1 ci.acme.test" in text_of(overview)


@pytest.mark.core
async def test_step_with_failed_jobs_does_not_look_complete(
    console: ConsoleClient, ids: dict[str, str]
) -> None:
    run = await console.open(f"/runs/{ids['run_id']}")
    assert "Partly failed 1 of 4" in text_of(run, "#step-urls text")
    assert "Completed" in text_of(run, "#step-http text")


async def test_report_compares_projects_and_folds_low_evidence(
    api: ApiHarness, caller: Caller, ids: dict[str, str]
) -> None:
    await api.pool.execute(
        "INSERT INTO project_assets (workspace_id, project_id, asset_id) VALUES ($1, $2, $3)",
        caller.workspace_id,
        ids["project_id"],
        ids["host_id"],
    )
    whole = await caller.http.get("/v1/report?format=html")
    team = await caller.http.get(f"/v1/report?format=html&project={ids['project_id']}")
    assert text_of(whole, "header .figures td").endswith(" 2 0 – No project 6 0 –")
    assert text_of(team, ".lead").startswith("2 open findings")
    assert not select(team, "header .figures")
    unfolded = text_of(whole, "article:has(details[open]) .badge")
    assert (unfolded, len(select(whole, "article details:not([open])"))) == ("critical high medium", 2)
