"""The outbound connections of the probes, which may reach only addresses that the job allows.

To prevent DNS rebinding, a host name is resolved and checked once, and all connections go to the resulting IP
address. After that, the name is used only in the HTTP `Host` header and for TLS SNI. Excluded names,
addresses and ports are refused before any packet is sent.
"""

import asyncio
import errno
import os
import socket
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final, NoReturn

from runlane.core.addresses import is_allowed, parse_address
from runlane.core.hosts import MalformedHost, is_under, normalize_host
from runlane.core.rate import ADDRESS_RATE_PER_S, AddressSpacer, RequestSpacer
from runlane.scanning.probes.job import BadInput, EgressDenied, ProbeTarget
from runlane.scanning.probes.resolver import DnsLookupError, Resolver
from runlane.scanning.tools.adapters.options import CommonOptions
from runlane.scanning.tools.portlists import PRINTER_PORTS

CONNECT_TIMEOUT_S: Final = 5.0
NO_ROUTE_ERRNOS: Final = frozenset({errno.ENETUNREACH, errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT})
"""Connection errors that mean that the worker has no route to the address's network."""

_MAX_ADDRESS_ATTEMPTS: Final = 16
_ADDRESS_ATTEMPT_TIMEOUT_S: Final = 2.0
_ADDRESS_SPACER: Final = AddressSpacer()
_REMEDY = "Check the exclusions and the allowed networks."
_IS_LINUX: Final = sys.platform == "linux"
_RECVERR: Final = {socket.AF_INET: (socket.IPPROTO_IP, 11), socket.AF_INET6: (socket.IPPROTO_IPV6, 25)}


class Egress:
    """The outbound connections of one job, subject to its allow-list, exclusions and rate limit.

    Jobs without a rate limit share `address_rate_per_s` with the worker's other jobs for the same address.
    """

    def __init__(self, options: CommonOptions, address_rate_per_s: int = ADDRESS_RATE_PER_S) -> None:
        self._address_rate_per_s = address_rate_per_s
        self._last_address: str | None = None
        self._checked: dict[str, str] = {}
        self._allow = options.allow
        self._is_bound = options.is_bound
        self._denied = options.denied
        self._resolver = Resolver(options.resolver)
        self._spacing = RequestSpacer(options.rate_per_s) if options.rate_per_s else None

    async def resolve_target(self, target: ProbeTarget) -> str | None:
        """Return the IP address to scan for a target, or None if its host name has no address.

        An address that the target already specifies is used without a DNS lookup. Raises `EgressDenied` if
        the target may not be contacted, and `DnsLookupError` if the lookup fails.
        """
        self.check_exclusions(target.host, target.port)
        if target.address is not None:
            return self.check_address(target.address)
        addresses = await self.resolve(target.host)
        return await self.choose_address(addresses, target.port) if addresses else None

    async def find_departure(self, names: Sequence[str], address: str | None) -> str | None:
        """Return a note if none of `names` has their stored `address` now, which may then be a stranger's.

        A lookup that fails is no sign of that.
        """
        if not (names and address):
            return None
        for name in names:
            try:
                if parse_address(address) in map(parse_address, await self._resolver.addresses(name)):
                    return None
            except DnsLookupError:
                return None
        return f"{names[0]} no longer resolves to {address}, which was not contacted. Scan it with dnsprobe."

    async def choose_address(self, addresses: Sequence[str], port: int | None) -> str:
        """Return the first of `addresses` on which `port` is open. Fall back to `addresses[0]`."""
        if port is not None and len(addresses) > 1:
            for address in addresses[:_MAX_ADDRESS_ATTEMPTS]:
                with suppress(OSError), await self.connect(address, port, _ADDRESS_ATTEMPT_TIMEOUT_S):
                    return address
        return addresses[0]

    async def resolve(self, host: str) -> tuple[str, ...]:
        """Return the allowed addresses of `host`, IPv4 first. Empty if it has no addresses.

        Raises:
            EgressDenied: The host is excluded, or the policy forbids all of its addresses.
            DnsLookupError: The DNS query failed.
        """
        if parse_address(host) is not None:
            return (self.check_address(host),)
        self.check_exclusions(host)
        addresses = await self._resolver.addresses(host)
        allowed = tuple(address for address in addresses if self._may_contact(address))
        if addresses and not allowed:
            raise EgressDenied(
                f"{host} resolves to {', '.join(addresses[:3])}, which may not be contacted. {_REMEDY}"
            )
        return allowed

    def check_address(self, address: str) -> str:
        """Return the normalized address. Raises `EgressDenied` if forbidden, `BadInput` if malformed."""
        if address not in self._checked:
            if parse_address(address) is None:
                raise BadInput(f"{address!r} is not an IP address.")
            if not self._may_contact(address):
                raise EgressDenied(f"{address} may not be contacted. {_REMEDY}")
            self._checked[address] = normalize_host(address)
        return self._checked[address]

    def check_exclusions(self, host: str, port: int | None = None) -> None:
        """Raise `EgressDenied` if the host or port is excluded. The host is not resolved."""
        with suppress(MalformedHost):
            if self._denied.covers(normalize_host(host)):
                raise EgressDenied(f"{host} is excluded from scanning.")
        self._check_port(port)

    def _check_port(self, port: int | None) -> None:
        if port in self._denied.ports:
            raise EgressDenied(f"Port {port} is excluded from scanning.")

    def _may_contact(self, address: str) -> bool:
        allowed = is_allowed(address, self._allow, is_bound=self._is_bound)
        return allowed and not self._denied.covers(address)

    async def pace(self, address: str | None = None, count: int = 1) -> int:
        """Wait until the rate allows connections or requests to `address`, by default the last one.

        Returns how many may start: `count`, or 1 under a configured limit, which allows no burst.
        """
        address = self._last_address = address or self._last_address
        now = time.monotonic()
        if self._spacing is not None:
            return await asyncio.sleep(self._spacing.wait_s(now), 1)
        if address and (wait_s := _ADDRESS_SPACER.wait_s(address, self._address_rate_per_s, now, count)):
            await asyncio.sleep(wait_s)
        return count

    async def connect(self, address: str, port: int, timeout_s: float = CONNECT_TIMEOUT_S) -> socket.socket:
        """Return a connected, non-blocking TCP socket.

        Raises:
            EgressDenied: The policy forbids the address or the port.
            OSError: The connection failed or timed out.
        """
        await self.pace(self.check_address(address))
        loop, is_ready = asyncio.get_running_loop(), asyncio.Event()
        sock = self.start_connection(address, port)
        try:
            loop.add_writer(sock.fileno(), is_ready.set)
            try:
                with suppress(TimeoutError):
                    async with asyncio.timeout(timeout_s):
                        await is_ready.wait()
            finally:
                loop.remove_writer(sock.fileno())
            finish_connection(sock, is_ready=is_ready.is_set())
        except BaseException:
            sock.close()
            raise
        return sock

    def start_connection(self, address: str, port: int) -> socket.socket:
        """Begin to connect, and raise the errors of `connect`.

        The caller awaits `pace` first, and calls `finish_connection` once the socket is writable.
        """
        address = self.check_address(address)
        self._check_port(port)
        sock = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_STREAM)
        try:
            sock.setblocking(False)
            enable_icmp_errors(sock)
            if (code := sock.connect_ex((address, port))) not in (0, errno.EINPROGRESS):
                _raise_connection_error(sock, code)
        except BaseException:
            sock.close()
            raise
        return sock


class Scope:
    """The hosts that a web scan may contact when it follows redirects and links.

    `addresses` maps the allowed host names to their IP addresses. If `domain` is given, all names in that
    domain are allowed too. The first IP address found for a host is used for all requests to that host.
    """

    def __init__(self, egress: Egress, addresses: Mapping[str, str], domain: str | None = None) -> None:
        self._egress = egress
        self._addresses = dict(addresses)
        self._domain = domain

    async def resolve(self, host: str, port: int) -> str:
        """Check that the scan may contact this host and port, and return the IP address to connect to.

        `host` must already be normalized.

        Raises:
            EgressDenied: The destination is out of scope, is excluded or is a printer port. Printer ports
                are never contacted, because a printer would print the request.
            DnsLookupError: The DNS query failed.
            OSError: The host has no address.
        """
        self._egress.check_exclusions(host, port)
        if port in PRINTER_PORTS:
            raise EgressDenied(
                f"Port {port} is a printer port. No data is sent to it, because a printer would print it."
            )
        if host not in self._addresses:
            if self._domain is None or not is_under(host, self._domain):
                raise EgressDenied(f"{host} is outside the scope of the scan.")
            addresses = await self._egress.resolve(host)
            if not addresses:
                raise OSError(f"{host} has no IP address.")
            self._addresses.setdefault(host, addresses[0])
        return self._egress.check_address(self._addresses[host])


def enable_icmp_errors(sock: socket.socket, is_enabled: bool = True) -> None:
    """Make Linux report the ICMP errors that a socket's packets cause. Source: ip(7), `IP_RECVERR`."""
    if _IS_LINUX:
        sock.setsockopt(*_RECVERR[sock.family], is_enabled)


def finish_connection(sock: socket.socket, *, is_ready: bool) -> None:
    """Raise `OSError` unless a socket from `Egress.start_connection` is connected.

    `is_ready` is False after a timeout. A busy process notices that and the connection at the same moment.
    """
    if code := sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
        _raise_connection_error(sock, code)
    try:
        peer = sock.getpeername()
    except OSError:
        if is_ready:
            raise
        raise TimeoutError from None
    enable_icmp_errors(sock, False)  # They would also end a connection on a transient error.
    if sock.getsockname()[:2] == peer[:2]:  # It connected to itself, so a closed local port would look open.
        raise ConnectionRefusedError("No server is listening on this local port.")


def _raise_connection_error(sock: socket.socket, code: int) -> NoReturn:
    # A host refuses a connection with a TCP reset. An ICMP error comes from a firewall.
    with suppress(BlockingIOError):
        if code == errno.ECONNREFUSED and _IS_LINUX and sock.recvmsg(0, 512, socket.MSG_ERRQUEUE)[1]:
            raise OSError(errno.EHOSTUNREACH, "A firewall rejected the connection.")
    raise OSError(code, os.strerror(code))


def target_host(target: ProbeTarget) -> str:
    """Return the target's normalized host, or raise `BadInput`."""
    with suppress(MalformedHost):
        return normalize_host(target.host)
    raise BadInput(f"{target.host[:100]!r} is neither a domain name nor an IP address.")
