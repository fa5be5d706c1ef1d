"""Replay of the stored histories with the current workflow code.

A workflow is replayed whenever it moves to another core worker. If a change of its commands is intended,
delete the histories that no longer replay, and run `make record-histories`.
"""

import re
from typing import Final

import pytest
from temporalio import workflow
from temporalio.contrib.opentelemetry import TracingInterceptor

from tests.replay.nondeterministic_workflows import ExtraCommandRunWorkflow
from tests.replay.record import IDENTITY
from tests.replay.scenarios import SCENARIOS
from tests.support.histories import STORED, get_workflow_type, replay
from workflows.registration import WORKFLOWS
from workflows.shard import StepShard

_HOST_DETAILS: Final = re.compile(r'"stackTrace"|Traceback|\.py\b|://|password|"\d+@')


@pytest.mark.invariant
@pytest.mark.parametrize("name", STORED)
async def test_stored_history_replays(name: str) -> None:
    await replay(STORED[name])


@pytest.mark.slow
@pytest.mark.parametrize("name", {get_workflow_type(text): name for name, text in STORED.items()}.values())
async def test_history_recorded_without_tracing_replays_with_it(name: str) -> None:
    await replay(STORED[name], interceptors=[TracingInterceptor()])


async def test_every_workflow_has_a_stored_history() -> None:
    names = {workflow._Definition.must_from_class(cls).name for cls in WORKFLOWS}

    assert names == {get_workflow_type(text) for text in STORED.values()}


async def test_stored_histories_are_those_of_the_scenarios() -> None:
    expected = {name for scenario in SCENARIOS for name in scenario.histories}

    assert expected == STORED.keys()


async def test_workflow_with_an_extra_command_does_not_replay() -> None:
    with pytest.raises(workflow.NondeterminismError):
        await replay(STORED["run_completed"], [ExtraCommandRunWorkflow, StepShard])


async def test_history_with_another_activity_does_not_replay() -> None:
    stored = STORED["run_completed"]
    edited = stored.replace('"activityType":{"name":"run_batch"}', '"activityType":{"name":"run_job"}', 1)
    assert edited != stored

    with pytest.raises(workflow.NondeterminismError):
        await replay(edited)


async def test_history_with_two_activities_swapped_does_not_replay() -> None:
    stored = STORED["run_completed"]
    first, second = re.findall(r'"activityId":"([0-9a-f-]{36})"', stored)[1:3]
    edited = stored.replace(first, "swapped").replace(second, first).replace("swapped", second)
    assert edited != stored

    with pytest.raises(workflow.NondeterminismError):
        await replay(edited)


@pytest.mark.parametrize("name", STORED)
async def test_stored_history_contains_no_host_details(name: str) -> None:
    text = STORED[name]

    assert set(re.findall(r'"identity":"([^"]*)"', text)) <= {IDENTITY, "history-service"}
    assert _HOST_DETAILS.findall(text) == []
