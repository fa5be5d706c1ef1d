from collections.abc import Sequence
from ipaddress import ip_network
from itertools import combinations
from typing import Final

from runlane.core.errors import Invalid
from runlane.tools.addresses import Network, is_always_denied, overlap, parse_address, unwrap

MAX_CIDRS: Final = 32

_MIN_PREFIX_LENGTH: Final = {4: 8, 6: 7}
"""By IP version. A shorter prefix covers a large part of the internet rather than a private network."""


def parse_cidrs(texts: Sequence[str]) -> list[str]:
    """Return one network's CIDRs, normalized and sorted. Different networks may use the same addresses.

    Raises:
        Invalid: `network.cidr` for a malformed, oversized or forbidden CIDR, `network.overlap` if two
            overlap, or `network.cidrs` if there are none or too many.
    """
    if not 1 <= len(texts) <= MAX_CIDRS:
        raise _invalid_cidrs("cidrs", f"Specify 1 to {MAX_CIDRS} CIDRs, not {len(texts)}.")
    networks = [_parse_cidr(text) for text in texts]
    for one, other in combinations(networks, 2):
        if overlap(one, other):
            raise _invalid_cidrs("overlap", f"CIDRs {one} and {other} overlap. Remove one of them.")
    return [str(net) for net in sorted(networks, key=lambda net: (net.version, int(net.network_address)))]


def _parse_cidr(text: str) -> Network:
    address, _, prefix = text.partition("/")
    if parse_address(address) is None or not (prefix.isascii() and prefix.isdigit()):
        raise _invalid_cidrs("cidr", f"{text[:100]!r} is not a CIDR. Use the form 10.0.0.0/24.")
    try:
        network = ip_network(text)
    except ValueError as error:
        raise _invalid_cidrs(
            "cidr", f"{text[:100]!r} has host bits set or an invalid prefix length."
        ) from error
    if unwrap(network.network_address) != network.network_address:
        raise _invalid_cidrs("cidr", f"{network} embeds an IPv4 network. Specify the IPv4 CIDR instead.")
    if network.prefixlen < _MIN_PREFIX_LENGTH[network.version]:
        raise _invalid_cidrs(
            "cidr", f"{network} is too large. Use /{_MIN_PREFIX_LENGTH[network.version]} or longer."
        )
    if is_always_denied(network):
        raise _invalid_cidrs("cidr", f"{network} is a reserved range that can never be scanned.")
    return network


def _invalid_cidrs(reason: str, detail: str) -> Invalid:
    return Invalid(detail, code=f"network.{reason}", fields={"cidrs": detail})
