"""Every code path that a scenario takes today is covered by a stored history.

Each scenario is run again and its command types are compared with those of the stored histories.
Which paths a live run takes depends on scheduling, so only `make record-histories` runs this module.
"""

from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import replace
from typing import Final

import pytest
import pytest_asyncio
from temporalio.client import Client, WorkflowHistory

from runlane.clients.storage import Storage
from runlane.db.connection import Pool
from runlane.settings import Settings
from tests.replay.description import describe
from tests.replay.nondeterministic_workflows import ExtraTimerRunWorkflow
from tests.replay.record import IDENTITY, Recorder
from tests.replay.scenarios import SCENARIOS, Scenario
from tests.support.databases import Database
from tests.support.histories import STORED, get_workflow_type, parse_history
from workflows.shard import StepShard

pytestmark = pytest.mark.integration

HINT: Final = (
    "No stored history has these commands. If the change is intended, delete the history and record it again."
)


@pytest_asyncio.fixture
async def recorder(settings: Settings, pool: Pool, database: Database) -> AsyncIterator[Recorder]:
    client = await Client.connect(
        settings.temporal_address, namespace=settings.temporal_namespace, identity=IDENTITY
    )
    yield Recorder(pool, database.owner, client, Storage(settings.storage))


def stored_commands(workflow_type: str) -> list[tuple[str, ...]]:
    """Describe each stored history of a workflow type."""
    return [
        describe(parse_history(text)) for text in STORED.values() if get_workflow_type(text) == workflow_type
    ]


def uncovered_commands(histories: Mapping[str, str]) -> dict[str, Sequence[str]]:
    """Return, per history, the commands that the closest stored history lacks.

    Missing commands are ignored, because on a busy machine a batch may end before it can be cancelled. Code
    that really drops a command fails the replay tests instead.
    """
    found: dict[str, Sequence[str]] = {}
    for name, text in histories.items():
        commands, stored = set(describe(parse_history(text))), stored_commands(get_workflow_type(text))
        new = min((commands - set(item) for item in stored), key=len)
        if new:
            found[name] = sorted(new)
    return found


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.histories[0])
async def test_stored_histories_cover_current_workflow_paths(scenario: Scenario, recorder: Recorder) -> None:
    assert uncovered_commands(await recorder.play(scenario)) == {}, HINT


async def test_change_without_a_history_of_its_own_is_caught(recorder: Recorder) -> None:
    planted = [ExtraTimerRunWorkflow, StepShard]

    histories = await replace(recorder, workflows=planted).play(SCENARIOS[0])

    assert uncovered_commands(histories).keys() == {"run_completed"}
    assert "timer: planted" in uncovered_commands(histories)["run_completed"]


def test_description_ignores_event_order_and_count() -> None:
    whole = parse_history(STORED["run_completed"])
    shuffled = WorkflowHistory(whole.workflow_id, [*whole.events[::-1], *whole.events])

    assert describe(whole) == describe(shuffled)
