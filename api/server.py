"""The uvicorn server for the API."""

import asyncio
import gc
import socket
import sys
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
    # After each system call, the event loop waits this long for a busy thread to yield. The default is 5 ms.
    sys.setswitchinterval(0.001)
    app = create_app(settings)
    gc.freeze()  # A body with many values triggers collections, which need not visit the imported modules.
    config = uvicorn.Config(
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
    _Server(config, app, settings.database_system_url).run()


async def _admit_workers(resources: Resources) -> None:
    await resources.schema.wait()
    await admit_forever(resources.system_pool, resources.listeners)


class _Server(uvicorn.Server):
    """A server that evaluates the health checks and deploys releases. At shutdown it closes open streams."""

    def __init__(self, config: uvicorn.Config, app: FastAPI, database_url: str) -> None:
        super().__init__(config)
        self._database_url = database_url
        self._app = app

    async def main_loop(self) -> None:
        resources: Resources = self._app.state.resources
        loops = [asyncio.create_task(resources.health.run()), asyncio.create_task(_admit_workers(resources))]
        stop = asyncio.Event()
        async with beating(self._database_url, socket.gethostname(), "api", stop):
            await super().main_loop()
            stop.set()
        for loop in loops:
            loop.cancel()

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        resources: Resources = self._app.state.resources
        resources.control.begin_shutdown()
        resources.tails.begin_shutdown()
        resources.events.begin_shutdown()
        resources.notifications.begin_shutdown()
        resources.console_events.begin_shutdown()
        await super().shutdown(sockets)
