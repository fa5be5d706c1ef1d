"""Fixtures of the end-to-end tests."""

import os
import sys
from collections.abc import AsyncIterator
from contextlib import aclosing

import pytest
import pytest_asyncio

from runlane.cli.platform import PRELOADED_MODULES
from runlane.local.embedded.fork_server import ForkServer
from tests.support.tuned_cli import ENTRY_POINT


@pytest_asyncio.fixture(scope="session")
async def fork_server(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[ForkServer | None]:
    """One fork server for all installations, each of which would spend seconds on the same imports."""
    if sys.platform != "linux":
        yield None
        return
    folder = tmp_path_factory.mktemp("fork-server")
    env = {name: value for name, value in os.environ.items() if not name.startswith("RUNLANE_")}
    env["RUNLANE_STATE_DIR"] = str(folder)  # `leftovers.orphan_processes` finds forked processes by it.
    modules = (*PRELOADED_MODULES, ENTRY_POINT)
    async with aclosing(ForkServer.start(modules, env, folder / "fork-server.log")) as server:
        yield server
