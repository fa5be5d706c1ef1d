"""How large the data of an event may be, and what becomes of a request that says more. Pure."""

from collections.abc import Mapping
from typing import Final, TypeVar, cast

import orjson
from pydantic import JsonValue

from runlane.events.payloads.administration import RequestPayload
from runlane.events.redaction.event_data import METADATA, REDACTED_FIELDS, scrub_data

MAX_DATA: Final = 262_144
"""Bytes of the JSON text of an event's data, after redaction: 100,000 of them must fit into a Redis."""

_NOTES: Final = 16_384
"""Bytes that are left for what redaction notes."""

RequestT = TypeVar("RequestT", bound=RequestPayload)


def is_too_large(text: str) -> bool:
    """Whether the JSON text of an event's data is more than the bus takes."""
    # a character has four bytes at most: most texts need not be encoded to know
    return len(text) > MAX_DATA or (4 * len(text) > MAX_DATA and len(text.encode()) > MAX_DATA)


def fit(payload: RequestT) -> RequestT:
    """The payload as it is; when it is too large, with its largest values replaced by their sizes.

    The same request is shortened to the same payload: the larger value goes first, of two alike the one whose
    name comes first. What remains too large even so says how many entries it had, and nothing of them.
    """
    data = scrub_data(payload.model_dump(mode="json"))
    excess = _size(data) + _NOTES - MAX_DATA
    if excess <= 0:
        return payload
    parts = {name: cast("dict[str, JsonValue]", data[name]) for name in ("changes", METADATA)}
    sizes = sorted(
        ((_size(value), part, name) for part, values in parts.items() for name, value in values.items()),
        key=lambda each: (-each[0], each[1:]),
    )
    for size, part, name in sizes:
        if excess <= 0:
            break
        if name != REDACTED_FIELDS:
            parts[part][name] = {"bytes": size}
            excess -= size - _size(parts[part][name])
    if excess > 0:
        parts = {part: {"count": len(values)} for part, values in parts.items()}
    return payload.model_copy(update={**parts, "truncated": True})


def _size(value: JsonValue | Mapping[str, object]) -> int:
    return len(orjson.dumps(value))
