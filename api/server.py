"""The uvicorn server for the API."""

import asyncio
import gc
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import uvicorn
from fastapi import FastAPI

from api.app import create_app
from api.resources import Resources
from runlane.maintenance.heartbeats import beating
from runlane.registry.releases.registrations import admit_forever
from runlane.settings import Settings

STOP_GRACE_S: Final = 5
"""How long in-flight requests may take to finish at shutdown."""


def serve(settings: Settings) -> None:
    """Serve the API until SIGINT or SIGTERM.

    Raises:
        SystemExit: The address is in use or a setting is invalid. The cause is logged.
    """
    _Server(create_app(settings), settings).run()


async def run_api(settings: Settings, stop: asyncio.Event) -> None:
    """Serve the API until `stop` is set, in a process that handles signals and exports telemetry itself."""
    await _SharedServer(create_app(settings, owns_telemetry=False), settings, stop).serve()


def _configure(app: FastAPI, settings: Settings) -> uvicorn.Config:
    # After each system call, the event loop waits this long for a busy thread to yield. The default is 5 ms.
    sys.setswitchinterval(0.001)
    gc.freeze()  # A body with many values triggers collections, which need not visit the imported modules.
    return uvicorn.Config(
        app,
        host=settings.listen_host,
        port=settings.api_port,
        loop="uvloop",
        ws="none",
        log_config=None,
        access_log=False,
        server_header=False,
        forwarded_allow_ips=settings.api_trusted_proxies,
        timeout_graceful_shutdown=STOP_GRACE_S,
    )


async def _admit_workers(resources: Resources) -> None:
    await resources.schema.wait()
    await admit_forever(resources.system_pool, resources.listeners)


async def _watch_for_restores(resources: Resources) -> None:
    await resources.schema.wait()
    await resources.restores.run()


class _Server(uvicorn.Server):
    """A server that checks health and restores, and deploys releases. At shutdown it closes open streams."""

    def __init__(self, app: FastAPI, settings: Settings) -> None:
        super().__init__(_configure(app, settings))
        self._database_url = settings.database_system_url
        self._app = app

    async def main_loop(self) -> None:
        resources: Resources = self._app.state.resources
        duties = (resources.health.run(), _admit_workers(resources), _watch_for_restores(resources))
        loops = list(map(asyncio.create_task, duties))
        stop = asyncio.Event()
        async with beating(self._database_url, socket.gethostname(), "api", stop):
            await super().main_loop()
            stop.set()
        for loop in loops:
            loop.cancel()

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        resources: Resources = self._app.state.resources
        resources.control.begin_shutdown()
        resources.waits.begin_shutdown()
        resources.tails.begin_shutdown()
        resources.events.begin_shutdown()
        resources.notifications.begin_shutdown()
        resources.console_events.begin_shutdown()
        await super().shutdown(sockets)


class _SharedServer(_Server):
    """A server that stops with the other services of its process, instead of handling signals."""

    def __init__(self, app: FastAPI, settings: Settings, stop: asyncio.Event) -> None:
        super().__init__(app, settings)
        self._stop = stop

    @contextmanager
    def capture_signals(self) -> Iterator[None]:
        yield

    async def on_tick(self, counter: int) -> bool:
        return await super().on_tick(counter) or self._stop.is_set()
