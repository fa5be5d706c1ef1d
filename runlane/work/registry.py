"""The registry of work kinds and handlers, and its loading from installed packages.

The built-in kinds are always declared but have no handlers. Packages add handlers and further kinds. An item
of a kind without a handler is rejected when it is enqueued, so it cannot wait forever.
"""

import json
from collections.abc import Mapping, Sequence
from datetime import timedelta
from importlib import import_module
from importlib.metadata import entry_points
from itertools import islice
from typing import Any, Final

from pydantic import ValidationError

from runlane.core.errors import Invalid, RunlaneError
from runlane.core.json_values import find_unstorable
from runlane.core.validation import MAX_ERRORS, MAX_PATH_LENGTH, field_errors
from runlane.work.failures import format_error
from runlane.work.handlers import PayloadT, ValidatedWork, WorkHandler
from runlane.work.kinds import BUILT_IN_KINDS, WorkKind
from runlane.work.payloads import Payload

ENTRY_POINT_GROUP: Final = "runlane.work_kinds"
"""Entry point group of packages with kinds or handlers. Each entry is a function that takes the registry."""

BUILT_IN_MODULES: Final[tuple[str, ...]] = ()
"""Modules with Runlane's own handlers. An application's handler for the same kind takes precedence."""

MAX_PAYLOAD_BYTES: Final = 256 * 1024
"""Maximum size of a payload as JSON. Store larger data elsewhere and pass a reference."""


class KindRegistry:
    """Work kinds and their handlers, by name."""

    def __init__(self) -> None:
        self._kinds: dict[str, WorkKind[Payload]] = {kind.name: kind for kind in BUILT_IN_KINDS}
        self._handlers: dict[str, WorkHandler[Any]] = {}
        self.built_in: list[str] = []

    @property
    def kinds(self) -> tuple[WorkKind[Payload], ...]:
        """All kinds, sorted by name."""
        return tuple(self._kinds[name] for name in sorted(self._kinds))

    @property
    def leases(self) -> Mapping[str, timedelta]:
        """The lease duration of each kind that has a handler."""
        return {name: self._kinds[name].lease for name in sorted(self._handlers)}

    def declare(self, kind: WorkKind[Payload]) -> None:
        """Register a new kind.

        Raises:
            Invalid: The name is already in use (`kind.duplicate`).
        """
        if kind.name in self._kinds:
            raise Invalid(f"Work kind {kind.name} is already declared.", code="kind.duplicate")
        self._kinds[kind.name] = kind

    def add(self, handler: WorkHandler[PayloadT]) -> None:
        """Register the handler of a declared kind.

        Raises:
            Invalid: The kind is undeclared (`kind.unknown`), differs from the declared kind of that name
                (`kind.duplicate`), or already has a handler (`kind.duplicate_handler`).
        """
        name = handler.kind.name
        if self.kind(name) != handler.kind:
            raise Invalid(f"A different work kind is already declared as {name}.", code="kind.duplicate")
        if other := self._handlers.get(name):
            both = f"{_qualified_name(other)} and {_qualified_name(handler)}"
            raise Invalid(f"Work kind {name} has two handlers: {both}", code="kind.duplicate_handler")
        self._handlers[name] = handler

    def add_built_in(self, module: str) -> None:
        """Register a module's handlers for the kinds that have none yet."""
        self.built_in.append(module)
        for value in vars(import_module(module)).values():
            for member in value if isinstance(value, list | tuple) else [value]:
                if isinstance(member, WorkHandler):
                    self._kinds.setdefault(member.kind.name, member.kind)
                    self._handlers.setdefault(member.kind.name, member)

    def kind(self, name: str) -> WorkKind[Payload]:
        """Return the named kind, or raise `Invalid` with the code `kind.unknown`."""
        if kind := self._kinds.get(name):
            return kind
        raise Invalid(f"Unknown work kind {name!r:.80}. See `runlane work kinds`.", code="kind.unknown")

    def handler(self, name: str) -> WorkHandler[Payload]:
        """Return a kind's handler, or raise `Invalid` with the code `kind.unknown` or `kind.no_handler`."""
        kind = self.kind(name)
        if handler := self._handlers.get(name):
            return handler
        detail = f"Work kind {kind.name} has no handler. Install a package that provides one."
        raise Invalid(detail, code="kind.no_handler")

    def check(self, name: str, payload: Payload | Mapping[str, object]) -> ValidatedWork:
        """Check that a kind has a handler and that the payload is valid for it.

        Raises:
            Invalid: `kind.unknown`, `kind.no_handler`, or `work.payload` with the errors in `fields`.
        """
        kind = self.handler(name).kind
        if isinstance(payload, Payload) and type(payload) is not kind.payload:
            raise _invalid_payload(name, {"": f"Expected an instance of {kind.payload.__name__}."})
        text = encode_payload(name, payload)
        self.parse_payload(name, text)
        return ValidatedWork(kind, text)

    def parse_payload(self, name: str, payload: str) -> Payload:
        """Parse a stored payload. One that an earlier version wrote may no longer be valid.

        Raises:
            Invalid: `kind.unknown` or `work.payload`.
        """
        try:
            return self.kind(name).payload.model_validate_json(payload)
        except ValidationError as error:
            raise _invalid_payload(name, field_errors(error, show_values=False)) from error


def load_registry(built_in: Sequence[str] | None = None) -> KindRegistry:
    """Build a registry from all installed packages.

    Raises:
        Invalid: A package failed to load (`kind.package`); `fields` lists each one. Skipping it would make
            this
            process reject work that other processes accept.
    """
    registry = KindRegistry()
    errors: dict[str, str] = {}
    for entry in sorted(entry_points(group=ENTRY_POINT_GROUP), key=lambda entry: (entry.name, entry.value)):
        title = f"{entry.name} ({entry.dist.name} {entry.dist.version})" if entry.dist else entry.name
        try:
            if callable(register := entry.load()):
                register(registry)
            else:
                errors[title] = f"{entry.value} must be a function that takes the registry."
        except RunlaneError as error:
            errors[title] = format_error(error)
        except Exception as error:  # noqa: BLE001  # Third-party code; all failures are reported together.
            errors[title] = f"{entry.value}: {type(error).__name__}: {error!s:.300}"
    if errors:
        summary = "; ".join(f"{title}: {message}" for title, message in errors.items())
        detail = f"Cannot load work kinds. Fix or uninstall these packages: {summary}"
        raise Invalid(detail, code="kind.package", fields=errors)
    for module in BUILT_IN_MODULES if built_in is None else built_in:
        registry.add_built_in(module)
    return registry


def _qualified_name(handler: WorkHandler[Any]) -> str:
    return f"{handler.run.__module__}.{handler.run.__qualname__}"


def encode_payload(name: str, payload: Payload | Mapping[str, object]) -> str:
    """Serialize only the fields that were set, so that adding an optional field keeps body hashes stable."""
    try:
        if isinstance(payload, Payload):
            payload = payload.model_dump(mode="json", exclude_unset=True)
        if errors := dict(islice(find_unstorable(payload), MAX_ERRORS)):
            raise _invalid_payload(
                name, {path[:MAX_PATH_LENGTH]: message for path, message in errors.items()}
            )
        text = json.dumps(payload, sort_keys=True, separators=(",", ":"), ensure_ascii=False, allow_nan=False)
        size = len(text.encode())
    except (TypeError, ValueError, RecursionError) as error:
        raise _invalid_payload(name, {"": f"It is not JSON-serializable: {error!s:.200}"}) from error
    if size > MAX_PAYLOAD_BYTES:
        raise _invalid_payload(name, {"": f"It has {size} bytes; the limit is {MAX_PAYLOAD_BYTES}."})
    return text


def _invalid_payload(name: str, errors: dict[str, str]) -> Invalid:
    summary = "; ".join(
        f"{path}: {message}" if path else message for path, message in list(errors.items())[:3]
    )
    return Invalid(f"Invalid payload for {name}: {summary}", code="work.payload", fields=errors)
