"""Lists the tools of a Model Context Protocol server without a login. No tool is ever called.

The SDK's client is not used, because it opens its own connections, outside the scan's scope and rate limit.
Source: MCP specification, "Transports" (revisions 2024-11-05 and 2025-06-18) and "Lifecycle".
"""

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

import orjson

from runlane.scanning.probes.responses import WebResponse, resolve_link
from runlane.scanning.probes.web import MAX_SCRIPT_BYTES, WebClient
from runlane.scanning.tools.urls import Url

_VERSION: Final = "2025-06-18"
_SESSIONLESS_VERSION: Final = "2026-07-28"
"""The first revision without a handshake. Its servers need not support the earlier ones."""
_CLIENT: Final = {"name": "Runlane", "version": "1"}
_INITIALIZE: Final = {
    "id": 1,
    "method": "initialize",
    "params": {"protocolVersion": _VERSION, "capabilities": {}, "clientInfo": _CLIENT},
}
_INITIALIZED: Final = {"method": "notifications/initialized"}
_LIST: Final = {"id": 2, "method": "tools/list", "params": {}}
_SESSIONLESS_META: Final = {
    "io.modelcontextprotocol/protocolVersion": _SESSIONLESS_VERSION,
    "io.modelcontextprotocol/clientInfo": _CLIENT,
    "io.modelcontextprotocol/clientCapabilities": {},
}
_POST_HEADERS: Final = {"Content-Type": "application/json", "Accept": "application/json, text/event-stream"}
_EVENT_END: Final = re.compile(rb"\r?\n\r?\n")
_PROTOCOL_WORDS: Final = re.compile(rb'(?i)"jsonrpc"|mcp-session')
_TRANSPORT_WORDS: Final = re.compile(rb"(?i)text/event-stream|session[ _-]?id")


@dataclass(frozen=True, slots=True)
class Listing:
    """How far a request for the tools got."""

    responses: list[WebResponse]
    """The last one decided the outcome."""
    reply: Mapping[str, Any]
    """The last JSON-RPC response, or nothing if the server sent none."""

    @property
    def tools(self) -> list[Mapping[str, Any]] | None:
        """The first page of tools, or None if the server did not list them."""
        tools = _get_result(self.reply).get("tools")
        return [each for each in tools if isinstance(each, dict)] if isinstance(tools, list) else None

    @property
    def is_read_only(self) -> bool:
        """Whether the list is complete, and each tool declares that it changes nothing."""
        notes = [tool.get("annotations") for tool in self.tools or ()]
        is_declared = all(isinstance(each, dict) and each.get("readOnlyHint") is True for each in notes)
        return is_declared and not _get_result(self.reply).get("nextCursor")


def may_be_endpoint(response: WebResponse, missing: WebResponse | None) -> bool:
    """Return whether the response to a GET is that of an MCP endpoint. `missing` is that for a random path.

    Only then is a POST harmless. A file store or a message broker would keep its body under any path.
    """
    start = b"" if response.is_html else response.body[:1_024]
    if _PROTOCOL_WORDS.search(start):
        return response.status != 404
    # Without the protocol's own words, any URL that takes only POST would look alike, and may be an action.
    is_named = "mcp" in response.url.path.lower()
    if is_named and response.status in (400, 405, 406) and _TRANSPORT_WORDS.search(start):
        return True
    if missing is None or (missing.status, missing.content_type) == (response.status, response.content_type):
        return False
    if response.is_event_stream:
        return is_named or response.url.path.rstrip("/").endswith("sse")
    return is_named and response.status in (400, 405, 406)


async def list_over_http(client: WebClient, url: Url, headers: Mapping[str, str]) -> Listing:
    """Use the streamable HTTP transport. Raises the errors of `WebClient.get`."""
    first = await _post(client, url, headers, _INITIALIZE)
    reply = _find_reply(first, _INITIALIZE)
    if version := _get_result(reply).get("protocolVersion"):
        session = {"MCP-Protocol-Version": version, "Mcp-Session-Id": first.headers.get("mcp-session-id")}
        headers = {**headers, **{name: value for name, value in session.items() if _is_token(value)}}
        await _post(client, url, headers, _INITIALIZED)
        last = await _post(client, url, headers, _LIST)
    elif _SESSIONLESS_VERSION.encode() in first.body or (first.status == 400 and b'"jsonrpc"' in first.body):
        headers = {**headers, "MCP-Protocol-Version": _SESSIONLESS_VERSION, "Mcp-Method": "tools/list"}
        last = await _post(client, url, headers, {**_LIST, "params": {"_meta": _SESSIONLESS_META}})
    else:
        return Listing([first], reply)
    return Listing([first, last], _find_reply(last, _LIST))


async def list_over_sse(client: WebClient, url: Url, headers: Mapping[str, str]) -> Listing:
    """Use the older transport, in which one event stream carries all responses.

    Raises the errors of `WebClient.get`.
    """
    posts: list[WebResponse] = []
    reply: Mapping[str, Any] = {}
    endpoint: Url | None = None
    handled = 0

    async def on_events(body: bytes) -> bool:
        nonlocal endpoint, handled, reply
        for name, data, end in _read_events(body, handled):
            handled = end
            if endpoint is None:
                endpoint = resolve_link(url, data.decode(errors="replace")) if name == b"endpoint" else None
                if endpoint is None or endpoint.origin != url.origin:
                    return True
                posts.append(await _post(client, endpoint, headers, _INITIALIZE))
            elif len(posts) == 1 and (reply := _parse_reply(data, _INITIALIZE)):
                if not _get_result(reply):
                    return True
                await _post(client, endpoint, headers, _INITIALIZED)
                posts.append(await _post(client, endpoint, headers, _LIST))
            elif reply := _parse_reply(data, _LIST):
                return True
        return any(each.status >= 300 for each in posts)

    accept = {**headers, "Accept": "text/event-stream"}
    stream = await client.get(url, MAX_SCRIPT_BYTES, accept, is_anonymous=True, on_events=on_events)
    return Listing([stream, *(each for each in posts if each.status >= 300)], reply)


async def _post(
    client: WebClient, url: Url, headers: Mapping[str, str], message: Mapping[str, object]
) -> WebResponse:
    handled = 0

    async def has_reply(body: bytes) -> bool:
        nonlocal handled
        for _, data, end in _read_events(body, handled):
            handled = end
            if _parse_reply(data, message):
                return True
        return "id" not in message

    return await client.get(
        url,
        MAX_SCRIPT_BYTES,
        {**headers, **_POST_HEADERS},
        method="POST",
        body=orjson.dumps({"jsonrpc": "2.0", **message}).decode(),
        is_anonymous=True,
        on_events=has_reply,
    )


def _read_events(body: bytes, start: int = 0) -> Iterator[tuple[bytes, bytes, int]]:
    """Yield the name, the data and the end offset of each complete event that has data."""
    for end in _EVENT_END.finditer(body, start):
        fields = [line.partition(b":") for line in body[start : end.start()].splitlines()]
        start = end.end()
        if data := b"\n".join(value.strip() for name, _, value in fields if name == b"data"):
            yield next((value.strip() for name, _, value in fields if name == b"event"), b""), data, start


def _find_reply(response: WebResponse, request: Mapping[str, object]) -> Mapping[str, Any]:
    messages = (
        (data for _, data, _ in _read_events(response.body)) if response.is_event_stream else [response.body]
    )
    return next(filter(None, (_parse_reply(each, request) for each in messages)), {})


def _parse_reply(data: bytes, request: Mapping[str, object]) -> Mapping[str, Any]:
    with suppress(orjson.JSONDecodeError):
        message = orjson.loads(data)
        if isinstance(message, dict) and message.get("id") == request.get("id") and "method" not in message:
            return message
    return {}


def _get_result(reply: Mapping[str, Any]) -> Mapping[str, Any]:
    return result if isinstance(result := reply.get("result"), dict) else {}


def _is_token(value: object) -> bool:
    """Return whether a value from the server can be sent back in a header."""
    return isinstance(value, str) and re.fullmatch("[!-z]{1,1000}", value) is not None
