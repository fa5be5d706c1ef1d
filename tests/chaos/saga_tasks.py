"""The tasks of the chaos sagas. They call the payment server, and fail as their run's input says.

Some are async, so that their crashes and timeouts also hit the other attempts of a shared process.
"""

import asyncio
import os
import signal
import time
from contextlib import closing
from datetime import timedelta
from enum import StrEnum, auto
from http import HTTPStatus
from http.client import HTTPConnection
from typing import Final
from urllib.parse import urlencode

from runlane_sdk import PermanentError, Skip, TransientError, current_context, current_step, task

LINES: Final = 3
"""The number of charges in a fan-out."""
SLOW_S: Final = 1.0

_BACKOFF: Final = timedelta(seconds=1)


class Fault(StrEnum):
    """What goes wrong in an order's first run. In a fan-out, only the first line's charge is affected."""

    DECLINE = auto()
    CRASH_BEFORE_CHARGE = auto()
    CRASH_AFTER_CHARGE = auto()
    HANG_AFTER_CHARGE = auto()
    SLOW_RESPONSE = auto()
    LOST_RESPONSE = auto()  # The first attempt charges and raises, before any other fault.
    NO_STOCK = auto()
    REFUSED_REFUND = auto()
    SLOW_SHIPPING = auto()  # It lasts until the run has been asked to stop.
    CRASH_BEFORE_SHIPPING = auto()
    CRASH_AFTER_SHIPPING = auto()
    NO_RECEIPT = auto()


@task(name="chaos.place", max_attempts=20, backoff=_BACKOFF)
def place() -> list[str]:
    """Return the order's lines. They name this run, so that a rerun can tell that it is one."""
    return [f"{current_step().run_id}/{number}" for number in range(LINES)]


@task(name="chaos.charge", max_attempts=20, backoff=_BACKOFF)
async def charge(line: str, order: str) -> str:
    return await asyncio.to_thread(_charge, line, order)


@task(name="chaos.charge_once", max_attempts=1, timeout=timedelta(seconds=20))
def charge_once(line: str, order: str) -> str:
    return _charge(line, order)


# With `retry_on`, its timeout is final.
@task(name="chaos.charge_quickly", max_attempts=20, retry_on=Exception, backoff=_BACKOFF, timeout="3s")
async def charge_quickly(line: str, order: str) -> str:
    return await asyncio.to_thread(_charge, line, order)


@task(name="chaos.ship", max_attempts=20, backoff=_BACKOFF)
async def ship(order: str) -> None:
    await asyncio.to_thread(_ship, order)


@task(name="chaos.ship_once", max_attempts=1)
def ship_once(order: str) -> None:
    _ship(order)


@task(name="chaos.send_receipt", max_attempts=20, backoff=_BACKOFF)
def send_receipt() -> None:
    if Fault.NO_RECEIPT in _list_faults():
        raise PermanentError("The receipt cannot be sent as planned.")


@task(name="chaos.refund_if_charged", max_attempts=20, backoff=_BACKOFF)
def refund_if_charged(line: str, order: str, result: str | None) -> None:
    if not (result or call_server("/void", line, order)):
        raise Skip("Nothing was charged.")
    _refund(line, order)


@task(name="chaos.refund", max_attempts=20, backoff=_BACKOFF)
async def refund(line: str, order: str) -> None:
    """Refund without looking, as an undo may that lacks `handles_unknown`."""
    await asyncio.to_thread(_refund, line, order)


def _list_faults() -> list[str]:
    step = current_step()
    is_first_run = step.result("place")[0].startswith(str(step.run_id))
    return list(step.input["faults"]) if is_first_run else []


def _charge(line: str, order: str) -> str:
    faults = [] if line in current_step().result("place")[1:] else _list_faults()
    if Fault.LOST_RESPONSE in faults and current_context().item.attempt == 1:
        call_server("/charge", line, order)
        raise TransientError("The response is lost as planned.")
    if Fault.DECLINE in faults:
        raise PermanentError("The card is declined as planned.")
    if Fault.CRASH_BEFORE_CHARGE in faults:
        os.kill(os.getpid(), signal.SIGKILL)
    receipt = call_server("/charge", line, order)
    if Fault.CRASH_AFTER_CHARGE in faults:
        os.kill(os.getpid(), signal.SIGKILL)
    if Fault.SLOW_RESPONSE in faults:
        time.sleep(SLOW_S)
    while Fault.HANG_AFTER_CHARGE in faults:
        time.sleep(SLOW_S)
    return receipt


def _ship(order: str) -> None:
    faults = _list_faults()
    if Fault.CRASH_BEFORE_SHIPPING in faults and current_context().item.attempt == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    if Fault.NO_STOCK in faults:
        raise PermanentError("The goods are sold out as planned.")
    call_server("/ship", "all", order)
    if Fault.CRASH_AFTER_SHIPPING in faults:
        os.kill(os.getpid(), signal.SIGKILL)
    while Fault.SLOW_SHIPPING in faults and not call_server("/is-released", "all", order):
        time.sleep(SLOW_S / 4)


def _refund(line: str, order: str) -> None:
    if Fault.REFUSED_REFUND in _list_faults():
        raise PermanentError("The refund is refused as planned.")
    call_server("/refund", line, order)


def call_server(path: str, line: str, order: str, key: str = "") -> str:
    step = current_step()
    entry = {
        "key": key or step.idempotency_key,
        "order": order,
        "line": line,
        "run_id": step.run_id,
        "sender": current_context().item.id,
    }
    with closing(HTTPConnection(step.input["server"], timeout=30)) as connection:
        connection.request("POST", f"{path}?{urlencode(entry)}")
        response = connection.getresponse()
        if response.status != HTTPStatus.OK:
            raise PermanentError(f"The payment server answered {path} with {response.status}.")
        return response.read().decode()
