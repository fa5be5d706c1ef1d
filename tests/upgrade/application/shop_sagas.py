"""Workflows that the releases since 0.2.0 can run."""

from decimal import Decimal

from pydantic import BaseModel
from shop_tasks import block, is_upgraded, record

from runlane_sdk import PermanentError, Workflow


class Order(BaseModel):
    name: str
    price: Decimal = Decimal("9.90")


export = Workflow("export", Order)


@export.step
def write() -> None:
    block("write")
    record("write")


reminder = Workflow("reminder", Order)


@reminder.step(needs=[reminder.wait("pause", "30d")])
def remind() -> None:
    record("remind")


# It has been sent its payment, but reaches that step only after an approval.
invoice = Workflow("invoice", Order, key="name")
invoice.receive("payment", Decimal, needs=[invoice.approval("review")])


@invoice.step
def book(payment: Decimal) -> None:
    record(f"book {payment}")


# Two elements of this fan-out have completed, and one is running. Its results have no annotations.
basket = Workflow("basket", Order)


@basket.step
def prices():
    return [Decimal("1.50"), Decimal("2.50"), Decimal("3.50")]


@basket.for_each(prices)
def double(price: Decimal):
    if price > 3:
        block("double")
    record(f"double {price!r}")
    return price * 2


@basket.step
def total(double: list[Decimal]) -> None:
    record(f"total {sum(double)!r}")


# This saga fails, and so does its undo until the upgrade.
trip = Workflow("trip", Order)


@trip.step
def reserve() -> str:
    record("reserve")
    return "12A"


@trip.undo(reserve)
def release(result: str) -> None:
    if not is_upgraded():
        raise PermanentError("The airline is unreachable.")
    record(f"release {result}")


@trip.step(needs=[reserve])
def issue_ticket() -> None:
    raise PermanentError("The flight was cancelled.")


loan = Workflow("loan", Order)


@loan.step
def hold(order: Order) -> Order:
    record(f"hold {order.name}")
    return order


@loan.undo(hold)
def unhold(name: str) -> None:
    record(f"unhold {name}")


@loan.step(needs=[loan.approval("review", needs=[hold])])
def pay(hold: Order) -> Decimal:
    record(f"pay {hold.name} {hold.price}")
    return hold.price


# An event waits while a run for the same customer is open.
class Parcel(BaseModel):
    customer: str
    number: int


delivery = Workflow("delivery", Parcel, key="customer", on="emitted:parcel.packed")


@delivery.step(needs=[delivery.approval("review")])
def deliver(number: int) -> None:
    record(f"deliver {number}")


report = Workflow("report", cron="0 3 29 2 *")


@report.step
def summarize() -> None:
    record("summarize")
