"""The dialog that cancels a run predicts the answer that the request then gets."""

import asyncio
from typing import Any, Final

import pytest

from tests.support.console.client import ConsoleClient, links_of, select, text_of
from tests.support.registry.manual_runs import Flow
from tests.support.registry.task_steps import echo

pytestmark = pytest.mark.integration

PIVOT: Final = {"pivot": True}
CHILD: Final = {"run": "child", "needs": ["charge"], "config": {"workflow": "shipment"}}
REFUND: Final = "Compensation runs refund"


@pytest.fixture(params=[echo("charge") | PIVOT, CHILD], ids=["task", "child"])
def ship(request: pytest.FixtureRequest) -> Any:
    """A step that is a pivot, or whose child has one."""
    return request.param


async def charge_order(flow: Flow, ship: dict[str, Any]) -> None:
    """Bring an order to the point where the task that ships it waits for a worker."""
    await flow.save("shipment", {"send": echo() | PIVOT})
    await flow.start(charge=echo(), refund=echo() | {"undoes": "charge"}, ship=ship, mail=echo("ship"))
    await flow.complete()
    await flow.advance()


async def read_dialog(console: ConsoleClient, flow: Flow) -> str:
    return text_of(await console.open(f"/runs/{flow.id}/cancel"))


async def cancel(flow: Flow) -> Any:
    return (await flow.post("cancel")).json()


async def test_refund_is_announced_before_the_pivot_starts(
    flow: Flow, console: ConsoleClient, ship: dict[str, Any]
) -> None:
    await charge_order(flow, ship)

    text = await read_dialog(console, flow)

    assert REFUND in text
    assert text.count("refund") == 1
    assert "too late" not in text
    answer = await cancel(flow)
    assert (answer["outcome"], answer["clean_up"]) == ("cancelled", ["refund"])


async def test_no_refund_is_announced_while_the_pivot_runs(
    flow: Flow, console: ConsoleClient, ship: dict[str, Any]
) -> None:
    await charge_order(flow, ship)
    await flow.claim()

    text = await read_dialog(console, flow)

    assert "waits for the steps that have started: ship. If they succeed, it may be too late" in text
    assert REFUND not in text
    assert (await cancel(flow))["outcome"] == "pending"


async def test_it_is_too_late_once_the_pivot_has_completed(
    flow: Flow, console: ConsoleClient, ship: dict[str, Any]
) -> None:
    await charge_order(flow, ship)
    await flow.complete()
    await flow.advance()

    text = await read_dialog(console, flow)

    assert "its pivot 'ship' has taken effect" in text
    assert not select(await console.open(f"/runs/{flow.id}/cancel"), "#action button")
    assert f"/runs/{flow.id}/cancel" not in links_of(await console.open(f"/runs/{flow.id}"))
    assert REFUND not in text
    assert (await cancel(flow))["code"] == "run.finishing"


async def test_pivot_of_another_run_does_not_count(
    flow: Flow, console: ConsoleClient, ship: dict[str, Any]
) -> None:
    await charge_order(flow, ship)
    await flow.claim()
    await charge_order(flow, ship)

    assert REFUND in await read_dialog(console, flow)


async def test_dialog_waits_for_no_lock(flow: Flow, console: ConsoleClient, ship: dict[str, Any]) -> None:
    await charge_order(flow, ship)

    async with flow.runs.api.pool.acquire() as conn, conn.transaction():
        await conn.execute("LOCK job_histories, run_steps, jobs, work_items IN EXCLUSIVE MODE")
        text = await asyncio.wait_for(read_dialog(console, flow), 30)

    assert REFUND in text


async def test_chain_that_is_past_its_pivot_can_still_be_stopped(flow: Flow, console: ConsoleClient) -> None:
    await flow.save("billing", {"bill": echo() | PIVOT, "renew": echo("bill")}, repeat="renew")
    await flow.start_saved("billing")
    await flow.complete()
    await flow.advance()

    text = await read_dialog(console, flow)

    assert "too late to cancel this run" in text
    assert "keeps the workflow from repeating" in text
