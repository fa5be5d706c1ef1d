"""What makes a scan by change check a site again. `test_scan_by_change.py` scans real servers."""

from datetime import UTC, datetime
from typing import Any

import pytest

from runlane.db.connection import Record
from runlane.registry.definitions.model import parse_definition
from runlane.registry.runs.start import StartRun, start_run
from runlane.registry.scan_jobs.scope import ScanOptions
from runlane.registry.scan_jobs.web_context import get_web_context
from runlane.scanning.catalog import TOOLS
from runlane.scanning.tools import Category
from runlane.scanning.tools.finding_identity import PER_SITE
from runlane.scanning.tools.intent import LOGIN_CHECK
from runlane.scanning.tools.outcomes import INTERRUPTED, JobReason
from tests.support.registry.merge_harness import MergeHarness
from tests.support.scanner.scan_records import COVERAGE, ORIGIN, finding

pytestmark = pytest.mark.integration

DECLARE = """
INSERT INTO declarations (workspace_id, scope, requires_login, public_paths)
VALUES ($1, '{}', true, '{/docs}')
"""
JOB = "SELECT * FROM jobs WHERE workspace_id = $1 AND run_id = $2 AND spec ->> 'port' = '8080'"


async def see_site(site: MergeHarness, url: str = ORIGIN, **fields: object) -> None:
    category, record = Category.HTTP_PROBE, {"url": url, "status": 200, **fields}
    await site.merge(category, site.job(category, record, observed_at=datetime.now(UTC)))


async def plan(site: MergeHarness, **config: object) -> Any:
    """Start a scan by change, and return the site's job if it gets one."""
    definition = parse_definition({"name": "t", "jobs": {"a": {"run": "webcheck", "config": config}}})
    start = StartRun(site.workspace_id, definition, ScanOptions([site.target_id], max_age_days=30), "t")
    async with site.pool.acquire() as conn, conn.transaction():
        site.run_id = (await start_run(conn, start)).run_id
    return await site.pool.fetchrow(JOB, site.workspace_id, site.run_id)


async def finish(site: MergeHarness, job: Record, *records: object, **changes: Any) -> None:
    fields = {"job_id": job["id"], "service_id": job["service_id"], "observed_at": datetime.now(UTC)}
    result = site.job(Category.VULNERABILITIES, *records, **{"coverage": COVERAGE} | fields | changes)
    await site.merge(Category.VULNERABILITIES, result)


async def test_site_is_left_out_only_if_a_repetition_would_find_nothing_more(
    merge_harness: MergeHarness,
) -> None:
    site = merge_harness
    await see_site(site)
    job = await plan(site)
    outcomes: list[tuple[dict[str, Any], bool]] = [
        ({}, False),
        ({"complete": False}, True),
        ({"reason": JobReason.WITHHELD}, False),
        ({"reason": JobReason.BLOCKED}, True),
        ({"reason": JobReason.LOGIN_REQUIRED, "complete": False}, False),
        ({"reachable": False}, True),
        ({"reason": JobReason.REDIRECTED, "complete": False}, False),
        ({"coverage": COVERAGE | {INTERRUPTED: True}}, True),
    ]

    for outcome, is_due in outcomes:
        await finish(site, job, **outcome)

        assert (await plan(site) is not None) is is_due, outcome


async def test_new_intent_is_a_change_and_an_open_finding_is_checked_alone(
    merge_harness: MergeHarness,
) -> None:
    site = merge_harness
    await see_site(site)
    job = await plan(site)
    assert "intent" not in job["spec"]
    await finish(site, job)
    assert await plan(site) is None
    assert await plan(site, skip=["exposed-git"]) is not None

    await see_site(site, "https://app.lab.test/", access="login")
    job = await plan(site)
    assert job["spec"]["intent"] == {"public_paths": [], "login_port": 443}
    await finish(site, job)

    await site.rows(DECLARE)
    job = await plan(site)
    assert job["spec"]["intent"] == {"public_paths": [["/docs"]], "login_port": None}
    await finish(site, job, *(finding(LOGIN_CHECK, ORIGIN + path, tags=[PER_SITE]) for path in "ab"))

    job = await plan(site)
    assert job["spec"]["only"] == [LOGIN_CHECK]
    async with site.pool.acquire() as conn:
        context = await get_web_context(conn, site.workspace_id, TOOLS["webcheck"], [job["id"]])
    assert context[job["id"]]["known_findings"] == [f"{LOGIN_CHECK} {ORIGIN}{path}" for path in "ab"]


async def test_open_finding_is_checked_with_the_selected_checks_that_it_includes(
    merge_harness: MergeHarness,
) -> None:
    site, skip = merge_harness, ["go-expvar", "admin-page-no-auth"]
    await see_site(site)
    await finish(site, await plan(site, skip=skip), finding("alertmanager-no-auth", f"{ORIGIN}api/v2/status"))

    job = await plan(site, skip=skip)

    assert job["spec"]["only"] == ["alertmanager-no-auth", "go-pprof", "metrics-exposed"]
