"""Batches that end without a claim must not be dispatched in a tight loop."""

import asyncio
from datetime import timedelta

import pytest
from temporalio import activity
from temporalio.worker import Worker

from runlane.bridge.bus.audit import AuditContext
from runlane.core import names
from runlane.registry.definitions.connectors import NewConnector, save_connector, set_connector_enabled
from runlane.registry.definitions.service import read_definition
from runlane.scanning.protocol import BatchInput, BatchResult
from runlane.scanning.tools.connectors import read_manifest
from tests.support.registry.blocked_runs import BLOCKED_REASON, SELECT_REASON
from tests.support.registry.run_harness import RunHarness, graph
from tests.support.scanner.manifests import ECHO
from tests.support.scanner.scan_host import FakeResult, enroll

pytestmark = pytest.mark.integration

IS_DELAYED = """
SELECT count(*) = 1 FROM jobs
WHERE status = 'pending' AND dispatch_id IS NULL AND due_at > clock_timestamp() + interval '2 seconds'
"""


async def test_unclaimed_job_is_delayed_before_redispatch(
    run_harness: RunHarness,
) -> None:
    host = await enroll(run_harness.pool, run_harness.workspace_id)
    answered = asyncio.Event()

    @activity.defn(name=names.RUN_BATCH_ACTIVITY)
    async def run_batch(batch: BatchInput) -> BatchResult:
        answered.set()
        return BatchResult(batch.dispatch_id)

    async with Worker(
        run_harness.temporal,
        task_queue=names.scan_queue(host.workspace_id, "probe"),
        activities=[run_batch],
        graceful_shutdown_timeout=timedelta(seconds=1),
    ):
        run_id = await run_harness.start(graph(a=[]))
        await answered.wait()
        await run_harness.until(IS_DELAYED)
        await run_harness.cancel(run_id)
        await run_harness.wait_for_result(run_id)


async def test_run_waits_until_its_connector_is_enabled(run_harness: RunHarness) -> None:
    pool, workspace_id = run_harness.pool, run_harness.workspace_id
    async with pool.acquire() as conn, conn.transaction():
        await save_connector(conn, NewConnector(workspace_id, read_manifest(ECHO)), AuditContext())
        off = await set_connector_enabled(conn, workspace_id, "echo", AuditContext(), enabled=False)
        step = {"name": "test", "jobs": {"a": {"run": "echo"}}}
        definition = await read_definition(conn, workspace_id, step)

    async with run_harness.host(lambda _step, _job: FakeResult(), toolset="container"):
        run_id = await run_harness.start(definition)
        await run_harness.until(
            f"{SELECT_REASON} WHERE {BLOCKED_REASON} = $2 AND id = $1",
            run_id,
            f"the tool {off.tool_id} is disabled",
        )
        dispatched = await run_harness.value("SELECT count(*) FROM dispatches")
        async with pool.acquire() as conn, conn.transaction():
            await set_connector_enabled(conn, workspace_id, "echo", AuditContext(), enabled=True)
        await run_harness.relay()
        status = await run_harness.wait_for_result(run_id)

    assert dispatched == 0
    assert status == "completed"
