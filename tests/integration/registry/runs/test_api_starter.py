"""The API starts a run's workflow without waiting for the command relay."""

import pytest
from temporalio.client import Client

from runlane.core import names
from runlane.db.connection import Pool
from runlane.settings import Settings
from tests.support.api_harness import ApiHarness, Caller
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.api_with_temporal]


async def _wait_until_started(pool: Pool) -> None:
    """Wait until all start commands are done."""

    async def is_done() -> bool:
        return not await pool.fetchval("SELECT count(*) FROM commands WHERE done_at IS NULL")

    await until(is_done)


async def test_api_starts_the_workflow_and_completes_the_command(
    api: ApiHarness, caller: Caller, pool: Pool, settings: Settings
) -> None:
    run_id = await api.start_run(caller, await api.add_target(caller))

    await _wait_until_started(pool)
    client = await Client.connect(settings.temporal_address, namespace=settings.temporal_namespace)
    handle = client.get_workflow_handle(f"run/{run_id}")
    try:
        description = await handle.describe()
        attributes = description.search_attributes
        assert attributes[names.SA_WORKSPACE] == [str(caller.workspace_id)]
        assert attributes[names.SA_RUN_STATUS] == ["accepted"]
        assert description.task_queue == names.CORE_QUEUE
    finally:
        await handle.terminate("Hide the workflow from the workers of other tests.")


async def test_repeated_request_does_not_start_the_workflow_again(
    api: ApiHarness, caller: Caller, pool: Pool, settings: Settings
) -> None:
    target = await api.add_target(caller)
    body = {"definition": "domain_discovery", "scope": {"targets": [target]}}
    headers = {"Idempotency-Key": "once"}

    responses = [await caller.http.post("/v1/runs", json=body, headers=headers) for _ in range(2)]

    assert responses[0].json() == responses[1].json()
    await _wait_until_started(pool)
    client = await Client.connect(settings.temporal_address, namespace=settings.temporal_namespace)
    handle = client.get_workflow_handle(f"run/{responses[0].json()['run_id']}")
    await handle.terminate("end of the test")
    assert await pool.fetchval("SELECT count(*) FROM commands") == 1
