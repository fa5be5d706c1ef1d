"""Random families of children and chains, advanced one transaction at a time."""

from random import Random

import pytest

from runlane.maintenance import invariants
from tests.support.registry.inline_engines import InlineLinkedEngine
from tests.support.registry.linked_cases import LinkedCase
from tests.support.registry.manual_runs import Flow
from tests.support.registry.seeds import list_seeds
from tests.support.registry.server_engines import FlowLinkedEngine

pytestmark = pytest.mark.integration

FAST_SEEDS = (2, 5, 9)
SEEDS = [
    pytest.param(seed, marks=() if seed in FAST_SEEDS else pytest.mark.slow)
    for seed in list_seeds("RACING_CASES", 60)
]


async def check_invariants(flow: Flow) -> None:
    async with flow.runs.api.pool.acquire() as conn:
        violations = await invariants.check(conn, None, at_rest=False)
    assert not [each for each in violations if each.name.startswith(("I2", "I5"))]


@pytest.mark.parametrize("seed", SEEDS)
async def test_children_and_chains_keep_the_ledger(flow: Flow, seed: int) -> None:
    """These cases also have races, pauses and deployments, which only a server has."""
    await LinkedCase(Random(seed), FlowLinkedEngine(flow), flow).play()

    await check_invariants(flow)


@pytest.mark.slow
@pytest.mark.parametrize("seed", list_seeds("LINKED_CASES", 30))
async def test_server_and_fixture_pass_through_the_same_states(flow: Flow, seed: int) -> None:
    trace = await LinkedCase(Random(seed), FlowLinkedEngine(flow)).play()

    assert trace == await LinkedCase(Random(seed), InlineLinkedEngine()).play()
    await check_invariants(flow)
