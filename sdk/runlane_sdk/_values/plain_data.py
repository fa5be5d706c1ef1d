"""Which classes can pass between steps. A snapshot restores an object by setting its fields, and no more.

Source: `docs/guides/workflows/values.md`, "Return plain data".
"""

import dataclasses
from collections.abc import Collection, Iterator
from functools import lru_cache
from typing import Any, Final, get_origin

from pydantic import BaseModel, PydanticSchemaGenerationError, Secret, SecretBytes, SecretStr, TypeAdapter

from runlane_sdk._values.codec import PLAIN_DATA_REMEDY

_HARMLESS_SLOTS: Final = {*BaseModel.__slots__, "__weakref__"}
_BUILT_IN: Final = (str, int, float, dict, list, tuple, set, frozenset)


@lru_cache(maxsize=1024)
def has_hidden_state(cls: type) -> bool:
    """Return whether a model or dataclass keeps state besides its fields, as the row of an ORM does."""
    if issubclass(cls, BaseModel):
        fields = set(cls.__pydantic_fields__)
    elif dataclasses.is_dataclass(cls):
        fields = {each.name for each in dataclasses.fields(cls)}
    else:
        return False
    for base in cls.__mro__:
        slots = vars(base).get("__slots__", ())
        names = {slots} if isinstance(slots, str) else set(slots)
        if (
            "_sa_class_manager" in vars(base) or names - fields - _HARMLESS_SLOTS
        ):  # SQLAlchemy sets the first.
            return True
    return False


def describe_hidden_state(cls: type) -> str:
    return (
        f"{cls.__name__} is not plain data: like a database row, it has state besides its fields, which "
        f"another process would lack. {PLAIN_DATA_REMEDY}"
    )


def list_class_problems(classes: Collection[type], *, is_result: bool) -> Iterator[str]:
    """Say why values with these classes cannot reach another step.

    An input or a signal that would lose a field is refused when it is sent. For a result, that is too late.
    """
    for cls in sorted(classes, key=lambda each: each.__qualname__):
        if has_hidden_state(cls):
            yield describe_hidden_state(cls)
        elif is_result and hasattr(cls, "__pydantic_fields__"):
            yield from _list_lost_fields(cls)


def _list_lost_fields(cls: Any) -> Iterator[str]:
    decorators = cls.__pydantic_decorators__
    has_setup = getattr(cls, "__pydantic_post_init__", None) or hasattr(cls, "__post_init__")
    if has_setup or decorators.model_validators or decorators.model_serializers:  # They can fill any field.
        return
    own_rules = (*decorators.field_validators.values(), *decorators.field_serializers.values())
    handled = {name for each in own_rules for name in each.info.fields}
    for name, field in cls.__pydantic_fields__.items():
        where = f"{cls.__name__}.{name}"
        if name in handled or "*" in handled:
            continue
        if field.exclude is True:
            yield f"{where} has exclude=True, so later steps would not get it. Remove that, or the field."
        elif field.metadata:
            continue
        elif (get_origin(field.annotation) or field.annotation) in (Secret, SecretStr, SecretBytes):
            yield f"{where} is a secret, which would arrive masked. Look it up in the step that uses it."
        elif _is_arbitrary(field.annotation):
            yield f"{where} is a {field.annotation.__name__}, which is not plain data. {PLAIN_DATA_REMEDY}"


def _is_arbitrary(annotation: Any) -> bool:
    """Return whether pydantic accepts a class only because of `arbitrary_types_allowed`."""
    if not isinstance(annotation, type) or issubclass(annotation, (*_BUILT_IN, BaseModel)):
        return False
    try:
        TypeAdapter(annotation)
    except PydanticSchemaGenerationError:
        return True
    return False
