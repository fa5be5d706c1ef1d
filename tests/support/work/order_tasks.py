"""The tasks of an order. Order 1007 is stuck, and order 1008 fails."""

import logging

from runlane_sdk import task

log = logging.getLogger("shop")
CARRIERS = {"DE": "post"}


@task(name="orders.reserve", max_attempts=10, backoff="20m")
def reserve(number: int) -> None:
    log.warning("Asking the warehouse for order %s", number)
    if number == 1007:
        raise ConnectionError("warehouse is down")


@task(name="orders.charge")
def charge(number: int) -> str:
    return f"ch_{number}"


@task(name="orders.refund")
def refund() -> None:
    pass


@task(name="orders.ship", max_attempts=1)
def ship(country: str, payment: str) -> str:
    for line in range(400):
        log.warning("Comparing the rates of offer %s", line)
    try:
        return CARRIERS[country]
    except KeyError as error:
        raise ValueError("no carrier") from error
