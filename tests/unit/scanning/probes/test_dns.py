"""Subdomain discovery: word lists, wildcards, zone transfers and server failures."""

import asyncio
import secrets
import socket
from collections.abc import Callable
from typing import Any

import dns.message
import dns.rcode
import dns.rrset
import pytest

from runlane.core.hosts import normalize_name
from runlane.scanning.probes import dnsprobe, resolver
from runlane.scanning.probes.dnsprobe import DEFAULT_WORDS
from runlane.scanning.probes.job import BadInput, ProbeOutcome
from runlane.scanning.probes.resolver import DnsLookupError
from tests.support.scanner.probe_servers import DnsServer, run_job, serve_dns

SOA = "ns1.lab.test. host.lab.test. 1 3600 600 86400 60"
ZONE = {
    "lab.test": {"SOA": [SOA], "NS": ["ns1.lab.test.", "ns.elsewhere.test."], "MX": ["10 smtp-x7.lab.test."]},
    "ns1.lab.test": {"A": ["127.0.0.1"]},
    "www.lab.test": {"CNAME": ["web-x7.lab.test."]},
    "web-x7.lab.test": {"A": ["127.0.0.2"], "AAAA": ["::1"]},
    "smtp-x7.lab.test": {"A": ["127.0.0.3"], "TXT": ['"v=spf1 -all"']},
    "mail.lab.test": {"CNAME": ["mail.elsewhere.test."]},
    "hidden-x7.lab.test": {"A": ["127.0.0.4"]},
}


async def discover(server: DnsServer, host: str = "lab.test", **options: Any) -> tuple[dict[str, Any], Any]:
    target = {"host": host, "kind": "domain"}
    records, done = await run_job(dnsprobe.run_job, target, resolver=server.address, **options)
    names = [str(record["name"]) for record in records]
    assert len(names) == len(set(names))
    return {str(record["name"]): record["records"] for record in records}, done


def rrsets(*records: str) -> list[dns.rrset.RRset]:
    split = (record.split(" ", 2) for record in records)
    return [dns.rrset.from_text(f"{name}.", 60, "IN", kind, text) for name, kind, text in split]


def message(query: dns.message.Message, *records: str) -> bytes:
    response = dns.message.make_response(query)
    response.answer = rrsets(*records)
    return response.to_wire()


async def test_word_list_finds_names_and_follows_their_records() -> None:
    async with serve_dns(ZONE) as server:
        found, done = await discover(server)

    assert found == {
        "lab.test": {
            "MX": ["10 smtp-x7.lab.test."],
            "NS": ["ns.elsewhere.test.", "ns1.lab.test."],
            "SOA": [SOA],
        },
        "ns1.lab.test": {"A": ["127.0.0.1"]},
        "www.lab.test": {"CNAME": ["web-x7.lab.test."]},
        "web-x7.lab.test": {"A": ["127.0.0.2"], "AAAA": ["::1"]},
        "smtp-x7.lab.test": {"A": ["127.0.0.3"], "TXT": ['"v=spf1 -all"']},
        "mail.lab.test": {"CNAME": ["mail.elsewhere.test."]},
    }
    assert (done.outcome, done.complete, done.reachable) == (ProbeOutcome.COMPLETED, True, True)
    assert done.coverage == {"zone": "lab.test", "method": ["wordlist"]}


REVERSE = {
    "3.0.0.127.in-addr.arpa": {"PTR": ["relay-x7.lab.test.", "mail.elsewhere.test.", "stale.lab.test."]},
    "relay-x7.lab.test": {"A": ["127.0.0.3"]},
    "4.0.0.127.in-addr.arpa": {"CNAME": ["4.0-25.0.0.127.in-addr.arpa."]},  # RFC 2317
    "4.0-25.0.0.127.in-addr.arpa": {"PTR": ["hidden-x7.lab.test."]},
}


@pytest.mark.parametrize(
    ("ranges", "names", "reason"),
    [
        ([], {"relay-x7.lab.test"}, None),
        (["127.0.0.4/30"], {"relay-x7.lab.test", "hidden-x7.lab.test"}, None),
        (["127.0.0.4", "fd00::/64"], {"relay-x7.lab.test", "hidden-x7.lab.test"}, "incomplete"),
    ],
)
async def test_reverse_dns_finds_names_of_the_zone_that_resolve(
    monkeypatch: pytest.MonkeyPatch, ranges: list[str], names: set[str], reason: str | None
) -> None:
    monkeypatch.setattr(dnsprobe, "MAX_REVERSE_LOOKUPS", 10)
    target = {"host": "lab.test", "kind": "domain", "ranges": ranges}
    async with serve_dns(ZONE | REVERSE) as server:
        server.failing.add("1.0.0.127.in-addr.arpa")
        records, done = await run_job(dnsprobe.run_job, target, resolver=server.address, wordlist=[])

    assert {each["name"] for each in records if str(each.get("via")).endswith(".arpa")} == names
    assert (done.complete, done.reason) == (True, reason)


async def test_custom_word_list_replaces_the_default() -> None:
    async with serve_dns(ZONE) as server:
        found, _ = await discover(server, wordlist=["hidden-x7", "nothing"])

    assert {"hidden-x7.lab.test", "lab.test"} < set(found)
    assert "www.lab.test" not in found


async def test_a_wildcard_does_not_yield_every_word() -> None:
    zone = {
        "lab.test": {"SOA": [SOA]},
        "*": {"A": ["127.0.0.9"], "TXT": ['"any"']},
        "www.lab.test": {"A": ["127.0.0.2"]},
    }
    async with serve_dns(zone) as server:
        found, _ = await discover(server)

    assert set(found) == {"lab.test", "www.lab.test", "wildcard.lab.test"}


async def test_a_wildcard_alias_does_not_yield_every_word() -> None:
    async with serve_dns({"lab.test": {"SOA": [SOA]}, "*": {"CNAME": ["x.elsewhere.test."]}}) as server:
        found, _ = await discover(server)

    assert set(found) == {"lab.test", "www.lab.test"}


class SynthesizedZone(dict[str, Any]):
    """A zone in which a function of the label gives the last two octets of other names' addresses."""

    def __init__(self, synthesize: Callable[[str], int | None]) -> None:
        super().__init__({"lab.test": {"SOA": [SOA]}, "api.lab.test": {"A": ["127.0.0.2"]}})
        self._synthesize = synthesize

    def get(self, name: str, default: Any = None) -> Any:
        if name in self or name == "*":
            return super().get(name)
        number = self._synthesize(name.partition(".")[0])
        return None if number is None else {"A": [f"127.1.{number // 256}.{number % 256}"]}


@pytest.mark.parametrize(
    ("synthesize", "labels", "is_complete"),
    [
        pytest.param(lambda _: secrets.randbelow(16), {"api", "www"}, True, id="pool"),
        pytest.param(lambda label: 1 if label.isalpha() else None, {"api", "www"}, True, id="alphabetic"),
        pytest.param(lambda label: 1 if len(label) < 7 else None, {"api", "www"}, False, id="short"),
        pytest.param(lambda _: secrets.randbelow(65_536), {"www"}, False, id="unbounded"),
    ],
)
async def test_dynamic_wildcard_yields_one_representative(
    synthesize: Callable[[str], int | None],
    labels: set[str],
    is_complete: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(dnsprobe, "DEFAULT_WORDS", DEFAULT_WORDS[:16])
    async with serve_dns(SynthesizedZone(synthesize)) as server:
        found, done = await discover(server)

    assert set(found) == {"lab.test", *(f"{label}.lab.test" for label in labels)}
    assert done.complete is is_complete


async def test_nonexistent_domain_gives_an_empty_result() -> None:
    async with serve_dns({}) as server:
        found, done = await discover(server, "gone.test")

    assert (found, done.outcome, done.complete) == ({}, ProbeOutcome.COMPLETED, True)
    assert done.reason == "unresolved"
    assert "gone.test did not resolve" in done.error


async def test_failed_name_lookup_makes_the_result_incomplete() -> None:
    async with serve_dns(ZONE) as server:
        server.failing.add("www.lab.test")
        found, done = await discover(server)

    assert "www.lab.test" not in found
    assert "mail.lab.test" in found
    assert not done.complete


async def test_failed_zone_lookup_raises() -> None:
    async with serve_dns(ZONE) as server:
        server.failing.add("lab.test")
        with pytest.raises(DnsLookupError):
            await discover(server)


async def test_complete_transfer_skips_the_word_list() -> None:
    zone = {**ZONE, "dev.lab.test": {"SOA": [SOA], "NS": ["ns1.lab.test."], "A": ["127.0.0.7"]}}
    async with serve_dns(zone) as server:
        server.transfer = lambda query: [
            message(query, f"lab.test SOA {SOA}", "lab.test NS ns1.lab.test."),
            message(
                query,
                "vault.lab.test A 127.0.0.8",
                "*.lab.test A 127.0.0.9",
                "dev.lab.test NS ns1.lab.test.",
                "stray.elsewhere.test A 127.0.0.10",
                "a\\.b.lab.test A 127.0.0.11",
                "_sip._tcp.lab.test TXT x",
                f"lab.test SOA {SOA}",
            ),
        ]
        found, done = await discover(server)

    assert found == {
        "lab.test": {"NS": ["ns1.lab.test."], "SOA": [SOA]},
        "vault.lab.test": {"A": ["127.0.0.8"]},
        "dev.lab.test": {"A": ["127.0.0.7"], "NS": ["ns1.lab.test."], "SOA": [SOA]},
        "_sip._tcp.lab.test": {"TXT": ['"x"']},
        "ns1.lab.test": {"A": ["127.0.0.1"]},
    }
    assert (done.coverage["method"], done.complete) == (["axfr"], True)
    assert "www.lab.test" not in server.questions


async def test_interrupted_transfer_falls_back_to_the_word_list() -> None:
    async with serve_dns(ZONE) as server:
        server.transfer = lambda query: [
            message(query, f"lab.test SOA {SOA}", "vault.lab.test A 127.0.0.8"),
            b"rubbish",
        ]
        found, done = await discover(server)

    assert {"vault.lab.test", "www.lab.test"} <= set(found)
    assert done.coverage["method"] == ["axfr", "wordlist"]


async def test_transfer_stops_at_the_record_limit() -> None:
    def flood(query: dns.message.Message) -> list[bytes]:
        first = message(query, f"lab.test SOA {SOA}")
        return [first, *(message(query, f"n{n}.lab.test A 127.0.0.1") for n in range(5_000))]

    async with serve_dns(ZONE) as server:
        server.transfer = flood
        host, _, port = server.address.rpartition(":")
        sock = socket.create_connection((host, int(port)))
        sock.setblocking(False)
        copy = await resolver.transfer_zone(sock, "lab.test", max_records=500)

    assert not copy.is_complete
    assert 0 < len(copy.names) <= 500


async def test_file_descriptor_of_a_complete_transfer_can_be_reused_at_once() -> None:
    async with serve_dns(ZONE) as server:
        server.transfer = lambda query: [message(query, *[f"lab.test SOA {SOA}"] * 2)]
        host, _, port = server.address.rpartition(":")
        sock = socket.create_connection((host, int(port)))
        sock.setblocking(False)
        descriptor = sock.fileno()
        copy = await resolver.transfer_zone(sock, "lab.test", max_records=500)

        assert copy.is_complete
        assert not asyncio.get_running_loop().remove_reader(descriptor)  # Raises if a transport still has it.


async def test_forbidden_resolver_is_not_queried() -> None:
    async with serve_dns(ZONE) as server:
        with pytest.raises(BadInput, match="may not be contacted"):
            await discover(server, allow=["127.0.0.77/32"])

    assert server.questions == {}


@pytest.mark.parametrize(("host", "kind"), [("127.0.0.1", "ip"), ("::1", "ip"), ("192.0.2.0/28", "cidr")])
async def test_address_targets_give_an_empty_result(host: str, kind: str) -> None:
    records, done = await run_job(dnsprobe.run_job, {"host": host, "kind": kind})

    assert records == []
    assert done.outcome is ProbeOutcome.COMPLETED


async def test_address_target_reports_where_the_known_names_point() -> None:
    target = {"host": "127.0.0.0/29", "kind": "cidr", "known_names": ["web-x7.lab.test", "gone.lab.test"]}
    async with serve_dns(ZONE) as server:
        records, done = await run_job(dnsprobe.run_job, target, resolver=server.address)

    assert records == [{"name": "web-x7.lab.test", "records": ZONE["web-x7.lab.test"], "method": "known"}]
    assert (done.outcome, done.complete) == (ProbeOutcome.COMPLETED, True)


@pytest.mark.parametrize("host", ["127.0.0.1", "::1", "10.0.0.0/8", "a b", "-x"])
async def test_invalid_domain_is_bad_input(host: str) -> None:
    with pytest.raises(BadInput):
        await run_job(dnsprobe.run_job, {"host": host, "kind": "domain"})


@pytest.mark.parametrize("words", ["www", [1], ["a b"], ["x"] * 10_001])
async def test_invalid_word_list_is_bad_input(words: Any) -> None:
    async with serve_dns(ZONE) as server:
        with pytest.raises(BadInput):
            await discover(server, wordlist=words)


def test_default_words_are_distinct_labels() -> None:
    assert len(set(DEFAULT_WORDS)) == len(DEFAULT_WORDS) >= 150
    assert [normalize_name(word) for word in DEFAULT_WORDS] == list(DEFAULT_WORDS)


@pytest.mark.parametrize(
    ("name", "expected"),
    [("dev.lab.test", True), ("a.dev.lab.test", True), ("xdev.lab.test", False), ("lab.test", False)],
)
def test_delegation_covers_its_name_and_subdomains(name: str, expected: bool) -> None:
    assert resolver.is_below_any(name, frozenset({"dev.lab.test"})) is expected


async def test_exact_target_is_only_resolved() -> None:
    target = {"host": "lab.test", "kind": "domain", "is_exact": True, "known_names": ["www.lab.test"]}
    async with serve_dns(ZONE) as server:
        records, done = await run_job(dnsprobe.run_job, target, resolver=server.address)

    assert [record["name"] for record in records] == ["lab.test"]
    assert done.coverage == {}
