from collections.abc import Mapping
from pathlib import Path
from uuid import UUID

import pytest

from runlane.db.connection import Pool
from runlane.work.claims import PLANNER_SETTINGS
from tests.support.knowledge.pipeline import Pipeline


@pytest.fixture
def planner() -> Mapping[str, str]:
    """Plan statements as a queue worker does."""
    return PLANNER_SETTINGS


@pytest.fixture
def pipeline(pool: Pool, workspace_id: UUID, tmp_path: Path) -> Pipeline:
    return Pipeline(pool, workspace_id, folder=tmp_path / "downloads")
