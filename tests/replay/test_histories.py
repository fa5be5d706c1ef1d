"""Replay of the stored histories with the current workflow code.

Histories are never edited. If one stops replaying, guard the change with `workflow.patched()`; otherwise
workflows that are open during an upgrade would get stuck.
"""

import asyncio
import re
from typing import Final

import pytest
from temporalio import workflow
from temporalio.contrib.opentelemetry import TracingInterceptor

from tests.replay.nondeterministic_workflows import ExtraCommandRunWorkflow
from tests.replay.record import IDENTITY, MANIFEST, compute_digest
from tests.replay.scenarios import SCENARIOS
from tests.support.histories import STORED, get_workflow_type, replay
from workflows.registration import WORKFLOWS
from workflows.shard import StepShard

_HOST_DETAILS: Final = re.compile(r'"stackTrace"|Traceback|\.py\b|://|password|"\d+@')


_HAS_ORDER_OF_PYTHON_3_11: Final = {"run_hosts_flow"}
"""Histories whose order of commands depends on `asyncio.wait_for`, which `workflow.wait_condition` calls.

On Python 3.11, it woke its caller one turn of the event loop later than it does since 3.12. Version 0.3.0 ran
on both, and a history does not say on which, so no workflow code can replay both orders. We keep that of
0.3.0's images. The sweep replaces a workflow that has the other: see `test_upgrade_from_0_3_0.py`.
"""


async def _wait_one_turn_longer(future: asyncio.Future[object], timeout_s: float | None) -> object:
    async with asyncio.timeout(timeout_s):
        result = await future
        if timeout_s is not None:
            await asyncio.sleep(0)
        return result


@pytest.mark.invariant
@pytest.mark.parametrize("name", STORED)
async def test_stored_history_replays(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if name in _HAS_ORDER_OF_PYTHON_3_11:
        with pytest.raises(workflow.NondeterminismError):
            await replay(STORED[name])
        monkeypatch.setattr(asyncio, "wait_for", _wait_one_turn_longer)

    await replay(STORED[name])


@pytest.mark.slow
@pytest.mark.parametrize("name", {get_workflow_type(text): name for name, text in STORED.items()}.values())
async def test_history_recorded_without_tracing_replays_with_it(name: str) -> None:
    await replay(STORED[name], interceptors=[TracingInterceptor()])


async def test_every_workflow_has_a_stored_history() -> None:
    names = {workflow._Definition.must_from_class(cls).name for cls in WORKFLOWS}

    assert names == {get_workflow_type(text) for text in STORED.values()}


async def test_every_scenario_has_stored_histories() -> None:
    expected = {name for scenario in SCENARIOS for name in scenario.histories}

    assert expected <= STORED.keys()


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
def test_stored_history_matches_its_digest(name: str) -> None:
    recorded = [line.split("  ") for line in MANIFEST.read_text().splitlines()]
    digests = [digest for digest, file in recorded if file == f"{name}.json"]

    assert digests == [compute_digest(STORED[name])], "Restore this history, and record another beside it."


def test_no_stored_history_is_missing() -> None:
    recorded = {line.split("  ")[1] for line in MANIFEST.read_text().splitlines()}

    assert recorded == {f"{name}.json" for name in STORED}


@pytest.mark.parametrize("name", STORED)
async def test_stored_history_contains_no_host_details(name: str) -> None:
    text = STORED[name]

    assert set(re.findall(r'"identity":"([^"]*)"', text)) <= {IDENTITY, "history-service"}
    assert _HOST_DETAILS.findall(text) == []
