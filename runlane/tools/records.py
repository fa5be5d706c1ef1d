"""The record format of each tool category, and parsers that validate untrusted tool output.

Every parser raises `MalformedRecord` for an invalid record.
"""

import hashlib
import re
import struct
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from enum import StrEnum
from typing import Any, Final

from runlane.core.json_values import JsonValue, clean_text, sanitize_json
from runlane.tools.hosts import MalformedHost, normalize_host, normalize_name
from runlane.tools.urls import MalformedUrl, Url, parse_url

MAX_REASON_LENGTH: Final = 200
MAX_PNG_BYTES: Final = 4 * 1024 * 1024
"""A 1280×800 screenshot rarely needs a quarter of this."""
MAX_PNG_SIDE: Final = 16_384
"""In pixels. Prevents a forged header from making a viewer allocate gigabytes."""

RECORD_TYPES: Final = ("A", "AAAA", "CNAME", "MX", "NS", "TXT", "SOA")
"""The DNS record types that are stored."""
URL_SOURCES: Final = frozenset({"start", "link", "form", "script", "robots", "sitemap"})

_MAX_HEADERS: Final = 100
_MAX_HEADER_NAME: Final = 200
_MAX_HEADER_VALUE: Final = 4_000

_SHA256: Final = re.compile(r"[0-9a-f]{64}")
_CHECK: Final = re.compile(r"[a-z0-9][a-z0-9._:-]{0,199}")
_CWE: Final = re.compile(r"CWE-[0-9]{1,6}")
_PNG_SIGNATURE: Final = b"\x89PNG\r\n\x1a\n"
_PNG_HEADER: Final = struct.Struct(">I4sII")


class Category(StrEnum):
    """The kind of records that a tool produces. Source: job registry specification, "Results"."""

    SUBDOMAINS = "subdomains"
    PORTS_SCANNER = "ports_scanner"
    HTTP_PROBE = "http_probe"
    URL_DISCOVERY = "url_discovery"
    VULNERABILITIES = "vulnerabilities"
    SCREENSHOT = "screenshot"
    BENCH = "bench"  # no records, nothing to merge


class MalformedRecord(ValueError):
    """A record does not match its category's format. Other records of the result are unaffected."""

    def __init__(self, reason: str) -> None:
        self.reason = clean_text(reason)[:MAX_REASON_LENGTH]
        super().__init__(self.reason)


def digest(*parts: str | int) -> bytes:
    """Hash the parts of a natural key to 32 bytes.

    B-tree entries are limited to 2.7 kB, and scanned hosts control the length of URLs. The separator is NUL,
    which sanitized values never contain.
    """
    return hashlib.sha256("\x00".join(str(part) for part in parts).encode()).digest()


@dataclass(frozen=True, slots=True)
class Fields:
    """Typed access to a sanitized JSON object. Accessors raise `MalformedRecord` for invalid fields.

    Overlong identifiers are rejected (`text`), whereas overlong descriptions are truncated (`excerpt`).
    Optional fields may be missing or null.
    """

    values: Mapping[str, JsonValue]

    @classmethod
    def from_raw(cls, raw: object) -> "Fields":
        """Sanitize `raw`, which must be an object."""
        cleaned = sanitize_json(raw)
        if not isinstance(cleaned, dict):
            raise MalformedRecord("A record must be a JSON object.")
        return cls(cleaned)

    def text(self, name: str, limit: int) -> str:
        value = self.values.get(name)
        if not isinstance(value, str) or not value or len(value) > limit:
            raise MalformedRecord(f"Field {name!r} must be a string of 1 to {limit} characters.")
        return value

    def excerpt(self, name: str, limit: int) -> str | None:
        """Return an optional string, truncated to `limit` characters. An empty string becomes None."""
        value = self.values.get(name)
        if value is None or value == "":
            return None
        if not isinstance(value, str):
            raise MalformedRecord(f"Field {name!r} must be a string.")
        return value[:limit]

    def integer(self, name: str, low: int, high: int) -> int:
        value = self.values.get(name)
        if isinstance(value, bool) or not isinstance(value, int) or not low <= value <= high:
            raise MalformedRecord(f"Field {name!r} must be an integer from {low} to {high}.")
        return value

    def integer_or_none(self, name: str, low: int, high: int) -> int | None:
        return None if self.values.get(name) is None else self.integer(name, low, high)

    def flag(self, name: str) -> bool | None:
        value = self.values.get(name)
        if value is not None and not isinstance(value, bool):
            raise MalformedRecord(f"Field {name!r} must be true or false.")
        return value

    def one_of(self, name: str, allowed: frozenset[str]) -> str:
        value = self.values.get(name)
        if not isinstance(value, str) or value not in allowed:
            raise MalformedRecord(f"Field {name!r} must be one of: {', '.join(sorted(allowed))}.")
        return value

    def texts(self, name: str, limit: int, count: int) -> tuple[str, ...]:
        """Return the first `count` strings of an optional list, each truncated to `limit` characters."""
        return tuple(item[:limit] for item in self._items(name, count, str, "strings"))

    def objects(self, name: str, count: int) -> list["Fields"]:
        """Return the first `count` objects of an optional list."""
        return [Fields(item) for item in self._items(name, count, dict, "objects")]

    def _items(self, name: str, count: int, item_type: type, label: str) -> list[Any]:
        items = self.values.get(name)
        if items is None:
            return []
        if not isinstance(items, list) or not all(isinstance(item, item_type) for item in items[:count]):
            raise MalformedRecord(f"Field {name!r} must be a list of {label}.")
        return items[:count]

    def child(self, name: str) -> "Fields | None":
        """Return an optional nested object."""
        value = self.values.get(name)
        if value is None:
            return None
        if not isinstance(value, dict):
            raise MalformedRecord(f"Field {name!r} must be an object.")
        return Fields(value)

    def domain(self, name: str) -> str:
        """Return a normalized DNS name."""
        try:
            return normalize_name(self.text(name, 254), underscores=True)
        except MalformedHost as error:
            raise MalformedRecord(f"Field {name!r} is invalid. {error}") from error

    def host(self, name: str) -> str:
        """Return a normalized host name or IP address."""
        value = self.values.get(name)
        if not isinstance(value, str):
            raise MalformedRecord(f"Field {name!r} must be a host name or IP address.")
        try:
            return normalize_host(value)
        except MalformedHost as error:
            raise MalformedRecord(f"Field {name!r} is invalid. {error}") from error

    def url(self, name: str) -> Url:
        """Return a normalized absolute HTTP(S) URL."""
        value = self.values.get(name)
        if not isinstance(value, str):
            raise MalformedRecord(f"Field {name!r} must be a URL.")
        try:
            return parse_url(value)
        except MalformedUrl as error:
            raise MalformedRecord(f"Field {name!r} is invalid. {error}") from error

    def sha256_or_none(self, name: str) -> bytes | None:
        value = self.values.get(name)
        if value is None:
            return None
        if not isinstance(value, str) or not _SHA256.fullmatch(value):
            raise MalformedRecord(f"Field {name!r} must be 64 lower-case hex digits.")
        return bytes.fromhex(value)

    def time_or_none(self, name: str) -> datetime | None:
        """Return an ISO 8601 time in UTC, or None if it is invalid, as it may be in a certificate."""
        value = self.values.get(name)
        if not isinstance(value, str):
            return None
        try:
            time = datetime.fromisoformat(value)
            return time.replace(tzinfo=UTC) if time.tzinfo is None else time.astimezone(UTC)
        except (ValueError, OverflowError):
            return None
