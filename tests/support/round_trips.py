"""A PostgreSQL proxy that counts the round trips of its clients, by application name and statement."""

import asyncio
import re
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from functools import partial
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from tests.support.tcp import pipe, serve_tcp

_SSL_REQUEST: Final = (80877103).to_bytes(4)
_QUERY: Final = b"Q"
_PARSE: Final = b"P"
_BIND: Final = b"B"
_AWAITS_RESPONSE: Final = (_QUERY, b"S", b"H")
"""Query, Sync and Flush: the messages after which a client waits for the server."""


class RoundTrip(NamedTuple):
    application: str
    statement: str


@asynccontextmanager
async def count_round_trips(url: str) -> AsyncIterator[tuple[str, Counter[RoundTrip]]]:
    """Yield another URL for a database, and the running count of the round trips that are made through it."""
    server = urlsplit(url)
    assert server.hostname
    assert server.port
    counts: Counter[RoundTrip] = Counter()
    async with serve_tcp(partial(_relay, server.hostname, server.port, counts)) as port:
        yield url.replace(f"{server.hostname}:{server.port}", f"127.0.0.1:{port}"), counts


async def _relay(
    host: str,
    port: int,
    counts: Counter[RoundTrip],
    client_reader: asyncio.StreamReader,
    client_writer: asyncio.StreamWriter,
) -> None:
    server_reader, server_writer = await asyncio.open_connection(host, port)
    responses = asyncio.create_task(pipe(server_reader, client_writer))
    try:
        with closing(server_writer):
            while (startup := await _read_body(client_reader)) == _SSL_REQUEST:
                client_writer.write(b"N")
            server_writer.write(_add_length(startup))
            name = re.search(rb"application_name\0([^\0 ]*)", startup)
            await _relay_requests(client_reader, server_writer, name[1].decode() if name else "", counts)
    finally:
        responses.cancel()


async def _relay_requests(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, application: str, counts: Counter[RoundTrip]
) -> None:
    prepared: dict[bytes, bytes] = {}
    statement = b""
    while kind := await reader.read(1):
        body = await _read_body(reader)
        fields = body.split(b"\0", 2)
        if kind == _QUERY:
            statement = fields[0]
        elif kind == _PARSE:
            statement = prepared[fields[0]] = fields[1]
        elif kind == _BIND:
            statement = prepared[fields[1]]
        if kind in _AWAITS_RESPONSE:
            counts[RoundTrip(application, _normalize(statement))] += 1
        writer.write(kind + _add_length(body))


async def _read_body(reader: asyncio.StreamReader) -> bytes:
    length = int.from_bytes(await reader.readexactly(4))
    return await reader.readexactly(length - 4)


def _add_length(body: bytes) -> bytes:
    return (len(body) + 4).to_bytes(4) + body


def _normalize(statement: bytes) -> str:
    """Put a statement on one line, without the unique name that asyncpg gives to each savepoint."""
    return re.sub(r"__asyncpg_\w+", "...", " ".join(statement.decode().split()))
