"""Middleware for request ids, notices, security headers and the limits of a request."""

import asyncio
import re
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AsyncExitStack
from functools import partial
from http import HTTPStatus
from pathlib import Path
from tempfile import NamedTemporaryFile, SpooledTemporaryFile
from typing import IO, Final
from urllib.parse import quote
from uuid import uuid4

import structlog
from starlette.datastructures import Headers, MutableHeaders
from starlette.requests import Request
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from api.cookies import is_https, load_session
from api.resources import Resources
from runlane.core import names
from runlane.core.errors import Refused, TooLarge
from runlane.core.offload import run_in_thread
from runlane.inventory.protection import collect_notices
from runlane.inventory.sources.model import MAX_FILE_BYTES
from runlane.knowledge.model import MAX_DOCUMENT_BYTES
from runlane_sdk._values.json_limits import (
    MAX_REQUEST_BYTES,
    MAX_RUN_REQUEST_BYTES,
    MAX_VALUE_PARTS,
    describe_too_many_parts,
)
from runlane_sdk._values.text import shorten

MAX_BODY_BYTES: Final = MAX_REQUEST_BYTES
"""The size limit of a request body, except on the routes for uploads, inputs and signals."""

API_HEADERS: Final = {"Cache-Control": "no-store", "X-Content-Type-Options": "nosniff"}
LARGE_BODY_BYTES: Final = 64 * 1024
BODY_TIMEOUT_S: Final = 300.0
ABANDON_AFTER_S: Final = 1.0
"""Younger requests are never cancelled: interrupting a statement costs more than letting a quick one end."""

_MAX_NOTICE_LENGTH: Final = 600
_HSTS: Final = "max-age=31536000"
_UPLOAD_LIMITS: Final = {
    names.IMPORTS_PATH: names.MAX_IMPORT_BYTES,
    "/v1/advisories/uploads": MAX_DOCUMENT_BYTES,
    "/v1/sources/uploads": MAX_FILE_BYTES,
    "/v1/releases/check": 8 * MAX_BODY_BYTES,  # It has the schemas of all of an application's functions.
}
_CONSOLE_UPLOAD_LIMITS: Final = {
    f"{names.CONSOLE_PATH}/runs/import": names.MAX_IMPORT_BYTES,
    f"{names.CONSOLE_PATH}/advisories/publications/upload": MAX_DOCUMENT_BYTES,
    f"{names.CONSOLE_PATH}/sources/upload": MAX_FILE_BYTES,
}
_RUN_VALUE_PATHS: Final = re.compile(r"/v1/runs(/signal-with-start|/[^/]+/steps/[^/]+/(send|settle))?")
_JSON_STRING: Final = re.compile(rb'"(?>[^"\\]++|\\.)*+"?', re.DOTALL)
_MAX_BODY_PARTS: Final = 2 * MAX_VALUE_PARTS
_REQUEST_ID: Final = re.compile(r"[A-Za-z0-9._-]{8,64}\Z")

log = structlog.get_logger(__name__)


def get_request_id(scope: Scope) -> str:
    return str(scope.get("state", {}).get("request_id", ""))


def is_console_upload(scope: Scope) -> bool:
    return (
        scope["path"] in _CONSOLE_UPLOAD_LIMITS
        and scope["method"] == "POST"
        and Headers(scope=scope).get("content-type", "").startswith("multipart/form-data")
    )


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


class NoticeMiddleware:
    """Middleware that tells the caller of a successful request which policies it took hosts out of."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def send_with_notice(message: Message) -> None:
            if (
                message["type"] == "http.response.start"
                and notices
                and HTTPStatus(message["status"]).is_success
            ):
                text = shorten(" ".join(notices), _MAX_NOTICE_LENGTH)
                MutableHeaders(scope=message)[names.NOTICE_HEADER] = quote(text, safe=" ()*,/:")
            await send(message)

        with collect_notices() as notices:
            await self._app(scope, receive, send_with_notice)


class SecurityHeadersMiddleware:
    """Middleware that adds `headers` to each response unless they are set, and HSTS (RFC 6797) for HTTPS."""

    def __init__(self, app: ASGIApp, headers: Mapping[str, str]) -> None:
        self._app = app
        self._headers = headers

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                for name, value in self._headers.items():
                    headers.setdefault(name, value)
                if is_https(Request(scope)):
                    headers["Strict-Transport-Security"] = _HSTS
            await send(message)

        await self._app(scope, receive, send_with_headers)


class RequestLimitMiddleware:
    """Middleware that receives the body within its limits, and cancels a request whose client has left.

    It raises `TooLarge` as soon as a body exceeds its limit. Uploads and large bodies wait for their
    workspace's share of the process. The body of an import or console upload is in the file
    `request.state.body_path`.
    """

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        resources: Resources = scope["app"].state.resources
        caller, path = scope["state"].get("caller"), scope["path"]
        # Only a signed-in member gets the size limit and the slot of an upload.
        session = await load_session(Request(scope)) if is_console_upload(scope) else None
        caller, upload_limits = (session, _CONSOLE_UPLOAD_LIMITS) if session else (caller, _UPLOAD_LIMITS)
        workspace_id = caller.workspace_id if caller else None
        has_run_values = bool(caller and _RUN_VALUE_PATHS.fullmatch(path))
        limit_bytes = MAX_RUN_REQUEST_BYTES if has_run_values else upload_limits.get(path, MAX_BODY_BYTES)
        length = Headers(scope=scope).get("content-length", "")
        if length.isascii() and length.isdigit():
            _check_size(int(length[:20]), limit_bytes)
        async with AsyncExitStack() as stack:
            # Any number of requests can be arriving or waiting for a slot, so large bodies wait on disk.
            buffer = stack.enter_context(SpooledTemporaryFile(LARGE_BODY_BYTES))  # noqa: SIM115
            sink: IO[bytes] = buffer
            if path in upload_limits:
                await stack.enter_async_context(resources.uploads.acquire(workspace_id))
            if session or path == names.IMPORTS_PATH:
                sink = stack.enter_context(NamedTemporaryFile(prefix="runlane-import-"))  # noqa: SIM115
                scope["state"]["body_path"] = Path(sink.name)
            if not await _read_body(receive, sink, limit_bytes):
                return
            # A GET's body is never parsed, and a stream would keep the slot for an hour.
            size_bytes = 0 if scope["method"] == "GET" else buffer.tell()
            if size_bytes > LARGE_BODY_BYTES:
                await stack.enter_async_context(resources.large_requests.acquire(workspace_id))
            buffer.seek(0)
            body = buffer.read(size_bytes)
            buffer.close()
            if has_run_values and size_bytes > MAX_BODY_BYTES:
                await run_in_thread(workspace_id, partial(_check_parts, body))
            await self._run_while_connected(scope, body, receive, send)

    async def _run_while_connected(self, scope: Scope, body: bytes, receive: Receive, send: Send) -> None:
        watcher: asyncio.TimerHandle | asyncio.Task[None]

        async def cancel_on_disconnect() -> None:
            while (await receive())["type"] != "http.disconnect":
                pass
            deadline.reschedule(0)

        def start_watching() -> None:
            nonlocal watcher
            watcher = asyncio.create_task(cancel_on_disconnect())

        async def send_unwatched(message: Message) -> None:
            watcher.cancel()  # A stream watches its own client, and background tasks outlive the response.
            await send(message)

        watcher = asyncio.get_running_loop().call_later(ABANDON_AFTER_S, start_watching)
        try:
            async with asyncio.timeout(None) as deadline:
                await self._app(scope, _replay(body, receive), send_unwatched)
        except TimeoutError:
            if not deadline.expired():
                raise
            log.info("request_abandoned", path=scope["path"][:200])
        finally:
            watcher.cancel()


def _check_size(size_bytes: int, limit_bytes: int) -> None:
    if size_bytes > limit_bytes:
        remedy = "Send a smaller request."
        if limit_bytes == MAX_RUN_REQUEST_BYTES:
            remedy = (
                "An input or a signal can have 8 MiB. Keep larger data in your own storage, and pass its ID."
            )
        raise TooLarge(f"The request body exceeds {limit_bytes} bytes. {remedy}")


def _check_parts(body: bytes) -> None:
    """Refuse JSON with too many values before it is parsed, when each would take up to 100 bytes."""

    def count(text: bytes) -> int:
        return sum(map(text.count, (b",", b"[", b"{")))

    if count(body) <= _MAX_BODY_PARTS:
        return
    outside, strings = _JSON_STRING.subn(b"", body, _MAX_BODY_PARTS)
    if strings == _MAX_BODY_PARTS or count(outside) > _MAX_BODY_PARTS:
        raise TooLarge(describe_too_many_parts("request"))


async def _read_body(receive: Receive, sink: IO[bytes], limit_bytes: int) -> bool:
    """Write the body to `sink`. Return False if the client disconnected."""
    try:
        async with asyncio.timeout(BODY_TIMEOUT_S):
            while (message := await receive())["type"] == "http.request":
                sink.write(message.pop("body", b""))  # Frees the chunk while the next one is awaited.
                _check_size(sink.tell(), limit_bytes)
                if not message.get("more_body"):
                    sink.flush()
                    return True
    except TimeoutError:
        detail = f"The request body did not arrive within {BODY_TIMEOUT_S:g} s. Send a smaller request."
        raise Refused(detail, code="body.timeout") from None
    return False


def _replay(body: bytes, receive: Receive) -> Callable[[], Awaitable[Message]]:
    is_consumed = False

    async def replay() -> Message:
        nonlocal is_consumed
        if is_consumed:
            return await receive()
        is_consumed = True
        return {"type": "http.request", "body": body, "more_body": False}

    return replay
