"""The tasks of the chaos parents and chains. Their effects go to a payment server."""

from datetime import timedelta
from typing import Any, Final

from runlane_sdk import PermanentError, Skip, current_context, current_step, task
from runlane_sdk.effects import RunStart
from tests.chaos.saga_tasks import call_server

PARTS: Final = 3
"""The number of a parent's children, and of a chain's runs. Each has its number in the input `part`."""

_BACKOFF: Final = timedelta(seconds=1)


@task(name="chaos.split", max_attempts=20, backoff=_BACKOFF)
def split() -> list[dict[str, Any]]:
    return [{**current_step().input, "part": part} for part in range(1, PARTS + 1)]


@task(name="chaos.charge_part", max_attempts=20, backoff=_BACKOFF)
def charge_part() -> str:
    return _call("/charge")


@task(name="chaos.refund_part", max_attempts=20, backoff=_BACKOFF)
def refund_part(result: str | None) -> None:
    if not (result or _call("/void")):
        raise Skip("Nothing was charged.")
    _call("/refund")


@task(name="chaos.ship_part", max_attempts=20, backoff=_BACKOFF)
def ship_part() -> None:
    _call("/ship")


@task(name="chaos.ship_value", max_attempts=20, backoff=_BACKOFF)
def ship_value(value: str) -> dict[str, Any] | None:
    """Ship the value that this run has received, and return the input of the next run."""
    given: dict[str, Any] = dict(current_step().input)
    call_server("/ship", value, given["family"])
    return given | {"part": given["part"] + 1} if given["part"] < PARTS else None


@task(name="chaos.refund_payment", max_attempts=20, backoff=_BACKOFF)
def refund_payment(result: str) -> None:
    """Refund the charge of a child, which has returned its idempotency key."""
    call_server("/refund", "all", current_step().input["family"], key=result)


@task(name="chaos.credit", max_attempts=20, backoff=_BACKOFF)
def credit(value: int) -> dict[str, Any]:
    """Book a payment, and return the account with its new balance. Some fail until they are released."""
    given: dict[str, Any] = dict(current_step().input)
    if value % 5 == 0 and not call_server("/is-released", str(value), f"payment-{value}"):
        raise PermanentError("The payment is on hold.")
    call_server("/charge", str(value), f"payment-{value}")
    return given | {"part": given["part"] + value}


@task(name="chaos.ask_for_checkout", max_attempts=20, backoff=_BACKOFF)
async def ask_for_checkout() -> None:
    current_context().start_run("checkout", RunStart(input=dict(current_step().input)))


@task(name="chaos.sum_up", max_attempts=20, backoff=_BACKOFF)
def sum_up() -> str:
    return str(current_step().scheduled_at)


def _call(path: str) -> str:
    given = current_step().input
    return call_server(path, str(given["part"]), given["family"])
