"""Scan workers of another version than the API: an installation is upgraded host by host."""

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
    """This process, and the API in it, is of the next version; workers that are processes are not."""
    monkeypatch.setattr(names, "WORKER_PROTOCOL", NEXT)


async def join(deployment: WorkerHarness, protocol: int, **more: object) -> httpx2.Response:
    body = {"name": "a", "toolsets": ["probe"], "slots": {"probe": 1}, "version": "1"}
    said = body | {"protocol": protocol, "incarnation": str(uuid4())} | more
    return await post(deployment, "/join", said, Authorization=f"Bearer {deployment.enrollment_key}")


@pytest.mark.usefixtures("newer_api")
@pytest.mark.slow
async def test_worker_of_the_version_before_works_and_is_told(deployment: WorkerHarness) -> None:
    async with run_core_services(deployment.settings):
        worker = await deployment.spawn_scan_worker()
        run_id = await deployment.start_run(3)
        status = await deployment.wait_for_run(run_id)
        worker.terminate()
        await worker.wait()

    assert status == "completed"
    assert await deployment.attempts(run_id) == {"completed": 3}
    assert "worker_outdated" in (deployment.folder / "one.log").read_text()  # a short file
    assert await deployment.pool.fetchval("SELECT protocol FROM workers") == NEXT - 1


@pytest.mark.usefixtures("newer_api")
async def test_worker_of_two_versions_before_is_refused(deployment: WorkerHarness) -> None:
    answer = await join(deployment, NEXT - 2)

    assert (answer.status_code, answer.json()["code"]) == (409, "worker.protocol")
    assert "upgrade the worker" in answer.json()["detail"]


async def test_worker_that_is_ahead_is_refused_by_its_version_whatever_else_it_says(
    deployment: WorkerHarness,
) -> None:
    answer = await join(deployment, NEXT, invented="later", slots="another form")

    assert (answer.status_code, answer.json()["code"]) == (409, "worker.protocol")
    assert "upgrade the API first" in answer.json()["detail"]
    assert await deployment.pool.fetchval("SELECT count(*) FROM workers") == 0
