"""The tables that count failures by their cause: on overviews, and before a bulk rerun."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Final

from api.console.components import Column, Lines, Link, Pairs, Table
from api.console.filters import list_messages
from api.console.formatting import plural, with_query
from api.console.forms import Values
from api.console.rendering import get_path
from api.console.routing import Context
from api.console.time_zones import to_parameter
from runlane.db.pagination import PageRequest
from runlane.registry.inspection.listing import list_runs
from runlane.registry.inspection.outcome import REASON_DESCRIPTIONS
from runlane.registry.inspection.queries import RunFilter
from runlane.registry.inspection.run_counts import (
    RECENT_DAYS,
    FailureCause,
    FailureCounts,
    FailureGroup,
    group_failures,
)
from runlane.registry.runs import failure_causes

_MAX_STEPS: Final = 3
_MAX_GROUPS: Final = 10
_DESCRIPTIONS: Final = REASON_DESCRIPTIONS | {
    failure_causes.TIMED_OUT: "The run timed out",
    failure_causes.NOT_STARTED: "The run could not start",
    failure_causes.STEP_CANCELLED: "A step was cancelled",
    failure_causes.UNKNOWN: "No cause was recorded",
    "work.timed_out": "An attempt timed out",
}


@dataclass(frozen=True)
class _Group:
    """The causes that one row counts, and the filters that select their runs."""

    causes: Sequence[FailureCause]
    filters: dict[str, str | None]

    @property
    def runs(self) -> int:
        return sum(each.runs for each in self.causes)

    @property
    def last_failed_at(self) -> datetime:
        return max(each.last_failed_at for each in self.causes)

    @property
    def path(self) -> str:
        return with_query("/runs", **self.filters)


def to_parameters(failures: RunFilter) -> dict[str, str | None]:
    """Return the query parameters for a filter that `select_recent_failures` has made."""
    return {
        "workflow": failures.workflow,
        "kind": failures.kind,
        "status": "failed",
        "failed_since": to_parameter(failures.failed_since) if failures.failed_since else None,
        "was_rerun": "false",
    }


def list_causes(counts: FailureCounts, failures: RunFilter, limit: int) -> Table:
    """List the commonest causes among `failures`.

    One workflow has a row for each step and error type. Across workflows, an error type has one row, because
    an outage fails many steps in the same way.
    """
    shared = to_parameters(failures)
    # No filter selects only the runs without a step, so those share a row with the rest of their error type.
    stepless = {each.error_type for each in counts.items if not each.failed_step}
    by_key: dict[tuple[str, str | None], list[FailureCause]] = {}
    for cause in counts.items:
        has_own_row = failures.workflow and cause.error_type not in stepless
        by_key.setdefault((cause.error_type, cause.failed_step if has_own_row else None), []).append(cause)
    groups = [
        _Group(causes, shared | {"error_type": error_type, "failed_step": step_id})
        for (error_type, step_id), causes in by_key.items()
    ]
    shown = sorted(groups, key=lambda group: -group.runs)[:limit]
    note = f"Runs that failed in the last {RECENT_DAYS} days and have not been rerun."
    if others := counts.runs - sum(group.runs for group in shown):
        note += f" Rarer causes have failed another {plural(others, 'run')}."
    columns = [
        Column("Cause", _describe),
        Column("Runs", lambda group: Link(group.runs, group.path), "xxs"),
        Column("Latest", "last_failed_at", "xs"),
    ]
    return Table(
        shown,
        columns,
        title="Failures by cause",
        note=note,
        key="path",
        more=Link("All failed runs", with_query("/runs", **shared)),
        actions=lambda group: [with_query("/runs/rerun-cause", **group.filters)],
    )


def _describe(group: _Group) -> Lines:
    error_type = group.causes[0].error_type
    steps = [each.failed_step for each in group.causes if each.failed_step]
    where = ", ".join(steps[:_MAX_STEPS])
    if steps[_MAX_STEPS:]:
        where += f" and {len(steps) - _MAX_STEPS:,} more"
    label = "Steps" if steps[1:] else "Step"
    return Lines(Link(_DESCRIPTIONS.get(error_type, error_type), group.path), where and f"{label} {where}")


async def preview_failures(context: Context, given: Values, filters: RunFilter) -> Table | None:
    """Show the failures that a bulk rerun would take, with links that narrow it.

    `given` has the query parameters from which `filters` was made.
    """
    args = context.access.conn, context.access.workspace_id
    groups = await group_failures(*args, replace(filters, was_rerun=False), _MAX_GROUPS + 1)
    if not groups:
        return None
    ids = [run_id for group in groups[:_MAX_GROUPS] for run_id in group.latest_ids]
    runs = await list_runs(*args, RunFilter(ids=ids), PageRequest(len(ids)))
    texts = {run.id: run.status_text for run in runs.items}

    def describe(group: FailureGroup) -> Lines:
        narrowed: dict[str, object] = {**given, "workflow": group.workflow, "error_type": group.error_type}
        narrowed["failed_step"] = group.failed_step
        links = [Link("Choose runs", with_query("/runs", **narrowed))]
        if groups[1:]:
            links.insert(0, Link("Only these", with_query(get_path(context.request), **narrowed)))
        step = f", step {group.failed_step}" if group.failed_step else ""
        return Lines(f"{group.workflow}{step}: {plural(group.runs, 'run')}", links)

    def quote(group: FailureGroup) -> Pairs:
        return list_messages(Counter(texts[each] for each in group.latest_ids if each in texts), group.runs)

    return Table(
        groups[:_MAX_GROUPS],
        [Column("Workflow", describe, "m"), Column("Messages", quote)],
        title="What has failed",
        note=f"Only the {_MAX_GROUPS} largest groups are shown." if groups[_MAX_GROUPS:] else "",
        wrap=True,
    )
