# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Marks for the hosts and records on which sources and scans disagree. They are computed when read."""

from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Final
from uuid import UUID

from sqlalchemy import Boolean, ColumnElement, Text, literal_column, select
from sqlalchemy.dialects.postgresql import ARRAY

from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.containment import containing_sql
from runlane.db.pagination import Orders, Page, PageRequest, fetch_page
from runlane.db.tables import source_records
from runlane.inventory.sources.model import ZONE, SourceKind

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


@dataclass(frozen=True, slots=True)
class RecordRow:
    id: UUID
    name: str
    type: str
    value: str
    host_id: UUID | None
    is_outside: bool
    dangling_reason: str | None


def _dangling_reason(r: str) -> str:
    """Build SQL for why the record aliased `r` points nowhere. It is NULL without evidence."""
    return f"""CASE
  WHEN {r}.is_dangling THEN 'The zone has no address or alias for ' || {r}.value || '.'
  WHEN {r}.type IN ('A', 'AAAA') AND (
    SELECT bool_and(d.is_released) FROM source_records d
    WHERE d.workspace_id = {r}.workspace_id AND d.path = runlane_path(NULL, {r}.value))
    THEN 'The AWS account no longer has ' || {r}.value || '.'
  WHEN {r}.type = 'CNAME' AND EXISTS (
    SELECT FROM assets h JOIN vulnerabilities v ON v.workspace_id = h.workspace_id AND v.asset_id = h.id
    WHERE h.workspace_id = {r}.workspace_id AND h.path = {r}.path
      AND v.check_id IN ('dangling-cname', 'stale-cname') AND v.status IN ('open', 'confirmed', 'accepted')
    OFFSET 0)
    THEN 'A scan found that the alias leads to a name that does not exist.' END"""


_IS_PROVIDER: Final = f"s.kind <> '{SourceKind.CERTIFICATE_TRANSPARENCY}'"


def _is_provided(condition: str) -> str:
    """Build SQL for whether a provider has a record `r` that meets a condition."""
    return f"""EXISTS (
  SELECT FROM source_records r JOIN sources s ON s.id = r.source_id
  WHERE r.workspace_id = assets.workspace_id AND {condition} AND NOT r.is_released
    AND {_IS_PROVIDER} OFFSET 0)"""


_PARENTS: Final = "runlane_path_prefixes(assets.path)"
_WILDCARDS: Final = f"ARRAY(SELECT p || '*.' FROM unnest({_PARENTS}) p WHERE p <> assets.path)"
_HAS_PROVIDER: Final = f"""EXISTS (
  SELECT FROM sources s WHERE s.workspace_id = assets.workspace_id AND s.synced_at IS NOT NULL
    AND s.network_id IS NOT DISTINCT FROM assets.network_id AND {_IS_PROVIDER})"""
_HAS_SERVICE: Final = """EXISTS (
  SELECT FROM asset_services o
  WHERE o.workspace_id = assets.workspace_id AND o.asset_id = assets.id AND o.closed_at IS NULL OFFSET 0)"""

# A name can be missing only from a zone that a provider lists in full.
_HOST_MARKS: Final = {
    HostMark.UNLISTED: f"""CASE
  WHEN assets.gone_at IS NOT NULL OR NOT {_HAS_PROVIDER} THEN false
  WHEN {_is_provided(f"r.path = assets.path AND r.type <> '{ZONE}'")} THEN false
  WHEN pg_input_is_valid(assets.value, 'inet') THEN {_HAS_SERVICE} AND NOT {
        _is_provided("r.value = assets.value AND s.network_id IS NOT DISTINCT FROM assets.network_id")
    }
  ELSE (assets.addresses <> '{{}}' OR {_HAS_SERVICE})
    AND {_is_provided(f"r.path = ANY({_PARENTS}) AND r.type = '{ZONE}'")}
    AND NOT {_is_provided(f"r.path = ANY({_WILDCARDS})")} END""",
    HostMark.DANGLING: f"""EXISTS (
  SELECT FROM source_records r WHERE r.workspace_id = assets.workspace_id AND r.path = assets.path
    AND {_dangling_reason("r")} IS NOT NULL OFFSET 0)""",
    HostMark.RELEASED: "NOT assets.enabled",
}

HOST_MARKS: Final[ColumnElement[Any]] = literal_column(
    "array_remove(ARRAY[{}], NULL)".format(
        ", ".join(f"CASE WHEN {condition} THEN '{mark}' END" for mark, condition in _HOST_MARKS.items())
    ),
    ARRAY(Text),
)
"""The marks of a row of `assets`."""

_IS_OUTSIDE: Final = literal_column(
    f"(NOT EXISTS (SELECT FROM {containing_sql('source_records')} t))", Boolean
)
_DANGLING_REASON: Final = literal_column(_dangling_reason("source_records"), Text)
_HOST_ID: Final[ColumnElement[Any]] = literal_column(
    "(SELECT id FROM assets WHERE workspace_id = source_records.workspace_id AND path = source_records.path)"
)


def has_mark(mark: str) -> ColumnElement[bool]:
    """Build a condition on `assets` for those with a `HostMark`."""
    return literal_column(f"({_HOST_MARKS[HostMark(mark)]})", Boolean)


async def list_records(
    conn: Connection, workspace_id: UUID, source_id: UUID, mark: RecordMark | None, page: PageRequest
) -> Page[RecordRow]:
    """List the records of a source's last complete sync, or only those with a mark."""
    columns = query.columns(
        source_records, RecordRow, host_id=_HOST_ID, is_outside=_IS_OUTSIDE, dangling_reason=_DANGLING_REASON
    )
    statement = select(*columns).where(
        source_records.c.workspace_id == workspace_id,
        source_records.c.source_id == source_id,
        ~source_records.c.is_released,
    )
    if mark:
        statement = statement.where(
            _IS_OUTSIDE if mark is RecordMark.OUTSIDE else _DANGLING_REASON.is_not(None)
        )
    return await fetch_page(conn, statement, ORDERS, page, RecordRow)
