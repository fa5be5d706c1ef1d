# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The known kinds of work item, and validation of their payloads.

Built-in kinds are defined in Runlane's code. A user's application can define more, and the queue worker that
loads it stores them in the `work_kinds` table. The API reads that table, so it can accept such items without
importing the application, even while no worker is running. A name belongs to the workspaces that its worker
serves.

During a deploy, a kind has several versions. They are combined so that restarting a worker changes nothing.
"""

import json
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache, partial
from itertools import islice
from typing import Any, Final
from uuid import UUID

from pydantic import BaseModel, Field, ValidationError
from sqlalchemy import func

from runlane.core.errors import Invalid
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import work_kinds
from runlane.work.kinds import BUILT_IN_KINDS, AnyKind, runs_at_most_once
from runlane.work.worker_scopes import covers_sql, serves_sql
from runlane_sdk._values.json_limits import MAX_DEPTH, find_unstorable
from runlane_sdk._values.json_schemas import compile_schema
from runlane_sdk._values.untyped import as_plain_json, check_task_size, has_type_key
from runlane_sdk._values.validation import MAX_ERRORS, MAX_LISTABLE_ERRORS, MAX_PATH_LENGTH, field_errors
from runlane_sdk.errors import InvalidInput
from runlane_sdk.kinds import DEFAULTS_KEY, KindSpec, Limit, split_defaults

BUILT_IN_MODULES: Final[tuple[str, ...]] = (
    "runlane.knowledge.handlers",
    "runlane.inventory.sources.handlers",
    "runlane.alerts.integrations.ticket_sync.handlers",
)
"""Modules with Runlane's own handlers. An application's handler for the same kind takes precedence."""

BUILT_IN: Final[Mapping[str, AnyKind]] = {kind.name: kind for kind in BUILT_IN_KINDS}
encode_canonical: Final = json.JSONEncoder(
    sort_keys=True, separators=(",", ":"), ensure_ascii=False, allow_nan=False
).encode

_SECONDS: Final = {"second": 1, "minute": 60, "hour": 3600, "day": 86_400}

IS_LIVE: Final = work_kinds.c.live_until > func.statement_timestamp()


def _versions_sql(condition: str) -> str:
    """Build the query for versions of kinds: those of live workers, newest first, then the last stopped."""
    return f"""
SELECT k.spec::text, k.live_until > statement_timestamp() AS is_live, k.workflow FROM work_kinds k
WHERE {condition} ORDER BY least(k.live_until, statement_timestamp()) DESC, k.registered_at DESC"""


_ALL_VERSIONS: Final = _versions_sql(serves_sql("k", "$workspace_id"))
_VERSIONS_BY_NAME: Final = _versions_sql(
    f"{serves_sql('k', '$workspace_id')} AND k.name = ANY ($names::text[])"
)
# Another credential could store rows under the same worker's name.
_OWN_VERSIONS: Final = _versions_sql(
    "k.worker = $worker AND k.role = (SELECT role FROM release_workers WHERE worker = $worker)"
)
_PEER_VERSIONS: Final = _versions_sql(f"""EXISTS (
  SELECT FROM work_kinds own
  WHERE own.worker = $worker AND own.role = session_user AND own.name = k.name
    AND {covers_sql("k.workspace_ids", "own.workspace_ids")})""")


@dataclass(frozen=True, slots=True)
class _VersionRow:
    spec: str
    is_live: bool
    workflow: str


class RegisteredKind(KindSpec):
    """A version of an application's kind, or the combination of its `versions`."""

    queue: str = Field(validation_alias="lane")  # The database's name for it.
    versions: tuple[KindSpec, ...] = ()


@lru_cache(maxsize=1024)
def parse_version(text: str) -> RegisteredKind:
    """Parse the JSON text of a stored spec."""
    return RegisteredKind.model_validate_json(text)


@lru_cache(maxsize=1024)
def _combine(*rows: _VersionRow) -> RegisteredKind:
    """Return the first version, with the events of all versions and the strictest limits of the live ones."""
    versions = tuple(map(parse_version, dict.fromkeys(row.spec for row in rows)))
    live = [parse_version(row.spec) for row in rows if row.is_live] or versions[:1]
    changes = {
        "versions": versions,
        "workflow": max(row.workflow for row in rows),
        "on": tuple(dict.fromkeys(name for each in versions for name in each.on)),
        "per": next((each.per for each in versions if each.concurrency or each.rate or each.per), None),
    }
    return versions[0].model_copy(update=changes | find_strictest_limits(live))


def find_strictest_limits(versions: Sequence[KindSpec]) -> dict[str, object]:
    """Return the limits, order and `max_attempts` with which the first version obeys the others."""
    return _find_strictest(versions) | {
        "ordered": any(each.ordered for each in versions),
        "limits": merge_limits(limit for each in versions for limit in each.limits),
        "max_attempts": 1 if any(map(runs_at_most_once, versions)) else versions[0].max_attempts,
    }


def merge_limits(limits: Iterable[Limit]) -> tuple[Limit, ...]:
    """Return one limit per name, with the strictest values of its definitions."""
    by_name: dict[str, list[Limit]] = {}
    for limit in limits:
        by_name.setdefault(limit.name, []).append(limit)
    return tuple(
        Limit(name=name, per_key=all(each.per_key for each in same), **_find_strictest(same))
        for name, same in by_name.items()
    )


def _find_strictest(limits: Sequence[KindSpec | Limit]) -> dict[str, Any]:
    def per_second(rate: str) -> tuple[float, int]:
        count, period_s = parse_rate(rate)
        return count / period_s, count

    return {
        "concurrency": min((each.concurrency for each in limits if each.concurrency), default=None),
        "rate": min((each.rate for each in limits if each.rate), key=per_second, default=None),
    }


def parse_rate(rate: str) -> tuple[int, int]:
    """Return the count and the period in seconds of a rate such as `10/minute`."""
    count, unit = rate.split("/")
    return int(count), _SECONDS[unit]


async def load_kinds(
    conn: Connection, workspace_id: UUID, names: Collection[str] | None = None
) -> dict[str, AnyKind]:
    """Return the definitions of a workspace's built-in and application-defined kinds, keyed by name.

    `names` limits which application-defined kinds are loaded. The built-in kinds are always included.
    """
    if names is None:
        rows = await query.fetch_all(conn, _ALL_VERSIONS, _VersionRow, workspace_id=workspace_id)
    else:
        rows = await query.fetch_all(
            conn, _VERSIONS_BY_NAME, _VersionRow, workspace_id=workspace_id, names=list(names)
        )
    return {**_combine_by_name(rows), **BUILT_IN}


async def load_worker_kinds(conn: Connection, worker: str) -> list[RegisteredKind]:
    """Return the kinds that a worker has registered."""
    return [
        parse_version(row.spec)
        for row in await query.fetch_all(conn, _OWN_VERSIONS, _VersionRow, worker=worker)
    ]


async def load_peer_kinds(conn: Connection, worker: str) -> Mapping[str, AnyKind]:
    """Return a worker's kinds, combined with their versions that serve all of that worker's workspaces.

    A worker applies one set of limits to all its workspaces, so a version for only some must not change it.
    """
    return _combine_by_name(await query.fetch_all(conn, _PEER_VERSIONS, _VersionRow, worker=worker))


def _combine_by_name(rows: Sequence[_VersionRow]) -> dict[str, RegisteredKind]:
    versions: dict[str, list[_VersionRow]] = {}
    for row in dict.fromkeys(rows):
        with suppress(ValidationError):  # No honest worker has written it, and it must hide no other kind.
            name = parse_version(row.spec).name
            versions.setdefault(name, []).append(row)
    return {name: _combine(*each) for name, each in versions.items()}


def require_shared(kind: AnyKind) -> None:
    """Raise `Invalid` (`kind.step`) for a step's own function, which runs only in its registered workflow."""
    if isinstance(kind, KindSpec) and kind.workflow:
        raise Invalid(
            f"{kind.name} is a step's function, which runs only in the workflow that its application has "
            "deployed. Start that workflow by name, and change it in the code. To share a function, make it "
            "a @task.",
            code="kind.step",
        )


def require_kind(
    kinds: Mapping[str, AnyKind],
    name: str,
    function: str = "",
    application: str = "",
    *,
    may_be_step: bool = False,
) -> AnyKind:
    """Return the kind of work item with this name.

    `function` (`[project:]import.path`) and `application` say what the caller expects to run, if it knows.

    Raises:
        Invalid: `kind.unknown`, or `kind.mismatch` if each version of the kind is something else;
            `kind.step` for a step's own function, unless `may_be_step`.
    """
    if not (kind := kinds.get(name)):
        detail = (
            f"Unknown work kind {name!r:.80}. See `runlane work kinds` for full names, or load its module "
            "with --app."
        )
        raise Invalid(detail, code="kind.unknown")
    if not may_be_step:
        require_shared(kind)
    versions = kind.versions if isinstance(kind, RegisteredKind) else (kind,)
    if not any(_is_same_function(each, function) for each in versions):
        raise Invalid(
            f"The workers run {kind.function} under the name {name}, but the caller is {function}. Give one "
            "of them another name with @task(name=…). If the function has moved, deploy the same code to "
            "both, or enqueue by name with Client().enqueue().",
            code="kind.mismatch",
        )
    if application and isinstance(kind, KindSpec) and application != kind.application:
        raise Invalid(
            f"Task {name} belongs to the application {kind.application!r}, not {application!r}. Give it "
            "another name with @task(name=…), or correct RUNLANE_WORK_APP_NAME.",
            code="kind.mismatch",
        )
    return kind


def _is_same_function(kind: AnyKind, function: str) -> bool:
    if not (kind.function and function):
        return True
    (own_project, _, own_path), (project, _, path) = kind.function.rpartition(":"), function.rpartition(":")
    # A function that has moved can keep its former path as its name.
    return path in (own_path, kind.name) and (project == own_project or not (project and own_project))


def validate_payload(kind: AnyKind, payload: object, *, is_step: bool = False) -> str:
    """Validate a work item's payload and return it as canonical JSON, with sorted keys.

    For a kind that a user's application defines, only its JSON Schema is checked here. The application's own
    Python validators run later, in the handler process. So does the check of the caller's defaults, since a
    worker's version need not have all of those parameters.

    Raises:
        Invalid: `work.payload`, with the errors in `fields`.
    """
    return build_payload_validator(kind, is_step=is_step)(payload)


def build_payload_validator(kind: AnyKind, *, is_step: bool = False) -> Callable[[object], str]:
    """Return the equivalent of `validate_payload` for one kind, which is faster for many payloads."""
    if isinstance(kind, KindSpec):
        others = kind.versions[1:] if isinstance(kind, RegisteredKind) else ()
        find_errors, *alternatives = (compile_schema(each.payload_schema) for each in (kind, *others))
    else:
        find_errors, alternatives = partial(_model_errors, kind.payload), []

    def validate(payload: object) -> str:
        text = given = encode_payload(kind.name, payload, is_step=is_step)
        if isinstance(payload, dict) and DEFAULTS_KEY in payload:
            given = encode_canonical(split_defaults(payload)[0])
        if all(any(find(given)) for find in alternatives):
            _reject(kind.name, find_errors(given))
        if isinstance(kind, KindSpec) and not is_step and has_type_key(given):
            _reject(kind.name, _find_unreadable(kind, given))
        return text if isinstance(kind, KindSpec) else given  # Built-in kinds have one version.

    return validate


def _find_unreadable(kind: KindSpec, text: str) -> Iterable[tuple[str, str]]:
    """Yield the arguments without an annotation that no worker could restore."""
    for name, value in json.loads(text).items():
        if not kind.payload_schema.get("properties", {}).get(name, {}).keys() & {"type", "anyOf", "$ref"}:
            try:
                as_plain_json(value)
            except ValueError as error:
                yield name, str(error)


def _model_errors(model: type[BaseModel], text: str) -> Iterable[tuple[str, str]]:
    try:
        model.model_validate_json(text)
    except ValidationError as error:
        if error.error_count() > MAX_LISTABLE_ERRORS:
            return [("", f"The payload has {error.error_count()} invalid fields.")]
        return field_errors(error, show_values=False, model=model).items()
    return ()


def encode_payload(name: str, payload: object, *, is_step: bool = False) -> str:
    """Return a payload as canonical JSON, or raise `Invalid` if it cannot be stored. `name` is its kind's.

    The payload of a step may be larger and deeper, because each of its parts has its own limits.
    """
    _reject(name, find_unstorable(payload, 2 * MAX_DEPTH if is_step else MAX_DEPTH))
    try:
        text = encode_canonical(payload)
    except (TypeError, ValueError) as error:
        raise _invalid_payload(name, {"": f"The payload is not JSON-serializable: {error!s:.200}"}) from error
    try:
        if not is_step:
            check_task_size(text, "payload")
    except InvalidInput as error:
        raise _invalid_payload(name, {"": error.detail}) from None
    return text


def _reject(name: str, errors: Iterable[tuple[str, str]]) -> None:
    if fields := {path[:MAX_PATH_LENGTH]: message for path, message in islice(errors, MAX_ERRORS)}:
        raise _invalid_payload(name, fields)


def _invalid_payload(name: str, errors: dict[str, str]) -> Invalid:
    return Invalid(f"Invalid payload for {name}.", code="work.payload", fields=errors)
