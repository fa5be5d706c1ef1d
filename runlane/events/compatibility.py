"""Detection of payload changes that would break consumers.

Removing an event or field, changing a field's type and making a field required are breaking changes. Adding
an event or an optional field is not. Source: Event bridge, The contract.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import TypeAlias

from pydantic import JsonValue

from runlane.core.errors import Defect
from runlane.events.leaf import Leaf
from runlane.events.payloads.base import Payload
from runlane.events.schemas import payload_schema

Field: TypeAlias = Mapping[str, JsonValue]
"""A field's `schema`, without annotations, and its `required` flag."""

Shapes: TypeAlias = Mapping[str, Mapping[str, Field]]
"""Field shapes by event type and field name."""

_WORDS = ("title", "description", "default")


def shapes_of(leaves: Iterable[Leaf[Payload]]) -> Shapes:
    """Return the payload shapes of published events. Reserved events have no consumers and are omitted."""
    return {leaf.name: _fields(leaf.payload) for leaf in leaves if not leaf.is_reserved}


def breaking_changes(before: Shapes, after: Shapes) -> list[str]:
    """Describe each change that would break a consumer of `before`."""
    found: list[str] = []
    for name, fields in before.items():
        if name not in after:
            found.append(f"{name} was removed")
        else:
            found += (f"{name}: {change}" for change in _changes(fields, after[name]))
    return found


def _changes(before: Mapping[str, Field], after: Mapping[str, Field]) -> Iterator[str]:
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


def _fields(payload: type[Payload]) -> dict[str, Field]:
    schema = payload_schema(payload)
    required, fields = schema.get("required"), schema["properties"]
    if not isinstance(fields, dict):
        raise Defect(f"The schema of {payload.__name__} has no properties.")
    names = required if isinstance(required, list) else []
    return {name: {"schema": _bare(each), "required": name in names} for name, each in fields.items()}


def _bare(schema: JsonValue) -> JsonValue:
    if isinstance(schema, dict):
        return {name: _bare(value) for name, value in schema.items() if name not in _WORDS}
    return [_bare(each) for each in schema] if isinstance(schema, list) else schema
