"""The inputs that a definition declares, and the validation of a run's input against them."""

import json
from collections.abc import Mapping
from itertools import islice
from typing import Annotated, Any, Final, Literal, Self

from pydantic import Field, JsonValue, model_validator
from pydantic_core import to_json

from runlane_sdk._values.json_limits import check_value_size, find_unstorable
from runlane_sdk._values.json_schemas import compile_pattern, compile_schema, list_schema_errors
from runlane_sdk._values.large_values import MAX_INLINE_BYTES, measure_references
from runlane_sdk._values.validation import MAX_ERRORS, StrictModel
from runlane_sdk.errors import InvalidInput

MAX_INPUTS: Final = 50
INVALID_INPUT: Final = "run.input"

InputName = Annotated[str, Field(pattern=r"^[A-Za-z][A-Za-z0-9_-]{0,63}$")]


class InputSpec(StrictModel):
    """One declared input. Apart from `required`, its fields are keywords of JSON Schema."""

    type: Literal["string", "integer", "number", "boolean", "array", "object"]
    description: str = Field("", max_length=1_000)
    default: JsonValue = None
    required: bool = True
    """Whether a run needs a value. One with a `default` always has one."""
    enum: Annotated[list[str | int], Field(min_length=1, max_length=100)] | None = None
    format: Literal["date", "date-time", "duration", "time", "uri", "uuid"] | None = None
    pattern: Annotated[str, Field(max_length=200)] | None = None
    minimum: int | float | None = None
    maximum: int | float | None = None

    @model_validator(mode="before")
    @classmethod
    def _expand_type(cls, raw: object) -> object:
        return {"type": raw} if isinstance(raw, str) else raw

    @model_validator(mode="after")
    def _check_rules(self) -> Self:
        """Refuse the rules that validation would ignore, and those that no value could meet."""
        for _, message in find_unstorable(self.rules):
            raise ValueError(message)
        ignored = {"format", "pattern"} if self.type != "string" else set()
        ignored |= {"minimum", "maximum"} if self.type not in ("integer", "number") else set()
        for keyword in sorted(ignored & self.rules.keys()):
            raise ValueError(f"`{keyword}` does not apply to the type {self.type}. Remove it")
        if self.pattern is not None and compile_pattern(self.pattern) is None:
            raise ValueError("The pattern is not valid. Write it without look-arounds or back-references")
        for value in (*(self.enum or ()), *(() if self.default is None else [self.default])):
            for _, message in compile_schema(self.rules)(json.dumps(value)):
                raise ValueError(f"The default or choice {value!r:.64} is not valid. {message}")
        return self

    @property
    def rules(self) -> dict[str, object]:
        """The JSON Schema of a value."""
        return self.model_dump(exclude={"required"}, exclude_defaults=True)

    @property
    def needs_value(self) -> bool:
        return self.required and self.default is None


def check_input_size(values: dict[str, object]) -> dict[str, object]:
    """Return the JSON values of a run's input, or raise `ValueError` if they are too large."""
    check_value_size(values, "input")
    if measure_references(values) > MAX_INLINE_BYTES and len(to_json(values)) > MAX_INLINE_BYTES:
        raise ValueError(
            f"The input is large, and has {len(values):,} fields at its top level. Put them in one field."
        )
    return values


def build_input_schema(inputs: Mapping[str, InputSpec]) -> dict[str, Any]:
    """Return the JSON Schema that the declared `inputs` stand for."""
    return {
        "properties": {name: spec.rules for name, spec in inputs.items()},
        "required": [name for name, spec in inputs.items() if spec.needs_value],
        "additionalProperties": False,
    }


def get_defaults(schema: Mapping[str, Any]) -> dict[str, Any]:
    """Return the defaults of an object's fields, by name."""
    fields = schema.get("properties", {})
    return {
        name: each["default"] for name, each in fields.items() if isinstance(each, dict) and "default" in each
    }


def validate_input(inputs: Mapping[str, InputSpec], values: Mapping[str, object]) -> dict[str, object]:
    """Return a run's input, with the defaults of the declared `inputs` that it lacks.

    Raises:
        InvalidInput: `run.input`, with a field `input.NAME` for each missing, unknown or invalid value.
    """
    schema = build_input_schema(inputs)
    problems = list(islice(compile_schema(schema)(json.dumps(values)), MAX_ERRORS))
    if problems:
        declared = ", ".join(f"{name} ({spec.type})" for name, spec in inputs.items()) or "nothing"
        detail = f"The input does not fit the definition, which takes {declared}."
        raise InvalidInput(
            detail, code=INVALID_INPUT, fields={f"input.{name[:64]}": text for name, text in problems}
        )
    return get_defaults(schema) | dict(values)


def validate_against_schema(schema: Mapping[str, Any], values: Mapping[str, object]) -> dict[str, object]:
    """Like `validate_input`, for a definition's `input_schema`."""
    fields = schema.get("properties", {})
    if errors := list_schema_errors(schema, values, "input"):
        detail = f"The input does not fit the definition, which takes {', '.join(fields) or 'nothing'}."
        if schema.get("additionalProperties") is False and values.keys() - fields.keys():
            detail += ' To accept other fields, give its pydantic model extra="ignore".'
        raise InvalidInput(detail, code=INVALID_INPUT, fields=errors)
    return get_defaults(schema) | dict(values)
