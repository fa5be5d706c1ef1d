"""What an installation records: Temporal histories, traces and metrics, but no credentials."""

import asyncio
import os
import re
from collections.abc import AsyncIterator
from uuid import UUID

import httpx2
import pytest
import pytest_asyncio
from prometheus_client.parser import text_string_to_metric_families
from temporalio.api.enums.v1 import EventType
from temporalio.api.history.v1 import HistoryEvent

from runlane.cli.client import Json
from runlane.cli.platform import PROCESSES
from runlane.core import names
from tests.e2e import planted_secrets
from tests.e2e.installation import Installation, open_installation, remaining_problems, until
from tests.support.bus.receivers import Receiver, Reply, receiver
from tests.support.histories import replay
from tests.support.monitoring import PROMTOOL_REQUIRED, load_queries, read_spans, run_promtool
from tests.support.paths import ROOT

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

SECRET = "planted-7c1f09d2b6e4"
METRICS_HOST = f"127.191.{os.getpid() // 250 % 256}.{os.getpid() % 250 + 1}"
"""A loopback address of this process alone, on which seven consecutive ports are free."""
METRICS_PORT = 9464
PROMQL_WORDS = {"and", "or", "unless", "by", "sum", "max", "le", "job", "up"}
"""Keywords, and the names that Prometheus itself provides."""

SUMMARIZED = {
    EventType.EVENT_TYPE_WORKFLOW_EXECUTION_STARTED,
    EventType.EVENT_TYPE_ACTIVITY_TASK_SCHEDULED,
    EventType.EVENT_TYPE_MARKER_RECORDED,
    EventType.EVENT_TYPE_TIMER_STARTED,
    EventType.EVENT_TYPE_START_CHILD_WORKFLOW_EXECUTION_INITIATED,
}


@pytest_asyncio.fixture(scope="module")
async def collector() -> AsyncIterator[Receiver]:
    async with receiver(lambda _: Reply()) as opened:
        yield opened


@pytest_asyncio.fixture(scope="module")
async def webhook() -> AsyncIterator[Receiver]:
    async with receiver(lambda _: Reply()) as opened:
        yield opened


@pytest_asyncio.fixture(scope="module")
async def installation(
    tmp_path_factory: pytest.TempPathFactory, collector: Receiver
) -> AsyncIterator[Installation]:
    """An installation whose dispatch budget is small enough to require child workflows."""
    settings = {
        "TEST_DISPATCH_BUDGET": "2",
        "RUNLANE_METRICS_HOST": METRICS_HOST,
        "RUNLANE_METRICS_PORT": str(METRICS_PORT),
        "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{collector.port}",
        "OTEL_BSP_SCHEDULE_DELAY": "200",
        **planted_secrets.SETTINGS,
    }
    async with open_installation(
        tmp_path_factory.mktemp("visible"), settings, scenario="small", slow_ms=0
    ) as opened:
        yield opened


@pytest_asyncio.fixture(scope="module")
async def run_id(installation: Installation, webhook: Receiver) -> UUID:
    """A run that has completed, in a workspace that sends this to a webhook."""
    integration: Json = {
        "kind": "webhook",
        "name": "traced",
        "config": {"url": f"http://127.0.0.1:{webhook.port}/{SECRET}"},
        "secrets": {"header.X-Token": SECRET},
        "types": ["workflow.run.completed"],
    }
    await asyncio.to_thread(installation.api.post, "/v1/integrations", integration)
    run_id = await installation.begin_scan("visible")
    await installation.assert_matches_lab(run_id)
    await installation.wait_workflow_ended(run_id)
    return run_id


async def fetch_events(installation: Installation, workflow_id: str) -> list[HistoryEvent]:
    handle = installation.temporal.get_workflow_handle(workflow_id)
    return [event async for event in handle.fetch_history_events()]


async def test_history_events_have_summaries(installation: Installation, run_id: UUID) -> None:
    events = await fetch_events(installation, names.run_workflow_id(run_id))
    children = [
        event.start_child_workflow_execution_initiated_event_attributes.workflow_id
        for event in events
        if event.event_type is EventType.EVENT_TYPE_START_CHILD_WORKFLOW_EXECUTION_INITIATED
    ]
    for child in children:
        events += await fetch_events(installation, child)
    summarized = [event for event in events if event.event_type in SUMMARIZED]

    assert children
    assert {event.event_type for event in summarized} >= SUMMARIZED - {EventType.EVENT_TYPE_TIMER_STARTED}
    assert [event for event in summarized if not event.user_metadata.summary.data] == []


async def test_finished_run_is_found_by_workspace_and_status(
    installation: Installation, run_id: UUID
) -> None:
    query = f"WorkspaceId='{installation.platform.workspace_id}' AND RunStatus='completed'"

    async def is_found() -> bool:
        ids = [workflow.id async for workflow in installation.temporal.list_workflows(query)]
        return names.run_workflow_id(run_id) in ids

    await until(is_found, 60)


async def test_one_trace_spans_request_workflow_scan_merge_and_webhook(
    installation: Installation, run_id: UUID, collector: Receiver, webhook: Receiver
) -> None:
    expected = {
        ("runlane-api", "POST /v1/runs"),
        ("runlane-core", "RunWorkflow:RunWorkflow"),
        ("runlane-core", "RunWorkflow:StepShard"),
        ("runlane-results", "scan ports_scanner"),
        ("runlane-results", "RunActivity:finalize_batches"),
        ("runlane-results", "deliver webhook"),
    }
    total_jobs = (await installation.jobs(run_id)).total()

    async def find_gaps() -> list[object]:
        spans = read_spans(collector)
        trace_ids = [span.trace_id for span in spans if span.name == "POST /v1/runs"]
        trace = [span for span in spans if span.trace_id in trace_ids[:1]]
        known = {"", *(span.span_id for span in trace)}
        jobs = sum(int(span.attributes.get("runlane.jobs_completed", 0)) for span in trace)
        return [
            *expected - {(span.service, span.name) for span in trace},
            *(f"{span.name} has no parent" for span in trace if span.parent_id not in known),
            *([] if jobs == total_jobs else [f"scan spans cover {jobs} of {total_jobs} jobs"]),
        ]

    assert not await remaining_problems(find_gaps, 120)
    spans = read_spans(collector)
    sent = {f"00-{span.trace_id}-{span.span_id}" for span in spans if span.name == "deliver webhook"}
    assert sent & {request.headers["traceparent"][:-3] for request in webhook.received}
    assert "runlane-scan" not in {span.service for span in spans}
    assert not [span.name for span in spans if "/v1/worker/" in span.name or "sweep" in span.name.lower()]
    exported = b"".join(request.body for request in collector.received)
    for private in (SECRET, installation.platform.profile.api_key, installation.lab.manifest.target):
        assert private.encode() not in exported


async def test_traced_history_replays_without_tracing(installation: Installation, run_id: UUID) -> None:
    history = await installation.temporal.get_workflow_handle(names.run_workflow_id(run_id)).fetch_history()

    assert history.events[0].workflow_execution_started_event_attributes.header.fields
    await replay(history.to_json())


async def get_from_each_process(path: str) -> dict[str, httpx2.Response]:
    async with httpx2.AsyncClient(trust_env=False, timeout=60) as http:
        return {
            name: await http.get(f"http://{METRICS_HOST}:{port}{path}")
            for port, name in enumerate(PROCESSES, METRICS_PORT)
        }


async def test_every_process_is_ready(installation: Installation) -> None:
    async def find_unready() -> list[str]:
        responses = await get_from_each_process("/readyz")
        return [f"{name}: {response.text}" for name, response in responses.items() if not response.is_success]

    assert not await remaining_problems(find_unready, 120)


@pytest.mark.usefixtures("run_id")
async def test_dashboard_alerts_and_reference_name_only_exported_metrics() -> None:
    text = re.sub(r'"[^"]*"|\[[^]]*\]', "", " ".join(load_queries()))
    queried = set(re.findall(r"\b[a-z_]+\b(?!\()", text)) - PROMQL_WORDS
    reference = (ROOT / "docs" / "reference" / "metrics.md").read_text()
    documented = set(re.findall(r"`((?:runlane|bridge|temporal)_\w+)`", reference))

    async def find_mismatches() -> list[str]:
        text = "".join(response.text for response in (await get_from_each_process("/metrics")).values())
        samples = [sample for family in text_string_to_metric_families(text) for sample in family.samples]
        exported = {name for sample in samples for name in (sample.name, *sample.labels)}
        declared = set(re.findall(r"^# TYPE ((?:runlane|bridge|temporal)_\w+)", text, re.MULTILINE))
        return sorted((queried - exported) | (documented ^ declared))

    assert len(queried) > 30
    assert not await remaining_problems(find_mismatches, 60)


async def test_metrics_count_the_run_and_contain_no_ids(installation: Installation, run_id: UUID) -> None:
    jobs = (await installation.jobs(run_id)).total()
    texts = {name: response.text for name, response in (await get_from_each_process("/metrics")).items()}

    completed = re.findall(r'^runlane_job_attempts_total{.*"completed"} (.*)', texts["results"], re.MULTILINE)
    assert sum(map(float, completed)) == jobs
    assert 'runlane_run_duration_seconds_count{status="completed"} 1.0' in texts["core"]
    assert 'runlane_http_requests_total{method="POST",route="/v1/runs",status="202"}' in texts["api"]
    assert 'task_queue="scan.probe"' in texts["scan"]
    assert re.findall(r'="[^"]*[0-9a-f]{12}[^"]*"', "".join(texts.values())) == []


@PROMTOOL_REQUIRED
@pytest.mark.usefixtures("run_id")
async def test_promtool_accepts_the_metrics_of_every_process() -> None:
    for response in (await get_from_each_process("/metrics")).values():
        assert "runlane_process_ready" in response.text
        await asyncio.to_thread(run_promtool, "check", "metrics", stdin=response.text)


# Keep this last: the tests above expect exactly one run.
@pytest.mark.usefixtures("run_id")
async def test_planted_secrets_appear_in_no_event_log_history_or_delivery(
    installation: Installation, collector: Receiver
) -> None:
    async with receiver(planted_secrets.echo_headers) as endpoint:
        secrets = await planted_secrets.plant_secrets(installation, endpoint)
    records = await planted_secrets.collect_records(installation, endpoint)
    records["spans"] = "".join(request.body.decode(errors="replace") for request in collector.received)

    leaks = [
        (name, place) for name, secret in secrets.items() for place, text in records.items() if secret in text
    ]
    # These show that the credentials did reach the places that were searched.
    traces = [
        ("deliveries", '"error_type":"CalledProcessError"'),
        ("table work_item_details", "--password"),
        ("table work_item_details", "postgresql://bob:***@db.test"),
        ("deliveries", "the password is ***"),
        ("stream", "CalledProcessError"),
        ("log work", "curl -u ana:*** https"),
        ("table outbox_batches", "curl -u ana:*** before"),
        ("table http_responses", "hello ***"),
        ("table delivery_attempts", "seen ***"),
        ("history RunWorkflow", "with --token ***"),
        ("history Deliver", str(installation.platform.workspace_id)),
    ]
    missing = [(place, trace) for place, trace in traces if trace not in records[place]]
    leaks.remove(("password in a name", "table job_histories"))  # A run keeps the name that it was given.
    assert (leaks, missing) == ([], [])
