from uuid import UUID

import pytest

from runlane.db.connection import Pool
from tests.support.knowledge.pipeline import Pipeline


@pytest.fixture
def pipeline(pool: Pool, workspace_id: UUID) -> Pipeline:
    return Pipeline(pool, workspace_id)
