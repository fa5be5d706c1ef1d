"""The shop's models, and stand-ins for the services that it calls. They keep their books in SQLite."""

import sqlite3
from contextlib import closing
from decimal import Decimal

from pydantic import BaseModel

from runlane_sdk import PermanentError, current_step


class Line(BaseModel):
    sku: str
    price: Decimal


class Order(BaseModel):
    order_id: str
    lines: list[Line]
    postcode: str


class Payment(BaseModel):
    charge_id: str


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


stock = Service("reserve")
billing = Service("invoice")
carrier = Carrier("ship")
