"""The scan worker's lifecycle: enrollment, rejection and shutdown."""

import asyncio
import stat
from dataclasses import replace
from pathlib import Path
from uuid import uuid4

import pytest
import structlog.testing
from temporalio.bridge.temporal_sdk_bridge import PollShutdownError  # type: ignore[import-not-found]
from temporalio.bridge.worker import Worker as BridgeWorker

from runlane.core.errors import Conflict
from runlane.scanning.worker.config import ScanSettings
from runlane.scanning.worker.credentials import SavedCredential, load_credential, save_credential
from runlane.scanning.worker.enrollment import JoinFailed, lock_state_folder
from runlane.scanning.worker.worker import run_scan_worker
from tests.support.scanner.worker_harness import WorkerHarness
from tests.support.waiting import WAIT_S, until

pytestmark = [pytest.mark.integration, pytest.mark.slow]


async def test_credential_is_saved_privately_and_reused(deployment: WorkerHarness) -> None:
    async with deployment.scan_worker():
        pass
    (file,) = (deployment.folder / "one").glob("worker.json")
    assert stat.S_IMODE(file.stat().st_mode) == 0o600

    deployment.enrollment_key = ""
    async with deployment.scan_worker():
        assert await deployment.pool.fetchval("SELECT count(*) FROM workers") == 1


async def test_worker_without_any_secret_refuses_to_start(deployment: WorkerHarness) -> None:
    settings = replace(deployment.scan_settings(), enrollment_key="")

    with pytest.raises(JoinFailed, match="no saved credential"):
        await run_scan_worker(settings, asyncio.Event())


async def test_invalid_enrollment_key_is_reported(deployment: WorkerHarness) -> None:
    settings = replace(deployment.scan_settings(), enrollment_key="rl_wrong")

    with pytest.raises(JoinFailed, match="API key is invalid"):
        await run_scan_worker(settings, asyncio.Event())


async def test_unknown_credential_triggers_reenrollment(deployment: WorkerHarness) -> None:
    settings = deployment.scan_settings()
    save_credential(settings.state_dir, SavedCredential(str(uuid4()), f"rlw_{uuid4().hex}_{'x' * 43}"))

    async with deployment.scan_worker():
        worker_id = await deployment.pool.fetchval("SELECT id FROM workers")

    saved = load_credential(settings.state_dir)
    assert saved is not None
    assert saved.worker_id == str(worker_id)


async def test_second_worker_on_the_same_folder_is_refused(deployment: WorkerHarness) -> None:
    async with deployment.scan_worker():
        with pytest.raises(Conflict) as refused:
            await run_scan_worker(deployment.scan_settings(), asyncio.Event())
    assert refused.value.code == "worker.state_in_use"


def test_replicas_take_the_first_free_folder(tmp_path: Path) -> None:
    settings = ScanSettings("http://api", tmp_path / "worker", "local", max_replicas=2)
    with lock_state_folder(settings) as first, lock_state_folder(settings) as second:
        assert first == settings
        assert (second.name, second.state_dir) == ("local-2", tmp_path / "worker-2")
        with pytest.raises(Conflict, match="--max-replicas"), lock_state_folder(settings):
            pass
    with lock_state_folder(settings) as restarted:
        assert restarted == first


async def test_replaced_worker_exits(deployment: WorkerHarness) -> None:
    running = asyncio.create_task(run_scan_worker(deployment.scan_settings(), asyncio.Event()))
    await until(lambda: deployment.is_online("one"))

    await deployment.pool.execute("UPDATE workers SET incarnation = $1", uuid4())

    async with asyncio.timeout(WAIT_S):
        with pytest.raises(JoinFailed, match=r"worker\.stale_incarnation"):
            await running


async def test_revoked_worker_exits(deployment: WorkerHarness) -> None:
    running = asyncio.create_task(run_scan_worker(deployment.scan_settings(), asyncio.Event()))
    await until(lambda: deployment.is_online("one"))

    await deployment.pool.execute("UPDATE workers SET status = 'revoked'")

    async with asyncio.timeout(WAIT_S):
        with pytest.raises(JoinFailed, match=r"worker\.revoked"):
            await running


async def test_polling_restarts_after_a_failed_namespace_check(
    deployment: WorkerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    validate = BridgeWorker.validate
    checked: list[BridgeWorker] = []

    async def fail_once(worker: BridgeWorker) -> object:
        checked.append(worker)
        if len(checked) == 1:
            raise RuntimeError("Worker validation failed")
        return await validate(worker)

    monkeypatch.setattr(BridgeWorker, "validate", fail_once)
    stop = asyncio.Event()
    async with asyncio.TaskGroup() as group:
        group.create_task(run_scan_worker(deployment.scan_settings(), stop))
        await until(lambda: len(checked) > 1)
        stop.set()

    # The SDK never releases a worker that failed to start, so its client would poll for the whole session.
    checked[0].initiate_shutdown()
    async with asyncio.timeout(WAIT_S):
        with pytest.raises(PollShutdownError):
            await checked[0].poll_activity_task()
        await checked[0].finalize_shutdown()


async def test_worker_waits_for_api_at_startup(deployment: WorkerHarness) -> None:
    await deployment.stop_api()
    async with asyncio.TaskGroup() as group:
        stop = asyncio.Event()
        with structlog.testing.capture_logs() as logs:
            group.create_task(run_scan_worker(deployment.scan_settings(), stop))
            await until(lambda: "join_api_unavailable" in {entry["event"] for entry in logs})
        await deployment.start_api()
        await until(lambda: deployment.is_online("one"))
        stop.set()


async def test_worker_can_be_stopped_before_joining(deployment: WorkerHarness) -> None:
    await deployment.stop_api()
    stop = asyncio.Event()
    with structlog.testing.capture_logs() as logs:
        running = asyncio.create_task(run_scan_worker(deployment.scan_settings(), stop))
        await until(lambda: "join_api_unavailable" in {entry["event"] for entry in logs})
    stop.set()

    async with asyncio.timeout(WAIT_S):
        await running
    await deployment.start_api()
