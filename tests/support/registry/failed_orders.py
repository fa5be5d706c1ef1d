"""Runs that fail for different causes."""

from typing import Any, Final

from tests.support.registry.manual_runs import Flow
from tests.support.registry.task_steps import echo

OUTAGE: Final = "ConnectionError: payments.example.test refused the connection"
DECLINED: Final = "shop.errors.CardDeclined: The card has expired"


async def fail_order(flow: Flow, error: str, step_id: str = "charge") -> str:
    """Start a run of `checkout`, fail it in `reserve` or `charge`, and return its ID."""
    charge = echo("reserve") | {"name": "Charge the customer's card."}
    await flow.save("checkout", {"reserve": echo(), "charge": charge})
    await flow.start_saved("checkout")
    if step_id == "charge":
        await flow.complete()
    (item,) = await flow.claim()
    await flow.queue.fail(item.ref, error=error, had_no_effect=True)
    await flow.advance()
    return flow.id


async def fail_shipment(flow: Flow, error: str) -> str:
    """Start a parent with three children of the workflow `parcel`, fail two, and return the parent's ID."""
    await flow.save("parcel", {"label": echo()})
    parcels = {"run": "child", "for_each": "list", "needs": ["list"], "config": {"workflow": "parcel"}}
    await flow.save("shipment", {"list": echo(), "parcels": parcels})
    await flow.start_saved("shipment")
    elements: list[Any] = [{"sku": number} for number in range(3)]
    await flow.complete(elements)
    first, *others = sorted(await flow.claim(), key=lambda item: item.id)
    await flow.queue.complete(first.ref)
    for item in others:
        await flow.queue.fail(item.ref, error=error, had_no_effect=True)
    await flow.advance()
    return flow.id


async def fail_tolerated_parcel(flow: Flow, error: str) -> None:
    """Fail a child of the saved workflow `parcel`, whose parent completes nevertheless."""
    await flow.start(gift={"run": "child", "config": {"workflow": "parcel"}, "tolerance": "100%"})
    (item,) = await flow.claim()
    await flow.queue.fail(item.ref, error=error, had_no_effect=True)
    await flow.advance()
    assert (await flow.runs.get(flow.id))["status"] == "completed"
