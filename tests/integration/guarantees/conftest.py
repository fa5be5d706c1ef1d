from uuid import UUID

import pytest

from runlane.db.connection import Pool
from tests.support.registry.single_batch import SingleBatch
from tests.support.work.work_queue_harness import QueueHarness


@pytest.fixture
async def batch(pool: Pool, workspace_id: UUID) -> SingleBatch:
    return await SingleBatch.create(pool, workspace_id)


@pytest.fixture
def queue(pool: Pool, workspace_id: UUID) -> QueueHarness:
    return QueueHarness(pool, workspace_id)
