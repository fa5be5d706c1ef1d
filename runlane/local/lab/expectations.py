"""Calculation of the lab's manifest.

A complete scan must find:

- every DNS name except wildcards, including CNAMEs and zone names that have no address;
- every open port of each of those names;
- for each HTTP service, its response to `GET /`, the page title after redirects, and the favicon hash;
- every same-origin URL within `MAX_DEPTH` links of `/`, whatever its status (a redirect, or an entry in
  robots.txt or sitemap.xml, counts as one link);
- every deliberately vulnerable page, bad certificate, missing mail policy and DNS zone that allows transfers;
- every default password, if the scan tries them;
- every HTML root page that has status 200 and lacks a security header.
"""

import hashlib
from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from urllib.parse import urljoin

import dns.name

from runlane.local.lab.content import ICON_PATH, Origin, linked_paths, render_response
from runlane.local.lab.manifest import (
    ExpectedFinding,
    ExpectedHost,
    ExpectedService,
    ExpectedUrl,
    ExpectedWebService,
    LabManifest,
)
from runlane.local.lab.model import (
    APEX,
    SECURITY_HEADERS,
    WILDCARD,
    Banner,
    CertificateKind,
    DnsName,
    LinkPlace,
    Listener,
    Scenario,
    WebConfig,
    Zone,
)
from runlane.local.lab.nameserver import ZoneData, build_zones, owner_name
from runlane.local.lab.network import IPV6_HOST, BaseNetwork

MAX_DEPTH = 3
START = "start"
_MISSING_HEADERS = "missing-security-headers"
_DEFAULT_LOGIN = "default-login"
_BAD_CERTIFICATES = {CertificateKind.EXPIRED: "tls-expired", CertificateKind.SELF_SIGNED: "tls-self-signed"}


@dataclass(frozen=True, slots=True)
class _Endpoint:
    """A listening port in the lab, and one of the host names under which it is reached."""

    host: str
    listener: Listener

    @property
    def origin(self) -> Origin:
        scheme = "https" if self.listener.certificate is not None else "http"
        return Origin(scheme, self.host, self.listener.port)


def derive_manifest(scenario: Scenario, base: BaseNetwork) -> LabManifest:
    """Compute the results that a complete scan of `scenario` must produce on the loopback network `base`."""
    names = [(zone, name) for zone in scenario.zones for name in _names(zone)]
    zones = {
        zone.origin: data for zone, data in zip(scenario.zones, build_zones(scenario, base), strict=True)
    }
    endpoints = [
        _Endpoint(owner_name(name.label, zone.origin), listener)
        for zone, name in names
        if (host := _resolve_host(zone, name)) is not None
        for listener in scenario.machine(host).listeners
    ]
    web = [
        (endpoint.origin, endpoint.listener.service)
        for endpoint in endpoints
        if isinstance(endpoint.listener.service, WebConfig)
    ]
    return LabManifest(
        scenario=scenario.name,
        target=scenario.target,
        base=base.cidr,
        networks=base.networks if scenario.machine(IPV6_HOST).listeners else (base.cidr,),
        ports=scenario.ports,
        hosts=tuple(_asset(zone, name, zones[zone.origin], base) for zone, name in names),
        services=tuple(_service(endpoint) for endpoint in endpoints),
        web=tuple(_web_service(origin, dict(web)) for origin, _ in web),
        urls=tuple(url for origin, server in web for url in _crawl(origin, server)),
        findings=(
            *(finding for endpoint in endpoints for finding in _findings(endpoint)),
            *(ExpectedFinding(check, zone.origin) for zone in scenario.zones for check in _zone_checks(zone)),
        ),
    )


def _zone_checks(zone: Zone) -> Iterator[str]:
    if zone.transfer:
        yield "open-zone-transfer"
    if zone.mail:
        yield "mta-sts-missing"
    if zone.mail and not zone.dmarc:
        yield "dmarc-missing"


def _names(zone: Zone) -> list[DnsName]:
    """Return the DNS names in a zone, except wildcards. The zone's own name is always included."""
    bare = [] if any(name.label == APEX for name in zone.names) else [DnsName(APEX)]
    return bare + [name for name in zone.names if name.label != WILDCARD]


def _resolve_host(zone: Zone, name: DnsName) -> int | None:
    """Return the number of the test machine that a DNS name resolves to, or None if it has no address."""
    if name.alias is None:
        return name.host
    return _resolve_host(zone, next(other for other in zone.names if other.label == name.alias))


def _asset(zone: Zone, name: DnsName, data: ZoneData, base: BaseNetwork) -> ExpectedHost:
    owner = owner_name(name.label, zone.origin)
    sets = data.nodes[dns.name.from_text(owner)]
    records = {kind.name: tuple(sorted(rdata.to_text() for rdata in rrset)) for kind, rrset in sets.items()}
    host = _resolve_host(zone, name)
    return ExpectedHost(owner, None if host is None else base.address(host), records)


def _service(endpoint: _Endpoint) -> ExpectedService:
    service = endpoint.listener.service
    banner = service.greeting if isinstance(service, Banner) else None
    return ExpectedService(
        endpoint.host, endpoint.listener.port, "tcp", endpoint.listener.certificate is not None, banner
    )


def _final_title(url: str, servers: Mapping[Origin, WebConfig]) -> str | None:
    origin, path = next((origin, path) for origin in servers if (path := origin.local_path(url)))
    response = render_response(servers[origin], origin, path)
    if location := response.headers.get("Location"):
        return _final_title(urljoin(url, location), servers)
    return response.page.title if response.page.is_html else None


def _web_service(origin: Origin, servers: Mapping[Origin, WebConfig]) -> ExpectedWebService:
    web = servers[origin]
    root = render_response(web, origin, "/")
    title = _final_title(origin.url("/"), servers)
    icon = render_response(web, origin, ICON_PATH)
    has_icon = icon.status == 200 and not icon.page.is_html
    return ExpectedWebService(
        url=origin.url("/"),
        status=root.status,
        title=title,
        server=root.headers["Server"],
        location=root.headers.get("Location"),
        favicon_sha256=hashlib.sha256(icon.body).hexdigest() if has_icon else None,
    )


def _crawl(origin: Origin, web: WebConfig) -> Iterator[ExpectedUrl]:
    """Yield each URL that a crawl of a test site must find, with its link depth and how it is discovered."""
    site = web.site_for(origin.host)
    seeds = [("/", 0, START)]
    seeds += [(path, 1, LinkPlace.ROBOTS.value) for path in site.disallow]
    seeds += [(path, 1, LinkPlace.SITEMAP.value) for path in site.sitemap]
    queue, seen = deque(seeds), set()
    while queue:
        path, depth, found_in = queue.popleft()
        if path in seen or depth > MAX_DEPTH:
            continue
        seen.add(path)
        reply = render_response(web, origin, path)
        yield ExpectedUrl(origin.url(path), reply.status, depth, found_in)
        links = linked_paths(origin, path, reply.page) if reply.page.is_html else []
        queue.extend((link, depth + 1, via.value) for link, via in links)


def _findings(endpoint: _Endpoint) -> Iterator[ExpectedFinding]:
    web, certificate, origin = endpoint.listener.service, endpoint.listener.certificate, endpoint.origin
    if certificate in _BAD_CERTIFICATES:
        yield ExpectedFinding(_BAD_CERTIFICATES[certificate], f"{endpoint.host}:{endpoint.listener.port}")
    if not isinstance(web, WebConfig):
        if web.finding is not None:
            yield ExpectedFinding(web.finding, f"{endpoint.host}:{endpoint.listener.port}")
        return
    site = web.site_for(endpoint.host)
    if site.login is not None:
        yield ExpectedFinding(_DEFAULT_LOGIN, origin.url("/"))
        if origin.scheme == "http":
            yield ExpectedFinding("cleartext-password-form", origin.url("/"))
        return  # The other checks do not log in.
    for page in site.pages:
        if page.finding is not None:
            yield ExpectedFinding(page.finding.value, origin.url(page.path))
    root = render_response(web, origin, "/")
    if root.status == 200 and root.page.is_html and not SECURITY_HEADERS.keys() <= root.headers.keys():
        yield ExpectedFinding(_MISSING_HEADERS, origin.url("/"))
