"""Deferred loading of the MCP SDK and the console, which would otherwise slow down every start of the API."""

import asyncio
from pkgutil import resolve_name

from starlette.types import ASGIApp, Receive, Scope, Send


class LazyApp:
    """An ASGI app that defers loading the real app until the first request.

    `factory` names the function that builds the real app, as `module:function`.
    """

    def __init__(self, factory: str) -> None:
        self._factory = factory
        self._app: ASGIApp | None = None

    def _load(self) -> ASGIApp:
        app: ASGIApp = resolve_name(self._factory)()
        return app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if self._app is None:
            self._app = await asyncio.to_thread(self._load)
        await self._app(scope, receive, send)
