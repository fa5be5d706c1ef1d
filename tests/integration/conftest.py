"""Fixtures shared by the integration tests."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from uuid import UUID

import pytest
import pytest_asyncio
from temporalio.client import Client

from api.worker_protocol import control
from runlane.clients.storage import Storage
from runlane.db.connection import Pool
from runlane.processes import command_relay
from runlane.processes.temporal_workers import run_core, run_results
from runlane.settings import Settings
from runlane.work.applications import register_kinds
from tests.support.api_harness import ApiHarness, Caller, open_api, served
from tests.support.bus.delivery_harness import DeliveryHarness, open_delivery_harness
from tests.support.cli import Terminal
from tests.support.databases import DatabaseRecycler
from tests.support.registry.manual_runs import Flow
from tests.support.registry.merge_harness import MergeHarness as MergeWorld
from tests.support.registry.run_harness import RunHarness
from tests.support.registry.schedule_harness import ScheduleHarness, open_schedule_harness
from tests.support.registry.sweep_harness import SweepHarness, open_sweep_harness
from tests.support.registry.task_steps import KINDS, Runs
from tests.support.scanner.worker_harness import WorkerHarness, open_worker_harness, run_core_services
from tests.support.work import sample_handlers
from tests.support.work.work_runner_harness import RunnerHarness, program_of


@pytest.fixture(autouse=True)
def keep_silent_workers_online(monkeypatch: pytest.MonkeyPatch) -> None:
    """Tests enroll workers without a control stream, which the API would mark offline in a slow test."""
    monkeypatch.setattr(control, "SILENT_S", 3600.0)


@pytest_asyncio.fixture
async def api(
    settings: Settings, pool: Pool, database_recycler: DatabaseRecycler, request: pytest.FixtureRequest
) -> AsyncIterator[ApiHarness]:
    """The API in this process. Temporal is unreachable unless the test is marked `api_with_temporal`."""
    if not request.node.get_closest_marker("api_with_temporal"):
        settings = settings.model_copy(update={"temporal_address": "127.0.0.1:1"})
    async with open_api(settings, pool, database_recycler) as opened:
        yield opened


@pytest_asyncio.fixture
async def caller(api: ApiHarness) -> AsyncIterator[Caller]:
    """A caller with all permissions in a new workspace."""
    async with api.caller("ours") as opened:
        yield opened


@pytest_asyncio.fixture
async def sweeps(settings: Settings, pool: Pool) -> AsyncIterator[SweepHarness]:
    """A harness that runs sweeps one iteration at a time."""
    async with open_sweep_harness(settings, pool) as opened:
        yield opened


@pytest_asyncio.fixture
async def delivery_harness(
    settings: Settings, pool: Pool, workspace_id: UUID
) -> AsyncIterator[DeliveryHarness]:
    """A delivery harness for the test workspace."""
    async with open_delivery_harness(settings, pool, workspace_id) as opened:
        yield opened


@pytest.fixture
def work_runner(pool: Pool, workspace_id: UUID, tmp_path: Path) -> RunnerHarness:
    """A work queue harness with importable test handlers."""
    return RunnerHarness(pool, workspace_id, program_of(sample_handlers), tmp_path)


@pytest_asyncio.fixture
async def terminal(api: ApiHarness, caller: Caller, tmp_path: Path) -> AsyncIterator[Terminal]:
    """The CLI, connected to `api` with the key of `caller`."""
    async with served(api.app) as url:
        yield Terminal(url, caller.key, tmp_path, api.settings)


@pytest_asyncio.fixture
async def idle_harness(settings: Settings, pool: Pool, workspace_id: UUID) -> RunHarness:
    """A workspace for runs, without any Temporal worker."""
    client = await Client.connect(settings.temporal_address, namespace=settings.temporal_namespace)
    storage = Storage(settings.storage)
    return RunHarness(pool, settings.database_url, client, storage, workspace_id)


@pytest_asyncio.fixture
async def run_harness(idle_harness: RunHarness) -> AsyncIterator[RunHarness]:
    """A workspace for runs, with minimal core and result workers on the test's pool."""
    async with idle_harness.workers():
        yield idle_harness


@pytest_asyncio.fixture
async def deployed_harness(
    idle_harness: RunHarness, settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[RunHarness]:
    """A workspace for runs, with the core and result workers configured as in production.

    Only the test relays commands, so that it decides when a workflow starts and with which limits.
    """
    monkeypatch.setattr(command_relay, "run_command_relay", lambda _settings, _client, stop: stop.wait())
    stop = asyncio.Event()
    workers = asyncio.gather(run_core(settings, stop), run_results(settings, stop))
    yield idle_harness
    stop.set()
    await workers


@pytest_asyncio.fixture
async def deployment(settings: Settings, pool: Pool, tmp_path: Path) -> AsyncIterator[WorkerHarness]:
    """The API and the gateway on real ports, ready for scan workers to enroll."""
    async with open_worker_harness(settings, pool, tmp_path) as opened:
        yield opened


@pytest_asyncio.fixture
async def full_deployment(deployment: WorkerHarness) -> AsyncIterator[WorkerHarness]:
    """`deployment` plus the core worker, the result worker and the command relay."""
    async with run_core_services(deployment.settings):
        yield deployment


@pytest_asyncio.fixture
async def merge_harness(pool: Pool) -> MergeWorld:
    """A workspace with a run and an asset to merge scan results into."""
    return await MergeWorld.create(pool)


@pytest_asyncio.fixture
async def schedule_harness(settings: Settings, pool: Pool) -> AsyncIterator[ScheduleHarness]:
    """An API caller with a target to schedule, backed by Temporal."""
    async with open_schedule_harness(settings, pool) as opened:
        yield opened


@pytest_asyncio.fixture
async def flow(api: ApiHarness, caller: Caller, idle_harness: RunHarness) -> Flow:
    """A run that the test advances itself, without any worker."""
    async with api.pool.acquire() as conn:
        await register_kinds(conn, KINDS, "fake")
    return Flow(Runs(api, caller, replace(idle_harness, workspace_id=caller.workspace_id)))
