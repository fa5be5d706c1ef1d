"""What a workflow can tell from type annotations: whether they fit, and their JSON Schemas."""

import hashlib
import json
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import is_dataclass
from datetime import datetime
from enum import Flag
from functools import reduce
from operator import or_
from types import CodeType, NoneType, UnionType
from typing import Annotated, Any, Final, Literal, TypeVar, Union, get_args, get_origin

from pydantic import AwareDatetime, BaseModel, FutureDatetime, NaiveDatetime, PastDatetime, TypeAdapter
from pydantic.json_schema import GenerateJsonSchema, JsonSchemaValue
from pydantic_core import core_schema
from typing_extensions import is_typeddict

from runlane_sdk.outcomes import Failure

_LISTS: Final = (list, tuple, set, frozenset, Sequence, Collection, Iterable)
_DATETIMES: Final = (AwareDatetime, NaiveDatetime, PastDatetime, FutureDatetime)
_CONTAINERS: Final = (list, tuple, set, frozenset, dict)
_UNORDERED: Final = ("required", "enum", "anyOf", "oneOf")
_UNSIGNED: Final = ("title", "description", "examples", "default", "discriminator", "$defs")


def list_alternatives(annotation: Any) -> list[Any]:
    """Return the members of a union, or else the annotation itself, without `Annotated`."""
    if get_origin(annotation) is Annotated:
        return list_alternatives(get_args(annotation)[0])
    if hasattr(annotation, "__supertype__"):  # A `NewType`.
        return list_alternatives(annotation.__supertype__)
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
    if get_origin(wanted) is Literal:
        if get_origin(given) is Literal:
            return set(get_args(given)) <= set(get_args(wanted))
        return any(_may_fit_one(given, type(each)) for each in get_args(wanted))
    if get_origin(given) is Literal:
        return all(_may_fit_one(type(each), wanted) for each in get_args(given))
    origin, members = _split(given)
    wanted_origin, wanted_members = _split(wanted)
    if any(getattr(each, "__module__", "").startswith("pydantic.") for each in (origin, wanted_origin)):
        return given is not NoneType  # Such as `EmailStr`, which stands for another class.
    try:
        if not issubclass(origin, wanted_origin) or _refuses_fields(wanted_origin, origin):
            return False
    except TypeError:  # Such as a `TypeVar` or a `TypedDict`.
        return not (given is NoneType and isinstance(wanted_origin, type))
    return len(members) != len(wanted_members) or all(map(may_fit, members, wanted_members))


def _split(annotation: Any) -> tuple[Any, list[Any]]:
    """Return the class of an annotation and its type arguments, such as `list` and `[int]`."""
    generic = getattr(annotation, "__pydantic_generic_metadata__", {})
    origin = generic.get("origin") or get_origin(annotation) or annotation
    members = generic.get("args") or get_args(annotation)
    return datetime if origin in _DATETIMES else origin, [each for each in members if each is not ...]


def _refuses_fields(base: Any, subclass: Any) -> bool:
    """A value is restored as the annotated class, which refuses the fields that a subclass adds."""
    if getattr(base, "model_config", {}).get("extra") in ("allow", "ignore"):
        return False
    return any(
        hasattr(base, fields) and getattr(subclass, fields).keys() - getattr(base, fields).keys()
        for fields in ("model_fields", "__dataclass_fields__")
    )


def find_element_type(annotation: Any) -> Any | None:
    """Return the type of a list's elements, or None if the annotation is provably no list."""
    alternatives = [_split(each) for each in list_alternatives(annotation)]
    if any(isinstance(origin, type) and origin not in (Any, *_LISTS) for origin, _ in alternatives):
        return None
    members = [each for _, members in alternatives for each in members or [Any]]
    return members[0] if len(members) == 1 else Any


def list_stand_ins(annotation: Any, *, is_fan_out: bool) -> set[type]:
    """Return which of `NoneType` and `Failure` a parameter accepts for a job without a result."""
    accepted = list_alternatives(annotation)
    if is_fan_out:
        elements = [find_element_type(each) or Any for each in accepted if each is not NoneType]
        accepted = [each for element in elements for each in list_alternatives(element)]
    return {each for each in (NoneType, Failure) if each in accepted}


def remove_shared_rules(wanted: Any, given: Any) -> Any:
    """Return `wanted` without the validators and constraints that a value of the type `given` has passed."""
    passed = list(_list_parts(given))

    def remove(annotation: Any) -> Any:
        origin = get_origin(annotation)
        members = get_args(annotation)
        if origin is Annotated:
            rules = [each for each in members[1:] if each not in passed]
            return Annotated[remove(members[0]), *rules] if rules else remove(members[0])
        if origin in (Union, UnionType):
            return Union[tuple(map(remove, members))]  # noqa: UP007
        if origin in (*_LISTS, dict, Mapping) and members:
            return origin[tuple(map(remove, members))]
        # These can hide validators, and no value shows that it has such a type.
        is_opaque = is_typeddict(annotation) or hasattr(annotation, "__value__")
        return Any if is_opaque and annotation in passed else annotation

    return remove(wanted)


def is_open(annotation: Any) -> bool:
    """Return whether an annotation leaves a type open, as `Any`, `dict` and `list[Any]` do."""
    return any(each in (Any, object, dict, Mapping, *_LISTS) for each in _list_parts(annotation))


def _list_parts(annotation: Any) -> Iterator[Any]:
    yield annotation
    for member in get_args(annotation):
        yield from _list_parts(member)


def is_instance(value: Any, annotation: Any) -> bool:
    """Return whether a value certainly has a type, so that it needs neither conversion nor validation."""
    origin = get_origin(annotation) or annotation
    members = get_args(annotation)
    if annotation in (Any, object) or isinstance(annotation, TypeVar):
        return True
    if origin in (Union, UnionType):
        return any(is_instance(value, each) for each in members)
    if origin in (dict, Mapping) and isinstance(value, dict):
        keys, items = members or (Any, Any)
        return all(is_instance(key, keys) and is_instance(each, items) for key, each in value.items())
    if origin in _LISTS and isinstance(value, origin):
        if origin is tuple and members and members[-1] is not ...:
            return len(value) == len(members) and all(map(is_instance, value, members))
        return not members or all(is_instance(each, members[0]) for each in value)
    if isinstance(annotation, type) and (issubclass(annotation, BaseModel) or is_dataclass(annotation)):
        return isinstance(value, annotation)
    return type(value) is annotation


class FlagSchema(GenerateJsonSchema):
    """pydantic lists the members of an `enum.Flag` as its only values, but they can be combined."""

    def enum_schema(self, schema: core_schema.EnumSchema) -> JsonSchemaValue:
        result = super().enum_schema(schema)
        if issubclass(schema["cls"], Flag):
            del result["enum"]
            result |= {"type": "integer", "minimum": 0}
            result["maximum"] = reduce(or_, (each.value for each in schema["cls"].__members__.values()), 0)
        return result


class _ClosedSchema(FlagSchema):
    """A task refuses unknown fields, unless their model sets `extra`. So must the API."""

    def model_schema(self, schema: core_schema.ModelSchema) -> JsonSchemaValue:
        result = super().model_schema(schema)
        if "properties" in result and not schema["cls"].model_config.get("extra"):
            result["additionalProperties"] = False
        return result

    def dataclass_schema(self, schema: core_schema.DataclassSchema) -> JsonSchemaValue:
        return {"additionalProperties": False, **super().dataclass_schema(schema)}

    def field_is_required(self, field: Any, total: bool) -> bool:
        """The server cannot call a factory such as `uuid4`, and each step would get another value."""
        is_generated = field["schema"].get("default_factory", list) not in _CONTAINERS
        return is_generated or super().field_is_required(field, total)

    def get_default_value(self, schema: Any) -> Any:
        factory = schema.get("default_factory")
        return factory() if factory in _CONTAINERS else super().get_default_value(schema)

    def handle_invalid_for_json_schema(self, schema: Any, error_info: str) -> JsonSchemaValue:
        return {}


def build_schema(annotation: Any) -> dict[str, Any]:
    """Return the JSON Schema of the values that a parameter with this annotation accepts."""
    return TypeAdapter(annotation).json_schema(schema_generator=_ClosedSchema)


URL_SCHEMES: Final = "x-schemes"
"""The keyword under which an input's schema lists the schemes that a URL may have."""
DIGIT_LIMITS: Final = {"max_digits": "x-max-digits", "decimal_places": "x-decimal-places"}
"""The keywords of a `Decimal`'s limits, by pydantic's names."""


class _InputSchema(_ClosedSchema):
    """pydantic describes `HttpUrl` like any other URL, and omits the digits that a `Decimal` may have."""

    def decimal_schema(self, schema: core_schema.DecimalSchema) -> JsonSchemaValue:
        result = super().decimal_schema(schema)
        number, _text = result["anyOf"]
        number |= {keyword: schema.get(name) for name, keyword in DIGIT_LIMITS.items() if name in schema}
        return result

    def url_schema(self, schema: core_schema.UrlSchema) -> JsonSchemaValue:
        result = super().url_schema(schema)
        schemes = schema.get("allowed_schemes")
        return result | {URL_SCHEMES: list(schemes)} if schemes else result


def build_input_schema(annotation: Any) -> dict[str, Any]:
    """Like `build_schema`, with rules that are no part of a task's signature."""
    return TypeAdapter(annotation).json_schema(schema_generator=_InputSchema)


KEY_TYPE: Final = "x-key-type"
"""The keyword under which a declared schema names the Python type of a `dict`'s keys, if that is a scalar."""


class _DeclaredSchema(_ClosedSchema):
    """Says what a function can be given. Unlike the server, its process can call a default factory."""

    def typed_dict_schema(self, schema: core_schema.TypedDictSchema) -> JsonSchemaValue:
        result = super().typed_dict_schema(schema)
        config = getattr(schema.get("cls"), "__pydantic_config__", {})
        return result if config.get("extra") else {"additionalProperties": False, **result}

    def dataclass_schema(self, schema: core_schema.DataclassSchema) -> JsonSchemaValue:
        result = super().dataclass_schema(schema)
        if getattr(schema["cls"], "__pydantic_config__", {}).get("extra") == "ignore":
            del result["additionalProperties"]
        return result

    def dict_schema(self, schema: core_schema.DictSchema) -> JsonSchemaValue:
        # JSON writes every key as text, so its schema does not tell `dict[int, X]` from `dict[str, X]`.
        result = super().dict_schema(schema)
        key_type = schema.get("keys_schema", {}).get("type")
        return result | {KEY_TYPE: key_type} if key_type in ("str", "int", "float", "bool") else result

    def field_is_required(self, field: Any, total: bool) -> bool:
        return not _is_constant(field["schema"].get("default_factory")) and super().field_is_required(
            field, total
        )

    def get_default_value(self, schema: Any) -> Any:
        factory = schema.get("default_factory")
        return factory() if _is_constant(factory) else super().get_default_value(schema)


def _is_constant(factory: Any) -> bool:
    """Return whether a default factory provably makes the same value each time, as `lambda: ["en"]` does."""
    if code := getattr(factory, "__code__", None):
        has_inner_code = any(isinstance(each, CodeType) for each in code.co_consts)
        return not (code.co_names or code.co_freevars or code.co_argcount or has_inner_code)
    if isinstance(factory, type) and (issubclass(factory, BaseModel) or is_dataclass(factory)):
        return '"required"' not in json.dumps(build_schema(factory))
    return False


def build_declared_schema(annotation: Any) -> dict[str, Any]:
    """Like `build_schema`, for deciding whether another version's values fit this type."""
    return TypeAdapter(annotation).json_schema(schema_generator=_DeclaredSchema)


def digest_schemas(*schemas: dict[str, Any]) -> str:
    """Return a digest of the fields and types. Their order, defaults and documentation do not change it."""
    return _digest([digest_part(schema, digest_models(schema)) for schema in schemas])


def digest_models(schema: Mapping[str, Any]) -> dict[str, str]:
    """Return a digest for each reference in a schema, which stands for its model's content, not its name."""
    models = {f"#/$defs/{name}": each for name, each in schema.get("$defs", {}).items()}
    references: dict[str, str] = {}
    for _ in models:  # Each round looks one model deeper.
        previous = references
        references = {name: digest_part(each, previous) for name, each in models.items()}
        if references == previous:
            break
    return references


def digest_part(schema: Mapping[str, Any], references: Mapping[str, str]) -> str:
    """Return the digest of a part of a schema, given the `digest_models` of the whole."""
    return _digest(_strip(schema, references))


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:12]


def _strip(schema: object, references: Mapping[str, str]) -> object:
    if isinstance(schema, list):
        return [_strip(each, references) for each in schema]
    if not isinstance(schema, dict):
        return schema
    stripped: dict[str, object] = {}
    for keyword, value in schema.items():
        if keyword == "properties":  # A field can be named `title`.
            stripped[keyword] = {name: _strip(each, references) for name, each in value.items()}
        elif keyword == "$ref":
            stripped[keyword] = references.get(value)
        elif keyword in _UNORDERED:
            stripped[keyword] = sorted(_digest(_strip(each, references)) for each in value)
        elif keyword not in _UNSIGNED:
            stripped[keyword] = _strip(value, references)
    return stripped
