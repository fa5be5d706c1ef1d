"""Text formatting for pages."""

import re
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Final
from urllib.parse import parse_qs, urlencode

import orjson
from markupsafe import Markup, escape

from runlane.core.durations import choose_unit
from runlane_sdk._values.text import shorten

# Control, zero-width and bidirectional characters, with which scanned content could disguise itself.
_INVISIBLE: Final = re.compile(
    r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u061c\u200b\u200e\u200f\u202a-\u202e\u2060-\u2069\ufeff]"
)
_ACRONYMS: Final = frozenset({"api", "cidr", "cve", "cvss", "id", "ip", "ok", "tls", "url"})


def reveal_controls(text: str) -> str:
    return _INVISIBLE.sub(lambda match: f"⟦U+{ord(match[0]):04X}⟧", text)


def clip(value: object, max_length: int) -> str:
    text = str(value)
    return shorten(text, max_length, f"… ({len(text):,} characters)", count_marker=False)


def humanize(name: str) -> str:
    """Turn an identifier such as `false_positive` into a label."""
    return sentence(" ".join(word.upper() if word in _ACRONYMS else word for word in re.split("[_-]", name)))


def sentence(text: str) -> str:
    return text[:1].upper() + text[1:]


def plural(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def duration(seconds: float) -> str:
    size, unit = choose_unit(seconds, min_count=2)
    return f"{seconds / size:.0f} {unit}"


def precise_duration(seconds: float) -> str:
    """Format how long something took, to at least two digits."""
    if seconds < 0.9995:
        return f"{1000 * seconds:.0f} ms"
    return f"{seconds:.1f} s" if seconds < 9.95 else duration(seconds)


def elapsed(start: datetime | None, end: datetime | None) -> str | None:
    """Format the time from `start` until `end`, or until now. Return None if `start` is None."""
    if start is None:
        return None
    seconds = max(0, ((end or datetime.now(UTC)) - start).total_seconds())
    return precise_duration(seconds) if end else duration(seconds)


def relative_time(moment: datetime) -> str:
    age_s = (datetime.now(UTC) - moment).total_seconds()
    if -1 < age_s < 10:
        return "just now"
    return f"{duration(age_s)} ago" if age_s > 0 else f"in {duration(-age_s)}"


def as_text(value: object) -> str:
    """Return text unchanged, and any other value as indented JSON."""
    return value if isinstance(value, str) else orjson.dumps(value, str, orjson.OPT_INDENT_2).decode()


def with_query(path: str, /, **parameters: object) -> str:
    """Append keyword arguments to `path` as a query string.

    For example, `with_query("/jobs", a=[1, 2], b=None)` returns `/jobs?a=1&a=2`.
    """
    text = urlencode({name: value for name, value in parameters.items() if value is not None}, doseq=True)
    return f"{path}?{text}" if text else path


def is_shown(url: str, path: str, query: Mapping[str, list[str]]) -> bool:
    """Return whether the page at `path` and `query` is the one at `url`, perhaps with more filters."""
    wanted, _, parameters = url.partition("?")
    return wanted == path and parse_qs(parameters).items() <= query.items()


def mark_code(text: object, start: str = "") -> Markup:
    """Escape text, and show what is between backticks as code if it begins with the pattern `start`."""
    escaped = str(escape(text))  # A `Markup` could escape the added tags too.
    return Markup(re.sub(f"`((?:{start})[^`]+)`", r"<code>\1</code>", escaped))  # noqa: S704


def omit_commands(text: str) -> str:
    """Drop the sentences that recommend a command, for a member who cannot use the CLI."""
    return " ".join(each for each in re.split(r"(?<=[.?]) ", text) if "`runlane " not in each) or text
