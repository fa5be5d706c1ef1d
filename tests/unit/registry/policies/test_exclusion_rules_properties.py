"""Normalization and matching of exclusions."""

from ipaddress import IPv4Address, IPv4Network, IPv6Address

import pytest
from hypothesis import given
from hypothesis import strategies as st

from runlane.core.addresses import Address
from runlane.core.errors import Invalid
from runlane.scanning.tools.exclusions import ExclusionKind, parse_denied, parse_exclusion

LABELS = st.text("abcdefghijklmnopqrstuvwxyz0123456789", min_size=1, max_size=8)
NAMES = st.lists(LABELS, min_size=1, max_size=4).map(lambda labels: ".".join([*labels, "test"]))
ADDRESSES = st.integers(0, 2**32 - 1).map(IPv4Address)
PREFIXES = st.integers(0, 32)


def build_network(address: IPv4Address, prefix: int) -> IPv4Network:
    return IPv4Network((address, prefix), strict=False)


def to_ipv6_forms(address: IPv4Address) -> list[Address]:
    """Return the IPv4-mapped, NAT64 and 6to4 forms of an IPv4 address."""
    return [
        IPv6Address((0xFFFF << 32) | int(address)),
        IPv6Address((0x0064_FF9B << 96) | int(address)),
        IPv6Address((0x2002 << 112) | (int(address) << 80)),
    ]


@given(NAMES, LABELS)
def test_domain_covers_only_itself_and_subdomains(name: str, label: str) -> None:
    denied = parse_denied((parse_exclusion(ExclusionKind.DOMAIN, name).text,))

    assert denied.has_name(name)
    assert denied.has_name(f"{label}.{name}")
    assert not denied.has_name(f"{label}{name}")
    assert not denied.has_name(name.partition(".")[2])


@given(NAMES, LABELS)
def test_host_covers_that_name_only(name: str, label: str) -> None:
    denied = parse_denied((parse_exclusion(ExclusionKind.HOST, name).text,))

    assert denied.has_name(name)
    assert not denied.has_name(f"{label}.{name}")


@given(NAMES, st.sampled_from([ExclusionKind.DOMAIN, ExclusionKind.HOST]))
def test_case_and_trailing_dot_are_normalized(name: str, kind: ExclusionKind) -> None:
    assert parse_exclusion(kind, f"{name.upper()}.") == parse_exclusion(kind, name)


def test_international_name_is_normalized_to_punycode() -> None:
    for text in ("bücher.test", "BÜCHER.TEST.", "xn--bcher-kva.test", "*.bücher.test", ".bücher.test"):
        assert parse_exclusion(ExclusionKind.DOMAIN, text).value == "xn--bcher-kva.test"


@given(ADDRESSES, ADDRESSES, PREFIXES)
def test_network_covers_ipv6_forms_of_its_addresses(
    address: IPv4Address, other: IPv4Address, prefix: int
) -> None:
    network = build_network(other, prefix)
    denied = parse_denied((parse_exclusion(ExclusionKind.NETWORK, str(network)).text,))

    forms: list[Address] = [address, *to_ipv6_forms(address)]
    for form in forms:
        assert denied.has_address(form) == (address in network)
    assert all(denied.has_address(form) for form in to_ipv6_forms(other))


@given(ADDRESSES, PREFIXES)
def test_ipv6_form_of_network_is_normalized_to_ipv4(address: IPv4Address, prefix: int) -> None:
    network = build_network(address, prefix)

    for form, offset in zip(to_ipv6_forms(network.network_address), (96, 96, 16), strict=True):
        text = f"{form}/{prefix + offset}"
        assert parse_exclusion(ExclusionKind.NETWORK, text).value == str(network)


@given(ADDRESSES, PREFIXES, PREFIXES)
def test_network_target_is_covered_only_as_a_whole(address: IPv4Address, one: int, other: int) -> None:
    target, excluded = build_network(address, one), build_network(address, other)
    denied = parse_denied((str(excluded),))

    assert denied.covers(str(target)) == target.subnet_of(excluded)


@given(st.lists(st.tuples(ADDRESSES, PREFIXES), max_size=5), ADDRESSES)
def test_overlapping_exclusions_cover_their_union(
    parts: list[tuple[IPv4Address, int]], address: IPv4Address
) -> None:
    networks = [build_network(*part) for part in parts]

    denied = parse_denied(tuple(str(network) for network in networks))

    assert denied.has_address(address) == any(address in network for network in networks)


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        (ExclusionKind.DOMAIN, "192.0.2.1"),
        (ExclusionKind.DOMAIN, ""),
        (ExclusionKind.DOMAIN, "a b.test"),
        (ExclusionKind.HOST, "*.example.com"),
        (ExclusionKind.NETWORK, "192.0.2.1/24"),
        (ExclusionKind.NETWORK, "example.com"),
        (ExclusionKind.NETWORK, "fe80::1%eth0"),
        (ExclusionKind.PORT, "0"),
        (ExclusionKind.PORT, "65536"),
        (ExclusionKind.PORT, "٢٢"),
    ],
)
def test_value_that_does_not_match_kind_is_rejected(kind: ExclusionKind, text: str) -> None:
    with pytest.raises(Invalid) as refused:
        parse_exclusion(kind, text)

    assert refused.value.code == f"exclusion.{kind}"


def test_ip_host_becomes_single_address_network() -> None:
    found = parse_exclusion(ExclusionKind.HOST, "::ffff:192.0.2.7")

    assert (found.kind, found.value) == (ExclusionKind.NETWORK, "192.0.2.7/32")
