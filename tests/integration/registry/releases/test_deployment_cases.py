"""The random deployments of `test_deployment_properties`, with real workers, Temporal and PostgreSQL."""

import pytest

from tests.support.registry.deployment_cases import BATCH_SIZE, OUTCOMES, play, require_variety
from tests.support.registry.deployment_engines import ServerEngine
from tests.support.registry.deployments import Shop
from tests.support.registry.seeds import list_seeds, name_batch, split_seeds

pytestmark = [pytest.mark.integration, pytest.mark.slow]

RARE = ("ran after waiting", "compensation waited")
"""Not every batch has these. The fast test without servers asserts that the first 30 cases do."""


@pytest.mark.parametrize(
    "seeds", split_seeds(list_seeds("SERVER_DEPLOYMENT_CASES", 50), BATCH_SIZE), ids=name_batch
)
async def test_runs_finish_with_the_right_values_or_are_named_and_wait(shop: Shop, seeds: range) -> None:
    common = [each for each in OUTCOMES if each not in RARE]
    require_variety(await play(seeds, ServerEngine(shop)), common)


@pytest.mark.ci
async def test_it_holds_for_two_cases(shop: Shop) -> None:
    require_variety(await play(range(2), ServerEngine(shop)), ["ran with other types", "waited"])
