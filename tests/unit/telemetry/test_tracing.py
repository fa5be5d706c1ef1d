"""The configuration of tracing, and what its exporter leaves out."""

import asyncio
import os
import ssl
import subprocess
import sys
from pathlib import Path

import pytest

from runlane.core import names, tracing
from runlane.core.errors import Invalid
from runlane.telemetry.otlp import OtlpTracer
from runlane.telemetry.trace_export import is_configured
from tests.support.monitoring import TRACEPARENT, read_spans, traced
from tests.support.scanner.probe_servers import Reply, serve_http
from tests.support.servers.tls import LOOPBACK, Authority

ENDPOINT = {"OTEL_EXPORTER_OTLP_ENDPOINT": "http://collector:4318"}

WITHOUT_TRACING = """
import asyncio, sys
import lanes.runner, runlane.processes.gateway.server, runlane.processes.queue_worker
import runlane.scanning.worker.worker
from runlane.core import tracing
from runlane.telemetry import process

async def main():
    async with process.open_telemetry("core", "", 0):
        assert not tracing.temporal_interceptors()

asyncio.run(main())
# The Redis client imports the metrics part of the SDK by itself.
assert not {"opentelemetry.sdk.trace", "opentelemetry.exporter", "runlane.telemetry.otlp"} & set(sys.modules)
"""


@pytest.mark.parametrize(
    ("environment", "expected"),
    [
        ({}, False),
        ({"OTEL_EXPORTER_OTLP_ENDPOINT": "", "OTEL_SERVICE_NAME": "other"}, False),
        (ENDPOINT, True),
        ({"OTEL_EXPORTER_OTLP_TRACES_ENDPOINT": "https://collector/v1/traces"}, True),
        ({"OTEL_TRACES_EXPORTER": "otlp"}, True),
        (ENDPOINT | {"OTEL_TRACES_EXPORTER": "none"}, False),
        (ENDPOINT | {"OTEL_SDK_DISABLED": "TRUE"}, False),
    ],
)
def test_standard_variables_enable_tracing(environment: dict[str, str], expected: bool) -> None:
    assert is_configured(environment) is expected


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("OTEL_TRACES_EXPORTER", "zipkin"),
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc"),
        ("OTEL_EXPORTER_OTLP_ENDPOINT", "collector:4318"),
        ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "http://collector:port"),
    ],
)
def test_unsupported_value_names_its_variable(name: str, value: str) -> None:
    with pytest.raises(Invalid, match=name):
        is_configured(ENDPOINT | {name: value})


@pytest.mark.slow
def test_tracing_sdk_is_not_imported_when_tracing_is_off() -> None:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("OTEL_")}

    subprocess.run([sys.executable, "-c", WITHOUT_TRACING], env=environment, check=True)


async def test_error_is_exported_without_its_message() -> None:
    secret = "hunter" + "2"
    async with traced(OTEL_SERVICE_NAME="renamed") as collector:
        with pytest.raises(ValueError), tracing.start_span(names.REQUEST_SPAN, "server", {}):
            raise ValueError(secret)

    (span,) = read_spans(collector)
    assert (span.service, span.is_failed, span.attributes) == ("renamed", True, {"error.type": "ValueError"})
    assert secret.encode() not in collector.received[0].body


@pytest.mark.parametrize(
    ("sampler", "name", "parent"),
    [
        ("always_off", names.REQUEST_SPAN, TRACEPARENT),
        ("parentbased_always_on", names.REQUEST_SPAN, f"{TRACEPARENT[:-1]}0"),
        ("always_on", "RunActivity:sweep", None),
    ],
)
async def test_unsampled_span_is_neither_exported_nor_stored(
    sampler: str, name: str, parent: str | None
) -> None:
    async with traced(OTEL_TRACES_SAMPLER=sampler) as collector:
        with tracing.resume_trace(parent), tracing.start_span(name, "server", {}):
            assert tracing.current_traceparent() is None

    assert read_spans(collector) == []


@pytest.mark.parametrize(
    ("name", "is_trusted", "exports"), [(LOOPBACK, True, 1), ("other.test", True, 0), (LOOPBACK, False, 0)]
)
async def test_collector_is_verified_with_a_homemade_authority(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, is_trusted: bool, exports: int
) -> None:
    for variable in ("CURL_CA_BUNDLE", "REQUESTS_CA_BUNDLE"):  # `requests` would prefer them.
        monkeypatch.delenv(variable, raising=False)
    authority = Authority(tmp_path, is_homemade=True)
    identity = (authority if is_trusted else Authority(tmp_path / "other")).issue(name)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(identity.cert_file, identity.key_file)
    async with serve_http(lambda _: Reply(b""), tls=context) as collector:
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"https://{LOOPBACK}:{collector.port}")
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_CERTIFICATE", str(authority.ca_file))
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_TIMEOUT", "60" if exports else "0.5")  # It retries until then.
        tracer = OtlpTracer("test")
        with tracer.start_span(names.REQUEST_SPAN, "server", {}):
            pass
        await asyncio.to_thread(tracer.shutdown)

    assert collector.targets == ["/v1/traces"] * exports
