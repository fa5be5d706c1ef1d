"""The inventory details that claims add to web jobs."""

import pytest

from runlane.registry.scan_jobs.web_context import get_web_context
from runlane.scanning.catalog import TOOLS
from runlane.scanning.tools import Category
from tests.support.registry.merge_harness import MergeHarness
from tests.support.scanner.scan_records import ORIGIN, finding

pytestmark = pytest.mark.integration

LOGS = [f"{ORIGIN}logs/{day}.log" for day in (1, 2)]
DIGEST = f"digest {'9c41e07b' * 4}"
INSERT_JOB = """
WITH step AS (
  INSERT INTO run_steps (workspace_id, run_id, step_id, position, name, tool_id, status, opened_at,
                         scope_as_of, admitted_at, jobs_total)
  VALUES ($1, $2, 'a', 0, 'a', $3, 'running', now(), now(), now(), 1)
)
INSERT INTO jobs (workspace_id, run_id, step_id, tool_id, toolset, category, target_id, asset_id, service_id,
                  subject_id, spec)
SELECT $1, $2, 'a', t.id, t.toolset, t.category, $4, s.asset_id, s.id, s.id, '{}'
FROM tools t, asset_services s WHERE t.id = $3 AND s.workspace_id = $1 AND s.port = 8080
RETURNING id
"""


@pytest.mark.parametrize(
    ("tool", "fields"),
    [
        ("webprobe", {"was_web": True}),
        (
            "webcheck",
            {
                "known_findings": [
                    f"exposed-git {ORIGIN}old/.git/HEAD",
                    *(f"exposed-log {url}" for url in LOGS),
                    f"secret-in-script {ORIGIN}app.js",
                ],
                "known_secrets": [f"secret-in-script {DIGEST}"],
            },
        ),
    ],
)
async def test_web_job_gets_its_domain_and_service_history(
    merge_harness: MergeHarness, tool: str, fields: dict[str, object]
) -> None:
    site = merge_harness
    web, findings = Category.HTTP_PROBE, Category.VULNERABILITIES
    await site.merge(web, site.job(web, {"url": ORIGIN, "status": 200}))
    records = (finding(url=ORIGIN + "old/.git/HEAD"), finding(url="http://app.lab.test:81/.git/HEAD"))
    listed = (finding("exposed-log", url, tags=["per-folder"]) for url in LOGS)
    secret = finding("secret-in-script", f"{ORIGIN}app.js", tags=["per-site"], discriminator=DIGEST)
    await site.merge(findings, site.job(findings, *records, *listed, secret))

    async with site.pool.acquire() as conn:
        job_id = await conn.fetchval(INSERT_JOB, site.workspace_id, site.run_id, tool, site.target_id)
        context = await get_web_context(conn, site.workspace_id, TOOLS[tool], [job_id])

    assert context == {job_id: {"domain": "lab.test", **fields}}


@pytest.mark.parametrize(("service", "fields"), [("domain", {"zones": ["lab.test"]}), ("http", {})])
async def test_only_a_dns_server_gets_the_zones(
    merge_harness: MergeHarness, service: str, fields: dict[str, object]
) -> None:
    site, web = merge_harness, Category.HTTP_PROBE
    await site.merge(web, site.job(web, {"url": ORIGIN, "status": 200}))

    async with site.pool.acquire() as conn:
        await conn.execute("UPDATE asset_services SET service = $1", service)
        job_id = await conn.fetchval(INSERT_JOB, site.workspace_id, site.run_id, "netcheck", site.target_id)
        context = await get_web_context(conn, site.workspace_id, TOOLS["netcheck"], [job_id])

    assert context == {job_id: fields}


async def test_subdomain_job_gets_only_the_ranges_of_its_run(merge_harness: MergeHarness) -> None:
    site, web = merge_harness, Category.HTTP_PROBE
    await site.merge(web, site.job(web, {"url": ORIGIN, "status": 200}))
    selected = await site.add_target("cidr", "127.8.0.0/30")
    await site.add_target("cidr", "127.8.1.0/30")

    async with site.pool.acquire() as conn:
        add = "INSERT INTO run_targets (workspace_id, run_id, target_id) VALUES ($1, $2, $3)"
        await conn.execute(add, site.workspace_id, site.run_id, selected)
        job_id = await conn.fetchval(INSERT_JOB, site.workspace_id, site.run_id, "dnsprobe", site.target_id)
        context = await get_web_context(conn, site.workspace_id, TOOLS["dnsprobe"], [job_id])

    assert context == {job_id: {"ranges": ["127.8.0.0/30"]}}
