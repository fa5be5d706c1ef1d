"""Validated string types for settings. The empty string always means "not set".

Validation errors say how to fix the value but do not quote it, because it may contain a password.
"""

import ipaddress
import re
import ssl
from collections.abc import Callable
from typing import Annotated, Final
from urllib.parse import urlsplit

from pydantic import AfterValidator

_HOST: Final = r"(\[[0-9A-Fa-f:.]+\]|[\w.-]+)"
_PORT: Final = r":(?P<port>\d{1,5})"
_BUCKET: Final = r"[a-z0-9][a-z0-9.-]{1,61}[a-z0-9]"
_SEGMENT: Final = r"[A-Za-z0-9][\w.-]*"


def checked(check: Callable[[str], object]) -> AfterValidator:
    """Build a validator that strips whitespace and calls `check` on non-empty values.

    `check` rejects a value by raising `ValueError`.
    """

    def validate(value: str) -> str:
        if value := value.strip():
            check(value)
        return value

    return AfterValidator(validate)


def _matching(pattern: str, remedy: str) -> AfterValidator:
    def check(value: str) -> None:
        match = re.fullmatch(pattern, value, re.ASCII)
        if match is None or not 0 < int(match.groupdict().get("port") or 1) < 2**16:
            raise ValueError(remedy)

    return checked(check)


def _check_redis_url(value: str) -> None:
    try:
        parts = urlsplit(value)
        is_tcp = parts.scheme in ("redis", "rediss") and parts.hostname and parts.port != 0
        is_valid = parts.scheme == "unix" or (is_tcp and re.fullmatch(r"[/\d]*", parts.path))
    except ValueError:
        is_valid = False
    if not is_valid:
        raise ValueError(
            "Use the form redis://host:6379/0, or rediss:// for TLS, and percent-encode special characters "
            "in the password."
        )


def _check_ca_file(path: str) -> None:
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(path)
    except OSError:
        raise ValueError("Use the path of a readable file of PEM certificates.") from None


def _check_proxies(value: str) -> None:
    try:
        for part in value.split(","):
            if part.strip() not in ("", "*"):
                ipaddress.ip_network(part.strip())
    except ValueError:
        raise ValueError("Use IP addresses or CIDR ranges separated by commas.") from None


HttpUrl = Annotated[
    str, _matching(rf"https?://{_HOST}({_PORT})?(/[^\s?#]*)?", "Use a URL such as https://host:8443.")
]
HttpOrigin = Annotated[
    str, _matching(rf"https?://{_HOST}({_PORT})?/?", "Use a URL without a path, such as https://host:8443.")
]
GrpcAddress = Annotated[
    str,
    _matching(rf"(https://)?{_HOST}{_PORT}|https://{_HOST}", "Use host:port, or https://host:port for TLS."),
]
TemporalAddress = Annotated[
    str,
    _matching(rf"(https?://)?{_HOST}{_PORT}|https://{_HOST}", "Use host:port, or https://host:port for TLS."),
]
RedisUrl = Annotated[str, checked(_check_redis_url)]
CaFile = Annotated[str, checked(_check_ca_file)]
ProxyList = Annotated[str, checked(_check_proxies)]
ToolsetList = Annotated[
    str, _matching(r"(\s*([\w-]+\s*(=\s*\d+\s*)?)?(,|$))+", "Use name=slots pairs, such as probe=8,nmap=2.")
]
BucketPath = Annotated[
    str,
    _matching(
        rf"(?=.{{,264}}$)(?![^/]*(\.\.|\.-|-\.))(?![\d.]+(/|$)){_BUCKET}(/{_SEGMENT})*/?",
        "Use a name of 3 to 63 lowercase letters, digits, dots and hyphens, optionally followed by a short "
        "path, as in acme-runlane/production.",
    ),
]
Region = Annotated[str, _matching(r"[A-Za-z0-9]([\w-]{,61}[A-Za-z0-9])?", "Use a name such as us-east-1.")]
