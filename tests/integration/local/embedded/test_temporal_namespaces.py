"""A test never gets a Temporal namespace in which another test has started something."""

import pytest
from temporalio.client import Client, Schedule, ScheduleActionStartWorkflow, ScheduleSpec

from runlane.settings import Settings
from tests.support.temporal_namespaces import TemporalNamespaces
from tests.support.waiting import until

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("leftover", ["workflow", "schedule"])
async def test_used_namespace_is_replaced(
    temporal_namespaces: TemporalNamespaces, settings: Settings, leftover: str
) -> None:
    client = await Client.connect(settings.temporal_address, namespace=settings.temporal_namespace)
    if leftover == "workflow":
        await client.start_workflow("Leftover", id="leftover", task_queue="none")
    else:
        action = ScheduleActionStartWorkflow("Leftover", id="leftover", task_queue="none")
        await client.create_schedule("leftover", Schedule(action, ScheduleSpec()))

    async def is_replaced() -> bool:
        return await temporal_namespaces.acquire() != client.namespace

    await until(is_replaced)
    assert await temporal_namespaces.acquire() == await temporal_namespaces.acquire()
