"""Detection of payload changes that would break consumers.

Removing an event or field, changing a field's type and making a field required are breaking changes. Adding
an event or an optional field is not. Source: event bridge specification, "The contract".
"""

from collections.abc import Iterable, Iterator, Mapping

from pydantic import JsonValue

from runlane.bridge.events.leaf import Leaf
from runlane.bridge.events.payloads.base import Payload
from runlane.bridge.events.schemas import payload_schema
from runlane.core.errors import Defect

type FieldShape = Mapping[str, JsonValue]
"""A field's `schema`, without annotations, and its `required` flag."""

type PayloadShapes = Mapping[str, Mapping[str, FieldShape]]
"""Field shapes by event type and field name."""

_ANNOTATIONS = ("title", "description", "default")


def get_shapes(leaves: Iterable[Leaf[Payload]]) -> PayloadShapes:
    """Describe the payload fields of each event type, so that two releases can be compared.

    `result[event_type][field_name]` holds the field's JSON Schema and says whether the field is required.
    """
    return {leaf.name: _fields(leaf.payload) for leaf in leaves}


def breaking_changes(before: PayloadShapes, after: PayloadShapes) -> list[str]:
    """Compare two versions of the event payload schemas, and describe each change that breaks consumers."""
    changes: list[str] = []
    for name, fields in before.items():
        if name not in after:
            changes.append(f"{name} was removed")
        else:
            changes += (f"{name}: {change}" for change in _changes(fields, after[name]))
    return changes


def _changes(before: Mapping[str, FieldShape], after: Mapping[str, FieldShape]) -> Iterator[str]:
    for name, field in before.items():
        if name not in after:
            yield f"{name} was removed"
        elif after[name]["schema"] != field["schema"]:
            yield f"{name} changed type"
        elif after[name]["required"] and not field["required"]:
            yield f"{name} became required"
    for name in after.keys() - before.keys():
        if after[name]["required"]:
            yield f"{name} is new and required"


def _fields(payload: type[Payload]) -> dict[str, FieldShape]:
    schema = payload_schema(payload)
    required, fields = schema.get("required"), schema["properties"]
    if not isinstance(fields, dict):
        raise Defect(f"The JSON schema of event payload {payload.__name__} has no properties.")
    names = required if isinstance(required, list) else []
    return {
        name: {"schema": _strip_annotations(item), "required": name in names} for name, item in fields.items()
    }


def _strip_annotations(schema: JsonValue) -> JsonValue:
    if isinstance(schema, dict):
        return {name: _strip_annotations(value) for name, value in schema.items() if name not in _ANNOTATIONS}
    return [_strip_annotations(item) for item in schema] if isinstance(schema, list) else schema
