"""A short registry chaos run. `make chaos` runs a full one with a new seed."""

from pathlib import Path

import pytest

from runlane.local.embedded.fork_server import ForkServer
from tests.chaos.bounds import NEVER_S
from tests.chaos.containers import open_engine
from tests.chaos.linked_runs import KINDS
from tests.chaos.plan import plan
from tests.chaos.registry_run import KILL_AFTER_CHARGE, Plan, RegistryChaosRun
from tests.chaos.saga_runs import SAGAS
from tests.chaos.step_runs import RERUN, SCENARIOS
from tests.chaos.timings import measure_times
from tests.e2e.installation import open_installation

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.invariant]

SEED = 2_098
"""Its plan kills the queue worker, the lanes, the core worker, PostgreSQL and Temporal, among others."""
INJECTIONS = 30


def test_plan_is_deterministic() -> None:
    assert plan(7, 50) == plan(7, 50) != plan(8, 50)


async def test_invariants_hold_under_random_kills(tmp_path: Path, fork_server: ForkServer | None) -> None:
    planned = Plan(SEED, INJECTIONS, sagas=len(SAGAS), families=len(KINDS), gap_s=1.5)

    with open_engine() as engine:
        async with open_installation(
            tmp_path / "state", planned.settings(engine), fork_server=fork_server
        ) as installation:
            outcome = await RegistryChaosRun(installation, planned, engine).run()

    assert outcome.problems == []
    assert outcome.checks > 0
    assert outcome.actions.total() > 0
    assert set(outcome.step_runs) == {scenario.name for scenario in (*SCENARIOS, RERUN)}
    assert engine.containers is None or outcome.containers > 0
    started_twice = sum(saga.interruption == "start again" for saga in SAGAS)
    assert outcome.sagas["started"] == len(SAGAS) + started_twice
    assert outcome.sagas["refunded"] > 0
    assert outcome.families["parents"] + outcome.families["chains"] == len(KINDS)
    injected = outcome.injections.total() - outcome.injections[KILL_AFTER_CHARGE]
    assert injected >= INJECTIONS - 2  # Restarting processes are skipped.


async def test_all_release_and_cancel_timings_are_measured(fork_server: ForkServer | None) -> None:
    measured = (await measure_times(samples=1, under_load=False, fork_server=fork_server)).times

    assert len({times.name for times in measured}) == 7
    assert [problem for times in measured for problem in times.problems] == []
    assert [times.name for times in measured if times.values == [] or NEVER_S in times.values] == []
