"""Validation of scan targets, target import files and the CIDRs of internal networks.

Targets end up in tool arguments, DNS queries and URLs, so only plain domains, IP addresses and small networks
are accepted.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from ipaddress import ip_network
from typing import Final

from runlane.core.errors import Invalid
from runlane.tools.addresses import Network, is_allowed, is_network_allowed, parse_address
from runlane.tools.hosts import MAX_NAME_LENGTH, MalformedHost, normalize_host, normalize_name

MAX_NETWORK_ADDRESSES: Final = 1024
"""The size of the largest CIDR accepted as one target."""

_FORBIDDEN: Final = re.compile(r"[\x00-\x20\x7f-\xa0\u2028\u2029\ud800-\udfff]|\s")
_URL_SYNTAX: Final = re.compile(r"://|[@\[\]?#%\\]")


class TargetKind(StrEnum):
    """The type of a target's value."""

    DOMAIN = "domain"
    IP = "ip"
    CIDR = "cidr"


@dataclass(frozen=True, slots=True)
class Target:
    """A normalized target. Equivalent inputs compare equal."""

    kind: TargetKind
    value: str


def parse_target(text: str, allowed_networks: Sequence[str] = (), *, is_bound: bool = False) -> Target:
    """Parse and normalize a user's target.

    `allowed_networks` are the non-global CIDRs that the workspace may scan. If the target is bound to an
    internal network, they are that network's CIDRs and no other address is accepted. Domains are checked
    later, when a worker resolves them.

    Raises:
        Invalid: `target.address_refused` if the address may not be scanned, or another `target.*` code if the
            text is malformed.
    """
    _refuse_unsafe_text(text)
    if "/" in text:
        network = _parse_network(text)
        if not is_network_allowed(network, allowed_networks, is_bound=is_bound):
            raise _refused(str(network), is_bound=is_bound)
        return _network_target(network)
    if parse_address(text) is not None:
        address = normalize_host(text)
        if not is_allowed(address, allowed_networks, is_bound=is_bound):
            raise _refused(address, is_bound=is_bound)
        return Target(TargetKind.IP, address)
    if ":" in text:
        raise _invalid("url", f"Remove the scheme or port from target {text!r}.")
    return Target(TargetKind.DOMAIN, _parse_domain(text))


def _refuse_unsafe_text(text: str) -> None:
    if not text:
        raise _invalid("empty", "The target is empty. Specify a domain, an IP address or a CIDR.")
    if len(text) > MAX_NAME_LENGTH:
        raise _invalid("too_long", f"The target has {len(text)} characters; the limit is {MAX_NAME_LENGTH}.")
    if text.startswith("-"):
        raise _invalid("option", "A target must not start with a hyphen, which tools read as an option.")
    if _FORBIDDEN.search(text):
        raise _invalid("characters", "A target must not contain whitespace or control characters.")
    if _URL_SYNTAX.search(text):
        raise _invalid("url", "A target must not be a URL. Specify only the host, such as example.com.")


def _parse_domain(text: str) -> str:
    try:
        name = normalize_name(text)
    except MalformedHost as error:
        raise _invalid("domain", f"Target {text!r} is invalid. {error}") from error
    if "." not in name:
        raise _invalid("domain", f"Domain {name!r} needs at least two labels, as in example.com.")
    return name


def _parse_network(text: str) -> Network:
    address, _, prefix = text.partition("/")
    if parse_address(address) is None:
        raise _invalid("url", "A target must not have a path. Specify a host or a CIDR such as 192.0.2.0/28.")
    if not prefix.isascii() or not prefix.isdigit():
        raise _invalid("network", f"Network {text!r} needs a numeric prefix length, as in 192.0.2.0/28.")
    try:
        network = ip_network(text, strict=False)
    except ValueError as error:
        raise _invalid("network", f"Network {text!r} has an invalid prefix length.") from error
    if str(network.network_address) != str(parse_address(address)):
        raise _invalid("network", f"Network {text!r} has host bits set. Use {network}.")
    if network.num_addresses > MAX_NETWORK_ADDRESSES:
        detail = f"Network {network} has more than {MAX_NETWORK_ADDRESSES} addresses. Split it up."
        raise _invalid("network_too_large", detail)
    return network


def _network_target(network: Network) -> Target:
    if network.num_addresses == 1:
        return Target(TargetKind.IP, normalize_host(str(network.network_address)))
    return Target(TargetKind.CIDR, str(network))


def _refused(value: str, *, is_bound: bool) -> Invalid:
    if is_bound:
        return _invalid("address_refused", f"{value} is outside the internal network's CIDRs.")
    return _invalid("address_refused", f"{value} is neither public nor in the workspace's allowed networks.")


def _invalid(reason: str, detail: str) -> Invalid:
    return Invalid(detail, code=f"target.{reason}", fields={"target": detail})
