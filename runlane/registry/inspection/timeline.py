"""Where the steps of a run have spent their time."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from typing import Final
from uuid import UUID

from runlane.db import query
from runlane.db.connection import Connection, Record
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.registry.inspection.step_states import JOB_ATTEMPTS
from runlane.registry.lifecycle.states import JobStatus
from runlane.work.model import AttemptOutcome
from runlane_sdk._engine.step_graph import WORKFLOW_TOOLS, WorkflowTool


class Phase(StrEnum):
    """What an open step is doing. If its elements differ, the first of these that applies to one counts."""

    RUNNING = "running"
    BACK_OFF = "back_off"  # after a failed attempt
    WAITING = "waiting"  # for a time, a value or a person, or snoozed
    QUEUED = "queued"  # for a worker, a limit or the end of a pause
    UNKNOWN = "unknown"  # retention has deleted its attempts


@dataclass(frozen=True, slots=True)
class Span:
    phase: Phase
    start: datetime
    end: datetime


# A compacted job has run, but no longer has a row in `jobs`.
_IS_UNCLAIMED: Final = f"""s.task IS NULL
  AND EXISTS (SELECT FROM jobs WHERE (run_id, step_id) = (s.run_id, s.step_id) {AS_LOOKUP})
  AND NOT EXISTS (SELECT FROM compacted_jobs WHERE (run_id, step_id) = (s.run_id, s.step_id) {AS_LOOKUP})
  AND NOT EXISTS (
    SELECT FROM jobs WHERE (run_id, step_id) = (s.run_id, s.step_id)
      AND (attempt > 0 OR status = '{JobStatus.COMPLETED}') {AS_LOOKUP})
"""  # noqa: S608  # It interpolates only constants.

# An item keeps only its latest due time. An earlier delay therefore counts until the next attempt began.
# The time of the oldest snoozes, whose attempts are `pruned`, counts as waiting.
_STEPS: Final = f"""
SELECT s.step_id, s.tool_id, s.opened_at, s.closed_at, o.end_at, t.items > 0 AS has_items,
  {_IS_UNCLAIMED} AS is_unclaimed,
  t.running * o.open AS running,
  (t.back_off - t.running) * o.open AS back_off,
  (t.waiting - t.running - t.back_off) * o.open AS waiting
FROM run_steps s,
  LATERAL (SELECT greatest(s.opened_at, coalesce(s.closed_at, statement_timestamp())) AS end_at) e,
  LATERAL (SELECT e.end_at, multirange(tstzrange(s.opened_at, e.end_at)) AS open) o,
  LATERAL (
    SELECT count(*) AS items,
      coalesce(range_agg(a.attempt), '{{}}') AS running,
      coalesce(range_agg(a.delay) FILTER (WHERE a.outcome = '{AttemptOutcome.RETRIED}'), '{{}}') AS back_off,
      coalesce(range_agg(a.delay) FILTER (WHERE a.outcome = '{AttemptOutcome.RELEASED}'), '{{}}')
        + coalesce(range_agg(a.pruned), '{{}}') AS waiting
    FROM {lookup_sql("jobs", "(run_id, step_id) = (s.run_id, s.step_id) AND s.task IS NOT NULL")} j
    CROSS JOIN {lookup_sql("work_items", "(workspace_id, id) = (j.workspace_id, j.work_item_id)")} w
    LEFT JOIN LATERAL (
      SELECT outcome, tstzrange(least(claimed_at, ended_at), ended_at) AS attempt,
        tstzrange(ended_at, greatest(ended_at, least(w.run_after, snoozed_until, lead(claimed_at) OVER seq)))
          AS delay,
        CASE WHEN attempt > 1 AND lag(attempt) OVER seq IS NULL THEN tstzrange(NULL, claimed_at) END
          AS pruned
      FROM ({JOB_ATTEMPTS}) attempts WINDOW seq AS (ORDER BY attempt) {AS_LOOKUP}) a ON true) t
WHERE s.workspace_id = $1 AND s.run_id = $2 AND s.opened_at IS NOT NULL AND s.copied_from IS NULL
"""  # noqa: S608  # It interpolates only constants.


async def load_timeline(conn: Connection, workspace_id: UUID, run_id: UUID) -> dict[str, list[Span]]:
    """Divide the time of each step that a run has started into consecutive spans, by step ID.

    A scan step can have too many attempts to read, so it is one span: `QUEUED` if no worker has claimed any
    of its jobs, and otherwise `RUNNING`. A child step is `RUNNING`, and its children have timelines.
    """
    rows = await query.fetch_records(conn, _STEPS, workspace_id, run_id)
    return {row["step_id"]: _list_spans(row) for row in rows}


def _list_spans(step: Record) -> list[Span]:
    start, end = step["opened_at"], step["end_at"]
    if step["tool_id"] not in WORKFLOW_TOOLS:
        return [Span(Phase.QUEUED if step["is_unclaimed"] else Phase.RUNNING, start, end)]
    if step["tool_id"] == WorkflowTool.CHILD:
        return [Span(Phase.RUNNING, start, end)]
    if step["tool_id"] != WorkflowTool.TASK:
        return [Span(Phase.WAITING, start, end)]
    if step["closed_at"] and not step["has_items"]:
        return [Span(Phase.UNKNOWN, start, end)]
    phases = (Phase.RUNNING, Phase.BACK_OFF, Phase.WAITING)
    spans = [Span(phase, each.lower, each.upper) for phase in phases for each in step[phase.value]]
    return list(_fill_gaps(sorted(spans, key=lambda span: span.start), start, end))


def _fill_gaps(spans: Sequence[Span], start: datetime, end: datetime) -> Iterator[Span]:
    for span in spans:
        if span.start > start:
            yield Span(Phase.QUEUED, start, span.start)
        yield span
        start = span.end
    if end > start:
        yield Span(Phase.QUEUED, start, end)
