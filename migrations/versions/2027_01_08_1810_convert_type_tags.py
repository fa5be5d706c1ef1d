# ruff: noqa: S608  # SQL interpolates only constants.
"""Convert the values and tracebacks that the versions up to 0.3.0 stored.

Those versions tagged each part of a value without an annotation, as in `{"__runlane_type__": "date", "value":
"2026-01-31"}`, and left sets in their process's order. Such a value is now wrapped with a snapshot, and a set
is sorted. The digest of a keyed call covers that spelling, so it also gets one that covers only the values.
"""

import hashlib
import json
from collections.abc import Iterator
from typing import Any

from alembic import op
from sqlalchemy import text

from migrations.sql import execute

revision = "type_tags"
down_revision = "upgrades"

_TAG = "__runlane_type__"
_ATTACHED = "__runlane_snapshot__"
_MODULES = {"bytes": "builtins", "Decimal": "decimal", "UUID": "uuid"} | dict.fromkeys(
    ("date", "datetime", "time", "timedelta"), "datetime"
)
_HAS_TAG = f"""~ '"{_TAG}": "(dict|set|frozenset|{"|".join(_MODULES)})"'"""
_PAGE_SIZE = 500

_ARGUMENTS_HASH = """
ALTER TABLE work_items ADD arguments_hash bytea;
COMMENT ON COLUMN work_items.arguments_hash IS 'A repeated call may match this instead of `body_hash`.';
GRANT UPDATE (arguments_hash) ON work_items TO runlane_worker;
"""
# An item has either details or an archived copy of them.
_ITEMS = f"""
SELECT w.workspace_id, w.id, w.kind, w.key, d.payload::text,
  (d.provenance -> 'defaults')::text, k.schemas::text
FROM work_items w JOIN (
  SELECT workspace_id, item_id, payload, provenance FROM work_item_details
  UNION ALL
  SELECT workspace_id, item_id, details -> 'payload', details -> 'provenance' FROM work_item_archive
) d ON (d.workspace_id, d.item_id) = (w.workspace_id, w.id)
LEFT JOIN (
  SELECT name, jsonb_agg(DISTINCT spec -> 'payload_schema') AS schemas FROM work_kinds GROUP BY name
) k ON k.name = w.kind
WHERE jsonb_typeof(d.payload) = 'object'
  AND (d.payload::text {_HAS_TAG} OR w.key IS NOT NULL AND k.schemas @? 'strict $.**.uniqueItems')
"""
_STORE_ITEM = """
WITH details AS (
  UPDATE work_item_details SET payload = payload || CAST(CAST(:payload AS text) AS jsonb)
  WHERE workspace_id = :workspace_id AND item_id = :id
), archive AS (
  UPDATE work_item_archive
  SET details = jsonb_set(details, '{payload}', details -> 'payload' || CAST(CAST(:payload AS text) AS jsonb))
  WHERE workspace_id = :workspace_id AND item_id = :id
)
UPDATE work_items SET arguments_hash = :hash WHERE workspace_id = :workspace_id AND id = :id
"""

# A task with a return annotation stored its result without tags, unless it was the step of a Python workflow.
_MAY_TAG_RESULT = """(
  SELECT bool_and(coalesce(k.spec ->> 'result_type', '') <> '' AND k.workflow = '') IS NOT TRUE
  FROM work_items w JOIN work_kinds k ON k.name = w.kind
  WHERE (w.workspace_id, w.id) = (t.workspace_id, t.item_id))"""

# Each has a table, its key, a column, the path of a value in that column, and perhaps a condition.
_VALUES = (
    ("work_item_details", "workspace_id, item_id", "result", "{}", _MAY_TAG_RESULT),
    ("work_item_archive", "workspace_id, item_id", "details", "{result}", _MAY_TAG_RESULT),
    ("jobs", "id", "result", "{}"),
    ("jobs", "id", "spec", "{element}"),
    ("jobs", "id", "spec", "{undone,element}"),
    ("run_steps", "run_id, step_id", "received", "{}"),
    ("sent_values", "id", "value", "{}"),
)

_FRAME = r"'^  (\S+):(\d+) in (\S+)$'"
_NEW_FRAME = r"""'  File "\1", line \2, in \3'"""
_ERRORS = (
    ("job_error_logs", "message"),
    ("work_attempts", "error"),
    ("work_item_details", "last_error"),
    ("work_dead_letters", "error"),
)
_ARCHIVED_ERRORS = f"""
CREATE FUNCTION pg_temp.convert_frames(fields jsonb, name text) RETURNS jsonb
RETURN fields || jsonb_strip_nulls(
  jsonb_build_object(name, regexp_replace(fields ->> name, {_FRAME}, {_NEW_FRAME}, 'gn')));
UPDATE work_item_archive SET details = pg_temp.convert_frames(details, 'last_error'), attempts = (
  SELECT coalesce(jsonb_agg(pg_temp.convert_frames(value, 'error') ORDER BY ordinality), '[]')
  FROM jsonb_array_elements(attempts) WITH ORDINALITY)
WHERE concat(attempts, details ->> 'last_error') ~ ':\\d+ in ';
DROP FUNCTION pg_temp.convert_frames;
"""


def _read(stored: Any) -> tuple[Any, Any]:
    """Return the JSON values and the snapshot of a tagged value. Raises an error for a malformed tag."""
    if isinstance(stored, list):
        members = [_read(each) for each in stored]
        return [plain for plain, _ in members], [part for _, part in members]
    if not isinstance(stored, dict):
        return stored, stored
    name = stored.get(_TAG, "")
    if _TAG not in stored or name == "dict":
        pairs = [(_read(key), _read(each)) for key, each in (stored["value"] if name else stored.items())]
        plain = {_name_key(key): each for (key, _), (each, _) in pairs}
        if all(isinstance(key, str) and key != "$" for (_, key), _ in pairs):
            return plain, {key: each for (_, key), (_, each) in pairs}
        return plain, {"$": ["dict", [[key, each] for (_, key), (_, each) in pairs]]}
    if name in ("set", "frozenset"):
        plain, parts = _read(list(stored["value"]))
        return plain, {"$": [name, parts]}
    return stored["value"], {"$": ["scalar", f"{_MODULES[name]}:{name}", stored["value"]]}


def _name_key(key: Any) -> str:
    """Return the text that pydantic writes for a key."""
    return str(key) if key is None or isinstance(key, str) else json.dumps(key)


def convert_value(stored: Any) -> Any:
    """Return a tagged value in a wrapper, and any other value as it is."""
    if isinstance(stored, dict) and stored.keys() == {"value", _ATTACHED}:
        return stored | {"value": convert_value(stored["value"])}
    if f'"{_TAG}":' not in json.dumps(stored):
        return stored
    try:
        plain, part = _read(stored)
    except KeyError, TypeError, ValueError:  # A part has a wrapper already, or only looks tagged.
        if isinstance(stored, list):
            return [convert_value(each) for each in stored]
        return stored if _TAG in stored else {key: convert_value(each) for key, each in stored.items()}
    return {_TAG: "snapshot", "value": plain, "snapshot": None if part == plain else json.dumps(part)}


def _resolve(schemas: list[Any], models: dict[str, Any]) -> list[dict[str, Any]]:
    """Return some JSON Schemas with the alternatives of their unions, and with the models that they name."""
    found: list[dict[str, Any]] = []
    for schema in (pending := list(schemas)):
        if isinstance(schema, dict) and schema not in found:
            found.append(schema)
            model = models.get(str(schema.get("$ref")).rpartition("/")[2])
            pending += [model, *schema.get("anyOf", ()), *schema.get("oneOf", ())]
    return found


def _sort_sets(plain: Any, schemas: list[Any], models: dict[str, Any]) -> Any:
    rules = _resolve(schemas, models)
    if isinstance(plain, dict):
        return {key: _sort_sets(each, _find_fields(rules, key), models) for key, each in plain.items()}
    if not isinstance(plain, list):
        return plain
    members = [_sort_sets(each, _find_members(rules, index), models) for index, each in enumerate(plain)]
    return sorted(members, key=json.dumps) if any(rule.get("uniqueItems") for rule in rules) else members


def _find_fields(rules: list[dict[str, Any]], name: str) -> list[Any]:
    return [rule.get("properties", {}).get(name, rule.get("additionalProperties")) for rule in rules]


def _find_members(rules: list[dict[str, Any]], index: int) -> list[Any]:
    return [next(iter(rule.get("prefixItems", [])[index:]), rule.get("items")) for rule in rules]


def _is_data(declared: list[dict[str, Any]]) -> bool:
    """Return whether an annotation takes a `dict` or a `list`. Such a value has no tags, however it looks."""
    is_annotated = all(rule.keys() & {"type", "anyOf", "oneOf", "$ref", "enum", "const"} for rule in declared)
    return is_annotated and any(rule.get("type") in ("object", "array") for rule in declared)


def _convert_argument(stored: Any, declared: list[dict[str, Any]]) -> Any:
    # `*args` without an annotation is such an array, each member of which was tagged by itself.
    if isinstance(stored, list) and any((x.get("items"), x.get("default")) == ({}, []) for x in declared):
        return [convert_value(each) for each in stored]
    return stored if _is_data(declared) else convert_value(stored)


def parse(stored: str) -> Any:
    """Parse the text of a `jsonb`, which spells a large float out. No version stored so large an integer."""
    return json.loads(
        stored, parse_int=lambda digits: int(digits) if -(2**63) <= int(digits) < 2**63 else float(digits)
    )


def _unwrap(stored: Any) -> Any:
    return stored.get("value") if isinstance(stored, dict) and stored.get(_TAG) == "snapshot" else stored


def convert_call(
    kind: str, payload: dict[str, Any], defaults: list[str], schemas: list[Any]
) -> tuple[dict[str, Any], bytes | None]:
    """Return a call's changed arguments, and the digest of its values if any is now spelt otherwise."""
    models = {name: each for rule in _resolve(schemas, {}) for name, each in rule.get("$defs", {}).items()}
    rules = _resolve(schemas, models)
    converted = {}
    given = {}
    for name, stored in payload.items():
        declared = _resolve(_find_fields(rules, name), models)
        converted[name] = _convert_argument(stored, declared)
        if name not in defaults:
            value = converted[name]
            given[name] = list(map(_unwrap, value)) if isinstance(value, list) else _unwrap(value)
    in_order = _sort_sets(given, schemas, models)
    changed = {name: each for name, each in converted.items() if each != payload[name]}
    if not changed and in_order == given:
        return {}, None
    return changed, hashlib.sha256(json.dumps([kind, in_order], sort_keys=True).encode()).digest()


def _read_pages(statement: str) -> Iterator[Any]:
    """Yield the rows of a statement, while the connection stays usable."""
    bind = op.get_bind()
    execute(f"DECLARE old_rows CURSOR FOR {statement}")
    while rows := bind.execute(text(f"FETCH {_PAGE_SIZE} FROM old_rows")).all():
        yield from rows
    execute("CLOSE old_rows")


def _convert_calls() -> None:
    for workspace_id, item_id, kind, key, *texts in _read_pages(_ITEMS):
        changed, digest = convert_call(kind, *(parse(each or "[]") for each in texts))
        if digest:
            values = {"payload": json.dumps(changed), "hash": digest if key else None}
            op.get_bind().execute(text(_STORE_ITEM), {"workspace_id": workspace_id, "id": item_id, **values})


def _convert_column(table: str, key: str, column: str, path: str, condition: str = "true") -> None:
    value = f"({column} #> '{path}')::text"
    new = "CAST(CAST(:value AS text) AS jsonb)"
    names = key.split(", ")
    store = text(f"""
UPDATE {table} SET {column} = {new if path == "{}" else f"jsonb_set({column}, '{path}', {new})"}
WHERE {" AND ".join(f"{name} = :{name}" for name in names)}""")
    tagged = f"SELECT {key}, {value} FROM {table} t WHERE {value} {_HAS_TAG} AND {condition}"
    for *keys, stored in _read_pages(tagged):
        converted = json.dumps(convert_value(parse(stored)))
        op.get_bind().execute(store, {"value": converted, **dict(zip(names, keys, strict=True))})


def upgrade() -> None:
    execute(_ARGUMENTS_HASH)
    _convert_calls()
    for place in _VALUES:
        _convert_column(*place)
    for table, column in _ERRORS:
        execute(f"""UPDATE {table} SET {column} = regexp_replace({column}, {_FRAME}, {_NEW_FRAME}, 'gn')
                    WHERE regexp_like({column}, {_FRAME}, 'n')""")
    execute(_ARCHIVED_ERRORS)
