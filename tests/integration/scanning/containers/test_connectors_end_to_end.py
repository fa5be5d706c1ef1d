"""Connector runs through the API, the gateway and a container-mode worker to the inventory."""

import asyncio
import signal
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from uuid import UUID

import docker
import psutil
import pytest
import pytest_asyncio

from runlane.bridge.bus.audit import AuditContext
from runlane.core import names
from runlane.db.connection import Pool
from runlane.registry.definitions.connectors import NewConnector, save_connector
from runlane.registry.definitions.service import read_definition
from runlane.registry.runs.cancel import cancel_run
from runlane.registry.runs.start import StartRun, start_run
from runlane.registry.scan_jobs.scope import ScanOptions
from runlane.scanning.tools.connectors import Manifest, load_manifest, read_manifest
from runlane.scanning.worker.config import ContainerSettings
from runlane.scanning.worker.containers.engine import ContainerEngine
from runlane.scanning.worker.containers.host import short_digest
from runlane.scanning.worker.worker import run_scan_worker
from runlane.settings import Settings
from tests.integration.scanning.containers.container_jobs import CONNECTORS, LabHost
from tests.support.scanner.worker_harness import WorkerHarness, open_worker_harness, run_core_services
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow]

NMAP = "ports_scanner/nmap"
ECHO = "bench/echo"


@pytest_asyncio.fixture
async def full_deployment(settings: Settings, pool: Pool, tmp_path: Path) -> AsyncIterator[WorkerHarness]:
    async with open_worker_harness(settings, pool, tmp_path) as harness, run_core_services(harness.settings):
        yield harness


def bundled_manifest(folder: str, digest: str) -> Manifest:
    raw = load_manifest((CONNECTORS / folder / "manifest.yaml").read_bytes())
    assert isinstance(raw, dict)
    return read_manifest({**raw, "digest": digest})


async def start(
    full_deployment: WorkerHarness,
    manifest: Manifest,
    target: tuple[str, str],
    config: Mapping[str, object] | None = None,
) -> UUID:
    """Register a connector and run it on one target."""
    async with full_deployment.pool.acquire() as conn, conn.transaction():
        await save_connector(
            conn, NewConnector(full_deployment.workspace_id, manifest), AuditContext(name="me")
        )
        step = {"run": manifest.slug, "config": dict(config or {})}
        definition = await read_definition(
            conn, full_deployment.workspace_id, {"name": "t", "jobs": {"only": step}}
        )
        target_id = await conn.fetchval(
            "INSERT INTO targets (workspace_id, kind, value) VALUES ($1, $2, $3) RETURNING id",
            full_deployment.workspace_id,
            *target,
        )
        started = await start_run(
            conn, StartRun(full_deployment.workspace_id, definition, ScanOptions([target_id]), "test")
        )
        await conn.execute("UPDATE commands SET due_at = clock_timestamp()")
    return started.run_id


@asynccontextmanager
async def container_worker(
    full_deployment: WorkerHarness, engine: ContainerEngine, *images: str, network: str = "bridge"
) -> AsyncIterator[None]:
    stop = asyncio.Event()
    containers = ContainerSettings(frozenset(images), network=network)
    settings = replace(full_deployment.scan_settings(), toolsets={"container": 2}, containers=containers)
    worker = asyncio.create_task(run_scan_worker(settings, stop, engine))
    try:
        await until(lambda: worker.done() or full_deployment.is_online("one"))
        yield
    finally:
        stop.set()
        await worker


def job_containers(client: docker.APIClient, job_id: UUID) -> list[str]:
    label = f"{names.CONTAINER_JOB}={job_id}"
    return [container["Id"] for container in client.containers(all=True, filters={"label": label})]


def container_mode_env(engine_url: str, image: str) -> dict[str, str]:
    return {
        "DOCKER_HOST": engine_url,
        "RUNLANE_CONTAINER_ALLOWED_IMAGES": image,
        "RUNLANE_WORKER_TOOLSETS": "container=2",
    }


async def only_job(full_deployment: WorkerHarness) -> UUID:
    job_id: UUID = await full_deployment.pool.fetchval("SELECT id FROM jobs")
    return job_id


async def test_containerized_nmap_results_reach_inventory(
    full_deployment: WorkerHarness,
    engine: ContainerEngine,
    nmap_image: str,
    lab_host: LabHost,
    client: docker.APIClient,
) -> None:
    await full_deployment.pool.execute(
        "UPDATE workspaces SET allowed_networks = ARRAY[$1::cidr]", lab_host.subnet
    )
    manifest = bundled_manifest(NMAP, nmap_image)

    async with container_worker(full_deployment, engine, nmap_image, network=lab_host.network):
        run_id = await start(full_deployment, manifest, ("ip", lab_host.address), {"ports": "22,2222,8080"})
        assert await full_deployment.wait_for_run(run_id) == "completed"

    ports = await full_deployment.pool.fetch("SELECT host(address), port FROM ports ORDER BY port")
    assert [tuple(row) for row in ports] == [(lab_host.address, 2222), (lab_host.address, 8080)]
    attempt = await full_deployment.pool.fetchrow(
        "SELECT argv[1] AS program, tool_version, is_complete FROM job_attempts"
    )
    assert attempt is not None
    assert tuple(attempt) == ("/usr/bin/nmap", "7.93", True)
    assert job_containers(client, await only_job(full_deployment)) == []


async def test_disallowed_image_rejects_job_without_charging_attempt(
    full_deployment: WorkerHarness, engine: ContainerEngine, busybox: str
) -> None:
    """Registering a connector on the server does not override the host's allowlist."""
    async with container_worker(full_deployment, engine, f"sha256:{'0' * 64}"):
        run_id = await start(full_deployment, bundled_manifest(ECHO, busybox), ("domain", "a.lab.test"))
        await until(lambda: full_deployment.has_staged(run_id, 1))
        await until(lambda: full_deployment.has_status(run_id, "pending", 1))

    row = await full_deployment.pool.fetchrow(
        "SELECT outcome, charged, staged_error FROM job_attempts LIMIT 1"
    )
    assert row is not None
    assert (row["outcome"], row["charged"]) == ("rejected", False)
    assert row["staged_error"] == f"Image {short_digest(busybox)} of echo is not allowed on this host."
    assert await full_deployment.pool.fetchval("SELECT failures FROM jobs") == 0


async def test_watchdog_removes_containers_of_killed_worker(
    full_deployment: WorkerHarness, busybox: str, engine_url: str, client: docker.APIClient
) -> None:
    mode = container_mode_env(engine_url, busybox)
    worker = await full_deployment.spawn_scan_worker(**mode)
    run_id = await start(
        full_deployment, bundled_manifest(ECHO, busybox), ("domain", "a.lab.test"), {"linger_s": 600}
    )
    job_id = await only_job(full_deployment)
    await until(lambda: job_containers(client, job_id))

    worker.send_signal(signal.SIGKILL)
    await worker.wait()
    await until(lambda: not job_containers(client, job_id))
    successor = await full_deployment.spawn_scan_worker(**mode)

    await until(lambda: job_containers(client, job_id))  # the next attempt
    async with full_deployment.pool.acquire() as conn, conn.transaction():
        await cancel_run(conn, full_deployment.workspace_id, run_id)
    await until(lambda: not job_containers(client, job_id))
    successor.terminate()
    await successor.wait()


async def test_restart_removes_containers_if_watchdog_was_killed(
    full_deployment: WorkerHarness, busybox: str, engine_url: str, client: docker.APIClient
) -> None:
    mode = container_mode_env(engine_url, busybox)
    worker = await full_deployment.spawn_scan_worker(**mode)
    await start(full_deployment, bundled_manifest(ECHO, busybox), ("domain", "a.lab.test"), {"linger_s": 600})
    job_id = await only_job(full_deployment)
    await until(lambda: job_containers(client, job_id))
    orphans = job_containers(client, job_id)

    for child in psutil.Process(worker.pid).children():
        if "runlane.scanning.worker.containers.watchdog" in child.cmdline():
            child.kill()
    worker.send_signal(signal.SIGKILL)
    await worker.wait()
    assert job_containers(client, job_id) == orphans
    successor = await full_deployment.spawn_scan_worker(**mode)

    await until(lambda: not set(orphans) & set(job_containers(client, job_id)))
    successor.terminate()
    await successor.wait()
    assert job_containers(client, job_id) == []
