"""A scan on conda-forge's servers with TLS and PgBouncer, while two replicas of each process restart."""

import asyncio
from dataclasses import dataclass
from pathlib import Path
from uuid import UUID

import pytest

from runlane.cli.platform import PROCESSES, SERVER_ONLY_VARIABLES
from runlane.core.processes import python_argv
from runlane.local.embedded.fork_server import ForkServer
from runlane.local.embedded.processes import ProcessSpec
from runlane.work.credentials import build_url, split_url
from tests.chaos import work_kinds
from tests.e2e.installation import (
    LARGER_BATCHES,
    RUN_LIMIT_S,
    Installation,
    open_installation,
    reserve_port,
    until,
)
from tests.e2e.managed_services import open_managed_services
from tests.e2e.replicas import (
    SHORT_HEARTBEATS,
    STARTUP_TIMEOUT_S,
    Callers,
    count_startups,
    load_balancer,
)
from tests.support.factories import insert_target
from tests.support.paths import ROOT
from tests.support.servers.daemons import require_program
from tests.support.servers.nginx import run_nginx
from tests.support.servers.sources import require_conda_servers
from tests.support.servers.tls import LOOPBACK, Authority, grpc_front, http_front

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

FIRST = {name: name for name in PROCESSES} | {"scan": "scan-1"}
SECOND = {name: f"{name}-2" for name in PROCESSES}
"""The names of each process's replicas. The built-in scan worker is replaced by one that uses TLS."""
ITEMS = 24


@dataclass(frozen=True, slots=True)
class Replicas:
    installation: Installation

    async def add(self, process: str, name: str, env: dict[str, str]) -> None:
        argv = python_argv("runlane.cli", *PROCESSES[process])
        if process == "work":
            settings = self.installation.platform.settings
            direct_url = build_url(settings.database_direct_url, *split_url(settings.database_worker_url))
            env = {**env, "RUNLANE_DATABASE_DIRECT_URL": direct_url}
        await self.installation.platform.stack.start_process(ProcessSpec(name, argv, env))
        await self._wait_for_startup(process, name, 1)

    async def add_scan_worker(self, name: str, api_url: str) -> None:
        platform = self.installation.platform
        env = dict.fromkeys(SERVER_ONLY_VARIABLES, "") | {
            "RUNLANE_API_URL": api_url,
            "RUNLANE_WORKER_NAME": name,
            "RUNLANE_WORKER_ENROLLMENT_KEY": platform.profile.enrollment_key,
            "RUNLANE_STATE_DIR": str(platform.settings.state_dir / name),
        }
        await self.add("scan", name, env)

    async def restart(self, process: str, name: str) -> None:
        stack = self.installation.platform.stack
        startups = count_startups(stack.log_path(name), process)
        await stack.restart(name)
        await self._wait_for_startup(process, name, startups + 1)

    async def _wait_for_startup(self, process: str, name: str, count: int) -> None:
        path = self.installation.platform.stack.log_path(name)

        async def has_started() -> bool:
            return await asyncio.to_thread(count_startups, path, process) >= count

        await until(has_started, STARTUP_TIMEOUT_S)


async def test_scan_survives_rolling_restarts_on_managed_services(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fork_server: ForkServer | None
) -> None:
    for program in ("nginx", "pgbouncer"):
        require_program(program)
    await require_conda_servers()
    authority = Authority(tmp_path / "ca")
    monkeypatch.setenv("RUNLANE_CA_FILE", str(authority.ca_file))
    async with open_managed_services(tmp_path / "servers", authority) as services:
        gateway_tls = reserve_port(tmp_path / "state", "gateway_tls")
        settings = services | {
            **LARGER_BATCHES,
            **SHORT_HEARTBEATS,
            "RUNLANE_GATEWAY_PUBLIC_ADDRESS": f"https://{LOOPBACK}:{gateway_tls}",
            "RUNLANE_MAX_INLINE_RESULT_BYTES": "0",
            "RUNLANE_WORKER_TOOLSETS": "probe=6",
            "RUNLANE_WORK_APPS": work_kinds.__name__,
            "RUNLANE_WORK_APP_DIR": str(ROOT),
        }
        async with open_installation(tmp_path / "state", settings, fork_server=fork_server) as installation:
            stack, replicas, identity = installation.platform.stack, Replicas(installation), authority.issue()
            apis, gateways = (
                [stack.port(FIRST[name]), stack.port(SECOND[name])] for name in ("api", "gateway")
            )
            proxy = _upstream("apis", apis) + http_front(stack.port("api_tls"), "http://apis", identity)
            proxy += _upstream("gateways", gateways) + grpc_front(gateway_tls, "gateways", identity)
            with run_nginx(tmp_path / "proxy", proxy):
                await stack.stop_process("scan")
                ports = {"RUNLANE_API_PORT": str(apis[1]), "RUNLANE_GATEWAY_PORT": str(gateways[1])}
                api_url = f"https://{LOOPBACK}:{stack.port('api_tls')}"
                await asyncio.gather(
                    *(
                        replicas.add(process, name, ports)
                        for process, name in SECOND.items()
                        if process != "scan"
                    ),
                    *(replicas.add_scan_worker(names["scan"], api_url) for names in (FIRST, SECOND)),
                )
                async with load_balancer(stack.port("apis"), apis):
                    scan = await _scan_during_restarts(replicas, tmp_path)

                await installation.assert_at_rest(scan, after_sweep=True)
                assert {status.name: status.restarts for status in stack.status() if status.restarts} == {}
                await asyncio.gather(*(stack.stop_process(names["scan"]) for names in (FIRST, SECOND)))
            assert not await installation.pool.fetchval("SELECT count(*) FROM job_attempts WHERE charged")
            assert not await installation.pool.fetchval("SELECT count(*) FROM dead_letters")
    executions = (tmp_path / work_kinds.EXECUTION_LOG).read_text().splitlines()
    assert {line.split()[0] for line in executions} == {"begin", "end"}


def _upstream(name: str, ports: list[int]) -> str:
    return f"upstream {name} {{ {' '.join(f'server {LOOPBACK}:{port} max_fails=0;' for port in ports)} }}"


async def _scan_during_restarts(replicas: Replicas, folder: Path) -> UUID:
    """Restart the first and then the second replicas during a scan, work items and API requests."""
    installation = replicas.installation
    platform, pool = installation.platform, installation.pool
    scan = await installation.start_scan_until_busy("managed")
    payload = {"folder": str(folder), "seconds": 1, "is_blocking": False}
    items = [{"kind": work_kinds.SLEEP.name, "payload": payload}] * ITEMS
    await asyncio.to_thread(installation.api.post, "/v1/work-items", {"items": items})
    target = await insert_target(pool, platform.workspace_id, "domain", "upgrade.test")
    url = f"http://{LOOPBACK}:{platform.stack.port('apis')}"
    callers = Callers(url, platform.profile.api_key, str(target), pool)

    async with asyncio.TaskGroup() as group:
        group.create_task(callers.run())
        for names in (FIRST, SECOND):
            await asyncio.gather(*(replicas.restart(process, name) for process, name in names.items()))
        callers.stop.set()

    assert callers.refused == []
    assert len(callers.runs) == callers.started > 0
    for run_id in callers.runs:
        assert await installation.wait_closed(UUID(run_id)) == "completed"
    await installation.assert_matches_lab(scan)
    await until(lambda: pool.fetchval("SELECT bool_and(status = 'done') FROM work_items"), RUN_LIMIT_S)
    return scan
