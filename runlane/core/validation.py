"""Shared pydantic helpers: a strict base model and the conversion of validation errors to `Invalid`."""

import re
from collections.abc import Mapping
from typing import Final

from pydantic import BaseModel, ConfigDict, ValidationError

from runlane.core.errors import Invalid

MAX_LISTABLE_ERRORS: Final = 10_000
"""pydantic lists all of its errors or none, and each takes over 1 KB."""
MAX_ERRORS: Final = 50
MAX_PATH_LENGTH: Final = 200
_MAX_MESSAGE_LENGTH: Final = 300

_QUOTABLE: Final = re.compile(r"(?!.*[A-Za-z0-9]{16})[A-Za-z0-9_.,:/%{}+-]{0,30}")
"""Matches short, plain values. Anything else may be a misplaced token, header or URL with a password."""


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


def field_errors(error: ValidationError, prefix: str = "", *, show_values: bool = True) -> dict[str, str]:
    """Convert a pydantic error to a dict that maps field paths, such as `config.url`, to messages.

    Only the first `MAX_ERRORS` errors are included. A message quotes the invalid value if the value is short,
    unless the field is unknown. Pass `show_values=False` if the input may contain secrets.
    """
    fields: dict[str, str] = {}
    for item in error.errors(include_url=False, include_context=False)[:MAX_ERRORS]:
        path = ".".join(str(part)[:64] for part in (prefix, *item["loc"]) if part not in {"", "[key]"})
        message = item["msg"].removeprefix("Value error, ")
        if item["type"] == "model_type":  # pydantic's message names the Python class
            message = "Input should be an object"
        if show_values and item["type"] != "extra_forbidden" and _is_quotable(item["input"]):
            message += f" (got {item['input']!r})"
        fields.setdefault(path[:MAX_PATH_LENGTH], message[:_MAX_MESSAGE_LENGTH])
    return fields


def to_invalid(error: ValidationError, subject: str, code: str) -> Invalid:
    """Convert a pydantic error to `Invalid`. `subject` names the validated input, for example "manifest"."""
    detail = f"The {subject} is not valid. Correct the listed fields."
    if error.error_count() > MAX_ERRORS:
        detail += f" Only the first {MAX_ERRORS} of {error.error_count()} errors are listed."
    fields = {path or subject: message for path, message in field_errors(error).items()}
    return Invalid(detail, code=code, fields=fields)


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


def _is_quotable(value: object) -> bool:
    if isinstance(value, str):
        return _QUOTABLE.fullmatch(value) is not None
    return isinstance(value, int | float) and abs(value) < 1e15
