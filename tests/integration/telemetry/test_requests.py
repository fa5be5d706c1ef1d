"""Metrics and spans of API requests, and the path of their trace context through the database."""

from uuid import UUID, uuid4

import pytest

from runlane.clients import temporal
from runlane.core import names
from runlane.db.connection import Pool
from runlane.processes.command_relay import relay_once
from runlane.settings import Settings
from tests.support.api_harness import ApiHarness, Caller
from tests.support.metrics import metric_value
from tests.support.monitoring import PARENT_ID, TRACE_ID, TRACEPARENT, read_spans, traced

pytestmark = pytest.mark.integration


async def start_run(caller: Caller, headers: dict[str, str]) -> UUID:
    target = (await caller.http.post("/v1/targets", json={"value": "example.com"})).json()
    body = {"definition": "domain_discovery", "scope": {"targets": [target["id"]]}}
    return UUID((await caller.http.post("/v1/runs", json=body, headers=headers)).json()["run_id"])


@pytest.mark.parametrize(
    ("method", "path", "labels"),
    [
        ("GET", f"/v1/targets/{uuid4()}", ("GET", "/v1/targets/{target_id}", "404")),
        ("GET", "/healthz", ("GET", "/healthz", "200")),
        ("GET", "/v1/invented", ("GET", "unmatched", "404")),
        ("GET", "/console/invented/page", ("GET", "unmatched", "404")),
        ("GET", "/console/static/invented", ("GET", "/console/static/{name}", "404")),
        ("INVENTED", "/healthz", ("OTHER", "/healthz", "405")),
    ],
    ids=["template", "root", "unknown", "unknown-page", "console", "method"],
)
async def test_request_labels_are_bounded(
    caller: Caller, method: str, path: str, labels: tuple[str, str, str]
) -> None:
    series = dict(zip(("method", "route", "status"), labels, strict=True))
    before = metric_value("runlane_http_requests_total", **series)

    await caller.http.request(method, path)

    assert metric_value("runlane_http_requests_total", **series) == before + 1


async def test_request_span_joins_the_callers_trace_without_path_or_query(caller: Caller) -> None:
    headers = {"traceparent": TRACEPARENT, "baggage": "password=hunter2", "tracestate": "a=hunter2"}
    async with traced() as collector:
        await caller.http.get("/v1/targets/hunter2?token=hunter2", headers=headers)
        await caller.http.post("/v1/worker/heartbeat", headers=headers)

    (span,) = read_spans(collector)
    assert (span.name, span.trace_id, span.parent_id) == ("GET /v1/targets/{target_id}", TRACE_ID, PARENT_ID)
    assert b"hunter2" not in collector.received[0].body


async def test_nothing_is_stored_when_tracing_is_off(caller: Caller, pool: Pool) -> None:
    await start_run(caller, {})

    assert await pool.fetchval("SELECT payload FROM commands WHERE kind = 'start_run'") == {"is_new": True}
    assert not await pool.fetchval("SELECT count(*) FROM outbox WHERE attributes ? 'traceparent'")


async def test_workflow_started_later_from_its_command_keeps_the_trace(
    api: ApiHarness, caller: Caller, pool: Pool, settings: Settings
) -> None:
    async with traced():
        run_id = await start_run(caller, {"traceparent": TRACEPARENT})
    await pool.execute("UPDATE commands SET due_at = now()")

    async with traced() as collector:
        client = await temporal.connect(settings.temporal)
        await relay_once(pool, client, settings.dispatch_limits)

    handle = client.get_workflow_handle(names.run_workflow_id(run_id))
    started = (await handle.fetch_history()).events[0].workflow_execution_started_event_attributes
    await handle.terminate()
    assert [(s.name, s.trace_id) for s in read_spans(collector)] == [("StartWorkflow:RunWorkflow", TRACE_ID)]
    assert TRACE_ID.encode() in started.header.SerializeToString()
