from dataclasses import replace

import pytest_asyncio

from runlane.work.applications import register_kinds
from tests.support.api_harness import ApiHarness, Caller
from tests.support.registry.run_harness import RunHarness
from tests.support.registry.task_steps import KINDS, Runs


@pytest_asyncio.fixture
async def runs(api: ApiHarness, caller: Caller, idle_harness: RunHarness) -> Runs:
    """Runs with known tasks, which no worker executes."""
    async with api.pool.acquire() as conn:
        await register_kinds(conn, KINDS, "fake")
    return Runs(api, caller, replace(idle_harness, workspace_id=caller.workspace_id))
