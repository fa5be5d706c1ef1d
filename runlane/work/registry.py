"""The known kinds of work item, and validation of their payloads.

Built-in kinds are defined in Runlane's code. A user's application can define more, and the queue worker that
loads it stores them in the `work_kinds` table. The API reads that table, so it can accept such items without
importing the application, even while no worker is running.
"""

import json
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import lru_cache, partial
from itertools import islice
from typing import Any, Final

from pydantic import BaseModel, Field, ValidationError
from sqlalchemy import Text, any_, bindparam, func, select
from sqlalchemy.dialects.postgresql import ARRAY

from runlane.core.errors import Invalid
from runlane.core.json_values import find_unstorable
from runlane.core.validation import MAX_ERRORS, MAX_LISTABLE_ERRORS, MAX_PATH_LENGTH, field_errors
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import work_kinds
from runlane.work.kinds import BUILT_IN_KINDS, AnyKind
from runlane_sdk.effects import MAX_VALUE_BYTES
from runlane_sdk.kinds import KindSpec

BUILT_IN_MODULES: Final[tuple[str, ...]] = ("runlane.knowledge.handlers",)
"""Modules with Runlane's own handlers. An application's handler for the same kind takes precedence."""

BUILT_IN: Final[Mapping[str, AnyKind]] = {kind.name: kind for kind in BUILT_IN_KINDS}
_ENCODER: Final = json.JSONEncoder(sort_keys=True, separators=(",", ":"), ensure_ascii=False, allow_nan=False)

CURRENT_FIRST: Final = (
    func.least(work_kinds.c.live_until, func.statement_timestamp()).desc(),
    work_kinds.c.registered_at.desc(),
)
"""Sorts a kind's versions: those of live workers, newest first, and then those that stopped last."""

# Built once, because every enqueue request reads the kinds.
_ALL_SPECS: Final = select(work_kinds.c.spec.cast(Text)).order_by(*CURRENT_FIRST)
_SPECS_BY_NAME: Final = _ALL_SPECS.where(work_kinds.c.name == any_(bindparam("names", type_=ARRAY(Text))))


class RegisteredKind(KindSpec):
    """The current version of an application's kind. It also accepts the payloads of the other versions."""

    queue: str = Field(validation_alias="lane")  # The database's name for it.
    other_schemas: tuple[dict[str, Any], ...] = ()


@lru_cache(maxsize=1024)
def parse_versions(current: str, *others: str) -> RegisteredKind:
    """Combine the JSON texts of a kind's stored versions."""
    schemas = tuple(json.loads(text)["payload_schema"] for text in others)
    return RegisteredKind.model_validate_json(current).model_copy(update={"other_schemas": schemas})


async def load_kinds(conn: Connection, names: Collection[str] | None = None) -> dict[str, AnyKind]:
    """Return the definitions of the built-in and application-defined kinds of work item, keyed by name.

    `names` limits which application-defined kinds are loaded. The built-in kinds are always included.
    """
    if names is None:
        texts = await query.fetch_values(conn, _ALL_SPECS)
    else:
        texts = await query.fetch_values(conn, _SPECS_BY_NAME, names=list(names))
    versions: dict[str, list[str]] = {}
    for text in dict.fromkeys(texts):
        versions.setdefault(parse_versions(text).name, []).append(text)
    return {**{name: parse_versions(*each) for name, each in versions.items()}, **BUILT_IN}


def require_kind(kinds: Mapping[str, AnyKind], name: str) -> AnyKind:
    """Return the kind of work item with this name, or raise `Invalid` with the code `kind.unknown`."""
    if kind := kinds.get(name):
        return kind
    detail = f"Unknown work kind {name!r:.80}. See `runlane work kinds`, or load its module with --app."
    raise Invalid(detail, code="kind.unknown")


def validate_payload(kind: AnyKind, payload: object) -> str:
    """Validate a work item's payload and return it as canonical JSON, with sorted keys.

    For a kind that a user's application defines, only its JSON Schema is checked here. The application's own
    Python validators run later, in the handler process.

    Raises:
        Invalid: `work.payload`, with the errors in `fields`.
    """
    return build_payload_validator(kind)(payload)


def build_payload_validator(kind: AnyKind) -> Callable[[object], str]:
    """Return the equivalent of `validate_payload` for one kind, which is faster for many payloads."""
    if isinstance(kind, KindSpec):
        from runlane.work.payload_schemas import compile_schema  # jsonschema is slow to import.

        others = kind.other_schemas if isinstance(kind, RegisteredKind) else ()
        find_errors, *alternatives = map(compile_schema, (kind.payload_schema, *others))
    else:
        find_errors, alternatives = partial(_model_errors, kind.payload), []

    def validate(payload: object) -> str:
        text = _encode(kind.name, payload)
        if all(any(find(text)) for find in alternatives):
            _reject(kind.name, find_errors(text))
        return text

    return validate


def _model_errors(model: type[BaseModel], text: str) -> Iterable[tuple[str, str]]:
    try:
        model.model_validate_json(text)
    except ValidationError as error:
        if error.error_count() > MAX_LISTABLE_ERRORS:
            return [("", f"The payload has {error.error_count()} invalid fields.")]
        return field_errors(error, show_values=False).items()
    return ()


def _encode(name: str, payload: object) -> str:
    _reject(name, find_unstorable(payload))
    try:
        text = _ENCODER.encode(payload)
    except (TypeError, ValueError) as error:
        raise _invalid_payload(name, {"": f"The payload is not JSON-serializable: {error!s:.200}"}) from error
    if (size := len(text.encode())) > MAX_VALUE_BYTES:
        raise _invalid_payload(name, {"": f"The payload has {size} bytes; the limit is {MAX_VALUE_BYTES}."})
    return text


def _reject(name: str, errors: Iterable[tuple[str, str]]) -> None:
    if fields := {path[:MAX_PATH_LENGTH]: message for path, message in islice(errors, MAX_ERRORS)}:
        raise _invalid_payload(name, fields)


def _invalid_payload(name: str, errors: dict[str, str]) -> Invalid:
    summary = "; ".join(
        f"{path}: {message}" if path else message for path, message in list(errors.items())[:3]
    )
    return Invalid(f"Invalid payload for {name}: {summary}", code="work.payload", fields=errors)
