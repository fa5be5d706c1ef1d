"""The fault-injecting tool `noop` runs only where a test has enabled it."""

from dataclasses import replace

import pytest

from runlane.cli.commands.migration import migrate_database
from runlane.db.connection import Pool
from runlane.maintenance.built_in_tools import seed_tools
from runlane.settings import Settings
from tests.support.api_harness import Caller
from tests.support.registry.blocked_runs import BLOCKED_REASON, SELECT_REASON
from tests.support.registry.run_harness import RunHarness, graph

pytestmark = pytest.mark.integration

HANGING = {"name": "hang", "jobs": {"a": {"run": "noop", "config": {"hang_first": 9}}}}
IS_ENABLED = "SELECT enabled FROM tools WHERE id = 'noop'"


async def test_migration_disables_noop_unless_asked(settings: Settings, pool: Pool) -> None:
    await migrate_database(settings)
    assert not await pool.fetchval(IS_ENABLED)

    await migrate_database(settings, enable_noop=True)
    assert await pool.fetchval(IS_ENABLED)


async def test_disabled_noop_cannot_be_started_planned_or_rerun(
    idle_harness: RunHarness, caller: Caller
) -> None:
    harness = replace(idle_harness, workspace_id=caller.workspace_id)
    run_id = await harness.begin(graph(a=[]))
    await harness.cancel(run_id)
    job_id, target_id = await harness.row("SELECT id, target_id FROM jobs")
    await seed_tools(harness.pool, enable_noop=False)
    body = {"definition": HANGING, "scope": {"targets": [str(target_id)]}}

    for response in (
        await caller.http.post("/v1/runs", json=body),
        await caller.http.post("/v1/runs?plan=true", json=body),
        await caller.http.post(f"/v1/runs/{run_id}/rerun"),
        await caller.http.post(f"/v1/jobs/{job_id}/rerun"),
    ):
        assert response.status_code == 422
        assert "only for tests" in response.json()["detail"]


async def test_open_run_dispatches_no_disabled_noop_job(run_harness: RunHarness) -> None:
    await run_harness.begin(graph(a=[]))
    await seed_tools(run_harness.pool, enable_noop=False)
    await run_harness.relay()

    await run_harness.until(f"{SELECT_REASON} WHERE {BLOCKED_REASON} = 'the tool noop is disabled'")
    assert await run_harness.value("SELECT count(*) FROM dispatches") == 0
