"""The expected results of scanning the lab, and their comparison with an actual inventory."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from http import HTTPStatus


@dataclass(frozen=True, slots=True)
class ExpectedHost:
    """A host name that a scan of the lab must find."""

    name: str
    address: str | None
    """The address after following aliases. None for a zone apex without one."""
    records: Mapping[str, tuple[str, ...]]
    """The name's own records by type, in zone file notation."""


@dataclass(frozen=True, slots=True)
class ExpectedService:
    """An open port that a scan must find. It is listed once for each host name of its machine."""

    host: str
    port: int
    protocol: str
    tls: bool
    banner: str | None


@dataclass(frozen=True, slots=True)
class ExpectedWebService:
    """An HTTP service and its response to `GET /`, without following redirects."""

    url: str
    status: int
    title: str | None
    server: str
    location: str | None
    favicon_sha256: str | None


@dataclass(frozen=True, slots=True)
class ExpectedUrl:
    """A URL that a crawl must find."""

    url: str
    status: int
    depth: int
    found_in: str


@dataclass(frozen=True, slots=True)
class ExpectedFinding:
    """A vulnerability that a scan must report."""

    check: str
    location: str
    """A URL, `host:port` or a host."""


@dataclass(slots=True)
class Inventory:
    """Scan results as sets of strings, so that actual and expected results can be compared.

    The `*_key` functions of this module build the strings.
    """

    hosts: set[str] = field(default_factory=set)
    services: set[str] = field(default_factory=set)
    web: set[str] = field(default_factory=set)
    urls: set[str] = field(default_factory=set)
    findings: set[str] = field(default_factory=set)
    screenshots: set[str] = field(default_factory=set)

    def keys(self) -> set[str]:
        return self.hosts | self.services | self.web | self.urls | self.findings | self.screenshots


@dataclass(frozen=True, slots=True)
class LabManifest:
    """The exact results that a complete scan of `target` must produce."""

    scenario: str
    target: str
    base: str
    networks: tuple[str, ...]
    """The CIDRs that the scan must be allowed to contact."""
    ports: tuple[int, ...]
    """The ports to scan on every host, in ascending order."""
    hosts: tuple[ExpectedHost, ...]
    services: tuple[ExpectedService, ...]
    web: tuple[ExpectedWebService, ...]
    urls: tuple[ExpectedUrl, ...]
    findings: tuple[ExpectedFinding, ...]
    screenshots: tuple[str, ...] = ()
    """The URLs that must have a screenshot. Empty if no browser is available."""

    def with_screenshots(self) -> LabManifest:
        """Return a copy that also expects a screenshot of every web service."""
        return replace(self, screenshots=tuple(web.url for web in self.web))

    @property
    def port_list(self) -> str:
        """The value for a port scanner's `ports` option, such as `8080,8443`."""
        return ",".join(map(str, self.ports))

    def inventory(self) -> Inventory:
        return Inventory(
            hosts={host_key(asset.name) for asset in self.hosts},
            services={service_key(service.host, service.port, service.protocol) for service in self.services},
            web={web_key(web.url, web.status) for web in self.web},
            urls={url_key(page.url) for page in self.urls},
            findings={finding_key(finding.check, finding.location) for finding in self.findings},
            screenshots={screenshot_key(url) for url in self.screenshots},
        )


@dataclass(frozen=True, slots=True)
class InventoryDiff:
    """The items that a scan missed or found unexpectedly, as sorted strings. Falsy if there are none."""

    missing: list[str]
    unexpected: list[str]

    def __bool__(self) -> bool:
        return bool(self.missing or self.unexpected)


def compare(
    manifest: LabManifest, inventory: Inventory, *, require_screenshots: bool = True
) -> InventoryDiff:
    expected = manifest.inventory().keys()
    found = inventory.keys()
    # The headless shell renders the page behind a login prompt; full Chromium does not.
    optional = {screenshot_key(web.url) for web in manifest.web if web.status == HTTPStatus.UNAUTHORIZED}
    if not require_screenshots:
        optional |= manifest.inventory().screenshots
    return InventoryDiff(missing=sorted(expected - found - optional), unexpected=sorted(found - expected))


def host_key(name: str) -> str:
    return f"host {name}"


def service_key(host: str, port: int, protocol: str) -> str:
    return f"service {host}:{port}/{protocol}"


def web_key(url: str, status: int) -> str:
    return f"web {url} {status}"


def url_key(url: str) -> str:
    return f"url {url}"


def finding_key(check: str, location: str) -> str:
    return f"finding {check} {location}"


def screenshot_key(url: str) -> str:
    return f"screenshot {url}"
