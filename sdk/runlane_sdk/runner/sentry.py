"""Reporting of handlers' exceptions to Sentry, if the application uses it."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from runlane_sdk.errors import TransientError, is_skip
from runlane_sdk.handlers import CurrentItem
from runlane_sdk.snoozes import find_snooze


def is_used() -> bool:
    return hasattr(sys.modules.get("sentry_sdk"), "isolation_scope")  # Added in version 2.


@contextmanager
def report_errors(item: CurrentItem[Any]) -> Iterator[None]:
    """Give an attempt its own Sentry scope, and report its exception unless it asks to retry or skip.

    Call `flush` afterwards, because the process may be killed at any time once the attempt has ended.
    """
    sentry: Any = sys.modules.get("sentry_sdk")
    if not is_used():
        yield
        return
    with sentry.isolation_scope() as scope:
        scope.set_tag("runlane.kind", item.kind)
        scope.set_tag("runlane.item", str(item.id))
        scope.set_tag("runlane.workspace", str(item.workspace_id))
        try:
            yield
        except Exception as error:
            if not (isinstance(error, TransientError) or is_skip(error) or find_snooze(error)):
                sentry.capture_exception(error)
            raise


def flush() -> None:
    """Block until the reports have been sent."""
    if is_used():
        sys.modules["sentry_sdk"].flush()
