"""Runs finish based on the database, even if a host returns a malformed activity result."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from uuid import UUID

import pytest
from temporalio import activity
from temporalio.api.common.v1 import Payload
from temporalio.client import Client
from temporalio.common import RawValue
from temporalio.exceptions import ApplicationError
from temporalio.worker import Worker

from runlane.core import names
from runlane.scanning.protocol import BatchInput
from tests.support.registry.run_harness import RunHarness, graph
from tests.support.scanner.scan_host import FakeResult, FakeScanWorker, enroll

pytestmark = [pytest.mark.integration, pytest.mark.slow]

UNREADABLE = RawValue(Payload(metadata={"encoding": b"json/plain"}, data=b"{"))
UNKNOWN = RawValue(Payload(metadata={"encoding": b"binary/odd"}, data=b"x"))


@asynccontextmanager
async def run_hostile_worker(host: FakeScanWorker, client: Client, response: object) -> AsyncIterator[None]:
    """Run a worker that stages each batch correctly, then returns or raises the given value."""

    @activity.defn(name=names.RUN_BATCH_ACTIVITY)
    async def run_batch(batch: BatchInput) -> object:
        dispatch_id = UUID(batch.dispatch_id)
        jobs = (await host.claim(dispatch_id, "key", batch.size)).jobs
        await host.stage(await host.delivery(dispatch_id, [(job, FakeResult()) for job in jobs]))
        if isinstance(response, Exception):
            raise response
        return response

    async with Worker(
        client,
        task_queue=names.scan_queue(host.workspace_id, "probe"),
        activities=[run_batch],
        graceful_shutdown_timeout=timedelta(seconds=1),
    ):
        yield


@pytest.mark.parametrize(
    "response",
    [
        {"dispatch_id": "x", "outcome": "no such outcome"},
        {"dispatch_id": "x", "outcome": "running"},
        {"outcome": 1},
        None,
        [1],
        UNREADABLE,
        UNKNOWN,
        ApplicationError("failed", UNREADABLE),
    ],
    ids=["outcome", "running", "fields", "nothing", "list", "unreadable", "unknown", "failure"],
)
async def test_run_completes_despite_malformed_activity_result(
    deployed_harness: RunHarness, response: object
) -> None:
    host = await enroll(deployed_harness.pool, deployed_harness.workspace_id)
    async with run_hostile_worker(host, deployed_harness.temporal, response):
        run_id = await deployed_harness.start(graph(a=[]))
        status = await deployed_harness.wait_for_result(run_id)

    assert status == "completed"
    assert await deployed_harness.count_jobs(run_id) == {"completed": 1}
