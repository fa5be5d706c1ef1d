"""The list of a workspace's runs, and its counts."""

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import replace
from typing import Final
from uuid import UUID

from sqlalchemy import func, select

from runlane.core.read_models import described, get_values, read_model
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.lookups import lookup_sql
from runlane.db.pagination import Page, PageRequest, fetch_page
from runlane.db.tables import job_histories
from runlane.registry.inspection.queries import (
    RUN_ORDERS,
    DescribedRun,
    Run,
    RunFilter,
    add_description,
    resolve_filter,
    select_runs,
)
from runlane.registry.inspection.step_states import load_run_states
from runlane.registry.inspection.waits import Wait
from runlane.registry.lifecycle.states import RunStatus
from runlane.registry.lifecycle.status_text import RunState
from runlane.registry.runs.search import find_matches, quote_words, summarize_input
from runlane_sdk._engine.step_graph import WorkflowTool


@read_model
class ListedRun(DescribedRun):
    """A run, with what tells it apart from the others in a list."""

    input_summary: str | None = described("The start of its input as one line, without credentials.")
    label: str | None = described("Its `key`, or else its `input_summary`.")
    children: dict[RunStatus, int] = described("The number of its children, by status. `parent` lists them.")


# Uses the index job_histories_children.
_COUNT_CHILDREN: Final = f"""
SELECT parent.id, c.status, c.runs FROM unnest($2::uuid[]) AS parent (id), LATERAL (
  SELECT status, count(*) AS runs FROM {lookup_sql("job_histories", "parent_id = parent.id")} h
  WHERE workspace_id = $1 AND next_id IS NULL AND jobs_pruned_at IS NULL GROUP BY status) c
"""  # noqa: S608  # It interpolates only constants.


async def list_runs(
    conn: Connection, workspace_id: UUID, filters: RunFilter, page: PageRequest
) -> Page[ListedRun]:
    """Return one page of the matching runs. The number of queries does not depend on its size."""
    # Uses the index job_histories_list.
    statement = select_runs(workspace_id, await resolve_filter(conn, workspace_id, filters))
    found = await fetch_page(conn, statement, RUN_ORDERS, page, Run)
    run_ids = [run.id for run in found.items]
    if not run_ids:
        return Page([], None)
    states = await load_run_states(conn, workspace_id, run_ids)
    inputs = select(*job_histories.c["id", "input"]).where(query.any_of(job_histories.c.id, run_ids))
    summaries = {row["id"]: summarize_input(row["input"]) for row in await query.fetch_records(conn, inputs)}
    children = await _count_children(conn, workspace_id, states)
    runs = [
        _describe(run, states.get(run.id, RunState(run.status, ())), summaries.get(run.id), children[run.id])
        for run in found.items
    ]
    return Page(runs, found.next)


async def list_best_matches(conn: Connection, workspace_id: UUID, text: str, limit: int) -> Page[ListedRun]:
    """Return the first runs that a search finds. `next` only tells whether there are more.

    Runs with exactly that key come first, or else those that have whole words, so 11007 does not hide 1007.
    """
    page = PageRequest(limit)
    filters = await resolve_filter(conn, workspace_id, RunFilter(search=text))
    found = await list_runs(conn, workspace_id, filters, page)
    if not found.items[1:]:
        return found
    best = await list_exact_matches(conn, workspace_id, filters, page)
    runs = {run.id: run for run in (*best, *found.items)}
    return Page(list(runs.values())[:limit], found.next)


async def list_exact_matches(
    conn: Connection, workspace_id: UUID, filters: RunFilter, page: PageRequest
) -> list[ListedRun]:
    """Return the runs of a resolved search whose key is its text, or else those that have its whole words."""
    text = filters.search or ""
    best = await list_runs(conn, workspace_id, replace(filters, key=text), page)
    if not best.items and filters.matches != []:
        matches = await find_matches(conn, workspace_id, quote_words(text), filters.matches or ())
        if matches:  # None means that they are too many to stand out.
            best = await list_runs(conn, workspace_id, replace(filters, matches=matches), page)
    return best.items


async def _count_children(
    conn: Connection, workspace_id: UUID, states: Mapping[UUID, RunState]
) -> defaultdict[UUID, dict[RunStatus, int]]:
    counts: defaultdict[UUID, dict[RunStatus, int]] = defaultdict(dict)
    parent_ids = [
        run_id
        for run_id, state in states.items()
        if any(step.tool_id == WorkflowTool.CHILD for step in state.steps)
    ]
    if parent_ids:
        for run_id, status, count in await conn.fetch(_COUNT_CHILDREN, workspace_id, parent_ids):
            counts[run_id][RunStatus(status)] = count
    return counts


def _describe(
    run: Run, state: RunState, input_summary: str | None, children: dict[RunStatus, int]
) -> ListedRun:
    values = get_values(add_description(run, state))
    return ListedRun(**values, input_summary=input_summary, label=run.key or input_summary, children=children)


async def count_by_status(conn: Connection, workspace_id: UUID, filters: RunFilter) -> dict[str, int]:
    """Count all matching runs. A status without runs is left out."""
    status = job_histories.c.status
    matches = select_runs(workspace_id, await resolve_filter(conn, workspace_id, filters))
    rows = await query.fetch_records(conn, matches.with_only_columns(status, func.count()).group_by(status))
    return {row[0]: row[1] for row in rows}


async def count_runs(conn: Connection, workspace_id: UUID, filters: RunFilter) -> int:
    return sum((await count_by_status(conn, workspace_id, filters)).values())


async def count_by_wait(conn: Connection, workspace_id: UUID, filters: RunFilter) -> dict[str, int]:
    """Count the runs that would match with each single value of `waits_for`."""
    return {wait: await count_runs(conn, workspace_id, replace(filters, waits_for=[wait])) for wait in Wait}
