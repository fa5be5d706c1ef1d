"""The one way in which inputs, results, sent values and events become JSON, and are restored from it.

A value is checked where it is written: it must fit in the database, and its type must restore it unchanged.
"""

import json
import sys
from collections.abc import ItemsView, Iterator, KeysView, Mapping, ValuesView
from contextlib import suppress
from copy import deepcopy
from dataclasses import is_dataclass
from inspect import formatannotation
from typing import Any, ClassVar, Protocol, TypeAlias

from pydantic import BaseModel, RootModel, TypeAdapter, ValidationError
from pydantic_core import to_jsonable_python

from runlane_sdk._values.annotations import is_instance, list_alternatives
from runlane_sdk._values.codec import MAX_TRANSFER_BYTES, MAX_VALUE_BYTES, Codec, to_json
from runlane_sdk._values.json_limits import MAX_DEPTH, find_unstorable, fits_int64, is_storable_json
from runlane_sdk._values.plain_data import describe_hidden_state, has_hidden_state
from runlane_sdk._values.round_trip import (
    drop_derived,
    find_changed_attribute,
    key_order,
    list_parts,
    require_unchanged,
    require_unmasked,
    sort_sets,
    store,
)
from runlane_sdk._values.snapshots import (
    MAX_SNAPSHOT_BYTES,
    FindModule,
    find_object_class,
    restore_snapshot,
    take_snapshot,
)
from runlane_sdk._values.untyped import Untyped, dump_untyped, has_type_key, wrap
from runlane_sdk.errors import InvalidInput


class Dataclass(Protocol):
    __dataclass_fields__: ClassVar[dict[str, Any]]


Fields: TypeAlias = Mapping[str, object] | BaseModel | Dataclass
"""What can become a JSON object, such as a run's input or an event's data."""


class WrongType(InvalidInput):
    """A value does not have its declared type."""


class ValueType:
    """The type with which a value is written. `annotation` is `Untyped` if none is declared."""

    def __init__(self, annotation: Any) -> None:
        self.annotation = annotation
        self.codec = Codec[Any](annotation)

    def restore(self, stored: object) -> Any:
        """Return the value that these JSON values stand for, or raise `ValueError`."""
        return _as_list(self.codec.decode(json.dumps(stored)))

    def restore_result(
        self, stored: object, snapshot: str | None, find_module: FindModule = sys.modules.get
    ) -> Any:
        """Undo `dump_result`, or raise `ValueError`."""
        return (
            restore_snapshot(snapshot, self.codec.classes, find_module) if snapshot else self.restore(stored)
        )

    def restore_declared(self, snapshot: str) -> Any:
        """Restore a caller's snapshot, which may name only this type's classes, or raise `ValueError`."""
        return restore_snapshot(snapshot, self.codec.classes, lambda _: None)

    def refine(self, validated: Any, snapshot: str | None) -> Any:
        """Return the value of a caller's snapshot if it equals `validated`, and otherwise `validated`.

        The snapshot can thus add what `==` ignores, such as the order of a `dict`, but bypass no validator.
        """
        if snapshot and take_snapshot(validated):
            with suppress(ValueError, InvalidInput):
                exact = self.restore_declared(snapshot)
                require_unchanged(exact, validated, "value")
                texts = {json.dumps(store(dump_plain(each, "value"))) for each in (exact, validated)}
                if len(texts) == 1 and take_snapshot(exact):
                    return exact
        return validated

    def dump_result(self, value: object) -> tuple[Any, str | None]:
        """Return the JSON values of a step's result, and its snapshot unless those restore it exactly.

        The errors are those of `dump`.
        """
        if self._is_plain_json(value):
            return value, None if _has_stored_order(value) else take_snapshot(value)
        value = read_iterators(value, "result")
        self._require_plain(value)
        try:
            exact = self._conform(value)
        except (ValidationError, InvalidInput):
            return self.dump(value, "result"), None
        if not (snapshot := take_snapshot(exact)):
            return self._dump_for_rebuilding(value, exact)
        stored = wrap(_dump_readable(exact))
        if not self.codec.has_validators:  # A reader must not run them again.
            with suppress(ValueError):
                if take_snapshot(self.restore(store(stored))) == snapshot:
                    return stored, None
        self._check_snapshot(exact, snapshot)
        if isinstance(exact, set | frozenset):  # A fan-out pairs the members of both forms.
            stored = wrap(dump_plain(_quote_numbers(sorted(exact, key=repr)), "result"))
        return stored, snapshot

    def _dump_for_rebuilding(self, value: object, exact: object) -> tuple[Any, str | None]:
        """Dump a result with attributes that are no fields. They are stored only if they would be lost."""
        try:
            stored = self.dump(value, "result")
        except InvalidInput:  # For example, `__post_init__` would convert a field again.
            if not (snapshot := take_snapshot(exact, with_attributes=True)):
                raise
            self._check_snapshot(exact, snapshot)
            return wrap(_dump_readable(exact)), snapshot
        if not (name := find_changed_attribute(exact, self.restore(store(stored)))):
            return stored, None
        if not (snapshot := take_snapshot(exact, with_attributes=True)):
            detail = (
                f"The result would change, because {name} is no field. Make it a field, or do not set it."
            )
            raise InvalidInput(detail, code="work.result")
        self._check_snapshot(exact, snapshot)
        return wrap(stored), snapshot

    def _require_plain(self, result: object) -> None:
        """Refuse the classes that the annotation does not show. Its own are judged at the deployment."""
        classes: set[type] = {type(each) for each in list_parts(result)}
        for cls in classes:
            if has_hidden_state(cls) and cls not in self.codec.classes:
                raise InvalidInput(
                    f"The result cannot be stored. {describe_hidden_state(cls)}", code="work.result"
                )

    def _is_plain_json(self, value: object) -> bool:
        """Return whether a result needs no conversion in either direction, which is true of most."""
        if not (
            is_storable_json(value) and (self.annotation is Untyped or is_instance(value, self.annotation))
        ):
            return False
        return not has_type_key(to_json(value, "result", MAX_VALUE_BYTES))

    def _conform(self, value: object) -> object:
        """Give a result its declared type, such as `0` that of a `Decimal`, or a `dict` that of a model."""
        if self.annotation is Untyped or is_instance(value, self.annotation):
            return value
        converted = _as_list(self.codec.convert(value, forbid_extra=True))
        if not has_models(converted):
            require_unchanged(value, converted, "result")
        return converted

    def _check_snapshot(self, value: object, snapshot: str) -> None:
        if len(snapshot) > MAX_SNAPSHOT_BYTES:
            detail = (
                f"With its types, the result has {len(snapshot):,} bytes, and the limit is "
                f"{MAX_SNAPSHOT_BYTES:,}. Return plain dicts or lists instead of so many objects."
            )
            raise InvalidInput(detail, code="work.result")
        try:
            restored = self.restore_result(None, snapshot)
        except ValueError as error:
            raise InvalidInput(f"The result cannot be restored. {error}", code="work.result") from None
        if restored != value:  # A similar class may have been found in place of its own.
            require_unchanged(value, restored, "result")

    def dump(self, value: object, subject: str, code: str = "") -> Any:
        """Return the JSON values to store. `subject` names the value in errors, such as `result`.

        Raises:
            WrongType: It is not of this type (`code`, by default `work.<subject>`).
            InvalidInput: It cannot be stored, or would arrive changed (`work.<subject>`).
        """
        if subject == "result" and self._is_plain_json(value):
            return value
        value = read_iterators(value, subject)
        try:
            return self._verify(value, self._get_usual_form(value, subject), subject, code)
        except InvalidInput:
            for form in self._list_other_forms(value):
                with suppress(InvalidInput):
                    return self._verify(value, dump_plain(form, subject), subject, code)
            raise

    def convert_given(self, value: object, subject: str, code: str) -> Any:
        """Return what a caller has passed as this type. A `dict` can stand for a model."""
        try:
            return self.codec.convert(deepcopy(value))
        except ValidationError:
            return self.restore(self.dump(value, subject, code))

    def dump_sent(self, value: object) -> tuple[Any, str | None]:
        """Return the JSON values of a sent value, and a snapshot for `refine` if they lose something."""
        value = read_iterators(value, "value")
        if self._is_shadowed(value):
            return ValueType(type(value)).dump_sent(value)[0], take_snapshot(value)
        exact = value if has_models(value) else self.convert_given(value, "value", "step.value")
        try:
            stored = self._verify(exact, dump_plain(value, "value"), "value", "step.value")
        except InvalidInput:  # For example, a default factory has filled a field.
            stored = self.dump(exact, "value", "step.value")
        return stored, self._find_lost_details(exact, stored)

    def _is_shadowed(self, value: object) -> bool:
        """Return whether a value's JSON would be read as an earlier member of this union."""
        if not (has_models(value) and type(value) in list_alternatives(self.annotation)[1:]):
            return False
        with suppress(ValueError, InvalidInput):
            return type(self.restore(store(dump_plain(value, "value")))) is not type(value)
        return False

    def restore_sent(self, stored: object, snapshot: str | None) -> Any:
        """Undo `dump_sent`. The snapshot may choose the member of a union, whose validators then run."""
        members = list_alternatives(self.annotation)
        chosen = find_object_class(snapshot, members) if members[1:] else None
        return self.refine((ValueType(chosen) if chosen else self).restore(stored), snapshot)

    def _find_lost_details(self, exact: object, stored: object) -> str | None:
        """Return the snapshot of a value, unless its JSON values restore it exactly."""
        snapshot = take_snapshot(exact)
        return None if snapshot == take_snapshot(self.restore(store(stored))) else snapshot

    def _get_usual_form(self, value: object, subject: str) -> Any:
        if self.annotation is not Untyped:
            return dump_plain(value, subject)
        require_unmasked(value, to_json(value, subject, MAX_VALUE_BYTES), subject)
        try:
            return dump_plain(dump_untyped(value), subject, MAX_TRANSFER_BYTES)
        except ValueError as error:
            detail = f"The {subject} cannot be converted to JSON: {error}"
            raise InvalidInput(detail, code=f"work.{subject}") from None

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
                    yield sort_sets(value, plain)
            with suppress(RecursionError):
                yield without_serializers(value)


def without_serializers(value: Any) -> Any:
    """Replace each model with its fields, since it may write them in a format that it cannot read."""
    if isinstance(value, RootModel):
        return without_serializers(value.root)
    if isinstance(value, BaseModel):
        fields = type(value).model_fields.items()
        shown = {each.alias or name: vars(value).get(name) for name, each in fields if not each.exclude}
        value = shown | (value.model_extra or {})
    if isinstance(value, dict):
        return {key: without_serializers(each) for key, each in value.items()}
    return [without_serializers(each) for each in value] if isinstance(value, list | tuple) else value


def _dump_readable(result: object) -> Any:
    """Return the JSON values that the server and people see of a result that has a snapshot."""
    try:
        return dump_plain(result, "result")
    except InvalidInput:  # For example, a model writes its `bytes` as UTF-8.
        return dump_plain(_quote_numbers(without_serializers(result)), "result")


def _quote_numbers(value: object) -> object:
    """Return JSON values in which NaN, infinity and integers beyond 64 bits are text, as a `Decimal` is."""
    try:
        text = json.dumps(to_jsonable_python(value, bytes_mode="base64", by_alias=True, round_trip=True))
    except ValueError:  # `dump_plain` reports it.
        return value
    return json.loads(
        text, parse_constant=str, parse_int=lambda digits: int(digits) if fits_int64(int(digits)) else digits
    )


def _has_stored_order(plain: object) -> bool:
    if isinstance(plain, dict):
        return list(plain) == sorted(plain, key=key_order) and all(map(_has_stored_order, plain.values()))
    return not isinstance(plain, list) or all(map(_has_stored_order, plain))


def _as_list(value: Any) -> Any:
    """Replace a generator, or a view such as `dict.values()`, with the list that its reader gets."""
    return list(value) if isinstance(value, Iterator | KeysView | ValuesView | ItemsView | range) else value


def read_iterators(value: Any, subject: str, depth: int = 0) -> Any:
    """Apply `_as_list` throughout plain dicts and lists, so that what a generator yields can be checked."""
    if type(value) in (str, int, float):
        return value
    if depth > MAX_DEPTH:
        detail = f"The {subject} must not contain itself, or be nested deeper than {MAX_DEPTH} levels."
        raise InvalidInput(f"{detail} Flatten it, or pass it as JSON text.", code=f"work.{subject}")
    if type(value) is dict:
        return {key: read_iterators(each, subject, depth + 1) for key, each in value.items()}
    value = _as_list(value)
    return [read_iterators(each, subject, depth + 1) for each in value] if type(value) is list else value


def has_models(value: object) -> bool:
    """Return whether a value is or contains a model or dataclass, whose validators have already run."""
    return any(isinstance(each, BaseModel) or is_dataclass(each) for each in list_parts(value))


def dump_plain(value: object, subject: str, max_bytes: int = MAX_VALUE_BYTES) -> Any:
    """Convert a value to the same JSON values in every process, without checking what a reader restores.

    Raises:
        InvalidInput: It has a secret, exceeds `max_bytes` or cannot be stored (`work.<subject>`).
    """
    text = to_json(value, subject, max_bytes)
    require_unmasked(value, text, subject)
    plain = json.loads(text)
    for path, problem in find_unstorable(plain, path=subject):
        detail = f"Cannot store the value of {path:.200} in the database. {problem} Encode or remove it."
        raise InvalidInput(detail, code=f"work.{subject}")
    may_have_set = "[" in (text[1:] if type(value) is list else text)
    return sort_sets(value, plain) if may_have_set else plain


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
