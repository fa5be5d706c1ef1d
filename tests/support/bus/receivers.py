"""Small HTTP servers that record the exact requests they receive."""

import asyncio
import ssl
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

import orjson
from httpx2 import AsyncClient

from runlane.clients.egress_policy import EgressPolicy
from runlane.clients.ssrf_guard import open_client
from tests.support.tcp import serve_tcp

LOOPBACK = EgressPolicy(("127.0.0.0/8", "::1/128"))
"""An egress policy that allows the test receivers."""


@dataclass(frozen=True)
class Received:
    method: str
    target: str
    headers: Mapping[str, str]
    body: bytes

    @property
    def json(self) -> Any:
        return orjson.loads(self.body)


@dataclass(frozen=True)
class Reply:
    status: int = 200
    body: bytes = b""
    headers: Mapping[str, str] = field(default_factory=dict)

    def wire(self) -> bytes:
        headers = {"Content-Length": str(len(self.body)), **self.headers}
        lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        return f"HTTP/1.1 {self.status} Status\r\n{lines}\r\n".encode() + self.body


def reply(value: object, status: int = 200, **headers: str) -> Reply:
    """Build a JSON response. Underscores in header names become hyphens."""
    return Reply(
        status, orjson.dumps(value), {name.replace("_", "-"): text for name, text in headers.items()}
    )


@dataclass
class Receiver:
    """A running server. Only clients from `sender` can resolve the host name in its URL."""

    port: int
    scheme: str
    received: list[Received] = field(default_factory=list)

    @property
    def url(self) -> str:
        return f"{self.scheme}://receiver.test:{self.port}"


Respond = Callable[[Received], Reply | None]
"""A request handler. If it returns None, the request hangs forever."""


@asynccontextmanager
async def receiver(respond: Respond, tls: ssl.SSLContext | None = None) -> AsyncIterator[Receiver]:
    """Run a receiver for the duration of the block."""

    async def handle_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while request := await _request(reader):
            served.received.append(request)
            response = respond(request)
            if response is None:
                await asyncio.Event().wait()
                continue
            writer.write(response.wire())
            await writer.drain()

    async with serve_tcp(handle_connection, tls=tls) as port:
        served = Receiver(port, "https" if tls else "http")
        yield served


@asynccontextmanager
async def sender(
    *addresses: str, policy: EgressPolicy = LOOPBACK, ca_file: str = ""
) -> AsyncIterator[tuple[AsyncClient, list[str]]]:
    """Yield a guarded client that resolves every name to `addresses`, and the list of names it looked up."""
    lookups: list[str] = []

    async def resolve(host: str, _port: int) -> Sequence[str]:
        lookups.append(host)
        return addresses or ("127.0.0.1",)

    client = open_client(policy, ca_file, resolve)
    try:
        yield client, lookups
    finally:
        await client.aclose()


async def _request(reader: asyncio.StreamReader) -> Received | None:
    head = (await reader.readuntil(b"\r\n\r\n")).decode()
    first, *lines = head.strip().split("\r\n")
    headers = {name.lower(): value for name, _, value in (line.partition(": ") for line in lines)}
    method, target, _ = first.split(" ")
    body = await reader.readexactly(int(headers.get("content-length", "0")))
    return Received(method, target, headers, body)
