"""Metrics and tracing spans for HTTP requests.

Both are labeled with the route's template, such as `/v1/runs/{run_id}`, and never with the actual URL.
"""

from contextlib import ExitStack
from http import HTTPMethod
from time import perf_counter
from typing import TYPE_CHECKING, Final

from prometheus_client import Counter, Histogram
from starlette.datastructures import Headers
from starlette.routing import Mount
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from api.authentication import ROOT, WORKER_ROOT
from runlane.core import names, tracing
from runlane.telemetry.metrics import LATENCY_BUCKETS_S

if TYPE_CHECKING:
    from opentelemetry.trace import Span

_REQUESTS: Final = Counter("runlane_http_requests_total", "HTTP requests.", ["method", "route", "status"])
_SECONDS: Final = Histogram(
    "runlane_http_request_duration_seconds",
    "Time until the response headers are sent.",
    ["method", "route"],
    buckets=LATENCY_BUCKETS_S,
)
_METHODS: Final = frozenset(HTTPMethod)
# Scan workers are untrusted, so they must not be able to add spans to a trace.
_UNTRACED: Final = (WORKER_ROOT, "/healthz", "/readyz", f"{ROOT}platform/metrics")


class TelemetryMiddleware:
    """Middleware that records metrics and a tracing span for each HTTP request.

    Latency is measured until the response starts, and without the time that the request asked to `wait`,
    so that long-lived requests do not distort it.
    """

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        started, span, is_recorded = perf_counter(), None, False

        async def send_and_record(message: Message) -> None:
            nonlocal is_recorded
            if message["type"] == "http.response.start":
                is_recorded = True
                _record(scope, message["status"], perf_counter() - started, span)
            await send(message)

        with ExitStack() as stack:
            if tracing.is_enabled() and not scope["path"].startswith(_UNTRACED):
                stack.enter_context(tracing.resume_trace(Headers(scope=scope).get("traceparent")))
                span = stack.enter_context(tracing.start_span(names.REQUEST_SPAN, "server", {}))
            try:
                await self._app(scope, receive, send_and_record)
            except Exception:
                if not is_recorded:  # An outer middleware sends the response.
                    _record(scope, 500, perf_counter() - started, span)
                raise


def _record(scope: Scope, status: int, duration_s: float, span: Span | None) -> None:
    method, route = scope["method"] if scope["method"] in _METHODS else "OTHER", _get_route(scope)
    _REQUESTS.labels(method, route, status).inc()
    _SECONDS.labels(method, route).observe(duration_s - scope.get("state", {}).get("waited_s", 0))
    if span is not None:
        span.update_name(f"{method} {route}")
        span.set_attributes(
            {"http.request.method": method, "http.route": route, "http.response.status_code": status}
        )
        if status >= 500:
            tracing.mark_failed(span, str(status))


def _get_route(scope: Scope) -> str:
    """Return the route's path template, or `unmatched` if the request was rejected before routing."""
    route = scope.get("route")
    if route is None or isinstance(route, Mount):
        return "unmatched"
    # A route does not know the prefix under which it was mounted.
    return f"{scope.get('root_path', '')}{route.path}"
