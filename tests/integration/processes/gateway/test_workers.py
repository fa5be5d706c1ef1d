"""Real Temporal SDK workers behind the gateway."""

import asyncio
from dataclasses import replace
from datetime import timedelta
from uuid import uuid4

import pytest
import structlog.testing
from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from api.health.model import CheckLevel
from runlane.core import names
from runlane.local.doctor.temporal import check_gateway
from runlane.scanning.worker.enrollment import JoinFailed
from runlane.scanning.worker.worker import run_scan_worker
from tests.support.scanner.gateway_host import present_host
from tests.support.scanner.tls_proxy import serve_tls_proxy
from tests.support.scanner.worker_harness import WorkerHarness, run_core_services
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow]


async def test_allowlist_covers_all_sdk_calls(deployment: WorkerHarness) -> None:
    """Fails with the method's name if an SDK upgrade adds a call."""
    with structlog.testing.capture_logs() as logs:
        async with run_core_services(deployment.settings), deployment.scan_worker():
            run_id = await deployment.start_run(3)
            assert await deployment.wait_for_run(run_id) == "completed"

    assert [entry for entry in logs if entry["event"] == "call_refused"] == []
    assert await deployment.attempts(run_id) == {"completed": 3}


async def test_run_survives_gateway_restart(deployment: WorkerHarness) -> None:
    async with run_core_services(deployment.settings), deployment.scan_worker():
        run_id = await deployment.start_run(3, {"sleep_ms": 3_000})
        await until(lambda: deployment.has_status(run_id, "in_progress", 3))

        await deployment.stop_gateway()
        await until(lambda: deployment.has_staged(run_id, 3))
        await deployment.start_gateway()

        assert await deployment.wait_for_run(run_id) == "completed"
    assert await deployment.attempts(run_id) == {"completed": 3}


async def test_scan_worker_reaches_a_gateway_behind_tls(deployment: WorkerHarness) -> None:
    async with (
        run_core_services(deployment.settings),
        serve_tls_proxy(deployment.settings.gateway_port, deployment.folder) as proxy,
    ):
        worker = await deployment.spawn_scan_worker(
            RUNLANE_GATEWAY_PUBLIC_ADDRESS=proxy.address, SSL_CERT_FILE=str(proxy.authority)
        )
        run_id = await deployment.start_run(1)
        assert await deployment.wait_for_run(run_id) == "completed"
        worker.terminate()
        await worker.wait()


@pytest.mark.ci
@pytest.mark.parametrize(("is_self_signed", "fault"), [(False, "UnknownIssuer"), (True, "CaUsedAsEndEntity")])
async def test_worker_that_cannot_trust_the_gateway_says_so_and_leaves(
    deployment: WorkerHarness, is_self_signed: bool, fault: str
) -> None:
    port = deployment.settings.gateway_port
    async with serve_tls_proxy(port, deployment.folder, is_self_signed=is_self_signed) as proxy:
        settings = replace(deployment.scan_settings("one"), temporal_address=proxy.address)
        with pytest.raises(JoinFailed, match=rf"cannot trust the certificate .* \({fault}\)"):
            await run_scan_worker(settings, asyncio.Event())

    assert not await deployment.is_online("one")


async def test_doctor_distinguishes_gateway_from_temporal(deployment: WorkerHarness) -> None:
    async def level(address: str) -> CheckLevel:
        settings = deployment.settings.model_copy(update={"gateway_public_address": address})
        (check,) = await check_gateway(settings)
        return check.level

    assert await level("") is CheckLevel.OK
    assert await level(deployment.settings.temporal_address) is CheckLevel.FAIL
    assert await level("127.0.0.1:1") is CheckLevel.WARN


@workflow.defn(sandboxed=False)
class CancelActivityWorkflow:
    """A workflow that starts an activity without heartbeats and cancels it on a signal."""

    def __init__(self) -> None:
        self._should_cancel = False

    @workflow.run
    async def run(self, queue: str) -> None:
        silence = workflow.start_activity(
            "silence",
            task_queue=queue,
            start_to_close_timeout=timedelta(minutes=5),
            cancellation_type=workflow.ActivityCancellationType.WAIT_CANCELLATION_COMPLETED,
        )
        await workflow.wait_condition(lambda: self._should_cancel)
        silence.cancel()
        await asyncio.wait([silence])

    @workflow.signal
    def request_cancel(self) -> None:
        self._should_cancel = True


async def test_cancel_is_pushed_to_activity_without_heartbeats(deployment: WorkerHarness) -> None:
    begun, cancelled = asyncio.Event(), asyncio.Event()

    @activity.defn
    async def silence() -> None:
        begun.set()
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            cancelled.set()
            raise

    direct = await Client.connect(
        deployment.settings.temporal_address, namespace=deployment.settings.temporal_namespace
    )
    core = f"test-{uuid4()}"
    async with present_host(deployment) as host:
        proxied = await Client.connect(
            deployment.settings.gateway_address,
            namespace=deployment.settings.temporal_namespace,
            api_key=host.token,
            tls=False,
            rpc_metadata={names.GATEWAY_INCARNATION_KEY: host.incarnation},
        )
        async with (
            Worker(proxied, task_queue=host.queue, activities=[silence]),
            Worker(
                direct,
                task_queue=core,
                workflows=[CancelActivityWorkflow],
                workflow_runner=UnsandboxedWorkflowRunner(),
            ),
        ):
            handle = await direct.start_workflow(
                CancelActivityWorkflow.run, host.queue, id=f"silence/{uuid4()}", task_queue=core
            )
            async with asyncio.timeout(60):
                await begun.wait()
                await handle.signal(CancelActivityWorkflow.request_cancel)
                await cancelled.wait()
                await handle.result()
