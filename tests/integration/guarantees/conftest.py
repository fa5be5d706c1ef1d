from uuid import UUID

import pytest

from runlane.db.connection import Pool
from tests.support.registry.single_batch import SingleBatch


@pytest.fixture
async def batch(pool: Pool, workspace_id: UUID) -> SingleBatch:
    return await SingleBatch.create(pool, workspace_id)
