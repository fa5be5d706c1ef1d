"""Declarations of the operations that the queue worker performs for a handler, which has no credentials."""

from functools import cached_property
from types import GenericAlias
from typing import Any, Final, Generic, TypeVar

from pydantic import ConfigDict, TypeAdapter

ArgsT = TypeVar("ArgsT")
ResultT = TypeVar("ResultT")

MAX_TRANSFER_BYTES: Final = 100 * 1024 * 1024
"""Maximum JSON size of one call's arguments, its result, or an attempt's writes: 16 MiB, fully escaped."""

_CONFIG: Final = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64", hide_input_in_errors=True)


class Codec(Generic[ArgsT]):
    """Converts values of one type to and from JSON text. Both directions raise `ValueError`."""

    def __init__(self, annotation: Any) -> None:
        self._annotation = annotation

    @cached_property
    def _adapter(self) -> TypeAdapter[tuple[ArgsT]]:
        # pydantic accepts a configuration for a dataclass only if it is nested in another type.
        annotation: Any = GenericAlias(tuple, (self._annotation,))
        return TypeAdapter(annotation, config=_CONFIG)

    def encode(self, value: ArgsT) -> str:
        data = self._adapter.dump_json((value,), warnings="error", by_alias=True)[1:-1]
        if len(data) > MAX_TRANSFER_BYTES:
            raise ValueError(f"The value has {len(data)} bytes as JSON; the limit is {MAX_TRANSFER_BYTES}.")
        return data.decode()

    def decode(self, text: str) -> ArgsT:
        return self._adapter.validate_json(f"[{text}]")[0]


class Function(Generic[ArgsT, ResultT]):
    """The name and signature of a function that runs in the worker. See `HandlerContext.call`."""

    def __init__(self, name: str, args: type[ArgsT], result: type[ResultT]) -> None:
        self.name = name
        self.args = Codec[ArgsT](args)
        self.result = Codec[ResultT](result)


class Writer(Generic[ArgsT]):
    """The name and argument type of a database write. See `HandlerContext.commit`."""

    def __init__(self, name: str, args: type[ArgsT]) -> None:
        self.name = name
        self.args = Codec[ArgsT](args)
