"""Trace export as configured by the standard `OTEL_*` variables."""

import asyncio
import os
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Final
from urllib.parse import urlsplit

from runlane.core.errors import Invalid
from runlane.core.tracing import use_tracer

_PROTOCOL: Final = "http/protobuf"


def is_configured(environment: Mapping[str, str]) -> bool:
    """Return whether the standard `OTEL_*` variables ask for traces.

    Raises:
        Invalid: `settings.tracing`, for an unsupported exporter or protocol or a malformed endpoint.

    Source: OpenTelemetry specification, "Environment Variables" and "OTLP Exporter".
    """

    def read_otlp(option: str) -> tuple[str, str]:
        variables = (f"OTEL_EXPORTER_OTLP_TRACES_{option}", f"OTEL_EXPORTER_OTLP_{option}")
        return next(((name, environment[name]) for name in variables if environment.get(name)), ("", ""))

    exporter = environment.get("OTEL_TRACES_EXPORTER", "").strip().lower()
    endpoint_variable, endpoint = read_otlp("ENDPOINT")
    protocol_variable, protocol = read_otlp("PROTOCOL")
    is_disabled = environment.get("OTEL_SDK_DISABLED", "").strip().lower() == "true"
    if is_disabled or exporter == "none" or not (exporter or endpoint):
        return False
    if exporter not in ("", "otlp"):
        detail = f"OTEL_TRACES_EXPORTER={exporter!r} is not supported. Use 'otlp' or 'none'."
    elif protocol not in ("", _PROTOCOL):
        detail = f"{protocol_variable}={protocol!r} is not supported. Use {_PROTOCOL!r} (port 4318)."
    elif endpoint and not _is_http_url(endpoint):  # The value is not shown, because it may hold a password.
        detail = f"{endpoint_variable} is not an HTTP or HTTPS URL. Use the form http://collector:4318."
    else:
        return True
    raise Invalid(detail, code="settings.tracing")


def _is_http_url(text: str) -> bool:
    try:
        url = urlsplit(text)
        return url.scheme in ("http", "https") and bool(url.hostname) and url.port != 0
    except ValueError:
        return False


@asynccontextmanager
async def export_traces(process: str) -> AsyncIterator[None]:
    """Enable tracing during the block if it is configured (see `is_configured`), and flush it afterwards."""
    if not is_configured(os.environ):
        yield
        return
    from runlane.telemetry.otlp import OtlpTracer

    tracer = OtlpTracer(f"runlane-{process}")
    use_tracer(tracer)
    try:
        yield
    finally:
        use_tracer(None)
        await asyncio.to_thread(tracer.shutdown)
