"""Which classes can pass between steps. A snapshot restores an object by setting its fields, and no more.

Source: `docs/guides/workflows/values.md`, "Return plain data".
"""

import dataclasses
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Annotated, Any, Final, Literal, get_args, get_origin, get_type_hints

from pydantic import BaseModel, PydanticSchemaGenerationError, Secret, SecretBytes, SecretStr, TypeAdapter
from pydantic.fields import FieldInfo

from runlane_sdk._values.codec import PLAIN_DATA_REMEDY, Codec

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
        f"{cls.__name__} is not plain data: it has state besides its fields, as a database row does, which "
        f"another process would lack. {PLAIN_DATA_REMEDY}"
    )


def list_type_problems(codec: Codec[Any], *, is_result: bool) -> Iterator[str]:
    """Say why values of a type cannot reach another step.

    An input or a signal that would lose a field is refused when it is sent. For a result, that is too late.
    """
    if is_result:
        yield from _list_lost_parts(codec.annotation, "It")
    for cls in sorted(codec.classes, key=lambda each: each.__qualname__):
        if has_hidden_state(cls):
            yield describe_hidden_state(cls)
        elif is_result:
            yield from _list_lost_fields(cls)


def _list_lost_fields(cls: Any) -> Iterator[str]:
    decorators = getattr(cls, "__pydantic_decorators__", BaseModel.__pydantic_decorators__)
    if decorators.model_serializers:  # It decides the form of every field.
        return
    serialized = {name for each in decorators.field_serializers.values() for name in each.info.fields}
    validated = {name for each in decorators.field_validators.values() for name in each.info.fields}
    modes = {each.info.mode for each in decorators.model_validators.values()}
    has_setup = modes or getattr(cls, "__pydantic_post_init__", None) or hasattr(cls, "__post_init__")
    for name, field in _get_fields(cls).items():
        where = f"{cls.__name__}.{name}"
        if field.exclude is True:  # It arrives only if the class derives it again.
            is_derived = modes - {"after"} if field.is_required() else has_setup or validated & {name, "*"}
            if not is_derived:
                yield f"{where} has exclude=True, so later steps would not get it. Remove that, or the field."
        elif not serialized & {name, "*"}:
            yield from _list_lost_parts(field.rebuild_annotation(), where)


def _get_fields(cls: Any) -> Mapping[str, FieldInfo]:
    if hasattr(cls, "__pydantic_fields__"):
        return dict(cls.__pydantic_fields__)
    with suppress(NameError):  # It is defined in a function, and names another such class.
        hints = get_type_hints(cls, include_extras=True)
        fields = dataclasses.fields(cls) if dataclasses.is_dataclass(cls) else ()
        return {each.name: FieldInfo.from_annotated_attribute(hints[each.name], each) for each in fields}
    return {}


def _list_lost_parts(annotation: Any, where: str) -> Iterator[str]:
    origin = get_origin(annotation) or annotation
    members = get_args(annotation)
    if origin is Annotated:
        if not any(hasattr(each, "__get_pydantic_core_schema__") for each in members[1:]):  # A serializer.
            yield from _list_lost_parts(members[0], where)
    elif origin in (Secret, SecretStr, SecretBytes):
        yield f"{where} has a secret, which would arrive masked. Look it up in the step that uses it."
    elif origin in (type, Callable) or _is_arbitrary(annotation):
        yield f"{where} has the type {origin.__name__}, which is not plain data. {PLAIN_DATA_REMEDY}"
    elif origin is not Literal:
        for member in members:
            yield from _list_lost_parts(member, where)


def _is_arbitrary(annotation: Any) -> bool:
    """Return whether pydantic accepts a class only because of `arbitrary_types_allowed`."""
    if not isinstance(annotation, type) or issubclass(annotation, (*_BUILT_IN, BaseModel)):
        return False
    if dataclasses.is_dataclass(annotation):  # Its fields are judged one by one.
        return False
    try:
        TypeAdapter(annotation)
    except PydanticSchemaGenerationError:
        return True
    return False
