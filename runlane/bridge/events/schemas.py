"""The JSON Schema and AsyncAPI documents generated from the event catalog.

The schemas allow additional properties, so adding an optional field does not break a validating consumer.
"""

import json
from typing import Final

from pydantic import JsonValue

from runlane.bridge.events.catalog import LEAVES
from runlane.bridge.events.leaf import Leaf
from runlane.bridge.events.payloads.base import EVENT_SCHEMA_VERSION, Payload
from runlane.bridge.events.policy import Lane, is_subscribed
from runlane.core import names

type Document = dict[str, JsonValue]

DIALECT: Final = "https://json-schema.org/draft/2020-12/schema"
_COMMENT: Final = "from `runlane/bridge/events/catalog.py` by `runlane admin docs`. Do not edit"

_TEXT: Final[Document] = {"type": "string"}
_ID: Final[Document] = {"type": "string", "format": "uuid"}

ATTRIBUTES: Final[dict[str, Document]] = {
    "id": _ID,
    "type": _TEXT,
    "source": {"const": names.EVENT_SOURCE},
    "specversion": {"const": "1.0"},
    "time": {"type": "string", "format": "date-time"},
    "subject": _TEXT,
    "workspaceid": _ID,
    "sequence": {"type": "string", "pattern": "^[0-9]{20}$"},
    "schemaversion": {"const": str(EVENT_SCHEMA_VERSION)},
    "datacontenttype": {"const": "application/json"},
    "cause": {**_TEXT, "description": "The bulk action that caused this event, such as `run`."},
    "hops": {**_TEXT, "description": "Length of the chain of triggers that led to this event."},
    "actorid": _TEXT,
    "actortype": _TEXT,
    "actorissuers": _TEXT,
    "traceparent": {**_TEXT, "description": "W3C trace context of the originating request."},
}
"""The CloudEvents context attributes. Each is stored as a text field of the stream entry."""

OPTIONAL_ATTRIBUTES: Final = frozenset(
    ("cause", "hops", "actorid", "actortype", "actorissuers", "traceparent")
)


def event_schemas() -> str:
    """Return a JSON Schema that validates any Runlane event in the CloudEvents JSON format.

    An event's `type` determines which schema its `data` must match.
    """
    cases: list[JsonValue] = [
        {"properties": {"type": {"const": leaf.name}, "data": _ref("$defs", leaf.payload.__name__)}}
        for leaf in LEAVES.values()
    ]
    document: Document = {
        "$schema": DIALECT,
        "$comment": _COMMENT,
        "title": "Runlane events",
        "type": "object",
        "properties": {**ATTRIBUTES, "data": {"type": "object"}},
        "required": [*_required(), "data"],
        "oneOf": cases,
        "$defs": _payloads(),
    }
    return _serialize(document)


def asyncapi_document() -> str:
    """Render an AsyncAPI 3 description of the event stream, its messages and its lanes."""
    operations: Document = {"publish": _operation("send", list(LEAVES))}
    for lane in Lane:
        subscribed = [name for name in LEAVES if is_subscribed(lane, name)]
        operations[f"lane.{lane}"] = _operation("receive", subscribed)
    document: Document = {
        "asyncapi": "3.0.0",
        "info": {
            "title": "Runlane events",
            "version": str(EVENT_SCHEMA_VERSION),
            "description": f"Generated {_COMMENT}. One Redis stream; each attribute is a field of an entry.",
        },
        "defaultContentType": "application/json",
        "channels": {"bus": _bus(), "deadLetters": _dead_letters()},
        "operations": operations,
        "components": {
            "messages": {name: _message(leaf) for name, leaf in LEAVES.items()},
            "schemas": {"Attributes": _attributes(), **_payloads()},
        },
    }
    return _serialize(document)


def payload_schema(payload: type[Payload]) -> Document:
    """Return a payload's self-contained schema, with additional properties allowed."""
    schema: Document = payload.model_json_schema(mode="validation")
    schema.pop("additionalProperties", None)
    definitions = schema.pop("$defs", {})
    return {name: _inline_refs(value, definitions) for name, value in schema.items()}


def _inline_refs(node: JsonValue, definitions: JsonValue) -> JsonValue:
    """Replace each `$ref` by its definition, so that the schema can be embedded in another document."""
    if isinstance(node, dict):
        reference = node.get("$ref")
        if isinstance(reference, str) and isinstance(definitions, dict):
            return definitions[reference.rpartition("/")[2]]
        return {name: _inline_refs(value, definitions) for name, value in node.items()}
    return [_inline_refs(item, definitions) for item in node] if isinstance(node, list) else node


def _payloads() -> Document:
    payloads = {leaf.payload.__name__: leaf.payload for leaf in LEAVES.values()}
    return {name: payload_schema(payloads[name]) for name in sorted(payloads)}


def _attributes() -> Document:
    return {"type": "object", "properties": {**ATTRIBUTES}, "required": _required()}


def _required() -> list[JsonValue]:
    return [name for name in ATTRIBUTES if name not in OPTIONAL_ATTRIBUTES]


def _bus() -> Document:
    return {
        "address": names.EVENT_STREAM,
        "description": "The stream of all events, in the order of `sequence`.",
        "messages": {name: _ref("components", "messages", name) for name in LEAVES},
    }


def _dead_letters() -> Document:
    return {
        "address": f"{names.DLQ_PREFIX}{{workspaceId}}",
        "description": "Copies of events that a lane could not handle.",
        "parameters": {"workspaceId": {"description": "The workspace ID."}},
        "messages": {name: _ref("components", "messages", name) for name in LEAVES},
    }


def _operation(action: str, events: list[str]) -> Document:
    messages: list[JsonValue] = [_ref("channels", "bus", "messages", name) for name in events]
    return {"action": action, "channel": _ref("channels", "bus"), "messages": messages}


def _message(leaf: Leaf[Payload]) -> Document:
    return {
        "name": leaf.name,
        "summary": (leaf.payload.__doc__ or "").strip().partition("\n")[0],
        "headers": _ref("components", "schemas", "Attributes"),
        "payload": _ref("components", "schemas", leaf.payload.__name__),
        "x-persist": leaf.policy.persist,
        "x-severity": leaf.policy.severity.value,
        "x-outbound": leaf.is_outbound,
    }


def _ref(*path: str) -> Document:
    return {"$ref": "#/" + "/".join(path)}


def _serialize(document: Document) -> str:
    return json.dumps(document, indent=1, sort_keys=True, ensure_ascii=False) + "\n"
