"""Port list parsing and the port scanner."""

import asyncio
import errno
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from runlane.scanning.probes import banners, netcheck, portprobe
from runlane.scanning.probes.egress import Egress
from runlane.scanning.probes.job import BadInput, EgressDenied, ProbeOptions
from runlane.scanning.probes.port_discovery import PortDiscovery
from runlane.scanning.probes.resolver import DnsLookupError
from runlane.scanning.tools.harmless import LISTEN_ONLY_PORTS
from runlane.scanning.tools.portlists import MalformedPorts, builtin_ports, format_ports, parse_ports
from tests.support.ports import free_port
from tests.support.scanner.probe_servers import (
    page,
    run_job,
    serve_dns,
    serve_http,
    server_context,
)
from tests.support.tcp import serve_tcp


@asynccontextmanager
async def greeting(text: bytes, host: str = "127.0.0.1") -> AsyncIterator[int]:
    async def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(text)
        await reader.read(1)

    async with serve_tcp(greet, host=host) as port:
        yield port


@pytest.mark.parametrize(
    ("value", "ports"),
    [
        ("80", [80]),
        (443, [443]),
        (" 8080, 1-3 ,2", [1, 2, 3, 8080]),
        ([443, "80-81"], [80, 81, 443]),
        ("1-65535", list(range(1, 65_536))),
    ],
)
def test_port_lists_are_parsed(value: Any, ports: list[int]) -> None:
    assert parse_ports(value) == ports


def test_default_ports_include_usual_alternatives_but_no_fragile_devices() -> None:
    default = set(parse_ports(None))

    assert 950 <= len(default) <= 1_100
    assert {2087, 3307, 4433, 5433, 7443, 8444, 10443, 22222} <= default
    assert LISTEN_ONLY_PORTS.isdisjoint(default - builtin_ports("common"))


@pytest.mark.core
async def test_excluded_port_is_neither_scanned_nor_covered() -> None:
    async with greeting(b"one") as one, greeting(b"two") as two:
        records, done = await run_job(
            portprobe.run_job, {"host": "127.0.0.1", "deny": [f":{two}"]}, ports=[one, two]
        )

    assert [record["port"] for record in records] == [one]
    assert done.coverage["ports"] == str(one)


@pytest.mark.parametrize(
    "value", ["", "0", "65536", "5-1", "x", "1--2", "-5", "1,", [], [True], [1.5], 0, True, {}, "٣"]
)
async def test_invalid_port_list_is_bad_input(value: Any) -> None:
    with pytest.raises(MalformedPorts):
        parse_ports(value)
    with pytest.raises(BadInput, match="option 'ports'"):
        await run_job(portprobe.run_job, {"host": "127.0.0.1"}, ports=value)


def test_overlapping_ranges_are_merged_before_expansion() -> None:
    assert parse_ports(["1-65535"] * 65_535) == list(range(1, 65_536))


@given(st.sets(st.integers(1, 65_535), min_size=1, max_size=50))
def test_formatted_ports_round_trip(ports: set[int]) -> None:
    assert parse_ports(format_ports(sorted(ports))) == sorted(ports)


def test_consecutive_ports_are_formatted_as_ranges() -> None:
    assert format_ports([1, 2, 3, 8080, 8082, 8083]) == "1-3,8080,8082-8083"
    assert format_ports([]) == ""


async def test_open_ports_are_reported_with_their_banner() -> None:
    async with greeting(b"SSH-2.0-x\r\n") as ssh, greeting(b"\xff\x00220 ftp") as ftp:
        closed = free_port()
        ports = [ssh, ftp, closed]
        records, done = await run_job(portprobe.run_job, {"host": "127.0.0.1"}, ports=ports)

    found = {record["port"]: (record["banner"], record["tls"]) for record in records}
    assert found == {ssh: ("SSH-2.0-x", False), ftp: ("\ufffd\x00220 ftp", False)}
    assert (done.complete, done.reachable) == (True, True)
    assert done.coverage == {
        "ports": format_ports(sorted(ports)),
        "protocol": "tcp",
        "addresses": ["127.0.0.1"],
    }


async def test_silent_ports_are_tried_for_tls(tmp_path: Path) -> None:
    async with serve_http(lambda _: page("x"), tls=server_context(tmp_path)) as secure:
        target = {"host": "app.test", "address": "127.0.0.1"}
        records, _ = await run_job(portprobe.run_job, target, ports=[secure.port])

    assert [(record["banner"], record["tls"]) for record in records] == [(None, True)]
    assert secure.server_names == ["app.test"]


async def test_silent_port_without_tls_is_reported_open(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(banners, "BANNER_TIMEOUT_S", 0.05)
    async with greeting(b"") as port:
        records, _ = await run_job(portprobe.run_job, {"host": "127.0.0.1"}, ports=str(port))

    assert [(record["port"], record["banner"], record["tls"]) for record in records] == [(port, None, False)]


async def test_refused_connection_proves_that_the_only_port_is_closed() -> None:
    records, done = await run_job(portprobe.run_job, {"host": "127.0.0.1"}, ports=[free_port()])

    assert (records, done.complete, done.reachable) == ([], True, True)


async def test_ipv6_is_scanned() -> None:
    async with greeting(b"hello", host="::1") as port:
        records, _ = await run_job(portprobe.run_job, {"host": "::1"}, ports=[port])

    assert [(record["address"], record["banner"]) for record in records] == [("::1", "hello")]


async def test_names_are_resolved_and_a_missing_one_is_an_empty_result() -> None:
    zone = {"www.test": {"CNAME": ["host.test."]}, "host.test": {"A": ["127.0.0.1"]}}
    async with serve_dns(zone) as dns, greeting(b"hello") as port:
        records, _ = await run_job(
            portprobe.run_job, {"host": "www.test"}, ports=[port], resolver=dns.address
        )
        missing = await run_job(portprobe.run_job, {"host": "gone.test"}, ports=[port], resolver=dns.address)
        dns.failing.add("broken.test")
        with pytest.raises(DnsLookupError):
            await run_job(portprobe.run_job, {"host": "broken.test"}, ports=[port], resolver=dns.address)

    assert [record["address"] for record in records] == ["127.0.0.1"]
    assert (missing[0], missing[1].reachable, missing[1].reason) == ([], False, "unresolved")


async def test_concurrency_limits_open_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    sockets: list[socket.socket] = []
    max_open = 0

    class CountingEgress(Egress):
        def start_connection(self, address: str, port: int) -> socket.socket:
            nonlocal max_open
            sockets.append(super().start_connection(address, port))
            max_open = max(max_open, sum(each.fileno() >= 0 for each in sockets))
            return sockets[-1]

    monkeypatch.setattr(portprobe, "Egress", CountingEgress)
    await run_job(portprobe.run_job, {"host": "127.0.91.9"}, ports="1-20", concurrency=7)

    assert max_open == 7
    assert all(each.fileno() < 0 for each in sockets)


async def test_cancelled_scan_closes_its_sockets() -> None:
    sockets: list[socket.socket] = []

    class CancellingEgress(Egress):
        def start_connection(self, address: str, port: int) -> socket.socket:
            sockets.append(super().start_connection(address, port))
            task.cancel()
            return sockets[-1]

    egress = CancellingEgress(ProbeOptions(60, allow=("127.0.0.0/8",)))
    scan = PortDiscovery(egress, "127.0.91.10", range(1, 100), concurrency=5)
    task = asyncio.create_task(scan.run())
    with pytest.raises(asyncio.CancelledError):
        await task

    assert [each.fileno() for each in sockets] == [-1] * 5
    assert scan.silent >= set(range(6, 100))


@pytest.mark.parametrize(("limit", "allowed"), [(None, 50), (1_000, 1)])
async def test_configured_rate_limit_allows_no_burst(limit: int | None, allowed: int) -> None:
    assert await Egress(ProbeOptions(60, rate_per_s=limit)).pace("192.0.2.77", 50) == allowed


async def test_descriptor_exhaustion_is_retried(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    attempts = 0

    class ExhaustedEgress(Egress):
        def start_connection(self, address: str, port: int) -> socket.socket:
            nonlocal attempts
            attempts += 1
            if attempts == 1:
                raise OSError(errno.EMFILE, "Too many open files")
            return super().start_connection(address, port)

    monkeypatch.setattr(portprobe, "Egress", ExhaustedEgress)
    async with greeting(b"hello") as port:
        records, _ = await run_job(portprobe.run_job, {"host": "127.0.0.1"}, ports=[port])

    assert [record["banner"] for record in records] == ["hello"]


async def test_forbidden_address_is_denied() -> None:
    with pytest.raises(EgressDenied):
        await run_job(portprobe.run_job, {"host": "x.test", "address": "10.0.0.1"}, ports=[80])
    with pytest.raises(EgressDenied):
        await run_job(portprobe.run_job, {"host": "127.0.0.1"}, allow=[], ports=[80])


async def test_all_addresses_of_a_name_are_scanned() -> None:
    zone = {"multi.test": {"A": ["127.0.0.2", "127.0.0.3"], "AAAA": ["::1"]}}
    async with (
        serve_dns(zone) as dns,
        greeting(b"a", "127.0.0.2") as first,
        greeting(b"b", "127.0.0.3") as second,
        greeting(b"c", "::1") as third,
    ):
        ports = [first, second, third]
        records, done = await run_job(
            portprobe.run_job, {"host": "multi.test"}, ports=ports, resolver=dns.address
        )

    assert {record["address"]: record["port"] for record in records} == {
        "127.0.0.2": first,
        "127.0.0.3": second,
        "::1": third,
    }
    assert done.coverage["addresses"] == ["127.0.0.2", "127.0.0.3", "::1"]


async def test_ports_that_time_out_are_inconclusive(monkeypatch: pytest.MonkeyPatch) -> None:
    class FilteringEgress(Egress):
        def start_connection(self, address: str, port: int) -> socket.socket:
            raise ConnectionRefusedError if port == 1 else TimeoutError

    monkeypatch.setattr(portprobe, "Egress", FilteringEgress)
    _, partly = await run_job(portprobe.run_job, {"host": "127.0.0.1"}, ports="1-3")
    _, silent = await run_job(portprobe.run_job, {"host": "127.0.0.1"}, ports="2-3")

    assert (partly.reachable, partly.coverage["inconclusive"]) == (True, "2-3")
    assert (partly.reason, partly.error) == (None, None)
    assert (silent.reachable, silent.reason) == (False, "unreachable")


async def test_host_that_stops_responding_is_a_gap(monkeypatch: pytest.MonkeyPatch) -> None:
    answers = [ConnectionRefusedError]

    class BanningEgress(Egress):
        def start_connection(self, address: str, port: int) -> socket.socket:
            raise answers.pop() if answers else TimeoutError

    monkeypatch.setattr(portprobe, "Egress", BanningEgress)
    _, done = await run_job(portprobe.run_job, {"host": "127.0.0.1"}, ports="1-3")

    assert done.reason == "silent_ports"
    assert done.error == "2 of 3 ports did not respond. Try a lower rate limit."


async def test_job_that_runs_out_of_time_keeps_its_open_ports() -> None:
    async with greeting(b"", "127.0.91.8") as port:
        target = {"host": "127.0.91.8", "ports": f"{port}-65535", "rate_per_s": 1}
        records, done = await run_job(portprobe.run_job, target, timeout_s=1)

    assert [record["port"] for record in records] == [port]
    assert (done.outcome, done.reason) == ("completed", "incomplete")
    assert done.coverage["inconclusive"] == f"{port + 1}-65535"


async def test_connection_that_a_busy_process_notices_late_is_not_a_timeout() -> None:
    egress = Egress(ProbeOptions(60, allow=("127.0.0.0/8",)))
    async with greeting(b"") as port:
        with await egress.connect("127.0.0.1", port, timeout_s=0) as sock:
            assert sock.getpeername()[1] == port


async def test_printer_port_receives_no_data() -> None:
    with socket.create_server(("127.0.91.7", 9107)) as printer:
        records, _ = await run_job(portprobe.run_job, {"host": "127.0.91.7"}, ports=9107)
        with pytest.raises(EgressDenied):
            await run_job(netcheck.run_job, {"host": "127.0.91.7", "port": 9107})
        with printer.accept()[0] as connection:
            assert connection.recv(1) == b""

    assert [record["port"] for record in records] == [9107]


@pytest.mark.parametrize(
    ("banner", "expected"),
    [
        ("SSH-2.0-OpenSSH_9.2p1 Debian-2", ["ssh", "OpenSSH", "9.2p1", ["cpe:/a:openbsd:openssh:9.2p1"]]),
        ("220 (vsFTPd 3.0.3)", ["ftp", "vsftpd", "3.0.3", ["cpe:/a:vsftpd_project:vsftpd:3.0.3"]]),
        ("220 a.test ESMTP Exim 4.90_1 Mon", ["smtp", "Exim", "4.90_1", ["cpe:/a:exim:exim:4.90_1"]]),
        ("220 ftp.test ESMTP Exim 4.96 Mon", ["smtp", "Exim", "4.96", ["cpe:/a:exim:exim:4.96"]]),
        ("220 mx.test ESMTP Postfix (Debian)", ["smtp", "Postfix", None, ["cpe:/a:postfix:postfix"]]),
        ("Z\0\0\0\n5.5.5-10.6.1-MariaDB", ["mysql", "MariaDB", "10.6.1", ["cpe:/a:mariadb:mariadb:10.6.1"]]),
        ("220 smtp.test FTP server ready", ["ftp", None, None, []]),
        ("Welcome to OpenSSH_9.2", []),
    ],
)
def test_software_is_identified_from_its_banner(banner: str, expected: list[object]) -> None:
    assert list(banners.identify(banner).values()) == expected
