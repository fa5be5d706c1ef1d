"""Normalization of host names and IP addresses for comparison, storage and network requests."""

import re
from collections.abc import Iterator
from functools import lru_cache
from ipaddress import IPv4Network, IPv6Address, IPv6Network, ip_network
from typing import Final

import idna

from runlane.core.addresses import parse_address, unwrap

MAX_NAME_LENGTH: Final = 253
"""Maximum length of a domain name without the trailing dot. Source: RFC 1035 §2.3.4."""

MAX_NETWORK_ADDRESSES: Final = 1024
"""The size of the largest CIDR accepted as one target."""

_LABEL: Final = re.compile(r"[a-z0-9](?:[a-z0-9_-]{0,61}[a-z0-9])?", re.ASCII)
"""RFC 1123 has no underscores, but resolvers and browsers accept them, so such hosts exist."""
_SERVICE_LABEL: Final = re.compile(r"(?!.{64})_?[a-z0-9](?:[a-z0-9_-]*[a-z0-9_])?", re.ASCII)
_DATA_LABEL: Final = re.compile(
    r"(?i)(?:^|\.)_(?:tcp|udp|tls|sctp|msdcs|dmarc|domainkey|spf\w*|mta-sts|bimi|domainconnect|dnsauth"
    r"|[\w-]*(?:challenge|validation|verif)[\w-]*|[0-9a-f]{32})\."
)
"""The labels of service records, mail policies and proofs of ownership."""
_NUMBER: Final = re.compile(r"[0-9]+|0x[0-9a-f]*", re.ASCII)


class MalformedHost(ValueError):
    """The text is neither a domain name nor an IP address in standard notation."""


def normalize_name(text: str, *, underscores: bool = False) -> str:
    """Return a domain name in lower-case ASCII (IDNA 2008, UTS 46 mapping) without the trailing dot.

    `underscores` allows DNS names that are not host names, such as `_dmarc.example.com`.

    Raises:
        MalformedHost: The name is invalid, or a resolver could read it as an address (`127.1`, `0x7f.1`).
    """
    if not text or len(text) > MAX_NAME_LENGTH + 1:
        raise MalformedHost(f"A host name must have 1 to {MAX_NAME_LENGTH} characters, not {len(text)}.")
    name = _to_ascii(text).lower().removesuffix(".")
    if not name or len(name) > MAX_NAME_LENGTH:
        raise MalformedHost(f"A host name must have 1 to {MAX_NAME_LENGTH} characters, not {len(name)}.")
    labels = name.split(".")
    pattern = _SERVICE_LABEL if underscores else _LABEL
    if not all(map(pattern.fullmatch, labels)):
        raise MalformedHost(
            "Each dot-separated part of a host name must have 1 to 63 letters, digits, hyphens or "
            "underscores, and must start and end with a letter or digit."
        )
    if _NUMBER.fullmatch(labels[-1]):
        raise MalformedHost(f"Host name {name!r} ends in a number and could be mistaken for an IP address.")
    return name


@lru_cache(maxsize=4_096)  # A result names the same few hosts in every record.
def normalize_host(text: str) -> str:
    """Normalize a name or address, or raise `MalformedHost`. IPv4-mapped addresses become IPv4."""
    address = parse_address(text.removeprefix("[").removesuffix("]"))
    if address is None:
        return normalize_name(text, underscores=True)
    mapped = isinstance(address, IPv6Address) and address.ipv4_mapped is not None
    return str(unwrap(address) if mapped else address)


def parse_range(text: str) -> IPv4Network | IPv6Network | None:
    """Parse an address or a CIDR range, whose host bits are ignored. Return None for any other text."""
    host, slash, length = text.strip().partition("/")
    if parse_address(host.removeprefix("[").removesuffix("]")) is None:
        return None
    try:
        return ip_network(normalize_host(host) + slash + length, strict=False)
    except ValueError:
        return None


def is_under(name: str, zone: str) -> bool:
    """Return whether `name` is `zone` or one of its subdomains. Both must be normalized."""
    return name == zone or name.endswith(f".{zone}")


def is_service_name(name: str) -> bool:
    """Return whether a DNS name such as `_dmarc.example.com` is known to hold only data (RFC 8552)."""
    return _DATA_LABEL.search(name) is not None


def has_leading_underscore(name: str) -> bool:
    """Return whether any label starts with an underscore, so that the name is not valid for a host."""
    return name.startswith("_") or "._" in name


def _to_ascii(text: str) -> str:
    if text.isascii():
        return text
    try:
        return idna.encode(text, uts46=True, std3_rules=True).decode("ascii")
    except UnicodeError as error:
        raise MalformedHost("The name is not a valid internationalized domain name.") from error


def format_endpoint(host: str, port: int | None) -> str:
    """Return `host:port`, with an IPv6 address in brackets, or only the host if there is no port."""
    if port is None:
        return host
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def containing_values(host: str) -> Iterator[str]:
    """Yield a host and the domains or CIDR ranges that contain it, most specific first.

    For example, `a.example.com` yields `a.example.com` and `example.com`. Top-level domains and ranges of
    more than `MAX_NETWORK_ADDRESSES` addresses are left out, because they cannot be targets.
    """
    yield host
    if (address := parse_address(host)) is not None:
        for bits in range(1, MAX_NETWORK_ADDRESSES.bit_length()):
            yield str(ip_network((address, address.max_prefixlen - bits), strict=False))
    else:
        while "." in (host := host.partition(".")[2]):
            yield host
