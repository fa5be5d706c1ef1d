"""Workflows that the releases since 0.3.0 can run."""

from decimal import Decimal

from pydantic import BaseModel
from shop_sagas import Order, loan, pay
from shop_tasks import block, record

from runlane_sdk import Workflow

# This saga is cancelled while its pivot runs.
sale = Workflow("sale", Order)


@sale.step
def charge() -> None:
    record("charge")


@sale.undo(charge)
def refund() -> None:
    record("refund")


@sale.step(needs=[charge], pivot=True)
def ship() -> None:
    block("ship")
    record("ship")


purchase = Workflow("purchase", Order)
purchase.child("financed", loan, result=pay, pivot=True)


@purchase.step
def hand_over(financed: Decimal) -> None:
    record(f"hand over {financed}")


class Page(BaseModel):
    page: int = 1


catalog = Workflow("catalog", Page)


@catalog.step(needs=[catalog.approval("review")])
def load(page: int) -> int:
    record(f"load {page}")
    return page + 1


@catalog.repeat
def more(load: int) -> Page | None:
    return Page(page=load) if load <= 3 else None


# The first iteration of this loop is busy, and two more values are queued.
cart = Workflow("cart", Order)
cart.receive("item", str)


@cart.step
def add(item: str) -> None:
    block("add")
    record(f"add {item}")


@cart.repeat
def shop(order: Order, item: str, add: None) -> Order | None:
    return None if item == "milk" else order
