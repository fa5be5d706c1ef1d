"""A short storm of the bus; `make chaos ARGS=--bus` makes longer ones, from new seeds."""

import os
from pathlib import Path

import pytest

from tests.chaos.bus_run import BusPlan, open_storm

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

SEED = 2_028
EVENTS = 3_000
BLOWS = 9


def test_seed_gives_the_same_blows_again() -> None:
    blows = BusPlan(SEED, EVENTS, BLOWS).planned()

    assert blows == BusPlan(SEED, EVENTS, BLOWS).planned()
    assert blows != BusPlan(SEED + 1, EVENTS, BLOWS).planned()


async def test_events_under_blows_are_neither_lost_nor_doubled_nor_made_of_what_was_rolled_back(
    tmp_path: Path,
) -> None:
    planned = BusPlan(SEED, EVENTS, BLOWS, gap_s=0.8, is_patient=False)

    async with open_storm(tmp_path / "state", planned, dict(os.environ)) as storm:
        outcome = await storm.run()

    assert outcome.faults == []
    assert outcome.checks > 0
    assert outcome.events >= EVENTS - 3
    assert min(outcome.undone, outcome.notifications, outcome.deliveries) > 0
    assert outcome.blows.total() >= BLOWS - 2  # one may find its process between two lives
