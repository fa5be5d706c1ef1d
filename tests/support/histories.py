"""Load and replay the recorded workflow histories."""

from collections.abc import Sequence
from typing import Final

from temporalio.client import WorkflowHistory
from temporalio.worker import Interceptor, Replayer

from activities.conversion import DATA_CONVERTER
from tests.replay.record import FOLDER
from tests.replay.sandbox import SANDBOX
from workflows.registration import WORKFLOWS

STORED: Final = {path.stem: path.read_text() for path in sorted(FOLDER.glob("*.json"))}


def parse_history(text: str) -> WorkflowHistory:
    """Parse a JSON history, keeping its workflow id."""
    history = WorkflowHistory.from_json("unnamed", text)
    started = history.events[0].workflow_execution_started_event_attributes
    return WorkflowHistory(started.workflow_id, history.events)


def get_workflow_type(text: str) -> str:
    started = parse_history(text).events[0].workflow_execution_started_event_attributes
    return started.workflow_type.name


async def replay(
    text: str, workflows: Sequence[type] = WORKFLOWS, interceptors: Sequence[Interceptor] = ()
) -> None:
    """Replay a history in the sandbox.

    Debug mode disables the SDK's two-second deadlock detector, which a busy machine can trigger.
    """
    replayer = Replayer(
        workflows=workflows,
        workflow_runner=SANDBOX,
        interceptors=interceptors,
        data_converter=DATA_CONVERTER,
        debug_mode=True,
    )
    await replayer.replay_workflow(parse_history(text))
