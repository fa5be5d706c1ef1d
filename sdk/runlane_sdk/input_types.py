"""The class of a workflow's input, which is a pydantic model or a dataclass."""

import dataclasses
import json
from collections.abc import Mapping
from functools import cached_property
from typing import Annotated, Any, get_type_hints

from pydantic import BaseModel, TypeAdapter
from pydantic.fields import FieldInfo
from pydantic_core import SchemaValidator, core_schema

from runlane_sdk.annotations import build_schema
from runlane_sdk.codec import Codec
from runlane_sdk.definitions.inputs import get_defaults
from runlane_sdk.json_schemas import inline_root
from runlane_sdk.values import ValueType


def is_input_class(annotation: object) -> bool:
    return isinstance(annotation, type) and (
        issubclass(annotation, BaseModel) or dataclasses.is_dataclass(annotation)
    )


class InputType(ValueType):
    """Describes, writes and restores an input. A field's *key* is its name in JSON, which can be an alias."""

    def __init__(self, input_class: type) -> None:
        super().__init__(input_class)
        schema = inline_root(build_schema(input_class))
        self.fields = _list_fields(input_class)
        self.schema = schema if self.fields else {}
        self._names = {self.get_key(name): name for name in self.fields}
        self._defaults = {key: _as_text(each) for key, each in get_defaults(self.schema).items()}

    def get_key(self, name: str) -> str:
        return self.fields[name].alias or name

    def find_name(self, key: str) -> str | None:
        return self._names.get(key)

    def get_annotation(self, name: str) -> Any:
        """Return a field's type, with its constraints and the validators in its annotation."""
        field = self.fields[name]
        return Annotated[field.annotation, *field.metadata] if field.metadata else field.annotation

    def dump(self, value: object, subject: str, code: str = "") -> Any:
        stored = super().dump(value, subject, code)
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

    def restore_field(self, name: str, stored: object) -> Any:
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
        if self.is_default(self.get_key(name), stored):
            return self.fields[name].get_default(call_default_factory=True)
        config = model.get("config", {})
        if isinstance(fields, list):  # A dataclass, which has the bytes of `Codec` unless it is pydantic's.
            fields = {each["name"]: each for each in fields}
            if not hasattr(self.annotation, "__pydantic_fields__"):
                config = {**config, "val_json_bytes": "base64"}
        validator = SchemaValidator(core_schema.definitions_schema(fields[name]["schema"], models), config)
        return validator.validate_json(json.dumps(stored))

    def is_default(self, key: str, value: object) -> bool:
        return key in self._defaults and self._defaults[key] == _as_text(value)


def _as_text(value: object) -> str:
    return json.dumps(value, sort_keys=True)


def _list_fields(input_class: type) -> Mapping[str, FieldInfo]:
    if hasattr(input_class, "__pydantic_fields__"):
        return dict(input_class.__pydantic_fields__)
    hints = get_type_hints(input_class, include_extras=True)
    fields = dataclasses.fields(input_class)
    return {each.name: FieldInfo.from_annotated_attribute(hints[each.name], each) for each in fields}
