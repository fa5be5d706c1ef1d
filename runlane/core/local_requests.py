"""Protection of unauthenticated loopback HTTP services from web pages.

A page can point its own host name at 127.0.0.1 (DNS rebinding), but its requests still carry that name.
"""

import re
from typing import Final

REFUSAL: Final = b"This service answers only requests for localhost or 127.0.0.1. Use one of those names.\n"

_HEADER: Final = re.compile(r"^(?:host|origin):(.*)$", re.IGNORECASE | re.MULTILINE)
_LOOPBACK: Final = re.compile(r"(https?://)?(localhost|127(\.[0-9]{1,3}){3}|\[::1\]|::1)(:[0-9]+)?")


def is_loopback(host: str) -> bool:
    """Return whether a host, which may have a scheme and a port, always means this machine."""
    return _LOOPBACK.fullmatch(host.lower()) is not None


def is_local_request(head: bytes) -> bool:
    """Return whether every `Host` and `Origin` header in the head of an HTTP/1 request names this machine."""
    return all(is_loopback(value.strip()) for value in _HEADER.findall(head.decode("latin-1")))
