"""The application whose versions these tests deploy."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.api_harness import ApiHarness, Caller
from tests.support.registry.deployments import Shop, open_shop
from tests.support.registry.run_harness import RunHarness


@pytest.fixture
async def shop(
    api: ApiHarness, caller: Caller, run_harness: RunHarness, tmp_path: Path
) -> AsyncIterator[Shop]:
    async with open_shop(api, caller, run_harness, tmp_path) as opened:
        yield opened
