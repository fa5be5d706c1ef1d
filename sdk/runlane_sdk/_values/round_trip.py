"""Checks that a payload, result or event reaches its reader unchanged.

Errors name types and paths, never values.
"""

import json
import math
from collections import OrderedDict, deque
from collections.abc import Iterator, Mapping
from dataclasses import fields, is_dataclass
from datetime import datetime
from enum import Enum
from functools import cached_property
from typing import Any, Final

from pydantic import BaseModel, RootModel, Secret, SecretBytes, SecretStr

from runlane_sdk.errors import InvalidInput

_SECRETS: Final = (Secret, SecretStr, SecretBytes)
_MASK: Final = "*" * 10
_MASKED: Final = "A secret would arrive masked. Pass a name by which the reader can look it up."


def as_stored(text: str) -> str:
    """Return JSON text as PostgreSQL's `jsonb` gives it back, with its keys reordered."""
    value = json.loads(
        text,
        object_hook=lambda each: {key: each[key] for key in sorted(each, key=key_order)},
        parse_float=lambda each: float(each) + 0.0,  # It has no negative zero.
    )
    return json.dumps(value)


def store(values: object) -> Any:
    """Like `as_stored`, for JSON values."""
    return json.loads(as_stored(json.dumps(values)))


def in_stored_order(plain: Any) -> Any:
    """Return JSON values with the keys of each object in the order of `jsonb`."""
    if isinstance(plain, dict):
        return {key: in_stored_order(plain[key]) for key in sorted(plain, key=key_order)}
    return [in_stored_order(each) for each in plain] if isinstance(plain, list) else plain


def key_order(key: str) -> tuple[int, str]:
    return len(key.encode(errors="replace")), key


def require_unchanged(sent: object, received: object, subject: str) -> None:
    """Raise `InvalidInput` (`work.<subject>`) unless a value equals the one that was parsed from its JSON.

    In a payload or result, a tuple whose type is not declared may become a list, as in other task queues.
    """
    pending: list[tuple[str, Any, Any]] = [(subject, sent, received)]
    seen = set()  # Private attributes can form cycles.
    while pending:
        path, before, after = pending.pop()
        if before is after or (id(before), id(after)) in seen:
            continue
        seen.add((id(before), id(after)))
        old, new = _members(before), _members(after)
        if old is None or new is None:
            if not _is_equal(before, after):
                raise _changed(subject, path, _describe(before, after))
            continue
        is_listed = subject != "event" and isinstance(before, tuple) and type(after) is list
        if not (
            type(before) is type(after) or (type(after) is dict and isinstance(before, Mapping)) or is_listed
        ):
            raise _changed(subject, path, _describe(before, after))
        if old.keys() != new.keys():
            raise _changed(subject, path, "Its keys or length would change. Annotate keys that are not str.")
        if isinstance(before, OrderedDict) and list(old) != list(new):
            raise _changed(subject, path, "Its keys would be reordered. Pass a list of pairs.")
        pending += [(f"{path}.{key}", value, new[key]) for key, value in old.items()]


def find_changed_attribute(sent: object, received: object) -> str | None:
    """Name an attribute that is no field, and that differs between two values with equal fields.

    A private one that the received object lacks does not count, because that is how a cache begins.
    """
    pending: list[tuple[Any, Any]] = [(sent, received)]
    seen = set()
    while pending:
        before, after = pending.pop()
        if before is after or id(before) in seen:
            continue
        seen.add(id(before))
        rebuilt = get_attributes(after)
        for name, value in get_attributes(before).items():
            if name in rebuilt:
                try:
                    require_unchanged(value, rebuilt[name], "result")
                    continue
                except InvalidInput:
                    pass
            if name in rebuilt or not name.startswith("_"):
                return f"{type(before).__name__}.{name}"
        old, new = _members(before) or {}, _members(after) or {}
        pending += [(each, new[key]) for key, each in old.items() if key in new]
    return None


def get_attributes(value: object) -> dict[str, Any]:
    """Return the attributes of a model or a dataclass that are neither fields nor cached properties."""
    cls = type(value)
    if isinstance(value, BaseModel):
        names = set(type(value).__pydantic_fields__)
    elif is_dataclass(value):
        names = {each.name for each in fields(value)}
    else:
        return {}
    return {
        name: each
        for name, each in getattr(value, "__dict__", {}).items()
        if name not in names
        and not name.startswith("__")
        and not isinstance(getattr(cls, name, None), cached_property)
    }


def require_unmasked(value: object, text: str, subject: str) -> None:
    """Raise `InvalidInput` (`work.<subject>`) if the JSON `text` of an untyped value masks a secret in it."""
    pending, seen = [(subject, value)] if _MASK in text else [], set()
    while pending:
        path, each = pending.pop()
        if isinstance(each, _SECRETS):
            raise _changed(subject, path, _MASKED)
        if id(each) not in seen:
            seen.add(id(each))
            members = dict(enumerate(each)) if isinstance(each, set | frozenset) else _members(each) or {}
            pending += [(f"{path}.{key}", member) for key, member in members.items()]


def sort_sets(value: object, plain: Any) -> Any:
    """Return the JSON values `plain` of a `value` with its sets sorted, as their order differs by process."""
    if not isinstance(plain, dict | list):
        return plain
    if isinstance(value, RootModel):
        return sort_sets(value.root, plain)
    if isinstance(value, set | frozenset) and isinstance(plain, list):
        return sorted(sort_sets(list(value), plain), key=json.dumps)
    members = {str(key): member for key, member in (_members(value) or {}).items()}
    if isinstance(plain, dict):
        return {key: sort_sets(members.get(key), each) for key, each in plain.items()}
    return [sort_sets(members.get(str(index)), each) for index, each in enumerate(plain)]


def drop_derived(value: object, plain: Any) -> Any:
    """Return the JSON values `plain` of a `value` without its dataclasses' fields that have `init=False`."""
    members = {str(key): member for key, member in (_members(value) or {}).items()}
    if isinstance(plain, dict):
        derived = [each.name for each in fields(value) if not each.init] if is_dataclass(value) else []
        return {
            key: drop_derived(members.get(key), each) for key, each in plain.items() if key not in derived
        }
    if isinstance(plain, list):
        return [drop_derived(members.get(str(index)), each) for index, each in enumerate(plain)]
    return plain


def list_parts(value: object) -> Iterator[object]:
    """Yield a value and everything in it, at any depth."""
    pending = [value]
    seen = set()
    while pending:
        if id(each := pending.pop()) not in seen:
            seen.add(id(each))
            yield each
            pending += each if isinstance(each, set | frozenset) else (_members(each) or {}).values()


def _members(value: Any) -> Mapping[Any, object] | None:
    """Return a container's members by name or index. Its own `==` may ignore some of them."""
    if type(value) in (str, int, float):
        return None
    if isinstance(value, Mapping):
        return value
    if isinstance(value, list | tuple | deque):
        return dict(enumerate(value))
    if isinstance(value, BaseModel):
        declared = {
            each.alias or name: vars(value).get(name)
            for name, each in type(value).__pydantic_fields__.items()
        }
        return declared | (value.model_extra or {}) | (value.__pydantic_private__ or {})
    if is_dataclass(value):
        return {each.name: getattr(value, each.name, None) for each in fields(value)}
    return None


def _is_equal(before: Any, after: Any) -> bool:
    if isinstance(before, datetime) and isinstance(after, datetime):
        return before.isoformat() == after.isoformat()  # `==` is False in an hour that a time zone repeats.
    if isinstance(before, float) and math.isnan(before):
        return isinstance(after, float) and math.isnan(after)
    if isinstance(before, Iterator):  # Encoding has consumed it.
        return True
    if (
        type(before) is type(after)
        and before.__eq__(after) is NotImplemented
        and not isinstance(before, Enum)
    ):
        return True  # A class with its own serializer and no `==` cannot be checked.
    is_equal = before == after
    return bool(
        is_equal.all(axis=None) if hasattr(is_equal, "all") else is_equal
    )  # Arrays compare by element.


def _describe(before: object, after: object) -> str:
    if isinstance(before, _SECRETS):
        return _MASKED
    if type(before) is type(after):
        return (
            "Its value would change. Check its aliases, serializers, validators and `exclude`. A validator "
            "must leave its own output as it is, so convert units in a step, or pass a dict."
        )
    return (
        f"Its type would change from {type(before).__name__} to {type(after).__name__}. "
        "Annotate its exact type, or convert it first."
    )


def _changed(subject: str, path: str, problem: str) -> InvalidInput:
    detail = f"The {subject} would change when it is stored as JSON."
    return InvalidInput(detail, code=f"work.{subject}", fields={path[:200]: problem})
