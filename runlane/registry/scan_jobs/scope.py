# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The scope of a run: which targets it covers, and whether it may scan them.

The engine in `runs` calls these functions inside the transaction that starts or repeats a run.

Before jobs can be created for a new target, its host name or IP addresses must be added to the inventory. The
first chunk of targets is prepared when the run is created. `admission` has the remaining ones prepared in
further chunks, to keep transactions short.
"""

from collections.abc import Sequence
from dataclasses import asdict, dataclass, fields
from typing import Final
from uuid import UUID

from sqlalchemy import select

from runlane.bridge.bus import outbox
from runlane.bridge.bus.audit import AuditContext
from runlane.core import names
from runlane.core.errors import Invalid
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.crud import not_found
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.db.tables import run_targets, targets, tools
from runlane.inventory import trigger_queue
from runlane.inventory.merging.assets import ensure_primary_assets
from runlane.inventory.scopes import Scope, name_scope, resolve_scope
from runlane.inventory.targets.selection import (
    CIDR_SIZE,
    TargetSelection,
    find_missing_targets,
    selection_from_ids,
    selection_from_run,
    selection_from_scope,
)
from runlane.inventory.trigger_queue import Discoverer
from runlane.registry.definitions.builtin import BUILTIN
from runlane.registry.definitions.model import Definition
from runlane.registry.lifecycle.limits import OPEN_RUNS, check_limit
from runlane.registry.lifecycle.scan_columns import ScanColumns
from runlane.registry.lifecycle.states import StepStatus
from runlane.registry.policies.logins import add_login_sites
from runlane.registry.policies.rate_limits import check_rates_sufficient
from runlane.registry.scan_jobs.rotation import DEFAULT_MAX_AGE_DAYS
from runlane.scanning.tools import Category
from runlane.scanning.tools.exclusions import Exclusion, ExclusionKind, infer_exclusion
from runlane.scanning.tools.targets import MAX_RUN_ADDRESSES
from runlane_sdk._engine.step_graph import WORKFLOW_TOOLSET, WorkflowTool

NO_TARGET: Final = "run.no_target"

MAX_TARGETS: Final = 100_000

CHUNK_ASSETS: Final = 4_096
"""The number of assets after which one transaction prepares no further CIDR target."""


_WILL_SCAN: Final = f"""h.kind <> '{names.TASKS_KIND}' AND EXISTS (
  SELECT FROM run_steps s JOIN tools t ON t.id = s.tool_id
  WHERE s.run_id = h.id AND s.closed_at IS NULL AND t.toolset <> '{WORKFLOW_TOOLSET}' {AS_LOOKUP})"""
_ONLY_AWAITS_APPROVAL: Final = f"""(
  SELECT bool_and(s.tool_id = '{WorkflowTool.APPROVAL}' AND EXISTS (
    SELECT FROM jobs j WHERE j.run_id = s.run_id AND j.step_id = s.step_id AND j.completed_at IS NULL))
  FROM run_steps s WHERE s.run_id = h.id AND s.status = '{StepStatus.RUNNING}') IS TRUE"""
_COUNT_SCANS: Final = f"""
SELECT (SELECT count(*) {OPEN_RUNS} AND {_WILL_SCAN} AND NOT {_ONLY_AWAITS_APPROVAL}), max_open_runs
FROM workspaces WHERE id = $1
"""
_IS_HELD_SCAN: Final = f"SELECT {_WILL_SCAN} AND {_ONLY_AWAITS_APPROVAL} {OPEN_RUNS} AND h.id = $2"


@dataclass(frozen=True, slots=True, kw_only=True)
class ScanRequest:
    """The part of a client's request that says what a run scans, and how."""

    scope: Scope
    urls: Sequence[str] = ()
    """The URLs by which the user named targets."""
    exclude: Sequence[str] = ()
    rate_per_s: int | None = None
    exact: bool = False
    changed: bool = False
    max_age_days: int = DEFAULT_MAX_AGE_DAYS
    may_intrude: bool = False
    requester: AuditContext | None = None


@dataclass(frozen=True, slots=True)
class ScanOptions:
    """What a new run scans, and how. The defaults are those of a run without targets."""

    target_ids: Sequence[UUID] = ()
    """Explicit targets, all of which must exist."""
    selection: TargetSelection | None = None
    """The query that selects the targets and hosts. Defaults to `target_ids`."""
    project_id: UUID | None = None
    exclusions: Sequence[Exclusion] = ()
    """These and `rate_per_s` apply to this run only, in addition to the workspace's."""
    rate_per_s: int | None = None
    is_exact: bool = False
    """Whether to leave out the subdomains of the targets."""
    max_age_days: int | None = None
    """If set, the run scans by change, and checks an unchanged service only this often."""
    port: int | None = None
    """If set, only the services on this port are scanned."""
    rescan_of: UUID | None = None
    """The asset or finding that the run checks again."""
    may_intrude: bool = False
    """Whether someone with the permission `runs:intrusive` asked for the run."""
    requester: AuditContext | None = None
    """Who has just asked for the run. With the permission, they bind its secrets to its destinations."""
    may_be_empty: bool = True
    """Whether to start without a target, provided that no step needs one."""

    def as_columns(self) -> dict[str, object]:
        """Return the values of the columns that `ScanColumns` lists."""
        values = {each.name: getattr(self, each.name) for each in fields(ScanColumns)}
        return values | {"exclusions": [asdict(each) for each in self.exclusions]}


@dataclass(frozen=True, slots=True)
class ResolvedScan:
    """A `ScanRequest` after its scope has been looked up."""

    options: ScanOptions
    definition: Definition
    """The run's definition, with the sites on which its logins may be used."""
    name: str


async def resolve_scan(
    conn: Connection, workspace_id: UUID, request: ScanRequest, definition: Definition, name: str | None
) -> ResolvedScan:
    """Look up the scope of a request, and choose a name for the run unless it has one.

    Raises:
        Invalid: `exclusion.*`, `scope.*`.
        NotFound: The scope has an unknown name.
    """
    scope = await resolve_scope(conn, workspace_id, request.scope, discovered=True)
    with_sites = await add_login_sites(conn, workspace_id, definition, scope, request.urls)
    name = name or await _default_name(conn, workspace_id, scope, definition)
    options = ScanOptions(
        target_ids=list(map(UUID, scope.targets)),
        selection=selection_from_scope(scope) if scope else None,
        project_id=get_sole_project(scope),
        exclusions=[infer_exclusion(text) for text in request.exclude],
        rate_per_s=request.rate_per_s,
        is_exact=request.exact,
        max_age_days=request.max_age_days if request.changed else None,
        may_intrude=request.may_intrude,
        requester=request.requester,
    )
    return ResolvedScan(options, with_sites, name)


def get_sole_project(scope: Scope) -> UUID | None:
    """Return the project that a run belongs to, which is the one that is its whole resolved scope."""
    return UUID(scope.projects[0]) if scope and scope.as_json() == {"projects": scope.projects[:1]} else None


async def _default_name(conn: Connection, workspace_id: UUID, scope: Scope, definition: Definition) -> str:
    """Name a run after its definition or, since a built-in one tells no runs apart, after what it scans."""
    if definition.name not in BUILTIN:
        return definition.name
    named = await name_scope(conn, workspace_id, scope)
    first, *others = [entry for _, entries in named for entry in entries] or [definition.name]
    return f"Scan of {first[:150]}" + (f" and {len(others)} more" if others else "")


def inherit_options(run_id: UUID, run: ScanColumns) -> ScanOptions:
    """Return the options of a rerun, a child or a next run, which keep a run's targets and scan limits."""
    return ScanOptions(
        selection=selection_from_run(run_id),
        project_id=run.project_id,
        exclusions=[Exclusion(ExclusionKind(each["kind"]), each["value"]) for each in run.exclusions],
        rate_per_s=run.rate_per_s,
        is_exact=run.is_exact,
        max_age_days=run.max_age_days,
        port=run.port,
    )


async def check_scan_limit(conn: Connection, workspace_id: UUID) -> None:
    """Raise `run.too_many_open` if the workspace may not have another open scan."""
    await check_limit(conn, workspace_id, _COUNT_SCANS, "scans")


async def check_approval_limit(conn: Connection, workspace_id: UUID, run_id: UUID) -> None:
    """Raise `run.too_many_open` if an approval would add an open scan that the workspace may not have."""
    if await conn.fetchval(_IS_HELD_SCAN, workspace_id, run_id):
        await check_scan_limit(conn, workspace_id)


async def check_test_tool_enabled(conn: Connection, definition: Definition) -> None:
    """Raise `tool.disabled` if a definition uses a tool for tests that is not enabled."""
    # Dispatch and claims also skip a disabled tool, which holds back the jobs of runs that are already open.
    built_in = (each for each in definition.scan_steps if not each.connector)
    step = next((each for each in built_in if each.tool.category is Category.BENCH), None)
    if step and not await query.fetch_value(conn, select(tools.c.enabled).filter_by(id=step.tool_id)):
        detail = f"Step '{step.step_id}' uses '{step.tool_id}', which is only for tests. Use another tool."
        raise Invalid(detail, code="tool.disabled", fields={"definition": detail})


def is_scanned_by(run_id: UUID) -> query.Condition:
    """Build the condition that a target belongs to a run."""
    return targets.c.id.in_(select(run_targets.c.target_id).filter_by(run_id=run_id))


async def check_rates(conn: Connection, workspace_id: UUID, run_id: UUID, definition: Definition) -> None:
    """Raise `rate.too_low` if a rate limit on a new run's targets would make its jobs time out."""
    await check_rates_sufficient(conn, workspace_id, run_id, definition)


async def has_live_targets(conn: Connection, run_id: UUID) -> bool:
    """Return whether a run has a target that has not been deleted."""
    members = run_targets.join(targets, targets.c.id == run_targets.c.target_id)
    return await query.exists(conn, members, run_targets.c.run_id == run_id, targets.c.deleted_at.is_(None))


def has_live_subject(
    category: str, *, subject_id: UUID, target_id: UUID | None, asset_id: UUID | None
) -> bool:
    """Return whether the host or target of a scan job still exists. Deleting either clears the job's ID."""
    is_for_target = subject_id == target_id or (target_id is not None and category == Category.SUBDOMAINS)
    return asset_id is not None or is_for_target


# The extra row reveals that the limit was exceeded. A target that already is an asset needs no preparation.
# Returns the number of rows, the number of addresses in whole CIDR targets, and the explicit ids that were
# not selected.
def _insert_targets_sql(selection: TargetSelection) -> str:
    return f"""
WITH {f"dequeued AS ({selection.cte})," if selection.cte else ""}
selected AS MATERIALIZED (SELECT * FROM ({selection.query}) selection LIMIT {MAX_TARGETS} + 1),
chosen AS MATERIALIZED (
  SELECT s.*, t.kind, t.value, t.path
  FROM (SELECT target_id, bool_and(host IS NOT NULL) AS is_partial FROM selected GROUP BY 1 ORDER BY 1) s
  LEFT JOIN {lookup_sql("targets", "id = s.target_id", "kind, value, path")} t ON true
), inserted AS (
  INSERT INTO run_targets (workspace_id, run_id, target_id, is_partial, is_new)
  SELECT $workspace_id::uuid, $run_id::uuid, c.target_id, c.is_partial, NOT EXISTS (
    SELECT FROM assets a WHERE a.workspace_id = $workspace_id AND a.path = c.path {AS_LOOKUP})
  FROM chosen c
), hosts AS (
  INSERT INTO run_hosts (workspace_id, run_id, target_id, host)
  SELECT $workspace_id, $run_id, target_id, host FROM selected WHERE host IS NOT NULL
)
SELECT (SELECT count(*) FROM selected),
  coalesce(sum({CIDR_SIZE}) FILTER (WHERE kind = 'cidr' AND NOT is_partial), 0),
  ARRAY(SELECT unnest($explicit_ids::uuid[]) EXCEPT SELECT target_id FROM chosen ORDER BY 1)
FROM chosen
"""


async def write_targets(
    conn: Connection, workspace_id: UUID, run_id: UUID, options: ScanOptions, *, needs_targets: bool
) -> None:
    """Store a new run's targets, or raise `run.no_target`, `run.too_large` or `target.not_found`."""
    selection = options.selection or selection_from_ids(options.target_ids)
    params = {"workspace_id": workspace_id, "run_id": run_id, "explicit_ids": options.target_ids}
    ((count, addresses, unselected),) = await query.fetch_records(
        conn, _insert_targets_sql(selection), **params, **selection.params
    )
    # An existing target is also unselected if the limit cut it off.
    if missing := await find_missing_targets(conn, workspace_id, unselected):
        raise not_found("target", missing[0], "List the existing targets with `runlane target list`.")
    if not count and (needs_targets or not options.may_be_empty):
        detail = (
            "The run has nothing to scan. Specify a target, host, tag or project that matches a host. "
            "If a project selects hosts by what scans find, scan its targets first."
        )
        raise Invalid(detail, code=NO_TARGET, fields={"scope.targets": detail})
    if count > MAX_TARGETS:
        detail = f"The run has more than {MAX_TARGETS} targets and single hosts. Split it into several runs."
        raise Invalid(detail, code="run.too_large", fields={"scope.targets": detail})
    if addresses > MAX_RUN_ADDRESSES:
        detail = (
            f"The run's CIDR targets contain {addresses} addresses. "
            f"Split them into runs of at most {MAX_RUN_ADDRESSES} addresses."
        )
        raise Invalid(detail, code="run.too_large", fields={"scope.targets": detail})


def is_unprepared_sql(run: str) -> str:
    """Build a SQL condition for whether a run has targets that still need to be added to the inventory.

    `run` is a SQL expression for the run's id.
    """
    # Uses the index run_targets_new.
    return f"EXISTS (SELECT FROM run_targets p WHERE p.run_id = {run} AND p.is_new)"


def _mark_prepared_sql(selection: str) -> str:
    return f"""
WITH selected AS MATERIALIZED ({selection}), chosen AS MATERIALIZED (
  SELECT s.target_id, coalesce(sum(t.size) OVER (ORDER BY s.target_id), 0) AS assets FROM selected s
  LEFT JOIN LATERAL (
    SELECT {CIDR_SIZE} AS size FROM targets, run_targets
    WHERE id = s.target_id AND kind = 'cidr'
      AND (run_id, target_id) = ($run_id, s.target_id) AND is_new {AS_LOOKUP}
  ) t ON true
)
UPDATE run_targets r SET is_new = false
FROM chosen
WHERE r.run_id = $run_id AND r.target_id = chosen.target_id AND r.is_new AND chosen.assets <= $max_assets
RETURNING r.target_id, r.workspace_id
"""


_PREPARE_CHUNK: Final = _mark_prepared_sql(
    "SELECT target_id FROM run_targets WHERE run_id = $run_id AND is_new "
    "ORDER BY target_id LIMIT $chunk_size FOR UPDATE"
)

_PREPARE_BY_ID: Final = _mark_prepared_sql("SELECT unnest($target_ids::uuid[]) AS target_id")

_HAS_UNPREPARED: Final = "SELECT bool_or(is_new) FROM run_targets WHERE run_id = $1 AND target_id = ANY($2)"


async def prepare_targets(conn: Connection, run_id: UUID, chunk_size: int) -> int:
    """Add the host names or IP addresses of a run's new targets to the inventory, one chunk per call.

    Emits an event for each new asset. Returns the number of targets in the chunk.
    """
    return await _prepare(conn, run_id, _PREPARE_CHUNK, chunk_size=chunk_size)


async def prepare_listed_targets(conn: Connection, run_id: UUID, target_ids: Sequence[UUID]) -> bool:
    """Like `prepare_targets`, for these targets. Return False if some are left for another transaction."""
    await _prepare(conn, run_id, _PREPARE_BY_ID, target_ids=target_ids)
    return not await conn.fetchval(_HAS_UNPREPARED, run_id, target_ids)


async def _prepare(conn: Connection, run_id: UUID, statement: str, **selection: object) -> int:
    rows = await query.fetch_records(conn, statement, run_id=run_id, max_assets=CHUNK_ASSETS, **selection)
    if rows:
        targets = sorted(row["target_id"] for row in rows)
        workspace_id = rows[0]["workspace_id"]
        events = await ensure_primary_assets(conn, workspace_id, targets, run_id=run_id)
        await outbox.insert(conn, events)
        await trigger_queue.queue_discovery_triggers(conn, Discoverer(workspace_id, run_id), events)
    return len(rows)
