"""Which kinds of work there are, and who does them. Pure.

The kinds of the document are known from the start, without handlers: these, and kinds of their own, are
brought by packages (`runlane.work.packages`). Work of a kind without a handler is refused where it is asked
for, never left to wait.
"""

import json
from collections.abc import Mapping
from datetime import timedelta
from itertools import islice
from typing import Any, Final, cast

from pydantic import ValidationError

from runlane.core.errors import Invalid
from runlane.core.json_values import find_unstorable
from runlane.work.effects import Checked
from runlane.work.handlers import Handler, PayloadT
from runlane.work.kinds import DOCUMENTED, Kind
from runlane.work.payloads import Payload

MAX_PAYLOAD_BYTES: Final = 256 * 1024
"""Bytes of a payload as JSON. What is larger is written elsewhere, and the payload names it."""

MAX_FAULTS: Final = 50
"""Faults of a payload that are told at once."""

_MAX_PATH: Final = 200
_MAX_FAULT: Final = 300


class Registry:
    """Kinds by name, and their handlers."""

    def __init__(self) -> None:
        self._kinds: dict[str, Kind[Payload]] = {kind.name: kind for kind in DOCUMENTED}
        self._handlers: dict[str, Handler[Any]] = {}

    @property
    def kinds(self) -> tuple[Kind[Payload], ...]:
        """Every kind, by name."""
        return tuple(self._kinds[name] for name in sorted(self._kinds))

    @property
    def leases(self) -> Mapping[str, timedelta]:
        """What can be done here: kinds with a handler by name, and how long a claim of each holds."""
        return {name: self._kinds[name].lease for name in sorted(self._handlers)}

    def declare(self, kind: Kind[Payload]) -> None:
        """Makes a kind known.

        Raises:
            Invalid: the name is taken (`kind.doubled`).
        """
        if kind.name in self._kinds:
            raise Invalid(f"there is a kind {kind.name} already", code="kind.doubled")
        self._kinds[kind.name] = kind

    def add(self, handler: Handler[PayloadT]) -> None:
        """Gives a kind its handler.

        Raises:
            Invalid: nobody has declared the kind (`kind.unknown`), another one has its name (`kind.doubled`),
                or it has a handler (`kind.handler_doubled`).
        """
        name = handler.kind.name
        if self.kind(name) != handler.kind:
            raise Invalid(
                f"the handler is of another kind than the {name} that is known", code="kind.doubled"
            )
        if other := self._handlers.get(name):
            places = f"{_place(other)} and {_place(handler)}"
            raise Invalid(f"{name} has two handlers: {places}", code="kind.handler_doubled")
        self._handlers[name] = handler

    def kind(self, name: str) -> Kind[Payload]:
        """The kind of a name.

        Raises:
            Invalid: there is none (`kind.unknown`).
        """
        if kind := self._kinds.get(name):
            return kind
        raise Invalid(f"there is no kind {name!r:.80}", code="kind.unknown")

    def handler(self, name: str) -> Handler[Payload]:
        """The handler of a kind.

        Raises:
            Invalid: there is no such kind (`kind.unknown`), or nothing does its work (`kind.no_handler`).
        """
        kind = self.kind(name)
        if handler := self._handlers.get(name):
            return cast("Handler[Payload]", handler)  # it is given what `read` makes of the same kind
        raise Invalid(
            f"nothing here does {kind.name}: no installed package brings a handler", code="kind.no_handler"
        )

    def check(self, name: str, payload: Payload | Mapping[str, object]) -> Checked:
        """What is asked for, once it is certain that it can be done here.

        Raises:
            Invalid: as `handler`, or the payload does not fit (`work.payload`); `fields` has every fault.
        """
        kind = self.handler(name).kind
        if isinstance(payload, Payload) and type(payload) is not kind.payload:
            raise _misfit(name, {"": f"a {kind.payload.__name__} is required"})
        text = _as_json(name, payload)
        self.read(name, text)
        return Checked(kind, text)

    def read(self, name: str, payload: str) -> Payload:
        """The payload that a stored text is. One that was written by an earlier version may no longer fit.

        Raises:
            Invalid: `kind.unknown`, or `work.payload`.
        """
        try:
            return self.kind(name).payload.model_validate_json(payload)
        except ValidationError as error:
            raise _misfit(name, _faults(error)) from error


def _place(handler: Handler[Any]) -> str:
    return f"{handler.run.__module__}.{handler.run.__qualname__}"


def _as_json(name: str, payload: Payload | Mapping[str, object]) -> str:
    """Only what was said: a field that a later version adds leaves the text of the same payload as it is."""
    try:
        if isinstance(payload, Payload):
            payload = payload.model_dump(mode="json", exclude_unset=True)
        if losses := dict(islice(find_unstorable(payload), MAX_FAULTS)):
            raise _misfit(name, {path[:_MAX_PATH]: loss for path, loss in losses.items()})
        text = json.dumps(payload, sort_keys=True, separators=(",", ":"), ensure_ascii=False, allow_nan=False)
        size = len(text.encode())
    except (TypeError, ValueError, RecursionError) as error:
        raise _misfit(name, {"": f"it is not plain JSON: {error!s:.200}"}) from error
    if size > MAX_PAYLOAD_BYTES:
        raise _misfit(name, {"": f"at most {MAX_PAYLOAD_BYTES} bytes as JSON; it has {size}"})
    return text


def _faults(error: ValidationError) -> dict[str, str]:
    faults: dict[str, str] = {}
    for each in error.errors(include_url=False, include_context=False, include_input=False)[:MAX_FAULTS]:
        path = ".".join(map(str, each["loc"]))[:_MAX_PATH]
        faults.setdefault(path, each["msg"][:_MAX_FAULT])
    return faults


def _misfit(name: str, faults: dict[str, str]) -> Invalid:
    said = "; ".join(f"{path}: {fault}" if path else fault for path, fault in list(faults.items())[:3])
    return Invalid(f"the payload does not fit {name}: {said}", code="work.payload", fields=faults)
