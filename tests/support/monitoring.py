"""Decoding of OTLP exports, the queries of the dashboard and the alert rules, and promtool."""

import json
import shutil
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

import pytest
import yaml
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.trace.v1.trace_pb2 import Status

from runlane.telemetry.trace_export import export_traces
from tests.support.bus.receivers import Receiver, Reply, receiver
from tests.support.paths import ROOT

MONITORING = ROOT / "deploy" / "monitoring"
PROMTOOL_REQUIRED = pytest.mark.skipif(not shutil.which("promtool"), reason="promtool is not installed")

TRACE_ID = "4bf92f3577b34da6a3ce929d0e0e4736"
PARENT_ID = "00f067aa0ba902b7"
TRACEPARENT = f"00-{TRACE_ID}-{PARENT_ID}-01"


@dataclass(frozen=True)
class Span:
    service: str
    name: str
    trace_id: str
    span_id: str
    parent_id: str
    attributes: dict[str, Any]
    is_failed: bool


def read_spans(collector: Receiver) -> list[Span]:
    """Decode the spans that a receiver got over OTLP/HTTP."""
    assert {request.target for request in collector.received} <= {"/v1/traces"}
    return [
        Span(
            _to_dict(group.resource.attributes)["service.name"],
            span.name,
            span.trace_id.hex(),
            span.span_id.hex(),
            span.parent_span_id.hex(),
            _to_dict(span.attributes),
            span.status.code == Status.STATUS_CODE_ERROR,
        )
        for request in collector.received
        for group in ExportTraceServiceRequest.FromString(request.body).resource_spans
        for scope in group.scope_spans
        for span in scope.spans
    ]


def _to_dict(pairs: Any) -> dict[str, Any]:
    return {pair.key: getattr(pair.value, pair.value.WhichOneof("value")) for pair in pairs}


@asynccontextmanager
async def traced(**variables: str) -> AsyncIterator[Receiver]:
    """Enable tracing in this process. The receiver has all spans once the block has ended."""
    async with receiver(lambda _: Reply()) as collector:
        endpoint = {"OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{collector.port}"}
        with pytest.MonkeyPatch.context() as patch:
            for name, value in (endpoint | variables).items():
                patch.setenv(name, value)
            async with export_traces("test"):
                yield collector


def load_queries() -> list[str]:
    """Return the PromQL of the alert rules and the dashboard."""
    groups = yaml.safe_load((MONITORING / "alerts.yml").read_text())["groups"]
    panels = json.loads((MONITORING / "dashboard.json").read_text())["panels"]
    entries = [entry for each in (*groups, *panels) for entry in each.get("rules", each.get("targets", ()))]
    return [entry["expr"].replace("$__rate_interval", "5m") for entry in entries]


def run_promtool(*arguments: str, stdin: str = "") -> None:
    """Assert that promtool succeeds."""
    done = subprocess.run(
        ["promtool", *arguments], input=stdin, capture_output=True, text=True, cwd=MONITORING
    )
    assert done.returncode == 0, done.stdout + done.stderr
