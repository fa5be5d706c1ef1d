"""Steps whose tasks snooze: what people see, and how such steps are stopped."""

from typing import Any

import pytest

from tests.support.console.client import signed_in, text_of
from tests.support.registry.manual_runs import Flow
from tests.support.registry.task_steps import echo

pytestmark = pytest.mark.integration

UNDO = {"run": "task:steps.echo", "undoes": "poll", "handles_unknown": True}


async def snooze(flow: Flow, times: int = 1) -> None:
    for _ in range(times):
        await flow.queue.make_due()
        await flow.queue.snooze(*(item.ref for item in await flow.claim()))
    await flow.advance()


async def read_step(flow: Flow) -> Any:
    return (await flow.runs.get(flow.id))["steps"][0]


async def test_snoozed_step_is_not_shown_as_failing(flow: Flow) -> None:
    await flow.start(poll=echo())
    await flow.queue.fail((await flow.claim())[0].ref, transient=True)
    await snooze(flow, 3)

    step = await read_step(flow)
    assert step["display_status"] == "snoozed"
    assert step["status_text"].endswith("(snoozed 3 times).")
    for wait, count in {"time": 1, "retry": 0}.items():
        listed = await flow.runs.caller.http.get("/v1/runs", params={"waits_for": wait})
        assert len(listed.json()["items"]) == count
    async with signed_in(flow.runs.api, flow.runs.caller.workspace_id) as console:
        assert "snoozed" in text_of(await console.open("/work-items?kind=steps.echo")).lower()
        assert "The step asked to run again at" in text_of(await console.open(f"/runs/{flow.id}/steps/poll"))

    assert (await flow.post("steps/poll/retry")).is_success
    await flow.queue.fail((await flow.claim())[0].ref, transient=True)
    await flow.queue.make_due()
    await flow.complete()

    assert await flow.state() == ("completed", [])
    assert (await read_step(flow))["status_text"] == "Completed on attempt 3."
    retried = "SELECT array_agg((data ->> 'attempt')::int ORDER BY id) FROM outbox WHERE type = 'job.retried'"
    assert await flow.runs.harness.value(retried) == [1, 2]


async def test_snoozes_cause_no_events_and_wake_no_workflow(flow: Flow) -> None:
    await flow.start(poll=echo(), undo=UNDO)
    await snooze(flow)
    written = "SELECT (SELECT count(*) FROM outbox) + (SELECT count(*) FROM commands)"
    before = await flow.runs.harness.value(written)

    await snooze(flow, 3)

    assert await flow.runs.harness.value(written) == before


@pytest.mark.parametrize("has_crashed", [False, True])
async def test_cancelled_step_is_undone_only_after_an_unknown_outcome(flow: Flow, has_crashed: bool) -> None:
    await flow.start(poll=echo(), undo=UNDO)
    if has_crashed:
        await flow.queue.fail((await flow.claim())[0].ref, transient=True)
    await snooze(flow)

    await flow.post("cancel")

    assert len(await flow.complete()) == has_crashed
    assert await flow.state() == ("cancelled", [])


@pytest.mark.parametrize("steps", [{"poll": echo(), "undo": UNDO}, {"poll": echo() | {"pivot": True}}])
async def test_call_that_a_cancellation_spared_stops_at_its_snooze(flow: Flow, steps: dict[str, Any]) -> None:
    await flow.start(**steps)
    await snooze(flow)
    await flow.queue.make_due()
    (running,) = await flow.claim()
    await flow.post("cancel")
    assert await flow.state() == ("running", [])

    await flow.queue.snooze(running.ref)

    assert await flow.state() == ("cancelled", [])


async def test_call_that_a_failed_saga_spared_stops_at_its_snooze(flow: Flow) -> None:
    await flow.start(poll=echo(value="poll"), undo=UNDO, other=echo(value="other"))
    items = {item.payload["value"]: item.ref for item in await flow.claim()}
    await flow.queue.fail(items["other"], had_no_effect=True)
    assert await flow.state() == ("running", [])

    await flow.queue.snooze(items["poll"])

    assert await flow.state() == ("failed", [])


async def test_call_that_fail_fast_spared_stops_at_its_snooze(flow: Flow) -> None:
    await flow.start([1, 2], poll=echo("list") | {"for_each": "list", "fail_fast": True})
    failing, polling = await flow.claim()
    await flow.queue.fail(failing.ref)
    assert await flow.state() == ("running", [])

    await flow.queue.snooze(polling.ref)

    assert await flow.state() == ("failed", [])


async def test_snoozed_jobs_make_room_for_the_rest_of_a_fan_out(flow: Flow) -> None:
    await flow.start(list(range(101)), poll=echo("list") | {"for_each": "list"})

    await flow.queue.snooze(*(item.ref for item in await flow.claim()))

    assert len(await flow.claim()) == 1
