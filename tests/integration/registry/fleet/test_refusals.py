"""A worker of another release, or with a wrong clock, gets no jobs until that changes."""

import time
from types import SimpleNamespace
from uuid import uuid4

import pytest

from api.health.model import list_failures
from api.worker_protocol import routes
from runlane.db.pagination import PageRequest
from runlane.local.doctor.host import check_worker_host
from runlane.registry.fleet import service
from runlane.registry.inspection.queries import list_workers
from runlane.scanning.protocol import HeartbeatRequest
from runlane.scanning.tools.checks import get_release
from runlane.scanning.worker import client
from runlane.scanning.worker.credentials import SavedCredential, save_credential
from tests.support.scanner.worker_harness import WorkerHarness, run_core_services
from tests.support.scanner.worker_host import IDLE_HEARTBEAT, claimed_host, dispatch, joined_host, post
from tests.support.waiting import until

pytestmark = pytest.mark.integration


def shift_clock(patch: pytest.MonkeyPatch, seconds: float) -> None:
    patch.setattr(client, "time", SimpleNamespace(time=lambda: time.time() + seconds))


async def list_statuses(deployment: WorkerHarness) -> list[str]:
    async with deployment.pool.acquire() as conn:
        return [
            each.status for each in (await list_workers(conn, deployment.workspace_id, PageRequest(10))).items
        ]


@pytest.mark.parametrize(
    ("release", "offset_s", "status"),
    [
        (get_release(), 200, "online"),
        (get_release(), 400, "wrong_clock"),
        (get_release(), -400, "wrong_clock"),
        ("0.0.1", 0, "outdated"),
        ("99.0.0", 0, "outdated"),
        (get_release().partition("+")[0] + "+00000000", 0, "outdated"),
    ],
)
async def test_joining_worker_is_judged_by_its_release_and_clock(
    deployment: WorkerHarness, release: str, offset_s: int, status: str
) -> None:
    body = {"name": "a", "toolsets": ["probe"], "slots": {"probe": 1}, "incarnation": str(uuid4())}
    reported = {"version": release, "clock_s": time.time() + offset_s, "invented": "later"}

    await post(deployment, "/join", body | reported, Authorization=f"Bearer {deployment.enrollment_key}")

    assert await list_statuses(deployment) == [status]


async def test_upgraded_api_gives_a_connected_worker_nothing_even_before_its_heartbeat(
    deployment: WorkerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with claimed_host(deployment, 1) as (host, _, running):
        dispatch_id = await dispatch(deployment, await deployment.start_run(2))
        monkeypatch.setattr(service, "get_release", lambda: "9.0.0")

        claimed = await host.api.claim(dispatch_id, "next", 1)
        jobs = [(job.job_id, job.attempt) for job in running.jobs]
        response = await host.api.heartbeat(HeartbeatRequest(is_draining=False, running=jobs))

    assert not claimed.jobs
    assert not response.cancels
    assert "Install the server's release, 9.0.0" in str(response.refusal)
    assert await list_statuses(deployment) == ["outdated"]


@pytest.mark.parametrize(("planned_by", "state"), [(get_release(), "state"), ("9.0.0", "")])
async def test_job_vouches_for_its_checks_only_if_the_release_that_planned_it_runs_it(
    deployment: WorkerHarness, planned_by: str, state: str
) -> None:
    """As when the core worker is upgraded before the API and the scan workers."""
    async with joined_host(deployment) as host:
        dispatch_id = await dispatch(deployment, await deployment.start_run(1))
        digests = {"digests": ["options", "state", planned_by]}
        await deployment.pool.execute("UPDATE jobs SET spec = spec || $1", digests)
        await host.api.claim(dispatch_id, "key", 1)

    assert await deployment.pool.fetchval("SELECT spec #>> '{digests,1}' FROM jobs") == state


async def test_refusal_ends_with_a_restart_in_the_servers_release_but_a_drain_does_not(
    deployment: WorkerHarness,
) -> None:
    async with joined_host(deployment) as host:
        await deployment.pool.execute("UPDATE workers SET version = '0.0.1', drained_at = now()")
        await host.api.heartbeat(IDLE_HEARTBEAT)
        before = await list_statuses(deployment)
    async with joined_host(deployment, host.joined.token):
        assert (before, await list_statuses(deployment)) == (["outdated"], ["draining"])


async def test_doctor_on_the_workers_host_gives_the_reason(
    deployment: WorkerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def diagnose() -> str:
        return list_failures(await check_worker_host(deployment.settings)).get("enrollment", "")

    (folder := deployment.settings.state_dir / "worker").mkdir(parents=True)
    async with joined_host(deployment) as host:
        save_credential(folder, SavedCredential(host.joined.worker_id, str(host.joined.token)))

    assert not await diagnose()
    shift_clock(monkeypatch, 400)
    assert "clock differs" in await diagnose()
    await deployment.pool.execute("UPDATE workers SET status = 'revoked'")
    assert "was revoked" in await diagnose()


@pytest.mark.slow
async def test_jobs_are_stopped_when_the_clock_jumps_and_run_once_it_is_set(
    deployment: WorkerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(routes, "HEARTBEAT_S", 0.1)
    async with run_core_services(deployment.settings), deployment.scan_worker():
        run_id = await deployment.start_run(1, {"sleep_ms": 3_600_000})
        await until(lambda: deployment.has_status(run_id, "in_progress", 1))
        with monkeypatch.context() as patch:
            shift_clock(patch, 70 * 86_400)
            await until(lambda: deployment.has_status(run_id, "pending", 1))
            assert await list_statuses(deployment) == ["wrong_clock"]

        await until(lambda: deployment.has_status(run_id, "in_progress", 1))
