"""Query handling of the lab's DNS server."""

import dns.flags
import dns.message
import dns.rcode
import dns.rdatatype
import pytest

from runlane.local.lab.model import APEX, WILDCARD, DnsName, Scenario, Zone
from runlane.local.lab.nameserver import answer_query, build_zones, transfer_zone
from runlane.local.lab.network import parse_base
from runlane.local.lab.scenario import FULL

ZONES = build_zones(FULL, parse_base("127.7.0.0/24"))


def resolve(name: str, kind: str = "A") -> dns.message.Message:
    return answer_query(ZONES, dns.message.make_query(name, kind))


def values(response: dns.message.Message, kind: str) -> list[str]:
    rdtype = dns.rdatatype.from_text(kind)
    return [rdata.to_text() for rrset in response.answer if rrset.rdtype == rdtype for rdata in rrset]


def test_address_response_is_authoritative() -> None:
    response = resolve("app.lab.test")

    assert values(response, "A") == ["127.7.0.11"]
    assert response.flags & dns.flags.AA


def test_query_is_case_insensitive() -> None:
    assert values(resolve("APP.Lab.Test"), "A") == ["127.7.0.11"]


def test_alias_is_followed_to_its_address() -> None:
    response = resolve("shop.lab.test")

    assert values(response, "CNAME") == ["app.lab.test."]
    assert values(response, "A") == ["127.7.0.11"]


def test_cname_query_does_not_follow_the_alias() -> None:
    response = resolve("shop.lab.test", "CNAME")

    assert values(response, "CNAME") == ["app.lab.test."]
    assert values(response, "A") == []


@pytest.mark.parametrize("kind", ["SOA", "NS", "MX", "TXT"])
def test_apex_carries_the_zone_records(kind: str) -> None:
    assert values(resolve("lab.test", kind), kind) != []


def test_missing_type_returns_an_empty_answer_with_the_soa() -> None:
    response = resolve("app.lab.test", "AAAA")

    assert response.rcode() == dns.rcode.NOERROR
    assert response.answer == []
    assert [rrset.rdtype for rrset in response.authority] == [dns.rdatatype.SOA]


def test_unknown_name_returns_nxdomain() -> None:
    response = resolve("nothing.lab.test")

    assert response.rcode() == dns.rcode.NXDOMAIN
    assert [rrset.rdtype for rrset in response.authority] == [dns.rdatatype.SOA]


def test_wildcard_response_uses_the_queried_name() -> None:
    response = resolve("anything.at.all.dev.lab.test")

    assert values(response, "A") == ["127.7.0.19"]
    assert str(response.answer[0].name) == "anything.at.all.dev.lab.test."


def test_wildcard_does_not_reach_the_parent_zone() -> None:
    assert resolve("dev2.lab.test").rcode() == dns.rcode.NXDOMAIN


def test_empty_non_terminal_exists_without_records() -> None:
    zone = Zone("z.test", nameserver="a.b.z.test", names=(DnsName("a.b", host=2), DnsName(WILDCARD, host=3)))
    zones = build_zones(Scenario("s", (zone,), ()), parse_base("127.7.0.0/24"))

    response = answer_query(zones, dns.message.make_query("b.z.test", "A"))

    assert response.rcode() == dns.rcode.NOERROR
    assert response.answer == []


def test_dangling_alias_returns_nxdomain() -> None:
    zone = Zone(
        "z.test", nameserver="z.test", names=(DnsName(APEX, host=2), DnsName("gone", alias="nowhere"))
    )
    zones = build_zones(Scenario("s", (zone,), ()), parse_base("127.7.0.0/24"))

    response = answer_query(zones, dns.message.make_query("gone.z.test", "A"))

    assert values(response, "CNAME") == ["nowhere.z.test."]
    assert response.rcode() == dns.rcode.NXDOMAIN


def test_alias_loop_terminates() -> None:
    zone = Zone("z.test", nameserver="z.test", names=(DnsName("a", alias="b"), DnsName("b", alias="a")))
    zones = build_zones(Scenario("s", (zone,), ()), parse_base("127.7.0.0/24"))

    response = answer_query(zones, dns.message.make_query("a.z.test", "A"))

    assert values(response, "A") == []


@pytest.mark.parametrize("name", ["example.com", "test", "."])
def test_other_zones_are_refused(name: str) -> None:
    assert resolve(name).rcode() == dns.rcode.REFUSED


def test_transfer_gives_every_name_between_two_soa_records() -> None:
    response = transfer_zone(ZONES, dns.message.make_query("lab.test", "AXFR"))
    kinds = [rrset.rdtype for rrset in response.answer]
    names = {str(rrset.name) for rrset in response.answer}

    assert kinds[0] == kinds[-1] == dns.rdatatype.SOA
    assert kinds.count(dns.rdatatype.SOA) == 2
    assert "vault-7c2.lab.test." in names


def test_transfer_includes_only_the_delegation_of_a_child_zone() -> None:
    response = transfer_zone(ZONES, dns.message.make_query("lab.test", "AXFR"))
    below = [rrset for rrset in response.answer if str(rrset.name).endswith("dev.lab.test.")]

    assert [rrset.rdtype for rrset in below] == [dns.rdatatype.NS]


@pytest.mark.parametrize("name", ["dev.lab.test", "app.lab.test", "example.com"])
def test_transfer_is_refused_unless_the_zone_allows_it(name: str) -> None:
    response = transfer_zone(ZONES, dns.message.make_query(name, "AXFR"))

    assert response.rcode() == dns.rcode.REFUSED
    assert response.answer == []
