"""Conversion between Python values and JSON text."""

import json
from functools import cached_property
from types import GenericAlias
from typing import Any, Final, Generic, TypeVar

from pydantic import ConfigDict, TypeAdapter
from pydantic_core import to_jsonable_python

from runlane_sdk.errors import InvalidInput

T = TypeVar("T")

MAX_VALUE_BYTES: Final = 256 * 1024  # Of a payload or result, as JSON.
MAX_TRANSFER_BYTES: Final = 100 * 1024 * 1024
"""Maximum JSON size of one call's arguments, its result, or an attempt's writes: 16 MiB, fully escaped."""

_CONFIG: Final = ConfigDict(
    ser_json_bytes="base64", val_json_bytes="base64", ser_json_inf_nan="constants", hide_input_in_errors=True
)


def to_json(value: object, subject: str, max_bytes: int = MAX_TRANSFER_BYTES) -> str:
    """Convert any value that pydantic can serialize to JSON text.

    Raises `InvalidInput` if that fails or the text exceeds `max_bytes`. `subject` names the value in the
    error: for example, `payload` gives the error code `work.payload`.
    """
    try:
        plain = to_jsonable_python(value, bytes_mode="base64", by_alias=True, round_trip=True)
        text = json.dumps(plain, separators=(",", ":"), ensure_ascii=False, allow_nan=False)
        size = len(text.encode())
    except ValueError as error:
        raise InvalidInput(
            f"The {subject} cannot be converted to JSON: {error}", code=f"work.{subject}"
        ) from None
    if size > max_bytes:
        detail = f"The {subject} has {size} bytes; the limit is {max_bytes}. Pass a reference to the data."
        raise InvalidInput(detail, code=f"work.{subject}")
    return text


class Codec(Generic[T]):
    """Converts values of one type to and from JSON text. An invalid value raises `ValueError`."""

    def __init__(self, annotation: Any) -> None:
        self._annotation = annotation

    @cached_property
    def _adapter(self) -> TypeAdapter[tuple[T]]:
        # pydantic accepts a configuration for a dataclass only if it is nested in another type.
        annotation: Any = GenericAlias(tuple, (self._annotation,))
        return TypeAdapter(annotation, config=_CONFIG)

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

    def convert(self, value: object) -> T:
        """Return a Python value as this type, such as a `dict` as a model."""
        return self._adapter.validate_python((value,))[0]
