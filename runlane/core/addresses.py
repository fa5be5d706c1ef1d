"""The rules for which IP addresses scans and outgoing requests may contact.

This module has its own list of non-public ranges instead of using `ipaddress`'s `is_global`. That property
varies between Python patch releases, and accepts some addresses that can reach internal networks (NAT64,
6to4, site-local and multicast).

Source: IANA IPv4 and IPv6 Special-Purpose Address Registries; RFC 6890, RFC 6052, RFC 3056.
"""

from collections.abc import Iterable, Sequence
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from typing import Final

type Address = IPv4Address | IPv6Address
type Network = IPv4Network | IPv6Network

METADATA: Final[tuple[Network, ...]] = (
    IPv4Network("169.254.0.0/16"),  # link-local, including 169.254.169.254
    IPv6Network("fd00:ec2::/32"),
    IPv6Network("fe80::/10"),  # the IPv6 form of link-local
    IPv4Network("100.100.100.200/32"),
    IPv4Network("168.63.129.16/32"),  # a global address that the hypervisor intercepts
    IPv6Network("fd20:ce::254/128"),
)
"""Cloud metadata endpoints, which serve the host's credentials. Allow-lists cannot permit them."""

_ALWAYS_DENIED: Final[tuple[Network, ...]] = (
    *METADATA,
    IPv4Network("0.0.0.0/8"),  # "this host": Linux connects 0.0.0.0 to loopback
    IPv6Network("::/128"),
    IPv4Network("224.0.0.0/4"),
    IPv6Network("ff00::/8"),
    IPv4Network("255.255.255.255/32"),
)

_NOT_GLOBAL_V4: Final = tuple(
    IPv4Network(text)
    for text in (
        "10.0.0.0/8",
        "100.64.0.0/10",
        "127.0.0.0/8",
        "172.16.0.0/12",
        "192.0.0.0/24",
        "192.0.2.0/24",
        "192.88.99.0/24",
        "192.168.0.0/16",
        "198.18.0.0/15",
        "198.51.100.0/24",
        "203.0.113.0/24",
        "240.0.0.0/4",
    )
)
_PRIVATE: Final = ("10.0.0.0/8", "100.64.0.0/10", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7")
_GLOBAL_UNICAST_V6: Final = IPv6Network("2000::/3")
_NOT_GLOBAL_V6: Final = tuple(
    IPv6Network(text) for text in ("2001::/23", "2001:db8::/32", "2002::/16", "3fff::/20")
)
_NAT64: Final = IPv6Network("64:ff9b::/96")
_MAX_ADDRESS_LENGTH: Final = len("ffff:ffff:ffff:ffff:ffff:ffff:255.255.255.255")


def parse_address(text: str) -> Address | None:
    """Parse an IP address. Return None for invalid text and for scoped addresses such as `fe80::1%eth0`."""
    return _parse_address(text) if len(text) <= _MAX_ADDRESS_LENGTH else None


@lru_cache(maxsize=4_096)
def _parse_address(text: str) -> Address | None:
    try:
        address = ip_address(text)
    except ValueError:
        return None
    if isinstance(address, IPv6Address) and address.scope_id is not None:
        return None
    return address


def unwrap(address: Address) -> Address:
    """Return the IPv4 address embedded in an IPv4-mapped, NAT64 or 6to4 address, or the address itself."""
    if isinstance(address, IPv4Address):
        return address
    if address.ipv4_mapped is not None:
        return address.ipv4_mapped
    if address in _NAT64:
        return IPv4Address(int(address) & 0xFFFF_FFFF)
    return address.sixtofour or address


def is_allowed(address: str | Address, allow: Sequence[str] = (), *, is_bound: bool = False) -> bool:
    """Return whether a scan may contact an IP address.

    Addresses in the CIDRs `allow` are permitted. Public addresses are permitted too, unless `is_bound` is
    set, which means that the scan is restricted to an internal network.

    Cloud metadata, multicast, unspecified and invalid addresses are always denied. If an IPv6 address embeds
    an IPv4 address, the IPv4 address is checked.

    Raises:
        ValueError: `allow` contains an invalid CIDR.
    """
    parsed = parse_address(address) if isinstance(address, str) else address
    if parsed is None:
        return False
    effective = unwrap(parsed)
    if _is_in(effective, _ALWAYS_DENIED):
        return False
    return (_is_global(effective) and not is_bound) or _is_in(effective, parse_networks(tuple(allow)))


def is_private(text: str) -> bool:
    """Return whether a valid address is in one of the ranges for internal networks."""
    return _is_in(unwrap(ip_address(text)), parse_networks(_PRIVATE))


def is_network_allowed(network: Network, allow: Sequence[str] = (), *, is_bound: bool = False) -> bool:
    """Return whether a scan may contact every address in a network.

    This checks each address, so use it only on small networks.
    """
    return all(is_allowed(address, allow, is_bound=is_bound) for address in network)


def is_always_denied(network: Network) -> bool:
    """Return whether the whole network lies in a forbidden range that an allow-list cannot override."""
    return any(is_subnet(network, forbidden) for forbidden in _ALWAYS_DENIED)


@lru_cache(maxsize=4096)
def is_internal_only(text: str, allow: tuple[str, ...]) -> bool:
    """Return whether an address or network is non-public and may be scanned only because `allow` lists it.

    Returns False for domain names, which the worker checks after resolving them.

    Raises:
        ValueError: `allow` contains an invalid CIDR.
    """
    address = parse_address(text)
    if address is not None:
        return is_allowed(address, allow) and not is_allowed(address)
    try:
        network = ip_network(text, strict=False)
    except ValueError:
        return False
    return any(overlap(network, cidr) for cidr in parse_networks(allow)) and not is_network_allowed(network)


def overlap(network: Network, other: Network) -> bool:
    # IPv4 and IPv6 addresses cannot be compared.
    return network.version == other.version and network.overlaps(other)


def is_subnet(network: Network, other: Network) -> bool:
    return overlap(network, other) and network.prefixlen >= other.prefixlen


@lru_cache(maxsize=256)
def parse_networks(texts: tuple[str, ...]) -> tuple[Network, ...]:
    """Parse CIDRs, ignoring host bits. Raises `ValueError` for an invalid one."""
    return tuple(ip_network(text, strict=False) for text in texts)


def _is_in(address: Address, networks: Iterable[Network]) -> bool:
    return any(address in network for network in networks)


def _is_global(address: Address) -> bool:
    if isinstance(address, IPv4Address):
        return not _is_in(address, _NOT_GLOBAL_V4)
    return address in _GLOBAL_UNICAST_V6 and not _is_in(address, _NOT_GLOBAL_V6)
