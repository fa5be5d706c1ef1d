"""The work queue needs only the API, a queue worker and PostgreSQL."""

import os
from asyncio import to_thread
from functools import partial
from pathlib import Path

import httpx2
import pytest

from runlane.cli.platform import PROCESSES, PlatformOptions, open_platform
from runlane.core.processes import python_argv
from runlane.db.connection import open_connection
from runlane.local.embedded.fork_server import ForkServer
from runlane.local.embedded.processes import ProcessSpec
from runlane.local.embedded.services import check_listening
from runlane_sdk import Client
from tests.support.paths import ROOT
from tests.support.waiting import WAIT_S, is_process_alive, until
from tests.support.work import ordinary_tasks

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


async def test_item_is_enqueued_and_run_by_processes_that_start_while_temporal_is_stopped(
    tmp_path: Path, fork_server: ForkServer | None
) -> None:
    application = {"RUNLANE_WORK_APPS": ordinary_tasks.__name__, "RUNLANE_WORK_APP_DIR": str(ROOT)}
    options = PlatformOptions(tmp_path, processes=("api",), guarded=True, fork_server=fork_server)
    async with open_platform(options, {**os.environ, **application}) as platform:
        stack, temporal_pid = platform.stack, platform.stack.pid("temporal")
        await stack.stop_process("temporal")
        await stack.restart("api")
        port = stack.port("gateway")  # Reserved, and unused here.
        argv, env = python_argv("runlane.cli", *PROCESSES["work"]), {"RUNLANE_METRICS_PORT": str(port)}
        await stack.start_process(ProcessSpec("work", argv, env, partial(check_listening, port)))

        async with open_connection(platform.settings.database_system_url) as conn:
            await until(lambda: conn.fetchval("SELECT count(*) FROM work_kinds"))
        with Client(platform.profile.api_url, platform.profile.api_key) as client:
            compute = ordinary_tasks.compute.using(client)
            assert await to_thread(lambda: compute.enqueue(-7).result(WAIT_S)) == 7
        async with httpx2.AsyncClient(trust_env=False) as http:
            assert (await http.get(f"http://127.0.0.1:{port}/readyz")).status_code == 200
        assert not is_process_alive(temporal_pid)
