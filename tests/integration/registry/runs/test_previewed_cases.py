"""When nothing else moves, an action has the effects of its preview, and no others."""

from random import Random

import pytest

from tests.support.registry.manual_runs import Flow
from tests.support.registry.previewed_cases import PreviewedCase
from tests.support.registry.seeds import list_seeds

pytestmark = pytest.mark.integration

FAST_SEEDS = (2, 5, 9, 55)
SEEDS = [
    pytest.param(seed, marks=() if seed in FAST_SEEDS else pytest.mark.slow)
    for seed in list_seeds("PREVIEW_CASES", 60)
]


@pytest.mark.parametrize("seed", SEEDS)
async def test_action_has_the_effects_of_its_preview(flow: Flow, seed: int) -> None:
    case = PreviewedCase(Random(seed), flow)

    await case.play()

    assert case.compared or seed not in FAST_SEEDS
