"""A shop's checkout: the workflow, and the web application that starts it and tells it about payments."""

from decimal import Decimal
from typing import Annotated, Final

from fastapi import Depends, FastAPI, Header, HTTPException, Request
from fastapi.responses import JSONResponse
from services import Line, Order, Payment, Tracking, billing, carrier, payments, stock

from runlane_sdk import ApiError, InvalidInput, Skip, Workflow

REVIEW_ABOVE: Final = 1000

# With `reuse`, an order runs once, however often and in whichever way it is submitted.
checkout = Workflow("checkout", Order, key="order_id", reuse=True)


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
    if sum(reserve) <= REVIEW_ABOVE:
        raise Skip("A small order needs no review.")


review = checkout.approval("review", "Accept this large order?", needs=[is_large])


@checkout.step(any_of=[reserve, review])
def invoice(order_id: str, reserve: list[Decimal]) -> str:
    return billing.add(order_id, sum(reserve))


@checkout.undo(invoice)
def void_invoice(order_id: str, result: str | None) -> None:
    billing.take_back(order_id)


payment = checkout.receive("payment", Payment, needs=[invoice], timeout="1h")


@checkout.undo(payment)
def refund(order_id: str, result: Payment) -> None:
    """This also runs for a payment that came early, if the review then refuses the order."""
    payments.refund(order_id, result)


@checkout.step(pivot=True)
def ship(order: Order, payment: Payment) -> str:
    """A parcel cannot be taken back. Once it may have left, only a person can refund the order."""
    return carrier.ship(order, payment)


app = FastAPI()

# After its retention period, an order no longer knows its payment. A callback then changes nothing.
_STATUSES: Final = {"run.not_found": 404, "run.input_differs": 409, "run.pruned": 410, "run.input": 422}


@app.exception_handler(ApiError)
def explain_error(_request: Request, error: ApiError) -> JSONResponse:
    """Any other error is worth a retry, and is not the caller's fault."""
    return JSONResponse({"code": error.code}, _STATUSES.get(error.code, 503))


@app.post("/orders")
def place_order(order: Order) -> str:
    """A real shop signs the customer in here, and takes the prices from its own catalog."""
    return str(checkout.start(order).id)


async def check_signature(request: Request, x_signature: Annotated[str, Header()] = "") -> None:
    """Without this, anyone could claim to have paid. Use your payment provider's own check instead."""
    if not payments.is_authentic(request.url.path, await request.body(), x_signature):
        raise HTTPException(401, "The signature is missing or wrong.")


@app.post("/payments/{order_id}", dependencies=[Depends(check_signature)])
def record_payment(order_id: str, paid: Payment) -> str:
    """The provider repeats this callback until it succeeds, so each outcome is safe to repeat."""
    if payments.is_refunded(paid):
        return "refunded"
    try:
        checkout.find(order_id).send(payment, paid)
    except ApiError as error:
        if error.code not in ("step.closed", "step.received"):
            raise
        payments.refund(order_id, paid)  # It is too late, or the order already has another payment.
        return "refunded"
    return "accepted"


@app.get("/orders/{order_id}")
def track_order(order_id: str) -> Tracking:
    run = checkout.find(order_id)
    status = run.status()
    try:
        parcel = run.result(ship, timeout=10) if status == "completed" else None
    except InvalidInput as error:
        if error.code != "step.pruned":
            raise
        parcel = None  # The order is past its retention period.
    return Tracking(status=status, parcel=parcel)
