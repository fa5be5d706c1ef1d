"""What of an endpoint's address is shown to whom may not change it: a path or a query may be a credential."""

from collections.abc import Mapping
from typing import Final
from urllib.parse import parse_qsl, unquote, urlsplit

MASK: Final = "***"

_HINT: Final = 4
_MIN_HINTED: Final = 20
"""Characters behind the host from which their end is shown, so that people know which address it is."""

_MIN_SECRET_LENGTH: Final = 8
"""Characters from which a part of a path or query may be a credential; shorter ones are words of answers."""


def mask_url(url: str) -> str:
    """The address with its host and port, and a hint of the rest."""
    try:
        parts = urlsplit(url)
    except ValueError:
        return MASK
    host = parts.netloc.rpartition("@")[2]
    rest = url.partition(parts.netloc)[2]
    if rest in {"", "/"}:
        return f"{parts.scheme}://{host}{rest}"
    hint = rest[-_HINT:] if len(rest) >= _MIN_HINTED else ""
    return f"{parts.scheme}://{host}/{MASK}{hint}"


def mask_config(config: Mapping[str, object]) -> dict[str, object]:
    """A configuration whose addresses are masked."""
    return {
        name: mask_url(value) if isinstance(value, str) and "://" in value else value
        for name, value in config.items()
    }


def find_sensitive_parts(url: str) -> tuple[str, ...]:
    """What of an address may be a credential: its path and its query, and long parts of them alone."""
    parts = urlsplit(url)
    pieces = [*parts.path.split("/"), *(value for _, value in parse_qsl(parts.query))]
    long = {form for piece in pieces for form in (piece, unquote(piece)) if len(form) >= _MIN_SECRET_LENGTH}
    return tuple(part for part in (parts.path.strip("/"), parts.query, *sorted(long)) if part)
