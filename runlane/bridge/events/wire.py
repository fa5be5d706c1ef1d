"""Encoding and decoding of events as Redis stream entries.

An entry has one field per CloudEvents 1.0 attribute, plus `data` as compact JSON. The CloudEvents SDK
validates events when they are published. Decoding does not use the SDK, because hand-written code is ten
times faster. A property test checks that this code agrees with the SDK.

Source: event bridge specification, "The contract".
"""

import re
from collections.abc import Mapping
from datetime import UTC, datetime
from functools import lru_cache
from typing import Final, NamedTuple
from uuid import UUID

import orjson
from cloudevents.core.exceptions import CloudEventValidationError
from cloudevents.core.v1.event import CloudEvent

from runlane.bridge.events.envelope import ATTRIBUTE_NAME, Envelope
from runlane.bridge.events.payloads.base import EVENT_SCHEMA_VERSION
from runlane.core import names
from runlane.core.errors import Defect, Invalid

CONTENT_TYPE: Final = "application/json"
SPEC_VERSION: Final = "1.0"
SEQUENCE_DIGITS: Final = 20
"""Sequence numbers are zero-padded so that they sort correctly as text."""

_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f]")
_STANDARD_FIELDS: Final = frozenset(
    {b"id", b"type", b"source", b"specversion", b"time", b"subject", b"workspaceid"}
    | {b"sequence", b"schemaversion", b"datacontenttype", b"data"}
)


class BusEvent(NamedTuple):
    """A published event, with its time and its number in the event stream (from 1, without gaps)."""

    envelope: Envelope
    sequence: int
    time: datetime


def to_fields(event: BusEvent) -> dict[str, str]:
    """Encode an event as the fields of a stream entry, without validating it."""
    envelope = event.envelope
    return {
        **envelope.attributes,
        "id": str(envelope.id),
        "type": envelope.type,
        "source": names.EVENT_SOURCE,
        "specversion": SPEC_VERSION,
        "time": format_time(event.time),
        "subject": envelope.subject,
        "workspaceid": str(envelope.workspace_id),
        "sequence": f"{event.sequence:0{SEQUENCE_DIGITS}d}",
        "schemaversion": str(EVENT_SCHEMA_VERSION),
        "datacontenttype": CONTENT_TYPE,
        "data": orjson.dumps(envelope.data).decode(),
    }


def validate(event: BusEvent, fields: Mapping[str, str]) -> None:
    """Raise `Defect` unless the fields of a Redis stream entry form a valid CloudEvent.

    This applies the CloudEvents SDK's validation and some stricter checks.
    """
    attributes: dict[str, object] = {**fields, "time": event.time}
    del attributes["data"]
    try:
        CloudEvent(attributes, event.envelope.data)
    except CloudEventValidationError as error:
        raise Defect(
            f"Event '{fields['type']}' has invalid CloudEvents attributes {sorted(error.errors)}."
        ) from error
    for name, value in event.envelope.attributes.items():
        # The SDK's pattern ends in `$`, which accepts a trailing newline.
        if not ATTRIBUTE_NAME.fullmatch(name) or name.encode() in _STANDARD_FIELDS or _CONTROL.search(value):
            raise Defect(f"Event '{event.envelope.type}' has an invalid CloudEvents attribute {name!r}.")
    if _CONTROL.search(event.envelope.subject):
        raise Defect(f"The subject of event '{event.envelope.type}' contains a control character.")


def parse_sequence(fields: Mapping[bytes, bytes]) -> int | None:
    """Return the sequence number of an event in the Redis stream, or None if it is missing or malformed."""
    digits = fields.get(b"sequence", b"")
    return int(digits) if digits.isdigit() and len(digits) <= SEQUENCE_DIGITS else None


def decode(fields: Mapping[bytes, bytes]) -> BusEvent:
    """Decode an untrusted stream entry.

    Raises:
        Invalid: An attribute is missing or malformed, or the data is not a JSON object.
    """
    sequence = parse_sequence(fields)
    if sequence is None:
        raise Invalid("The event stream entry has no valid sequence number.", code="event.malformed")
    try:
        data = orjson.loads(fields[b"data"])
        envelope = Envelope(
            id=UUID(fields[b"id"].decode()),
            type=fields[b"type"].decode(),
            workspace_id=_parse_workspace_id(fields[b"workspaceid"]),
            subject=fields[b"subject"].decode(),
            data=data,
            attributes={k.decode(): v.decode() for k, v in fields.items() if k not in _STANDARD_FIELDS},
        )
        event = BusEvent(envelope, sequence, _parse_time(fields[b"time"]))
    except KeyError as error:
        raise Invalid(
            f"The event stream entry has no '{error.args[0].decode()}' field.", code="event.malformed"
        ) from error
    except (ValueError, OverflowError) as error:  # An invalid UUID, JSON text, timestamp or UTF-8 sequence.
        raise Invalid(
            f"The event stream entry is malformed ({type(error).__name__}).", code="event.malformed"
        ) from error
    if not isinstance(data, dict) or event.time.tzinfo is None or fields.get(b"specversion") != b"1.0":
        raise Invalid(
            "The event stream entry is not a supported CloudEvent. It needs specversion 1.0, a time with a "
            "UTC offset and a JSON object as its data.",
            code="event.malformed",
        )
    if any(b"\0" in text for text in fields.values()):  # PostgreSQL cannot store NUL in text.
        raise Invalid("The event stream entry contains a NUL character.", code="event.malformed")
    return event


def _parse_time(text: bytes) -> datetime:
    timestamp = datetime.fromisoformat(text.decode())
    return timestamp if timestamp.tzinfo is None else timestamp.astimezone(UTC)


@lru_cache(maxsize=1_000)
def _parse_workspace_id(text: bytes) -> UUID:
    """Parse a workspace id. The result is cached because a batch usually covers few workspaces."""
    return UUID(text.decode())


@lru_cache(maxsize=100)  # The events of a batch share their time.
def format_time(timestamp: datetime) -> str:
    """Format a time as RFC 3339 in UTC, with microseconds and a `Z` suffix."""
    return timestamp.astimezone(UTC).isoformat(timespec="microseconds").removesuffix("+00:00") + "Z"
