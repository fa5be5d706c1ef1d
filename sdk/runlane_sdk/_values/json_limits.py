"""The limits on the JSON that a server accepts and stores."""

import math
import re
from collections.abc import Iterator
from typing import Final

MAX_REQUEST_BYTES: Final = 1024 * 1024
MAX_KEY_BYTES: Final = 1024
_MAX_PATH_KEY_CHARS: Final = 200

MAX_DOCUMENT_VALUES: Final = 25_000
"""Maximum number of values, at any depth, in a request or document that a model validates."""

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


def find_unstorable(value: object, depth: int = MAX_DEPTH, path: str = "") -> Iterator[tuple[str, str]]:
    """Find the parts of a JSON value that cannot be stored safely in PostgreSQL, such as NaN or NUL.

    Yields `(dotted path, error message)` for each.
    """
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
                    yield from find_unstorable(element, depth - 1, f"{path}.{name}" if path else name)
        case list() | tuple():
            for index, element in enumerate(value):
                yield from find_unstorable(element, depth - 1, f"{path}.{index}" if path else str(index))


def check_complexity(document: object, opaque_key: str | None = None) -> None:
    """Raise `ValueError` if validating a parsed JSON document could be too costly.

    pydantic reports every invalid value, in an error of over 1 KB that also repeats the keys above it. The
    contents of `opaque_key`, which the caller's model must not validate, are not counted.
    """
    values = [document]
    for value in values:
        if isinstance(value, dict):
            for key, element in value.items():
                if isinstance(key, str) and len(key) > MAX_KEY_BYTES:
                    raise ValueError(f"A key has {len(key)} characters. Use at most {MAX_KEY_BYTES}.")
                values.append(None if key == opaque_key else element)
        elif isinstance(value, list):
            values.extend(value)
        if len(values) > MAX_DOCUMENT_VALUES:
            raise ValueError(f"There are more than {MAX_DOCUMENT_VALUES} values. Send fewer at once.")
