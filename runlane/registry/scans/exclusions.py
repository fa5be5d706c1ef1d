# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Creation and deletion of exclusions.

A new exclusion immediately skips or cancels the unfinished jobs that it forbids. Deleting the exclusion does
not restore those jobs. Enforcement for later jobs is in `runlane.registry.policies.exclusions`.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from itertools import groupby
from typing import Final
from uuid import UUID

from sqlalchemy import delete, literal, or_, select
from sqlalchemy.dialects.postgresql import insert

from runlane.bridge.bus.audit import (
    AuditAction,
    AuditContext,
    AuditEntry,
    list_affected_workspaces,
    record_audit,
)
from runlane.core import names
from runlane.core.errors import Invalid, NotFound
from runlane.db import commands, query
from runlane.db.connection import Connection
from runlane.db.crud import Quota, require_found
from runlane.db.lookups import AS_LOOKUP
from runlane.db.project_limits import whole_workspace
from runlane.db.tables import exclusions
from runlane.inventory.scopes import Scope, normalize_hosts
from runlane.registry.lifecycle.events import CAUSE_EXCLUSION
from runlane.registry.lifecycle.guards import LIVE_JOB, PENDING
from runlane.registry.lifecycle.states import OUT_OF_SCOPE
from runlane.registry.policies import exclusions as exclusion_policy
from runlane.registry.policies.coverage import PolicyRow, resolve_coverage, with_names
from runlane.registry.runs import cancel
from runlane.scanning.tools.exclusions import ExclusionKind, infer_exclusion

MAX_EXCLUSIONS: Final = 500
"""The maximum per workspace and for the platform. Every batch carries all applicable exclusions."""

QUOTA: Final = Quota("exclusion", exclusions, MAX_EXCLUSIONS)


@dataclass(frozen=True, slots=True)
class NewExclusion:
    """A request to exclude the hosts of a scope from scanning, or only one of their ports.

    If `workspace_id` is None, the exclusion applies to all workspaces.
    """

    workspace_id: UUID | None
    scope: Scope = field(default_factory=Scope)
    port: int | None = None
    network: str | None = None
    """The name or id of the internal network that the exclusion is limited to."""
    allow_unknown_hosts: bool = False


@dataclass(frozen=True, slots=True)
class ExclusionRow(PolicyRow):
    """A stored exclusion.

    `jobs` is the number of jobs that were skipped or cancelled because of the exclusion. Only
    `create_exclusion` sets this field.
    """

    port: int | None
    reason: str | None
    created_by: str | None
    created_at: datetime
    jobs: int


_COLUMNS: Final = query.columns(exclusions, ExclusionRow, jobs=literal(0))

_COVERED_JOBS: Final = f"""
SELECT j.id, j.workspace_id, j.run_id, j.status = {PENDING} AS is_pending
FROM exclusions x
JOIN jobs j ON j.{LIVE_JOB} AND {exclusion_policy.covers_sql("x", "j")}
WHERE x.id = $1
ORDER BY j.workspace_id, j.id
"""


async def create_exclusion(conn: Connection, request: NewExclusion, audit: AuditContext) -> ExclusionRow:
    """Create a scan exclusion, and skip or cancel the unfinished jobs that it forbids. Idempotent.

    Raises:
        Invalid: `exclusion.empty` without a scope and a port; `scope.host` if a host is malformed.
        NotFound: The errors of `resolve_coverage`.
        Conflict: `exclusion.too_many`.
    """
    workspace_id = request.workspace_id
    if not request.scope and request.port is None:
        detail = "Specify what to exclude: a target, host, tag, project or port."
        raise Invalid(detail, code="exclusion.empty", fields={"scope.hosts": detail})
    scope, network_id = await _resolve(conn, request)
    key = {
        "workspace_id": workspace_id,
        "scope": scope.as_json(),
        "network_id": network_id,
        "port": request.port,
    }
    await QUOTA.lock(conn, workspace_id)
    if existing := await query.fetch_optional(conn, select(*_COLUMNS).filter_by(**key), ExclusionRow):
        return await with_names(conn, existing)
    await QUOTA.reserve(conn, workspace_id)
    statement = insert(exclusions).values(**key, reason=audit.clean_reason, created_by=audit.name)
    exclusion = await with_names(
        conn, await query.fetch_one(conn, statement.returning(*_COLUMNS), ExclusionRow)
    )
    ended = await _end_covered_jobs(conn, exclusion.id, audit)
    await _audit(conn, exclusion, audit, AuditAction.EXCLUSION, ended)
    return replace(exclusion, jobs=sum(ended.values()))


async def _resolve(conn: Connection, request: NewExclusion) -> tuple[Scope, UUID | None]:
    """Resolve the scope and network, and spell each host as the workers will match it."""
    try:
        scope, network_id = await resolve_coverage(
            conn,
            request.workspace_id,
            request.scope,
            request.network,
            allow_unknown_hosts=request.allow_unknown_hosts,
        )
    except NotFound as error:
        if error.code != "host.not_found":
            raise
        detail = f"{error.detail} To exclude it anyway, allow unknown hosts (--allow-unknown-hosts)."
        raise NotFound(detail, code=error.code, fields={"scope.hosts": detail}) from error
    try:
        parsed = [(host, infer_exclusion(host)) for host in scope.hosts]
    except Invalid as error:
        raise Invalid(error.detail, code="scope.host", fields={"scope.hosts": error.detail}) from error
    hosts = normalize_hosts(
        each.value if each.kind is ExclusionKind.NETWORK else host for host, each in parsed
    )
    return scope.model_copy(update={"hosts": hosts}), network_id


async def delete_exclusion(
    conn: Connection, workspace_id: UUID | None, exclusion_id: UUID, audit: AuditContext
) -> ExclusionRow:
    """Delete a scan exclusion, or raise `exclusion.not_found`.

    A workspace cannot delete an exclusion that applies to all workspaces.
    """
    statement = delete(exclusions).filter_by(workspace_id=workspace_id, id=exclusion_id)
    row = await query.fetch_optional(conn, statement.returning(*_COLUMNS), ExclusionRow)
    hint = "See `runlane policy exclusion list`."
    exclusion = await with_names(conn, require_found(row, "exclusion", exclusion_id, hint))
    await _audit(conn, exclusion, audit, AuditAction.EXCLUSION_REMOVE, {})
    return exclusion


async def list_exclusions(conn: Connection, workspace_id: UUID | None) -> list[ExclusionRow]:
    """Return the scan exclusions that apply to all workspaces, followed by this workspace's own."""
    visible = or_(exclusions.c.workspace_id == workspace_id, exclusions.c.workspace_id.is_(None))
    statement = select(*_COLUMNS).where(visible).order_by(exclusions.c.workspace_id.nulls_first(), "id")
    return [await with_names(conn, row) for row in await query.fetch_all(conn, statement, ExclusionRow)]


async def _end_covered_jobs(conn: Connection, exclusion_id: UUID, audit: AuditContext) -> dict[UUID, int]:
    """Skip or cancel the jobs that a new scan exclusion forbids, and return a job count per workspace."""
    rows = await conn.fetch(_COVERED_JOBS, exclusion_id)
    if not rows:
        return {}
    await commands.nudge_runs(conn, sorted({row["run_id"] for row in rows}))
    await exclusion_policy.skip_jobs(conn, [row["id"] for row in rows if row["is_pending"]])
    audit = replace(audit, reason=OUT_OF_SCOPE)
    for workspace_id, jobs in groupby(rows, key=lambda row: row["workspace_id"]):
        await cancel.cancel_jobs(conn, workspace_id, [job["id"] for job in jobs], audit, CAUSE_EXCLUSION)
    return Counter(row["workspace_id"] for row in rows)


async def _audit(
    conn: Connection, row: ExclusionRow, audit: AuditContext, action: AuditAction, ended: Mapping[UUID, int]
) -> None:
    """Write an audit event about an exclusion in each workspace that it applies to.

    `ended` gives the number of jobs that the exclusion skipped or cancelled, by workspace.
    """
    subject = names.exclusion_subject(row.id)
    value = f"port {row.port} of {row.scope}" if row.port else str(row.scope)
    entries = [
        AuditEntry(action, workspace, subject, str(workspace), value=value, jobs=ended.get(workspace, 0))
        for workspace in await list_affected_workspaces(conn, row.workspace_id)
    ]
    await record_audit(conn, audit, *entries)


_EXCLUDED_ASSETS: Final = f"""
SELECT id FROM (
  SELECT a.id, a.id AS asset_id, a.workspace_id, a.target_id, t.network_id,
         jsonb_build_object('host', a.value, 'address', host(address)) AS spec
  FROM assets a
  JOIN targets t ON t.workspace_id = $1 AND t.id = a.target_id
  LEFT JOIN unnest(a.addresses) AS address ON true
  WHERE a.workspace_id = $1 AND a.id = ANY($2::uuid[])) job
WHERE EXISTS (SELECT FROM exclusions x WHERE {exclusion_policy.covers_sql("x", "job")} {AS_LOOKUP})
"""


async def find_excluded_assets(conn: Connection, workspace_id: UUID, asset_ids: Sequence[UUID]) -> set[UUID]:
    """Return those of the assets whose name, or any of whose addresses, is excluded."""
    async with whole_workspace(conn):
        return set(await query.fetch_values(conn, _EXCLUDED_ASSETS, workspace_id, asset_ids))
