"""The status, failure, labels and details with which a run appears in Temporal's UI."""

import json
from dataclasses import replace
from uuid import UUID, uuid4

import pytest
from temporalio.api.sdk.v1 import WorkflowMetadata
from temporalio.client import WorkflowExecutionStatus, WorkflowFailureError
from temporalio.common import SearchAttributeKey
from temporalio.exceptions import ApplicationError

from runlane.bridge.bus.audit import AuditContext, StepIdentity
from runlane.core.config import DispatchLimits
from runlane.core.outcomes import Outcome
from runlane.db.commands import RunLabel
from runlane.maintenance.model import SweepCounts, SweepPart
from runlane.registry.inspection.job_counts import JobCount, sum_counts
from runlane.registry.runs.cancel import cancel_run, cancel_step
from runlane.registry.scan_jobs.claims import ClaimedJobRow
from tests.support.registry.run_harness import RunHarness, drop_duration, graph
from tests.support.registry.sweep_harness import SweepHarness
from tests.support.registry.sweep_jobs import completed
from tests.support.scanner.scan_host import FakeResult
from tests.support.waiting import until
from workflows import starters
from workflows.starters import DEFINITION, TARGETS
from workflows.timeline import JOB_RETRIES, RUN_STATUS

pytestmark = [pytest.mark.integration, pytest.mark.slow]

KEY = "order/7"
HOST_TEXT = "words of a scanned host"


def fail_first_host(step_id: str, job: ClaimedJobRow) -> FakeResult:
    return FakeResult(Outcome.FATAL, error=HOST_TEXT) if job.spec["host"] == "h1.lab.test" else FakeResult()


def time_out_once(step_id: str, job: ClaimedJobRow) -> FakeResult:
    return FakeResult(Outcome.TIMED_OUT, error=HOST_TEXT) if job.attempt == 1 else FakeResult()


async def read_labels(harness: RunHarness, run_id: UUID) -> list[str]:
    """Return the labels of the timeline, without those of local activities."""
    events = (await harness.handle(run_id).fetch_history()).events
    events = [event for event in events if not event.HasField("marker_recorded_event_attributes")]
    return [json.loads(data) for event in events if (data := event.user_metadata.summary.data)]


def describe_steps(labels: list[str]) -> list[str]:
    return [drop_duration(label) for label in labels if label.startswith("Step ")]


async def read_details(harness: RunHarness, run_id: UUID) -> str:
    found = await harness.handle(run_id).query("__temporal_workflow_metadata", result_type=WorkflowMetadata)
    return str(found.current_details)


@pytest.mark.parametrize("budget", [200, 1], ids=["alone", "with shards"])
async def test_failed_run_fails_its_workflow_with_the_step_and_reason(
    run_harness: RunHarness, budget: int
) -> None:
    harness = replace(run_harness, limits=DispatchLimits(budget=budget, open_shards=1))
    async with harness.host(fail_first_host):
        run_id = await harness.start(graph(a=[], b=["a"]), count=3)
        with pytest.raises(WorkflowFailureError) as failure:
            await harness.handle(run_id).result()

    cause, jobs = failure.value.cause, "2 completed, 1 failed (the tool failed with a permanent error)"
    assert isinstance(cause, ApplicationError)
    assert cause.non_retryable
    assert drop_duration(cause.message) == f"Step a (noop) failed. Jobs: {jobs}."
    assert cause.message in await read_labels(harness, run_id)
    assert f"- {cause.message}\n- Skipped steps: b." == await read_details(harness, run_id)
    assert HOST_TEXT not in str(list((await harness.handle(run_id).fetch_history()).events))


async def test_failure_names_its_reason_but_quotes_nothing(run_harness: RunHarness) -> None:
    def tool(step_id: str, job: ClaimedJobRow) -> FakeResult:
        return FakeResult(Outcome.FATAL, error=f"LookupError: {HOST_TEXT}")

    async with run_harness.host(tool):
        run_id = await run_harness.start(graph(a=[], b=["a"], c=["b"]), count=6)
        with pytest.raises(WorkflowFailureError) as failure:
            await run_harness.handle(run_id).result()

    cause, handle = failure.value.cause, run_harness.handle(run_id)
    assert isinstance(cause, ApplicationError)
    assert (
        drop_duration(cause.message)
        == "Step a (noop) failed. Jobs: 6 failed (the tool failed with a permanent error)."
    )
    assert cause.details[0][:2] == [cause.message, "Skipped steps: b, c."]
    assert (await read_labels(run_harness, run_id))[-2:] == cause.details[0][:2]
    assert HOST_TEXT not in str(list((await handle.fetch_history()).events))
    attributes = (await handle.describe()).typed_search_attributes
    *targets, rest = attributes[TARGETS]
    assert (attributes[DEFINITION], len(targets), rest) == ("test", 3, "and more")
    assert all(each.endswith(".lab.test") for each in targets)


async def test_clean_run_completes_without_retries(run_harness: RunHarness) -> None:
    async with run_harness.host(completed):
        handle = run_harness.handle(await run_harness.start(graph(a=[]), count=2))
        outcome = await handle.result()

    assert describe_steps(outcome.steps) == ["Step a (noop) completed. Jobs: 2 completed."]
    assert (await handle.describe()).typed_search_attributes[JOB_RETRIES] == 0


@pytest.mark.parametrize("is_replaced", [False, True])
async def test_retries_are_counted_with_their_reason(run_harness: RunHarness, is_replaced: bool) -> None:
    async with run_harness.host(time_out_once):
        run_id = await run_harness.start(graph(a=[]))
        handle = run_harness.handle(run_id)
        await run_harness.until_timer(run_id)
        if is_replaced:
            await handle.terminate()
            await run_harness.start_again(run_id)
        await run_harness.end_back_off(run_id)
        outcome = await handle.result()

    assert describe_steps(outcome.steps) == [
        "Step a (noop) completed. Jobs: 1 completed, 1 retry (the tool timed out)."
    ]
    assert outcome.steps[0] in await read_labels(run_harness, run_id)
    assert (await handle.describe()).typed_search_attributes[JOB_RETRIES] == 1


@pytest.mark.parametrize("subject", ["run", "step"])
async def test_cancelled_run_cancels_its_workflow_with_the_reason(
    run_harness: RunHarness, subject: str
) -> None:
    run_id = await run_harness.start(graph(a=[]), count=2)
    await run_harness.until("SELECT EXISTS (SELECT FROM dispatches)")
    if subject == "run":
        await run_harness.cancel(run_id)
    else:
        async with run_harness.pool.acquire() as conn, conn.transaction():
            step = StepIdentity(run_harness.workspace_id, run_id, "a")
            await cancel_step(conn, step, AuditContext(reason="enough"))
        await run_harness.relay()
    await run_harness.wait_for_result(run_id)

    described = await run_harness.handle(run_id).describe()
    assert described.status is WorkflowExecutionStatus.CANCELED
    assert described.typed_search_attributes[RUN_STATUS] == "cancelled"
    labels = await read_labels(run_harness, run_id)
    assert describe_steps(labels) == ["Step a (noop) cancelled. Jobs: 2 cancelled."]
    assert labels[-1] == "Run cancelled: enough"


@pytest.mark.parametrize("status", ["failed", "cancelled"])
async def test_sweep_does_not_restart_an_ended_run(
    run_harness: RunHarness, sweeps: SweepHarness, status: str
) -> None:
    run_id = await run_harness.start(graph(a=[]))
    if status == "cancelled":
        await run_harness.cancel(run_id)
    async with run_harness.host(fail_first_host):
        assert await run_harness.wait_for_result(run_id) == status
    await sweeps.pool.execute("UPDATE job_histories SET created_at = created_at - interval '1 hour'")

    assert await sweeps.sweep(SweepPart.LOST_WORKFLOWS) == SweepCounts()


async def test_large_cancellation_counts_all_jobs_and_shortens_its_reason(run_harness: RunHarness) -> None:
    run_id = await run_harness.start(graph(a=[]), count=1_010)
    await run_harness.until("SELECT admitted_at IS NOT NULL FROM run_steps")
    async with run_harness.pool.acquire() as conn, conn.transaction():
        await cancel_run(conn, run_harness.workspace_id, run_id, AuditContext(reason="停止 " * 100))
    await run_harness.relay()

    assert await run_harness.wait_for_result(run_id) == "cancelled"
    *labels, reason = await read_labels(run_harness, run_id)
    assert describe_steps(labels) == ["Step a (noop) cancelled. Jobs: 1,010 cancelled."]
    assert reason.endswith("停止 ...")


async def test_details_show_the_blocked_reason(run_harness: RunHarness) -> None:
    run_id = await run_harness.start(graph(a=[]), count=2)

    async def is_blocked() -> bool:
        return "no live worker for the toolset probe" in await read_details(run_harness, run_id)

    await until(is_blocked)
    assert "Step a (noop) running. Jobs left: 2." in await read_details(run_harness, run_id)
    assert "Blocked: no live worker for the toolset probe" in await read_labels(run_harness, run_id)


def test_counts_keep_only_known_reason_codes() -> None:
    assert sum_counts([JobCount("a", "failed", HOST_TEXT, 1)]) == [JobCount("a", "failed", "", 1)]


@pytest.mark.parametrize("mode", ["off", "on", "unregistered"])
async def test_key_reaches_temporal_only_on_request_and_never_fails_a_start(idle_harness, monkeypatch, mode):
    if mode == "unregistered":
        monkeypatch.setattr(starters, "RUN_KEY", SearchAttributeKey.for_keyword("Unregistered"))
    run = starters.RunToStart(uuid4(), idle_harness.workspace_id, "manual", RunLabel("order", key=KEY))

    await starters.start_run_workflow(idle_harness.temporal, run, DispatchLimits(), with_key=mode != "off")

    handle = idle_harness.handle(run.run_id)
    attributes = (await handle.describe()).typed_search_attributes
    await handle.terminate()
    assert attributes.get(starters.RUN_KEY) == (KEY if mode == "on" else None)
    assert (KEY in str(list((await handle.fetch_history()).events))) == (mode == "on")
