"""The JSON form of arguments and results that have no annotation.

Nothing tells the reader that a string was a `datetime`, so such a value is stored with its type's name:
`{"__runlane_type__": "date", "value": "2026-01-31"}`. JSON values are stored as they are.
"""

from collections import deque
from collections.abc import Iterator, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from types import NoneType, UnionType
from typing import Annotated, Any, Final, Union, get_args, get_origin
from uuid import UUID

from pydantic import AfterValidator, PlainSerializer, ValidationInfo
from pydantic_core import to_json, to_jsonable_python

from runlane_sdk._values.codec import Codec

_TAG: Final = "__runlane_type__"
_SCALARS: Final = {
    each.__name__: Codec[Any](each) for each in (bytes, date, datetime, Decimal, time, timedelta, UUID)
}
_COLLECTIONS: Final = {each.__name__: each for each in (dict, frozenset, set)}


def add_tags(value: Any) -> Any:
    """Tag the parts of a value whose types JSON lacks. Whatever remains is left to the round-trip check."""
    if isinstance(value, list | tuple | deque | Iterator):
        return [add_tags(each) for each in value]
    if isinstance(value, Mapping):
        if _TAG in value or not all(isinstance(key, str) for key in value):
            return {_TAG: "dict", "value": [[add_tags(key), add_tags(each)] for key, each in value.items()]}
        return {key: add_tags(each) for key, each in value.items()}
    if isinstance(value, set | frozenset):  # Sorted, so that a repeated call matches its idempotency key.
        name = "set" if isinstance(value, set) else "frozenset"
        return {_TAG: name, "value": add_tags(sorted(value, key=repr))}
    name = type(value).__name__
    return {_TAG: name, "value": value} if name in _SCALARS else value


def remove_tags(value: Any) -> Any:
    """Undo `add_tags` on parsed JSON, or raise `ValueError`."""
    if isinstance(value, list):
        return [remove_tags(each) for each in value]
    if not isinstance(value, dict):
        return value
    if _TAG not in value:
        return {key: remove_tags(each) for key, each in value.items()}
    try:
        if value[_TAG] in _COLLECTIONS:
            return _COLLECTIONS[value[_TAG]](remove_tags(value["value"]))
        return _SCALARS[value[_TAG]].decode(to_json(value["value"]).decode())
    except (KeyError, TypeError):  # For example, a tuple in a set has become a list.
        raise ValueError(f"Cannot restore this {value[_TAG]!s:.80}. Annotate its exact type.") from None


def has_tags(text: str) -> bool:
    """Return whether JSON text has a part that `add_tags` has tagged."""
    return f'"{_TAG}":' in text


def list_members(stored: Any) -> list[Any] | None:
    """Return the members of a stored list or set, with their tags, or None for any other value."""
    if isinstance(stored, dict) and stored.get(_TAG) in ("set", "frozenset"):
        stored = stored.get("value")
    return stored if isinstance(stored, list) else None


def as_plain_json(stored: Any) -> Any:
    """Return a stored value without its tags, as an annotation expects it, or raise `ValueError`."""
    return to_jsonable_python(remove_tags(stored), bytes_mode="base64")


def is_json_type(annotation: Any) -> bool:
    """Return whether the values of an annotation are the same after they were stored as JSON."""
    origin, members = get_origin(annotation), get_args(annotation)
    if origin is dict:
        return members[0] is str and is_json_type(members[1]) if members else True
    if origin in (list, Union, UnionType):
        return all(map(is_json_type, members))
    return annotation in (None, NoneType, bool, int, float, str, list, dict, Any)


def _restore(value: Any, info: ValidationInfo) -> Any:
    return remove_tags(value) if info.mode == "json" else value


Untyped: Final[Any] = Annotated[Any, AfterValidator(_restore), PlainSerializer(add_tags, when_used="json")]
"""Stands in for a missing annotation."""
