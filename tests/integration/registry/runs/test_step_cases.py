"""The server and the pytest fixture pass through the same states in the step graph's random cases."""

import asyncio
from collections.abc import AsyncIterator
from random import Random

import pytest

from runlane.work.model import ClaimRef
from tests.support.api_harness import ApiHarness, Caller
from tests.support.registry.inline_engines import InlineEngine
from tests.support.registry.manual_runs import Flow
from tests.support.registry.seeds import list_seeds, name_batch, split_seeds
from tests.support.registry.server_engines import FlowEngine, TemporalEngine
from tests.support.registry.step_cases import Case, Engine
from tests.support.registry.task_steps import lanes

pytestmark = [pytest.mark.integration, pytest.mark.slow]


@pytest.fixture
async def analyst(api: ApiHarness, caller: Caller) -> AsyncIterator[Caller]:
    async with api.caller_in(caller.workspace_id, ["runs:read", "runs:write", "jobs:write"]) as found:
        yield found


async def compare(seed: int, server: Engine) -> None:
    try:
        assert await Case(Random(seed)).play(server) == await Case(Random(seed)).play(InlineEngine())
    except AssertionError as error:
        error.add_note(f"Seed: {seed}")
        raise


@pytest.mark.parametrize("seeds", split_seeds(list_seeds("STEP_CASES", 60), 10), ids=name_batch)
async def test_server_and_fixture_pass_through_the_same_states(
    flow: Flow, analyst: Caller, seeds: range
) -> None:
    for seed in seeds:
        await compare(seed, FlowEngine(flow.runs, analyst, {}))


@pytest.mark.parametrize("seeds", split_seeds(list_seeds("TEMPORAL_CASES", 30), 30), ids=name_batch)
async def test_runs_on_temporal_pass_through_the_same_states(
    flow: Flow, analyst: Caller, seeds: range
) -> None:
    claimed: dict[object, ClaimRef] = {}
    slots = asyncio.Semaphore(8)

    async def play(seed: int) -> None:
        async with slots:
            await compare(seed, TemporalEngine(flow.runs, analyst, claimed))

    async with flow.runs.harness.workers(), lanes(flow.runs.harness), asyncio.TaskGroup() as group:
        for seed in seeds:
            group.create_task(play(seed))
