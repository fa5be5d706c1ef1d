# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Selection of the targets and hosts of a resolved scope, for runs and for lists.

When a run starts, they are looked up entirely in SQL, so even 100,000 targets are never loaded into memory.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final
from uuid import UUID

from sqlalchemy import (
    ColumnElement,
    FromClause,
    and_,
    cast,
    false,
    func,
    literal,
    literal_column,
    or_,
    select,
    true,
)
from sqlalchemy.dialects.postgresql import INET, JSONB

from runlane.core.addresses import parse_address
from runlane.core.hosts import parse_range
from runlane.db import containment, query
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.db.query import Condition
from runlane.db.tables import asset_addresses, assets, project_assets, targets
from runlane.inventory.scopes import ListScope, Scope, is_pattern

CIDR_SIZE: Final = (
    "1::bigint << (CASE family(value::cidr) WHEN 4 THEN 32 ELSE 128 END - masklen(value::cidr))"
)
"""SQL for the number of addresses in the `value` of a CIDR target."""


@dataclass(frozen=True, slots=True)
class TargetSelection:
    """A SQL query for what a run scans, with its parameters other than `$workspace_id`.

    It yields distinct rows of `target_id` and `host`. The host is NULL for a whole target, and `*.DOMAIN` for
    a part of one whose names are to be discovered.
    If `cte` is set, the query depends on it, and the statement must begin with `WITH dequeued AS (<cte>)`.
    """

    query: str
    params: Mapping[str, object]
    cte: str | None = None


def targets_by_id_sql(ids: str) -> str:
    """Return a query for the existing targets of `$workspace_id` whose ids are in the SQL array `ids`."""
    return f"""
SELECT t.* FROM (SELECT DISTINCT unnest({ids}::uuid[]) ORDER BY 1) AS wanted (id)
CROSS JOIN {lookup_sql("targets", "id = wanted.id")} AS t
WHERE t.workspace_id = $workspace_id AND t.deleted_at IS NULL"""


_BY_ID: Final = f"""
SELECT id AS target_id, NULL::text AS host FROM ({targets_by_id_sql("$targets")}) chosen
"""


def _with_rules_sql(kind: str, entries: str) -> str:
    """Build a text array of a scope's own `entries` and of its projects' rules of one kind."""
    return f"""ARRAY(
  SELECT unnest({entries}::text[])
  UNION SELECT r.value FROM project_rules r JOIN projects p ON p.id = r.project_id
  WHERE p.workspace_id = $workspace_id AND p.id = ANY ($projects::uuid[]) AND p.deleted_at IS NULL
    AND r.kind = '{kind}')"""


_BY_TAG: Final = f"""
SELECT id, NULL FROM targets
WHERE workspace_id = $workspace_id AND tags && {_with_rules_sql("tag", "$tags")} AND deleted_at IS NULL
"""

_BY_TARGET_RULE: Final = f"""
SELECT id, NULL FROM ({targets_by_id_sql(_with_rules_sql("target", "'{}'"))}) chosen
"""

# The targets under a domain are whole. A target above it is searched only below that domain.
_BY_DOMAIN: Final = f"""
SELECT found.* FROM unnest({_with_rules_sql("domain", "$domains")}) name,
  (SELECT id FROM internal_networks WHERE workspace_id = $workspace_id UNION ALL SELECT NULL) network,
  {containment.domain_sql("$workspace_id::uuid", "network.id", "name")} d,
  LATERAL (
    SELECT id, NULL FROM {containment.contained_sql("d", "targets")} t
    UNION ALL
    (SELECT id, CASE WHEN t.path <> d.path THEN '*.' || name END FROM {containment.containing_sql("d")} t
     ORDER BY t.path DESC LIMIT 1)) found
"""


def _with_target_sql(hosts: str) -> str:
    return f"""
SELECT t.id, h.value FROM ({hosts}) h,
  LATERAL (SELECT id FROM {containment.containing_sql("h")} c ORDER BY path DESC LIMIT 1) t
"""


# A target that was never scanned has no hosts in the inventory yet.
_BY_HOST: Final = _with_target_sql("""
SELECT workspace_id, path, value FROM assets
  WHERE workspace_id = $workspace_id AND value = ANY ($hosts::text[])
UNION SELECT workspace_id, path, value FROM assets
  WHERE workspace_id = $workspace_id AND $patterns::jsonb <> '[]' AND runlane_is_listed($patterns, value)
    AND gone_at IS NULL
UNION SELECT workspace_id, path, value FROM targets
  WHERE workspace_id = $workspace_id AND kind <> 'cidr' AND value = ANY ($hosts)""")

_BY_RANGE: Final = _with_target_sql(f"""
SELECT DISTINCT workspace_id, runlane_path(network_id, host(address)) AS path, host(address) AS value
FROM unnest({_with_rules_sql("cidr", "$ranges")}::inet[]) wanted,
  LATERAL (SELECT * FROM targets WHERE workspace_id = $workspace_id AND deleted_at IS NULL
             AND CASE WHEN kind <> 'domain' THEN value::inet && wanted END {AS_LOOKUP}) t,
  generate_series(0, ({CIDR_SIZE}) - 1) n, LATERAL (SELECT host(value::inet + n)::inet AS address) a
WHERE address <<= wanted""")

_BY_HOST_TAG: Final = _with_target_sql("""
SELECT * FROM assets
WHERE workspace_id = $workspace_id AND tags <> '{}' AND tags && $tags::text[] AND gone_at IS NULL""")

_BY_PROJECT: Final = _with_target_sql(f"""
SELECT a.* FROM project_assets m, {lookup_sql("assets", "id = m.asset_id")} a
WHERE m.workspace_id = $workspace_id AND m.project_id = ANY ($projects::uuid[])""")

_BY_RUN: Final = """
SELECT t.id AS target_id, r.host FROM (
  SELECT target_id, NULL AS host FROM run_targets WHERE run_id = $copied_id AND NOT is_partial
  UNION ALL SELECT target_id, host FROM run_hosts WHERE run_id = $copied_id) r
JOIN targets t ON t.workspace_id = $workspace_id AND t.id = r.target_id AND t.deleted_at IS NULL
"""

# One lookup by id each, as in `targets_by_id_sql`.
_MISSING: Final = """
SELECT id FROM unnest($2::uuid[]) u (id)
WHERE (SELECT t.workspace_id = $1 AND t.deleted_at IS NULL FROM targets t WHERE t.id = u.id) IS NOT TRUE
"""


def selection_from_scope(scope: Scope) -> TargetSelection:
    """Select what a scope describes, including the hosts that no scan has discovered yet.

    That is whole targets, the domains to search inside other targets, and single hosts with their most
    specific target.
    """
    derived = {
        "patterns": list(filter(is_pattern, scope.hosts)),
        "domains": [host.removeprefix("*.") for host in scope.hosts if host.startswith("*.")],
        "ranges": [host for host in scope.hosts if parse_address(host.partition("/")[0])],
    }
    optional = (
        (_BY_TAG, scope.tags or scope.projects),
        (_BY_DOMAIN, derived["domains"] or scope.projects),
        (_BY_RANGE, derived["ranges"] or scope.projects),
        (_BY_TARGET_RULE, scope.projects),
        (_BY_HOST_TAG, scope.tags),
        (_BY_HOST, scope.hosts),
        (_BY_PROJECT, scope.projects),
    )
    sql = "UNION".join([_BY_ID, *(part for part, entries in optional if entries)])
    return TargetSelection(sql, dict(scope) | derived)


def selection_from_ids(target_ids: Sequence[UUID]) -> TargetSelection:
    """Select whole targets."""
    return TargetSelection(_BY_ID, {"targets": target_ids})


def selection_from_hosts(asset_ids: Sequence[UUID]) -> TargetSelection:
    """Select hosts of the inventory, each with its most specific target."""
    hosts = "SELECT * FROM assets WHERE workspace_id = $workspace_id AND id = ANY ($asset_ids::uuid[])"
    return TargetSelection(
        f"SELECT * FROM ({_with_target_sql(hosts)}) hosts (target_id, host)", {"asset_ids": asset_ids}
    )


def selection_from_run(run_id: UUID) -> TargetSelection:
    """Select what an existing run scanned, except deleted targets."""
    return TargetSelection(_BY_RUN, {"copied_id": run_id})


async def explain_empty_selection(conn: Connection, workspace_id: UUID, scope: Scope) -> str | None:
    """Name the missing targets if a scope selects nothing, although its projects have domains or ranges."""
    if not scope.projects:
        return None
    selection = selection_from_scope(scope)
    statement = f"""
SELECT DISTINCT value FROM project_rules
WHERE workspace_id = $workspace_id AND project_id = ANY ($projects::uuid[]) AND kind IN ('domain', 'cidr')
  AND NOT EXISTS ({selection.query})
ORDER BY value"""
    values = await query.fetch_values(conn, statement, workspace_id=workspace_id, **selection.params)
    if not values:
        return None
    return (
        f"There is nothing to scan, because no target covers the project's rule for {values[0]}. "
        f"Add one with `runlane target create {values[0]}`."
    )


async def find_missing_targets(
    conn: Connection, workspace_id: UUID, target_ids: Sequence[UUID]
) -> list[UUID]:
    """Return the ids that are not existing targets of the workspace."""
    if not target_ids:
        return []
    return [row["id"] for row in await conn.fetch(_MISSING, workspace_id, list(target_ids))]


def hosts_in(
    workspace_id: UUID, scope: Scope, *at_address: Callable[[Sequence[str]], Condition]
) -> Condition:
    """Build a condition on `assets` that equals `runlane_in_scope`, but can use indexes.

    A `ListScope` also matches hosts by their addresses. Each of `at_address` builds a further condition on
    those matches from the scope's addresses and ranges.
    """
    ranges = list(filter(parse_range, scope.hosts)) if isinstance(scope, ListScope) else []
    matches = _is_listed(assets.c.value, [host for host in scope.hosts if host not in ranges])
    if ranges:
        found = select(asset_addresses.c.asset_id).filter_by(workspace_id=workspace_id)
        has_address = assets.c.id.in_(found.where(in_ranges(asset_addresses.c.address, ranges)))
        matches.append(and_(has_address, *(build(ranges) for build in at_address)))
    if len(scope.targets) == 1 and not scope.tags:
        matches.append(containment.of_target(UUID(scope.targets[0])))
    elif scope.targets or scope.tags:
        owner, host = targets.alias(), assets.alias()
        contained = (
            select(host.c.id)
            .where(_contains(owner, host))
            .order_by(host.c.path)
            .suffix_with(AS_LOOKUP)
            .lateral()
        )
        ids = select(contained.c.id).join_from(owner, contained, true())
        matches.append(
            assets.c.id.in_(ids.where(owner.c.workspace_id == workspace_id, _is_named(owner, scope)))
        )
    if scope.tags:
        matches.append(_has_tag(scope.tags))
    if scope.projects:
        members = select(project_assets.c.asset_id).filter_by(workspace_id=workspace_id)
        matches.append(
            assets.c.id.in_(members.where(project_assets.c.project_id.in_(map(UUID, scope.projects))))
        )
    return or_(*matches) if matches else true()


def in_ranges(address: ColumnElement[Any], ranges: Sequence[str]) -> Condition:
    """Build a condition for addresses and CIDR ranges that can use an index under row-level security."""
    parsed = [found for text in ranges if (found := parse_range(text))]

    def as_inet(value: object) -> ColumnElement[Any]:
        return cast(query.planned(str(value)), INET)

    matches: list[Condition] = [
        address.between(as_inet(each[0]), as_inet(each[-1])) for each in parsed if each.num_addresses > 1
    ]
    if single := [each[0] for each in parsed if each.num_addresses == 1]:
        matches.append(query.any_of(address, single) if single[1:] else address == as_inet(single[0]))
    return or_(*matches)


def targets_in(workspace_id: UUID, scope: Scope) -> Condition:
    """Build a condition on `targets` for those that a scope names or tags, or that have one of its hosts."""
    if not scope:
        return true()
    hosts = scope.model_copy(update={"targets": [], "tags": []})
    has_host = [has_host_in(workspace_id, hosts)] if hosts else []
    if scope.tags:
        has_host.append(select(assets.c.id).where(_contains(targets, assets), _has_tag(scope.tags)).exists())
    return or_(_is_named(targets, scope), *_is_listed(targets.c.value, scope.hosts), *has_host)


def has_host_in(workspace_id: UUID, scope: Scope) -> Condition:
    """Build a condition on `targets` for those that contain a host of a scope."""
    return select(assets.c.id).where(_contains(targets, assets), hosts_in(workspace_id, scope)).exists()


def is_in_scope(
    workspace_id: UUID, scope: Scope, network: ColumnElement[UUID], host: ColumnElement[str]
) -> Condition:
    """Build a call of `runlane_in_scope`, for a host that may not be in the inventory."""
    return func.runlane_in_scope(literal(scope.as_json(), JSONB), workspace_id, network, host).is_(True)


def _contains(target: FromClause, host: FromClause) -> Condition:
    is_within = (host.c.path >= target.c.path) & (host.c.path < target.c.path_end)
    return (host.c.workspace_id == target.c.workspace_id) & is_within


def _has_tag(tags: Sequence[str]) -> Condition:
    # The first term allows the partial index `assets_tagged`.
    return and_(assets.c.tags != literal_column("'{}'"), assets.c.tags.overlap(tags))


def _is_named(target: FromClause, scope: Scope) -> Condition:
    return or_(
        query.any_of(target.c.id, scope.targets) if scope.targets else false(),
        target.c.tags.overlap(scope.tags) if scope.tags else false(),
    )


def _is_listed(value: ColumnElement[str], hosts: Sequence[str]) -> list[Condition]:
    if any(map(is_pattern, hosts)):
        return [func.runlane_is_listed(literal(hosts, JSONB), value).is_(True)]
    return [query.any_of(value, hosts) if hosts[1:] else value == hosts[0]] if hosts else []
