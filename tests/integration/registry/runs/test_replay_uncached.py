"""The replay scenarios with the workflow cache disabled, so that each workflow task replays its history.

A shard's task may wait for its 10 s timeout, because its parent can hold the SDK's only uncached slot.
"""

from uuid import UUID

import pytest
from temporalio.client import Client

from runlane.clients.storage import Storage
from runlane.db.connection import Pool
from runlane.settings import Settings
from tests.replay.scenarios import PATH_SCENARIOS, Scenario
from tests.support.databases import Database
from tests.support.registry.run_harness import RunHarness

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slow,
    # An eviction cancels local activities, and the SDK warns if one has just finished.
    pytest.mark.filterwarnings("ignore:Cannot find activity to cancel for token b.local_act_:UserWarning"),
]


@pytest.mark.parametrize("scenario", PATH_SCENARIOS, ids=lambda scenario: scenario.histories[0])
async def test_run_ends_the_same_when_every_task_replays(
    scenario: Scenario, database: Database, settings: Settings, pool: Pool, workspace_id: UUID
) -> None:
    client = await Client.connect(settings.temporal_address, namespace=settings.temporal_namespace)
    storage = Storage(settings.storage)
    harness = RunHarness(pool, database.owner, client, storage, workspace_id, cached_workflows=0)

    result = await scenario.play(harness)

    assert result.status == scenario.status
