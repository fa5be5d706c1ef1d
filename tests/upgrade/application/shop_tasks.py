"""Tasks that every release can run. Run as a script, it makes the keyed calls and prints their IDs."""

import json
import os
import time
from datetime import date, timedelta
from decimal import Decimal
from pathlib import Path

from runlane_sdk import PermanentError, task


def record(effect: str) -> None:
    with Path(os.environ["SHOP_FOLDER"], "effects").open("a") as journal:
        print(effect, file=journal)


def is_upgraded() -> bool:
    return Path(os.environ["SHOP_FOLDER"], "upgraded").exists()


def block(step: str) -> None:
    """Keep an attempt running until the upgrade."""
    Path(os.environ["SHOP_FOLDER"], f"in-{step}").touch()
    while not is_upgraded():
        time.sleep(0.05)


@task
def note(text: str) -> None:
    record(text)


@task
def bill(amount, seats: set[int], days=None):
    record(f"bill {amount!r} {sorted(seats)} {days!r}")
    return {"total": amount * len(seats), "days": days}


@task
def remit(amount):
    if not is_upgraded():
        raise PermanentError("The bank is closed.")
    record(f"remit {amount!r}")


@task
def list_fees():
    return [Decimal("0.10"), Decimal("0.20")]


@task
def pay_fee(fee):
    record(f"fee {fee!r}")


if __name__ == "__main__":
    import shop_tasks as shop

    calls = {
        "done": shop.bill.using(key="done").enqueue(Decimal("1.50"), {8, 1, 10}, {date(2040, 1, 1): 2}),
        "waiting": shop.bill.using(key="waiting", delay=timedelta(days=30)).enqueue(Decimal("2.50"), {7}),
        "plain": shop.bill.using(key="plain").enqueue(3, {16, 3}),
        "failed": shop.remit.using(key="failed").enqueue(Decimal("4.50")),
    }
    result = repr(calls["done"].result(timeout=100))
    print(json.dumps({"result": result, **{key: str(call.id) for key, call in calls.items()}}))  # noqa: T201
