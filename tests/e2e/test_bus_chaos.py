"""A short bus chaos run. `make chaos ARGS=--bus` runs a full one with a new seed."""

import os
from pathlib import Path

import pytest

from runlane.local.embedded.fork_server import ForkServer
from tests.chaos.bus_run import BusPlan, open_bus_run

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.invariant]

SEED = 2_028
EVENTS = 3_000
INJECTIONS = 9


def test_plan_is_deterministic() -> None:
    injections = BusPlan(SEED, EVENTS, INJECTIONS).planned()

    assert injections == BusPlan(SEED, EVENTS, INJECTIONS).planned()
    assert injections != BusPlan(SEED + 1, EVENTS, INJECTIONS).planned()


async def test_only_committed_events_arrive_and_exactly_once(
    tmp_path: Path, fork_server: ForkServer | None
) -> None:
    planned = BusPlan(SEED, EVENTS, INJECTIONS, gap_s=0.8, is_full=False)

    async with open_bus_run(tmp_path / "state", planned, dict(os.environ), fork_server) as chaos:
        outcome = await chaos.run()

    assert outcome.problems == []
    assert outcome.checks > 0
    assert outcome.events >= EVENTS - 3
    assert min(outcome.undone, outcome.notifications, outcome.deliveries) > 0
    assert outcome.injections.total() >= INJECTIONS - 2  # Restarting processes are skipped.
