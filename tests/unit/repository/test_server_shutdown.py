"""Servers close their connections, including those that arrive during shutdown, without errors."""

import asyncio
import gc
import socket
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from pathlib import Path

import pytest

from runlane.local.lab.listeners import Serve, TcpServer
from runlane.scanning.probes.egress import Egress
from runlane.scanning.probes.job import ProbeOptions
from runlane.scanning.probes.proxy import EgressProxy
from runlane.telemetry.server import serve_metrics
from tests.support.link import Link
from tests.support.ports import free_port
from tests.support.scanner.probe_servers import server_context
from tests.support.tcp import serve_proxy, serve_tcp
from tests.support.waiting import WAIT_S

MAX_LOOP_ITERATIONS = 12
"""More than it takes to accept a connection, start its handler and connect to an upstream server."""


async def stay_silent(_reader: asyncio.StreamReader, _writer: asyncio.StreamWriter) -> None:
    await asyncio.Event().wait()


@asynccontextmanager
async def lab_server(serve: Serve = stay_silent, tls: ssl.SSLContext | None = None) -> AsyncIterator[int]:
    server = TcpServer(serve, tls=tls)
    yield await server.open("127.0.0.1", 0)
    await server.close()


@asynccontextmanager
async def metrics_server() -> AsyncIterator[int]:
    port = free_port()
    async with serve_metrics("test", "127.0.0.1", port):
        yield port


@asynccontextmanager
async def egress_proxy() -> AsyncIterator[int]:
    async with EgressProxy(Egress(ProbeOptions(60.0)), {}) as proxy:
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

            # The read blocks the event loop, so no later timeout closes the connection.
            client.settimeout(WAIT_S)
            with suppress(ConnectionResetError):
                assert client.recv(1) == b""
    gc.collect()  # A leaked transport raises a ResourceWarning here.


@pytest.mark.parametrize("serve", [lab_server, serve_tcp])
@pytest.mark.parametrize("is_tls", [False, True])
async def test_connection_that_is_already_closed_logs_no_error(
    serve: Callable[..., AbstractAsyncContextManager[int]],
    is_tls: bool,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    body = bytes(1 if is_tls else 16 << 20)  # Without TLS, the error needs a full socket buffer.
    is_closed = asyncio.Event()

    async def respond(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(body)
        writer.close()
        await writer.wait_closed()
        writer.close()
        is_closed.set()
        await asyncio.Event().wait()

    tls = server_context(tmp_path) if is_tls else None
    trusted = ssl.create_default_context(cafile=tmp_path / "app.test.pem") if is_tls else None
    async with serve(respond, tls=tls) as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=trusted)
        assert len(await reader.read()) == len(body)
        writer.close()
        await asyncio.wait_for(is_closed.wait(), WAIT_S)

    assert "Exception in callback" not in caplog.text


async def test_tls_proxy_closes_a_connection_whose_client_ignores_the_tls_shutdown(tmp_path: Path) -> None:
    tls = server_context(tmp_path)
    trusted = ssl.create_default_context(cafile=tmp_path / "app.test.pem")
    with trusted.wrap_socket(socket.socket(), server_hostname="app.test") as client:
        client.settimeout(WAIT_S)
        async with (
            serve_tcp(lambda _reader, _writer: asyncio.sleep(0)) as target,
            serve_proxy("127.0.0.1", target, tls=tls) as port,
        ):
            await asyncio.to_thread(client.connect, ("127.0.0.1", port))
            assert await asyncio.to_thread(client.recv, 1) == b""
            for _ in range(MAX_LOOP_ITERATIONS):
                await asyncio.sleep(0)
        for _ in range(MAX_LOOP_ITERATIONS):
            await asyncio.sleep(0)

        assert socket.socket.recv(client, 1) == b""  # Bypasses TLS.
