# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""SQL for the assets that a target contains, and for the targets that contain an asset.

Both tables have a generated `path` with the network and the value, most significant part first:
`/test.lab.dev.` for `dev.lab.test`, and the bits of an address or range. A target contains every row whose
path starts with its own. Deleted rows have no path.

`assets.target_id` is only one of the targets that contain the asset. It refers to a deleted target only if no
other target contained the asset then.
"""

from typing import Final
from uuid import UUID

from sqlalchemy import Subquery, bindparam, func, select, text

from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.db.query import Condition
from runlane.db.tables import assets, job_histories, run_targets, targets

_OWNER: Final = targets.alias("owner")

IS_PRIMARY: Final = (
    select(_OWNER.c.id)
    .filter_by(workspace_id=assets.c.workspace_id, path=assets.c.path)
    .suffix_with(AS_LOOKUP)
    .exists()
)
"""Whether an asset is itself a target."""

OUTERMOST_TARGETS: Final = """(
  SELECT workspace_id, id, created_at, (path < max(path_end) OVER (
    PARTITION BY workspace_id ORDER BY path ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING))
    IS NOT TRUE AS is_outermost
  FROM targets WHERE deleted_at IS NULL)"""
"""A subquery for the targets. A sum over those with `is_outermost` counts each asset once."""


def of_target(target_id: UUID) -> Condition:
    """Build a condition on `assets` for those that a target contains."""
    start, end = (
        select(bound).where(_OWNER.c.id == target_id).scalar_subquery()
        for bound in (_OWNER.c.path, _OWNER.c.path_end)
    )
    # The first term is redundant, but its statistics tell the planner how large the target is.
    return (assets.c.target_id == target_id) | (assets.c.path >= start) & (assets.c.path < end)


def of_run_targets(run_id: UUID) -> Condition:
    """Build a condition on `assets` for those that a run selected."""
    ids = text(f"ARRAY(SELECT a.id FROM {run_assets_sql(':run_id')} a)")
    return assets.c.id == func.any(ids.bindparams(bindparam("run_id", run_id, unique=True)))


def select_target_ids(workspace_id: UUID, run_id: UUID) -> Subquery:
    """Build a subquery with the `target_id` of each target of a run, also if the run is thin."""
    rows = select(run_targets.c.target_id).filter_by(workspace_id=workspace_id, run_id=run_id)
    run = job_histories.c
    folded = select(func.unnest(run.target_ids)).where(run.workspace_id == workspace_id, run.id == run_id)
    return rows.union_all(folded).subquery()


def domain_sql(workspace: str, network: str, name: str) -> str:
    """Build a join operand for a domain that need not be a target, to pass to the functions below."""
    return f"""LATERAL (
  SELECT {workspace} AS workspace_id, {name} AS value, path COLLATE "C", path || '~' COLLATE "C" AS path_end
  FROM runlane_path({network}, {name}) path)"""


def run_ranges_sql(run: str) -> str:
    """Build a join operand for what a run selected with all of its hosts: whole targets and `*.DOMAIN`."""
    return f"""LATERAL (
  SELECT t.workspace_id, t.value, t.path, t.path_end, t.kind
  FROM run_targets r, {lookup_sql("targets", "id = r.target_id")} t
  WHERE r.run_id = {run} AND NOT r.is_partial
  UNION ALL
  SELECT d.*, t.kind FROM run_hosts r, {lookup_sql("targets", "id = r.target_id")} t,
    {domain_sql("t.workspace_id", "t.network_id", "substr(r.host, 3)")} d
  WHERE r.run_id = {run} AND r.host ^@ '*.')"""


def run_assets_sql(run: str) -> str:
    """Build a subquery for the assets that a run selected. An asset may occur several times."""
    return f"""(
  SELECT a.* FROM {run_ranges_sql(run)} t, {contained_sql("t")} a
  UNION ALL
  SELECT a.* FROM run_hosts r, {lookup_sql("targets", "id = r.target_id")} t,
    {lookup_sql("assets", "workspace_id = t.workspace_id AND path = runlane_path(t.network_id, r.host)")} a
  WHERE r.run_id = {run})"""


# ORDER BY favors the right index when statistics are outdated.
def contained_sql(target: str, table: str = "assets") -> str:
    """Build a join operand for the assets, or targets, that the target with the alias `target` contains."""
    return f"""LATERAL (
  SELECT * FROM {table} WHERE workspace_id = {target}.workspace_id
    AND path >= {target}.path AND path < {target}.path_end ORDER BY path {AS_LOOKUP})"""


def containing_sql(row: str) -> str:
    """Build a join operand for the targets that contain the asset or target with the alias `row`.

    A target contains itself. The one with the greatest `path` is the most specific.
    """
    return f"""LATERAL (
  SELECT found.* FROM unnest(runlane_path_prefixes({row}.path)) AS prefix,
    {lookup_sql("targets", f"workspace_id = {row}.workspace_id AND path = prefix")} found {AS_LOOKUP})"""
