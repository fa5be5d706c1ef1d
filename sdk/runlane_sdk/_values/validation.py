"""Shared pydantic helpers: a strict base model and the wording of validation errors."""

import dataclasses
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from difflib import get_close_matches
from typing import Any, Final, get_args, get_origin

from pydantic import BaseModel, ConfigDict, ValidationError

from runlane_sdk.errors import InvalidInput

MAX_LISTABLE_ERRORS: Final = 10_000
"""pydantic lists all of its errors or none, and each takes over 1 KB."""
MAX_ERRORS: Final = 50
MAX_PATH_LENGTH: Final = 200
_MAX_MESSAGE_LENGTH: Final = 300

_UNKNOWN_FIELD: Final = ("extra_forbidden", "unexpected_keyword_argument")
_QUOTABLE: Final = re.compile(r"(?!.*[A-Za-z0-9]{16})[A-Za-z0-9_.,:/%{}+-]{0,30}")
"""Matches short, plain values. Anything else may be a misplaced token, header or URL with a password."""

_REMEDIES: Final = {
    "value_error": "{error}",
    "missing missing_argument": "This is required",
    "enum literal_error": "Use {expected}",
    "union_tag_invalid": "Set {discriminator} to one of {expected_tags}",
    "bool_type bool_parsing": "Use true or false",
    "int_type int_parsing int_from_float": "Use a whole number",
    "float_type float_parsing finite_number": "Use a number",
    "greater_than": "Use more than {gt}",
    "greater_than_equal": "Use at least {ge}",
    "less_than": "Use less than {lt}",
    "less_than_equal": "Use at most {le}",
    "string_type": "Use text",
    "string_too_short": "Use at least {min_length} characters",
    "string_too_long": "Use at most {max_length} characters",
    "string_pattern_mismatch": "Use text that matches the pattern {pattern}",
    "list_type tuple_type set_type frozen_set_type": "Use a list",
    "too_short": "Use at least {min_length} items",
    "too_long": "Use at most {max_length} items",
    "dict_type model_type model_attributes_type dataclass_type": "Use an object",
    "uuid_type uuid_parsing": "Use a full ID",
    "date_type date_parsing date_from_datetime_parsing date_from_datetime_inexact": (
        "Use a date such as 2030-01-31"
    ),
    "datetime_type datetime_parsing datetime_from_date_parsing timezone_aware": (
        "Use a time such as 2030-01-31T18:00Z"
    ),
    "time_type time_parsing": "Use a time of day such as 22:00",
}
"""Messages by the `type` of a pydantic error, to be filled in from its `ctx`."""
_REMEDY_BY_TYPE: Final = {name: remedy for names, remedy in _REMEDIES.items() for name in names.split()}
_ENUM_MEMBER: Final = re.compile(r"<\w+\.\w+: ('[^']*')>")


class StrictModel(BaseModel):
    """An immutable model that rejects unknown keys and does not coerce types."""

    model_config = ConfigDict(
        strict=True,
        frozen=True,
        extra="forbid",
        allow_inf_nan=False,
        hide_input_in_errors=True,
        defer_build=True,
    )


def as_list(value: object) -> list[object]:
    """Let a document give a single value in place of a list."""
    return value if isinstance(value, list) else [value]


def describe_unknown_field(name: str, known: Iterable[str]) -> str:
    """Word the remedy for an unknown field, with the nearest of the `known` ones if one is similar."""
    nearest = get_close_matches(name[:MAX_PATH_LENGTH].lower(), list(known), 1)
    return f"No such field; did you mean `{nearest[0]}`?" if nearest else "No such field; remove it"


def describe_problem(item: Mapping[str, Any], model: object = None) -> str:
    """Word one entry of `ValidationError.errors()` as a remedy, without the input, which may be secret.

    `model` is the type that was validated. With it, an unknown field gets a suggestion.
    """
    if item["type"] in _UNKNOWN_FIELD:
        *path, name = item["loc"]
        return describe_unknown_field(str(name), _list_fields(model, path))
    context = item.get("ctx", {})
    if context.get("min_length") == 1:
        return "This must not be empty"
    remedy = _REMEDY_BY_TYPE.get(item["type"])
    # A `Literal` of enum members lists them by their `repr`.
    return _ENUM_MEMBER.sub(r"\1", remedy.format_map(context)) if remedy else str(item["msg"])


def field_errors(
    error: ValidationError, prefix: str = "", *, show_values: bool = True, model: object = None
) -> dict[str, str]:
    """Convert a pydantic error to a dict that maps field paths, such as `config.url`, to messages.

    Only the first `MAX_ERRORS` errors are included. A message quotes the invalid value if the value is short,
    unless the field is unknown. Pass `show_values=False` if the input may contain secrets.
    """
    fields: dict[str, str] = {}
    for item in error.errors(include_url=False)[:MAX_ERRORS]:
        path = ".".join(str(part)[:64] for part in (prefix, *item["loc"]) if part not in {"", "[key]"})
        message = describe_problem(item, model)
        if show_values and item["type"] not in _UNKNOWN_FIELD and _is_quotable(item["input"]):
            message += f" (got {item['input']!r})"
        fields.setdefault(path[:MAX_PATH_LENGTH], message[:_MAX_MESSAGE_LENGTH])
    return fields


def to_invalid_input(error: ValidationError, subject: str, code: str, model: object = None) -> InvalidInput:
    """Convert a pydantic error. `subject` names the validated input, for example "manifest"."""
    detail = f"The {subject} is not valid. Correct the listed fields."
    if error.error_count() > MAX_ERRORS:
        detail += f" Only the first {MAX_ERRORS} of {error.error_count()} errors are listed."
    fields = {path or subject: message for path, message in field_errors(error, model=model).items()}
    return InvalidInput(detail, code=code, fields=fields)


def raise_nested(errors: Mapping[str, str]) -> None:
    """Raise one pydantic `ValidationError` for several fields, or do nothing if `errors` is empty.

    Call this inside a pydantic validator. `errors` maps field paths to messages. The paths are relative to
    the value that the validator checks.
    """
    if errors:
        raise ValidationError.from_exception_data(
            "nested",
            [
                {"type": "value_error", "loc": (key,), "input": None, "ctx": {"error": message}}
                for key, message in errors.items()
            ],
        )


def _list_fields(model: object, path: Sequence[object]) -> Iterator[str]:
    """Yield the field names of the objects that a type can have at the location `path` of an error."""
    if get_origin(model) is not None:
        inner = path[1:] if get_origin(model) in (dict, Mapping) else path
        for argument in get_args(model):
            yield from _list_fields(argument, inner)
    elif fields := _get_field_types(model):
        if path:  # It skips what is no field: a list's index, or the name of a union's member.
            yield from _list_fields(fields.get(str(path[0]), model), path[1:])
        else:
            yield from fields


def _get_field_types(model: object) -> dict[str, object]:
    if isinstance(model, type) and issubclass(model, BaseModel):
        return {each.alias or name: each.annotation for name, each in model.model_fields.items()}
    if isinstance(model, type) and dataclasses.is_dataclass(model):
        return {each.name: each.type for each in dataclasses.fields(model)}
    return {}


def _is_quotable(value: object) -> bool:
    if isinstance(value, str):
        return _QUOTABLE.fullmatch(value) is not None
    return isinstance(value, int | float) and abs(value) < 1e15
