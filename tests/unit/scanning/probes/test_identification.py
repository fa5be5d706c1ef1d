"""Identification of services on other ports than their usual ones."""

import asyncio
from pathlib import Path

import pytest

from runlane.scanning.probes import banners, handshakes, identification, portprobe
from tests.support.ports import free_port
from tests.support.scanner.probe_servers import run_job, server_context
from tests.support.servers.daemons import require_program, run_daemon, run_nsd, run_valkey
from tests.support.tcp import serve_tcp

HOST = "127.0.0.1"


@pytest.fixture(autouse=True)
def _short_wait_for_greetings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(banners, "BANNER_TIMEOUT_S", 0.05)


async def identify(port: int, **options: object) -> tuple[object, ...]:
    (record,), _ = await run_job(portprobe.run_job, {"host": HOST}, ports=port, **options)
    return record.get("service"), record.get("product"), record["tls"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "service", "product"),
    [
        ("memcached -u nobody -l {host} -p {port}", "memcached", "Memcached"),
        ("mosquitto -p {port}", "mqtt", None),
        ("beanstalkd -l {host} -p {port}", "beanstalkd", None),
        ("microsocks -i {host} -p {port}", "socks5", None),
        ("slapd -d 0 -f empty -h ldap://{host}:{port}", "ldap", None),
    ],
)
async def test_silent_server(tmp_path: Path, command: str, service: str, product: str | None) -> None:
    port = free_port()
    program, *arguments = command.format(host=HOST, port=port).split()
    (tmp_path / "empty").touch()
    with run_daemon([require_program(program), *arguments], tmp_path, (HOST, port)):
        assert await identify(port) == (service, product, False)


@pytest.mark.slow
@pytest.mark.parametrize(("password", "product"), [("", "Valkey"), ("secret", None)])
async def test_valkey(tmp_path: Path, password: str, product: str | None) -> None:
    with run_valkey(tmp_path, (HOST, port := free_port()), "--requirepass", password):
        assert await identify(port) == ("redis", product, False)


@pytest.mark.slow
async def test_name_server(tmp_path: Path) -> None:
    with run_nsd(tmp_path, (HOST, port := free_port()), {"test": ""}):
        assert await identify(port, intrusive=True) == ("domain", "NSD", False)


@pytest.mark.parametrize(
    ("greeting", "reply", "expected"),
    [
        (b"* OK Dovecot ready.\r\n", b"", ("imap", "Dovecot", True)),
        (b"", b"HTTP/1.1 200 OK\r\n\r\n", ("http", None, True)),
        (b"", b"-NOAUTH Authentication required.\r\n", ("redis", None, True)),
    ],
)
async def test_protocol_inside_tls(tmp_path: Path, greeting: bytes, reply: bytes, expected: object) -> None:
    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(greeting)
        await reader.readline()
        writer.write(reply)

    async with serve_tcp(respond, tls=server_context(tmp_path)) as port:
        assert await identify(port) == expected


@pytest.mark.parametrize(
    ("reply", "expected"),
    [(b"HTTP/1.1 404 Not Found\r\n\r\n", ("http", None, False)), (b"", (None, None, None))],
    ids=["web server", "device that hangs up"],
)
async def test_server_that_takes_one_connection_at_a_time_gets_one_request(
    monkeypatch: pytest.MonkeyPatch, reply: bytes, expected: object
) -> None:
    """Like Jolokia's agent, it is busy with the TLS handshake until the client gives that up."""
    monkeypatch.setattr(handshakes, "HANDSHAKE_TIMEOUT_S", 2.0)
    monkeypatch.setattr(identification, "REPLY_TIMEOUT_S", 0.1)
    monkeypatch.setattr(identification, "QUEUED_REPLY_TIMEOUT_S", 30.0)
    thread, requests = asyncio.Lock(), []

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        async with thread:
            request = await reader.read(4_096)
            if request.startswith(b"\x16"):
                await reader.read()
            elif request:
                requests.append(request)
                writer.write(reply)

    async with serve_tcp(respond) as port:
        assert await identify(port) == expected

    assert requests == [b"OPTIONS * HTTP/1.0\r\n\r\n"]


async def test_echo_is_not_mistaken_for_a_protocol() -> None:
    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        request = await reader.read(4_096)
        writer.write(b"" if request.startswith(b"\x16") else request)

    async with serve_tcp(echo) as port:
        assert await identify(port) == (None, None, False)
