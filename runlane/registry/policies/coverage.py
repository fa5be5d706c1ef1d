# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
# SQL interpolates only constants; values are bound parameters.
"""The jobs that a blackout window, an exclusion or a rate limit covers.

Each of these policies has a scope, and may be confined to one internal network. A job is covered if its host
name or the address that it contacts is in the scope, so another name for a machine does not evade a policy.
"""

from dataclasses import dataclass, replace
from typing import Final
from uuid import UUID

from runlane.core.errors import Invalid
from runlane.db.connection import Connection
from runlane.inventory.scopes import Scope, name_scope, normalize_hosts, resolve_scope
from runlane.inventory.targets.networks import pin_network

MAX_HOSTS: Final = 100
"""Entries of `Scope.hosts` per policy. Each is compared with every job."""


@dataclass(frozen=True, slots=True)
class PolicyRow:
    """The columns that all three policies have. A policy without `workspace_id` is the platform's."""

    id: UUID
    workspace_id: UUID | None
    scope: Scope
    network_id: UUID | None


def covers_sql(job: str, scope: str, network: str) -> str:
    """Build a SQL condition for whether a policy of the job's workspace covers the job with the alias `job`.

    `scope` and `network` are SQL expressions for the policy's stored scope and its nullable network ID.
    """
    # Each subquery runs at most once per job, however many policies the job is compared with. The job's own
    # target and host are tried first, which spares a covered backlog the much slower function.
    tags = f"(SELECT tags FROM targets WHERE id = {job}.target_id)"
    projects = f"""ARRAY(SELECT project_id::text FROM project_assets
      WHERE workspace_id = {job}.workspace_id AND asset_id = {job}.asset_id)"""
    entries = f"(SELECT runlane_job_entries({job}.workspace_id, {job}.network_id, {job}.spec))"
    return f"""(({network} IS NULL OR {network} = {job}.network_id)
  AND ({scope} = '{{}}' OR {scope} -> 'targets' ? {job}.target_id::text
       OR {scope} ? 'tags' AND {scope} -> 'tags' ?| {tags}
       OR {scope} ? 'projects' AND {scope} -> 'projects' ?| {projects}
       OR {scope} ? 'hosts' AND EXISTS (
         SELECT FROM jsonb_array_elements_text({scope} -> 'hosts') entry WHERE {contacts_sql(job, "entry")})
       OR {scope} ?| '{{targets,tags,projects}}' AND {scope} @> ANY ({entries}::jsonb[])))"""


def contacts_sql(job: str, entry: str) -> str:
    """Build a SQL condition for whether a job contacts `entry`: a name, `*.DOMAIN`, an address or a CIDR."""
    host, address = f"{job}.spec ->> 'host'", f"{job}.spec ->> 'address'"
    return f"""CASE WHEN pg_input_is_valid({entry}, 'inet')
    THEN runlane_is_in_network({host}, {entry}) OR runlane_is_in_network({address}, {entry})
  WHEN {entry} ^@ '*.' THEN right('.' || ({host}), length({entry}) - 1) = substr({entry}, 2)
  ELSE {host} = {entry} END"""


async def resolve_coverage(
    conn: Connection,
    workspace_id: UUID | None,
    scope: Scope,
    network: str | None,
    *,
    allow_unknown_hosts: bool = False,
) -> tuple[Scope, UUID | None]:
    """Validate a policy's scope and network (a name or ID). Return the resolved scope and the network's ID.

    Raises:
        Invalid: `scope.too_large`; `scope.platform` if a platform policy names anything but hosts.
        NotFound: `network.not_found`, and the errors of `resolve_scope`.
    """
    if len(scope.hosts) > MAX_HOSTS:
        detail = (
            f"A policy can list {MAX_HOSTS} hosts, not {len(scope.hosts)}. Use a wildcard, range or project."
        )
        raise Invalid(detail, code="scope.too_large", fields={"scope.hosts": detail})
    hosts = normalize_hosts(scope.hosts)
    if workspace_id is None:
        if scope.targets or scope.tags or scope.projects:
            detail = "Targets, tags and projects belong to one workspace. List hosts instead."
            raise Invalid(detail, code="scope.platform", fields={"scope": detail})
        return Scope(hosts=hosts), None
    network_id = None if network is None else await pin_network(conn, workspace_id, network)
    checked = scope.model_copy(update={"hosts": []}) if allow_unknown_hosts else scope
    resolved = await resolve_scope(conn, workspace_id, checked)
    return resolved.model_copy(update={"hosts": hosts}), network_id


async def with_names[RowT: PolicyRow](conn: Connection, row: RowT) -> RowT:
    """Return a stored policy with names in its scope, in place of IDs."""
    if row.workspace_id is None:
        return row
    return replace(row, scope=await name_scope(conn, row.workspace_id, row.scope))
