"""The work queue with PostgreSQL alone, set up as its guide says, in real processes."""

import asyncio
import json
import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import httpx2
import pytest

from runlane.db.connection import Pool
from runlane.local.doctor.checks import run_checks
from runlane.settings import Settings
from tests.support.api_harness import assert_problem
from tests.support.ports import free_port
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow]

SHOP = """
from runlane_sdk import current_context, task
from runlane_sdk.events import ApplicationEmitted

@task
def bill(cents: int) -> None:
    current_context().emit("billed", {"cents": cents})

@task(on="emitted:billed")
def book(event: ApplicationEmitted) -> None: ...

@task(cron="@yearly")
def audit() -> None: ...
"""

# As if a worker had first loaded the task two years ago.
BACKDATE = """
UPDATE work_kinds SET triggered_since = now() - interval '2 years' WHERE name = 'shop.audit' RETURNING true
"""


async def test_tasks_run_and_other_routes_say_what_they_need(
    settings: Settings, pool: Pool, tmp_path: Path
) -> None:
    (tmp_path / "shop.py").write_text(SHOP)
    port = free_port()
    environment = {name: value for name, value in os.environ.items() if not name.startswith("RUNLANE_")} | {
        "RUNLANE_DATABASE_URL": settings.database_url,
        "RUNLANE_DATABASE_API_URL": settings.database_api_url,
        "RUNLANE_DATABASE_SYSTEM_URL": settings.database_system_url,
        "RUNLANE_KEY_PEPPER": "p" * 32,
        "RUNLANE_API_URL": f"http://127.0.0.1:{port}",
        "RUNLANE_API_PORT": str(port),
        "RUNLANE_WORK_SLOTS": "1",
    }

    @asynccontextmanager
    async def runlane(*arguments: str) -> AsyncIterator[asyncio.subprocess.Process]:
        argv = (sys.executable, "-m", "runlane.cli", *arguments)
        output = asyncio.subprocess.PIPE if "init" in arguments else None
        process = await asyncio.create_subprocess_exec(*argv, env=environment, cwd=tmp_path, stdout=output)
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                process.terminate()
            await process.wait()

    async def is_ready() -> bool:
        with suppress(httpx2.TransportError):
            return (await http.get("/readyz")).text == '{"status":"ok"}'
        return False

    async def are_done() -> bool:
        items = (await http.get("/v1/work-items?status=done")).json()["items"]
        return sorted(item["kind"] for item in items) == ["shop.audit", "shop.bill", "shop.book"]

    async with runlane("admin", "init") as init:
        profile = json.loads((await init.communicate())[0])
    headers = {"Authorization": f"Bearer {profile['api_key']}"}
    async with (
        runlane("admin", "serve", "api"),
        httpx2.AsyncClient(base_url=profile["api_url"], headers=headers) as http,
    ):
        async with runlane("worker", "queue", "--app", "shop"):
            await until(lambda: pool.fetchval(BACKDATE))
        await until(is_ready)
        item = {"kind": "shop.bill", "payload": {"cents": 5}}
        (await http.post("/v1/work-items", json={"items": [item]})).raise_for_status()
        async with runlane("worker", "queue", "--app", "shop"):
            await until(are_done)

        assert (await http.post("/v1/events", json={"name": "unheard"})).is_success
        for request in ("POST runs", "POST schedules", "GET events", "GET events/stream", "POST worker/join"):
            method, path = request.split()
            key = profile["enrollment_key" if "worker" in path else "api_key"]
            response = await http.request(method, f"/v1/{path}", headers={"Authorization": f"Bearer {key}"})
            assert_problem(response, 409, "server.queue_only")


async def test_doctor_checks_only_what_the_work_queue_needs(settings: Settings) -> None:
    alone = settings.model_copy(update={"temporal_address": "", "redis_url": "", "s3_endpoint": ""})

    levels = {check.name: check.level.value for check in await run_checks(alone)}

    assert (levels["work queue"], levels["servers"]) == ("ok", "warn")
    assert "fail" not in levels.values()
