"""The class of a workflow's input, which is a pydantic model or a dataclass."""

import dataclasses
import json
from collections.abc import Mapping
from contextlib import suppress
from datetime import date, datetime
from functools import cached_property
from typing import Annotated, Any, Final, Literal, get_origin, get_type_hints

from pydantic import BaseModel, FutureDate, FutureDatetime, TypeAdapter
from pydantic.fields import FieldInfo
from pydantic_core import SchemaValidator, core_schema

from runlane_sdk._engine.definitions.inputs import get_defaults
from runlane_sdk._values.annotations import build_input_schema, find_element_type, list_alternatives
from runlane_sdk._values.codec import Codec
from runlane_sdk._values.json_schemas import inline_root
from runlane_sdk._values.large_values import LoadText, expand, expand_snapshot
from runlane_sdk._values.round_trip import drop_derived, require_unchanged
from runlane_sdk._values.snapshots import build_object, take_snapshot
from runlane_sdk._values.untyped import is_json_type
from runlane_sdk._values.values import ValueType, WrongType, dump_plain, read_iterators, without_serializers
from runlane_sdk.errors import InvalidInput

_TIMELESS: Final[dict[Any, type]] = {FutureDate: date, FutureDatetime: datetime}


class InputValidation(BaseModel, frozen=True):
    """What a run keeps of its input's validation, so that the validators need not run again."""

    by: Literal["caller", "worker"] | None = None
    """Whose process has validated the input, if any has."""
    snapshot: str | None = None
    """The validated input. Until there is one, the caller's object, for `ValueType.refine`."""
    values: dict[str, Any] | None = None
    """What a worker's validators have made of the input, as the JSON values that the server then uses."""

    def expand(self, load: LoadText) -> "InputValidation":
        snapshot = expand_snapshot(self.snapshot, load)
        return InputValidation(by=self.by, snapshot=snapshot, values=expand(self.values, load))


def is_input_class(annotation: object) -> bool:
    return isinstance(annotation, type) and (
        issubclass(annotation, BaseModel) or dataclasses.is_dataclass(annotation)
    )


class InputType(ValueType):
    """Describes, writes and restores an input. A field's *key* is its name in JSON, which can be an alias."""

    def __init__(self, input_class: type) -> None:
        super().__init__(input_class)
        schema = inline_root(build_input_schema(input_class))
        self.fields = _list_fields(input_class)
        self.schema = schema if self.fields else {}
        self._names = {self.get_key(name): name for name in self.fields}
        self._defaults = {key: _as_text(each) for key, each in get_defaults(self.schema).items()}

    @cached_property
    def is_plain_json(self) -> bool:
        """Whether the JSON Schema says all about the input, so a worker has nothing to check or convert."""
        return not self.codec.has_validators and all(
            is_json_type(self.get_annotation(name)) for name in self.fields
        )

    def get_key(self, name: str) -> str:
        return self.fields[name].alias or name

    def find_name(self, key: str) -> str | None:
        return self._names.get(key)

    def get_annotation(self, name: str) -> Any:
        """Return a field's type, with its constraints and the validators in its annotation."""
        field = self.fields[name]
        return Annotated[field.annotation, *field.metadata] if field.metadata else field.annotation

    def dump(self, value: object, subject: str, code: str = "") -> Any:
        return self._drop_invalid_defaults(super().dump(value, subject, code))

    def dump_start(self, given: object, key_field: str = "") -> dict[str, Any]:
        """Return the fields of `POST /v1/runs` for an object of the input's class, or for its raw fields.

        Raises:
            InvalidInput: It is not valid (`run.input`), or cannot arrive unchanged (`work.input`).
        """
        given = read_iterators(given, "input")
        exact = self.convert_given(given, "input", "run.input") if isinstance(given, Mapping) else given
        try:
            stored = self._dump_for_validators(given, exact, key_field)
        except InvalidInput as error:
            # A validator that parses a text can crash on its own output. Any other error is a refusal.
            if isinstance(error, WrongType) and not isinstance(error.__cause__, AttributeError | TypeError):
                raise
            snapshot = take_snapshot(exact) or ""
            try:
                require_unchanged(exact, self.restore_declared(snapshot), "input")
            except (ValueError, InvalidInput):
                raise error from None
            stored = self._drop_invalid_defaults(
                drop_derived(exact, dump_plain(without_serializers(exact), "input"))
            )
            return {"input": stored, "input_snapshot": snapshot, "is_input_validated": True}
        details = self._find_lost_details(exact, stored)
        return {"input": stored, "input_snapshot": details} if details else {"input": stored}

    def _dump_for_validators(self, given: object, exact: object, key_field: str) -> Any:
        """Return JSON that the validators turn into `exact`, if possible with the validated `key_field`."""
        try:
            return self.dump(exact, "input", "run.input")
        except InvalidInput:
            if given is exact:
                raise
            raw = dump_plain(given, "input")
            if key_field:
                with suppress(InvalidInput):
                    key = dump_plain(getattr(exact, self._names[key_field]), "input")
                    return self._verify(exact, raw | {key_field: key}, "input", "run.input")
            return self._verify(exact, raw, "input", "run.input")

    def dump_validated(self, validated: object, stored: Mapping[str, Any]) -> InputValidation:
        """Describe what the validators have made of a stored input. A secret stays as it was sent."""
        values = dict(stored)
        for key, name in self._names.items():
            with suppress(InvalidInput):
                if key in stored and not isinstance(value := getattr(validated, name), bytes):
                    values[key] = dump_plain(value, "input")
        return InputValidation(
            by="worker", snapshot=take_snapshot(validated, with_hidden=True), values=values
        )

    def list_generated(self, given: Any) -> list[str]:
        """Return the keys of the fields whose values a factory such as `uuid4` has chosen for a start."""
        factories: dict[str, Any] = {
            name: each.default_factory for name, each in self.fields.items() if each.default_factory
        }
        if isinstance(given, BaseModel):
            names = factories.keys() - given.model_fields_set
        elif isinstance(given, Mapping):
            names = {name for name in factories if name not in given and self.get_key(name) not in given}
        else:  # A dataclass does not know which of its fields were passed.
            names = set(factories)
        return [self.get_key(name) for name in names if self._is_made_anew(name, factories[name])]

    def _is_made_anew(self, name: str, factory: Any) -> bool:
        if self.fields[name].default_factory_takes_validated_data:
            return False
        first = factory()
        return isinstance(first, date) or first != factory()

    def _drop_invalid_defaults(self, stored: Mapping[str, Any]) -> dict[str, Any]:
        return {
            key: each
            for key, each in stored.items()
            if not (self.is_default(key, each) and key in self._invalid_defaults)
        }

    @cached_property
    def _invalid_defaults(self) -> set[str]:
        """The keys of fields such as `note: str = None`. The server refuses that value, but fills it in."""
        keys = set()
        for key in self._defaults.keys() & self._names.keys():
            try:
                Codec[Any](self.get_annotation(self._names[key])).decode(self._defaults[key])
            except Exception:  # noqa: BLE001  # A validator can raise anything.
                keys.add(key)
        return keys

    def restore(self, stored: Any) -> Any:
        """Run the validators once on a stored input. As in pydantic, they do not get a field's default."""
        given = {key: each for key, each in stored.items() if not self.is_default(key, each)}
        return super().restore(given)

    def restore_current(self, stored: Mapping[str, Any], snapshot: str | None, *, is_validated: bool) -> Any:
        """Restore a run's input for a reader outside it. No validator changes it twice, or refuses it."""
        if snapshot and is_validated:
            with suppress(ValueError):
                return self.restore_result(None, snapshot)
        if not (is_validated and self.codec.has_validators):
            try:
                return self.refine(self.restore(stored), snapshot)
            except Exception:  # A validator can raise anything.
                if not self.codec.has_validators:
                    raise
        if missing := set(self.schema.get("required", ())) - stored.keys():
            raise ValueError(f"It has no field {min(missing)!r}.")
        return self.restore_accepted(stored, is_validated=is_validated)

    def restore_accepted(self, stored: Mapping[str, Any], *, is_validated: bool) -> Any:
        """Restore an input that has no snapshot, and that its validators no longer accept.

        Unless the JSON `is_validated`, each field still passes through its own validators if they accept it.
        """
        values = {
            name: self.restore_field(name, stored[key], is_validated=is_validated)
            for key, name in self._names.items()
            if key in stored
        }
        return build_object(self.annotation, values)

    def restore_field(self, name: str, stored: object, *, is_validated: bool) -> Any:
        """Like `restore_accepted`, for one field."""
        field = self.fields[name]
        if self.is_default(self.get_key(name), stored):
            return field.get_default(call_default_factory=True)
        if not is_validated:
            with suppress(Exception):  # A validator can raise anything.
                return self._validate_field(name, stored)
        if field.annotation is bytes and issubclass(self.annotation, BaseModel):
            return TypeAdapter(bytes, config=self.annotation.model_config).validate_json(json.dumps(stored))
        return restore_by_type(field.annotation, stored, is_validated=is_validated)

    def _validate_field(self, name: str, stored: object) -> Any:
        """Restore one field with its own validators, whatever the other fields hold.

        Raises:
            ValueError: The value is not valid, or code that needs the whole input could change the field.
        """
        whole: Any = TypeAdapter(self.annotation).core_schema
        models = whole["definitions"] if whole["type"] == "definitions" else []
        model = whole["schema"] if models else whole
        model = next((each for each in models if each["ref"] == model.get("schema_ref")), model)
        fields = model["schema"].get("fields") if model["type"] in ("model", "dataclass") else None
        if fields is None or model.get("post_init") or model.get("custom_init"):
            raise ValueError(f"The field {name!r} depends on the whole input.")
        config = model.get("config", {})
        if isinstance(fields, list):  # A dataclass, which has the bytes of `Codec` unless it is pydantic's.
            fields = {each["name"]: each for each in fields}
            if not hasattr(self.annotation, "__pydantic_fields__"):
                config = {**config, "val_json_bytes": "base64"}
        validator = SchemaValidator(core_schema.definitions_schema(fields[name]["schema"], models), config)
        return validator.validate_json(json.dumps(stored))

    def is_default(self, key: str, value: object) -> bool:
        return key in self._defaults and self._defaults[key] == _as_text(value)


def restore_by_type(annotation: Any, stored: Any, *, is_validated: bool) -> Any:
    """Restore JSON values. If they are already validated, no validator may change or refuse them."""
    for each in list_alternatives(annotation):
        with suppress(Exception):  # A validator can raise anything.
            value = Codec[Any](_TIMELESS.get(each, each)).decode(json.dumps(stored))
            if not (is_validated and Codec[Any](each).has_validators) or dump_plain(value, "input") == stored:
                return value
    for each in list_alternatives(annotation):
        if is_input_class(each) and isinstance(stored, dict):
            return InputType(each).restore_accepted(stored, is_validated=is_validated)
        if get_origin(each) is list and isinstance(stored, list):
            element = find_element_type(each)
            return [restore_by_type(element, member, is_validated=is_validated) for member in stored]
    raise ValueError(f"The stored value is no {annotation}.")


def _as_text(value: object) -> str:
    return json.dumps(value, sort_keys=True)


def _list_fields(input_class: type) -> Mapping[str, FieldInfo]:
    if hasattr(input_class, "__pydantic_fields__"):
        return dict(input_class.__pydantic_fields__)
    hints = get_type_hints(input_class, include_extras=True)
    fields = dataclasses.fields(input_class)
    return {each.name: FieldInfo.from_annotated_attribute(hints[each.name], each) for each in fields}
