# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The rule that taking a scannable host out of a policy needs the permission `policies:write`.

Policies select hosts through targets, tags and projects, which other permissions may change. `guard` notes
the places that a policy covers through whatever a change removes, and checks afterwards that it still does.

A *place* is an entry as in `Scope.hosts`, in one network. It is scannable if a target contains it, or if a
known name resolves to it. A place that leaves a policy while it is not scannable is kept in
`former_coverage`, so that deleting a target and adding it again does not evade the rule.

Source: docs/guides/policies.md, "Who may take a host out of a policy".
"""

from collections import defaultdict
from collections.abc import AsyncIterator, Collection, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from ipaddress import ip_network
from itertools import batched
from typing import Final, NamedTuple
from uuid import UUID

from sqlalchemy import delete, select

from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.core import names
from runlane.core.errors import Conflict, Forbidden
from runlane.db import locks, query
from runlane.db.connection import Connection
from runlane.db.containment import contained_sql, containing_sql
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.db.tables import former_coverage, internal_networks, project_rules
from runlane.inventory.projects.membership import match_rules_sql
from runlane.inventory.projects.model import MembershipRule, RuleKind
from runlane.inventory.scopes import Scope, name_scope
from runlane.inventory.targets.overlaps import lock_for_removal
from runlane_sdk._values.text import shorten

CHUNK_SIZE: Final = 1_000
"""Places checked per statement."""

_MAX_DESCRIBED: Final = 3
_MAX_SCOPE_LENGTH: Final = 60

_RESULT_RULES: Final = frozenset({RuleKind.PORT, RuleKind.TECHNOLOGY, RuleKind.SEVERITY})
"""The rules that select a host by scan results, which are deleted with the host."""

_notices: ContextVar[list[str] | None] = ContextVar("lift_notices", default=None)


@dataclass(frozen=True, slots=True)
class Change:
    """The most that a change may remove. Listing more than it does remove only costs time."""

    target_ids: Sequence[UUID] = ()
    host_ids: Sequence[UUID] = ()
    tags: Collection[str] | None = None
    """The tags that these targets and hosts may lose. None means all."""
    is_deletion: bool = False
    """Whether these targets and hosts are deleted, each target with the hosts that only it contains."""
    project_id: UUID | None = None
    new_rules: Collection[MembershipRule] = ()
    """The rules that replace those of `project_id`."""


class _Place(NamedTuple):
    network_id: UUID | None
    value: str
    is_by_results: bool = False
    """Whether scan results are the reason for which the policy covers it."""


@dataclass(frozen=True, slots=True)
class _Policy:
    """A policy that selects hosts through the inventory, with the rules of each project in its scope."""

    id: UUID
    kind: str
    network_id: UUID | None
    scope: Mapping[str, list[str]]
    rules: Mapping[UUID, set[MembershipRule]]

    def expand_scope(self) -> dict[str, list[str]]:
        """Return the scope with its projects replaced by their rules, except `_RESULT_RULES`.

        Stored members would not do, because they follow a change only in the background.
        """
        scope = {key: list(self.scope.get(key, ())) for key in ("targets", "hosts", "tags")}
        for rule in set[MembershipRule]().union(*self.rules.values()):
            if rule.kind in (RuleKind.TARGET, RuleKind.TAG):
                scope[f"{rule.kind}s"].append(rule.value)
            elif rule.kind not in _RESULT_RULES:
                scope["hosts"].append(_to_entry(rule))
        return {key: values for key, values in scope.items() if values}


class PolicyLifted(Forbidden):
    """A change would take a host out of a policy. `summary` names both."""

    default_code = "policy.lifted"

    def __init__(self, summary: str, new_targets: Collection[str] = ()) -> None:
        cause = " It was covered when its target was deleted or its project changed." if new_targets else ""
        super().__init__(
            f"This would take {summary}.{cause} Ask someone with the permission 'policies:write' to do it."
        )
        self.summary = summary
        self.new_targets = new_targets
        """The values of the added targets that are the cause, if any."""


_POLICIES: Final = """
SELECT id, kind, network_id, scope FROM (
  SELECT id, 'exclusion' AS kind, workspace_id, network_id, scope FROM exclusions
  UNION ALL SELECT id, 'blackout window', workspace_id, network_id, scope FROM blackout_windows
    WHERE ends_at IS NULL OR ends_at > statement_timestamp()
  UNION ALL SELECT id, 'pause', workspace_id, NULL, scope FROM pauses WHERE resumed_at IS NULL
  UNION ALL SELECT id, 'declaration', workspace_id, network_id, scope FROM declarations
  UNION ALL SELECT id, 'rate limit', workspace_id, network_id, scope FROM rates) policy
WHERE workspace_id = $1 AND scope ?| '{targets,tags,projects}' ORDER BY id
"""

_TARGET_PLACE: Final = "CASE t.kind WHEN 'domain' THEN '*.' ELSE '' END || t.value"

# Each place comes with the tags, and the IDs of the targets and projects, that select it.
_CHANGED_ROWS: Final = f"""
WITH chosen AS MATERIALIZED (
  SELECT t.* FROM unnest($target_ids::uuid[]) AS wanted, {lookup_sql("targets", "id = wanted")} t
  WHERE t.workspace_id = $workspace_id AND t.deleted_at IS NULL
), hosts AS (
  SELECT a.* FROM unnest($host_ids::uuid[]) AS wanted, {lookup_sql("assets", "id = wanted")} a
  WHERE a.workspace_id = $workspace_id AND a.deleted_at IS NULL
  UNION ALL SELECT a.* FROM chosen t, {contained_sql("t")} a WHERE $is_deletion
)
SELECT t.network_id, {_TARGET_PLACE}, t.tags, ARRAY[t.id::text] AS ids, false FROM chosen t
UNION ALL SELECT network_id, value, tags, '{{}}', false FROM hosts WHERE tags && $tags::text[]
UNION ALL SELECT a.network_id, a.value, '{{}}', ARRAY[m.project_id::text], true
FROM hosts a, {lookup_sql("project_assets", "workspace_id = a.workspace_id AND asset_id = a.id")} m
WHERE cardinality($project_ids::uuid[]) > 0 AND m.project_id = ANY ($project_ids)
"""

_SELECTED_BY_RULES: Final = f"""
SELECT t.network_id, {_TARGET_PLACE}, false FROM targets t
WHERE t.workspace_id = $workspace_id AND t.deleted_at IS NULL
  AND (t.id = ANY ($target_ids::uuid[]) OR t.tags && $tags::text[])
UNION ALL SELECT network_id, value, false FROM assets
WHERE workspace_id = $workspace_id AND deleted_at IS NULL AND tags <> '{{}}' AND tags && $tags
UNION ALL SELECT a.network_id, a.value, true
FROM project_assets m, {lookup_sql("assets", "id = m.asset_id")} a
WHERE m.workspace_id = $workspace_id AND m.project_id = $members_of::uuid AND a.deleted_at IS NULL
"""

# The path of a range that is wider than any target is that of its first part, so ranges are compared too.
_PLACES: Final = f"""places AS MATERIALIZED (
  SELECT p.*, EXISTS (
    SELECT FROM {containing_sql("p")} t
    WHERE CASE WHEN p.range IS NULL THEN true ELSE p.range <<= t.value::inet END) AS is_in_target
  FROM (SELECT $workspace_id::uuid AS workspace_id, network_id, value,
          CASE WHEN pg_input_is_valid(value, 'inet') THEN value::inet END AS range,
          runlane_path(network_id, ltrim(value, '*.')) COLLATE "C" AS path
        FROM unnest($network_ids::uuid[], $values::text[]) AS given (network_id, value) {AS_LOOKUP}) p
)"""

_ASSET_OF_PART: Final = lookup_sql(
    "assets", "workspace_id = $workspace_id AND path = runlane_path(u.network_id, u.host)"
)
_MATCH_UNCOVERED: Final = match_rules_sql(
    f"uncovered u CROSS JOIN {_ASSET_OF_PART} a",
    "cardinality($project_ids::uuid[]) > 0 AND a.gone_at IS NULL",
)

# `runlane_in_scope` takes an empty scope for the whole workspace.
_FIND_LIFTED: Final = f"""
WITH {_PLACES}, outside AS MATERIALIZED (
  SELECT *, CASE WHEN range IS NULL THEN path ELSE runlane_path(network_id, host(broadcast(range))) END || '~'
    AS path_end
  FROM places WHERE NOT is_in_target
), scannable (network_id, host, address) AS MATERIALIZED (
  SELECT network_id, value, NULL FROM places WHERE is_in_target
  UNION ALL
  SELECT t.network_id, {_TARGET_PLACE}, NULL FROM outside p, {contained_sql("p", "targets")} t
  WHERE CASE WHEN p.range IS NULL THEN p.value ^@ '*.' ELSE t.value::inet <<= p.range END
  UNION ALL
  SELECT a.network_id, a.value, host(d.address) FROM outside p, LATERAL (
    SELECT * FROM asset_addresses WHERE workspace_id = p.workspace_id
      AND address BETWEEN host(p.range)::inet AND host(broadcast(p.range))::inet {AS_LOOKUP}) d,
    {lookup_sql("assets", "id = d.asset_id")} a
  WHERE p.range IS NOT NULL AND a.deleted_at IS NULL AND a.network_id IS NOT DISTINCT FROM p.network_id
), uncovered AS MATERIALIZED (
  SELECT DISTINCT network_id, host FROM scannable
  WHERE $scope::jsonb = '{{}}' OR NOT (
    runlane_in_scope($scope, $workspace_id, network_id, host)
    OR runlane_in_scope($scope, $workspace_id, network_id, address))
), {_MATCH_UNCOVERED}
SELECT u.host FROM uncovered u LEFT JOIN {_ASSET_OF_PART} a ON true
WHERE a.id IS NULL OR a.id NOT IN (SELECT asset_id FROM matched)
ORDER BY u.host LIMIT 1
"""

_REMEMBER: Final = f"""
WITH {_PLACES}
INSERT INTO former_coverage (workspace_id, policy_id, network_id, value, path)
SELECT workspace_id, $policy_id, network_id, value, CASE WHEN value !~ '/' THEN path END
FROM places WHERE NOT is_in_target
ON CONFLICT DO NOTHING
"""

# `host` is the part that a row of `former_coverage` shares with a new target.
_FIND_RETURNING: Final = f"""
WITH added AS MATERIALIZED (
  SELECT t.*, {_TARGET_PLACE} AS place
  FROM unnest($target_ids::uuid[]) AS wanted, {lookup_sql("targets", "id = wanted")} t
  WHERE t.workspace_id = $workspace_id
), ranges AS MATERIALIZED (
  SELECT * FROM former_coverage WHERE workspace_id = $workspace_id AND path IS NULL
), shared AS MATERIALIZED (
  SELECT t.workspace_id, t.network_id, t.path, t.value AS target, f.* FROM added t, LATERAL (
    SELECT id, policy_id, value AS host, true AS is_whole FROM {contained_sql("t", "former_coverage")} c
    UNION ALL SELECT id, policy_id, t.place, false FROM unnest(runlane_path_prefixes(t.path)) AS prefix,
      {lookup_sql("former_coverage", "workspace_id = t.workspace_id AND path = prefix")} above
    WHERE prefix <> t.path AND value ^@ '*.'
    UNION ALL SELECT id, policy_id, CASE WHEN value::inet <<= t.value::inet THEN value ELSE t.value END,
      value::inet <<= t.value::inet
    FROM ranges WHERE network_id IS NOT DISTINCT FROM t.network_id
      AND CASE t.kind WHEN 'domain' THEN false ELSE value::inet && t.value::inet END) f
), forgotten AS (
  DELETE FROM former_coverage
  WHERE workspace_id = $workspace_id AND id IN (SELECT id FROM shared WHERE is_whole)
)
SELECT s.policy_id, s.host, s.target FROM shared s JOIN jsonb_each($scopes) p ON p.key = s.policy_id::text
WHERE (p.value = '{{}}' OR NOT runlane_in_scope(p.value, s.workspace_id, s.network_id, s.host))
  AND NOT EXISTS (SELECT FROM {containing_sql("s")} o WHERE o.id NOT IN (SELECT id FROM added))
ORDER BY s.policy_id, s.host
"""


@asynccontextmanager
async def guard(
    conn: Connection, workspace_id: UUID, change: Change, audit: AuditContext
) -> AsyncIterator[None]:
    """Check the change that the block makes, and audit each policy that it takes a scannable host out of.

    Enter this before locking inventory or projects. If the change removes nothing that a policy relies on,
    no host is read.

    Raises:
        PolicyLifted: The actor lacks `policies:write`. The caller must roll the change back.
    """
    if not (policies := await _load_policies(conn, workspace_id)):
        yield
        return
    if any(change.project_id in policy.rules for policy in policies):
        await lock_for_removal(conn, workspace_id)  # A target that is being added may rely on a rule.
    # Two changes could each remove one of the two reasons for which a policy covers a host.
    await locks.lock(conn, f"protection/{workspace_id}")
    policies = await _load_policies(conn, workspace_id)
    if change.project_id:
        at_risk = await _find_places_of_rules(
            conn, workspace_id, policies, change.project_id, change.new_rules
        )
    else:
        at_risk = await _find_places_of_rows(conn, workspace_id, policies, change)
    yield
    if at_risk:
        await _check_places(conn, workspace_id, at_risk, change, audit)


async def check_new_targets(
    conn: Connection, workspace_id: UUID, target_ids: Sequence[UUID], audit: AuditContext
) -> None:
    """Apply the rule of `guard` to just added targets, which may make formerly covered places scannable.

    Raises:
        PolicyLifted: The actor lacks `policies:write`. The caller must roll the targets back.
    """
    is_own = former_coverage.c.workspace_id == workspace_id
    if not target_ids or not await query.exists(conn, former_coverage, is_own):
        return
    policies = {policy.id: policy for policy in await _load_policies(conn, workspace_id)}
    scopes = {str(policy.id): policy.expand_scope() for policy in policies.values()}
    rows = await query.fetch_records(
        conn, _FIND_RETURNING, workspace_id=workspace_id, target_ids=target_ids, scopes=scopes
    )
    hosts = {row["policy_id"]: row["host"] for row in reversed(rows)}
    lifts = [(policies[policy_id], host) for policy_id, host in sorted(hosts.items())]
    await _authorize(conn, workspace_id, lifts, audit, {row["target"] for row in rows})


async def require_unnamed(conn: Connection, workspace_id: UUID, project_id: UUID) -> None:
    """Raise `project.in_use` if a policy names a project, which would be left selecting nothing."""
    for policy in await _load_policies(conn, workspace_id):
        if project_id in policy.rules:
            detail = (
                f"The {policy.kind} {policy.id} names this project, and would no longer protect its hosts. "
                "Delete it first."
            )
            raise Conflict(detail, code="project.in_use")


@contextmanager
def collect_notices() -> Iterator[list[str]]:
    """Collect a sentence for the actor about each permitted change in the block that lifts a policy."""
    notices: list[str] = []
    with _notices.set(notices):
        yield notices


async def _load_policies(conn: Connection, workspace_id: UUID) -> list[_Policy]:
    rows = await conn.fetch(_POLICIES, workspace_id)
    rules: dict[UUID, set[MembershipRule]] = defaultdict(set)
    if any("projects" in row["scope"] for row in rows):
        statement = select(project_rules).filter_by(workspace_id=workspace_id)
        for rule in await query.fetch_records(conn, statement):
            rules[rule["project_id"]].add(MembershipRule(RuleKind(rule["kind"]), rule["value"]))
    return [
        _Policy(**row, rules={key: rules[key] for key in map(UUID, row["scope"].get("projects", ()))})
        for row in rows
    ]


def _to_entry(rule: MembershipRule) -> str:
    """Convert a domain or CIDR rule to an entry of `Scope.hosts`."""
    if rule.kind is RuleKind.DOMAIN:
        return f"*.{rule.value}"
    network = ip_network(rule.value)
    return rule.value if network.num_addresses > 1 else str(network.network_address)


async def _find_places_of_rows(
    conn: Connection, workspace_id: UUID, policies: Sequence[_Policy], change: Change
) -> dict[UUID, set[_Place]]:
    """Return, by policy ID, the places that it covers through the targets and hosts of a change."""
    by_tag: dict[str, list[_Policy]] = defaultdict(list)
    by_id: dict[str, list[_Policy]] = defaultdict(list)
    project_ids = set()
    for policy in policies:
        scope = policy.expand_scope()
        for tag in scope.get("tags", ()):
            if change.tags is None or tag in change.tags:
                by_tag[tag].append(policy)
        if change.is_deletion:
            by_results = [
                key
                for key, rules in policy.rules.items()
                if any(each.kind in _RESULT_RULES for each in rules)
            ]
            project_ids.update(by_results)
            for key in (*scope.get("targets", ()), *map(str, by_results)):
                by_id[key].append(policy)
    if not (by_tag or by_id):
        return {}
    rows = await query.fetch_records(
        conn,
        _CHANGED_ROWS,
        workspace_id=workspace_id,
        target_ids=change.target_ids,
        host_ids=change.host_ids,
        is_deletion=change.is_deletion,
        tags=list(by_tag),
        project_ids=list(project_ids),
    )
    places: dict[UUID, set[_Place]] = defaultdict(set)
    for network_id, value, tags, ids, is_by_results in rows:
        for selecting in (*(by_tag.get(tag, ()) for tag in tags), *(by_id.get(key, ()) for key in ids)):
            for policy in selecting:
                if policy.network_id in (None, network_id):
                    places[policy.id].add(_Place(network_id, value, is_by_results))
    return places


async def _find_places_of_rules(
    conn: Connection,
    workspace_id: UUID,
    policies: Sequence[_Policy],
    project_id: UUID,
    new_rules: Collection[MembershipRule],
) -> dict[UUID, set[_Place]]:
    """Return, by policy ID, the places that it covers through the rules that a project loses."""
    naming = [policy for policy in policies if project_id in policy.rules]
    if not naming or not (removed := naming[0].rules[project_id].difference(new_rules)):
        return {}
    # A CIDR rule also makes members of names, and so covers their other addresses.
    needs_members = any(rule.kind in (RuleKind.CIDR, *_RESULT_RULES) for rule in removed)
    rows = await query.fetch_records(
        conn,
        _SELECTED_BY_RULES,
        workspace_id=workspace_id,
        target_ids=[rule.value for rule in removed if rule.kind is RuleKind.TARGET],
        tags=[rule.value for rule in removed if rule.kind is RuleKind.TAG],
        members_of=project_id if needs_members else None,
    )
    places = {_Place(*row) for row in rows}
    entries = [_to_entry(rule) for rule in removed if rule.kind in (RuleKind.DOMAIN, RuleKind.CIDR)]
    networks = await query.fetch_values(
        conn, select(internal_networks.c.id).filter_by(workspace_id=workspace_id)
    )
    places.update(_Place(network_id, entry) for network_id in (None, *networks) for entry in entries)
    return {
        policy.id: {place for place in places if policy.network_id in (None, place.network_id)}
        for policy in naming
    }


async def _check_places(
    conn: Connection,
    workspace_id: UUID,
    at_risk: Mapping[UUID, Collection[_Place]],
    change: Change,
    audit: AuditContext,
) -> None:
    policies = await _load_policies(conn, workspace_id)
    affected = [policy for policy in policies if policy.id in at_risk]
    lifts = [
        (policy, host)
        for policy in affected
        if (host := await _find_lifted_host(conn, workspace_id, policy, at_risk[policy.id]))
    ]
    await _authorize(conn, workspace_id, lifts, audit)
    # Removing a rule is a decision about the policy, if the actor may take it. Deleting a target is not.
    if (change.is_deletion and change.target_ids) or (change.project_id and not audit.may_lift_policies):
        has_ended = ~query.any_of(former_coverage.c.policy_id, (policy.id for policy in policies))
        await query.execute(
            conn, delete(former_coverage).filter_by(workspace_id=workspace_id).where(has_ended)
        )
        for policy in affected:
            for arrays in _to_chunks(at_risk[policy.id]):
                await query.execute(conn, _REMEMBER, workspace_id=workspace_id, policy_id=policy.id, **arrays)


async def _find_lifted_host(
    conn: Connection, workspace_id: UUID, policy: _Policy, places: Collection[_Place]
) -> str | None:
    """Return a scannable part of `places` that the policy does not cover, if there is one."""
    params = {"workspace_id": workspace_id, "scope": policy.expand_scope()}
    # A finding does not make up for a tag or a rule, because the actor could add one and later dismiss it.
    without_severity = [
        key
        for key, rules in policy.rules.items()
        if all(rule.kind is not RuleKind.SEVERITY for rule in rules)
    ]
    for is_by_results, project_ids in ((False, without_severity), (True, list(policy.rules))):
        for arrays in _to_chunks([place for place in places if place.is_by_results == is_by_results]):
            if host := await query.fetch_value(
                conn, _FIND_LIFTED, project_ids=project_ids, **params, **arrays
            ):
                return str(host)
    return None


def _to_chunks(places: Collection[_Place]) -> Iterator[dict[str, Sequence[object]]]:
    for chunk in batched(sorted(places, key=lambda place: place.value), CHUNK_SIZE, strict=False):
        yield query.arrays((place[:2] for place in chunk), "network_ids", "values")


async def _authorize(
    conn: Connection,
    workspace_id: UUID,
    lifts: Sequence[tuple[_Policy, str]],
    audit: AuditContext,
    new_targets: Collection[str] = (),
) -> None:
    """Refuse or audit the lifts, each of which is a policy and one of the hosts that leave it."""
    if not lifts:
        return
    described = []
    for policy, host in lifts[:_MAX_DESCRIBED]:
        scope = await name_scope(conn, workspace_id, Scope.model_validate(policy.scope))
        described.append(
            f"{host} out of the {policy.kind} {policy.id} ({shorten(str(scope), _MAX_SCOPE_LENGTH)})"
        )
    if more := lifts[_MAX_DESCRIBED:]:
        described.append(f"hosts out of {len(more)} more")
    summary = ", and ".join(described)
    if not audit.may_lift_policies:
        raise PolicyLifted(summary, new_targets)
    subject = names.workspace_subject(workspace_id)
    values = (f"{host} from the {policy.kind} {policy.id}" for policy, host in lifts)
    entries = (
        AuditEntry(AuditAction.POLICY_LIFT, workspace_id, subject, None, value=each) for each in values
    )
    await record_audit(conn, audit, *entries)
    if (notices := _notices.get()) is not None:
        notices.append(f"This took {summary}.")
