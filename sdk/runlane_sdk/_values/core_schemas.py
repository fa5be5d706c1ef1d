"""Recognizes types that pydantic validates alike. Their JSON Schemas lack rules such as `AwareDatetime`."""

import hashlib
from collections.abc import Iterable, Iterator
from enum import Enum
from functools import partial
from typing import Final

from pydantic import VERSION

from runlane_sdk._values.codec import Codec

_IGNORED: Final = ("metadata", "serialization", "default_factory")
_REFERENCES: Final = ("ref", "schema_ref")


class _Opaque(Exception):
    """The schema calls code, which can change although the schema does not."""


def digest_core_schemas(codecs: Iterable[Codec[object]]) -> str | None:
    """Return a text that is equal only for types with the same rules, or None if that cannot be known."""
    references: dict[str, int] = {}  # A reference contains an address in memory.

    def describe(part: object) -> Iterator[str]:
        if isinstance(part, dict):
            is_schema = isinstance(part.get("type"), str)  # Otherwise its keys are the names of fields.
            for key, each in part.items():
                if is_schema and key in _REFERENCES:
                    yield f"{key}={references.setdefault(each, len(references))}"
                elif is_schema and key in ("post_init", "custom_init") and each:
                    raise _Opaque
                elif not (is_schema and key in _IGNORED):
                    yield from (f"{key!r}{{", *describe(each), "}")
        elif isinstance(part, list | tuple):
            yield from ("[", *(text for each in part for text in describe(each)), "]")
        elif isinstance(part, type):
            yield f"{part.__module__}.{part.__qualname__}"
        elif isinstance(part, partial):
            yield from describe([part.func, part.args, part.keywords])
        elif callable(part) and not isinstance(part, Enum):
            if getattr(part, "__closure__", True) or not part.__module__.startswith("pydantic."):
                raise _Opaque
            yield f"{part.__module__}.{getattr(part, '__qualname__', '')}"
        else:
            yield repr(part)

    try:
        text = " ".join(describe([VERSION, *(codec.core_schema for codec in codecs)]))
    except _Opaque:
        return None
    return hashlib.sha256(text.encode()).hexdigest()[:16]
