"""The key of a run, which the server, the test runner and `Workflow.find` must spell alike.

They also agree on when two starts with one key have the same input.
"""

import hashlib
import json
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, date, datetime
from decimal import Context, Decimal
from typing import Any, Final
from uuid import UUID

from runlane_sdk._values.codec import Codec

INPUT_DIFFERS: Final = "run.input_differs"

_MAX_SPELLED_DIGITS: Final = 30

_UUID: Final = Codec[UUID](UUID)
_DATE: Final = Codec[date](date)
_TIME: Final = Codec[datetime](datetime)


def format_run_key(name: str, input_schema: Mapping[str, Any] | None, field: str, value: object) -> str:
    """Return the key of a run of the definition `name`, given the JSON value of the input's key `field`.

    If the schema declares a UUID, date or time, all spellings of it give the same key.
    """
    rules = (input_schema or {}).get("properties", {}).get(field)
    return f"{name}/{_apply_format(value, rules)}"


def spell_field(schema: Mapping[str, Any], values: Mapping[str, object], path: str) -> str:
    """Return a text that is equal for inputs whose field, such as `customer.id`, means the same."""
    models = schema.get("$defs", {})
    value: object = values
    field: Any = schema
    for part in path.split("."):
        field = resolve_schema(field, models).get("properties", {}).get(part)
        default = field.get("default") if isinstance(field, dict) else None
        value = value.get(part, default) if isinstance(value, Mapping) else None
    if isinstance(value, Mapping | list):
        return json.dumps(_normalize(value, field, models), sort_keys=True)
    kind, _, text = str(_normalize(value, field, models)).partition(" ")
    if kind == "number" and abs(Decimal(text).adjusted()) < _MAX_SPELLED_DIGITS:
        return f"{Decimal(text):f}"
    return text or (value if isinstance(value, str) else json.dumps(value))


def _apply_format(value: object, rules: object) -> object:
    declared = str(rules.get("format")) if isinstance(rules, dict) else ""
    with suppress(ValueError, OverflowError):
        if declared.startswith("uuid"):
            value = _UUID.convert(value)
        elif declared == "date":
            value = _DATE.convert(value)
        elif declared == "date-time":
            time = _TIME.convert(value)
            value = (time.astimezone(UTC) if time.tzinfo else time).isoformat().replace("+00:00", "Z")
    return value


def describe_other_input(run_id: UUID, key: str) -> str:
    """Return the message of the error `INPUT_DIFFERS`."""
    return (
        f"Run '{run_id}' already has the key {key!r}, with another input. Use a new key, or start the "
        "workflow with reuse turned off."
    )


def digest_input(definition: Mapping[str, Any], values: Mapping[str, object]) -> bytes:
    """Return a SHA-256 that is equal for JSON inputs that mean the same to a definition's document.

    The order in an object or a set, a default that is left out, and the spelling of a number, UUID or time do
    not count. Thin runs store this digest, so it must not change between releases.
    """
    schema = definition.get("input_schema") or {"properties": definition.get("inputs") or {}}
    plain = _normalize(values, schema, schema.get("$defs", {}))
    return hashlib.sha256(json.dumps(plain, sort_keys=True).encode()).digest()


def _normalize(value: object, schema: object, models: Mapping[str, Any]) -> object:
    rules = resolve_schema(schema, models)
    if isinstance(value, Mapping):
        fields = {}
        for name, item in value.items():
            field = rules.get("properties", {}).get(name, rules.get("additionalProperties"))
            plain = _normalize(item, field, models)
            has_default = isinstance(field, dict) and "default" in field
            # Without the models, a default that contains itself cannot recurse for ever.
            if not has_default or plain != _normalize(field["default"], resolve_schema(field, models), {}):
                fields[name] = plain
        return fields
    if isinstance(value, list):
        items = [_normalize(item, rules.get("items"), models) for item in value]
        if rules.get("uniqueItems"):  # This is how pydantic declares a set.
            items.sort(key=lambda item: json.dumps(item, sort_keys=True))
        return items
    if value is None or isinstance(value, bool):
        return value
    # pydantic writes a Decimal as a string, and declares it as a number or a string.
    is_decimal = any(resolve_schema(each, models).get("type") == "number" for each in rules.get("anyOf", ()))
    if not isinstance(value, str) or is_decimal:
        with suppress(ArithmeticError):
            number = Decimal(str(value))
            return f"number {number.normalize(Context(prec=len(str(value))))}"
    return f"text {_apply_format(value, rules)}"


def resolve_schema(schema: object, models: Mapping[str, Any]) -> dict[str, Any]:
    """Return the rules of a value that is not null, looking through an optional type and a reference."""
    if isinstance(schema, dict):
        choices = [each for each in schema.get("anyOf", ()) if each != {"type": "null"}]
        if len(choices) == 1:
            schema = choices[0]
    if isinstance(schema, dict) and "$ref" in schema:
        schema = models.get(schema["$ref"].removeprefix("#/$defs/"))
    return schema if isinstance(schema, dict) else {}
