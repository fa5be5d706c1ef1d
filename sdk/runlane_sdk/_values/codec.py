"""Conversion between Python values and JSON text."""

import json
from collections.abc import Iterator
from functools import cached_property
from pathlib import PurePath
from types import GenericAlias
from typing import Any, Final, Generic, TypeVar

from pydantic import ConfigDict, TypeAdapter
from pydantic_core import to_jsonable_python

from runlane_sdk.errors import InvalidInput

T = TypeVar("T")

MAX_VALUE_BYTES: Final = 8 * 1024 * 1024
"""Maximum JSON size of a run's input, a step's result, a signal and a loop's state."""
MAX_TASK_VALUE_BYTES: Final = 256 * 1024
"""Maximum JSON size of the arguments, and of the result, of a task that is not a step."""
MAX_TRANSFER_BYTES: Final = 100 * 1024 * 1024
"""Maximum JSON size of one call's arguments, its result, or an attempt's writes: 16 MiB, fully escaped."""

PLAIN_DATA_REMEDY: Final = (
    "Pass an ID and load the object where it is needed, or copy its fields to a plain model or dataclass."
)

_CONFIG: Final = ConfigDict(
    ser_json_bytes="base64", val_json_bytes="base64", ser_json_inf_nan="constants", hide_input_in_errors=True
)
_VALIDATING_OPTIONS: Final = (
    *("post_init", "custom_init", "now_op"),
    *("strip_whitespace", "to_lower", "to_upper", "str_strip_whitespace", "str_to_lower", "str_to_upper"),
)


def to_json(value: object, subject: str, max_bytes: int = MAX_TRANSFER_BYTES) -> str:
    """Convert any value that pydantic can serialize to JSON text.

    Raises `InvalidInput` if that fails or the text exceeds `max_bytes`. `subject` names the value in the
    error: for example, `payload` gives the error code `work.payload`.
    """
    try:
        text = json.dumps(to_plain(value), separators=(",", ":"), ensure_ascii=False, allow_nan=False)
        size = len(text.encode())
    except ValueError as error:
        raise InvalidInput(
            f"The {subject} cannot be converted to JSON: {error}", code=f"work.{subject}"
        ) from None
    if size > max_bytes:
        raise InvalidInput(describe_excess(subject, size, max_bytes), code=f"work.{subject}")
    return text


def describe_excess(subject: str, size: int, max_bytes: int) -> str:
    """Word the error for a value that has too many bytes, with its remedy."""
    remedy = "Keep the data in your own storage, and pass its ID or URL."
    if max_bytes == MAX_TASK_VALUE_BYTES:
        remedy += " Or make the task a step of a workflow, whose values can have 8 MiB."
    return f"The {subject} has {size:,} bytes as JSON, and the limit is {max_bytes:,}. {remedy}"


def to_plain(value: object) -> Any:
    """Convert any value that pydantic can serialize to JSON values, or raise `ValueError`."""
    return to_jsonable_python(
        value, bytes_mode="base64", by_alias=True, round_trip=True, fallback=_write_path
    )


def _write_path(value: object) -> str:
    """Without an annotation, pydantic writes a `Path`, but not a `PurePath`."""
    if not isinstance(value, PurePath):
        raise ValueError(f"{type(value).__name__} is not plain data. {PLAIN_DATA_REMEDY}")  # noqa: TRY004
    return str(value)


class Codec(Generic[T]):
    """Converts values of one type to and from JSON text. An invalid value raises `ValueError`."""

    def __init__(self, annotation: Any) -> None:
        self.annotation = annotation

    @cached_property
    def _adapter(self) -> TypeAdapter[tuple[T]]:
        # pydantic accepts a configuration for a dataclass only if it is nested in another type.
        annotation: Any = GenericAlias(tuple, (self.annotation,))
        return TypeAdapter(annotation, config=_CONFIG)

    @property
    def core_schema(self) -> object:
        return self._adapter.core_schema

    @cached_property
    def classes(self) -> frozenset[type]:
        """The models, dataclasses, enums and named tuples that the type mentions, at any depth."""
        found = (
            each.get(key) for each in _list_schemas(self._adapter.core_schema) for key in ("cls", "function")
        )
        return frozenset(each for each in found if isinstance(each, type))

    @cached_property
    def has_validators(self) -> bool:
        """Whether decoding does more than a JSON Schema says: it calls the user's code, or edits a text."""
        return any(map(_is_validator, _list_schemas(self._adapter.core_schema)))

    def encode(self, value: T) -> str:
        data = self._adapter.dump_json((value,), warnings="error", by_alias=True)[1:-1]
        if len(data) > MAX_TRANSFER_BYTES:
            raise ValueError(
                f"A value is too large to pass between the task and the queue worker. It has {len(data)} "
                f"bytes as JSON; the limit is {MAX_TRANSFER_BYTES}."
            )
        return data.decode()

    def decode(self, text: str) -> T:
        return self._adapter.validate_json(f"[{text}]")[0]

    def convert(self, value: object, *, forbid_extra: bool = False) -> T:
        """Return a Python value as this type, such as a `dict` as a model."""
        return self._adapter.validate_python((value,), extra="forbid" if forbid_extra else None)[0]


def _list_schemas(part: object) -> Iterator[dict[str, Any]]:
    """Yield each `dict` in one of pydantic's core schemas."""
    if isinstance(part, dict):
        yield part
        is_schema = isinstance(part.get("type"), str)  # Otherwise its keys are the names of fields.
        skipped = ("default", "metadata", "serialization") if is_schema else ()
        part = [each for key, each in part.items() if key not in skipped]
    for each in part if isinstance(part, list | tuple) else ():
        yield from _list_schemas(each)


def _is_validator(schema: dict[str, Any]) -> bool:
    if schema.get("type") in ("no-info", "with-info"):
        function = getattr(schema["function"], "func", schema["function"])  # It may be a `partial`.
        module = str(getattr(function, "__module__", ""))
        return not module.startswith(("pydantic.", "runlane_sdk.", "collections"))
    return any(schema.get(option) for option in _VALIDATING_OPTIONS)
