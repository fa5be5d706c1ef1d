"""Extra scan workers that can be killed, suspended or partitioned. They are not restarted automatically."""

import asyncio
import os
import signal
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit
from uuid import UUID

from runlane.core.processes import python_argv
from runlane.local.embedded.processes import ProcessSpec, RunningProcess, launch
from tests.e2e.installation import Installation, until
from tests.support.link import Link

JOIN_LIMIT_S: Final = 90.0

_JOINED_WORKER: Final = """
SELECT id FROM workers
WHERE name = $1 AND status = 'online' AND stream_seen_at IS NOT NULL AND joined_at > $2
"""

_IS_SEEN: Final = (
    "SELECT 1 FROM workers WHERE id = $1 AND status = 'online' AND least(stream_seen_at, heartbeat_at) > $2"
)


@dataclass(slots=True)
class ScanWorker:
    """A scan worker process and its links to the API and the gateway."""

    name: str
    api: Link
    gateway: Link
    environment: Mapping[str, str]
    log_path: Path
    id: UUID | None = None
    process: RunningProcess | None = None

    def send(self, signum: signal.Signals) -> None:
        assert self.process is not None
        os.kill(self.process.pid, signum)

    def cut(self) -> None:
        self.api.cut()
        self.gateway.cut()

    def restore(self) -> None:
        self.api.restore()
        self.gateway.restore()


class Fleet:
    def __init__(self, installation: Installation, workers: Sequence[ScanWorker]) -> None:
        self._installation = installation
        self.workers = workers

    @classmethod
    @asynccontextmanager
    async def open(
        cls, installation: Installation, names: Sequence[str], environment: Mapping[str, str]
    ) -> AsyncIterator[Fleet]:
        """Start the workers with extra environment variables, and kill them on exit."""
        async with AsyncExitStack() as stack:
            workers = [await _create_worker(installation, name, environment, stack) for name in names]
            fleet = cls(installation, workers)
            try:
                async with asyncio.TaskGroup() as group:
                    for worker in workers:
                        group.create_task(fleet.start(worker))
                yield fleet
            finally:
                for worker in workers:
                    await fleet.kill(worker)

    async def start(self, worker: ScanWorker) -> None:
        """Start a new incarnation and wait until it is online."""
        pool = self._installation.pool
        now = await pool.fetchval("SELECT clock_timestamp()")
        spec = ProcessSpec(worker.name, python_argv("runlane.cli", "worker", "scan"), worker.environment)
        worker.process = launch(spec, worker.log_path, self._installation.platform.stack.fork_server)

        async def has_joined() -> bool:
            worker_id = await pool.fetchval(_JOINED_WORKER, worker.name, now)
            worker.id = worker_id or worker.id
            return worker_id is not None

        await until(has_joined, JOIN_LIMIT_S)

    async def wait_until_online(self, worker: ScanWorker) -> None:
        """Wait for a new heartbeat and control stream activity."""
        pool = self._installation.pool
        now = await pool.fetchval("SELECT clock_timestamp()")

        async def is_seen() -> bool:
            return bool(await pool.fetchval(_IS_SEEN, worker.id, now))

        await until(is_seen, JOIN_LIMIT_S)

    async def kill(self, worker: ScanWorker) -> None:
        if worker.process is not None:
            await worker.process.stop(signal.SIGKILL, JOIN_LIMIT_S)


async def _create_worker(
    installation: Installation, name: str, environment: Mapping[str, str], stack: AsyncExitStack
) -> ScanWorker:
    platform = installation.platform
    api = await stack.enter_async_context(_open_link(urlsplit(platform.settings.api_url).netloc))
    gateway = await stack.enter_async_context(_open_link(platform.settings.gateway_address))
    settings = {
        "RUNLANE_API_URL": f"http://127.0.0.1:{api.port}",
        "RUNLANE_GATEWAY_PUBLIC_ADDRESS": f"127.0.0.1:{gateway.port}",
        "RUNLANE_WORKER_NAME": name,
        "RUNLANE_WORKER_ENROLLMENT_KEY": platform.profile.enrollment_key,
        "RUNLANE_STATE_DIR": str(platform.settings.state_dir / name),
        "RUNLANE_LOG_LEVEL": "info",
    }
    env = {"PATH": os.environ["PATH"], "PYTHONUNBUFFERED": "1", **settings, **environment}
    return ScanWorker(name, api, gateway, env, platform.stack.log_path(name))


def _open_link(address: str) -> AbstractAsyncContextManager[Link]:
    host, _, port = address.rpartition(":")
    return Link.to(host, int(port))
