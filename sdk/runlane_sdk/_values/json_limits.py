"""The limits on the JSON that a server accepts and stores."""

import math
import re
from collections.abc import Collection, Iterator
from typing import Any, Final

from pydantic_core import to_json

from runlane_sdk._values.codec import MAX_VALUE_BYTES, describe_excess

MAX_REQUEST_BYTES: Final = 1024 * 1024
MAX_RUN_REQUEST_BYTES: Final = 48 * 1024 * 1024
"""For a request with an input or a signal, whose text may be escaped, and may come with a snapshot."""
MAX_KEY_BYTES: Final = 1024
_MAX_PATH_KEY_CHARS: Final = 200

MAX_DOCUMENT_VALUES: Final = 25_000
"""Maximum number of values, at any depth, in a request or document that a model validates."""

MAX_VALUE_PARTS: Final = 1_000_000
"""Maximum number of values, at any depth, in an input or a signal. Each is checked against a JSON Schema."""

MAX_DEPTH: Final = 16
"""Maximum nesting of lists and objects."""

UNSTORABLE: Final = re.compile("[\x00\ud800-\udfff]")
"""Characters that PostgreSQL rejects: NUL and lone surrogates."""


def is_unstorable(text: str) -> bool:
    """Return whether the text contains characters that PostgreSQL rejects."""
    return UNSTORABLE.search(text) is not None


def fits_int64(value: int) -> bool:
    """Return whether an integer fits in 64 bits. Some JSON parsers round or reject larger ones."""
    return -(2**63) <= value < 2**63


def is_storable_json(value: Any, depth: int = MAX_DEPTH) -> bool:
    """Return whether a value has only JSON's own types, and the database stores it unchanged."""
    cls = type(value)
    if cls is str:
        return not is_unstorable(value)
    if cls is int:
        return fits_int64(value)
    if cls is dict and depth:
        has_text_keys = set(map(type, value)) <= {str} and not is_unstorable("".join(value))
        return has_text_keys and all(is_storable_json(each, depth - 1) for each in value.values())
    if cls is list and depth:
        return all(is_storable_json(each, depth - 1) for each in value)
    if cls is float:
        return math.isfinite(value) and (bool(value) or repr(value) != "-0.0")  # The database drops the sign.
    return value is None or cls is bool


def find_unstorable(value: object, depth: int = MAX_DEPTH, path: str = "") -> Iterator[tuple[str, str]]:
    """Find the parts of a JSON value that cannot be stored safely in PostgreSQL, such as NaN or NUL.

    Yields `(dotted path, error message)` for each.
    """
    if not is_storable_json(value, depth):  # That is much faster than keeping track of the paths.
        yield from _find_unstorable(value, depth, path)


def _find_unstorable(value: object, depth: int, path: str) -> Iterator[tuple[str, str]]:
    match value:
        case bool() | None:
            return
        case str() if is_unstorable(value):
            yield path, "Text must not contain NUL or a lone surrogate."
        case int() if not fits_int64(value):
            yield path, "Integers must fit in 64 bits."
        case float() if not math.isfinite(value):
            yield path, "Numbers must be finite."
        case dict() | list() | tuple() if not depth:
            yield path, f"Values must not be nested deeper than {MAX_DEPTH} levels."
        case dict():
            for key, element in value.items():
                if isinstance(key, str) and is_unstorable(key):
                    yield path, "Keys must not contain NUL or a lone surrogate."
                else:
                    name = str(key)[:_MAX_PATH_KEY_CHARS]  # The path is copied for every value below it.
                    yield from _find_unstorable(element, depth - 1, f"{path}.{name}" if path else name)
        case list() | tuple():
            for index, element in enumerate(value):
                yield from _find_unstorable(element, depth - 1, f"{path}.{index}" if path else str(index))


def check_value_size(value: object, subject: str) -> None:
    """Raise `ValueError` if the JSON values of an input or a signal are too large, or too many."""
    if (size := len(to_json(value))) > MAX_VALUE_BYTES:
        raise ValueError(describe_excess(subject, size, MAX_VALUE_BYTES))
    parts = [value] if size > MAX_VALUE_PARTS else []
    for part in parts:
        if isinstance(part, dict | list):
            parts.extend(part.values() if isinstance(part, dict) else part)
        if len(parts) > MAX_VALUE_PARTS:
            raise ValueError(describe_too_many_parts(subject))


def describe_too_many_parts(subject: str, limit: int = MAX_VALUE_PARTS) -> str:
    return (
        f"The {subject} has more than {limit:,} values, counting those within lists and objects. Send a long "
        "list as one text, such as CSV, and parse it in a step."
    )


def check_complexity(document: object, opaque_keys: Collection[str] = ()) -> None:
    """Raise `ValueError` if validating a parsed JSON document could be too costly.

    pydantic reports every invalid value, in an error of over 1 KB that also repeats the keys above it. The
    contents of `opaque_keys`, which the caller's model must not validate, are not counted.
    """
    values = [document]
    for value in values:
        if isinstance(value, dict):
            for key, element in value.items():
                if isinstance(key, str) and len(key) > MAX_KEY_BYTES:
                    raise ValueError(f"A key has {len(key)} characters. Use at most {MAX_KEY_BYTES}.")
                values.append(None if key in opaque_keys else element)
        elif isinstance(value, list):
            values.extend(value)
        if len(values) > MAX_DOCUMENT_VALUES:
            raise ValueError(f"There are more than {MAX_DOCUMENT_VALUES} values. Send fewer at once.")
