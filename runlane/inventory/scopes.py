# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Validation of scopes, and the SQL that evaluates them against the current inventory.

A resolved scope has the IDs of its targets and projects, and is stored as `Scope.as_json()`. A target or
project that is deleted later stays in it and matches nothing, so a stored scope never widens.

To test one host, call the SQL function `runlane_in_scope(scope, workspace, network, host)`.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from difflib import get_close_matches
from ipaddress import ip_network
from typing import Final
from uuid import UUID

from runlane.core.errors import Invalid, NotFound
from runlane.core.hosts import containing_values, normalize_host, normalize_name, parse_range
from runlane.core.names import is_uuid
from runlane.db import query
from runlane.db.connection import Connection
from runlane_sdk.scope import Scope

__all__ = [
    "ListScope", "Scope", "find_used_ranges", "is_pattern", "name_scope", "normalize_hosts",
    "resolve_list_scope", "resolve_scope", "suggesting",
]  # fmt: skip

MAX_PATTERNS: Final = 20
"""Wildcards and ranges per scope. Each is compared with every host."""

_MAX_CANDIDATES: Final = 500
"""Names that are compared with an unknown one, on each side of it in alphabetical order."""

_NAMES: Final = {
    "target": """SELECT id, value AS name FROM targets
  WHERE workspace_id = $workspace_id AND deleted_at IS NULL""",
    "project": "SELECT id, name FROM projects WHERE workspace_id = $workspace_id AND deleted_at IS NULL",
    "tag": """SELECT unnest(tags) AS name FROM targets
  WHERE workspace_id = $workspace_id AND deleted_at IS NULL
  UNION SELECT unnest(tags) FROM assets
  WHERE workspace_id = $workspace_id AND tags <> '{}' AND deleted_at IS NULL""",
    "host": "SELECT value AS name FROM assets WHERE workspace_id = $workspace_id AND deleted_at IS NULL",
}
_REMEDIES: Final = {
    "target": "List targets with `runlane target list`.",
    "project": "List projects with `runlane project list`.",
    "tag": "No target or host has it. Add it with `runlane target tag` or `runlane host tag`.",
    "host": "Scan the target that contains it, or add it with `runlane target create`.",
}

_suggested_kinds: ContextVar[Collection[str]] = ContextVar("suggested_kinds", default=tuple(_NAMES))

_MATCHES_PATTERN: Final = f"""
SELECT EXISTS (SELECT FROM ({_NAMES["target"]}) t WHERE runlane_is_listed($hosts, name))
    OR EXISTS (SELECT FROM ({_NAMES["host"]}) a WHERE runlane_is_listed($hosts, name))
"""

# Unlike `<<=`, comparisons are leakproof, so they can use the index under row-level security.
_USED_RANGES: Final = """
SELECT entry FROM unnest($2::text[], $3::inet[], $4::inet[]) AS r (entry, first, last), LATERAL (
  SELECT FROM asset_addresses d
  WHERE workspace_id = $1 AND address BETWEEN first AND last
    AND (SELECT deleted_at IS NULL FROM assets WHERE workspace_id = $1 AND id = d.asset_id)
  ORDER BY address LIMIT 1) used
"""

# An ID stands in for a name that is ambiguous, or that a comma-separated form field would split.
_CURRENT_NAMES: Final = """
SELECT id::text, CASE WHEN deleted_at IS NOT NULL THEN value || ' (deleted)'
  WHEN NOT EXISTS (SELECT FROM targets o WHERE o.workspace_id = $1 AND o.value = t.value AND o.id <> t.id
                     AND o.deleted_at IS NULL) THEN value END
FROM targets t WHERE workspace_id = $1 AND id = ANY ($2::uuid[])
UNION ALL
SELECT id::text, CASE WHEN deleted_at IS NOT NULL THEN name || ' (deleted)' WHEN name !~ ',' THEN name END
FROM projects WHERE workspace_id = $1 AND id = ANY ($3::uuid[])
"""


@contextmanager
def suggesting(*, targets: bool, hosts: bool) -> Iterator[None]:
    """Suggest only the names that a caller may list. `targets` includes tags and projects."""
    token = _suggested_kinds.set([kind for kind in _NAMES if (hosts if kind == "host" else targets)])
    try:
        yield
    finally:
        _suggested_kinds.reset(token)


class ListScope(Scope):
    """A resolved scope whose addresses and ranges also select the names that resolve there.

    Only lists and reports use it. A run must not follow such a name to its other addresses.
    """


async def resolve_scope(
    conn: Connection, workspace_id: UUID, scope: Scope, *, discovered: bool = False
) -> Scope:
    """Validate a scope, and return it sorted, with normalized hosts and the IDs of targets and projects.

    A host must lie in a target or be the address of a known host. With `discovered`, which suits a scope that
    is used at once, it must be in the inventory, be a target or lie in a target's range.

    Raises:
        Invalid: `scope.host` if a host is malformed; `scope.ambiguous` if several networks have a target.
        NotFound: `target.not_found`, `host.not_found`, `tag.not_found` or `project.not_found`.
    """
    targets = await _find_ids(conn, workspace_id, "target", map(_normalize_target, scope.targets))
    hosts = normalize_hosts(scope.hosts)
    await _check_hosts(conn, workspace_id, hosts, discovered=discovered)
    tags = sorted(set(scope.tags))
    if unknown := await _find_unknown(conn, workspace_id, "tag", tags):
        raise await _not_found(conn, workspace_id, "tag", unknown[0])
    projects = await _find_ids(conn, workspace_id, "project", scope.projects)
    # Not validated again, because the scope of a run may have more targets than others.
    return Scope.model_construct(targets=targets, hosts=hosts, tags=tags, projects=projects)


async def resolve_list_scope(conn: Connection, workspace_id: UUID, scope: Scope) -> Scope:
    """Like `resolve_scope` with `discovered`, but accept the addresses of names. See `ListScope`."""
    hosts = normalize_hosts(scope.hosts)
    _check_patterns(hosts)
    used = await find_used_ranges(conn, workspace_id, hosts)
    others = scope.model_copy(update={"hosts": [host for host in hosts if host not in used]})
    resolved = await resolve_scope(conn, workspace_id, others, discovered=True)
    return ListScope(**dict(resolved) | {"hosts": hosts}) if any(map(parse_range, hosts)) else resolved


async def find_used_ranges(conn: Connection, workspace_id: UUID, texts: Iterable[str]) -> set[str]:
    """Return those of `texts` that are the address of a host, or a range that contains one."""
    ranges = [(text, found[0], found[-1]) for text in texts if (found := parse_range(text))]
    rows = await conn.fetch(_USED_RANGES, workspace_id, *zip(*ranges, strict=True)) if ranges else ()
    return {row["entry"] for row in rows}


async def name_scope(conn: Connection, workspace_id: UUID, scope: Scope) -> Scope:
    """Replace the IDs of a resolved scope with names. Those of deleted entries end in ` (deleted)`."""
    if not (scope.targets or scope.projects):
        return scope
    rows = await conn.fetch(_CURRENT_NAMES, workspace_id, scope.targets, scope.projects)
    names = {row[0]: row[1] for row in rows}
    kinds = {"targets": scope.targets, "projects": scope.projects}
    return scope.model_copy(
        update={kind: sorted(names.get(key) or key for key in ids) for kind, ids in kinds.items()}
    )


def is_pattern(host: str) -> bool:
    """Return whether an entry of `Scope.hosts` is a wildcard or a range."""
    return host.startswith("*.") or "/" in host


def normalize_hosts(hosts: Iterable[str]) -> list[str]:
    """Return entries of `Scope.hosts` normalized and sorted, or raise `scope.host` if one is malformed."""
    return sorted(set(map(_normalize_host, hosts)))


def _normalize_host(text: str) -> str:
    try:
        if text.startswith("*."):
            return f"*.{normalize_name(text[2:], underscores=True)}"
        if "/" not in text:
            return normalize_host(text)
        network = ip_network(text)
        return str(network if network.num_addresses > 1 else network.network_address)
    except ValueError as error:
        detail = f"Invalid host {text!r}. Use a name or address without scheme and port, *.DOMAIN or a CIDR."
        raise Invalid(detail, code="scope.host", fields={"scope.hosts": detail}) from error


def _normalize_target(text: str) -> str:
    try:
        return _normalize_host(text)
    except Invalid:
        return text


async def _find_ids(conn: Connection, workspace_id: UUID, kind: str, texts: Iterable[str]) -> list[str]:
    wanted: dict[UUID | str, list[str]] = {UUID(text) if is_uuid(text) else text: [] for text in texts}
    for column, key_type in (("id", UUID), ("name", str)):
        if keys := [key for key in wanted if isinstance(key, key_type)]:
            statement = f"SELECT * FROM ({_NAMES[kind]}) known WHERE {column} = ANY ($keys)"
            for row in await query.fetch_records(conn, statement, workspace_id=workspace_id, keys=keys):
                wanted[row[column]].append(str(row["id"]))
    for key, ids in wanted.items():
        if not ids:
            raise await _not_found(conn, workspace_id, kind, str(key))
        if ids[1:]:
            detail = f"Target '{key}' exists in several networks. Specify an ID: {', '.join(sorted(ids))}."
            raise Invalid(detail, code="scope.ambiguous", fields={"scope.targets": detail})
    return sorted({ids[0] for ids in wanted.values()})


async def _find_unknown(conn: Connection, workspace_id: UUID, kind: str, names: Collection[str]) -> list[str]:
    statement = f"SELECT name FROM ({_NAMES[kind]}) known WHERE name = ANY ($names)"
    known = (
        await query.fetch_values(conn, statement, workspace_id=workspace_id, names=[*names]) if names else ()
    )
    return sorted(set(names).difference(known))


def _check_patterns(hosts: Sequence[str]) -> None:
    if (count := sum(map(is_pattern, hosts))) > MAX_PATTERNS:
        detail = f"A scope can have {MAX_PATTERNS} wildcards and ranges, not {count}. Use a project for more."
        raise Invalid(detail, code="scope.host", fields={"scope.hosts": detail})


async def _check_hosts(
    conn: Connection, workspace_id: UUID, hosts: Sequence[str], *, discovered: bool
) -> None:
    _check_patterns(hosts)
    unknown = []
    for host in await _find_unknown(conn, workspace_id, "host", hosts):
        first = host.removeprefix("*.").partition("/")[0]
        values = [each for each in containing_values(first) if not discovered or each == host or "/" in each]
        if len(await _find_unknown(conn, workspace_id, "target", values)) < len(values):
            continue
        if not (
            is_pattern(host)
            and await query.fetch_value(conn, _MATCHES_PATTERN, workspace_id=workspace_id, hosts=[host])
        ):
            unknown.append(host)
    if unknown and not discovered:
        addresses = await find_used_ranges(conn, workspace_id, unknown)
        unknown = [host for host in unknown if host not in addresses]
    if unknown:
        raise await _not_found(conn, workspace_id, "host", unknown[0])


async def _not_found(conn: Connection, workspace_id: UUID, kind: str, name: str) -> NotFound:
    statement = " UNION ".join(
        f"(SELECT name FROM ({_NAMES[source]}) known WHERE name {side} LIMIT {_MAX_CANDIDATES})"
        for source in {"host": ("host", "target")}.get(kind, (kind,))
        if source in _suggested_kinds.get()
        for side in ("< $name ORDER BY name DESC", "> $name ORDER BY name")
    )
    candidates = (
        await query.fetch_values(conn, statement, workspace_id=workspace_id, name=name) if statement else []
    )
    # A similar address is another machine, not another spelling.
    names = [] if parse_range(name) else [each for each in candidates if not parse_range(each)]
    suggestion = "".join(f"Did you mean '{each}'? " for each in get_close_matches(name.lower(), names, 1))
    detail = f"{kind.capitalize()} '{name}' not found. {suggestion}{_REMEDIES[kind]}"
    return NotFound(detail, code=f"{kind}.not_found", fields={f"scope.{kind}s": detail})
