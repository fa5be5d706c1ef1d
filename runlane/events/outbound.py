"""The body that integrations receive for an event.

Each field is built explicitly, so a new envelope attribute cannot leak to external systems.
Source: Event bridge, What leaves the platform.
"""

from typing import Final

import orjson

from runlane.events.envelope import Envelope
from runlane.events.redaction.scrub import Scrubbed, scrub
from runlane.events.wire import BusEvent, format_time

MAX_OUTBOUND_BYTES: Final = 64 * 1024
"""Maximum size of the JSON body.

Above it, the largest fields are omitted and listed in `metadata.leftOut`.
"""

_FIXED_BYTES: Final = 8 * 1024
"""Space reserved for the fixed fields and the list of omitted fields."""

_MAX_NAMED: Final = 20
_MAX_NAME: Final = 100
_FAILURES: Final = ("failed", "timed_out", "rejected")
"""Event type suffixes that imply a failure if the event has no `outcome` attribute."""


def outbound_body(event: BusEvent) -> dict[str, Scrubbed]:
    """Build the outbound body of an event, redacting its data again. The result is deterministic."""
    sent = event.envelope
    data = scrub(sent.data)
    kind, _, resource_id = sent.subject.partition("/")
    changes, metadata = _taken(data, "changes"), _taken(data, "metadata")
    body: dict[str, Scrubbed] = {
        "type": sent.type,
        "workspaceId": str(sent.workspace_id),
        "occurredAt": format_time(event.time),
        "outcome": _outcome(sent),
        "actor": _actor(sent),
        "resourceType": kind,
        "resourceId": resource_id or None,
        "changes": changes,
        "metadata": metadata,
        "payload": data,
    }
    if len(orjson.dumps(body)) > MAX_OUTBOUND_BYTES:
        left_out = _cut({"payload": data, "changes": changes, "metadata": metadata})
        metadata["leftOut"] = list(left_out)
    return body


def _taken(data: dict[str, Scrubbed], name: str) -> dict[str, Scrubbed]:
    """Remove and return a nested object. A list of names becomes an object with null values."""
    value = data.pop(name, None)
    if isinstance(value, dict):
        return value
    return {str(each): None for each in value} if isinstance(value, list) else {}


def _outcome(sent: Envelope) -> str:
    return sent.attributes.get("outcome", "failure" if sent.type.endswith(_FAILURES) else "success")


def _actor(sent: Envelope) -> Scrubbed:
    actor_id, actor_type = sent.attributes.get("actorid"), sent.attributes.get("actortype")
    if actor_id is None and actor_type is None:
        return None
    return {"id": actor_id, "type": actor_type}


def _cut(places: dict[str, dict[str, Scrubbed]]) -> list[str]:
    """Delete the largest fields until the rest fits, and return a bounded list of their paths."""
    sizes = sorted(
        (len(orjson.dumps({name: value})), place, name)
        for place, fields in places.items()
        for name, value in fields.items()
    )
    left_out = []
    room = MAX_OUTBOUND_BYTES - _FIXED_BYTES
    for size, place, name in sizes:
        room -= size
        if room < 0:
            del places[place][name]
            left_out.append(f"{place}.{name[:_MAX_NAME]}")
    return left_out[:_MAX_NAMED]
