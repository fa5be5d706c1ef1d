"""Servers close a connection that arrives while they are shutting down."""

import asyncio
import gc
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress

import pytest

from runlane.lab.listeners import TcpServer
from runlane.probes.egress import Egress
from runlane.probes.job import ProbeOptions
from runlane.probes.proxy import EgressProxy
from runlane.telemetry.server import serve_metrics
from tests.support.link import Link
from tests.support.ports import free_port
from tests.support.tcp import serve_proxy, serve_tcp

MAX_LOOP_ITERATIONS = 12
"""More than it takes to accept a connection, start its handler and connect to an upstream server."""


async def stay_silent(_reader: asyncio.StreamReader, _writer: asyncio.StreamWriter) -> None:
    await asyncio.Event().wait()


@asynccontextmanager
async def lab_server() -> AsyncIterator[int]:
    server = TcpServer(stay_silent)
    yield await server.open("127.0.0.1", 0)
    await server.close()


@asynccontextmanager
async def metrics_server() -> AsyncIterator[int]:
    port = free_port()
    async with serve_metrics("test", "127.0.0.1", port):
        yield port


@asynccontextmanager
async def egress_proxy() -> AsyncIterator[int]:
    async with EgressProxy(Egress(ProbeOptions(60.0, ())), {}) as proxy:
        yield int(proxy.url.rpartition(":")[2])


@asynccontextmanager
async def tcp_proxy() -> AsyncIterator[int]:
    async with serve_tcp(stay_silent) as target, serve_proxy("127.0.0.1", target) as port:
        yield port


@asynccontextmanager
async def link() -> AsyncIterator[int]:
    async with serve_tcp(stay_silent) as target, Link.to("127.0.0.1", target) as relay:
        yield relay.port


@pytest.mark.parametrize("serve", [lab_server, metrics_server, egress_proxy, tcp_proxy, link])
async def test_connection_that_arrives_during_shutdown_is_closed(
    serve: Callable[[], AbstractAsyncContextManager[int]],
) -> None:
    for iterations in range(MAX_LOOP_ITERATIONS):
        with socket.socket() as client:
            async with serve() as port:
                client.connect(("127.0.0.1", port))
                for _ in range(iterations):
                    await asyncio.sleep(0)
            for _ in range(MAX_LOOP_ITERATIONS):
                await asyncio.sleep(0)

            client.settimeout(1)  # The read blocks the event loop, so no later timeout closes the connection.
            with suppress(ConnectionResetError):
                assert client.recv(1) == b""
    gc.collect()  # A leaked transport raises a ResourceWarning here.
