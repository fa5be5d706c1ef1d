"""Middleware for request ids and the body size limit."""

import re
from collections.abc import Awaitable, Callable
from typing import Final
from uuid import uuid4

import structlog
from starlette.datastructures import Headers, MutableHeaders
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from runlane.core import names
from runlane.core.errors import TooLarge
from runlane.knowledge.model import MAX_DOCUMENT_BYTES

_UPLOAD_LIMITS: Final = {
    names.IMPORTS_PATH: names.MAX_IMPORT_BYTES,
    "/v1/knowledge/uploads": MAX_DOCUMENT_BYTES,
}
_REQUEST_ID: Final = re.compile(r"[A-Za-z0-9._-]{8,64}\Z")


def get_request_id(scope: Scope) -> str:
    return str(scope.get("state", {}).get("request_id", ""))


class RequestIdMiddleware:
    """Middleware that adds a request id to the response and to log lines.

    If the client sent a valid request id, that one is used.
    """

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        supplied = Headers(scope=scope).get(names.REQUEST_ID_HEADER, "")
        request_id = supplied if _REQUEST_ID.match(supplied) else uuid4().hex
        scope.setdefault("state", {})["request_id"] = request_id

        async def send_with_id(message: Message) -> None:
            if message["type"] == "http.response.start":
                MutableHeaders(scope=message)[names.REQUEST_ID_HEADER] = request_id
            await send(message)

        with structlog.contextvars.bound_contextvars(request_id=request_id):
            await self._app(scope, receive, send_with_id)


class BodyLimitMiddleware:
    """Middleware that buffers the body and raises `TooLarge` as soon as it exceeds `limit_bytes`."""

    def __init__(self, app: ASGIApp, *, limit_bytes: int) -> None:
        self._app = app
        self._limit_bytes = limit_bytes

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        headers = Headers(scope=scope) if scope["type"] == "http" else Headers()
        if not ("content-length" in headers or "transfer-encoding" in headers):
            await self._app(scope, receive, send)
            return
        limit_bytes = _UPLOAD_LIMITS.get(scope["path"], self._limit_bytes)
        body = await self._read(headers.get("content-length", ""), receive, limit_bytes)
        if body is not None:
            await self._app(scope, _replay(body, receive), send)

    async def _read(self, length: str, receive: Receive, limit_bytes: int) -> bytes | None:
        """Return the body, or None if the client disconnected."""
        too_large = TooLarge(f"The request body exceeds {limit_bytes} bytes. Send a smaller request.")
        if length.isascii() and length.isdigit() and int(length[:20]) > limit_bytes:
            raise too_large
        parts: list[bytes] = []
        size = 0
        while True:
            message = await receive()
            if message["type"] != "http.request":
                return None
            parts.append(message.get("body", b""))
            size += len(parts[-1])
            if size > limit_bytes:
                raise too_large
            if not message.get("more_body"):
                return b"".join(parts)


def _replay(body: bytes, receive: Receive) -> Callable[[], Awaitable[Message]]:
    is_consumed = False

    async def replay() -> Message:
        nonlocal is_consumed
        if is_consumed:
            return await receive()
        is_consumed = True
        return {"type": "http.request", "body": body, "more_body": False}

    return replay
