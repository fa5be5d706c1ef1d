"""A run's workflow that cannot progress is reported and replaced."""

from dataclasses import replace
from datetime import timedelta
from uuid import UUID

import pytest
from temporalio import workflow
from temporalio.client import WorkflowExecutionStatus

from activities.results import EndedBatch, FinalizeInput
from api.health.model import CheckLevel
from runlane.core import names
from runlane.core.config import DispatchLimits
from runlane.maintenance import workflow_health
from runlane.maintenance.model import SweepCounts, SweepPart
from runlane.maintenance.workflow_health import find_problem
from runlane.registry.definitions.model import parse_definition
from runlane.settings import Settings
from tests.replay.nondeterministic_workflows import ExtraCommandRunWorkflow, ExtraCommandShard
from tests.support.api_harness import Caller
from tests.support.cli import Terminal
from tests.support.health import run_check
from tests.support.registry.run_harness import RunHarness, graph
from tests.support.registry.sweep_harness import SweepHarness
from tests.support.registry.sweep_jobs import completed
from tests.support.waiting import until
from workflows import dispatcher
from workflows.run import RunWorkflow
from workflows.shard import StepShard

pytestmark = [pytest.mark.integration, pytest.mark.slow]

AGE_RUNS = "UPDATE job_histories SET created_at = created_at - interval '1 hour'"


async def start_with_another_version(harness: RunHarness, culprit: str = "run") -> UUID:
    """Start a run whose workflow or shard has a history that the current code cannot replay."""
    workflows = [ExtraCommandRunWorkflow, StepShard] if culprit == "run" else [RunWorkflow, ExtraCommandShard]
    old = replace(harness, workflows=workflows, limits=DispatchLimits(budget=1, open_shards=1))
    async with old.workers():
        run_id = await old.start(graph(a=[]), count=2)
        await old.until("SELECT count(*) = 2 FROM dispatches")
        shard = old.temporal.get_workflow_handle(names.shard_workflow_id(run_id, "a", 0))

        async def is_waiting() -> bool:
            return bool((await shard.describe()).raw_description.pending_activities)

        await until(is_waiting)
    await (old.handle(run_id) if culprit == "run" else shard).signal(names.NUDGE_SIGNAL)
    return run_id


@pytest.mark.api_with_temporal
@pytest.mark.parametrize("culprit", ["run", "shard"])
async def test_nondeterminism_is_reported_and_resume_replaces_the_workflow(
    idle_harness: RunHarness, caller: Caller, terminal: Terminal, culprit: str
) -> None:
    harness = replace(idle_harness, workspace_id=caller.workspace_id)
    run_id = await start_with_another_version(harness, culprit)
    async with harness.workers():
        await until(lambda: find_problem(harness.temporal, run_id))
        shown = await terminal.run("run", "show", str(run_id))
        explained = await terminal.run("run", "explain", str(run_id))

        await terminal.run("run", "resume", str(run_id))
        await harness.relay()
        async with harness.host(completed):
            assert await harness.wait_for_result(run_id) == "completed"

    for text in (shown.out, explained.out):
        assert "nondeterminism error" in text
        assert f"runlane run resume {run_id}" in text
        assert ("has a shard" in text) is (culprit == "shard")


@pytest.mark.parametrize("culprit", ["run", "shard"])
async def test_sweep_replaces_a_stuck_workflow(
    idle_harness: RunHarness, sweeps: SweepHarness, settings: Settings, culprit: str
) -> None:
    run_id = await start_with_another_version(idle_harness, culprit)
    await sweeps.pool.execute(AGE_RUNS)
    async with idle_harness.workers():
        await until(lambda: find_problem(sweeps.temporal, run_id))

        assert await sweeps.sweep(SweepPart.LOST_WORKFLOWS) == SweepCounts(1, 1)
        check = await run_check(settings, "run workflows")
        await sweeps.relay()
        async with idle_harness.host(completed):
            assert await idle_harness.wait_for_result(run_id) == "completed"

    assert check.level is CheckLevel.FAIL
    assert "nondeterminism error" in check.detail
    assert f"runlane run resume {run_id}" in check.detail
    assert ("has a shard" in check.detail) is (culprit == "shard")
    assert (await run_check(settings, "run workflows")).level is CheckLevel.OK


async def test_sweep_replaces_a_waiting_runs_workflow_that_gets_stuck_when_it_is_woken(
    idle_harness: RunHarness, sweeps: SweepHarness
) -> None:
    old = replace(idle_harness, workflows=[ExtraCommandRunWorkflow])
    async with old.workers():
        run_id = await old.start(parse_definition({"name": "n", "jobs": {"a": {"run": "approval"}}}), count=0)
        await old.until("SELECT status = 'in_progress' FROM jobs")
        await old.until_timer(run_id)
    await sweeps.pool.execute(AGE_RUNS)
    await sweeps.pool.execute("UPDATE jobs SET due_at = now()")
    async with idle_harness.workers():
        await idle_harness.handle(run_id).signal(names.NUDGE_SIGNAL)  # In place of its timer.
        await until(lambda: find_problem(sweeps.temporal, run_id))

        assert await sweeps.sweep(SweepPart.LOST_WORKFLOWS) == SweepCounts(1, 1)
        await sweeps.relay()
        await idle_harness.until("SELECT reason = 'not_approved' FROM jobs")


async def test_sweep_ends_the_stuck_workflow_of_a_cancelled_run(
    idle_harness: RunHarness, sweeps: SweepHarness
) -> None:
    run_id = await start_with_another_version(idle_harness)
    await idle_harness.cancel(run_id)

    async def sweep_terminates_it() -> bool:
        await sweeps.sweep(SweepPart.LOST_WORKFLOWS)
        return (await idle_harness.handle(run_id).describe()).status is WorkflowExecutionStatus.TERMINATED

    async with idle_harness.workers():
        await until(sweep_terminates_it)


async def test_resume_keeps_a_healthy_workflow(run_harness: RunHarness) -> None:
    run_id = await run_harness.start(graph(a=[]))
    before = await run_harness.handle(run_id).describe()

    await run_harness.start_again(run_id)

    assert (await run_harness.handle(run_id).describe()).run_id == before.run_id


@pytest.mark.parametrize("culprit", ["run", "shard"])
async def test_error_in_the_finalizer_fails_the_workflow_task(
    idle_harness: RunHarness, monkeypatch: pytest.MonkeyPatch, culprit: str
) -> None:
    def fail(batches: list[EndedBatch]) -> FinalizeInput:
        if (workflow.info().parent is None) is (culprit == "run"):
            raise KeyError("planted")
        return FinalizeInput(batches)

    monkeypatch.setattr(workflow_health, "MAX_FAILURES", 1)
    harness = replace(idle_harness, limits=DispatchLimits(budget=1, open_shards=1))
    async with harness.workers(), harness.host(completed):
        monkeypatch.setattr(dispatcher, "FinalizeInput", fail)
        run_id = await harness.start(graph(a=[]), count=2)
        await until(lambda: find_problem(harness.temporal, run_id))
        problem = await find_problem(harness.temporal, run_id)

    assert problem
    assert problem.needs_new_workflow
    assert "keeps failing its workflow task" in problem.cause


async def test_missing_core_worker_is_reported_but_replaces_nothing(
    idle_harness: RunHarness, sweeps: SweepHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(workflow_health, "MAX_TASK_WAIT", timedelta(0))
    run_id = await idle_harness.start(graph(a=[]))
    await sweeps.pool.execute(AGE_RUNS)

    problem = await find_problem(sweeps.temporal, run_id)

    assert problem
    assert "runlane admin serve core" in problem.remedy
    assert await sweeps.sweep(SweepPart.LOST_WORKFLOWS) == SweepCounts(1, 0)
    assert not await sweeps.pool.fetch("SELECT FROM parked_units"), "Load looks the same."


async def test_unchecked_workflow_is_not_shown_as_healthy(
    idle_harness: RunHarness, caller: Caller, terminal: Terminal
) -> None:
    run_id = await replace(idle_harness, workspace_id=caller.workspace_id).begin(graph(a=[]))

    assert "workflow was not checked" in (await terminal.run("run", "show", str(run_id))).out
