"""Validation of the custom HTTP headers that a user configures for the requests of a scan step."""

import re
from collections.abc import Iterable, Mapping
from typing import Final

from runlane_sdk._engine.secret_refs import is_reference

MAX_HEADERS: Final = 20
MAX_VALUE_LENGTH: Final = 8_192
BROWSER_USER_AGENT: Final = "Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0"

_NAME: Final = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]{1,100}")
_VALUE: Final = re.compile(r"[\t\x20-\x7e]*")
_CREDENTIAL_HEADER: Final = re.compile(r"auth|cookie|key|session|token", re.IGNORECASE)
_RESERVED: Final = frozenset(
    {"host", "connection", "content-length", "transfer-encoding", "te", "upgrade", "accept-encoding"}
)
"""Routing and framing headers, which only the HTTP client may set."""


class MalformedHeaders(ValueError):
    """The headers are invalid. The message never includes a header value."""


def read_headers(value: object) -> dict[str, str]:
    """Validate and return custom HTTP headers, or raise `MalformedHeaders`.

    References to secrets must already have been replaced by their values.
    """
    if value is None:
        return {}
    if not isinstance(value, Mapping) or len(value) > MAX_HEADERS:
        raise MalformedHeaders(
            f"HTTP headers must be an object that maps names to values, with at most {MAX_HEADERS} entries"
        )
    for name, text in value.items():
        if not isinstance(name, str) or not _NAME.fullmatch(name) or name.lower() in _RESERVED:
            raise MalformedHeaders(f"Header name {str(name)[:100]!r} is invalid or reserved")
        if not isinstance(text, str) or len(text) > MAX_VALUE_LENGTH or not _VALUE.fullmatch(text):
            raise MalformedHeaders(
                f"The value of header {name!r} must be one ASCII line of up to {MAX_VALUE_LENGTH} bytes"
            )
    return dict(value)


def has_credentials(names: Iterable[str]) -> bool:
    return any(map(_CREDENTIAL_HEADER.search, names))


def validate_headers(value: object) -> None:
    """Raise `MalformedHeaders` unless the headers are valid. Values may be references to secrets."""
    if isinstance(value, Mapping):
        value = {name: "" if is_reference(text) else text for name, text in value.items()}
    read_headers(value)
