"""Conversion of PostgreSQL (libpq) connection URLs to a form that asyncpg accepts.

asyncpg supports most of the parameters in such a URL. It mistakes the remaining ones for server settings, so
they need special handling.

Source: PostgreSQL documentation, "Connection URIs" and "Parameter Key Words".
"""

import os
import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final
from urllib.parse import quote, unquote, urlencode, urlsplit

from runlane_sdk._transport import tls

_EXAMPLE: Final = "postgresql://user:password@host:5432/runlane"
_HOST: Final = re.compile(r"(\[[^\]]+\]|[^:@\[\]\s]*)(:(?P<port>\d{0,5}))?")
_FILES: Final = ("sslcert", "sslkey", "sslrootcert", "sslcrl", "passfile")
_TLS_VERSIONS: Final = ("TLSv1.2", "TLSv1.3")
_CHOICES: Final = {
    "sslmode": ("disable", "allow", "prefer", "require", "verify-ca", "verify-full"),
    "sslnegotiation": ("postgres", "direct"),
    "ssl_min_protocol_version": _TLS_VERSIONS,
    "ssl_max_protocol_version": _TLS_VERSIONS,
    "target_session_attrs": ("any", "read-write", "read-only", "primary", "standby", "prefer-standby"),
    # asyncpg lacks these features, so only the values that do not demand them are accepted.
    "channel_binding": ("disable", "prefer"),
    "gssencmode": ("disable", "prefer"),
    "load_balance_hosts": ("disable",),
    "sslcompression": ("0",),
    "sslsni": ("1",),
}
_SUPPORTED: Final = {
    *_FILES,
    *("host", "port", "dbname", "user", "password", "service", "options", "krbsrvname", "gsslib"),
    *("sslmode", "sslpassword", "sslnegotiation", "ssl_min_protocol_version", "ssl_max_protocol_version"),
    "target_session_attrs",
}
_SUPERSEDED: Final = {
    # Runlane names its sessions, always uses UTF-8 and detects dead connections with its watchdog.
    *("application_name", "fallback_application_name", "client_encoding", "tcp_user_timeout"),
    *("keepalives", "keepalives_idle", "keepalives_interval", "keepalives_count"),
}


@dataclass(frozen=True, slots=True)
class DatabaseUrl:
    dsn: str = field(repr=False)
    """A URL with only parameters that asyncpg understands."""
    connect_timeout_s: int | None


def parse_url(url: str) -> DatabaseUrl:
    """Validate a `postgres://` or `postgresql://` URL.

    Raises:
        ValueError: The message gives a remedy and never contains a password.
    """
    address, _, query = url.partition("?")
    _check_address(address)
    # Unlike in a form, a plus sign is not a space.
    pairs = (pair.partition("=") for pair in query.split("&") if pair)
    parameters = {unquote(name): unquote(value) for name, _, value in pairs}
    timeout = parameters.pop("connect_timeout", "0")
    if not timeout.isdecimal():
        raise ValueError(f"connect_timeout={timeout} is invalid. Use a whole number of seconds.")
    _choose_root_certificates(parameters)
    for name, value in parameters.items():
        _check_parameter(name, value)
    supported = urlencode({k: v for k, v in parameters.items() if k in _SUPPORTED}, quote_via=quote)
    return DatabaseUrl(f"{address}?{supported}" if supported else address, int(timeout) or None)


def _check_address(address: str) -> None:
    if not address.startswith(("postgresql://", "postgres://")):
        raise ValueError(f"This is not a PostgreSQL URL. Use the form {_EXAMPLE}.")
    try:
        parts = urlsplit(address)
        hosts = [_HOST.fullmatch(host) for host in parts.netloc.split("@", 1)[-1].split(",")]
        is_valid = all(host and int(host["port"] or 0) < 2**16 for host in hosts)
    except ValueError:
        is_valid = False
    if not is_valid or "#" in address or "@" in parts.path:
        raise ValueError(
            f"The host or port is malformed. Use the form {_EXAMPLE}, and percent-encode special characters "
            "in the password."
        )


def _choose_root_certificates(parameters: dict[str, str]) -> None:
    """Choose the CA file for verifying the PostgreSQL server, and store it in `parameters["sslrootcert"]`.

    The value `system` is replaced by the path of the system's CA file. If `sslmode` requires verification and
    no file is given, `RUNLANE_CA_FILE` is used.
    """
    mode = parameters.get("sslmode") or os.environ.get("PGSSLMODE", "")
    roots = parameters.get("sslrootcert") or os.environ.get("PGSSLROOTCERT")
    if roots == "system":
        if mode not in ("", "verify-full"):
            raise ValueError(f"sslmode={mode} is too weak for sslrootcert=system. Use sslmode=verify-full.")
        parameters.update(sslmode="verify-full", sslrootcert=tls.system_ca_file() or roots)
    elif not roots and mode.startswith("verify-"):
        if ca_file := tls.ca_file():
            parameters["sslrootcert"] = ca_file
        elif not os.path.exists(os.path.expanduser("~/.postgresql/root.crt")):
            raise ValueError(
                f"sslmode={mode} needs a certificate authority. Set {tls.CA_FILE_VARIABLE}, or add "
                "sslrootcert=FILE or sslrootcert=system."
            )


def _check_parameter(name: str, value: str) -> None:
    if name in _CHOICES:
        if value not in _CHOICES[name]:
            raise ValueError(f"{name}={value} is not supported. Use one of: {', '.join(_CHOICES[name])}.")
    elif name in _FILES and value:
        if not (os.access(value, os.R_OK) and Path(value).is_file()):
            raise ValueError(f"{name}={value} is not a readable file. Check its path and permissions.")
    elif name not in _SUPPORTED | _SUPERSEDED:
        # A password with an unescaped question mark would end here.
        shown = name if re.fullmatch(r"[A-Za-z_]{1,40}", name) else "..."
        raise ValueError(f"The parameter '{shown}' is not supported. Remove it or check its spelling.")
