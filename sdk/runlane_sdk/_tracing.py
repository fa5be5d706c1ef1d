"""Propagation of the W3C trace context from the caller of a task to its attempts.

OpenTelemetry is used only if the application has imported it.
"""

import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from runlane_sdk.hooks import HOOKS

TRACEPARENT: Final = r"^00-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}$"

_RECEIVED: Final = ContextVar[str | None]("runlane_traceparent", default=None)


def current_traceparent() -> str | None:
    """Return the `traceparent` of the current span, or else that of the running item."""
    if (trace := sys.modules.get("opentelemetry.trace")) and (
        span := trace.get_current_span().get_span_context()
    ).is_valid:
        return f"00-{span.trace_id:032x}-{span.span_id:016x}-{span.trace_flags:02x}"
    return _RECEIVED.get()


@contextmanager
def resume_trace(traceparent: str | None, name: str, attributes: Mapping[str, str | int]) -> Iterator[None]:
    """Run an attempt in a consumer span under `traceparent`. The caller must discard the current context."""
    _RECEIVED.set(traceparent)
    if "opentelemetry.trace" not in sys.modules:
        yield
        return
    from opentelemetry import trace
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    parent = TraceContextTextMapPropagator().extract({"traceparent": traceparent or ""})
    with trace.get_tracer(__name__).start_as_current_span(name, parent, trace.SpanKind.CONSUMER, attributes):
        yield


def add_hooks() -> None:
    """Export the remaining spans when a handler process stops, since it runs no `atexit` functions."""
    trace = sys.modules.get("opentelemetry.trace")
    if trace and (flush := getattr(trace.get_tracer_provider(), "force_flush", None)):
        HOOKS["stop"].append(flush)
