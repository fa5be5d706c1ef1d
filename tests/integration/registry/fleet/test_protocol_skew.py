"""Protocol version differences between workers and the API during a rolling upgrade."""

from uuid import uuid4

import httpx2
import pytest

from runlane.core import names
from tests.support.scanner.worker_harness import WorkerHarness, run_core_services
from tests.support.scanner.worker_host import post

pytestmark = pytest.mark.integration

NEXT = names.WORKER_PROTOCOL + 1


@pytest.fixture
def newer_api(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raise the in-process API's protocol version. Worker subprocesses keep the current one."""
    monkeypatch.setattr(names, "WORKER_PROTOCOL", NEXT)


async def join(deployment: WorkerHarness, protocol: int, **more: object) -> httpx2.Response:
    body = {"name": "a", "toolsets": ["probe"], "slots": {"probe": 1}, "version": "1"}
    payload = body | {"protocol": protocol, "incarnation": str(uuid4())} | more
    return await post(deployment, "/join", payload, Authorization=f"Bearer {deployment.enrollment_key}")


@pytest.mark.usefixtures("newer_api")
@pytest.mark.slow
async def test_worker_one_version_behind_runs_jobs_with_a_warning(deployment: WorkerHarness) -> None:
    async with run_core_services(deployment.settings):
        worker = await deployment.spawn_scan_worker()
        run_id = await deployment.start_run(3)
        status = await deployment.wait_for_run(run_id)
        worker.terminate()
        await worker.wait()

    assert status == "completed"
    assert await deployment.attempts(run_id) == {"completed": 3}
    assert "worker_outdated" in (deployment.folder / "one.log").read_text()
    assert await deployment.pool.fetchval("SELECT protocol FROM workers") == NEXT - 1


@pytest.mark.usefixtures("newer_api")
async def test_worker_two_versions_behind_is_rejected(deployment: WorkerHarness) -> None:
    response = await join(deployment, NEXT - 2)

    assert (response.status_code, response.json()["code"]) == (409, "worker.protocol")
    assert "Upgrade the worker" in response.json()["detail"]


async def test_newer_worker_is_rejected_by_version_before_body_validation(
    deployment: WorkerHarness,
) -> None:
    response = await join(deployment, NEXT, invented="later", slots="another form")

    assert (response.status_code, response.json()["code"]) == (409, "worker.protocol")
    assert "Upgrade the API first" in response.json()["detail"]
    assert await deployment.pool.fetchval("SELECT count(*) FROM workers") == 0
