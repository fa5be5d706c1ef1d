"""Reporting of handlers' exceptions to Sentry, if the application uses it."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from runlane_sdk.errors import TransientError, is_skip
from runlane_sdk.handlers import CurrentItem
from runlane_sdk.snoozes import find_snooze


@contextmanager
def report_errors(item: CurrentItem[Any]) -> Iterator[None]:
    """Give an attempt its own Sentry scope, and report its exception unless it asks to retry or skip."""
    sentry: Any = sys.modules.get("sentry_sdk")
    if not hasattr(sentry, "isolation_scope"):  # Added in version 2.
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
        finally:
            sentry.flush()  # The process may be killed at any time from now on.
