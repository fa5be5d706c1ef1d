"""Masking of endpoint URLs, whose path or query may be a credential."""

from collections.abc import Mapping
from typing import Final
from urllib.parse import parse_qsl, unquote, urlsplit

MASK: Final = "***"

_HINT: Final = 4
_MIN_LENGTH_FOR_HINT: Final = 20
"""Minimum length of a path and query for its last characters to stay visible as a hint."""

_MIN_SECRET_LENGTH: Final = 8
"""Shorter URL segments are not treated as credentials, because they would match ordinary words."""


def mask_url(url: str) -> str:
    """Mask the path and query of a URL. If they are long, their last few characters stay visible."""
    try:
        parts = urlsplit(url)
    except ValueError:
        return MASK
    host = parts.netloc.rpartition("@")[2]
    rest = url.partition(parts.netloc)[2]
    if rest in {"", "/"}:
        return f"{parts.scheme}://{host}{rest}"
    hint = rest[-_HINT:] if len(rest) >= _MIN_LENGTH_FOR_HINT else ""
    return f"{parts.scheme}://{host}/{MASK}{hint}"


def mask_config(config: Mapping[str, object]) -> dict[str, object]:
    """Mask every URL in a configuration."""
    return {
        name: mask_url(value) if isinstance(value, str) and "://" in value else value
        for name, value in config.items()
    }


def find_sensitive_parts(url: str) -> tuple[str, ...]:
    """Return the parts of a URL that may be credentials: the path, the query and their long segments."""
    parts = urlsplit(url)
    pieces = [*parts.path.split("/"), *(value for _, value in parse_qsl(parts.query))]
    long = {form for piece in pieces for form in (piece, unquote(piece)) if len(form) >= _MIN_SECRET_LENGTH}
    return tuple(part for part in (parts.path.strip("/"), parts.query, *sorted(long)) if part)
