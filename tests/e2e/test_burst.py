"""A burst is load, and fails no health check."""

import asyncio
import os
from pathlib import Path

import httpx2
import pytest

from api.health.checks import check_health
from api.health.model import CheckResult, confirm, list_failures
from runlane.cli.platform import PlatformOptions, open_platform
from runlane.clients import temporal
from runlane.db.connection import open_pool
from runlane.local.embedded.fork_server import ForkServer
from tests.support.paths import ROOT
from tests.support.waiting import WAIT_S, until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

EVENTS = 1_000
CHECK_INTERVAL_S = 15
DEFINITION = {
    "name": "orders",
    "on": "emitted:placed",
    "jobs": {"count": {"run": "task:bench.list_numbers", "config": {"count": 1}}},
}
# All copies become due in one transaction, which no client of the API could achieve.
MULTIPLY_EVENT = """
INSERT INTO pending_triggers (workspace_id, definition_id, hops, event, input)
SELECT workspace_id, definition_id, hops, event, input FROM pending_triggers, generate_series(2, $1)
"""


@pytest.mark.timeout(1_800)
async def test_thousand_events_at_once_raise_no_alert(tmp_path: Path, fork_server: ForkServer | None) -> None:
    application = {"RUNLANE_WORK_APPS": "benchmarks.step_tasks", "RUNLANE_WORK_APP_DIR": str(ROOT)}
    options = PlatformOptions(tmp_path, guarded=True, fork_server=fork_server)
    async with (
        open_platform(options, {**os.environ, **application}) as platform,
        await open_pool(platform.settings.database_system_url, size=1, name="runlane-test") as pool,
        httpx2.AsyncClient(base_url=platform.profile.api_url, trust_env=False, timeout=WAIT_S) as http,
    ):
        client = await temporal.connect(platform.settings.temporal)
        http.headers["Authorization"] = f"Bearer {platform.profile.api_key}"
        await until(lambda: pool.fetchval("SELECT count(*) FROM work_kinds"))
        (await http.put("/v1/definitions", json={"definition": DEFINITION})).raise_for_status()
        async with pool.acquire() as conn, conn.transaction():
            await conn.execute("LOCK commands IN SHARE MODE")  # Keeps the first event from starting its run.
            (await http.post("/v1/events", json={"name": "placed", "data": {}})).raise_for_status()
            await conn.execute(MULTIPLY_EVENT, EVENTS)

        results: list[CheckResult] = []
        while await pool.fetchval("SELECT count(closed_at) FROM job_histories") < EVENTS:
            await asyncio.sleep(CHECK_INTERVAL_S)
            results = confirm(results, await check_health(platform.settings, client))
            assert not list_failures(results)
            assert not [problem for each in results for problem in each.problems]

        assert await pool.fetchval("SELECT count(*) FROM job_histories WHERE status = 'completed'") == EVENTS
        assert not await pool.fetch("SELECT FROM outbox WHERE type = 'health.failed'")
