"""Tasks of an application that uses OpenTelemetry."""

import logging
import os
import sys
import threading
from datetime import datetime, timedelta
from typing import Any

from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider

from runlane_sdk import current_context, task
from runlane_sdk._transport.rest import HANDLER_MARKER_ENV
from runlane_sdk.events import ApplicationEmitted

if HANDLER_MARKER_ENV in os.environ:  # Not in the test's own process.
    trace.set_tracer_provider(TracerProvider())


@task
def get_span() -> list[str]:
    """Return the ids of the attempt's trace, parent span and span."""
    span: Any = trace.get_current_span()
    return [
        hex(span.context.trace_id),
        hex(span.parent.span_id if span.parent else 0),
        hex(span.context.span_id),
    ]


@task
def branch() -> list[str]:
    get_span.enqueue()
    get_span.follow_up()
    current_context().emit("branched")
    return get_span()


@task(on="emitted:branched")
def react(event: ApplicationEmitted) -> list[str]:
    return get_span()


@task(cron="@daily", time_zone="Asia/Tokyo")
def get_scheduled_time() -> datetime | None:
    return current_context().item.scheduled_at


@task
def describe(value: Any) -> tuple[str, Any]:
    return repr(value), value


@task(max_attempts=2, backoff=timedelta(0))
def talk(ending: str) -> None:
    context = current_context()
    logging.getLogger("shop").warning("Attempt %d with password=hunter2", context.item.attempt)
    sys.stdout.write(ending)
    match ending:
        case "raise":
            raise RuntimeError
        case "crash":
            os._exit(1)
        case "emit":
            context.emit("talked")
        case "hang":
            threading.Event().wait()
