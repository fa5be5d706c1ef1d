"""The sections of a run's page about its parent, its children and its chain."""

from dataclasses import replace
from typing import Final

from api.console.components import STATUS, Column, Lines, Link, Mono, Notice, Status, Table
from api.console.formatting import clip, with_query
from api.console.forms import validate
from api.console.pages.jobs import format_result
from api.console.pages.run_list import BY_ATTENTION, format_run_duration, link_run, load_run_columns
from api.console.pages.steps import list_unread_actions
from api.console.routing import Context
from api.dependencies import PageQuery
from api.runs import routes as rest
from api.runs.schemas import RunDetail
from runlane.db.pagination import PageRequest
from runlane.registry.inspection import listing
from runlane.registry.inspection.listing import ListedRun
from runlane.registry.inspection.queries import (
    Run,
    RunFilter,
    get_repeat_results,
    get_runs,
    list_chain_neighbors,
)
from runlane.registry.runs.search import summarize_input
from runlane.registry.runs.sent_values import UnreadValue
from runlane_sdk._engine.step_graph import WorkflowTool
from runlane_sdk._values.large_values import find_references

MAX_CHILDREN: Final = 5
MAX_UNREAD_VALUES: Final = 10
_EARLIER_RUNS: Final = 4
_MAX_VALUE_CHARS: Final = 200


async def load_parent(context: Context, run: Run) -> Notice | None:
    args = context.access.conn, context.access.workspace_id
    if run.parent_id and (found := (await get_runs(*args, [run.parent_id])).get(run.parent_id)):
        return Notice(Link(f"This run is a child of {link_run(found).text}.", f"/runs/{found.id}"))
    return None


def link_unsettled_child(run: RunDetail) -> Notice | None:
    if not run.unsettled_child_id:
        return None
    link = Link("A child workflow needs a decision. Open its run.", f"/runs/{run.unsettled_child_id}")
    return Notice(link, "warn")


async def link_latest_iteration(context: Context, run: Run) -> Notice | None:
    """Say how a loop stands, on the page of an iteration that it has left behind."""
    if not (run.chain_id and run.next_id):
        return None
    args = context.access.conn, context.access.workspace_id
    *_, last = await list_chain_neighbors(*args, run.chain_id, run.id, 0)
    (latest,) = (await listing.list_runs(*args, RunFilter(ids=[last.id]), PageRequest(1))).items
    text = f"This is iteration {run.iteration:,} of a loop. The latest is iteration {latest.iteration:,}"
    link = Link("Open the latest iteration", f"/runs/{latest.id}")
    return Notice(Lines(f"{text}: {latest.status_text}", link), Status(latest.status).tone)


async def load_repetitions(context: Context, run: Run) -> Table | None:
    """List the runs of a chain around this run, each with the result of its repeating step."""
    if not run.chain_id:
        return None
    args = context.access.conn, context.access.workspace_id
    runs = await list_chain_neighbors(*args, run.chain_id, run.id, _EARLIER_RUNS)
    results = await get_repeat_results(*args, [each.id for each in runs])

    def link(each: Run) -> Link:
        suffix = " (this run)" if each.id == run.id else " (rerun)" if each.rerun_of else ""
        return Link(f"Iteration {each.iteration:,}{suffix}", f"/runs/{each.id}")

    def summarize(each: Run) -> str | None:
        result = results.get(each.id)
        return summarize_input(result) if isinstance(result, dict) else None

    columns = [
        STATUS,
        Column("Run", lambda each: Lines(link(each), each.created_at), "m"),
        Column("Result", summarize),
        Column("Duration", format_run_duration, "xs"),
    ]
    more = Link("List all", with_query("/runs", chain=run.chain_id))
    note = "The result of each run is the input of the next."
    return Table(runs, columns, title="Iterations", note=note, more=more, wrap=True, anchor="chain")


async def load_children(context: Context, run: RunDetail) -> Table | None:
    """Count a run's children by status, and list the first, failures first."""
    if not any(step.tool_id == WorkflowTool.CHILD for step in run.steps):
        return None
    args, children = (context.access.conn, context.access.workspace_id), RunFilter(parent_id=run.id)
    totals = await listing.count_by_status(*args, children)
    statuses = [status for status in BY_ATTENTION if status in totals]
    rows: list[ListedRun] = []
    for status in statuses:
        if len(rows) < MAX_CHILDREN:
            page = PageRequest(MAX_CHILDREN - len(rows), sort="created_at")
            rows += (await listing.list_runs(*args, replace(children, status=[status]), page)).items
    counts = [
        Link(f"{totals[status]:,} {status}", with_query("/runs", parent=run.id, status=status))
        for status in statuses
    ]
    more = Link("All children", with_query("/runs", parent=run.id))
    return Table(
        rows,
        await load_run_columns(context, rows, names_parents=False),
        title="Children",
        note=counts,
        more=more,
    )


async def load_unread_values(context: Context, run: RunDetail) -> Table | None:
    """List the oldest values that were sent to a run's chain, and that no run has received yet."""
    total = sum(run.unread_values.values())
    if not total:
        return None
    page = validate(PageQuery, {"limit": MAX_UNREAD_VALUES, "sort": "created_at"})
    values = (await rest.list_unread_values(context.access, run.id, page)).items

    def describe(unread: UnreadValue) -> list[object]:
        downloads = [
            Link(f"Download {path}".strip(), f"/runs/{run.id}/values/{digest}")
            for path, digest, _ in find_references(unread.value)
        ]
        return [Mono(clip(format_result(unread.value) or "None", _MAX_VALUE_CHARS)), *downloads]

    columns = [
        Column("Step", lambda each: Mono(each.step_id), "s"),
        Column("Key", "key", "m"),
        Column("Value", describe),
        Column("Sent by", "sent_by", "s"),
        Column("Sent", "created_at", "xs"),
    ]
    note = "Each run receives the oldest signal of each step."
    buttons = []
    if run.closed_at:
        note = "Select their step to discard them, or its undo to compensate them."
        if len(run.unread_values) == 1:  # Otherwise the buttons would not say which step they mean.
            buttons = [path for step in run.steps for path in list_unread_actions(run, step)]
    if buttons:
        note = "No run has read these signals."
    if total > len(values):
        note += f" These are the first {len(values)} of {total:,}."
    return Table(values, columns, title="Unread signals", note=note, buttons=buttons)
