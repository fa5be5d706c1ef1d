"""The form fields for a workflow's input, and the JSON values that their texts stand for.

A field that is left empty is not sent. A default is filled in, so a field that is emptied never gets it back.
"""

import json
import operator
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from decimal import Decimal, InvalidOperation
from itertools import islice
from typing import Any, Final

import pydantic
from pydantic import BaseModel
from pydantic_core import SchemaError, SchemaValidator, core_schema

from api.console.formatting import humanize
from api.console.forms import Field, invalid_fields
from runlane.registry.definitions.model import Definition
from runlane_sdk._engine.definitions.inputs import MAX_INPUTS
from runlane_sdk._values.annotations import DIGIT_LIMITS
from runlane_sdk._values.json_limits import find_unstorable
from runlane_sdk._values.validation import MAX_ERRORS

Schema = Mapping[str, Any]

_PLAIN_NAME: Final = re.compile(r"[\w-]{1,64}")
_MAX_DEPTH: Final = 3
"""How far references and examples are followed. A schema can refer to itself."""
_MAX_BRANCHES: Final = 10
_EXAMPLES: Final = {"date-time": "2030-01-31T18:00:00Z", "time": "18:00:00Z", "duration": "PT30M"}
_EMPTY_VALUES: Final = {"string": "", "integer": 0, "number": 0, "boolean": False}
_LABELS: Final = {"true": "Yes", "false": "No", "null": "None", '""': "Empty"}
_BOUNDS: Final = {
    "minimum": (operator.ge, "at least"),
    "exclusiveMinimum": (operator.gt, "greater than"),
    "maximum": (operator.le, "at most"),
    "exclusiveMaximum": (operator.lt, "less than"),
}
_DECIMAL: Final = "x-decimal"
"""The keyword under which a simplified schema keeps the rules of a `Decimal`."""

AS_TYPED: Final = Field(
    "as_typed",
    "Send numbers as typed",
    "For a workflow that also takes other text where this form expects a number.",
    is_advanced=True,
)
"""The schema of a `Decimal` is also that of `float | str`, and does not show a validator that parses text."""


@dataclass(frozen=True)
class RunInputField:
    """One property of the input. `schema` is simplified to at most one `type`."""

    name: str
    schema: Schema
    is_required: bool
    example: object

    @property
    def field_name(self) -> str:
        return f"input_{self.name}"

    @property
    def _type(self) -> str | None:
        return self.schema.get("type")

    @property
    def _has_default(self) -> bool:
        return self.schema.get("default") not in (None, "")

    @property
    def _options(self) -> dict[str, object]:
        """The allowed values by their texts, if they can be listed."""
        values: list[Any] = list(
            self.schema.get("enum") or ([True, False] if self._type == "boolean" else [])
        )
        if values and self.schema.get("nullable") and (self.is_required or self._has_default):
            values.append(None)
        is_plain = all(isinstance(each, str) and each.strip() and each.isprintable() for each in values)
        return {each if is_plain else _to_json(each): each for each in values}

    def describe(self) -> Field:
        options, default = self._options, self.schema.get("default")
        text = default if self._type == "string" and isinstance(default, str) else _to_json(default)
        text = next((key for key, each in options.items() if _to_json(each) == _to_json(default)), text)
        needs_text = self.is_required or (self._has_default and self._type != "string")
        return Field(
            self.field_name,
            humanize(self.name),
            f"{self.schema.get('description', '')} {'' if options else self._describe_format()}".strip(),
            kind="select" if options else self._get_kind(text),
            choices={key: _LABELS.get(_to_json(each), str(each)) for key, each in options.items()},
            default=text if self._has_default else None,
            is_required=needs_text and (bool(options) or not self.schema.get("nullable")),
        )

    def _get_kind(self, default: str) -> str:
        if self._type not in _EMPTY_VALUES or "\n" in default:
            return "textarea"
        # Not `number`, whose control changes its value when the page is scrolled.
        return "date" if self.schema.get("format") == "date" else "text"

    def _describe_format(self) -> str:
        if _DECIMAL in self.schema:
            return "A number, such as 12.50."
        if self._type not in _EMPTY_VALUES:
            return f"JSON, such as `{_to_json(self.example)}`."
        if example := _EXAMPLES.get(str(self.schema.get("format"))):
            return f"Such as {example}."
        return {"integer": "A whole number.", "number": "A number."}.get(str(self._type), "")

    def read(self, text: str) -> dict[str, object]:
        """Return the input's entry for a submitted text, if any, or raise `ValueError` with the remedy."""
        options = self._options
        if text in options:
            return {self.name: options[text]}
        if not (text if self._type == "string" else text.strip()):
            return self._read_empty()
        if options:
            raise ValueError(f"{text!r:.64} is not a choice. Select one.")
        if self._type == "string":
            return {self.name: text.replace("\r\n", "\n")}  # A browser sends each line break as CRLF.
        try:
            value = json.loads(text)
        except ValueError, RecursionError:
            raise ValueError(f"Cannot read {text!r:.64}. Expected: {self._describe_format()}") from None
        for _, problem in find_unstorable(value):
            raise ValueError(problem)
        return {self.name: value}

    def _read_empty(self) -> dict[str, object]:
        if not (self.is_required or self._has_default):
            return {}
        if not self._options and self.schema.get("nullable"):
            return {self.name: None}
        if not self._options and self._has_default and self._type == "string":
            return {self.name: ""}
        raise ValueError("This is required.")


def list_input_fields(definition: Definition) -> list[RunInputField] | None:
    """Return a field for each input, required ones first, or None if the input must be entered as JSON."""
    root: Schema = definition.input_schema or {}
    if definition.inputs is not None:
        root = {
            "properties": {name: spec.rules for name, spec in definition.inputs.items()},
            "required": [name for name, spec in definition.inputs.items() if spec.needs_value],
        }
    properties, required = root.get("properties"), root.get("required", [])
    has_others = any(
        root.get(each) for each in ("additionalProperties", "patternProperties", "anyOf", "oneOf", "allOf")
    )
    if properties is None or has_others or not properties.keys() >= set(required):
        return None
    if len(properties) > MAX_INPUTS or not all(map(_PLAIN_NAME.fullmatch, properties)):
        return None
    # PostgreSQL keeps the order of a list, but not that of keys.
    return [
        RunInputField(
            name, _simplify(properties[name], root), name in required, _build_example(properties[name], root)
        )
        for name in dict.fromkeys([*required, *sorted(properties)])
    ]


def fill_input_fields(
    fields: Sequence[RunInputField] | None, values: Mapping[str, object]
) -> list[RunInputField] | None:
    """Fill the fields with an earlier input. Return None unless submitting them would give the same input."""
    if fields is None:
        return None
    filled = [replace(each, schema={**each.schema, "default": values.get(each.name)}) for each in fields]
    for field in filled:
        if field.name in values:
            try:
                read = field.read(str(field.describe().default or ""))
            except ValueError:
                return None
            if read != {field.name: values[field.name]}:
                return None
    return filled if values.keys() <= {each.name for each in fields} else None


def build_input_model[ModelT: BaseModel](base: type[ModelT], fields: Sequence[RunInputField]) -> type[ModelT]:
    """Add the fields to a form's model. It ignores their texts, which are for `read_input`."""
    declared: dict[str, Any] = {
        each.field_name: (str | None, pydantic.Field(None, exclude=True)) for each in fields
    }
    return pydantic.create_model(base.__name__, __base__=base, **declared) if declared else base


def read_input(fields: Sequence[RunInputField], get_text: Callable[[str], str]) -> dict[str, object]:
    """Return the input that a form's texts stand for, or raise `Invalid` with a message for each bad one."""
    values: dict[str, object] = {}
    errors = {}
    for field in fields:
        try:
            values |= field.read(get_text(field.field_name))
        except ValueError as error:
            errors[field.field_name] = str(error)
    if errors:
        raise invalid_fields(errors)
    return values


def list_number_options(definition: Definition) -> list[Field]:
    """Return the field that turns `check_decimals` off, if the input can have a `Decimal`."""

    def has_decimal(node: object) -> bool:
        if isinstance(node, dict):
            is_union = isinstance(node.get("anyOf") or node.get("type"), list)
            return (is_union and _DECIMAL in _simplify(node, {})) or has_decimal(list(node.values()))
        return isinstance(node, list) and any(map(has_decimal, node))

    return [AS_TYPED] if has_decimal(definition.input_schema) else []


def check_decimals(definition: Definition, values: Mapping[str, object]) -> None:
    """Raise `Invalid` for each `Decimal` that the worker would refuse. Its schema admits any text."""
    root = definition.input_schema or {}
    if errors := dict(islice(_find_bad_decimals(values, root, root, "input"), MAX_ERRORS)):
        raise invalid_fields(errors)


def _find_bad_decimals(value: object, schema: object, root: Schema, path: str) -> Iterator[tuple[str, str]]:
    simple = _simplify(schema, root)
    if not simple:
        return
    if isinstance(value, Mapping):
        for name, each in value.items():
            rules = simple.get("properties", {}).get(name, simple.get("additionalProperties"))
            yield from _find_bad_decimals(each, rules, root, f"{path}.{name[:64]}")
    elif isinstance(value, list):
        first = simple.get("prefixItems", [])
        for index, each in enumerate(value):
            rules = first[index] if index < len(first) else simple.get("items")
            yield from _find_bad_decimals(each, rules, root, f"{path}.{index}")
    elif (
        isinstance(value, str) and _DECIMAL in simple and (problem := _judge_decimal(value, simple[_DECIMAL]))
    ):
        yield path, problem


def _judge_decimal(text: str, rules: Schema) -> str | None:
    try:
        number = Decimal(text)
    except InvalidOperation:
        number = Decimal("NaN")
    if not number.is_finite():
        return f"{text!r:.64} is not a number. Write it like 1234.50, without commas."
    for keyword, (is_within, words) in _BOUNDS.items():
        if keyword in rules and not is_within(number, Decimal(str(rules[keyword]))):
            return f"Enter a number that is {words} {str(rules[keyword]).removesuffix('.0')}."
    limits = {name: rules[keyword] for name, keyword in DIGIT_LIMITS.items() if keyword in rules}
    try:
        SchemaValidator(core_schema.decimal_schema(**limits)).validate_python(number)
    except pydantic.ValidationError as error:
        return f"{error.errors()[0]['msg']}."
    except SchemaError:  # A definition can have any schema, and other keywords are ignored too.
        pass
    return None


def _simplify(schema: object, root: Schema, depth: int = 0) -> Schema:
    """Resolve a reference, and turn an alternative of null into `nullable`. Other unions get no type."""
    if not isinstance(schema, dict) or depth > _MAX_DEPTH:
        return {}
    own = {key: value for key, value in schema.items() if key not in ("$ref", "anyOf", "type")}
    if "const" in own:
        own["enum"] = [own["const"]]
    if "$ref" in schema:
        target = root.get("$defs", {}).get(schema["$ref"].removeprefix("#/$defs/"))
        return {**_simplify(target, root, depth + 1), **own}
    declared = schema.get("type", [])
    members = schema.get("anyOf") or [{"type": each} for each in declared if isinstance(declared, list)]
    if isinstance(declared, str) or not members:
        return own | {"type": declared or None}
    others = [each for each in members if each != {"type": "null"}]
    own["nullable"] = len(others) < len(members)
    if len(others) == 1:
        return {**_simplify(others[0], root, depth + 1), **own}
    # Pydantic describes a `Decimal` like this. Only a text keeps all of its digits.
    is_decimal = [isinstance(each, dict) and each.get("type") for each in others] == ["number", "string"]
    return own | ({"type": "string", _DECIMAL: others[0]} if is_decimal else {"type": None})


def _build_example(schema: object, root: Schema, depth: int = 0) -> object:
    simple = _simplify(schema, root)
    if simple.get("enum"):
        return simple["enum"][0]
    is_deep = depth >= _MAX_DEPTH
    if simple.get("type") == "array":
        return [] if is_deep else [_build_example(simple.get("items"), root, depth + 1)]
    if simple.get("type") == "object":
        properties = [] if is_deep else list(simple.get("properties", {}).items())[:_MAX_BRANCHES]
        return {name: _build_example(each, root, depth + 1) for name, each in properties}
    return "12.50" if _DECIMAL in simple else _EMPTY_VALUES.get(str(simple.get("type")), "text")


def _to_json(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)
