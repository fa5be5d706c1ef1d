"""Distributed tracing. These functions do nothing unless tracing is enabled.

Span names and attributes may contain only IDs and constants. They must never contain URLs, scan targets or
messages, which may be sensitive.
"""

from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from datetime import datetime
from typing import TYPE_CHECKING, Literal, Protocol

if TYPE_CHECKING:
    from opentelemetry.trace import Span
    from temporalio.contrib.opentelemetry import TracingInterceptor

Attributes = Mapping[str, str | int]
SpanKind = Literal["server", "client"]


class Tracer(Protocol):
    """The backend of this module's functions. `runlane.telemetry.otlp` implements it."""

    @property
    def interceptor(self) -> TracingInterceptor: ...
    def current_traceparent(self) -> str | None: ...
    def resume(self, traceparent: str | None) -> AbstractContextManager[None]: ...
    def start_span(
        self, name: str, kind: SpanKind, attributes: Attributes
    ) -> AbstractContextManager[Span]: ...
    def record_span(
        self, name: str, started_at: datetime, ended_at: datetime | None, attributes: Attributes
    ) -> None: ...


_tracer: Tracer | None = None


def use_tracer(tracer: Tracer | None) -> None:
    """Enable tracing in this process, or disable it with None."""
    global _tracer  # noqa: PLW0603  # One per process, like the logging configuration.
    _tracer = tracer


def is_enabled() -> bool:
    return _tracer is not None


def temporal_interceptors() -> list[TracingInterceptor]:
    """Return the interceptors for a Temporal client. Its workers inherit them."""
    return [] if _tracer is None else [_tracer.interceptor]


def current_traceparent() -> str | None:
    """Return the W3C `traceparent` of the current span, or None if there is no sampled span."""
    return None if _tracer is None else _tracer.current_traceparent()


def resume_trace(traceparent: str | None) -> AbstractContextManager[None]:
    """Make the spans started in the `with` block part of an earlier trace, given by its W3C `traceparent`.

    If `traceparent` is missing or invalid, a new trace starts.
    """
    return nullcontext() if _tracer is None else _tracer.resume(traceparent)


@contextmanager
def start_span(name: str, kind: SpanKind, attributes: Attributes) -> Iterator[Span | None]:
    """Run the block in a child of the current span. Yields None if tracing is off."""
    with nullcontext() if _tracer is None else _tracer.start_span(name, kind, attributes) as span:
        yield span


def mark_failed(span: Span, error_type: str) -> None:
    """Mark a tracing span as failed. `error_type` must be a constant, never text from an error message."""
    from opentelemetry.trace import StatusCode

    span.set_status(StatusCode.ERROR)
    span.set_attribute("error.type", error_type)


def record_span(name: str, started_at: datetime, ended_at: datetime | None, attributes: Attributes) -> None:
    """Add a span to the current trace for work that has already happened in another process.

    The span's end time defaults to now.
    """
    if _tracer is not None:
        _tracer.record_span(name, started_at, ended_at, attributes)
