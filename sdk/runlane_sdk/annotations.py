"""What a workflow can tell from type annotations: whether they fit, and their JSON Schemas."""

import hashlib
import json
from collections.abc import Collection, Iterable, Sequence
from types import NoneType, UnionType
from typing import Annotated, Any, Final, Union, get_args, get_origin

from pydantic import TypeAdapter
from pydantic.json_schema import GenerateJsonSchema, JsonSchemaValue
from pydantic_core import core_schema

_LISTS: Final = (list, tuple, set, frozenset, Sequence, Collection, Iterable)
_DOCUMENTATION: Final = ("title", "description", "examples", "default")


def list_alternatives(annotation: Any) -> list[Any]:
    """Return the members of a union, or else the annotation itself, without `Annotated`."""
    if get_origin(annotation) is Annotated:
        return list_alternatives(get_args(annotation)[0])
    if get_origin(annotation) in (Union, UnionType):
        return [each for member in get_args(annotation) for each in list_alternatives(member)]
    return [NoneType if annotation is None else annotation]


def may_fit(given: Any, wanted: Any) -> bool:
    """Return False only if some value of the type `given` is provably not of the type `wanted`."""
    return all(
        any(_may_fit_one(each, other) for other in list_alternatives(wanted))
        for each in list_alternatives(given)
    )


def _may_fit_one(given: Any, wanted: Any) -> bool:
    if Any in (given, wanted) or (given, wanted) == (int, float):
        return True
    if any(getattr(each, "__module__", "").startswith("pydantic.") for each in (given, wanted)):
        return given is not NoneType  # Such as `AwareDatetime`, which stands for another class.
    try:
        if not issubclass(get_origin(given) or given, get_origin(wanted) or wanted):
            return False
    except TypeError:  # Such as a `Literal` or a `TypedDict`.
        return True
    members = get_args(given)
    wanted_members = get_args(wanted)
    return len(members) != len(wanted_members) or all(map(may_fit, members, wanted_members))


def find_element_type(annotation: Any) -> Any | None:
    """Return the type of a list's elements, or None if the annotation is provably no list."""
    first, *others = list_alternatives(annotation)
    origin = get_origin(first) or first
    if others or first is Any or not isinstance(origin, type):
        return Any
    if origin not in _LISTS:
        return None
    members = [each for each in get_args(first) if each is not ...]
    return members[0] if len(members) == 1 else Any


class _ClosedSchema(GenerateJsonSchema):
    """A task refuses unknown fields, unless their model sets `extra`. So must the API."""

    def model_schema(self, schema: core_schema.ModelSchema) -> JsonSchemaValue:
        result = super().model_schema(schema)
        if "properties" in result and not schema["cls"].model_config.get("extra"):
            result["additionalProperties"] = False
        return result

    def dataclass_schema(self, schema: core_schema.DataclassSchema) -> JsonSchemaValue:
        return {"additionalProperties": False, **super().dataclass_schema(schema)}

    def handle_invalid_for_json_schema(self, schema: Any, error_info: str) -> JsonSchemaValue:
        return {}


def build_schema(annotation: Any) -> dict[str, Any]:
    """Return the JSON Schema of the values that a parameter with this annotation accepts."""
    return TypeAdapter(annotation).json_schema(schema_generator=_ClosedSchema)


def digest_schemas(*schemas: dict[str, Any]) -> str:
    """Return a digest that changes with the fields and types, but not with defaults or documentation."""
    text = json.dumps([_strip(each) for each in schemas], sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()[:12]


def _strip(schema: object) -> object:
    if isinstance(schema, list):
        return [_strip(each) for each in schema]
    if not isinstance(schema, dict):
        return schema
    stripped: dict[str, object] = {}
    for keyword, value in schema.items():
        if keyword in ("properties", "$defs"):  # A field can be named `title`.
            stripped[keyword] = {name: _strip(each) for name, each in value.items()}
        elif keyword == "required":
            stripped[keyword] = sorted(value)
        elif keyword not in _DOCUMENTATION:
            stripped[keyword] = _strip(value)
    return stripped
