"""Results of domain functions that the API returns as they are, so that their fields are declared once."""

from dataclasses import field, fields
from functools import cache
from typing import Any, cast, dataclass_transform

from pydantic import ConfigDict, TypeAdapter
from pydantic.dataclasses import dataclass

_CONFIG = ConfigDict(json_schema_serialization_defaults_required=True)


def described(description: str, **options: Any) -> Any:
    """Declare a field with a description for the API reference. `options` are those of `field`."""
    return field(metadata={"description": description}, **options)


def internal() -> Any:
    """Declare a field that API responses omit."""
    return field(metadata={"exclude": True})


@dataclass_transform(frozen_default=True, field_specifiers=(described, internal))
def read_model[T](cls: type[T]) -> type[T]:
    """Make a frozen, validated dataclass. Its name, docstring and fields are part of the public API."""
    return cast("type[T]", dataclass(cls, frozen=True, slots=True, config=_CONFIG))


def get_values(model: Any) -> dict[str, Any]:
    """Return the fields by name. Unlike `asdict`, this leaves nested values as they are."""
    return {each.name: getattr(model, each.name) for each in fields(model)}


@cache
def get_adapter(model: type) -> TypeAdapter[Any]:
    """Return the validator and serializer of a read model or a pydantic model."""
    return TypeAdapter(model)


def to_json(value: object) -> Any:
    """Convert a model to JSON values, as in an API response."""
    model: type = type(value)
    return get_adapter(model).dump_python(value, mode="json")


def from_json[T](model: type[T], data: object) -> T:
    """Validate JSON values as a model."""
    return cast("T", get_adapter(cast("type", model)).validate_python(data))
