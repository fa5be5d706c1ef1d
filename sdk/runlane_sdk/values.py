"""The one way in which inputs, results, sent values and events become JSON, and are restored from it.

A value is checked where it is written: it must fit in the database, and its type must restore it unchanged.
"""

import json
from collections.abc import ItemsView, Iterator, KeysView, Mapping, ValuesView
from contextlib import suppress
from copy import deepcopy
from dataclasses import is_dataclass
from inspect import formatannotation
from typing import Any, ClassVar, Protocol, TypeAlias

from pydantic import BaseModel, TypeAdapter, ValidationError

from runlane_sdk.annotations import is_instance
from runlane_sdk.codec import MAX_VALUE_BYTES, Codec, to_json
from runlane_sdk.errors import InvalidInput
from runlane_sdk.json_limits import MAX_DEPTH, find_unstorable
from runlane_sdk.round_trip import (
    drop_derived,
    list_parts,
    require_unchanged,
    require_unmasked,
    sort_sets,
    store,
)
from runlane_sdk.untyped import Untyped, add_tags, has_tags, remove_tags


class Dataclass(Protocol):
    __dataclass_fields__: ClassVar[dict[str, Any]]


Fields: TypeAlias = Mapping[str, object] | BaseModel | Dataclass
"""What can become a JSON object, such as a run's input or an event's data."""


class WrongType(InvalidInput):
    """A value does not have its declared type."""


class ValueType:
    """The type with which a value is written.

    Args:
        annotation: The type, or `Untyped` if none is declared.
        may_tag: Whether a part that the annotation leaves open, such as a model in a plain `dict`, may be
            stored with the name of its type. Otherwise it is refused.
    """

    def __init__(self, annotation: Any, *, may_tag: bool = False) -> None:
        self.annotation = annotation
        self.codec = Codec[Any](annotation)
        self._may_tag = may_tag

    def restore(self, stored: object) -> Any:
        """Return the value that these JSON values stand for, or raise `ValueError`."""
        text = json.dumps(stored)
        if self._may_tag and has_tags(text):
            remove_tags(stored)  # The server must be able to read it too, without the classes.
            value = remove_tags(stored, with_classes=True)
            return value if is_instance(value, self.annotation) else _as_list(self.codec.convert(value))
        return _as_list(self.codec.decode(text))

    def dump(self, value: object, subject: str, code: str = "") -> Any:
        """Return the JSON values to store. `subject` names the value in errors, such as `result`.

        Raises:
            WrongType: It is not of this type (`code`, by default `work.<subject>`).
            InvalidInput: It cannot be stored, or would arrive changed (`work.<subject>`).
        """
        value = read_iterators(value, subject)
        try:
            return self._verify(value, self._get_usual_form(value, subject), subject, code)
        except InvalidInput:
            for form in self._list_other_forms(value):
                with suppress(InvalidInput):
                    return self._verify(value, dump_plain(form, subject), subject, code)
            raise

    def dump_raw(self, value: object, subject: str, code: str) -> Any:
        """Like `dump`, but a `dict` can stand for a model. Its validators then run in the worker."""
        if has_models(value):
            return self.dump(value, subject, code)
        value = read_iterators(value, subject)
        try:
            converted = self.codec.convert(deepcopy(value))
        except ValidationError:
            return self.dump(value, subject, code)
        try:
            return self._verify(converted, dump_plain(value, subject), subject, code)
        except InvalidInput:  # For example, a default factory has filled a field.
            return self.dump(converted, subject, code)

    def _get_usual_form(self, value: object, subject: str) -> Any:
        if self.annotation is Untyped and not (self._may_tag and has_models(value)):
            return dump_plain(add_tags(value), subject)
        plain = dump_plain(value, subject)
        if self._could_choose_class(plain):
            detail = f"The {subject} has a key that Runlane reserves. Return it in a plain dict or list."
            raise InvalidInput(detail, code=f"work.{subject}")
        return plain

    def _could_choose_class(self, plain: object) -> bool:
        """Data from outside can imitate a tag. `add_tags` must escape it before anything restores it."""
        return self._may_tag and has_tags(json.dumps(plain))

    def _verify(self, value: object, stored: object, subject: str, code: str) -> Any:
        if subject != "result":  # Every other value can meet a JSON Schema, which lacks these fields.
            stored = drop_derived(value, stored)
        try:
            restored = self.restore(store(stored))
        except Exception as error:  # A validator can raise anything.
            detail = (
                f"The {subject} is no {formatannotation(self.annotation)}. Correct it, or its annotation."
            )
            if self.annotation is Untyped:
                detail = f"The {subject} cannot be restored from JSON. Annotate its exact type."
            code = code or f"work.{subject}"
            if isinstance(error, ValidationError):
                raise WrongType.from_validation(error, detail, code) from None
            raise WrongType(detail, code=code) from error
        require_unchanged(value, restored, subject)
        return stored

    def _list_other_forms(self, value: object) -> Iterator[object]:
        """Yield other ways to write a value that pydantic's usual JSON does not restore."""
        if any(isinstance(each, Iterator) for each in list_parts(value)):  # The first try has consumed it.
            return
        if has_models(value):
            # A validator may refuse a default, which it never saw. An alias may apply only to the output.
            for by_alias in (True, False):
                with suppress(ValueError):
                    plain = TypeAdapter(Any).dump_python(
                        value, mode="json", by_alias=by_alias, exclude_defaults=True, round_trip=True
                    )
                    if not self._could_choose_class(plain):
                        yield sort_sets(value, plain)
        if self._may_tag:
            with suppress(RecursionError):
                yield add_tags(value, with_classes=True)


def _as_list(value: Any) -> Any:
    """Replace a generator, or a view such as `dict.values()`, with the list that its reader gets."""
    return list(value) if isinstance(value, Iterator | KeysView | ValuesView | ItemsView | range) else value


def read_iterators(value: Any, subject: str, depth: int = 0) -> Any:
    """Apply `_as_list` throughout plain dicts and lists, so that what a generator yields can be checked."""
    if type(value) in (str, int, float):
        return value
    if depth > MAX_DEPTH:
        detail = f"The {subject} must not contain itself, or be nested deeper than {MAX_DEPTH} levels."
        raise InvalidInput(detail, code=f"work.{subject}")
    if type(value) is dict:
        return {key: read_iterators(each, subject, depth + 1) for key, each in value.items()}
    value = _as_list(value)
    return [read_iterators(each, subject, depth + 1) for each in value] if type(value) is list else value


def has_models(value: object) -> bool:
    """Return whether a value is or contains a model or dataclass, whose validators have already run."""
    return any(isinstance(each, BaseModel) or is_dataclass(each) for each in list_parts(value))


def dump_plain(value: object, subject: str) -> Any:
    """Convert a value to the same JSON values in every process, without checking what a reader restores.

    Raises:
        InvalidInput: It has a secret, exceeds 256 KiB or cannot be stored (`work.<subject>`).
    """
    text = to_json(value, subject, MAX_VALUE_BYTES)
    require_unmasked(value, text, subject)
    plain = json.loads(text)
    for path, problem in find_unstorable(plain, path=subject):
        detail = f"Cannot store the value of {path:.200} in the database. {problem}"
        raise InvalidInput(detail, code=f"work.{subject}")
    return sort_sets(value, plain)


def dump_undeclared(value: object, subject: str) -> Any:
    """Like `dump_plain`, but the class of each model or dataclass must restore it unchanged."""
    plain = dump_plain(value, subject)
    if not has_models(value):
        return plain
    if isinstance(value, Mapping):
        return {key: dump_undeclared(each, subject) for key, each in zip(plain, value.values(), strict=True)}
    if isinstance(value, list | tuple):
        return [dump_undeclared(each, subject) for each in value]
    return ValueType(type(value)).dump(value, subject)


def dump_fields(value: Fields, subject: str) -> dict[str, Any]:
    """Like `dump_undeclared`, for a value that must become a JSON object."""
    if isinstance(plain := dump_undeclared(value, subject), dict):
        return plain
    detail = f"The {subject} is a {type(value).__name__}. Pass a dict, or a model or dataclass with fields."
    raise InvalidInput(detail, code=f"work.{subject}")
