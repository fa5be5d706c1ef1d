"""The implementation of `runlane.core.tracing` with the OpenTelemetry SDK.

This module is imported only if tracing is enabled. It does not set the global tracer provider. If it did,
FastAPI and the MCP SDK would trace paths, query strings and error messages, which can contain credentials.
"""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from datetime import datetime
from functools import cached_property
from importlib.metadata import version
from typing import TYPE_CHECKING, Any, Final

import requests
from opentelemetry import context, trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import SERVICE_NAME, SERVICE_VERSION, OTELResourceDetector, Resource
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExportResult
from opentelemetry.sdk.trace.sampling import ALWAYS_OFF, Sampler, SamplingResult
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from runlane.core import names
from runlane.core.tls_adapter import TlsAdapter
from runlane.core.tracing import Attributes, SpanKind

if TYPE_CHECKING:
    from temporalio.contrib.opentelemetry import TracingInterceptor

_PROPAGATOR: Final = TraceContextTextMapPropagator()
_RUN_START: Final = f"StartWorkflow:{names.RUN_WORKFLOW}"


class OtlpTracer:
    """A tracer that exports spans over OTLP in the background, as configured by the `OTEL_*` variables."""

    def __init__(self, default_service_name: str) -> None:
        defaults = Resource.create({SERVICE_NAME: default_service_name, SERVICE_VERSION: version("runlane")})
        resource = defaults.merge(OTELResourceDetector().detect())
        self._provider = TracerProvider(resource=resource, shutdown_on_exit=False)
        self._provider.sampler = _RootFilter(self._provider.sampler)
        self._provider.add_span_processor(BatchSpanProcessor(_RedactingExporter()))
        self._tracer = self._provider.get_tracer("runlane")

    @cached_property
    def interceptor(self) -> TracingInterceptor:
        # An application's worker exports traces too, but does not install Temporal's client.
        from temporalio.contrib.opentelemetry import TracingInterceptor

        return TracingInterceptor(self._tracer)

    def shutdown(self) -> None:
        self._provider.shutdown()

    def current_traceparent(self) -> str | None:
        carrier: dict[str, str] = {}
        if trace.get_current_span().get_span_context().trace_flags.sampled:
            _PROPAGATOR.inject(carrier)
        return carrier.get("traceparent")

    @contextmanager
    def resume(self, traceparent: str | None) -> Iterator[None]:
        token = context.attach(_PROPAGATOR.extract({"traceparent": traceparent or ""}, context.Context()))
        try:
            yield
        finally:
            context.detach(token)

    def start_span(
        self, name: str, kind: SpanKind, attributes: Attributes
    ) -> AbstractContextManager[trace.Span]:
        span_kind = trace.SpanKind[kind.upper()]
        return self._tracer.start_as_current_span(name, kind=span_kind, attributes=attributes)

    def record_span(
        self, name: str, started_at: datetime, ended_at: datetime | None, attributes: Attributes
    ) -> None:
        span = self._tracer.start_span(name, attributes=attributes, start_time=_to_ns(started_at))
        span.end(_to_ns(ended_at) if ended_at else None)


def _to_ns(time: datetime) -> int:
    return round(time.timestamp() * 1e6) * 1_000


class _RootFilter(Sampler):
    """A sampler that lets only HTTP requests and runs start a new trace.

    Otherwise background polling would create about one trace per second.
    """

    def __init__(self, sampler: Sampler) -> None:
        self._sampler = sampler

    def should_sample(
        self, parent_context: context.Context | None, trace_id: int, name: str, *args: Any, **kwargs: Any
    ) -> SamplingResult:
        has_parent = trace.get_current_span(parent_context).get_span_context().is_valid
        is_allowed = has_parent or name in (names.REQUEST_SPAN, _RUN_START)
        sampler = self._sampler if is_allowed else ALWAYS_OFF
        return sampler.should_sample(parent_context, trace_id, name, *args, **kwargs)

    def get_description(self) -> str:
        return f"RootFilter{{{self._sampler.get_description()}}}"


class _RedactingExporter(OTLPSpanExporter):
    """A span exporter that drops exceptions and error messages, which may quote credentials."""

    def __init__(self) -> None:
        session = requests.Session()
        session.mount("https://", TlsAdapter())
        super().__init__(session=session)

    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        return super().export([_without_messages(span) for span in spans])


def _without_messages(span: ReadableSpan) -> ReadableSpan:
    attributes = dict(span.attributes or {})
    for event in span.events:
        if error_type := (event.attributes or {}).get("exception.type"):
            attributes["error.type"] = error_type
    return ReadableSpan(
        span.name,
        span.context,
        span.parent,
        span.resource,
        attributes,
        links=span.links,
        kind=span.kind,
        status=trace.Status(span.status.status_code),
        start_time=span.start_time,
        end_time=span.end_time,
        instrumentation_scope=span.instrumentation_scope,
    )
