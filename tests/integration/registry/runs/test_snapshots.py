"""With a real worker, an input is validated once, and values keep what JSON would lose."""

from asyncio import to_thread
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

from runlane.core.errors import Forbidden
from runlane.registry.runs.input_validation import accept_snapshot
from runlane_sdk import Client, RunHandle
from runlane_sdk._values.snapshots import take_snapshot
from runlane_sdk.testing import runlane_event_loop, runlane_queue  # noqa: F401
from tests.support.paths import ROOT
from tests.support.registry import booking_workflow as app
from tests.support.registry.applications import ServerClient, register_application
from tests.support.registry.examples import serving
from tests.support.registry.manual_runs import Flow
from tests.support.waiting import until

pytestmark = pytest.mark.integration


@pytest.fixture
async def client(flow: Flow) -> AsyncIterator[Client]:
    async with serving(flow.runs.harness, await register_application(flow, app.__name__, ROOT)):
        yield ServerClient(flow.runs.caller)


@pytest.fixture
def fields(tmp_path: Path) -> dict[str, Any]:
    # The validator replaces the time zone, which moves this time from the future into the past.
    due = f"{datetime.now(UTC) - timedelta(hours=1):%Y-%m-%dT%H:%M:%S}-12:00"
    return {"record": str(tmp_path / "record"), "cents": 2, "guests": ["bo", "ada", "bo"], "due": due}


async def settle(flow: Flow, client: Client, run_id: object) -> RunHandle:
    """Advance a run until it has ended or awaits its review."""
    flow.id = str(run_id)

    async def has_settled() -> bool:
        await flow.advance()
        run = await to_thread(client.get_run, flow.id)
        return bool(run.closed_at) or run.statuses.get("review") == "running"

    await until(has_settled)
    return RunHandle(UUID(flow.id), client)


@pytest.mark.parametrize("start", ["json", "object", "forged"])
async def test_whole_run_and_its_rerun_have_the_input_that_was_validated_once(
    flow: Flow, client: Client, fields: dict[str, Any], start: str
) -> None:
    given = app.Booking(**fields)
    body: dict[str, Any] = {"definition": "booking", "input": fields}
    if start == "object":
        body |= app.booking.input.dump_start(given)
    if start == "forged":
        body["input_snapshot"] = take_snapshot(given.model_copy(update={"cents": 1}))
    run = await settle(flow, client, (await to_thread(client.post, "/v1/runs", body))["run_id"])

    approval: Any = await to_thread(client.get, f"/v1/runs/{run.id}/steps/review/approval")
    step: Any = await to_thread(client.get, f"/v1/runs/{run.id}/steps/book")
    assert approval["input"]["cents"] == 200
    assert step["selected"]["call"]["arguments"]["seats"] == step["selected"]["result"] == [None, "bo"]

    await to_thread(run.refuse, app.review)
    await settle(flow, client, run.id)
    assert given.record.read_text() == "refunded 200"

    await flow.rerun(failed=True)
    rerun = await settle(flow, client, flow.id)
    await to_thread(rerun.approve, app.review)
    await settle(flow, client, rerun.id)
    assert await to_thread(rerun.result, app.confirm) == [200, 200]


async def test_invalid_input_starts_no_wait_or_fan_out(
    flow: Flow, client: Client, fields: dict[str, Any]
) -> None:
    started = await to_thread(client.start_run, "booking", input=fields | {"record": "/"})

    statuses = (await to_thread((await settle(flow, client, started.id)).wait)).statuses

    assert {name: each for name, each in statuses.items() if each != "skipped"} == {
        "validate-input": "failed"
    }


def test_only_a_caller_who_may_enqueue_tasks_can_replace_validation() -> None:
    assert accept_snapshot("{}", is_validated=False, may_enqueue=False).by is None
    with pytest.raises(Forbidden, match="pass the raw fields"):
        accept_snapshot("{}", is_validated=True, may_enqueue=False)


def start_exact(client: Client) -> RunHandle:
    run = app.exact.start(app.PLAN, client=client)
    run.send(app.sent, app.PLAN)
    run.send("sent", app.PLAN.model_dump(mode="json"))  # The same value, so this has no effect.
    return run


def assert_exact(run: RunHandle) -> None:
    assert run.result(app.shown) == [repr(each) for each in app.VALUES]
    assert run.result(app.given) == app.given(app.PLAN, app.PLAN, app.VALUES)
    assert repr(run.result(app.listed)) == repr(app.VALUES)
    assert run.wait().get_step("sent").result == app.PLAN.model_dump(mode="json")


async def test_values_arrive_exactly(flow: Flow, client: Client) -> None:
    run = await to_thread(start_exact, client)

    await to_thread(assert_exact, await settle(flow, client, run.id))


@pytest.mark.usefixtures("runlane_queue")
def test_values_arrive_exactly_in_the_test_runner() -> None:
    assert_exact(start_exact(Client()))
