# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Marks for the hosts and records on which sources and scans disagree.

Marks are stored, so that a list can find a few among many hosts. A sync refreshes all of its workspace's, and
the projects lane those of each host that changed.
"""

from collections.abc import Collection
from enum import StrEnum
from typing import Any, Final
from uuid import UUID

from sqlalchemy import ColumnElement, func, literal_column, select

from runlane.core.read_models import described, read_model
from runlane.db import locks, query
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.db.pagination import Orders, Page, PageRequest, fetch_page
from runlane.db.tables import assets, host_marks, source_records, sources
from runlane.inventory.sources.model import DELEGATION, ZONE, SourceKind

ORDERS: Final[Orders] = {
    "created_at": (source_records.c.id,),
    "name": (source_records.c.name, source_records.c.id),
}


class HostMark(StrEnum):
    UNLISTED = "unlisted"
    DANGLING = "dangling"
    RELEASED = "released"


class RecordMark(StrEnum):
    OUTSIDE = "outside"
    DANGLING = "dangling"


@read_model
class SourceRecord:
    """A zone, DNS record or host that a source lists."""

    id: UUID
    name: str
    type: str = described("A DNS record type, `HOST` for a bare host or `ADDRESS` for one at AWS.")
    value: str
    host_id: UUID | None
    is_outside: bool = described("Whether no target contained it in the last complete sync.")
    dangling_reason: str | None = described("The evidence that it points nowhere, if there is any.")


# Why the record `r` points nowhere. It is NULL without evidence.
_DANGLING_REASON: Final = f"""CASE
  WHEN r.is_dangling THEN 'In the zone, ' || r.value || ' leads to no address.'
  WHEN r.type IN ('A', 'AAAA') AND r.value IN (
    SELECT name FROM source_records d WHERE workspace_id = $workspace_id AND is_released AND NOT EXISTS (
      SELECT FROM source_records
      WHERE workspace_id = $workspace_id AND path = d.path AND NOT is_released {AS_LOOKUP}))
    THEN 'The AWS account no longer has ' || r.value || '.'
  WHEN r.type = 'CNAME' AND EXISTS (
    SELECT FROM assets h,
      {lookup_sql("vulnerabilities", "workspace_id = h.workspace_id AND asset_id = h.id")} v
    WHERE h.workspace_id = r.workspace_id AND h.path = r.path
      AND v.check_id IN ('dangling-cname', 'stale-cname') AND v.status IN ('open', 'confirmed', 'accepted')
    {AS_LOOKUP})
    THEN 'A scan found that the alias leads to a name that does not exist.' END"""

_IS_PROVIDER: Final = f"s.kind <> '{SourceKind.CERTIFICATE_TRANSPARENCY}'"


def _is_provided(condition: str) -> str:
    """Build SQL for whether a provider has a record `r` that meets a condition."""
    return f"""EXISTS (
  SELECT FROM source_records r JOIN sources s ON s.id = r.source_id
  WHERE r.workspace_id = assets.workspace_id AND {condition} AND NOT r.is_released
    AND {_IS_PROVIDER} {AS_LOOKUP})"""


_PARENTS: Final = "runlane_path_prefixes(assets.path)"
_WILDCARDS: Final = f"ARRAY(SELECT p || '*.' FROM unnest({_PARENTS}) p WHERE p <> assets.path)"
_HAS_PROVIDER: Final = f"""EXISTS (
  SELECT FROM sources s WHERE s.workspace_id = assets.workspace_id AND s.synced_at IS NOT NULL
    AND s.network_id IS NOT DISTINCT FROM assets.network_id AND {_IS_PROVIDER})"""
_IS_IN_LISTED_ZONE: Final = f"""(
  SELECT r.type FROM source_records r JOIN sources s ON s.id = r.source_id
  WHERE r.workspace_id = assets.workspace_id AND r.path = ANY({_PARENTS})
    AND r.type IN ('{ZONE}', '{DELEGATION}') AND NOT r.is_released AND {_IS_PROVIDER}
  ORDER BY length(r.path) DESC, r.type <> '{ZONE}' LIMIT 1) = '{ZONE}'"""
_HAS_SERVICE: Final = f"""EXISTS (
  SELECT FROM asset_services o
  WHERE o.workspace_id = assets.workspace_id AND o.asset_id = assets.id
    AND o.closed_at IS NULL {AS_LOOKUP})"""

# A name can be missing only from a zone that a provider lists in full.
_HOST_MARKS: Final = {
    HostMark.UNLISTED: f"""CASE
  WHEN assets.gone_at IS NOT NULL OR NOT {_HAS_PROVIDER} THEN false
  WHEN {_is_provided(f"r.path = assets.path AND r.type NOT IN ('{ZONE}', '{DELEGATION}')")} THEN false
  WHEN pg_input_is_valid(assets.value, 'inet') THEN {_HAS_SERVICE} AND NOT {
        _is_provided("r.value = assets.value AND s.network_id IS NOT DISTINCT FROM assets.network_id")
    }
  ELSE (assets.addresses <> '{{}}' OR {_HAS_SERVICE})
    AND {_IS_IN_LISTED_ZONE}
    AND NOT {_is_provided(f"r.path = ANY({_WILDCARDS})")} END""",
    HostMark.DANGLING: f"""EXISTS (
  SELECT FROM source_records r WHERE r.workspace_id = assets.workspace_id AND r.path = assets.path
    AND r.dangling_reason IS NOT NULL {AS_LOOKUP})""",
    HostMark.RELEASED: "NOT assets.enabled",
}
_MARKS: Final = ", ".join(
    f"CASE WHEN {condition} THEN '{mark}' END" for mark, condition in _HOST_MARKS.items()
)


# A locked record belongs to a sync, which may be waiting for our lock and will then refresh it.
def _refresh_records_sql(records: str) -> str:
    return f"""
WITH current AS MATERIALIZED (SELECT r.id, r.dangling_reason, {_DANGLING_REASON} AS reason FROM {records} r)
UPDATE source_records r SET dangling_reason = c.reason
FROM (SELECT * FROM current WHERE dangling_reason IS DISTINCT FROM reason {AS_LOOKUP}) c,
  LATERAL (SELECT id FROM source_records WHERE id = c.id FOR UPDATE SKIP LOCKED) held
WHERE r.id = held.id
"""


def _refresh_hosts_sql(hosts: str) -> str:
    return f"""
WITH current AS MATERIALIZED (
  SELECT id, array_remove(ARRAY[{_MARKS}], NULL) AS marks,
    ARRAY(SELECT mark FROM host_marks WHERE asset_id = assets.id) AS stored
  FROM {hosts} assets
), removed AS (
  DELETE FROM host_marks m USING current c
  WHERE NOT c.stored <@ c.marks AND m.asset_id = c.id AND m.mark <> ALL (c.marks)
)
INSERT INTO host_marks (workspace_id, asset_id, mark)
SELECT $workspace_id, c.id, mark
FROM (SELECT * FROM current WHERE NOT marks <@ stored {AS_LOOKUP}) c, unnest(c.marks) AS mark,
  LATERAL (SELECT FROM assets WHERE id = c.id FOR KEY SHARE SKIP LOCKED) kept
WHERE mark <> ALL (c.stored)
"""


_CHOSEN_HOSTS: Final = f"""(
  SELECT a.* FROM unnest($ids::uuid[]) AS wanted, {lookup_sql("assets", "id = wanted")} a
  WHERE a.workspace_id = $workspace_id)"""
_CHOSEN_RECORDS: Final = f"""(
  SELECT r.* FROM {_CHOSEN_HOSTS} a,
  {lookup_sql("source_records", "workspace_id = a.workspace_id AND path = a.path")} r)"""

_OF_HOST: Final = (
    select(host_marks.c.mark)
    .filter_by(workspace_id=assets.c.workspace_id, asset_id=assets.c.id)
    .correlate(assets)
)
HOST_MARKS: Final = func.array(_OF_HOST.order_by(host_marks.c.mark).scalar_subquery())
"""The marks of a row of `assets`."""

_HOST_ID: Final[ColumnElement[Any]] = literal_column(
    "(SELECT id FROM assets WHERE workspace_id = source_records.workspace_id AND path = source_records.path)"
)


def has_mark(mark: str) -> ColumnElement[bool]:
    """Build a condition on `assets` for those with a `HostMark`."""
    return _OF_HOST.where(host_marks.c.mark == query.planned(str(mark))).exists()


async def refresh_all(conn: Connection, workspace_id: UUID, timeout_s: float | None = None) -> None:
    """Recompute a workspace's marks. Call this after the transaction has taken its other locks."""
    await locks.lock(conn, f"marks/{workspace_id}")
    for statement in (
        _refresh_records_sql("(SELECT * FROM source_records WHERE workspace_id = $workspace_id)"),
        _refresh_hosts_sql("(SELECT * FROM assets WHERE workspace_id = $workspace_id)"),
    ):
        await conn.execute(*query.to_sql(statement, workspace_id=workspace_id), timeout=timeout_s)


async def refresh_hosts(conn: Connection, workspace_id: UUID, asset_ids: Collection[UUID]) -> None:
    """Like `refresh_all`, for the distinct hosts `asset_ids` and their records."""
    if asset_ids and await query.exists(conn, sources, sources.c.workspace_id == workspace_id):
        await locks.lock(conn, f"marks/{workspace_id}")
        for statement in (_refresh_records_sql(_CHOSEN_RECORDS), _refresh_hosts_sql(_CHOSEN_HOSTS)):
            await query.execute(conn, statement, workspace_id=workspace_id, ids=list(asset_ids))


async def list_records(
    conn: Connection, workspace_id: UUID, source_id: UUID, mark: RecordMark | None, page: PageRequest
) -> Page[SourceRecord]:
    """List the records of a source's last sync, or only those with a mark."""
    record = source_records.c
    statement = select(*query.columns(source_records, SourceRecord, host_id=_HOST_ID)).where(
        record.workspace_id == workspace_id, record.source_id == source_id, ~record.is_released
    )
    if mark:
        statement = statement.where(
            record.is_outside if mark is RecordMark.OUTSIDE else record.dangling_reason.is_not(None)
        )
    return await fetch_page(conn, statement, ORDERS, page, SourceRecord)
