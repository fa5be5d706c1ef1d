# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Which names and addresses a run reaches, with a real name server, resolver and packet counters."""

from collections.abc import AsyncIterator
from contextlib import AbstractContextManager
from dataclasses import replace
from pathlib import Path

import pytest
import pytest_asyncio

from runlane.bridge.bus.audit import AuditContext
from runlane.inventory.projects.membership import evaluate_next_chunk
from runlane.registry.runs.rerun import rerun_job, rerun_run
from runlane.registry.scans.rescans import plan_rescan, plan_retest
from runlane_sdk import Scope
from tests.support.registry.real_estate import ZONE, Host, RealEstate, build_definition, open_estate
from tests.support.registry.run_harness import RunHarness
from tests.support.servers.nginx import run_nginx

pytestmark = [pytest.mark.integration, pytest.mark.slow]

LEAK = 'location = /.env { return 200 "APP_ENV=production\\nDB_PASSWORD=hunter2\\n"; }'
PROJECT = """
WITH project AS (INSERT INTO projects (workspace_id, name) VALUES ($1, $2) RETURNING id)
INSERT INTO project_rules (workspace_id, project_id, kind, value) SELECT $1, id, 'domain', $2 FROM project
"""


def site(folder: Path, address: str) -> AbstractContextManager[object]:
    front = (
        f"location = / {{ return 200 '<a href=http://linked.eu.{ZONE}/></a><a href=http://us.{ZONE}/>'; }}"
    )
    return run_nginx(folder, f"default_type text/html; server {{ listen {address}:80; {front} {LEAK} }}")


def define(*words: str, has_dns: bool = True) -> dict[str, object]:
    return build_definition(
        *(["dnsprobe"] if has_dns else []),
        *("portprobe", "webprobe", "webcheck"),
        dnsprobe={"wordlist": list(words)},
        portprobe={"ports": "80"},
        webcheck={"only": ["exposed-env"], "report_urls": True},
    )


@pytest_asyncio.fixture
async def estate(run_harness: RunHarness, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[RealEstate]:
    async with open_estate(run_harness, monkeypatch) as estate:
        yield estate


async def create_project(estate: RealEstate, domain: str) -> Scope:
    await estate.harness.pool.execute(PROJECT, estate.harness.workspace_id, domain)
    async with estate.harness.pool.acquire() as conn, conn.transaction():
        await evaluate_next_chunk(conn)
    return Scope(projects=[domain])


async def list_visited(estate: RealEstate) -> set[str]:
    return {label for label, packets in (await estate.count_packets()).items() if packets}


async def test_project_discovers_the_names_under_its_domain_and_no_others(estate: RealEstate) -> None:
    await estate.change({label: Host([site]) for label in ("dev", "us", "dev.eu", "linked.eu")})

    await estate.scan(define("dev"), await create_project(estate, f"eu.{ZONE}"))
    inside = await list_visited(estate)
    await estate.scan(define("dev"), await create_project(estate, ZONE))

    assert inside == {"dev.eu", "linked.eu"}
    assert await estate.harness.value("SELECT count(DISTINCT asset_id) FROM finding_locations") == 4


async def test_no_kind_of_run_visits_the_address_of_a_deleted_name(estate: RealEstate) -> None:
    kinds = ["project", "host", "exact", "changed", "no-dns", "retest", "rescan", "job", "step", "moved"]
    others = {"live": Host([site]), "refused": Host([site], filter="refuse")}
    others["hidden"] = Host([site], filter="always_nxdomain")
    await estate.change({label: Host([site]) for label in (*kinds, *others)})
    await estate.scan(define(*estate.hosts))
    harness, workspace_id = estate.harness, estate.harness.workspace_id

    def hosts(*labels: str) -> Scope:
        return Scope(hosts=[f"{label}.{ZONE}" for label in labels])

    earlier = await estate.scan(define(), hosts("step"))
    project = await create_project(estate, f"project.{ZONE}")
    deleted = {label: replace(estate.hosts[label], records=()) for label in kinds}
    await estate.change(deleted | others | {"moved": Host([site], ["A 127.9.2.1"])})

    await estate.scan(define(), project)
    await estate.scan(define(), hosts("host", "refused", "hidden"))
    await estate.scan(define(), hosts("exact"), exact=True)
    await estate.scan(define(), hosts("changed"), changed=True)
    await estate.scan(define(has_dns=False), hosts("no-dns", "moved", "live"))
    asset = f"(SELECT id FROM assets WHERE value = $1 || '.{ZONE}')"
    async with harness.pool.acquire() as conn, conn.transaction():
        finding = f"SELECT finding_id FROM finding_locations WHERE asset_id = {asset}"
        job = f"SELECT id FROM jobs WHERE asset_id = {asset} AND tool_id = 'webcheck'"
        retest = await plan_retest(conn, workspace_id, await conn.fetchval(finding, "retest"))
        rescan = await plan_rescan(conn, workspace_id, await conn.fetchval(f"SELECT {asset}", "rescan"))
        await rerun_job(conn, workspace_id, await conn.fetchval(job, "job"), AuditContext())
        await rerun_run(conn, workspace_id, earlier, AuditContext(), from_step="portprobe")
    for run in (retest, rescan):
        await estate.start(run)
    await estate.finish_runs()

    assert await list_visited(estate) >= {"live", "refused"}
    assert (await list_visited(estate)).isdisjoint(kinds)
    missed = await harness.pool.fetch("SELECT split_part(value, '.', 1) FROM assets WHERE missed > 0")
    assert {row[0] for row in missed} & {*estate.hosts} == {
        "project",
        "host",
        "exact",
        "changed",
        "retest",
        "rescan",
    }
