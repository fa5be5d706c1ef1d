from collections.abc import Mapping

import pytest

from runlane.work.claims import PLANNER_SETTINGS


@pytest.fixture
def planner() -> Mapping[str, str]:
    """Plan statements as a queue worker does."""
    return PLANNER_SETTINGS
