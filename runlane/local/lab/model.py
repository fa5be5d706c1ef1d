"""The types that describe a lab: DNS zones, machines, open ports, sites and pages.

Machines have numbers instead of IP addresses, so that a network can run on any loopback range. For example,
machine 5 in the range `127.8.0.0/24` has the address `127.8.0.5`.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum

from runlane.local.lab.network import IPV6_HOST

APEX = "@"
WILDCARD = "*"

SECURITY_HEADERS: Mapping[str, str] = {
    "Content-Security-Policy": "default-src 'self'; frame-ancestors 'none'",
    "Permissions-Policy": "geolocation=()",
    "Referrer-Policy": "no-referrer",
    "Strict-Transport-Security": "max-age=31536000",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}
"""A site that sends all of these must not be reported for missing headers."""


class CertificateKind(StrEnum):
    """The kind of certificate that a TLS listener presents."""

    TRUSTED = "trusted"  # valid and issued by the lab's CA
    SELF_SIGNED = "self-signed"
    EXPIRED = "expired"  # issued by the lab's CA


class LinkPlace(StrEnum):
    """Where a crawler finds a URL, such as in a form. Crawl results use the same values in `found_in`."""

    LINK = "link"
    FORM = "form"
    SCRIPT = "script"
    ROBOTS = "robots"
    SITEMAP = "sitemap"


class PlantedFinding(StrEnum):
    """A vulnerability that a test page deliberately contains.

    Each enum value is the ID of the scanner check that detects the vulnerability.
    """

    EXPOSED_GIT = "exposed-git"
    EXPOSED_ENV = "exposed-env"
    DIRECTORY_LISTING = "directory-listing"


@dataclass(frozen=True, slots=True)
class SitePage:
    """One page of a test website. `links`, `forms` and `scripts` are URLs as they appear in its HTML."""

    path: str
    title: str = ""
    text: str = ""
    """The paragraph of an HTML page, or the whole body for other content types."""
    links: tuple[str, ...] = ()
    """The entries, if the page is a directory listing."""
    forms: tuple[str, ...] = ()
    scripts: tuple[str, ...] = ()
    content_type: str = "text/html; charset=utf-8"
    status: int = 200
    location: str | None = None
    """The redirect target. `{host}` is replaced by the requested host."""
    data: bytes | None = None
    """A binary body."""
    finding: PlantedFinding | None = None

    @property
    def is_html(self) -> bool:
        return self.content_type.startswith("text/html")


@dataclass(frozen=True, slots=True)
class Site:
    """A website in the lab: the pages of one virtual host."""

    server: str
    pages: tuple[SitePage, ...]
    headers: Mapping[str, str] = field(default_factory=dict)
    disallow: tuple[str, ...] = ()
    """The paths in robots.txt, which exists only if this or `sitemap` is set."""
    sitemap: tuple[str, ...] = ()
    catch_all: SitePage | None = None
    """Served instead of 404 for undeclared paths, to model a soft 404 or a site-wide redirect."""
    icon: bytes | None = None
    login: tuple[str, str] | None = None
    """The username and password without which every path returns 401."""
    generator: str | None = None
    """The content of the `generator` meta tag."""
    delay_ms: int = 0
    """The delay before each response, in addition to the lab's latency."""


@dataclass(frozen=True, slots=True)
class WebConfig:
    """A web server in the lab.

    `sites` is keyed by full host name. Requests for any other name, or for an IP address, get the site
    `default`.
    """

    default: Site
    sites: Mapping[str, Site] = field(default_factory=dict)

    def site_for(self, host: str) -> Site:
        return self.sites.get(host.lower(), self.default)


@dataclass(frozen=True, slots=True)
class Banner:
    """A test service that sends a fixed greeting and then a fixed reply.

    Give both texts without a line ending.
    """

    greeting: str | None
    """Sent on connect. None for a service that waits for the client."""
    reply: str | None
    """Sent after the client's first line, before the connection closes."""
    finding: str | None = None
    """The ID of the check that the service fails."""


@dataclass(frozen=True, slots=True)
class Listener:
    """An open TCP port of a machine in the lab."""

    port: int
    service: WebConfig | Banner
    certificate: CertificateKind | None = None
    """The kind of certificate to present, or None for a listener without TLS."""


@dataclass(frozen=True, slots=True)
class Machine:
    """A simulated host in the lab: one address and the TCP ports that it listens on."""

    host: int
    """The host number within the base network."""
    listeners: tuple[Listener, ...]


@dataclass(frozen=True, slots=True)
class DnsName:
    """A name in a test DNS zone. It resolves either to a test machine's address or to another name."""

    label: str
    """The name relative to the zone, or `APEX` or `WILDCARD`."""
    host: int | None = None
    """The number that identifies the test machine."""
    alias: str | None = None


@dataclass(frozen=True, slots=True)
class Zone:
    """A DNS zone of the lab.

    Its SOA and NS records, and its delegations to child zones, are added automatically. `origin` and
    `nameserver` are fully qualified names without the trailing dot.
    """

    origin: str
    nameserver: str
    names: tuple[DnsName, ...]
    mail: str | None = None
    """Label of the MX target."""
    texts: tuple[str, ...] = ()
    """TXT records of the apex."""
    dmarc: str | None = None
    """The TXT record of `_dmarc`."""
    transfer: bool = False
    """Whether AXFR is allowed. If not, scanners must use a word list."""


@dataclass(frozen=True, slots=True)
class Scenario:
    """A complete lab. The first DNS zone is the scan target."""

    name: str
    zones: tuple[Zone, ...]
    machines: tuple[Machine, ...]

    @property
    def target(self) -> str:
        return self.zones[0].origin

    @property
    def ports(self) -> tuple[int, ...]:
        """The sorted ports that are open on at least one machine."""
        return tuple(sorted({listener.port for machine in self.machines for listener in machine.listeners}))

    def with_ipv6_port(self, port: int | None) -> Scenario:
        """Return a copy of this lab in which the IPv6 machine listens on `port`.

        If `port` is None, the copy has no IPv6 machine.
        """
        if port is not None:
            machines = tuple(_at_port(machine, port) for machine in self.machines)
            return replace(self, machines=machines)
        machines = tuple(machine for machine in self.machines if machine.host != IPV6_HOST)
        zones = tuple(
            replace(zone, names=tuple(name for name in zone.names if name.host != IPV6_HOST))
            for zone in self.zones
        )
        return replace(self, machines=machines, zones=zones)

    def machine(self, host: int) -> Machine:
        """Return test machine number `host`. For an unused number, return a machine with no open ports."""
        return next((machine for machine in self.machines if machine.host == host), Machine(host, ()))


def _at_port(machine: Machine, port: int) -> Machine:
    if machine.host != IPV6_HOST:
        return machine
    return replace(machine, listeners=tuple(replace(listener, port=port) for listener in machine.listeners))
