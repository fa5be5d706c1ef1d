"""Rescans and retests of a real nginx, through a real scan worker."""

from collections.abc import AsyncIterator
from pathlib import Path
from uuid import UUID

import pytest

from runlane.cli.errors import ExitCode
from runlane.inventory.statistics import summaries
from tests.support.api_harness import ApiHarness, Caller
from tests.support.knowledge.advisories import osv
from tests.support.knowledge.pipeline import Pipeline
from tests.support.registry.importer import Importer
from tests.support.scanner.leaky_site import HOST, LEAK, Site, open_site
from tests.support.scanner.scan_samples import json_lines, nuclei_result
from tests.support.scanner.worker_harness import WorkerHarness

pytestmark = [pytest.mark.integration, pytest.mark.ci]

JOBS = """SELECT array_agg(DISTINCT spec ->> 'host'), array_agg(tool_id ORDER BY id) FROM jobs
          WHERE run_id = (SELECT id FROM job_histories ORDER BY id DESC LIMIT 1)"""


@pytest.fixture
async def site(full_deployment: WorkerHarness, tmp_path: Path) -> AsyncIterator[Site]:
    async with open_site(full_deployment, tmp_path) as opened:
        yield opened


@pytest.mark.slow
async def test_retest_resolves_a_finding_only_with_evidence(
    site: Site, full_deployment: WorkerHarness
) -> None:
    assert await site.retest() == ("present", ExitCode.CHECK_FAILED, "open")
    [(hosts, tools)] = await full_deployment.pool.fetch(JOBS)
    assert (hosts, tools) == ([HOST], ["portprobe", "webprobe", "webcheck"])

    site.serve("return 502;")
    assert await site.retest() == ("not_seen", ExitCode.RUN_FAILED, "open")

    site.serve("return 200 '<title>Back soon</title>';")
    assert await site.retest() == ("not_seen", ExitCode.RUN_FAILED, "open")
    assert "another application" in (await site.run(f"finding show {site.finding_id}"))["status_reason"]

    site.serve("")
    assert await site.retest() == ("fixed", ExitCode.OK, "resolved")
    assert await site.retest() == ("fixed", ExitCode.OK, "resolved")

    await site.run(f"policy exclusion create --host {HOST}")
    assert await site.retest() == ("not_checked", ExitCode.RUN_FAILED, "resolved")


@pytest.mark.slow
async def test_rescan_reports_what_changed_on_one_host(site: Site, full_deployment: WorkerHarness) -> None:
    site.nginx.stop()
    assert await site.retest() == ("not_seen", ExitCode.RUN_FAILED, "open")

    site.serve(LEAK)
    rescan = await site.run(f"host rescan {HOST} --timeout 120")

    assert (rescan["code"], rescan["problems"]) == (ExitCode.OK, [])
    assert {row["id"]: row["change"] for row in rescan["changes"]}[site.finding_id] == "returned"
    assert await full_deployment.pool.fetchval(JOBS) == [HOST]


@pytest.mark.slow
async def test_exposure_is_not_fixed_while_its_advisory_is_processed(
    site: Site, full_deployment: WorkerHarness
) -> None:
    pipeline = Pipeline(full_deployment.pool, full_deployment.workspace_id)
    await pipeline.add("nginx.json", osv(fixed="9.0.0"))
    [site.finding_id] = [str(each.id) for each in await pipeline.exposed()]
    await pipeline.pool.execute("UPDATE knowledge_slots SET is_pending = true")

    assert await site.retest() == ("present", ExitCode.CHECK_FAILED, "open")


async def test_imported_host_is_scanned_alone_and_once(api: ApiHarness, caller: Caller) -> None:
    await api.add_target(caller, "lab.test")
    await Importer(api, caller).run(json_lines(*(nuclei_result(f"http://{x}.lab.test:81/") for x in "ab")))
    [finding] = (await caller.http.get("/v1/findings?host=a.lab.test")).json()["items"]
    retest, rescan = f"/v1/findings/{finding['id']}/retest", f"/v1/hosts/{finding['host_id']}/rescan"
    assert (await caller.http.get(retest)).json() == {"retest": None}

    for path, tool in ((retest, "portprobe"), (rescan, "dnsprobe")):
        [run_id] = {(await caller.http.post(path)).json()["run_id"] for _ in range(2)}
        await caller.http.post(f"/v1/runs/{run_id}/cancel")
        rerun = (await caller.http.post(f"/v1/runs/{run_id}/rerun")).json()
        await caller.http.post(f"/v1/runs/{rerun['run_id']}/cancel")
        assert list(map(tuple, await api.pool.fetch(JOBS))) == [(["a.lab.test"], [tool])]

    assert (await caller.http.get(retest)).json()["retest"]["result"] == "not_checked"
    assert "cancelled" in (await caller.http.get(rescan)).json()["rescan"]["problems"][0]


async def test_retest_is_not_the_last_scan_of_its_target(api: ApiHarness, caller: Caller) -> None:
    await api.add_target(caller, "lab.test")
    await Importer(api, caller).run(json_lines(nuclei_result("http://a.lab.test:81/")))
    # The import stands in for a scan.
    first = await api.pool.fetchval("UPDATE job_histories SET kind = DEFAULT RETURNING id")
    [finding] = (await caller.http.get("/v1/findings")).json()["items"]
    retest = UUID((await caller.http.post(f"/v1/findings/{finding['id']}/retest")).json()["run_id"])

    async with api.pool.acquire() as conn, conn.transaction():
        for runs in ([first, retest], [retest]):
            await summaries.queue_runs(conn, [(caller.workspace_id, run_id) for run_id in runs])
            await summaries.apply_queued_runs(conn)
            assert await conn.fetchval("SELECT last_run_id FROM target_summaries") == first
        await summaries.rebuild_all(conn)
        assert await conn.fetchval("SELECT last_run_id FROM target_summaries") == first
