"""Runs the Python workflows of an application against the API of a test."""

import asyncio
import sys
from pathlib import Path
from typing import Any

from runlane.work.applications import register_kinds
from runlane.work.kinds import ProcessLimits
from runlane.work.runner.programs import load_application
from runlane_sdk import Client
from tests.support.api_harness import Caller
from tests.support.registry.fake_workers import FakeWorker
from tests.support.registry.manual_runs import Flow


class ServerClient(Client):
    """A client for a thread, whose requests reach the API in the test's event loop."""

    def __init__(self, caller: Caller) -> None:
        super().__init__("http://127.0.0.1", "unused")
        self._caller = caller
        self._loop = asyncio.get_running_loop()

    def _send(self, method: str, path: str, *, stream: bool = False, **options: Any) -> Any:
        request = self._caller.http.request(method, path, **options)
        return asyncio.run_coroutine_threadsafe(request, self._loop).result()


async def register_application(flow: Flow, module: str, folder: Path) -> Any:
    """Register the tasks and workflows of a module, and return the program that serves them."""
    harness = flow.runs.harness
    program = await load_application([module], folder, sys.executable, ProcessLimits())
    workflows = [
        each.model_copy(update={"workspace": str(harness.workspace_id)}) for each in program.workflows
    ]
    worker = f"{module}-{program.revision}"
    async with harness.pool.acquire() as conn, conn.transaction():
        await register_kinds(conn, program.kinds, worker)
        names = (worker, program.application, program.revision)
        await FakeWorker(*names, program.modules, workflows, program.types).renew(conn)
    return program
