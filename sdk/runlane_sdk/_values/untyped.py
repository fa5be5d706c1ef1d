"""The stored form of the arguments and results of tasks that have no annotation.

Nothing tells the reader that a string was a `datetime`, so such a value is *wrapped* with its snapshot. JSON
values are stored as they are, unless they look like a wrapper.
"""

import json
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from types import NoneType, UnionType
from typing import Annotated, Any, Final, Union, get_args, get_origin
from uuid import UUID

from pydantic import AfterValidator, PlainSerializer, ValidationInfo
from pydantic_core import to_json

from runlane_sdk._values.codec import MAX_TASK_VALUE_BYTES, describe_excess, to_plain
from runlane_sdk._values.round_trip import key_order, list_parts
from runlane_sdk._values.snapshots import JSON_SCALARS, describe_elements, restore_snapshot, take_snapshot
from runlane_sdk.errors import InvalidInput

MAX_WRAPPED_BYTES: Final = 4 * MAX_TASK_VALUE_BYTES
TYPE_KEY: Final = "__runlane_type__"
_WRAPPER: Final = "snapshot"
_SCALARS: Final = {each.__name__ for each in (bytes, date, datetime, Decimal, time, timedelta, UUID)}
_UNREADABLE: Final = (
    f"A part with the key {TYPE_KEY} cannot be read. If an old runlane-sdk wrote it, upgrade that SDK."
)


def wrap(plain: Any, snapshot: str | None = None) -> Any:
    """Return the stored form of JSON values, with their snapshot if they need one."""
    if snapshot or has_type_key(json.dumps(plain)):
        return {TYPE_KEY: _WRAPPER, "value": plain, _WRAPPER: snapshot}
    return plain


def _is_wrapper(stored: object) -> bool:
    return isinstance(stored, dict) and stored.get(TYPE_KEY) == _WRAPPER and "value" in stored


def unwrap(stored: Any) -> Any:
    """Undo `wrap`, without the snapshot."""
    return stored["value"] if _is_wrapper(stored) else stored


def has_type_key(text: str) -> bool:
    """Return whether JSON text has a wrapper, or a part that looks like one."""
    return f'"{TYPE_KEY}":' in text


def dump_untyped(value: Any) -> Any:
    """Return the stored form of a value. What it cannot keep is left to the round-trip check."""
    simple = _simplify(value)
    if not any(map(_needs_snapshot, list_parts(simple))):
        return wrap(simple)
    return wrap(to_plain(_sort_members(simple)), take_snapshot(simple))


def _simplify(value: Any) -> Any:
    """Reduce a value to the standard types, in an order with which a repeated call matches its key."""
    if type(value) in JSON_SCALARS:
        return value
    if isinstance(value, list | tuple | deque | Iterator):
        return [_simplify(each) for each in value]
    if isinstance(value, Mapping):
        simple = {_simplify_key(key): _simplify(each) for key, each in value.items()}
        has_text_keys = all(type(key) is str for key in simple)
        return {key: simple[key] for key in sorted(simple, key=key_order)} if has_text_keys else simple
    if isinstance(value, set | frozenset):
        return (set if isinstance(value, set) else frozenset)(map(_simplify_key, value))
    return value if type(value).__name__ in _SCALARS else to_plain(value)


def _simplify_key(key: Any) -> Any:
    if isinstance(simple := _simplify(key), list | dict):
        raise ValueError(f"A key or a set has a {type(key).__name__}. Annotate its exact type.")  # noqa: TRY004
    return simple


def _needs_snapshot(part: object) -> bool:
    if isinstance(part, dict):
        return not all(type(key) is str for key in part)
    return isinstance(part, set | frozenset) or type(part).__name__ in _SCALARS


def _sort_members(value: Any) -> Any:
    """Replace each set with a list in the order of its snapshot. A fan-out pairs the members of both."""
    if isinstance(value, dict):
        return {key: _sort_members(each) for key, each in value.items()}
    if isinstance(value, set | frozenset):
        value = sorted(value, key=repr)
    return [_sort_members(each) for each in value] if isinstance(value, list) else value


def restore_untyped(stored: Any) -> Any:
    """Undo `dump_untyped`, or raise `ValueError`. The snapshot may name only the standard types."""
    return _replace_wrappers(stored, _restore_wrapper)


def as_plain_json(stored: Any) -> Any:
    """Return a stored value as the JSON values that an annotation expects, or raise `ValueError`."""
    return _replace_wrappers(stored, unwrap)


def _restore_wrapper(wrapper: dict[str, Any]) -> Any:
    snapshot = wrapper.get(_WRAPPER)
    return restore_snapshot(snapshot, (), lambda _: None) if snapshot else wrapper["value"]


def _replace_wrappers(stored: Any, read: Callable[[Any], Any]) -> Any:
    if _is_wrapper(stored):
        return read(stored)
    if isinstance(stored, list):
        return [_replace_wrappers(each, read) for each in stored]
    if not isinstance(stored, dict):
        return stored
    if TYPE_KEY in stored:
        raise ValueError(_UNREADABLE)
    return {key: _replace_wrappers(each, read) for key, each in stored.items()}


def check_task_size(text: str, subject: str) -> None:
    """Raise `InvalidInput` (`work.<subject>`) if the JSON of a task's payload or result is too large.

    The snapshots in it do not count, unless they make it larger than `MAX_WRAPPED_BYTES`.
    """
    size = len(text.encode())
    if MAX_TASK_VALUE_BYTES < size <= MAX_WRAPPED_BYTES and has_type_key(text):
        with suppress(ValueError):
            size = len(to_json(as_plain_json(json.loads(text))))
    if size > MAX_TASK_VALUE_BYTES:
        raise InvalidInput(describe_excess(subject, size, MAX_TASK_VALUE_BYTES), code=f"work.{subject}")


def identify_argument(stored: Any, path: Sequence[str]) -> object:
    """Return the JSON values by which a task's limits apply, given an argument and a path within it.

    Work items store the digest of the result, so its form must never change.
    """
    with suppress(ValueError):
        stored = restore_untyped(stored)
    for name in path:
        stored = stored.get(name) if isinstance(stored, dict) else None
    return _identify(stored)


def _identify(value: Any) -> object:
    if type(value).__name__ in _SCALARS:
        return {TYPE_KEY: type(value).__name__, "value": to_plain(value)}
    if isinstance(value, dict):
        return {str(key): _identify(each) for key, each in value.items()}
    members = _sort_members(value)
    return [_identify(each) for each in members] if isinstance(members, list) else value


def list_members(stored: Any) -> list[Any] | None:
    """Return the stored form of each member of a stored list or set, or None for any other value."""
    if _is_wrapper(stored):
        if not isinstance(stored["value"], list):
            return None
        members = describe_elements(stored["value"], stored.get(_WRAPPER))
        return [wrap(each["element"], _drop_if_json(each.get("snapshot"))) for each in members]
    return stored if isinstance(stored, list) else None


def _drop_if_json(snapshot: str | None) -> str | None:
    return snapshot if snapshot and '{"$":' in snapshot else None


def is_json_type(annotation: Any) -> bool:
    """Return whether the values of an annotation are the same after they were stored as JSON."""
    origin, members = get_origin(annotation), get_args(annotation)
    if origin is dict:
        return members[0] is str and is_json_type(members[1]) if members else True
    if origin in (list, Union, UnionType):
        return all(map(is_json_type, members))
    return annotation in (None, NoneType, bool, int, float, str, list, dict, Any)


def _restore(value: Any, info: ValidationInfo) -> Any:
    return restore_untyped(value) if info.mode == "json" else value


Untyped: Final[Any] = Annotated[
    Any, AfterValidator(_restore), PlainSerializer(dump_untyped, when_used="json")
]
"""Stands in for a missing annotation."""
