"""Credentials go only to the sites for which they were given."""

from collections.abc import AsyncIterator
from contextlib import AbstractContextManager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from runlane.db.connection import Pool
from runlane.registry.inspection.outcome import get_run_outcome
from runlane.registry.scans.rescans import plan_rescan
from runlane.settings import Settings
from tests.support.registry.real_estate import ZONE, Host, build_definition, open_estate
from tests.support.registry.run_harness import RunHarness
from tests.support.registry.schedule_harness import ScheduleHarness, open_schedule_harness
from tests.support.servers.certificates import nginx_certificate
from tests.support.servers.nginx import run_nginx

pytestmark = pytest.mark.integration

HEADERS = {"X-Tenant": {"secret_ref": "shop"}}
SITES = "SELECT DISTINCT config -> 'login_sites' FROM run_steps WHERE config ? 'headers'"


@pytest_asyncio.fixture
async def harness(settings: Settings, pool: Pool) -> AsyncIterator[ScheduleHarness]:
    async with open_schedule_harness(settings, pool) as harness:
        await harness.caller.http.put("/v1/secrets/shop", json={"value": "q7Zw-4tXc9LmP2"})
        await harness.caller.http.post("/v1/targets", json={"value": "a.test"})
        yield harness


@pytest.mark.parametrize(
    ("fields", "options", "sites"),
    [
        ({}, {}, ["a.test"]),
        ({"scope": {"hosts": ["a.test"]}}, {}, ["a.test"]),
        ({"scope": {"hosts": ["*.a.test"]}}, {}, []),
        ({"urls": ["http://a.test:81/"]}, {}, ["a.test", "http://a.test:81/"]),
        ({}, {"start_urls": ["http://b.a.test/app/"]}, ["a.test", "http://b.a.test/"]),
        ({}, {"login_sites": ["b.a.test"]}, ["b.a.test"]),
    ],
)
async def test_run_stores_the_sites_that_its_request_names(
    harness: ScheduleHarness, fields: dict[str, Any], options: dict[str, Any], sites: list[str]
) -> None:
    config = {"*": {"headers": HEADERS, **options}}
    body = {"definition": "builtin_only", "scope": {"targets": ["a.test"]}, "config": config}

    response = await harness.caller.http.post("/v1/runs", json=body | fields)

    assert response.is_success, response.text
    assert [row[0] for row in await harness.api.pool.fetch(SITES)] == [sites]


async def test_run_stores_the_sites_that_its_schedule_names(harness: ScheduleHarness) -> None:
    await harness.fire(
        await harness.create(scope={"targets": ["a.test"]}, config={"*": {"headers": HEADERS}})
    )

    assert [row[0] for row in await harness.api.pool.fetch(SITES)] == [["a.test"]]


@pytest.mark.slow
async def test_logs_show_credentials_only_at_the_named_site(
    run_harness: RunHarness, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    log = tmp_path / "log"

    def serve(folder: Path, address: str) -> AbstractContextManager[object]:
        return run_nginx(
            folder,
            f"""log_format sent '$scheme://$host $http_x_session$cookie_sid';
            server {{
                listen {address}:80; listen {address}:443 ssl; {nginx_certificate(folder, ZONE)}
                access_log {log} sent;
                add_header Set-Cookie sid=$http_x_session;
                location = / {{ return 302 http://$host/plain; }}
                location = /plain {{ return 302 https://supplier.{ZONE}/home; }}
                location = /json/version {{ if ($host != localhost) {{ return 400; }} }}
            }}""",
        )

    options = {"headers": {"X-Session": "opened"}}
    definition = build_definition(
        *("dnsprobe", "portprobe", "webprobe", "webcheck"),
        dnsprobe={"wordlist": ["supplier"]},
        portprobe={"ports": "80,443"},
        webprobe=options,
        webcheck=options | {"only": ["exposed-env", "devtools-no-auth"]},
    )
    async with open_estate(run_harness, monkeypatch) as estate, run_harness.pool.acquire() as conn:
        await estate.change({"@": Host([serve]), "supplier": Host([serve])})
        run_id = await estate.scan(definition, may_intrude=True)
        supplier = await conn.fetchval("SELECT id FROM assets WHERE value = $1", f"supplier.{ZONE}")
        rescan = await plan_rescan(conn, run_harness.workspace_id, supplier)
        rescan_id = await estate.start(replace(rescan, scan=replace(rescan.scan, may_intrude=True)))
        await estate.finish_runs()
        outcomes = [
            await get_run_outcome(conn, run_harness.workspace_id, each) for each in (run_id, rescan_id)
        ]

    requests = [line.partition(" ") for line in log.read_text().splitlines()]
    assert {site for site, _, sent in requests if "opened" in sent} == {f"https://{ZONE}"}
    others = {f"http://{ZONE}", f"http://supplier.{ZONE}", f"https://supplier.{ZONE}", "https://localhost"}
    assert {site for site, _, _ in requests} > others
    assert [each.login_sites for each in outcomes] == [[f"https://{ZONE}/"], []]
