"""The workflow whose open runs `release_check` checks, imported by handler processes."""

from pydantic import BaseModel

from runlane_sdk import Workflow


class Line(BaseModel):
    product: str
    price: int


class Order(BaseModel):
    customer: str
    lines: list[Line]


class Reservation(BaseModel):
    lines: list[Line]
    total: int


order = Workflow("order", Order)


@order.step
def reserve(order: Order) -> Reservation:
    return Reservation(lines=order.lines, total=sum(each.price for each in order.lines))


@order.undo(reserve)
def release(result: Reservation) -> None:
    pass


review = order.approval("review", needs=[reserve])


@order.step(needs=[review])
def charge(order: Order, reserve: Reservation) -> int:
    return reserve.total


@order.step
def ship(order: Order, charge: int) -> None:
    pass
