"""The sentences that say what runs and steps are doing."""

from datetime import datetime, timedelta
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import select

from lanes.tasks.triggers import start_triggered
from runlane.db import query
from runlane.db.tables import work_items
from runlane.registry.inspection.step_states import load_run_states
from runlane.registry.lifecycle.pending_reason import format_time
from runlane.work.queries import ITEM_WARNING
from runlane.work.states import SKIPPED
from runlane_sdk.models import Run
from tests.support.console.client import signed_in, text_of
from tests.support.registry.manual_runs import Flow
from tests.support.registry.task_steps import echo
from tests.support.registry.triggers import save

pytestmark = [pytest.mark.integration, pytest.mark.ci]

RESERVE = {"run": "task:steps.reserve"}


async def read(flow: Flow) -> Run:
    """Return the run as the SDK has it, after checking that the list says the same."""
    await flow.advance()
    run = Run(**await flow.runs.get(flow.id))
    listed = (await flow.runs.caller.http.get("/v1/runs")).json()["items"][0]
    assert (listed["status_text"], listed["current_step"]) == (run.status_text, run.current_step)
    return run


async def line(flow: Flow, step_id: str) -> str:
    step = (await read(flow)).get_step(step_id)
    text = (
        step.status_text.replace(format_time(step.waits_until), "TIME")
        if step.waits_until
        else step.status_text
    )
    return f"{step.display_status}: {text}"


async def test_back_off_names_the_error_and_the_next_attempt(flow: Flow) -> None:
    await flow.start(reserve=RESERVE, ship=echo("reserve"))
    assert (await line(flow, "reserve")).startswith("queued: ")
    (item,) = await flow.claim()
    await flow.queue.renew(item.ref, progress={"note": "rows", "done": 3, "total": 10})
    assert (await line(flow, "reserve")).endswith(" UTC: rows (3 of 10).")

    await flow.queue.fail(item.ref, transient=True, delay=timedelta(minutes=20))

    assert await line(flow, "reserve") == "retrying: Attempt 1 of 10 failed: it broke. Next attempt at TIME."
    assert await line(flow, "ship") == "not_started: Starts after reserve."
    assert (await read(flow)).status_text.startswith("Step reserve: Attempt 1 of 10 failed")


@pytest.mark.parametrize(
    ("tool", "config", "expected"),
    [
        ("wait", {"duration": "2d"}, "waiting: Sleeping until TIME."),
        ("receive", {"timeout": "2d"}, "waiting: Waiting for a signal. Expires at TIME."),
        (
            "approval",
            {"timeout": "2d", "message": "Go?"},
            "needs_approval: Waiting for approval: Go? Expires at TIME.",
        ),
    ],
)
async def test_wait_has_its_end(flow: Flow, tool: str, config: Any, expected: str) -> None:
    await flow.start(hold={"run": tool, "config": config})

    assert await line(flow, "hold") == expected
    run = await read(flow)
    assert isinstance(end := run.steps[0].waits_until, datetime)
    assert (end - run.created_at).days == 2


async def test_fan_out_counts_its_failures_and_names_an_element(flow: Flow) -> None:
    await flow.start(invoices=echo(), charge=echo() | {"for_each": "invoices"}, total=echo("charge"))
    await flow.complete(["INV-1", "INV-2", {"id": 3, "password": "hunter2-secret"}])
    for item in await flow.claim():
        await (flow.queue.complete if item.payload["value"] == "INV-1" else flow.queue.fail)(item.ref)

    assert await line(flow, "charge") == "failed: 2 of 3 failed, 1 completed. INV-2 failed: it broke."
    assert await line(flow, "total") == "skipped: Skipped, because charge failed."
    summary: Any = (await read(flow)).summary
    assert [each["subject"] for each in summary["gaps"][0]["subjects"]] == [
        "INV-2",
        '{"id":3}',
    ]


async def test_recovered_crash_is_mentioned_even_after_archiving(flow: Flow) -> None:
    await flow.start(reserve=RESERVE)
    await flow.claim()
    await flow.queue.expire_leases(timedelta(hours=1))
    assert "has stopped responding" in await line(flow, "reserve")
    await flow.complete()

    expected = "recovered: Completed on attempt 2. The worker crashed or stopped responding during attempt 1."
    assert await line(flow, "reserve") == expected
    assert await flow.queue.archive() == 1
    assert await line(flow, "reserve") == expected


@pytest.mark.core
@pytest.mark.parametrize("is_refunded", [True, False])
async def test_step_is_undone_only_once_its_undo_has_completed(flow: Flow, is_refunded: bool) -> None:
    await flow.start(charge=echo(), ship=echo("charge"), refund=echo() | {"undoes": "charge"})
    await flow.complete()
    await flow.crash()
    assert await line(flow, "charge") == "completed: Completed. Not compensated yet: refund is in progress."

    if is_refunded:
        await flow.complete()
        assert await line(flow, "charge") == "undone: Completed. Later compensated by refund."
        assert (await read(flow)).status_text == "Step ship: Failed: it broke. Compensated steps: charge."
    else:
        await flow.crash()
        assert await line(flow, "charge") == "completed: Completed. Not compensated: refund did not complete."
        assert (await read(flow)).current_step == "refund"


async def test_partial_undo_is_counted_and_the_run_names_the_first_failure(flow: Flow) -> None:
    book = echo() | {"for_each": "seats"}
    unbook = echo() | {"undoes": "book", "for_each": "book"}
    await flow.start(seats=echo(), book=book, pay=echo("book"), unbook=unbook)
    await flow.complete(["A", "B"])
    await flow.complete("booked")
    await flow.crash()
    first, second = await flow.claim()

    await flow.queue.complete(first.ref)
    assert (await line(flow, "book")).endswith("Only 1 of 2 compensated yet: unbook is in progress.")

    await flow.queue.fail(second.ref)
    assert (await line(flow, "book")).endswith("Only 1 of 2 compensated: unbook did not complete.")
    assert (await read(flow)).status_text.endswith(
        "Step book still needs compensation: rerun this step, or settle it manually. Also failed: pay."
    )


async def test_duration_includes_the_time_before_the_workflow_started(flow: Flow) -> None:
    await flow.start(reserve=RESERVE)
    await flow.advance()
    await flow.runs.api.pool.execute("UPDATE job_histories SET created_at = now() - interval '5 hours'")

    async with signed_in(flow.runs.api, flow.runs.caller.workspace_id) as console:
        assert "Duration 5 h" in text_of(await console.open(f"/runs/{flow.id}"))


async def test_missing_worker_and_pause_are_named(flow: Flow) -> None:
    await flow.start(reserve=RESERVE)
    await flow.runs.api.pool.execute("UPDATE work_kinds SET live_until = now() - interval '1 hour'")
    assert (await line(flow, "reserve")).startswith("blocked: Queued. No running worker has this task")

    await flow.post("pause")
    assert (await line(flow, "reserve")).startswith("paused: ")
    assert (await read(flow)).status_text.endswith(f"runlane run resume {flow.id}")


async def test_undo_that_skips_had_nothing_to_undo(flow: Flow) -> None:
    await flow.start(charge=echo(), ship=echo("charge"), refund=echo() | {"undoes": "charge"})
    await flow.complete()
    await flow.crash()
    (item,) = await flow.claim()
    await flow.queue.fail(item.ref, reason=SKIPPED, error="No charge found", had_no_effect=True)

    nothing = "Nothing to compensate for charge: No charge found."
    assert await line(flow, "charge") == f"completed: Completed. {nothing}"
    assert await line(flow, "refund") == f"skipped: {nothing}"
    assert (await read(flow)).status_text == f"Step ship: Failed: it broke. {nothing}"
    async with signed_in(flow.runs.api, flow.runs.caller.workspace_id) as console:
        assert "Cancelled" not in text_of(await console.open(f"/runs/{flow.id}/steps/refund"))


async def test_run_that_could_not_start_misses_no_undo(flow: Flow) -> None:
    steps = {"charge": echo(), "refund": echo() | {"undoes": "charge"}}
    schema = {"type": "object", "properties": {"cents": {"type": "integer"}}}
    await save(flow.runs.caller, "order", on="emitted:order.placed", input_schema=schema, jobs=steps)
    await flow.runs.post("events", name="order.placed", data={"cents": "lots"})
    await start_triggered(flow.runs.api.pool)

    run = Run(**await flow.runs.get(await flow.runs.api.pool.fetchval("SELECT id FROM job_histories")))

    assert run.status_text.startswith("The run could not start.")
    assert run.current_step is None
    assert "undone" not in run.get_step("charge").status_text


async def test_queued_step_names_its_limits_and_heads_its_run(flow: Flow) -> None:
    await flow.start(reserve=RESERVE)
    assert await line(flow, "reserve") == "queued: Queued until a worker is free."

    limits = {"concurrency": 1, "limits": [{"name": "bank", "rate": "5/minute"}]}
    await flow.runs.api.pool.execute("UPDATE work_kinds SET spec = spec || $1::jsonb", limits)

    assert (await line(flow, "reserve")).endswith("limits allow it: concurrency=1; bank (rate=5/minute).")
    async with signed_in(flow.runs.api, flow.runs.caller.workspace_id) as console:
        assert "Queued" in text_of(await console.open(f"/runs/{flow.id}"), ".heading")


@pytest.mark.parametrize(
    ("claim_lane", "setting"), [("general", "RUNLANE_WORK_SLOTS"), ("async", "RUNLANE_WORK_ASYNC_SLOTS")]
)
async def test_step_that_waits_for_a_slot_names_the_setting_and_is_not_blocked(
    flow: Flow, claim_lane: str, setting: str
) -> None:
    pool = flow.runs.api.pool
    await flow.start(reserve=RESERVE)
    await pool.execute("UPDATE work_kinds SET full_slots = $1", claim_lane)

    assert (await line(flow, "reserve")).startswith("queued: Queued. Waiting for a free ")
    assert f"raise {setting} " in (await read(flow)).status_text
    async with pool.acquire() as conn:  # A step with a stored warning counts as needing repair.
        assert await query.fetch_values(conn, select(ITEM_WARNING).select_from(work_items)) == [None]
    async with signed_in(flow.runs.api, flow.runs.caller.workspace_id) as console:
        assert setting in text_of(await console.open(f"/runs/{flow.id}"))

    await flow.post("pause")
    assert "slot" not in await line(flow, "reserve")


async def test_more_runs_take_no_more_queries_and_stay_in_their_workspace(flow: Flow) -> None:
    ids = []
    for _ in range(3):
        await flow.start(reserve=RESERVE)
        await flow.advance()
        ids.append(UUID(flow.id))
    queries: list[Any] = []

    async with flow.runs.api.pool.acquire() as conn:
        with conn.query_logger(queries.append):
            assert len(await load_run_states(conn, flow.runs.caller.workspace_id, ids)) == 3
        assert not await load_run_states(conn, UUID(int=1), ids)

    assert len([each for each in queries if "workspace_id" in each.query]) == 4
