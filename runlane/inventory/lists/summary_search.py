"""Text search over the rows of `host_summaries`, and the hosts whose rows are out of date."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final
from uuid import UUID

from sqlalchemy import (
    FromClause,
    Select,
    Uuid,
    func,
    literal,
    or_,
    select,
    true,
    union,
)
from sqlalchemy.dialects.postgresql import ARRAY

from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP, in_hashed
from runlane.db.project_limits import is_limited, whole_workspace
from runlane.db.tables import (
    asset_services,
    assets,
    finding_locations,
    host_summaries,
    pending_summary_hosts,
    project_assets,
    projects,
    vulnerabilities,
)
from runlane.inventory.lists import search_texts

FEW_HOSTS: Final = 2_500
"""A search looks up the rows of this many hosts. With more, it reads its list and skips other hosts."""


@dataclass(frozen=True, slots=True)
class TextSearch:
    """A search for a text. By table, `candidates` has a cheap condition that all of its matches meet."""

    text: str
    candidates: Mapping[FromClause, query.Condition]

    def __str__(self) -> str:
        return self.text


async def prepare_search(conn: Connection, workspace_id: UUID, text: str) -> TextSearch:
    """Narrow a search to the hosts whose summaries contain the text or are out of date."""
    project_ids = await list_own_projects(conn)
    candidates: dict[FromClause, query.Condition] = {}
    async with whole_workspace(conn):  # The IDs only filter rows that are then read under the limit.
        [row] = await query.fetch_records(conn, _select_candidates(workspace_id, text, project_ids))
        stale, by_name, by_service, by_finding = (set(ids or ()) for ids in row)
        for table, key, host_ids in (
            (assets, assets.c.id, stale | by_name | by_service),
            (asset_services, asset_services.c.asset_id, stale | by_service),
            (vulnerabilities, vulnerabilities.c.asset_id, stale | by_finding),
        ):
            if len(host_ids) <= FEW_HOSTS:
                own = (
                    select(table.c.id).filter_by(workspace_id=workspace_id).where(query.any_of(key, host_ids))
                )
                candidates[table] = query.any_of(table.c.id, await query.fetch_values(conn, own))
            # A limited member sees a shared finding under their own host, whose summary lacks its text.
            elif project_ids is None or table is not vulnerabilities:
                candidates[table] = in_hashed(key, literal(list(host_ids), ARRAY(Uuid)))
    return TextSearch(text, candidates)


def _select_candidates(workspace_id: UUID, text: str, project_ids: Sequence[UUID] | None) -> Select[Any]:
    """Select four arrays of hosts: those out of date, and those that match in each of their three texts."""
    spellings = [func.lower(each) for each in (text, search_texts.as_stored_name(text)) if each is not None]
    summary = host_summaries.c
    matching = [
        func.array_agg(summary.asset_id).filter(or_(*(func.strpos(column, each) > 0 for each in spellings)))
        for column in summary["host_text", "service_text", "finding_text"]
    ]
    stale = func.array(select_stale(workspace_id).scalar_subquery())
    statement = select(stale, *matching).where(summary.workspace_id == workspace_id)
    if project_ids is None:
        return statement
    members = select_members(workspace_id, project_ids)
    with_their_findings = select(vulnerabilities.c.asset_id).where(
        vulnerabilities.c.id == finding_locations.c.finding_id,
        finding_locations.c.workspace_id == workspace_id,
        finding_locations.c.asset_id.in_(members),
    )
    return statement.where(summary.asset_id.in_(union(members, with_their_findings)))


async def list_own_projects(conn: Connection) -> list[UUID] | None:
    return await query.fetch_values(conn, select(projects.c.id)) if is_limited(conn) else None


def select_members(workspace_id: UUID, project_ids: Sequence[UUID]) -> Select[Any]:
    members = select(project_assets.c.asset_id).filter_by(workspace_id=workspace_id)
    return members.where(query.any_of(project_assets.c.project_id, project_ids))


def select_stale(workspace_id: UUID) -> Select[Any]:
    """Select the hosts whose summaries are missing or out of date."""
    pending = select(pending_summary_hosts).filter_by(workspace_id=workspace_id).subquery()
    return select(union(select(pending.c.asset_id), select_peers(pending)).subquery())


def select_peers(pending: FromClause) -> Select[Any]:
    """Select the hosts whose services share the checks on the ports of some `pending_summary_hosts`."""
    ports = (
        select(*pending.c["workspace_id", "address", "port"])
        .where(pending.c.port.is_not(None))
        .distinct()
        .subquery()
    )
    service = asset_services.alias().c
    # Uses the index asset_services_shared.
    shared = select(service.asset_id).where(service.web_seen_at.is_(None), service.tls.is_(None))
    peers = shared.where(*(service[each.name] == each for each in ports.c)).suffix_with(AS_LOOKUP).lateral()
    return select(peers).join_from(ports, peers, true())
