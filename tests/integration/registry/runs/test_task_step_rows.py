"""How task steps appear in Temporal's UI, and how they hear of their work items."""

import asyncio
import json
from collections import Counter
from dataclasses import replace
from datetime import timedelta
from typing import Any
from unittest.mock import AsyncMock
from uuid import UUID

import pytest
from temporalio.api.history.v1 import HistoryEvent
from temporalio.client import WorkflowFailureError

from activities import runs as run_activities
from lanes.tasks import backlogs
from runlane.processes import command_relay
from runlane.processes.command_relay import relay_once
from runlane.registry.jobs import slow_steps
from runlane.work.applications import register_kinds
from runlane.work.model import ClaimRef, WorkClaimRequest
from tests.support.registry.run_harness import RunHarness, drop_duration
from tests.support.registry.task_steps import KINDS, define, echo, fake_queue_worker, lanes
from tests.support.waiting import until
from tests.support.work.single_claims import claim_items
from tests.support.work.work_queue_harness import QueueHarness
from workflows import run as run_workflow
from workflows.timeline import JOB_RETRIES

pytestmark = pytest.mark.integration

STEPS = 20
MAX_EVENTS_PER_STEP = 8
MAX_EVENTS_PER_QUICK_RUN = 12
MAX_OTHER_ROWS_PER_STEP = 2
PAYLOAD = "a customer's address"
_ROW_KINDS = ("activity_task_scheduled", "marker_recorded", "timer_started", "workflow_execution_signaled")


def build_chain(count: int) -> dict[str, Any]:
    return {f"s{n}": echo(*([f"s{n - 1}"] if n else []), value=PAYLOAD) for n in range(count)}


def get_kind(event: HistoryEvent) -> str:
    return str(event.WhichOneof("attributes")).removesuffix("_event_attributes")


def read_rows(events: list[HistoryEvent]) -> list[tuple[str, str, str]]:
    """Return the label, the kind of ending and the result or error of each activity, in order."""
    rows = {}
    for event in events:
        kind, details = get_kind(event), getattr(event, str(event.WhichOneof("attributes")))
        if kind == "activity_task_scheduled":
            rows[event.event_id] = (json.loads(event.user_metadata.summary.data), "open", "")
        elif kind in ("activity_task_completed", "activity_task_failed", "activity_task_canceled"):
            label, ending = rows[details.scheduled_event_id][0], kind.removeprefix("activity_task_")
            text = details.failure.message if ending == "failed" else ""
            if ending == "completed":
                text = json.loads(details.result.payloads[0].data or "null") or ""
            rows[details.scheduled_event_id] = (label, ending, text)
    return list(rows.values())


async def read_events(harness: RunHarness, run_id: UUID) -> list[HistoryEvent]:
    return list((await harness.handle(run_id).fetch_history()).events)


async def register_tasks(harness: RunHarness) -> None:
    async with harness.pool.acquire() as conn, conn.transaction():
        await register_kinds(conn, KINDS, "test")


async def claim(harness: RunHarness) -> ClaimRef:
    await harness.until("SELECT true FROM work_items WHERE status = 'runnable'")
    request = WorkClaimRequest("test", {"general": 1}, {each.name: timedelta(minutes=5) for each in KINDS})
    async with harness.pool.acquire() as conn, conn.transaction():
        # A claim would skip an item that the loop is marking as seen. A real worker tries again.
        await conn.execute("SELECT FROM work_items WHERE status = 'runnable' FOR NO KEY UPDATE")
        return (await claim_items(conn, request))[0].ref


def read_local_activities(events: list[HistoryEvent]) -> list[str]:
    markers = (event.marker_recorded_event_attributes for event in events)
    recorded = (marker.details["data"].payloads[0].data for marker in markers if marker.marker_name)
    return [json.loads(data)["activity_type"] for data in recorded]


@pytest.fixture
def slow_tasks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Treat every task as one that outlasts the wait of its local activity."""
    monkeypatch.setattr(run_workflow, "SLOW_STEP_S", 0)


@pytest.fixture
def quick_tasks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a busy machine from turning quick tasks into slow ones."""
    monkeypatch.setattr(run_workflow, "SLOW_STEP_S", 7)
    monkeypatch.setattr(run_activities, "SLOW_STEP_S", 7)
    monkeypatch.setattr(run_workflow, "MAX_WORKFLOW_TASK_S", 7)


@pytest.mark.core
@pytest.mark.usefixtures("quick_tasks")
async def test_quick_steps_are_named_local_activities_and_need_no_signal(run_harness: RunHarness) -> None:
    async with fake_queue_worker(run_harness), lanes(run_harness):
        run_id = await run_harness.start(define(**build_chain(3)))
        outcome = await run_harness.handle(run_id).result()

    events = await read_events(run_harness, run_id)
    assert read_local_activities(events) == ["advance_run", "step s0", "step s1", "step s2"]
    kinds = Counter(map(get_kind, events))
    assert (kinds["workflow_execution_signaled"], kinds["activity_task_scheduled"]) == (0, 0)
    assert len(events) <= MAX_EVENTS_PER_QUICK_RUN
    assert drop_duration(outcome.steps[0]) == "Step s0 completed."
    assert "customer" not in str(events)


@pytest.mark.usefixtures("quick_tasks")
async def test_quick_step_that_fails_gets_a_failed_row(run_harness: RunHarness) -> None:
    async with fake_queue_worker(run_harness):
        run_id = await run_harness.start(define(a=echo(), b=echo("a", fails=True)))
        assert await run_harness.wait_for_result(run_id) == "failed"

    ((label, ending, _),) = read_rows(await read_events(run_harness, run_id))
    assert (drop_duration(label).startswith("Step b failed"), ending) == (True, "failed")


@pytest.mark.slow
async def test_cancellation_in_temporal_stops_a_chain_of_quick_steps(run_harness: RunHarness) -> None:
    """Each step takes at least 0.4 s, so 13 of them exceed the five seconds that the guide promises."""
    queue = QueueHarness(run_harness.pool, run_harness.workspace_id)

    async def work() -> None:
        while True:
            ref = await claim(run_harness)
            await asyncio.sleep(0.4)
            await queue.complete(ref)

    await register_tasks(run_harness)
    async with lanes(run_harness):
        run_id = await run_harness.start(define(**build_chain(STEPS)))
        working = asyncio.create_task(work())
        await run_harness.handle(run_id).cancel()
        try:
            assert await run_harness.wait_for_result(run_id) == "cancelled"
        finally:
            working.cancel()

    assert (await run_harness.count_jobs(run_id)).get("completed", 0) < 13


@pytest.mark.slow
@pytest.mark.usefixtures("slow_tasks")
async def test_slow_step_of_a_chain_is_one_row_and_few_events(run_harness: RunHarness) -> None:
    chain = build_chain(STEPS)
    async with fake_queue_worker(run_harness):
        run_id = await run_harness.start(define(**chain))
        await run_harness.until("SELECT status = 'running' FROM job_histories")
        async with lanes(run_harness):
            await run_harness.wait_for_result(run_id)

    events = await read_events(run_harness, run_id)
    kinds = Counter(map(get_kind, events))
    assert [(label, ending, drop_duration(text)) for label, ending, text in read_rows(events)] == [
        (
            f"{step}: task:steps.echo",
            "completed",
            f"Step {step} completed.",
        )
        for step in chain
    ]
    assert len(events) <= MAX_EVENTS_PER_STEP * STEPS
    assert sum(kinds[kind] for kind in _ROW_KINDS) - STEPS <= MAX_OTHER_ROWS_PER_STEP * STEPS
    assert "customer" not in str(events)


@pytest.mark.slow
async def test_approval_keeps_one_row_and_one_timer_while_other_steps_pass(run_harness: RunHarness) -> None:
    async with fake_queue_worker(run_harness), lanes(run_harness):
        run_id = await run_harness.start(define(gate={"run": "approval"}, **build_chain(3)))
        await run_harness.until("SELECT status = 'completed' FROM run_steps WHERE step_id = 's2'")
        await run_harness.cancel(run_id)
        await run_harness.wait_for_result(run_id)

    events = await read_events(run_harness, run_id)
    timers = [
        json.loads(each.user_metadata.summary.data) for each in events if get_kind(each) == "timer_started"
    ]
    assert [label for label in timers if "rows" not in label] == ["Timeout of step gate"]
    ((label, ending, text),) = (row for row in read_rows(events) if "gate" in row[0])
    assert (label, ending) == ("gate: approval", "failed")
    assert drop_duration(text) == "Step gate cancelled."


@pytest.mark.slow
@pytest.mark.usefixtures("slow_tasks")
@pytest.mark.parametrize(("failures", "status"), [(2, "completed"), (3, "failed")])
async def test_attempts_of_a_task_count_for_its_job_and_run(
    run_harness: RunHarness, failures: int, status: str
) -> None:
    queue = QueueHarness(run_harness.pool, run_harness.workspace_id)
    await register_tasks(run_harness)
    async with lanes(run_harness):
        run_id = await run_harness.start(define(a=echo()))
        await run_harness.until("SELECT status = 'running' FROM job_histories")
        await queue.fail(await claim(run_harness), transient=True)
        await run_harness.until("SELECT (status, attempt, failures) = ('in_progress', 1, 1) FROM jobs")
        for _ in range(failures - 1):
            await queue.fail(await claim(run_harness), transient=True)
        if status == "completed":
            await queue.complete(await claim(run_harness))
        assert await run_harness.wait_for_result(run_id) == status

    assert await run_harness.row("SELECT attempt, failures FROM jobs") == (3, failures)
    retried = "SELECT array_agg(data ->> 'attempt' ORDER BY id) FROM outbox WHERE type = 'job.retried'"
    assert await run_harness.value(retried) == ["1", "2"]
    assert (await run_harness.handle(run_id).describe()).typed_search_attributes[JOB_RETRIES] == 2
    _, ending, text = read_rows(await read_events(run_harness, run_id))[-1]
    assert (ending, drop_duration(text).endswith(". Attempts: 3.")) == (status, True)


@pytest.mark.slow
@pytest.mark.usefixtures("slow_tasks")
async def test_outcome_gets_its_own_row_if_the_open_one_cannot_be_ended(
    run_harness: RunHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run_activities, "_end_row", AsyncMock(return_value=False))
    async with fake_queue_worker(run_harness), lanes(run_harness):
        run_id = await run_harness.start(define(a=echo(), b=echo("a", fails=True)))
        assert await run_harness.wait_for_result(run_id) == "failed"

    label, ending, _ = read_rows(await read_events(run_harness, run_id))[-1]
    assert (label.startswith("Step b failed"), ending) == (True, "failed")


@pytest.mark.slow
async def test_reset_repeats_no_step(run_harness: RunHarness) -> None:
    async with fake_queue_worker(run_harness), lanes(run_harness):
        run_id = await run_harness.start(define(a=echo(), b=echo("a", holds=True), c=echo("b")))
        await run_harness.until("SELECT true FROM jobs WHERE step_id = 'b' AND status = 'in_progress'")
        owner = await run_harness.value("SELECT owner FROM job_histories")
        await run_harness.reset(run_id)
        await run_harness.until("SELECT owner <> $1 FROM job_histories", owner)
        held = "SELECT workspace_id, id, lease_token FROM work_items WHERE status = 'running'"
        ref = ClaimRef(*(await run_harness.pool.fetch(held))[0])
        await QueueHarness(run_harness.pool, run_harness.workspace_id).complete(ref)
        assert await run_harness.wait_for_result(run_id) == "completed"

    assert await run_harness.row("SELECT count(*), max(attempt) FROM work_items") == (3, 1)


async def test_summary_links_to_the_console_and_the_input_only_names_the_run(
    idle_harness: RunHarness,
) -> None:
    definition = replace(define(a={"run": "approval"}), name="[a](b)")
    run_id = await idle_harness.begin(definition)

    await relay_once(idle_harness.pool, idle_harness.temporal, idle_harness.limits, "https://runlane.test")

    started, *_ = await read_events(idle_harness, run_id)
    assert json.loads(started.user_metadata.summary.data) == (
        rf"\[a\](b): h1.lab.test · [Open in Runlane](https://runlane.test/console/runs/{run_id})"
    )
    (given,) = started.workflow_execution_started_event_attributes.input.payloads
    assert list(json.loads(given.data)) == ["name", "run_id", "workspace_id"]


async def claim_when_shown(harness, run_id, rows):
    """Claim an item once Temporal has this many of the run's activities open."""

    async def are_open():
        return len((await harness.handle(run_id).describe()).raw_description.pending_activities) >= rows

    await until(are_open)
    return await claim(harness)


@pytest.mark.usefixtures("slow_tasks")
@pytest.mark.parametrize("status", ["completed", "failed", "cancelled"])
async def test_slow_step_ends_without_a_poll_and_if_it_succeeds_without_a_signal(
    run_harness, monkeypatch, status
):
    for name in ("TASK_POLL_INTERVAL", "CHANGED_STEP_DELAY", "POLL_INTERVAL"):
        monkeypatch.setattr(backlogs, name, timedelta(hours=1))
    monkeypatch.setattr(slow_steps, "GROUP_DELAY", timedelta(hours=1))
    passes = AsyncMock(wraps=slow_steps.get_overview)
    monkeypatch.setattr(slow_steps, "get_overview", passes)
    queue = QueueHarness(run_harness.pool, run_harness.workspace_id)
    await register_tasks(run_harness)
    async with lanes(run_harness):
        await until(lambda: passes.await_count)  # The loop listens.
        run_id = await run_harness.start(define(a=echo()))
        ref = await claim_when_shown(run_harness, run_id, 1)

        if status == "cancelled":
            await queue.cancel(ref.id)
        else:
            await (queue.complete if status == "completed" else queue.fail)(ref)

        await run_harness.wait_for_result(run_id)

    assert await run_harness.value("SELECT status FROM jobs") == status
    kinds = Counter(map(get_kind, await read_events(run_harness, run_id)))
    assert kinds["workflow_execution_signaled"] == (status != "completed")


@pytest.mark.usefixtures("slow_tasks")
async def test_parallel_slow_steps_each_have_one_completed_activity(run_harness):
    queue = QueueHarness(run_harness.pool, run_harness.workspace_id)
    await register_tasks(run_harness)
    async with lanes(run_harness):
        run_id = await run_harness.start(define(a=echo(), b=echo(), c=echo()))
        await queue.complete(*[await claim_when_shown(run_harness, run_id, 3) for _ in range(3)])
        assert await run_harness.wait_for_result(run_id) == "completed"

    rows = read_rows(await read_events(run_harness, run_id))
    assert [row[:2] for row in rows] == [(f"{step}: task:steps.echo", "completed") for step in "abc"]


@pytest.mark.usefixtures("slow_tasks")
async def test_activity_that_is_completed_too_early_ends_no_step_and_is_opened_again(run_harness):
    await register_tasks(run_harness)
    async with lanes(run_harness):
        run_id = await run_harness.start(define(a=echo()))
        ref = await claim_when_shown(run_harness, run_id, 1)
        row = run_harness.temporal.get_async_activity_handle(
            workflow_id=f"run/{run_id}", activity_id="step/a"
        )
        await row.complete("by hand")

        async def is_open_again():
            return [row[1] for row in read_rows(await read_events(run_harness, run_id))] == [
                "completed",
                "open",
            ]

        await until(is_open_again)
        assert await run_harness.value("SELECT status FROM run_steps") == "running"
        await QueueHarness(run_harness.pool, run_harness.workspace_id).complete(ref)
        assert await run_harness.wait_for_result(run_id) == "completed"


@pytest.mark.usefixtures("slow_tasks")
async def test_lost_completion_is_repeated(run_harness, monkeypatch):
    monkeypatch.setattr(slow_steps, "REPEAT_AFTER", timedelta(seconds=0.5))
    monkeypatch.setattr(
        command_relay, "_complete_step", AsyncMock(side_effect=lambda _, sent: bool(sent.payload))
    )
    async with fake_queue_worker(run_harness), lanes(run_harness):
        run_id = await run_harness.start(define(a=echo(), b=echo("a")))
        assert await run_harness.wait_for_result(run_id) == "completed"


@pytest.mark.slow
@pytest.mark.usefixtures("slow_tasks")
async def test_row_that_is_never_ended_leaves_no_workflow_open(run_harness, monkeypatch):
    monkeypatch.setattr(command_relay, "_complete_step", AsyncMock(return_value=False))
    monkeypatch.setattr(run_activities, "_end_row", AsyncMock(return_value=True))
    await register_tasks(run_harness)
    async with lanes(run_harness):
        run_id = await run_harness.start(define(a=echo()))
        ref = await claim_when_shown(run_harness, run_id, 1)
        await QueueHarness(run_harness.pool, run_harness.workspace_id).complete(ref)
        assert await run_harness.wait_for_result(run_id) == "completed"

    assert [row[1] for row in read_rows(await read_events(run_harness, run_id))] == ["open"]


async def test_lone_wait_is_shown_by_its_timer_alone(run_harness):
    async with lanes(run_harness):
        run_id = await run_harness.start(define(nap={"run": "wait", "config": {"duration": "1s"}}))
        assert await run_harness.wait_for_result(run_id) == "completed"

    events = await read_events(run_harness, run_id)
    timers = [event for event in events if get_kind(event) == "timer_started"]
    assert (read_rows(events), json.loads(timers[0].user_metadata.summary.data)) == ([], "End of step nap")


@pytest.mark.slow
@pytest.mark.parametrize("outcome", ["completed", "failed"])
async def test_failure_says_how_the_compensations_ended(run_harness: RunHarness, outcome: str) -> None:
    refund = echo(fails=outcome == "failed") | {"undoes": "charge"}
    refund.pop("needs", None)
    async with fake_queue_worker(run_harness), lanes(run_harness):
        run_id = await run_harness.start(
            define(charge=echo(), refund=refund, ship=echo("charge", fails=True))
        )
        with pytest.raises(WorkflowFailureError) as failure:
            await run_harness.handle(run_id).result()

    assert str(failure.value.cause).endswith(f" Compensations: refund {outcome}.")
