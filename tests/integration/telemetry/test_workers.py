"""The Temporal SDK's metrics and the readiness of a worker."""

import asyncio
from collections.abc import AsyncIterator
from datetime import timedelta
from uuid import uuid4

import pytest
from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.runtime import Runtime
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from runlane.db.connection import open_pool
from runlane.processes.temporal_workers import monitor_worker
from runlane.settings import Settings
from runlane.telemetry import health, temporal_metrics
from tests.support.metrics import metric_value
from tests.support.waiting import until

pytestmark = pytest.mark.integration


@workflow.defn
class Broken:
    @workflow.run
    async def run(self) -> None:
        raise ZeroDivisionError


@activity.defn
async def idle() -> None:
    """Gives a worker something to poll for."""


@pytest.fixture
async def client(settings: Settings, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Client]:
    monkeypatch.setattr(temporal_metrics, "DRAIN_INTERVAL_S", 0.05)
    monkeypatch.setattr(health, "_checks", [])
    original = Runtime.default()
    try:
        async with temporal_metrics.export_temporal_metrics():
            yield await Client.connect(settings.temporal_address, namespace=settings.temporal_namespace)
    finally:
        Runtime.set_default(original, error_if_already_set=False)


async def test_failed_workflow_task_is_counted(client: Client) -> None:
    queue = str(uuid4())
    async with Worker(
        client, task_queue=queue, workflows=[Broken], workflow_runner=UnsandboxedWorkflowRunner()
    ):
        handle = await client.start_workflow(Broken.run, id=queue, task_queue=queue)
        await until(
            lambda: metric_value("temporal_workflow_task_execution_failed_total", workflow_type="Broken") > 0
        )
        await handle.terminate()


@pytest.mark.parametrize("is_saturated", [False, True])
async def test_worker_reports_progress_while_it_polls_or_is_busy(
    client: Client, monkeypatch: pytest.MonkeyPatch, is_saturated: bool
) -> None:
    reports: list[str] = []
    monkeypatch.setattr(health, "report_progress", reports.append)
    queue, release = str(uuid4()), asyncio.Event()

    @activity.defn
    async def block() -> None:
        await release.wait()

    slots = 1 if is_saturated else 5
    async with Worker(client, task_queue=queue, activities=[block], max_concurrent_activities=slots):
        await client.start_activity(
            block, id=queue, task_queue=queue, start_to_close_timeout=timedelta(minutes=5)
        )
        await until(lambda: reports.count("polling.other") >= (5 if is_saturated else 1))
        release.set()


async def test_worker_is_not_ready_on_a_read_only_database(client: Client, settings: Settings) -> None:
    worker = Worker(client, task_queue=str(uuid4()), activities=[idle])
    read_only = {"default_transaction_read_only": "on"}
    async with worker, await open_pool(settings.database_system_url, size=2, planner=read_only) as pool:
        with monitor_worker(worker, pool):

            async def is_named() -> bool:
                return await health.find_problems() == ["postgresql.read_only"]

            await until(is_named)
