"""Functions that an application runs around its handler processes and attempts."""

import inspect
import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final, Literal, TypeVar, get_args

from runlane_sdk.errors import InvalidInput, is_skip

HookName = Literal["start", "before", "error", "after", "stop"]
HookT = TypeVar("HookT", bound=Callable[..., object])
Wait = Callable[[Awaitable[Any]], Any]

HOOKS: Final[dict[HookName, list[Callable[..., object]]]] = {name: [] for name in get_args(HookName)}


def hook(name: HookName) -> Callable[[HookT], HookT]:
    """Register a sync or async function to run around every task, like middleware.

    `start` and `stop` hooks run once in each process that executes tasks. `before`, `error` and `after` hooks
    run for each attempt, and can use `current_context()`. Only an `error` hook gets an argument: the
    exception.

    ```python
    @hook("error")
    def report(error: Exception) -> None:
        sentry_sdk.capture_exception(error)
    ```

    Raises:
        InvalidInput: `name` is not `start`, `before`, `error`, `after` or `stop` (`kind.hook`).
    """
    if name not in HOOKS:
        raise InvalidInput(f"Unknown hook {name!r}. Use one of: {', '.join(HOOKS)}.", code="kind.hook")

    def register(function: HookT) -> HookT:
        HOOKS[name].append(function)
        return function

    return register


def run_hooks(name: HookName, wait: Wait, *args: object) -> None:
    """Run hooks in order. Errors in those that follow the work are logged, and do not change its outcome."""
    for function in HOOKS[name]:
        with handle_hook_errors(name, function):
            if inspect.isawaitable(value := function(*args)):
                wait(value)


@contextmanager
def handle_hook_errors(name: HookName, function: Callable[..., object]) -> Iterator[None]:
    try:
        yield
    except Exception:
        if name in ("start", "before"):
            raise
        logging.getLogger(__name__).exception("The %s hook %r failed.", name, function)


@contextmanager
def attempt_hooks(wait: Wait) -> Iterator[None]:
    try:
        run_hooks("before", wait)
        yield
    except Exception as error:
        if not is_skip(error):
            run_hooks("error", wait, error)
        raise
    finally:
        run_hooks("after", wait)
