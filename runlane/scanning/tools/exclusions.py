"""Parsing and matching of exclusions.

The probes use this module to check every name and address before contacting it. The server applies the same
rules in SQL, in `runlane.registry.policies.exclusions`. A test checks that the two agree.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network, IPv6Network, ip_network
from typing import Final

from runlane.core.addresses import Address, Network, is_subnet, parse_address, unwrap
from runlane.core.errors import Invalid
from runlane.core.hosts import MalformedHost, is_under, normalize_name
from runlane.scanning.tools.portlists import MAX_PORT

_WRAPPERS: Final = (
    (IPv6Network("::ffff:0:0/96"), 96),
    (IPv6Network("64:ff9b::/96"), 96),
    (IPv6Network("2002::/16"), 16),
)


class ExclusionKind(StrEnum):
    """The kind of object that is excluded from scanning: a domain, a host, a network or a port."""

    DOMAIN = "domain"  # a name and its subdomains
    HOST = "host"  # one name
    NETWORK = "network"
    PORT = "port"


@dataclass(frozen=True, slots=True)
class Exclusion:
    """A domain, host, network or port that must not be scanned, in normalized form."""

    kind: ExclusionKind
    value: str

    @property
    def text(self) -> str:
        """This exclusion as text for a tool's `deny` option: `.example.com`, `192.0.2.0/24` or `:22`."""
        prefix = {ExclusionKind.DOMAIN: ".", ExclusionKind.PORT: ":"}.get(self.kind, "")
        return prefix + self.value


def parse_exclusion(kind: ExclusionKind, text: str) -> Exclusion:
    """Parse a user's exclusion. A host given as an IP address becomes a single-address network.

    Raises:
        Invalid: `exclusion.domain`, `exclusion.host`, `exclusion.network` or `exclusion.port`.
    """
    match kind:
        case ExclusionKind.DOMAIN:
            return Exclusion(kind, _parse_name(kind, text.removeprefix("*").removeprefix(".")))
        case ExclusionKind.HOST:
            if parse_address(text) is not None:
                return _parse_network(text)
            return Exclusion(kind, _parse_name(kind, text))
        case ExclusionKind.NETWORK:
            return _parse_network(text)
        case ExclusionKind.PORT:
            if text.isascii() and text.isdigit() and len(text) <= 5 and 1 <= int(text) <= MAX_PORT:
                return Exclusion(kind, str(int(text)))
            raise _invalid(kind, f"{text[:100]!r} is not a port. Use a number from 1 to {MAX_PORT}.")


def infer_exclusion(text: str) -> Exclusion:
    """Parse a host, `*.DOMAIN`, an address, a CIDR or `:PORT`. Raises the errors of `parse_exclusion`."""
    if "/" in text or parse_address(text) is not None:
        return parse_exclusion(ExclusionKind.NETWORK, text)
    if text.startswith(":") or text.isdigit():
        return parse_exclusion(ExclusionKind.PORT, text.removeprefix(":"))
    return parse_exclusion(ExclusionKind.DOMAIN if text.startswith(("*.", ".")) else ExclusionKind.HOST, text)


@dataclass(frozen=True, slots=True)
class DenyList:
    """The parsed exclusions that apply to a job."""

    domains: frozenset[str] = frozenset()
    hosts: frozenset[str] = frozenset()
    networks: tuple[Network, ...] = ()
    ports: frozenset[int] = frozenset()

    def has_name(self, name: str) -> bool:
        """Return whether a normalized host name is excluded from scanning."""
        return name in self.hosts or any(is_under(name, zone) for zone in self.domains)

    def has_address(self, address: Address) -> bool:
        """Return whether an address, or the IPv4 address embedded in it, is excluded."""
        return any(address in network or unwrap(address) in network for network in self.networks)

    def covers(self, target: str) -> bool:
        """Return whether `target` (a normalized host name, an IP address or a CIDR) is entirely excluded."""
        address = parse_address(target)
        if address is not None:
            return self.has_address(address)
        if "/" in target:
            return any(is_subnet(ip_network(target), network) for network in self.networks)
        return self.has_name(target)


@lru_cache(maxsize=256)
def parse_denied(texts: tuple[str, ...]) -> DenyList:
    """Parse a tool's `deny` option, a list of exclusions.

    Raises `ValueError` for an invalid entry.
    """
    domains, hosts, networks, ports = set(), set(), [], set()
    for text in texts:
        if "/" in text:  # Checked first, because an IPv6 network can also start with a colon.
            networks.append(_unwrap_network(ip_network(text, strict=False)))
        elif text.startswith(":"):
            ports.add(int(parse_exclusion(ExclusionKind.PORT, text[1:]).value))
        elif text.startswith("."):
            domains.add(normalize_name(text[1:], underscores=True))
        else:
            hosts.add(normalize_name(text, underscores=True))
    return DenyList(frozenset(domains), frozenset(hosts), tuple(networks), frozenset(ports))


def read_denied(value: object) -> Sequence[str]:
    """Validate and return a tool's `deny` option, the list of hosts, networks and ports not to scan.

    Returns an empty sequence for None. Raises `ValueError` if the value is not a list of valid exclusions.
    """
    if value is None:
        return ()
    if not isinstance(value, list) or not all(isinstance(text, str) for text in value):
        raise ValueError(
            "Use a list of strings that name the hosts, networks or ports to exclude from scanning"
        )
    parse_denied(tuple(value))
    return value


def _parse_name(kind: ExclusionKind, text: str) -> str:
    if re.fullmatch(r"[\d.]+-[-\d.]*", text):  # As a host name, a range would exclude nothing.
        raise _invalid(kind, f"Ranges like {text[:100]!r} are not supported. Use a CIDR, or single ports.")
    if parse_address(text) is not None:
        raise _invalid(
            kind, f"{text} is an IP address, not a host name. Use the kind 'network' to exclude it."
        )
    try:
        return normalize_name(text, underscores=True)
    except MalformedHost as error:
        raise _invalid(kind, str(error)) from error


def _parse_network(text: str) -> Exclusion:
    try:
        network = ip_network(text)
    except ValueError as error:
        detail = f"{text[:100]!r} is not a network. Use a CIDR without host bits, such as 192.0.2.0/24."
        raise _invalid(ExclusionKind.NETWORK, detail) from error
    if isinstance(network, IPv6Network) and network.network_address.scope_id is not None:
        raise _invalid(
            ExclusionKind.NETWORK, f"Remove the IPv6 zone ID (the part from '%') from network {text[:100]!r}."
        )
    return Exclusion(ExclusionKind.NETWORK, str(_unwrap_network(network)))


def _unwrap_network(network: Network) -> Network:
    """Return the IPv4 network embedded in an IPv4-mapped, NAT64 or 6to4 network, or the network itself."""
    if isinstance(network, IPv4Network):
        return network
    for wrapper, offset in _WRAPPERS:
        if network.subnet_of(wrapper):
            bits = (int(network.network_address) >> (96 - offset)) & 0xFFFF_FFFF
            return IPv4Network((IPv4Address(bits), min(32, network.prefixlen - offset)))
    return network


def _invalid(kind: ExclusionKind, detail: str) -> Invalid:
    return Invalid(detail, code=f"exclusion.{kind}", fields={"value": detail})
