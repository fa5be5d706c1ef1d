"""After random changes of the code, a run gets the right values, or was named by the check and waits."""

from collections import Counter

import pytest

from tests.support.registry.deployment_cases import BATCH_SIZE, OUTCOMES, play, require_variety
from tests.support.registry.deployment_engines import InlineEngine
from tests.support.registry.drawn_versions import CHANGES
from tests.support.registry.seeds import list_seeds, name_batch, split_seeds

SEEDS = list_seeds("DEPLOYMENT_CASES", 2_000)
FAST = 30


async def play_all(seeds: range) -> Counter[str]:
    counts: Counter[str] = Counter()
    for batch in split_seeds(seeds, BATCH_SIZE):
        with InlineEngine.open() as engine:
            counts += await play(batch, engine)
    return counts


async def test_runs_finish_with_the_right_values_or_are_named_and_wait() -> None:
    require_variety(await play_all(SEEDS[:FAST]), OUTCOMES)


@pytest.mark.slow
@pytest.mark.parametrize("seeds", split_seeds(SEEDS[FAST:], 500), ids=name_batch)
async def test_it_holds_for_every_kind_of_change(seeds: range) -> None:
    require_variety(await play_all(seeds), [*OUTCOMES, *CHANGES])
