"""The egress policy's address rules, in every IP notation."""

import ipaddress

import pytest

from runlane.core.addresses import is_allowed, is_internal_only, is_network_allowed

REFUSED = [
    "10.1.2.3",
    "100.64.0.1",
    "127.0.0.1",
    "172.31.255.255",
    "192.0.2.1",
    "192.168.1.1",
    "198.18.0.1",
    "240.0.0.1",
    "::1",
    "::127.0.0.1",
    "fc00::1",
    "fec0::1",
    "2001:db8::1",
    "2001::1",
    "3fff::1",
    "64:ff9b:1::1",
    "100::1",
    "::ffff:10.0.0.1",
    "64:ff9b::7f00:1",
    "2002:7f00:1::",
    "fe80::1%eth0",
    "not an address",
    "",
    "127.1",
    "0177.0.0.1",
]
ALWAYS_DENIED = [
    "169.254.169.254",
    "fd00:ec2::254",
    "100.100.100.200",
    "168.63.129.16",
    "0.0.0.0",  # noqa: S104
    "::",
    "224.0.0.1",
    "ff02::1",
    "255.255.255.255",
    "fe80::1",
    "::ffff:169.254.169.254",
    "64:ff9b::a9fe:a9fe",
    "2002:a9fe:a9fe::1",
]


@pytest.mark.parametrize("address", ["8.8.8.8", "2606:4700::1111", "64:ff9b::808:808", "::ffff:8.8.8.8"])
def test_global_addresses_are_allowed(address: str) -> None:
    assert is_allowed(address)


@pytest.mark.parametrize("address", REFUSED + ALWAYS_DENIED)
def test_other_addresses_are_refused_without_an_allow_list(address: str) -> None:
    assert not is_allowed(address)


@pytest.mark.parametrize("address", ALWAYS_DENIED)
def test_allow_list_cannot_permit_always_denied_addresses(address: str) -> None:
    assert not is_allowed(address, ["0.0.0.0/0", "::/0"])


@pytest.mark.parametrize("address", ["127.7.0.3", "::ffff:127.7.0.3", "64:ff9b::7f07:3"])
def test_allowed_network_permits_its_addresses_in_every_notation(address: str) -> None:
    assert is_allowed(address, ["127.0.0.0/8"])
    assert not is_allowed(address, ["10.0.0.0/8", "fd00::/8"])


def test_ipv6_allow_list_does_not_permit_embedded_ipv4_addresses() -> None:
    assert not is_allowed("64:ff9b::7f00:1", ["::/0"])


def test_address_objects_are_checked_like_strings() -> None:
    assert not is_allowed(ipaddress.ip_address("10.0.0.1"))
    assert is_allowed(ipaddress.ip_address("10.0.0.1"), ["10.0.0.0/24"])


def test_invalid_cidr_in_allow_list_raises() -> None:
    with pytest.raises(ValueError, match="does not appear"):
        is_allowed("10.0.0.1", ["ten/8"])


def test_network_is_allowed_only_if_all_addresses_are() -> None:
    assert is_network_allowed(ipaddress.ip_network("10.0.0.0/24"), ["10.0.0.0/24"])
    assert not is_network_allowed(ipaddress.ip_network("10.0.0.0/23"), ["10.0.0.0/24"])
    assert not is_network_allowed(ipaddress.ip_network("168.63.129.0/24"))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("10.1.2.3", True),
        ("::ffff:10.1.2.3", True),
        ("fd12::1", True),
        ("10.1.2.0/30", True),
        ("fd12::/126", True),
        ("8.8.8.8", False),
        ("8.8.8.0/30", False),
        ("192.168.1.1", False),
        ("192.168.1.0/30", False),
        ("169.254.169.254", False),
        ("inside.example.com", False),
    ],
)
def test_only_allowed_private_addresses_are_internal(text: str, expected: bool) -> None:
    assert is_internal_only(text, ("10.0.0.0/8", "fd12::/16", "8.8.8.0/24", "169.254.0.0/16")) is expected


def test_no_address_is_internal_without_an_allow_list() -> None:
    assert not is_internal_only("10.1.2.3", ())
