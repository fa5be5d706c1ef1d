"""The JSON body that is sent to integrations for an event.

Only explicitly listed fields are included, so that new internal metadata cannot leak to external systems.

Source: event bridge specification, "What leaves the platform".
"""

from typing import Final

import orjson

from runlane.bridge.events.envelope import Envelope
from runlane.bridge.events.wire import BusEvent, format_time
from runlane.core.redaction.event_data import scrub_data
from runlane.core.redaction.scrub import Scrubbed

MAX_OUTBOUND_BYTES: Final = 64 * 1024
"""Maximum size of the JSON body.

Above it, the largest fields are omitted and listed in `metadata.leftOut`.
"""

_FIXED_BYTES: Final = 8 * 1024
"""Space reserved for the fixed fields and the list of omitted fields."""

_MAX_OMITTED_PATHS: Final = 20
_MAX_NAME_LENGTH: Final = 100
_FAILURE_SUFFIXES: Final = ("failed", "timed_out", "rejected")
"""Event type suffixes that imply a failure if the event has no `outcome` attribute."""


def outbound_body(event: BusEvent) -> dict[str, Scrubbed]:
    """Build the JSON body that is sent to integrations for an event, with credentials removed.

    The same event always produces the same body.
    """
    envelope = event.envelope
    data = scrub_data(envelope.data)
    kind, _, resource_id = envelope.subject.partition("/")
    changes, metadata = _pop_object(data, "changes"), _pop_object(data, "metadata")
    body: dict[str, Scrubbed] = {
        "type": envelope.type,
        "workspaceId": str(envelope.workspace_id),
        "occurredAt": format_time(event.time),
        "outcome": _outcome(envelope),
        "actor": _actor(envelope),
        "resourceType": kind,
        "resourceId": resource_id or None,
        "changes": changes,
        "metadata": metadata,
        "payload": data,
    }
    if len(orjson.dumps(body)) > MAX_OUTBOUND_BYTES:
        omitted = _omit_largest({"payload": data, "changes": changes, "metadata": metadata})
        metadata["leftOut"] = list(omitted)
    return body


def _pop_object(data: dict[str, Scrubbed], name: str) -> dict[str, Scrubbed]:
    """Remove `data[name]` and return it as a dict, which is empty if the key is missing.

    A list is converted to a dict with the list's items as keys and None as every value.
    """
    value = data.pop(name, None)
    if isinstance(value, dict):
        return value
    return {str(key): None for key in value} if isinstance(value, list) else {}


def _outcome(envelope: Envelope) -> str:
    return envelope.attributes.get(
        "outcome", "failure" if envelope.type.endswith(_FAILURE_SUFFIXES) else "success"
    )


def _actor(envelope: Envelope) -> Scrubbed:
    actor_id, actor_type = envelope.attributes.get("actorid"), envelope.attributes.get("actortype")
    if actor_id is None and actor_type is None:
        return None
    actor: dict[str, Scrubbed] = {"id": actor_id, "type": actor_type}
    if issuers := envelope.attributes.get("actorissuers"):
        actor["issuers"] = [*issuers.split()]
    return actor


def _omit_largest(sections: dict[str, dict[str, Scrubbed]]) -> list[str]:
    """Shrink an outgoing event to `MAX_OUTBOUND_BYTES` by deleting the largest fields from `sections`.

    Returns the dotted paths of the deleted fields, up to `_MAX_OMITTED_PATHS` of them.
    """
    sizes = sorted(
        (len(orjson.dumps({name: value})), section, name)
        for section, fields in sections.items()
        for name, value in fields.items()
    )
    omitted = []
    remaining = MAX_OUTBOUND_BYTES - _FIXED_BYTES
    for size, section, name in sizes:
        remaining -= size
        if remaining < 0:
            del sections[section][name]
            omitted.append(f"{section}.{name[:_MAX_NAME_LENGTH]}")
    return omitted[:_MAX_OMITTED_PATHS]
