"""TLS detection and service checks against nginx, Valkey and scripted mail servers."""

import asyncio
import itertools
import socket
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from runlane.scanning.probes import banners, exchanges, handshakes, netcheck, portprobe
from runlane.scanning.probes.egress import Egress
from runlane.scanning.tools.checks import builtin_checks
from runlane.scanning.tools.outcomes import JobReason
from runlane.scanning.tools.records import parse_finding_record
from tests.support.ports import free_port
from tests.support.scanner.probe_servers import run_job, server_context
from tests.support.scanner.reproduction import find_unproven
from tests.support.servers.certificates import AUTHORITY_PEM, nginx_certificate
from tests.support.servers.daemons import run_valkey
from tests.support.servers.nginx import run_nginx
from tests.support.tcp import forward, serve_tcp

TLS_CHECK_IDS = {check.id for check in builtin_checks().values() if check.detector == "tls"}
WEAK_CIPHERS = "ssl_ciphers DEFAULT:@SECLEVEL=0;"
Targets = dict[str, dict[str, Any]]


@pytest.fixture(autouse=True)
def short_banner_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(banners, "BANNER_TIMEOUT_S", 0.01)


@pytest.fixture(scope="module")
def sites(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Targets]:
    folder = tmp_path_factory.mktemp("tls")
    valid = nginx_certificate(folder, "app.test", "*.Shop.test")
    servers = {
        "valid": valid,
        "expired": nginx_certificate(folder, "app.test", days=-1),
        "expiring": nginx_certificate(folder, "other.test", days=3),
        "self-signed": nginx_certificate(folder, "app.test", self_signed=True),
        "only 1.0": f"{valid} ssl_protocols TLSv1; {WEAK_CIPHERS}",
        "all versions": f"{valid} ssl_protocols TLSv1 TLSv1.1 TLSv1.2 TLSv1.3; {WEAK_CIPHERS}",
        "1.0 unusable": f"{valid} ssl_protocols TLSv1 TLSv1.2; ssl_ciphers DEFAULT:@SECLEVEL=2;",
        "rejecting": "ssl_reject_handshake on;",
        "client certificate": nginx_certificate(folder, "app.test", days=-1)
        + "ssl_protocols TLSv1.2; ssl_conf_command VerifyMode Require;",
        "plain": "",
    }
    port = free_port("0.0.0.0")  # noqa: S104
    targets = {name: {"address": f"127.0.1.{n}", "port": port} for n, name in enumerate(servers, 1)}
    config = "ssl_protocols TLSv1.2 TLSv1.3;" + "".join(
        f"server {{ listen {targets[name]['address']}:{port} {'ssl' if text else ''}; {text} }}"
        for name, text in servers.items()
    )
    with run_nginx(folder, config):
        yield targets


async def check(
    only: Collection[str] = TLS_CHECK_IDS, *, reproduces: bool = False, **target: Any
) -> tuple[dict[str, str | None], Any]:
    records, done = await run_job(
        netcheck.run_job,
        {"host": "app.test", "address": "127.0.0.1", **target},
        only=[*only],
        authorities=AUTHORITY_PEM,
    )
    assert not (reproduces and await find_unproven(records))
    return {finding.check: finding.evidence for finding in map(parse_finding_record, records)}, done


@pytest.mark.parametrize(
    ("site", "expected"),
    [
        ("valid", set()),
        ("plain", set()),
        ("1.0 unusable", set()),
        ("expired", {"tls-expired"}),
        ("expiring", {"tls-expiring", "tls-name-mismatch"}),
        ("self-signed", {"tls-self-signed"}),
        ("only 1.0", {"tls-obsolete-version"}),
        ("client certificate", {"tls-expired"}),
    ],
)
async def test_tls_findings(sites: Targets, site: str, expected: set[str]) -> None:
    found, done = await check(**sites[site], reproduces=True)

    assert found.keys() == expected
    assert (done.reason, done.reachable) == (None, True)
    assert set(done.coverage["ruled_out" if site == "plain" else "checks"]) >= TLS_CHECK_IDS


async def test_obsolete_versions_are_found_beside_current_ones(sites: Targets) -> None:
    found, _ = await check(**sites["all versions"])

    assert found == {"tls-obsolete-version": "Accepted versions: TLSv1, TLSv1.1"}


@pytest.mark.parametrize(
    ("host", "matches"),
    [("a.shop.test", True), ("127.0.1.1", True), ("shop.test", False), ("a.b.shop.test", False)],
)
async def test_name_matching(sites: Targets, host: str, matches: bool) -> None:
    found, _ = await check(**sites["valid"], host=host)

    assert list(found) == ([] if matches else ["tls-name-mismatch"])


async def test_rejected_handshake_is_inconclusive(sites: Targets) -> None:
    found, done = await check(**sites["rejecting"])

    assert (found, done.reason, done.coverage["checks"]) == ({}, JobReason.TLS_REJECTED, [])


@pytest.mark.parametrize("is_limited", [True, False])
async def test_disconnect_declines_a_version_only_if_others_work(sites: Targets, is_limited: bool) -> None:
    site, connections = sites["all versions"], itertools.count()

    async def proxy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        is_over_limit = next(connections) > 0 and is_limited
        hello = await reader.read(4_096)
        if hello[9:11] == b"\x03\x03" and not is_over_limit:
            reader.feed_data(hello)
            await forward(reader, writer, site["address"], site["port"])

    async with serve_tcp(proxy) as port:
        found, done = await check(["tls-obsolete-version"], port=port, tls=True)

    assert (found, done.coverage["checks"]) == ({}, [] if is_limited else ["tls-obsolete-version"])


async def test_dropped_handshake_is_inconclusive() -> None:
    async with serve_tcp(lambda reader, _: reader.read(1)) as port:
        found, done = await check(port=port, tls=True)

    assert (found, done.reason, done.coverage["checks"]) == ({}, JobReason.UNREACHABLE, [])


@pytest.mark.parametrize(
    ("site", "is_tls", "subject"),
    [
        ("only 1.0", True, "app.test"),
        ("client certificate", True, "app.test"),
        ("rejecting", True, None),
        ("plain", False, None),
    ],
)
async def test_port_scan_detects_tls(sites: Targets, site: str, is_tls: bool, subject: str | None) -> None:
    target = {"host": "app.test", "address": sites[site]["address"]}
    record: Any
    (record,), _ = await run_job(portprobe.run_job, target, ports=sites[site]["port"])

    assert (record["tls"], (record["certificate"] or {}).get("subject_cn")) == (is_tls, subject)


@pytest.mark.parametrize(
    "dialogue",
    [
        [],  # implicit TLS
        [b"220-mail ESMTP\r\n220 ready", b"250-mail\r\n250 STARTTLS", b"220 go"],
        [b"220 (vsFTPd 3.0.3)", b"234 go"],
        [b"* OK ready", b"a OK go"],
        [b"+OK ready", b"+OK go"],
    ],
)
async def test_certificates_of_other_protocols_are_checked(tmp_path: Path, dialogue: list[bytes]) -> None:
    context = server_context(tmp_path, days=-1)

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        for number, reply in enumerate(dialogue):
            if number:
                await reader.readuntil(b"\r\n")
            writer.write(reply + b"\r\n")
        if dialogue:
            await writer.start_tls(context)

    async with serve_tcp(serve, tls=None if dialogue else context) as port:
        found, _ = await check(port=port)

    assert found.keys() == {"tls-expired", "tls-self-signed"}


@pytest.mark.parametrize("recovers", [True, False])
async def test_mail_server_with_too_many_connections_is_asked_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, recovers: bool
) -> None:
    monkeypatch.setattr(exchanges, "BUSY_DELAYS_S", (0,))
    context, connections = server_context(tmp_path, days=-1), itertools.count()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if next(connections) % 2 == 0 or not recovers:
            writer.write(b"421 Too many concurrent SMTP connections; please try again later.\r\n")
            return
        for reply in (b"220 mail ESMTP\r\n", b"250-mail\r\n250 STARTTLS\r\n"):
            writer.write(reply)
            await reader.readline()
        writer.write(b"220 go\r\n")
        await writer.start_tls(context)

    async with serve_tcp(serve) as port:
        _, done = await check(only := ["smtp-cleartext", "tls-expired"], port=port, tls=False, service="smtp")

    assert (done.coverage["checks"], done.reason) == ((only, None) if recovers else ([], "incomplete"))


@pytest.mark.parametrize("refusals", [1, 2])
async def test_server_that_stops_listening_after_a_client_is_asked_once_more(monkeypatch, refusals):
    monkeypatch.setattr(exchanges, "BUSY_DELAYS_S", (0, 0))
    connect, attempts = Egress.connect, itertools.count()

    async def refuse_at_first(*arguments):
        if next(attempts) < refusals:
            raise ConnectionRefusedError
        return await connect(*arguments)

    async def serve(reader, writer):
        writer.write(await reader.readexactly(len("JDWP-Handshake")))
        await reader.readexactly(11)
        writer.write(b"\0\0\0\x0b\0\0\0\x01\x80\0\0")

    monkeypatch.setattr(Egress, "connect", refuse_at_first)
    async with serve_tcp(serve) as port:
        found, done = await check(["jdwp-no-auth"], port=port, tls=False, service="jdwp")

    assert (len(found), done.reason) == ((1, None) if refusals == 1 else (0, "unreachable"))


async def test_known_tls_port_may_be_slow_to_answer(sites: Targets, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handshakes, "HANDSHAKE_TIMEOUT_S", 0.01)
    monkeypatch.setattr(handshakes, "PATIENCE", 3_000)

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await asyncio.sleep(0.05)
        await forward(reader, writer, *sites["expired"].values())

    async with serve_tcp(serve) as port:
        found, done = await check(["tls-expired"], port=port, tls=True)

    assert (list(found), done.reason) == (["tls-expired"], None)


@pytest.mark.parametrize(("password", "expected"), [("", ["redis-no-auth"]), ("secret", [])])
async def test_valkey_without_a_password_is_a_finding(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, password: str, expected: list[str]
) -> None:
    monkeypatch.setattr(handshakes, "HANDSHAKE_TIMEOUT_S", 0.05)
    port = free_port()
    with run_valkey(tmp_path, ("127.0.0.1", port), "--requirepass", password):
        found, done = await check(["redis-no-auth"], port=port)

    assert list(found) == expected
    assert "redis-no-auth" in done.coverage["checks"]


@pytest.mark.parametrize(
    ("address", "service", "is_bound", "expected"),
    [
        ("203.0.113.5", "ms-sql-s", False, ["database-exposed"]),
        ("2001:db8::5", "msrpc", False, ["management-protocol-exposed"]),
        ("203.0.113.5", "sip", False, []),
        ("203.0.113.5", "ms-sql-s", True, []),
        *((each, "ms-sql-s", False, []) for each in ("10.0.0.5", "100.64.0.5", "fd00::5", "127.0.0.1")),
    ],
)
async def test_only_listed_protocols_on_public_addresses_are_exposed(
    address: str, service: str, is_bound: bool, expected: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:

        async def connect(*_: object) -> socket.socket:
            return socket.create_connection(listener.getsockname())

        monkeypatch.setattr(Egress, "connect", connect)
        target = {"host": address, "port": 4321, "service": service, "tls": False}
        findings, _ = await run_job(netcheck.run_job, target, allow=[address], bound=is_bound)

    assert [each["check"] for each in findings] == expected


async def test_a_protocol_that_no_longer_answers_is_not_exposed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Egress, "connect", AsyncMock(side_effect=ConnectionRefusedError))
    target = {"host": "203.0.113.5", "port": 1433, "service": "ms-sql-s", "tls": False}

    findings, done = await run_job(netcheck.run_job, target, allow=["203.0.113.5"])

    assert (findings, done.reason) == ([], JobReason.UNREACHABLE)


@pytest.mark.parametrize(
    ("greeting", "service"),
    [
        (b"Router 12\r\nUsername: ", "telnet"),
        (b"\xff\xfb\x01Welcome\r\n", "telnet"),
        (b"+OK login:", "pop3"),
        (b"<p>Please login:", None),
    ],
)
def test_telnet_is_recognized_by_its_prompt_or_options(greeting: bytes, service: str | None) -> None:
    assert banners.identify(banners.decode_banner(greeting)).get("service") == service


@pytest.mark.parametrize(
    ("age_days", "days", "severities"),
    [(0, 7, []), (4, 3, []), (6, 1, ["low"]), (75, 15, []), (80, 10, ["low"]), (87, 3, ["medium"])],
)
async def test_expiry_is_judged_by_the_lifetime(
    tmp_path: Path, age_days: int, days: int, severities: list[str]
) -> None:
    port = free_port()
    certificate = nginx_certificate(tmp_path, "app.test", days=days, age_days=age_days)
    with run_nginx(tmp_path, f"server {{ listen 127.0.0.1:{port} ssl; {certificate} }}"):
        found, _ = await run_job(netcheck.run_job, {"host": "127.0.0.1", "port": port}, only=["tls-expiring"])

    assert [each["severity"] for each in found] == severities


@pytest.mark.parametrize(("service", "expected"), [("telnet", ["cleartext-shell-exposed"]), ("mysql", [])])
async def test_only_cleartext_shells_are_exposed_on_an_internal_network(
    service: str, expected: list[str]
) -> None:
    async def greet(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"login: ")

    async with serve_tcp(greet) as port:
        found, _ = await check({"cleartext-shell-exposed", "database-exposed"}, port=port, service=service)

    assert list(found) == expected


async def test_telnet_inside_tls_is_no_cleartext_login(tmp_path: Path) -> None:
    port = free_port()
    certificate = nginx_certificate(tmp_path, "app.test")
    with run_nginx(tmp_path, f"server {{ listen 127.0.0.1:{port} ssl; {certificate} }}"):
        found, done = await check({"cleartext-shell-exposed"}, port=port, service="telnet", tls=True)

    assert (found, done.coverage["ruled_out"]) == ({}, ["cleartext-shell-exposed"])
