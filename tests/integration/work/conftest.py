from collections.abc import AsyncIterator, Mapping

import pytest

from runlane.work.claims import PLANNER_SETTINGS
from runlane_sdk import Client
from tests.support.api_harness import ApiHarness, Caller, served


@pytest.fixture
def planner() -> Mapping[str, str]:
    """Plan statements as a queue worker does."""
    return PLANNER_SETTINGS


@pytest.fixture
async def client(api: ApiHarness, caller: Caller) -> AsyncIterator[Client]:
    async with served(api.app) as url:
        with Client(url, caller.key) as opened:
            yield opened
