"""Rescans and retests of a real nginx, through a real scan worker."""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

from runlane.cli.errors import ExitCode
from runlane.inventory.statistics import summaries
from runlane.workspaces.api_keys import NewKey, Scope, create_key
from tests.support.api_harness import ApiHarness, Caller
from tests.support.cli import Terminal
from tests.support.knowledge.advisories import osv
from tests.support.knowledge.pipeline import Pipeline
from tests.support.ports import free_port
from tests.support.registry.importer import Importer
from tests.support.scanner.scan_samples import json_lines, nuclei_result
from tests.support.scanner.worker_harness import WorkerHarness
from tests.support.servers.nginx import Nginx, run_nginx

pytestmark = pytest.mark.integration

HOST = "127.0.0.1"
LEAK = r'location = /app/.env { return 200 "APP_ENV=production\nDB_PASSWORD=hunter2\n"; }'
PAGES = "default_type text/plain; location ~ ^/(app/)?$ { return 200 Hello; }"
JOBS = """SELECT array_agg(DISTINCT spec ->> 'host'), array_agg(tool_id ORDER BY id) FROM jobs
          WHERE run_id = (SELECT id FROM job_histories ORDER BY id DESC LIMIT 1)"""


@dataclass
class Site:
    terminal: Terminal
    nginx: Nginx
    port: int
    finding_id: str = ""

    def serve(self, rules: str) -> None:
        self.nginx.restart(f"server {{ listen {HOST}:{self.port}; {PAGES} {rules} }}")

    async def run(self, command: str) -> Any:
        result = await self.terminal.run(*command.split(), "--json")
        assert result.out, result.err
        return result.json | {"code": result.code}

    async def retest(self) -> tuple[str, int, str]:
        """Return the result, the exit code and the finding's status."""
        retest = await self.run(f"finding retest {self.finding_id} --timeout 120")
        return retest["result"], retest["code"], (await self.run(f"finding show {self.finding_id}"))["status"]


@pytest.fixture
async def site(full_deployment: WorkerHarness, tmp_path: Path) -> AsyncIterator[Site]:
    """A scanned range in which one host serves an environment file."""
    settings = full_deployment.settings
    scopes = [each for each in Scope if each.startswith(("runs", "targets", "inventory", "policies"))]
    async with full_deployment.pool.acquire() as conn:
        request = NewKey("tester", full_deployment.workspace_id, scopes)
        key = await create_key(conn, request, settings.key_pepper.get_secret_value().encode())
    with run_nginx(tmp_path / "nginx", "") as nginx:
        site = Site(Terminal(settings.api_url, key.plaintext, tmp_path, settings), nginx, free_port())
        site.serve(LEAK)
        (tmp_path / "scan.yaml").write_text(f"""
name: web
jobs:
  ports: {{run: portprobe, config: {{ports: "{site.port}"}}}}
  http: {{run: webprobe, needs: [ports]}}
  checks: {{run: webcheck, needs: [http], config: {{start_urls: ["http://{HOST}:{site.port}/app/"]}}}}
""")
        async with full_deployment.scan_worker():
            await site.run("target create 127.0.0.0/30")
            started = await site.run("run start 127.0.0.0/30 -d @scan.yaml")
            await full_deployment.wait_for_run(UUID(started["run_id"]))
            findings = (await site.run("finding list"))["items"]
            [site.finding_id] = [row["id"] for row in findings if row["location"].endswith(".env")]
            yield site


@pytest.mark.slow
async def test_retest_resolves_a_finding_only_with_evidence(
    site: Site, full_deployment: WorkerHarness
) -> None:
    assert await site.retest() == ("present", ExitCode.CHECK_FAILED, "open")
    [(hosts, tools)] = await full_deployment.pool.fetch(JOBS)
    assert (hosts, tools) == ([HOST], ["portprobe", "webprobe", "webcheck"])

    site.serve("return 502;")
    assert await site.retest() == ("not_checked", ExitCode.RUN_FAILED, "open")

    site.serve("return 200 '<title>Back soon</title>';")
    assert await site.retest() == ("not_checked", ExitCode.RUN_FAILED, "open")
    assert "another application" in (await site.run(f"finding show {site.finding_id}"))["status_reason"]

    site.serve("")
    assert await site.retest() == ("fixed", ExitCode.OK, "resolved")
    assert await site.retest() == ("fixed", ExitCode.OK, "resolved")

    await site.run(f"policy exclusion create --host {HOST}")
    assert await site.retest() == ("not_checked", ExitCode.RUN_FAILED, "resolved")


@pytest.mark.slow
async def test_rescan_reports_what_changed_on_one_host(site: Site, full_deployment: WorkerHarness) -> None:
    site.nginx.stop()
    assert await site.retest() == ("unreachable", ExitCode.RUN_FAILED, "unreachable")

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
