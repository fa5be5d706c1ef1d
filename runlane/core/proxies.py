"""The HTTP CONNECT proxy that `HTTPS_PROXY` and `NO_PROXY` select for outgoing TLS connections."""

import ipaddress
import os
from contextlib import suppress
from dataclasses import dataclass, field
from urllib.parse import unquote, urlsplit

from runlane.core.errors import Invalid
from runlane.core.local_requests import is_loopback


@dataclass(frozen=True, slots=True)
class Proxy:
    url: str = field(repr=False)
    """The `http://` URL, including any credentials."""
    host: str
    port: int
    credentials: tuple[str, str] | None = field(repr=False)
    """The user name and password for Basic authentication."""

    @property
    def address(self) -> str:
        return join_host_port(self.host, self.port)


def join_host_port(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def find_proxy(url: str) -> Proxy | None:
    """Return the proxy for a URL, or None to connect directly, as plain HTTP and loopback always do.

    Raises:
        Invalid: `settings.invalid`, if the proxy is needed and its URL is unusable.
    """
    if not (text := _read_variable("https_proxy")) or not url.startswith("https://"):
        return None
    target = urlsplit(url)
    host = target.hostname or ""
    if is_loopback(host) or matches_host(_read_variable("no_proxy"), host, target.port or 443):
        return None
    with suppress(ValueError):
        parts = urlsplit(text if "://" in text else f"http://{text}")
        if parts.scheme == "http" and parts.hostname:
            credentials = (unquote(parts.username), unquote(parts.password or "")) if parts.username else None
            return Proxy(parts.geturl(), parts.hostname, parts.port or 80, credentials)
    raise Invalid(
        f"HTTPS_PROXY is not usable. Use the form http://user:password@host:3128, or add {host} to NO_PROXY.",
        code="settings.invalid",
    )


def matches_host(patterns: str, host: str, port: int) -> bool:
    """Return whether a list in the syntax of `NO_PROXY` covers a lowercase host, which is not resolved.

    An entry is `*`, an address, a CIDR range, or a domain, which covers its subdomains and may have a port.
    """
    for entry in patterns.lower().replace(",", " ").split():
        with suppress(ValueError):
            if ipaddress.ip_address(host) in ipaddress.ip_network(entry.strip("[]"), strict=False):
                return True
        if entry == "*" or f".{host}".endswith("." + entry.removesuffix(f":{port}").lstrip("*.")):
            return True
    return False


def _read_variable(name: str) -> str:
    return (os.environ.get(name) or os.environ.get(name.upper(), "")).strip()
