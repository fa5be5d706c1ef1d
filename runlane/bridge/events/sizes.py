"""The size limit of event data, and truncation of request payloads that exceed it."""

from collections.abc import Mapping
from typing import Final, cast

import orjson
from pydantic import JsonValue

from runlane.bridge.events.payloads.administration import RequestPayload
from runlane.core.redaction.event_data import METADATA, REDACTED_FIELDS, scrub_data

MAX_DATA_BYTES: Final = 262_144
"""Maximum size of an event's redacted JSON data. Redis must be able to hold 100,000 events."""

_RESERVED_BYTES: Final = 16_384
"""Space reserved for the list of redacted fields."""


def is_too_large(text: str) -> bool:
    # A character takes at most four bytes, so most texts need not be encoded.
    return len(text) > MAX_DATA_BYTES or (
        4 * len(text) > MAX_DATA_BYTES and len(text.encode()) > MAX_DATA_BYTES
    )


def truncate_payload[RequestT: RequestPayload](payload: RequestT) -> RequestT:
    """Shrink an event payload that records an API request, if the payload exceeds the size limit.

    The largest values in `changes` and `metadata` are replaced by their sizes, as `{"bytes": n}`. If that is
    not enough, both fields are replaced by their number of entries, as `{"count": n}`.
    """
    data = scrub_data(payload.model_dump(mode="json"))
    excess = _size(data) + _RESERVED_BYTES - MAX_DATA_BYTES
    if excess <= 0:
        return payload
    parts = {name: cast("dict[str, JsonValue]", data[name]) for name in ("changes", METADATA)}
    sizes = sorted(
        ((_size(value), part, name) for part, values in parts.items() for name, value in values.items()),
        key=lambda item: (-item[0], item[1:]),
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
