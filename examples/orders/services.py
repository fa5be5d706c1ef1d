"""The shop's models, and stand-ins for the services that it calls. They keep their books in SQLite."""

import hmac
import os
import sqlite3
from contextlib import closing
from decimal import Decimal

from pydantic import BaseModel, Field

from runlane_sdk import PermanentError, current_step


class Line(BaseModel):
    sku: str
    price: Decimal = Field(gt=0)  # A negative line would get a large order past its review.


class Order(BaseModel):
    order_id: str = Field(pattern=r"^[A-Za-z0-9_-]{1,64}$")
    lines: list[Line] = Field(min_length=1, max_length=100)
    postcode: str


class Payment(BaseModel):
    charge_id: str


class Tracking(BaseModel):
    status: str
    parcel: str | None


def _query(statement: str, *values: str) -> list[str]:
    with closing(sqlite3.connect("books.sqlite", timeout=60, isolation_level=None)) as books:
        books.execute("CREATE TABLE IF NOT EXISTS entries (key PRIMARY KEY, order_id, entry)")
        return [row[0] for row in books.execute(statement, values)]


def list_entries(order_id: str) -> list[str]:
    """Return all that the services have done for an order."""
    return _query("SELECT entry FROM entries WHERE order_id = ? ORDER BY rowid", order_id)


class Service:
    """Ignores a request whose idempotency key it has seen, as real services do."""

    def __init__(self, action: str) -> None:
        self._action = action

    def add(self, order_id: str, what: object) -> str:
        entry = f"{self._action} {what}"
        _query(
            "INSERT OR IGNORE INTO entries VALUES (?, ?, ?)", current_step().idempotency_key, order_id, entry
        )
        return entry

    def take_back(self, order_id: str) -> None:
        """Reverse the entry of the step that is being undone, if that step got as far as making one."""
        key = current_step().idempotency_key
        for entry in _query("SELECT entry FROM entries WHERE key = ?", key):
            _query("INSERT OR IGNORE INTO entries VALUES (?, ?, ?)", f"undo-{key}", order_id, f"undo {entry}")


class Carrier(Service):
    def ship(self, order: Order, payment: Payment) -> str:
        if not order.postcode.isdigit():
            raise PermanentError(f"The carrier knows no postcode {order.postcode!r}.")
        return self.add(order.order_id, payment.charge_id)


class PaymentProvider:
    """Signs its callbacks with the secret in `SHOP_WEBHOOK_SECRET`, and refunds each charge at most once."""

    def sign(self, path: str, body: bytes) -> str:
        return hmac.new(
            os.environ["SHOP_WEBHOOK_SECRET"].encode(), path.encode() + body, "sha256"
        ).hexdigest()

    def is_authentic(self, path: str, body: bytes, signature: str) -> bool:
        has_secret = bool(os.environ.get("SHOP_WEBHOOK_SECRET"))
        return has_secret and hmac.compare_digest(self.sign(path, body).encode(), signature.encode())

    def refund(self, order_id: str, payment: Payment) -> None:
        entry = f"refund {payment.charge_id}"
        _query("INSERT OR IGNORE INTO entries VALUES (?, ?, ?)", entry, order_id, entry)

    def is_refunded(self, payment: Payment) -> bool:
        return bool(_query("SELECT entry FROM entries WHERE key = ?", f"refund {payment.charge_id}"))


payments = PaymentProvider()
stock = Service("reserve")
billing = Service("invoice")
carrier = Carrier("ship")
