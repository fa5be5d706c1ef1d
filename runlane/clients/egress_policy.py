"""The hosts and ports that integrations may contact.

This module validates a URL when a user saves it. The `ssrf_guard` module also checks the host's IP addresses
each time a connection is opened.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, Self
from urllib.parse import SplitResult, urlsplit

from runlane.core.addresses import is_allowed, is_always_denied, parse_address, parse_networks
from runlane.core.errors import Invalid, Refused
from runlane.core.hosts import MalformedHost, normalize_host

MAX_URL_LENGTH: Final = 2_048

SCHEMES: Final = {"https": 443, "http": 80}
"""The allowed schemes and their default ports. Plain `http` is limited to the allowed networks."""

_FIRST_UNPRIVILEGED_PORT: Final = 1_024
_NON_HTTP_PORTS: Final = frozenset(
    {1433, 1521, 2049, 2375, 2376, 2379, 2380, 3306, 3389, 4222, 5432, 5672, 5900, 5984, 6000, 6379, 6380}
    | {6443, 7233, 7243, 8300, 9042, 9092, 9200, 9300, 10250, 11211, 15672, 26379, 27017}
)
"""Ports of databases, queues and control planes, which could interpret an HTTP request as commands."""

_PRINTABLE: Final = re.compile(r"[!-~]+")


class ForbiddenEndpoint(ValueError):
    """Integrations are not allowed to contact this URL. The message shows at most the URL's host and port."""


@dataclass(frozen=True, slots=True)
class EgressPolicy:
    """The addresses that integrations may contact.

    Public addresses are allowed, and so are the private networks in `networks`. Runlane's own servers, such
    as its database, are always forbidden.
    """

    networks: tuple[str, ...] = ()
    platform_servers: frozenset[tuple[str, int]] = frozenset()
    proxy_hosts: str = ""
    """The domains that the operator trusts the proxy to resolve, in the syntax of `NO_PROXY`."""

    @classmethod
    def from_settings(cls, networks: str, platform_urls: Iterable[str] = (), proxy_hosts: str = "") -> Self:
        """Build the policy from the allowed private networks and the URLs of Runlane's own servers.

        `networks` is a list of CIDRs, separated by commas or spaces. The servers in `platform_urls` may never
        be contacted.

        Raises:
            Invalid: A CIDR is malformed (`settings.outbound_allowed_networks`).
        """
        texts = tuple(networks.replace(",", " ").split())
        try:
            parsed = parse_networks(texts)
        except ValueError as error:
            detail = f"RUNLANE_OUTBOUND_ALLOWED_NETWORKS must be a list of CIDRs, not {networks[:200]!r}."
            raise Invalid(detail, code="settings.outbound_allowed_networks") from error
        if any(is_always_denied(network) for network in parsed):
            detail = "RUNLANE_OUTBOUND_ALLOWED_NETWORKS must not include metadata or multicast addresses."
            raise Invalid(detail, code="settings.outbound_allowed_networks")
        servers = (_parse_server(url) for url in platform_urls if url)
        return cls(texts, frozenset(server for server in servers if server is not None), proxy_hosts)

    def allows(self, address: str, *, internal_only: bool = False) -> bool:
        """Return whether an IP address may be contacted.

        With `internal_only`, public addresses are refused unless they are in the allowed networks.
        """
        return is_allowed(address, self.networks, is_bound=internal_only)

    def validate_url(self, url: str) -> SplitResult:
        """Check that integrations may contact a URL, and return it parsed. The host name is not resolved.

        Raises `ForbiddenEndpoint` if the URL is not allowed.
        """
        parts = _split_url(url)
        try:
            host = normalize_host(parts.hostname or "")
        except MalformedHost as error:
            raise ForbiddenEndpoint(f"The URL has an invalid host: {error}") from error
        try:
            port = SCHEMES[parts.scheme] if parts.port is None else parts.port
        except ValueError as error:
            raise ForbiddenEndpoint("The port must be a number from 1 to 65535.") from error
        check_port(port)
        if parse_address(host) is not None and not self.allows(host, internal_only=parts.scheme == "http"):
            raise ForbiddenEndpoint(
                f"Address {host} is not allowed for outgoing requests. "
                "To allow a private network, add it to RUNLANE_OUTBOUND_ALLOWED_NETWORKS."
            )
        if parts.scheme == "http" and not self.networks:
            raise ForbiddenEndpoint("The URL must use https.")
        if (host, port) in self.platform_servers:
            raise ForbiddenEndpoint(f"{host}:{port} is one of Runlane's own servers. Use another endpoint.")
        return parts


def check_port(port: int) -> None:
    """Raise `ForbiddenEndpoint` if integrations may not connect to this port.

    Ports below 1024 are forbidden, except 80 and 443. So are the well-known ports of services other than
    HTTP.
    """
    if port not in SCHEMES.values() and (port < _FIRST_UNPRIVILEGED_PORT or port in _NON_HTTP_PORTS):
        raise ForbiddenEndpoint(f"Sending to port {port} is not allowed. Use a port such as 443 or 8443.")


def _split_url(url: str) -> SplitResult:
    if len(url) > MAX_URL_LENGTH or not _PRINTABLE.fullmatch(url) or "\\" in url:
        raise ForbiddenEndpoint(
            f"The URL must have at most {MAX_URL_LENGTH} characters. It may contain only printable ASCII "
            "characters, and no spaces or backslashes."
        )
    try:
        parts = urlsplit(url)
    except ValueError as error:
        raise ForbiddenEndpoint("The URL is malformed. Use the form https://host/path.") from error
    if parts.scheme not in SCHEMES:
        raise ForbiddenEndpoint("The URL must use https.")
    if "@" in parts.netloc:
        raise ForbiddenEndpoint("The URL must not contain a user name or password.")
    if "#" in url:
        raise ForbiddenEndpoint("The URL must not have a fragment (the part from '#').")
    return parts


def _parse_server(url: str) -> tuple[str, int] | None:
    """Return `(host, port)` from a server URL.

    Returns None if the host or the port is unknown, or if the URL has several hosts.
    """
    parts = urlsplit(url if "//" in url else f"//{url}")
    try:
        port = parts.port or SCHEMES.get(parts.scheme)
    except ValueError:  # several hosts
        return None
    return (parts.hostname, port) if parts.hostname and port else None


class DeliveryRejected(Refused):
    """The endpoint or the SSRF guard rejected the message. A retry will not help."""

    default_code = "integration.rejected"
