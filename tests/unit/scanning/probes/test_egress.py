"""Enforcement of the egress policy when probes resolve names and connect."""

import asyncio
import socket

import pytest

from runlane.core.json_values import JsonValue
from runlane.scanning.probes.egress import Egress
from runlane.scanning.probes.job import BadInput, EgressDenied, ProbeOptions, ProbeTarget, parse_job
from runlane.scanning.probes.resolver import DnsLookupError
from tests.support.scanner.probe_servers import LOOPBACK, DnsServer, serve_dns
from tests.support.tcp import serve_tcp

ZONE = {
    "inside.test": {"A": ["10.0.0.1", "169.254.169.254"]},
    "mixed.test": {"A": ["10.0.0.1", "127.0.0.9", "127.0.0.5"], "AAAA": ["::1"]},
    "alias.test": {"CNAME": ["mixed.test."]},
    "mapped.test": {"AAAA": ["::ffff:127.0.0.1", "64:ff9b::7f00:1"]},
    "empty.test": {"TXT": ["hello"]},
}


def egress(dns: DnsServer | None = None, allow: list[str] | None = None) -> Egress:
    resolver = None
    if dns is not None:
        host, _, port = dns.address.rpartition(":")
        resolver = (host, int(port))
    return Egress(ProbeOptions(60.0, allow=tuple(LOOPBACK if allow is None else allow), resolver=resolver))


def target(host: str, address: str | None = None) -> ProbeTarget:
    return ProbeTarget(host, "host", address)


async def test_resolve_returns_only_allowed_addresses() -> None:
    async with serve_dns(ZONE) as dns:
        assert await egress(dns).resolve("mixed.test") == ("127.0.0.5", "127.0.0.9", "::1")
        assert await egress(dns).resolve("Alias.Test.") == ("127.0.0.5", "127.0.0.9", "::1")


async def test_name_with_only_forbidden_addresses_is_denied() -> None:
    async with serve_dns(ZONE) as dns:
        with pytest.raises(EgressDenied, match=r"inside\.test resolves to 10\.0\.0\.1, 169\.254\.169\.254"):
            await egress(dns).resolve("inside.test")
        with pytest.raises(EgressDenied):
            await egress(dns, []).resolve("mapped.test")


async def test_name_without_addresses_resolves_to_nothing() -> None:
    async with serve_dns(ZONE) as dns:
        assert await egress(dns).resolve("empty.test") == ()
        assert await egress(dns).resolve("missing.test") == ()
        assert await egress(dns).resolve_target(target("missing.test")) is None


async def test_server_failure_raises_a_lookup_error() -> None:
    async with serve_dns(ZONE) as dns:
        dns.failing.add("mixed.test")
        with pytest.raises(DnsLookupError):
            await egress(dns).resolve("mixed.test")


async def test_known_address_is_checked_without_a_dns_query() -> None:
    async with serve_dns(ZONE) as dns:
        assert await egress(dns).resolve_target(target("inside.test", "127.0.0.3")) == "127.0.0.3"
        with pytest.raises(EgressDenied):
            await egress(dns).resolve_target(target("mixed.test", "10.0.0.1"))
        with pytest.raises(BadInput):
            await egress(dns).resolve_target(target("mixed.test", "mixed.test"))
        assert not dns.questions


async def test_an_address_as_host_needs_no_resolver() -> None:
    assert await egress().resolve("::ffff:127.0.0.1") == ("127.0.0.1",)
    with pytest.raises(EgressDenied):
        await egress().resolve("192.168.1.1")


def test_allow_list_cannot_permit_metadata() -> None:
    with pytest.raises(EgressDenied):
        egress(allow=["0.0.0.0/0"]).check_address("169.254.169.254")


async def test_connect_checks_the_address() -> None:
    with pytest.raises(EgressDenied):
        await egress(allow=[]).connect("127.0.0.1", 80)


async def test_connect_accepts_an_ipv4_mapped_address() -> None:
    async def say_hello(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"hello")

    async with serve_tcp(say_hello, host="127.0.0.1") as port:
        with await egress().connect("::ffff:127.0.0.1", port) as sock:
            assert await asyncio.get_running_loop().sock_recv(sock, 100) == b"hello"


async def test_closed_port_raises_connection_refused() -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        with pytest.raises(ConnectionRefusedError):
            await egress().connect("127.0.0.1", unused.getsockname()[1])


@pytest.mark.parametrize("resolver", ["169.254.169.254:53", "10.0.0.53:53", "127.0.0.1:25", "[::1]:53"])
def test_custom_resolver_is_subject_to_the_policy(resolver: str) -> None:
    line: dict[str, JsonValue] = {"target": {"host": "a.test"}, "options": {"resolver": resolver}}

    with pytest.raises(BadInput, match=r"option 'resolver': .* may not be contacted"):
        parse_job("1", line, 60.0)


def test_resolver_in_an_allowed_network_is_accepted() -> None:
    options: JsonValue = {"resolver": "127.0.0.1:5353", "allow": ["127.0.0.0/8"]}

    job = parse_job("1", {"target": {"host": "a.test"}, "options": options}, 60.0)

    assert job.options.resolver == ("127.0.0.1", 5353)


async def test_every_method_enforces_exclusions() -> None:
    def denying(*deny: str) -> Egress:
        host, _, port = dns.address.rpartition(":")
        return Egress(ProbeOptions(60.0, allow=tuple(LOOPBACK), resolver=(host, int(port)), deny=deny))

    async with serve_dns(ZONE) as dns:
        with pytest.raises(EgressDenied, match=r"is excluded"):
            await denying(".test").resolve("Mixed.Test.")
        with pytest.raises(EgressDenied, match="is excluded"):
            await denying("alias.test").resolve_target(target("alias.test", "127.0.0.5"))
        assert await denying("127.0.0.5/32", "::1/128").resolve("mixed.test") == ("127.0.0.9",)
        with pytest.raises(EgressDenied):
            await denying("127.0.0.0/8").resolve("mapped.test")
    with pytest.raises(EgressDenied, match=r"may not be contacted\. Check the exclusions"):
        denying("127.0.0.0/8").check_address("::ffff:127.0.0.1")
    with pytest.raises(EgressDenied, match="Port 22 is excluded"):
        await denying(":22").connect("127.0.0.1", 22)


def test_excluded_resolver_is_denied() -> None:
    options: JsonValue = {"resolver": "127.0.0.1:5353", "allow": ["127.0.0.0/8"], "deny": ["127.0.0.1/32"]}

    with pytest.raises(BadInput, match="may not be contacted"):
        parse_job("1", {"target": {"host": "a.test"}, "options": options}, 60.0)


def test_target_exclusions_extend_those_of_the_batch() -> None:
    line: dict[str, JsonValue] = {
        "target": {"host": "a.test", "deny": [":22"]},
        "options": {"deny": ["10.0.0.0/8"]},
    }

    assert parse_job("1", line, 60.0).options.deny == ("10.0.0.0/8", ":22")
    with pytest.raises(BadInput):
        parse_job("1", {**line, "target": {"host": "a.test", "deny": ["?"]}}, 60.0)
