"""Repair of untrusted JSON before it is stored in PostgreSQL.

Some values cannot be stored safely, such as NUL characters, NaN or deeply nested lists. User input that
contains them is rejected (`runlane_sdk._values.json_limits`). Scan tool output is repaired instead
(`sanitize_json`), so that a hostile host cannot make a whole scan result fail.
"""

import math
from dataclasses import dataclass
from typing import Final

from runlane_sdk._values.json_limits import MAX_DEPTH, MAX_KEY_BYTES, UNSTORABLE, fits_int64

type JsonValue = bool | int | float | str | list[JsonValue] | dict[str, JsonValue] | None

MAX_STRING_BYTES: Final = 64 * 1024
_MAX_INT_BITS: Final = 4096  # str() takes quadratic time and raises above 4,300 digits.

MAX_ITEMS: Final = 10_000
"""Maximum number of elements in one list or object."""

MAX_TOTAL_BYTES: Final = 4 * 1024 * 1024
"""Maximum size of one value, counted as its UTF-8 bytes plus one per node."""


@dataclass(slots=True)
class _Budget:
    left: int

    def take(self, size: int) -> bool:
        """Reserve `size` bytes of the size limit for a JSON value. Return False if too few bytes remain."""
        if size > self.left:
            return False
        self.left -= size
        return True


def sanitize_json(value: object) -> JsonValue:
    """Convert any value to JSON that PostgreSQL can store. Idempotent, and never raises.

    NUL and lone surrogates become U+FFFD. Integers beyond 64 bits become strings. NaN, infinity and non-JSON
    values become null. Values that are too large or too deeply nested are truncated.
    """
    return _clean(value, MAX_DEPTH, _Budget(MAX_TOTAL_BYTES))


def clean_text(text: str, max_bytes: int = MAX_STRING_BYTES) -> str:
    """Replace the characters that PostgreSQL rejects, and truncate the text to `max_bytes` of UTF-8."""
    if type(text) is str and len(text) <= max_bytes and text.isascii() and "\x00" not in text:
        return text
    storable = UNSTORABLE.sub("\ufffd", text[:max_bytes])
    encoded = storable.encode()
    if len(encoded) <= max_bytes:
        return storable
    return encoded[:max_bytes].decode(errors="ignore")


def _clean(value: object, depth: int, budget: _Budget) -> JsonValue:
    # This runs for every field of every record, and `isinstance` is several times faster than `match`.
    budget.take(1)
    if isinstance(value, str):
        return _clean_string(value, budget)
    if value is None or isinstance(value, bool):
        return value
    if isinstance(value, int):
        return _clean_integer(value, budget)
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if isinstance(value, dict):
        return _clean_object(value, depth - 1, budget) if depth else None
    return _clean_list(value, depth - 1, budget) if depth and isinstance(value, list | tuple) else None


def _clean_integer(value: int, budget: _Budget) -> JsonValue:
    if fits_int64(value):
        return int(value)
    if value.bit_length() <= _MAX_INT_BITS:
        return _clean_string(str(value), budget)
    return _clean_string(f"integer of {value.bit_length()} bits", budget)


def _clean_string(value: str, budget: _Budget) -> str:
    text = clean_text(value, min(MAX_STRING_BYTES, budget.left))
    budget.take(len(text.encode()))
    return text


def _clean_list(values: list[object] | tuple[object, ...], depth: int, budget: _Budget) -> JsonValue:
    result: list[JsonValue] = []
    for value in values[:MAX_ITEMS]:
        if not budget.left:
            break
        result.append(_clean(value, depth, budget))
    return result


def _clean_object(values: dict[object, object], depth: int, budget: _Budget) -> JsonValue:
    result: dict[str, JsonValue] = {}
    for key, value in values.items():
        if len(result) >= MAX_ITEMS:
            break
        name = clean_text(key if isinstance(key, str) else str(type(key).__name__), MAX_KEY_BYTES)
        # The extra byte reserves space for at least a null value.
        if name in result or not budget.take(len(name.encode()) + 1):
            continue
        result[name] = _clean(value, depth, budget)
    return result
