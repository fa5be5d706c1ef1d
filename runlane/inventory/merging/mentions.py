"""Host names in certificates, redirects and links, and whether they may belong to the same owner."""

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from enum import StrEnum
from functools import cache
from typing import Final, NamedTuple

from publicsuffixlist import PublicSuffixList

from runlane.core.hosts import MalformedHost, is_under, normalize_name
from runlane.scanning.tools.records import HttpRecord
from runlane.scanning.tools.urls import parse_url

MAX_OWN_DOMAINS: Final = 10
"""A certificate for more registrable domains is probably shared by the customers of a provider."""

_PROVIDERS: Final = frozenset(
    """
    akamai.net akamaihd.net akamaized.net amazon.com amazonaws.com amazoncognito.com apple.com atlassian.com
    atlassian.net auth0.com awsapps.com azure.com b2clogin.com cloudflare.com cloudflareaccess.com
    cloudflaressl.com duosecurity.com facebook.com fastly.net freshdesk.com github.com gitlab.com godaddy.com
    google.com hubspot.com imperva.com incapsula.com jumpcloud.com linkedin.com live.com microsoft.com
    microsoftonline.com office.com office365.com okta.com okta-emea.com oktapreview.com onelogin.com
    outlook.com pingidentity.com pingone.com salesforce.com service-now.com sharepoint.com shopify.com
    slack.com squarespace.com statuspage.io twitter.com wix.com wordpress.com wpengine.com x.com youtube.com
    zendesk.com zoom.us
    """.split()  # noqa: SIM905
)
_PLACEHOLDER: Final = re.compile(
    r"(^|\.)(example\.(com|net|org)|localhost|localdomain|local|invalid|default|svc)$"
)
_SIGN_IN: Final = re.compile(r"(^|&)(client_id|redirect_uri|SAMLRequest|wtrealm)=", re.IGNORECASE)
"""The parameters of a sign-in with OAuth 2.0, OpenID Connect, SAML or WS-Federation."""


class OriginKind(StrEnum):
    """How a host was found."""

    TARGET = "target"
    RANGE = "range"
    GUESS = "guess"
    ZONE_TRANSFER = "zone_transfer"
    DNS_RECORD = "dns_record"
    CERTIFICATE = "certificate"
    REDIRECT = "redirect"
    LINK = "link"
    TOOL = "tool"
    IMPORT = "import"
    SOURCE = "source"


class Doubt(StrEnum):
    """A reason to think that a related domain belongs to somebody else."""

    PROVIDER = "provider"
    PLACEHOLDER = "placeholder"
    SIGN_IN = "sign_in"
    SHARED_CERTIFICATE = "shared_certificate"


class Lead(NamedTuple):
    """A name outside the scanned target, with its registrable domain."""

    domain: str
    name: str
    kind: OriginKind
    doubt: Doubt | None
    domain_count: int
    """The registrable domains in the same certificate. 1 for a redirect."""


def find_leads(
    kind: OriginKind, texts: Iterable[str], own: str | None, doubt: Doubt | None = None
) -> list[Lead]:
    """Group the unvalidated names of one certificate or redirect by registrable domain.

    `own` is the domain of the scanned target, if it has one. Its subdomains, invalid names, addresses and
    public suffixes are left out. A wildcard stands for its parent.

    Source: the Public Suffix List, including its private section, so that an application under a hosting
    provider's suffix is a domain of its own.
    """
    domains: dict[str, str] = {}
    for text in texts:
        with suppress(MalformedHost):
            if domain := _public_suffixes().privatesuffix(name := normalize_name(text.removeprefix("*."))):
                domains[name] = domain
    count = len(set(domains.values()))
    # A server that does not know the requested name often presents another customer's certificate.
    is_foreign = own is not None and not any(is_under(own, domain) for domain in domains.values())
    if kind is OriginKind.CERTIFICATE and (
        is_foreign or count > MAX_OWN_DOMAINS or not _PROVIDERS.isdisjoint(domains.values())
    ):
        doubt = Doubt.SHARED_CERTIFICATE
    return [
        Lead(domain, name, kind, _doubt_domain(domain) or doubt, count)
        for name, domain in domains.items()
        if own is None or not is_under(name, own)
    ]


def list_mentions(record: HttpRecord) -> Iterator[tuple[OriginKind, Iterable[str], Doubt | None]]:
    """Yield the unvalidated names of a response's certificate, of each redirect and of its links."""
    if record.tls:
        yield OriginKind.CERTIFICATE, record.tls.names, None
    base, names = parse_url(record.url), list(record.names)
    links = [*(hop.url for hop in record.redirects), record.final_url, record.next_url]
    if record.status // 100 == 3:
        links.insert(0, record.headers.get("location"))
    elif "location" in record.headers and (linked := base.join(record.headers["location"])):
        names.append(linked.host)
    urls = [url for link in links if link and (url := base.join(link))]
    sign_ins = {url.host for url in urls if _SIGN_IN.search(url.query)}
    hosts = dict.fromkeys(url.host for url in urls if url.host != record.host)
    for host in hosts:
        yield OriginKind.REDIRECT, [host], Doubt.SIGN_IN if host in sign_ins else None
    yield OriginKind.LINK, [name for name in names if name not in hosts], None


def _doubt_domain(domain: str) -> Doubt | None:
    if domain in _PROVIDERS:
        return Doubt.PROVIDER
    return Doubt.PLACEHOLDER if _PLACEHOLDER.search(domain) else None


@cache
def _public_suffixes() -> PublicSuffixList:
    return PublicSuffixList()
