"""The option `login_sites`, which lists the sites that get the credentials in a step's `headers`.

An entry is a host, which stands for HTTPS on any of its ports, or a URL, which stands for its origin. There
are no wildcards, because a discovered subdomain may be a supplier's server.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Self

from runlane.core.hosts import MalformedHost, normalize_host
from runlane.scanning.tools.headers import has_credentials
from runlane.scanning.tools.urls import DEFAULT_PORTS, parse_url
from runlane_sdk._engine.secret_refs import is_reference

MAX_LOGIN_SITES: Final = 1_000


@dataclass(frozen=True, slots=True)
class LoginSite:
    scheme: str
    host: str
    port: int | None
    """None for any port."""


def parse_login_site(text: str) -> LoginSite:
    """Parse an entry of `login_sites`, or raise `ValueError`."""
    if "://" in text:
        url = parse_url(text)
        return LoginSite(url.scheme, url.host, url.port)
    try:
        return LoginSite("https", normalize_host(text), None)
    except MalformedHost as error:
        raise ValueError("Use one host without wildcards, or a URL such as http://shop.test:8080") from error


def list_credential_headers(options: Mapping[str, Any]) -> list[str]:
    """Return the names of the `headers` that refer to a secret or are named like a credential."""
    headers = options.get("headers") or {}
    return [name for name, value in headers.items() if is_reference(value) or has_credentials([name])]


@dataclass(frozen=True, slots=True)
class LoginSites:
    sites: frozenset[LoginSite]

    @classmethod
    def parse(cls, texts: Iterable[str] | None) -> Self:
        return cls(frozenset(map(parse_login_site, texts or ())))

    def list_schemes(self, host: str, port: int) -> list[str]:
        """Return the URL schemes over which a service may get credentials.

        A site that may get them in the clear may also get them with TLS, and port 80 usually leads to 443.
        """
        if LoginSite("http", host, port) in self.sites:
            return ["https", "http"]
        sufficient = {LoginSite("https", host, port), LoginSite("https", host, None)}
        if port == DEFAULT_PORTS["https"]:
            sufficient.add(LoginSite("http", host, DEFAULT_PORTS["http"]))
        return ["https"] if sufficient & self.sites else []


def describe_login_sites(origins: Sequence[str] | None) -> list[str]:
    """Return the line of a run's summary about its credentials. `origins` is None if it had none."""
    if origins is None:
        return []
    if origins:
        return [f"Credentials were sent only to: {', '.join(origins)}"]
    return [
        "Credentials were sent to no site. Name the site's URL as a target or in the option 'login_sites'."
    ]
