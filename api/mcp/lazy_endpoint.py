"""Deferred loading of the MCP SDK, which would otherwise slow down every start of the API."""

import asyncio

from starlette.types import ASGIApp, Receive, Scope, Send


class LazyMcpEndpoint:
    """An ASGI app that creates the MCP endpoint on its first request."""

    def __init__(self, *, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._endpoint: ASGIApp | None = None

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if self._endpoint is None:
            self._endpoint = await asyncio.to_thread(self._load)
        await self._endpoint(scope, receive, send)

    def _load(self) -> ASGIApp:
        from api.mcp.server import McpEndpoint

        return McpEndpoint(limit_bytes=self._limit_bytes)
