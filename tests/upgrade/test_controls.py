"""What 0.4.0 allowed keeps working under the controls on secrets and keys. The upgrade says what it did."""

import asyncio
import json
import sys

import pytest

from tests.e2e.commands import run_command
from tests.e2e.installation_client import LIMIT_S, task_environment
from tests.e2e.versions import run_up
from tests.support.scanner.probe_servers import Reply, page, serve_http
from tests.support.waiting import until
from tests.upgrade.releases import RELEASES

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(1200)]

SETTINGS = {"RUNLANE_OUTBOUND_ALLOWED_NETWORKS": "127.0.0.0/8", "RUNLANE_WORK_APPS": ""}
ISSUE_KEY = """
UPDATE api_keys k SET issuers = ARRAY[m.id] FROM members m WHERE m.subject = 'admin' AND k.name = 'shop'
"""


async def put(version, path, **body):
    return await asyncio.to_thread(version.api.put, f"/v1/{path}", body)


async def test_authenticated_schedule_and_source_keep_working(tmp_path, environments):
    folder, received = tmp_path / "state", set()

    def respond(request):
        received.update(request.headers.get(name) for name in ("x-session", "x-api-key"))
        return Reply(json.dumps([]).encode()) if "/zones" in request.target else page("<title>Shop</title>")

    async with serve_http(respond) as web:
        url = f"http://{web.host}:{web.port}"
        async with run_up(folder, RELEASES["0.4.0"].install(environments), **SETTINGS) as old:
            for name in ("session", "dns"):
                await put(old, f"secrets/{name}", value=f"{name}-value")
            login = {"headers": {"X-Session": {"secret_ref": "session"}}, "login_sites": [url]}
            jobs = {
                "ports": {"run": "portprobe", "config": {"ports": str(web.port)}},
                "web": {"run": "webprobe", "needs": ["ports"]},
            }
            await put(old, "definitions", definition={"name": "shop", "jobs": jobs})
            scope = {"targets": [(await old.post("/targets", value=web.host))["id"]]}
            schedule = await old.post(
                "/schedules",
                name="yearly",
                definition="shop",
                cron="0 0 1 1 *",
                scope=scope,
                config={"web": login},
            )
            source = await put(old, "sources", name="zones", kind="powerdns", url=url, secret="dns")
            await until(lambda: "dns-value" in received, LIMIT_S)
            await old.command("admin", "key", "create", "shop")
            await old.pool.execute(ISSUE_KEY)
        received.clear()

        up = await run_command(folder, "up", "--detach", env=task_environment(folder) | SETTINGS)
        await run_command(folder, "down")
        async with run_up(folder, sys.executable, **SETTINGS) as new:
            await new.post(f"/schedules/{schedule['id']}/run")
            await new.post(f"/sources/{source['id']}/sync")

            await until(lambda: {"session-value", "dns-value"} <= received, LIMIT_S)
            assert not await new.pool.fetchval("SELECT count(*) FROM pauses")

    assert f"'session' is now bound to: host {web.host}, unencrypted {web.host}." in up.err
    assert "'dns' is now bound to: source zones." in up.err
    assert "'shop' now counts as admin" in up.err
