"""The scan worker readiness check of `runlane up`."""

from collections.abc import AsyncIterator
from uuid import UUID

import pytest
import pytest_asyncio

from runlane.cli.client import ClientProfile
from runlane.cli.platform import ApiProbe, WorkerProbe
from runlane.core.errors import Unavailable
from runlane.db.connection import Pool
from runlane.registry.fleet.service import WorkerBinding, WorkerProcess, enroll, get_last_join_time, rejoin
from runlane.settings import Settings
from tests.support.api_harness import Caller, open_api, served

pytestmark = pytest.mark.integration

PEPPER = b"p" * 32
FIRST, SECOND, THIRD = UUID(int=1), UUID(int=2), UUID(int=3)


def make_process(incarnation: UUID) -> WorkerProcess:
    return WorkerProcess("host", ["probe"], {"probe": 2}, "1", incarnation)


@pytest_asyncio.fixture
async def probed_api(settings: Settings, pool: Pool) -> AsyncIterator[tuple[Caller, ApiProbe]]:
    offline = settings.model_copy(update={"temporal_address": "127.0.0.1:1"})
    async with (
        open_api(offline, pool) as harness,
        harness.caller("ours") as caller,
        served(harness.app) as url,
    ):
        yield caller, ApiProbe(ClientProfile(url, caller.key))


async def test_dead_workers_row_does_not_make_its_successor_ready(
    probed_api: tuple[Caller, ApiProbe], pool: Pool
) -> None:
    caller, probe = probed_api
    async with pool.acquire() as conn:
        worker, _ = await enroll(conn, WorkerBinding(caller.workspace_id), make_process(FIRST), PEPPER)
        workers = WorkerProbe(probe, await get_last_join_time(conn, caller.workspace_id))

        with pytest.raises(Unavailable):
            await workers.ready()

        await rejoin(conn, worker, make_process(SECOND))
        await workers.ready()

        with pytest.raises(Unavailable):
            await workers.ready()

        await rejoin(conn, worker, make_process(THIRD))
        await workers.ready()


async def test_first_worker_of_a_workspace_is_ready_when_it_has_joined(
    probed_api: tuple[Caller, ApiProbe], pool: Pool
) -> None:
    caller, probe = probed_api
    async with pool.acquire() as conn:
        workers = WorkerProbe(probe, await get_last_join_time(conn, caller.workspace_id))
        with pytest.raises(Unavailable):
            await workers.ready()

        await enroll(conn, WorkerBinding(caller.workspace_id), make_process(FIRST), PEPPER)

        await workers.ready()
