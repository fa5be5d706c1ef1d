from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

import pytest
import pytest_asyncio

from runlane.local.embedded.supervisor import Stack
from runlane.maintenance import invariants
from runlane.work.applications import register_kinds
from tests.support.api_harness import ApiHarness, Caller
from tests.support.databases import Database, open_loader
from tests.support.registry.manual_runs import Flow
from tests.support.registry.run_harness import RunHarness
from tests.support.registry.shops import CART, ORDER, PAYMENT, InlineShop, ServerShop, Shop
from tests.support.registry.task_steps import KINDS, Runs


@pytest_asyncio.fixture
async def runs(api: ApiHarness, caller: Caller, idle_harness: RunHarness) -> Runs:
    """Runs with known tasks, which no worker executes."""
    async with api.pool.acquire() as conn:
        await register_kinds(conn, KINDS, "fake")
    return Runs(api, caller, replace(idle_harness, workspace_id=caller.workspace_id))


@pytest_asyncio.fixture
async def server(flow: Flow, stack: Stack, database: Database) -> AsyncIterator[ServerShop]:
    async with _open_server(flow, stack, database) as opened:
        yield opened


@pytest_asyncio.fixture(params=["server", "fixture"])
async def shop(
    request: pytest.FixtureRequest, flow: Flow, stack: Stack, database: Database
) -> AsyncIterator[Shop]:
    if request.param == "fixture":
        yield await _stock(InlineShop())
        return
    async with _open_server(flow, stack, database) as opened:
        yield opened


@asynccontextmanager
async def _open_server(flow: Flow, stack: Stack, database: Database) -> AsyncIterator[ServerShop]:
    async with await open_loader(stack, database) as loader:
        yield await _stock(ServerShop(flow, loader))
    async with flow.runs.api.pool.acquire() as conn:
        violations = await invariants.check(conn, None, at_rest=False)
    assert not [each for each in violations if each.name.startswith(("I2", "I5"))]


async def _stock(shop: Any) -> Any:
    for name, definition in {"payment": PAYMENT, "order": ORDER, "cart": CART}.items():
        await shop.save(name, definition)
    return shop
