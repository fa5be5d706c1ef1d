from decimal import Decimal

from fastapi import FastAPI
from services import Line, Order, Payment, billing, carrier, stock

from runlane_sdk import Skip, Workflow

app = FastAPI()
checkout = Workflow("checkout", Order, key="order_id")


@checkout.step
def lines(order: Order) -> list[Line]:
    return order.lines


@checkout.for_each(lines)
def reserve(line: Line, order_id: str) -> Decimal:
    stock.add(order_id, line.sku)
    return line.price


@checkout.undo(reserve)
def release(order_id: str, result: Decimal | None) -> None:
    stock.take_back(order_id)


@checkout.step
def is_large(reserve: list[Decimal]) -> None:
    if sum(reserve) <= 1000:
        raise Skip("A small order needs no review.")


review = checkout.approval("review", "Accept this large order?", needs=[is_large])


@checkout.step(any_of=[reserve, review])
def invoice(order_id: str, reserve: list[Decimal]) -> str:
    return billing.add(order_id, sum(reserve))


@checkout.undo(invoice)
def refund(order_id: str, result: str | None) -> None:
    billing.take_back(order_id)


payment = checkout.receive("payment", Payment, needs=[invoice], timeout="1h")


@checkout.step
def ship(order: Order, payment: Payment) -> str:
    return carrier.ship(order, payment)


@app.post("/orders")
def place_order(order: Order) -> str:
    return str(checkout.start(order).id)


@app.post("/payments/{order_id}")
def record_payment(order_id: str, paid: Payment) -> None:
    checkout.find(order_id).send(payment, paid)


@app.get("/orders/{order_id}")
async def track_order(order_id: str) -> str:
    run = await checkout.afind(order_id)
    return await run.aresult(ship)
