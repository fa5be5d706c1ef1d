"""What a bulk operation on runs would do. It changes nothing."""

from collections import Counter
from dataclasses import replace
from datetime import datetime
from typing import Final
from uuid import UUID

from sqlalchemy import Subquery, any_, func, select, true

from runlane.bridge.bus.audit import AuditContext
from runlane.core.errors import Refused
from runlane.core.read_models import described, read_model
from runlane.core.redaction.scrub import scrub_text
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP
from runlane.db.rehearsals import rehearse
from runlane.db.tables import job_histories
from runlane.registry.bulk.run_operations import RunAction, apply, select_matches
from runlane.registry.inspection.queries import RunFilter
from runlane.registry.lifecycle.states import RunStatus
from runlane.registry.runs import action_plans
from runlane.registry.runs.action_plans import ActionPlan, PlanLine
from runlane.registry.runs.lookups import read_run

MAX_PLANNED_RUNS: Final = 50
"""Planning a run costs about as much as changing it, and a request must not take that long for thousands."""


@read_model
class PlannedRuns:
    """Runs of one workflow to which the same would happen."""

    workflow: str
    runs: int
    run_ids: list[UUID] = described("Empty for the runs that have not been planned.")
    is_skipped: bool = described("Whether they would refuse the action.")
    summary: str = described("For people. The wording may change. If runs differ, it describes the first.")
    lines: list[PlanLine]


@read_model
class RunOperationPlan:
    """What a bulk action on runs would do now."""

    matched: int = described("The number of runs. Pass it as `max_runs`.")
    skipped_children: int = described(
        "How many of those will be skipped, because they are children that only a parent's rerun can resume."
    )
    until: datetime = described("Add this to the filter to spare the runs that are created from now on.")
    groups: list[PlannedRuns] = described(
        f"All matching runs. At most {MAX_PLANNED_RUNS} are planned, spread over the workflows and their "
        "ways to fail. The others are only counted."
    )

    @property
    def known_skips(self) -> int:
        """The least number of runs that would be skipped."""
        return max(self.skipped_children, sum(group.runs for group in self.groups if group.is_skipped))


async def plan(
    conn: Connection, workspace_id: UUID, action: RunAction, filters: RunFilter, audit: AuditContext
) -> RunOperationPlan:
    """Count and plan the runs to which `run_operations.begin` would apply an action."""
    until = filters.until or await query.fetch_value(conn, select(query.clock_timestamp()))
    matches = (await select_matches(conn, workspace_id, action, replace(filters, until=until))).subquery()
    run = job_histories.alias("matched").c
    is_match = run.id.in_(select(matches.c.id))
    is_skipped_child = run.parent_id.is_not(None)
    if action is RunAction.RERUN_FAILED:  # A child runs its own undos.
        is_skipped_child &= run.owed_undos.contained_by(run.held_undos)
    counts = select(run.name, func.count(), func.count().filter(is_skipped_child)).where(is_match)
    rows = await query.fetch_records(conn, counts.group_by(run.name).order_by(run.name))
    totals = Counter({row[0]: row[1] for row in rows})

    groups = await _plan_runs(conn, workspace_id, action, matches, audit)
    planned = Counter(group.workflow for group in groups for _ in group.run_ids)
    summary = f"Not planned, because a preview covers {MAX_PLANNED_RUNS} runs. Narrow the filter to see them."
    groups += [
        PlannedRuns(name, count, [], is_skipped=False, summary=summary, lines=[])
        for name, count in (totals - planned).items()
    ]
    children = 0 if action is RunAction.CANCEL else sum(row[2] for row in rows)
    return RunOperationPlan(totals.total(), children, until, groups)


async def _plan_runs(
    conn: Connection, workspace_id: UUID, action: RunAction, matches: Subquery, audit: AuditContext
) -> list[PlannedRuns]:
    run = job_histories.alias("planned").c
    sort = [*run["name", "status", "failed_step", "owed_undos", "unknown_pivots"], run.parent_id.is_(None)]
    turn = func.row_number().over(partition_by=sort, order_by=run.id)
    chosen = select(run.id, run.name).where(run.id.in_(select(matches.c.id))).order_by(turn, run.id)
    groups: dict[tuple[str, str], PlannedRuns] = {}
    for run_id, name in await query.fetch_records(conn, chosen.limit(MAX_PLANNED_RUNS)):
        try:
            found = await _plan_run(conn, workspace_id, action, run_id, audit)
        except Refused as error:
            outcome = error.code  # Its text names the run.
            new = PlannedRuns(name, 0, [], is_skipped=True, summary=scrub_text(error.describe()), lines=[])
        else:
            outcome = repr((found.summary, found.lines))
            new = PlannedRuns(name, 0, [], is_skipped=False, summary=found.summary, lines=found.lines)
        group = groups.get((name, outcome), new)
        groups[name, outcome] = replace(group, runs=group.runs + 1, run_ids=[*group.run_ids, run_id])
    return sorted(groups.values(), key=lambda group: (group.is_skipped, -group.runs))


async def _plan_run(
    conn: Connection, workspace_id: UUID, action: RunAction, run_id: UUID, audit: AuditContext
) -> ActionPlan:
    if action is RunAction.CANCEL:  # A rehearsal would hold up the open run.
        (await read_run(conn, workspace_id, run_id)).require_open()
        return await action_plans.plan_cancel(conn, workspace_id, run_id)
    async with rehearse(conn):
        started = await apply(conn, workspace_id, action, run_id, audit)
        return await action_plans.plan_new_run(conn, workspace_id, started)


async def list_resumed_children(
    conn: Connection, workspace_id: UUID, filters: RunFilter, limit: int
) -> tuple[list[UUID], int]:
    """Return the first descendants that `rerun_failed` resumes, and their number. They need not match."""
    matches = (await select_matches(conn, workspace_id, RunAction.RERUN_FAILED, filters)).subquery()
    run = job_histories.alias("resumed").c
    goes_on = select(*run["id", "earlier_runs", "parent_id"]).where(
        run.workspace_id == workspace_id,
        run.closed_at.is_not(None),
        func.num_nonnulls(run.successor_id, run.redone_by, run.next_id) == 0,
        run.owed_undos.contained_by(run.held_undos),
    )
    roots = goes_on.where(run.id.in_(select(matches.c.id)), run.parent_id.is_(None))
    family = roots.cte("family", recursive=True)
    is_child = run.parent_id == any_(func.array_append(family.c.earlier_runs, family.c.id))
    children = goes_on.where(is_child, run.status != RunStatus.COMPLETED).correlate(family)
    below = children.suffix_with(AS_LOOKUP).lateral()
    family = family.union_all(select(*below.c).select_from(family.join(below, true())))
    found = select(family.c.id, func.count().over()).where(family.c.parent_id.is_not(None))
    rows = await query.fetch_records(conn, found.order_by(family.c.id).limit(limit))
    return [row[0] for row in rows], rows[0][1] if rows else 0
