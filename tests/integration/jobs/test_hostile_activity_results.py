"""What a host answers to Temporal may be anything: rows decide, and the run comes to its end."""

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
from runlane.registry.lifecycle.step_graph import BatchInput
from tests.support.registry.run_harness import RunWorld, graph
from tests.support.scanner.scan_host import FakeResult, FakeScanWorker, enroll

pytestmark = pytest.mark.integration

UNREADABLE = RawValue(Payload(metadata={"encoding": b"json/plain"}, data=b"{"))
UNKNOWN = RawValue(Payload(metadata={"encoding": b"binary/odd"}, data=b"x"))


@asynccontextmanager
async def answering(host: FakeScanWorker, client: Client, answer: object) -> AsyncIterator[None]:
    """Serves the host's queue: does the work, stages it, and then answers this, or raises it."""

    @activity.defn(name=names.RUN_BATCH_ACTIVITY)
    async def run_batch(batch: BatchInput) -> object:
        dispatch_id = UUID(batch.dispatch_id)
        jobs = (await host.claim(dispatch_id, "key", batch.size)).jobs
        await host.stage(await host.delivery(dispatch_id, [(job, FakeResult()) for job in jobs]))
        if isinstance(answer, Exception):
            raise answer
        return answer

    async with Worker(
        client,
        task_queue=names.scan_queue(host.workspace_id, "probe"),
        activities=[run_batch],
        graceful_shutdown_timeout=timedelta(seconds=1),
    ):
        yield


@pytest.mark.parametrize(
    "answer",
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
async def test_run_ends_whatever_a_host_answers(deployed_harness: RunWorld, answer: object) -> None:
    host = await enroll(deployed_harness.pool, deployed_harness.workspace_id)
    async with answering(host, deployed_harness.temporal, answer):
        run_id = await deployed_harness.start(graph(a=[]))
        status = await deployed_harness.end_of(run_id)

    assert status == "completed"
    assert await deployed_harness.count_jobs(run_id) == {"completed": 1}
