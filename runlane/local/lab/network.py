"""The lab's range of loopback addresses, and the errors for addresses that cannot be bound."""

import errno
import ipaddress
import socket
import sys
import zlib
from dataclasses import dataclass

from runlane.core.errors import Invalid, Unavailable

DEFAULT_BASE = "127.7.0.0/24"
NAMESERVER_HOST = 1
IPV6_HOST = 6
"""The host number of the machine at `::1`, an address that all labs on a system share."""

_IPV6_PORTS = range(20_000, 24_000)
_LOOPBACK = ipaddress.IPv4Network("127.0.0.0/8")
_MAX_PREFIX_LENGTH = 26  # scenarios use hosts up to 62


@dataclass(frozen=True, slots=True)
class BaseNetwork:
    """The loopback CIDR range from which the machines of a lab get their addresses."""

    cidr: str

    def address(self, host: int) -> str:
        if host == IPV6_HOST:
            return str(ipaddress.IPv6Address(1))
        return str(ipaddress.IPv4Network(self.cidr).network_address + host)

    @property
    def networks(self) -> tuple[str, ...]:
        """The CIDRs that contain all addresses of the lab."""
        return (self.cidr, "::1/128")

    @property
    def ipv6_port(self) -> int:
        """The port on which the lab's IPv6 machine listens.

        All labs share the address `::1`, so the port is derived from the IPv4 range to keep them apart.
        """
        return _IPV6_PORTS[zlib.crc32(self.cidr.encode()) % len(_IPV6_PORTS)]


def has_ipv6_loopback() -> bool:
    try:
        with socket.socket(socket.AF_INET6) as trial:
            trial.bind(("::1", 0))
    except OSError:
        return False
    return True


def parse_base(text: str) -> BaseNetwork:
    """Parse the loopback range for a lab, such as `127.8.0.0/24`.

    Raises:
        Invalid: It has fewer than 64 addresses or is outside 127.0.0.0/8, which would expose the deliberately
            vulnerable sites to other machines.
    """
    try:
        network = ipaddress.IPv4Network(text)
    except ValueError as error:
        raise Invalid(f"The lab network {text!r} is invalid: {error}.", code="lab.base") from error
    if not network.subnet_of(_LOOPBACK) or network.prefixlen > _MAX_PREFIX_LENGTH:
        detail = (
            f"The lab network {text} must be inside {_LOOPBACK}, with a prefix length of at most "
            f"{_MAX_PREFIX_LENGTH}."
        )
        raise Invalid(detail, code="lab.base")
    return BaseNetwork(str(network))


def bind_failure(error: OSError, endpoint: str, addresses: list[str]) -> Unavailable:
    """Build an error that says why a test server could not listen on `endpoint`, and how to fix that.

    `addresses` lists all addresses of the lab. If the system lacks one, the error shows the macOS commands
    that add them all.
    """
    match error.errno:
        case errno.EADDRNOTAVAIL:
            aliases = "; ".join(f"sudo ifconfig lo0 alias {address} up" for address in addresses)
            hint = f"This system ({sys.platform}) lacks that loopback address. On macOS, run: {aliases}"
        case errno.EADDRINUSE:
            hint = "Another program is using the port. Stop it, or choose --base 127.8.0.0/24."
        case _:
            hint = error.strerror or str(error)
    return Unavailable(f"The lab cannot listen on {endpoint}. {hint}", code="lab.bind")
