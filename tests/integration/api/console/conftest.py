"""Fixtures of the console tests."""

from collections.abc import AsyncIterator

import pytest_asyncio

from tests.support.api_harness import ApiHarness, Caller
from tests.support.console.client import ConsoleClient, signed_in
from tests.support.console.seed import HOSTILE, seed_workspace


@pytest_asyncio.fixture
async def console(api: ApiHarness, caller: Caller) -> AsyncIterator[ConsoleClient]:
    """A member with all permissions, signed in to the workspace of `caller`."""
    async with signed_in(api, caller.workspace_id) as client:
        yield client


@pytest_asyncio.fixture
async def ids(api: ApiHarness, caller: Caller) -> dict[str, str]:
    """The ids of a seeded workspace with markup and invisible characters in its names and results."""
    return await seed_workspace(api, caller, HOSTILE + "\u202e\x1b]52;c;eA==")
