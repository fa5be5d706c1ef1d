"""Tasks that use retry options, limits, queues and results."""

import os
from datetime import timedelta

from runlane_sdk import Limit, PermanentError, TransientError, current_context, task


@task
def square(n: int) -> int:
    return n * n


@task
def collect() -> list[int]:
    return square.results()


@task
def fan_out(count: int) -> None:
    collect.using(after=[square.follow_up(n) for n in range(count)][::-1]).follow_up()


@task(max_attempts=5, backoff=timedelta(0))
def stubborn() -> None:
    raise RuntimeError(os.getpid())


@task(retry_on=(KeyError, PermanentError), max_attempts=5, backoff=timedelta(minutes=10))
def picky(error: int) -> None:
    raise [KeyError(), TransientError("", delay=timedelta(hours=6)), ValueError(), PermanentError("")][error]


@task(name="shop.send", queue="emails", concurrency=1, per="to")
def send(to: str = "ada", **headers: int) -> dict[str, int]:
    return headers


@task(rate="2/second")
def call_api() -> int:
    return current_context().item.attempt


@task
async def change_mind() -> tuple[bool, bool, str]:
    item = await square.using(delay=timedelta(days=1)).aenqueue(1)
    return await item.acancel(), item.cancel(), await item.astatus()


@task
def debounce_twice() -> list[bool]:
    later = square.using(key="later", debounce=timedelta(days=1))
    later.follow_up(3)
    return [later.enqueue(n).is_new for n in (1, 2)]


@task(ordered=True, per="account", limits=Limit(name="bank", concurrency=2), backoff=timedelta(0))
def book(account: str, entry: int) -> None:
    if entry == 0 and current_context().item.attempt == 1:
        raise TransientError("The bank is busy.")
