"""What an installation records: summaries and search attributes in Temporal, but no credentials."""

from collections.abc import AsyncIterator
from uuid import UUID

import pytest
import pytest_asyncio
from temporalio.api.enums.v1 import EventType
from temporalio.api.history.v1 import HistoryEvent

from runlane.core import names
from tests.e2e import planted_secrets
from tests.e2e.installation import Installation, open_installation, until
from tests.support.bus.receivers import receiver

pytestmark = pytest.mark.e2e

SUMMARIZED = {
    EventType.EVENT_TYPE_WORKFLOW_EXECUTION_STARTED,
    EventType.EVENT_TYPE_ACTIVITY_TASK_SCHEDULED,
    EventType.EVENT_TYPE_MARKER_RECORDED,
    EventType.EVENT_TYPE_TIMER_STARTED,
    EventType.EVENT_TYPE_START_CHILD_WORKFLOW_EXECUTION_INITIATED,
}


@pytest_asyncio.fixture(scope="module")
async def installation(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Installation]:
    """An installation whose dispatch budget is small enough to require child workflows."""
    settings = {"RUNLANE_DISPATCH_MAX_PER_WORKFLOW": "8", **planted_secrets.SETTINGS}
    async with open_installation(tmp_path_factory.mktemp("visible"), settings, slow_ms=0) as opened:
        yield opened


@pytest_asyncio.fixture(scope="module")
async def run_id(installation: Installation) -> UUID:
    """A run that has completed."""
    run_id = await installation.begin_scan("visible")
    await installation.assert_matches_lab(run_id)
    await installation.wait_workflow_ended(run_id)
    return run_id


async def fetch_events(installation: Installation, workflow_id: str) -> list[HistoryEvent]:
    handle = installation.temporal.get_workflow_handle(workflow_id)
    return [event async for event in handle.fetch_history_events()]


async def test_history_events_have_summaries(installation: Installation, run_id: UUID) -> None:
    events = await fetch_events(installation, names.run_workflow_id(run_id))
    children = [
        event.start_child_workflow_execution_initiated_event_attributes.workflow_id
        for event in events
        if event.event_type is EventType.EVENT_TYPE_START_CHILD_WORKFLOW_EXECUTION_INITIATED
    ]
    for child in children:
        events += await fetch_events(installation, child)
    summarized = [event for event in events if event.event_type in SUMMARIZED]

    assert children
    assert {event.event_type for event in summarized} >= SUMMARIZED - {EventType.EVENT_TYPE_TIMER_STARTED}
    assert [event for event in summarized if not event.user_metadata.summary.data] == []


async def test_finished_run_is_found_by_workspace_and_status(
    installation: Installation, run_id: UUID
) -> None:
    query = f"WorkspaceId='{installation.platform.workspace_id}' AND RunStatus='completed'"

    async def is_found() -> bool:
        ids = [workflow.id async for workflow in installation.temporal.list_workflows(query)]
        return names.run_workflow_id(run_id) in ids

    await until(is_found, 60)


@pytest.mark.usefixtures("run_id")  # The lab scan comes first, because it replaces all targets.
async def test_planted_secrets_appear_in_no_event_log_history_or_delivery(installation: Installation) -> None:
    async with receiver(planted_secrets.echo_headers) as endpoint:
        secrets = await planted_secrets.plant_secrets(installation, endpoint)
    records = await planted_secrets.collect_records(installation, endpoint)

    leaks = [
        (name, place) for name, secret in secrets.items() for place, text in records.items() if secret in text
    ]
    # These show that the credentials did reach the places that were searched.
    traces = [
        ("deliveries", "--password"),
        ("deliveries", "the password is ***"),
        ("stream", "--password"),
        ("log work", "curl -u ana:*** https"),
        ("table outbox", "curl -u ana:*** before"),
        ("table http_responses", "hello ***"),
        ("table delivery_attempts", "seen ***"),
        ("history RunWorkflow", "with --token ***"),
        ("history Deliver", str(installation.platform.workspace_id)),
    ]
    missing = [(place, trace) for place, trace in traces if trace not in records[place]]
    leaks.remove(("password in a name", "table job_histories"))  # A run keeps the name that it was given.
    assert (leaks, missing) == ([], [])
