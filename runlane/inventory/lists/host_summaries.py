# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""One row per host with its check state and its searchable text, so that a page can cover all hosts.

Triggers add a row to `pending_summary_hosts` in the transaction that changes a host. Until the lanes process
has refreshed it, readers use the inventory instead of its summary. A late refresh therefore makes an answer
slow, but never wrong.

Row-level security rules out a trigram index, because `LIKE` is not leakproof. Code that searches or judges by
another column must add it to the triggers, in a migration that queues all hosts.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import batched
from operator import itemgetter
from typing import Any, Final
from uuid import UUID

from sqlalchemy import (
    ColumnElement,
    FromClause,
    Select,
    Subquery,
    Text,
    Uuid,
    delete,
    func,
    literal,
    select,
    true,
    union,
    union_all,
)
from sqlalchemy.dialects.postgresql import ARRAY, insert

from runlane.db import parking, query
from runlane.db.connection import Connection, Record
from runlane.db.lookups import AS_LOOKUP, in_hashed
from runlane.db.project_limits import whole_workspace
from runlane.db.tables import (
    asset_services,
    assets,
    finding_locations,
    host_summaries,
    pending_summary_hosts,
    targets,
    technologies,
    vulnerabilities,
)
from runlane.db.tables.base import Timestamp
from runlane.inventory.lists import search_texts
from runlane.inventory.lists.check_states import INCOMPLETE_STATES, IS_IN_USE, CheckState, load_checks
from runlane.inventory.lists.search_texts import join_texts, text_of
from runlane.inventory.lists.summary_search import (
    list_own_projects,
    select_members,
    select_peers,
    select_stale,
)

CHUNK_SIZE: Final = 1_000
"""The hosts that are judged at once."""


_LOOP: Final = parking.Loop("host summaries")
_IS_LIVE: Final = assets.c.gone_at.is_(None) & IS_IN_USE


@dataclass(frozen=True, slots=True)
class StateCount:
    """The live hosts that have one state."""

    state: CheckState
    hosts: int
    example_id: UUID
    example: str
    tried_at: datetime | None


async def count_states(
    conn: Connection, workspace_id: UUID, target_id: UUID | None = None
) -> list[StateCount]:
    """Count the live hosts that the connection may see, or those of one target, by state."""
    project_ids = await list_own_projects(conn)
    async with whole_workspace(conn):
        hosts = (await _select_states(conn, workspace_id, project_ids, [target_id] if target_id else None)).c
        totals = (
            func.count().label("hosts"),
            func.min(hosts.path).label("path"),
            func.max(hosts.tried_at).label("tried_at"),
        )
        counts = select(hosts.check_state.label("state"), *totals).group_by(hosts.check_state).subquery()
        is_example = (assets.c.workspace_id == workspace_id) & (assets.c.path == counts.c.path)
        statement = select(counts, assets.c.id.label("example_id"), assets.c.value.label("example"))
        found = await query.fetch_all(conn, statement.outerjoin_from(counts, assets, is_example), StateCount)
    return sorted(found, key=lambda each: list(CheckState).index(each.state))


async def find_unchecked_targets(
    conn: Connection, workspace_id: UUID, ids: Sequence[UUID]
) -> dict[UUID, CheckState]:
    """Return the first of `INCOMPLETE_STATES` among each target's hosts that the connection sees."""
    project_ids = await list_own_projects(conn)
    async with whole_workspace(conn):
        hosts = await _select_states(conn, workspace_id, project_ids, ids)
        chosen = select(targets.c.id).where(
            targets.c.workspace_id == workspace_id, query.any_of(targets.c.id, ids)
        )
        found: dict[UUID, CheckState] = {}
        for state in reversed(INCOMPLETE_STATES):
            own = select(hosts).where(hosts.c.check_state == state, _contains(targets, hosts))
            found |= dict.fromkeys(
                await query.fetch_values(conn, chosen.where(own.suffix_with(AS_LOOKUP).exists())), state
            )
        return found


async def _select_states(
    conn: Connection,
    workspace_id: UUID,
    project_ids: Sequence[UUID] | None,
    target_ids: Sequence[UUID] | None,
) -> Subquery:
    """Select the `path`, `check_state` and `tried_at` of live hosts. Those out of date are judged now."""
    target = targets.alias()
    own_targets = select(target.c.id).where(target.c.workspace_id == workspace_id)

    def is_wanted(table: FromClause, host_id: ColumnElement[UUID]) -> list[query.Condition]:
        deleted = own_targets.where(target.c.deleted_at.is_not(None))
        conditions = [table.c.workspace_id == workspace_id, table.c.target_id.not_in(deleted)]
        if project_ids is not None:
            conditions.append(host_id.in_(select_members(workspace_id, project_ids)))
        if target_ids is not None:
            conditions.append(
                own_targets.where(query.any_of(target.c.id, target_ids), _contains(target, table)).exists()
            )
        return conditions

    stale = await query.fetch_values(conn, select_stale(workspace_id))
    summary = host_summaries.c
    stored = select(*summary["path", "check_state", "tried_at"])
    stored = stored.where(summary.is_live, *is_wanted(host_summaries, summary.asset_id))
    if not stale:
        return stored.subquery()
    wanted = select(assets.c.id).where(
        query.any_of(assets.c.id, stale), _IS_LIVE, *is_wanted(assets, assets.c.id)
    )
    judged = await _judge(conn, workspace_id, await query.fetch_values(conn, wanted))
    path = select(assets.c.path).where(assets.c.id == judged.c.id).label("path")
    current = select(path, *judged.c["check_state", "tried_at"]).cte().prefix_with("MATERIALIZED")
    is_stale = in_hashed(summary.asset_id, literal(stale, ARRAY(Uuid)))
    return union_all(stored.where(~is_stale), select(current)).subquery()


async def _judge(conn: Connection, workspace_id: UUID, host_ids: Sequence[UUID]) -> FromClause:
    """Return a table of the `id`, `check_state` and `tried_at` that hosts have now."""
    states = []
    times = []
    for chunk in batched(host_ids, CHUNK_SIZE, strict=False):
        checks = await load_checks(conn, workspace_id, chunk)
        states += [checks[each] for each in chunk]
        times += [checks.tried_at.get(each) for each in chunk]
    rows = func.unnest(
        literal(host_ids, ARRAY(Uuid)), literal(states, ARRAY(Text)), literal(times, ARRAY(Timestamp))
    )
    return rows.table_valued("id", "check_state", "tried_at").render_derived()


def _contains(target: FromClause, host: FromClause) -> query.Condition:
    return (host.c.path >= target.c.path) & (host.c.path < target.c.path_end)


_OLDEST: Final = f"""
SELECT workspace_id, asset_id FROM pending_summary_hosts WHERE {parking.is_due_sql(_LOOP, "asset_id")}
ORDER BY id LIMIT $1
"""


async def refresh_pending(conn: Connection) -> bool:
    """Refresh a chunk of the summaries that are out of date, and return whether the chunk was full.

    Do not call this concurrently, or an old summary could overwrite a newer one.
    """
    requests = await conn.fetch(_OLDEST, CHUNK_SIZE)
    hosts = list(dict.fromkeys(requests))
    await parking.isolate_batch(conn, _LOOP, hosts, _refresh, itemgetter("asset_id"))
    return len(requests) == CHUNK_SIZE


async def request_all(conn: Connection) -> None:
    """Mark the summaries of all workspaces as out of date, including any whose host no longer exists."""
    hosts = union(
        select(*assets.c["workspace_id", "id"]), select(*host_summaries.c["workspace_id", "asset_id"])
    )
    await query.execute(conn, insert(pending_summary_hosts).from_select(["workspace_id", "asset_id"], hosts))


async def _refresh(conn: Connection, hosts: Sequence[Record]) -> None:
    by_workspace = defaultdict(list)
    for workspace_id, host_id in hosts:
        by_workspace[workspace_id].append(host_id)
    for workspace_id, ids in by_workspace.items():
        # The requests go before the hosts are read, so a change that commits later keeps its own.
        await _take_requests(conn, workspace_id, ids)
        await query.execute(conn, delete(host_summaries).where(query.any_of(host_summaries.c.asset_id, ids)))
        rows = _select_summaries(await _judge(conn, workspace_id, ids))
        await query.execute(conn, insert(host_summaries).from_select(rows.selected_columns.keys(), rows))


async def _take_requests(conn: Connection, workspace_id: UUID, host_ids: Sequence[UUID]) -> None:
    """Delete the pending rows of hosts, and queue the other hosts that these rows stood for."""
    pending = pending_summary_hosts
    own = delete(pending).where(
        pending.c.workspace_id == workspace_id, query.any_of(pending.c.asset_id, host_ids)
    )
    [peer] = select_peers(own.returning(pending).cte()).subquery().c
    others = select(literal(workspace_id, Uuid), peer).where(~query.any_of(peer, host_ids)).distinct()
    await query.execute(conn, insert(pending).from_select(["workspace_id", "asset_id"], others))


def _select_summaries(judged: FromClause) -> Select[Any]:
    """Select the rows of `host_summaries`. A finding's text goes to the host that it is named after."""

    def collect(
        text: ColumnElement[str], parent: FromClause, *conditions: query.Condition
    ) -> ColumnElement[str]:
        return select(func.string_agg(text, "\n")).where(*conditions).correlate(parent).scalar_subquery()

    def collect_own(table: FromClause, *texts: ColumnElement[str]) -> ColumnElement[str]:
        is_own = (table.c.workspace_id == assets.c.workspace_id) & (table.c.asset_id == assets.c.id)
        return func.lower(func.coalesce(collect(join_texts(text_of(table), *texts), assets, is_own), ""))

    place = finding_locations.c
    software = collect(
        search_texts.TECHNOLOGY,
        asset_services,
        technologies.c.workspace_id == asset_services.c.workspace_id,
        technologies.c.service_id == asset_services.c.id,
    )
    where = collect(search_texts.LOCATION, finding_locations, assets.c.id == place.asset_id)
    places = collect(join_texts(where, place.url), vulnerabilities, place.finding_id == vulnerabilities.c.id)
    host = select(
        assets.c.id.label("asset_id"),
        *assets.c["workspace_id", "target_id", "path"],
        _IS_LIVE.label("is_live"),
        func.lower(join_texts(text_of(assets), search_texts.TAGS)).label("host_text"),
        collect_own(asset_services, search_texts.SERVICE_DETAILS, software).label("service_text"),
        collect_own(vulnerabilities, places).label("finding_text"),
    )
    found = host.where(assets.c.id == judged.c.id).suffix_with(AS_LOOKUP).lateral()
    return select(found, *judged.c["check_state", "tried_at"]).join_from(judged, found, true())
