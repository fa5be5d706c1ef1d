# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The work that workspaces expect to happen by itself, and that does not get done.

Each kind of work has one statement, which reads outcomes and knows no causes. The cause is whatever error the
latest attempt has stored. Work that waits its turn or for a time, or that a person has paused, is no
problem until `_HELD_SINCE`. Work that is held up by something that gets nowhere is one, with that as
its cause.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final
from uuid import UUID

from api.health.model import WorkspaceProblem
from runlane.core.json_values import clean_text
from runlane.core.redaction.scrub import scrub_text
from runlane.core.schedule_spec import FiringOutcome
from runlane.db import query
from runlane.db.commands import CommandKind
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.db.parking import MAX_ERROR_LENGTH
from runlane.registry.automation.held_events import HELD_EVENTS
from runlane.registry.jobs.workflow_jobs import REFUSED
from runlane.registry.lifecycle.blocked_reasons import (
    BlockCode,
    has_reason_sql,
    is_only_paused_sql,
    join_reasons_sql,
)
from runlane.registry.lifecycle.pending_reason import format_time
from runlane.registry.lifecycle.states import OUT_OF_SCOPE
from runlane.registry.releases.queries import workers_sql
from runlane.scanning.tools import Category
from runlane.scanning.tools.outcomes import JobReason
from runlane.work.kinds import SYNC_SOURCE
from runlane.work.states import find_pause_sql, is_held_sql, runnable_sql, running_sql
from runlane.work.triggers import find_overrunning
from runlane.work.worker_scopes import serves_sql
from runlane.workspaces.api_keys import Permission
from runlane_sdk._engine.step_graph import WORKFLOW_TOOLSET, WorkflowTool

MIN_FAILURES: Final = 3
"""Failures in a row, for work whose input varies. A single one may be due to its input."""

_RESTARTED_SINCE: Final = "statement_timestamp() - interval '30 seconds'"
_A_MINUTE_AGO: Final = "statement_timestamp() - interval '1 minute'"
_STALLED_SINCE: Final = "statement_timestamp() - interval '10 minutes'"
_AN_HOUR_AGO: Final = "statement_timestamp() - interval '1 hour'"
_HELD_SINCE: Final = "statement_timestamp() - interval '3 days'"
"""A pause, blackout window, rate limit or back-off that outlasts a weekend may be forgotten or mistyped."""
_FORGOTTEN_BEFORE: Final = "statement_timestamp() - interval '1 day'"
"""Work that runs on demand may never be tried again, so its failures must expire."""


@dataclass(frozen=True, slots=True)
class _Work:
    """A kind of work. `{}` in `summary` stands for the name.

    `statement` returns the workspace, event subject, name, error and last success. Work that gets done
    has a null error.
    """

    summary: str
    remedy: str
    permission: Permission
    statement: str
    find_ids: Callable[[Connection], Awaitable[list[UUID]]] | None = None
    """Supplies the statement's `$ids`, where SQL cannot select the work."""


def _run_error_sql(run: str) -> str:
    """Build the error of a failed run. It is null if a person refused the run, or has repeated it."""
    return f"""CASE WHEN {run}.status = 'failed' AND num_nonnulls({run}.successor_id, {run}.redone_by) = 0
THEN coalesce({run}.failure, (
  SELECT format('Step %s failed: %s', j.step_id, coalesce((
    SELECT message FROM job_error_logs WHERE workspace_id = j.workspace_id AND job_id = j.id
    ORDER BY last_occurred_at DESC LIMIT 1), j.reason))
  FROM jobs j WHERE j.run_id = {run}.id AND j.completed_at IS NOT NULL AND j.status = 'failed'
    AND j.reason IS DISTINCT FROM '{REFUSED}'
  ORDER BY j.completed_at DESC LIMIT 1)) END"""


# Names are still resolved if their addresses may not be contacted.
_NOTHING_SCANNED: Final = f"""CASE WHEN h.status = 'completed' AND NOT (
  SELECT bool_or(
    EXISTS (SELECT FROM jobs WHERE (run_id, step_id) = (h.id, s.step_id) AND status = 'completed'
              AND reason IS DISTINCT FROM '{JobReason.UNRESOLVED}' {AS_LOOKUP})
    OR EXISTS (SELECT FROM compacted_jobs WHERE (run_id, step_id) = (h.id, s.step_id) {AS_LOOKUP}))
  FROM run_steps s JOIN tools t ON t.id = s.tool_id
  WHERE s.run_id = h.id AND t.toolset <> '{WORKFLOW_TOOLSET}' AND t.category <> '{Category.SUBDOMAINS}')
THEN (
  SELECT 'Its latest run scanned nothing, because ' || coalesce(spec ->> 'host', 'its target') || CASE reason
    WHEN '{OUT_OF_SCOPE}' THEN ' is excluded or outside the allowed networks' ELSE ' does not resolve' END
  FROM jobs
  WHERE run_id = h.id AND toolset <> '{WORKFLOW_TOOLSET}'
    AND reason IN ('{OUT_OF_SCOPE}', '{JobReason.UNRESOLVED}') LIMIT 1) END"""
"""The error of the run `h` if it has completed without contacting any host."""


def _is_stalled_sql(run: str, since: str) -> str:
    """Build the condition that no job of an open run has ended since a time.

    It is false if all jobs wait for a time, as those of a `wait` step or in a blackout window do.
    """
    return f"""
  (SELECT coalesce(max(completed_at), {run}.created_at) FROM jobs WHERE run_id = {run}.id) < {since}
  AND (SELECT every(due_at > statement_timestamp()
                    AND (toolset <> '{WORKFLOW_TOOLSET}' OR tool_id = '{WorkflowTool.WAIT}'))
       FROM jobs WHERE run_id = {run}.id AND completed_at IS NULL) IS NOT TRUE"""


_HOLD_UP: Final = f"""coalesce({join_reasons_sql("h")}, (
  SELECT 'step ' || step_id || CASE tool_id WHEN '{WorkflowTool.RECEIVE}' THEN ' awaits a value'
                                            ELSE ' does not end' END
  FROM run_steps WHERE run_id = h.id AND status = 'running' ORDER BY position LIMIT 1), 'no job ends')"""
"""Why the open run `h` gets nowhere."""

_OVERLAP_SINCE: Final = (
    f"CASE WHEN {has_reason_sql('h', BlockCode.APPROVAL)} THEN {_A_MINUTE_AGO} ELSE {_STALLED_SINCE} END"
)

_SCHEDULED_RUNS: Final = f"""FROM schedule_firings f, {lookup_sql("job_histories", "id = f.run_id")} h
  WHERE f.schedule_id = s.id"""

# A firing without an error code was skipped by design, unless the run that it gave way to gets nowhere.
_SCHEDULES: Final = f"""
SELECT s.workspace_id, 'schedule/' || s.id, s.name, coalesce(
  CASE WHEN latest.outcome = '{FiringOutcome.MISSED}' OR latest.error_code IS NOT NULL THEN latest.reason END,
  (SELECT format('Its run %s is still open (%s)', h.id, {_HOLD_UP})
   FROM job_histories h
   WHERE latest.outcome = '{FiringOutcome.SKIPPED}' AND h.workspace_id = s.workspace_id
     AND h.closed_at IS NULL AND h.schedule_id = s.id AND NOT {is_only_paused_sql("h")}
     AND {_is_stalled_sql("h", _OVERLAP_SINCE)}
   LIMIT 1),
  (SELECT coalesce({_run_error_sql("h")}, {_NOTHING_SCANNED}) FROM (
     SELECT h.* {_SCHEDULED_RUNS} AND h.closed_at IS NOT NULL ORDER BY f.due_at DESC LIMIT 1) h)),
  (SELECT h.closed_at {_SCHEDULED_RUNS} AND h.status = 'completed' AND {_NOTHING_SCANNED} IS NULL
   ORDER BY f.due_at DESC LIMIT 1)
FROM schedules s,
  LATERAL (SELECT * FROM schedule_firings WHERE schedule_id = s.id ORDER BY due_at DESC LIMIT 1) latest
WHERE s.deleted_at IS NULL AND s.paused_at IS NULL
"""

# Index: job_histories_triggered.
_TRIGGERED_RUNS: Final = (
    "FROM job_histories WHERE definition_id = d.id AND trigger = 'event' AND closed_at IS NOT NULL"
)

_TRIGGERS: Final = f"""
SELECT d.workspace_id, 'definition/' || d.id, d.name, coalesce(
  (SELECT min(c.error) FROM commands c
   WHERE c.done_at IS NULL AND c.due_at < statement_timestamp() + interval '1 hour'
     AND c.kind IN ('{CommandKind.TRIGGER}', '{CommandKind.EVENT_RUNS}')
     AND c.payload ->> 'definition' = d.id::text
     AND (c.parked_at IS NOT NULL OR c.created_at < {_AN_HOUR_AGO})),
  (SELECT (array_agg(error ORDER BY closed_at DESC))[1] FROM (
     SELECT h.closed_at, h.failure, {_run_error_sql("h")} AS error
     FROM (SELECT * {_TRIGGERED_RUNS} ORDER BY closed_at DESC LIMIT {MIN_FAILURES}) h) latest
   HAVING max(closed_at) > {_FORGOTTEN_BEFORE}
     AND (count(error) = {MIN_FAILURES} OR (array_agg(failure ORDER BY closed_at DESC))[1] IS NOT NULL))),
  (SELECT max(closed_at) {_TRIGGERED_RUNS} AND status = 'completed')
FROM workflow_definitions d WHERE d.deleted_at IS NULL AND d.body ? 'on'
"""

_HELD_EVENTS: Final = f"""
SELECT DISTINCT ON (d.id) d.workspace_id, 'run/' || h.id, d.name,
  format('The run %s holds their key (%s)', h.id, {_HOLD_UP}), NULL
FROM (SELECT DISTINCT definition_id, key FROM pending_triggers
      WHERE target_id IS NULL AND queued_at < {_AN_HOUR_AGO}) g
JOIN workflow_definitions d ON d.id = g.definition_id AND d.deleted_at IS NULL
JOIN job_histories h ON (h.workspace_id, h.key) = (d.workspace_id, g.key) AND h.closed_at IS NULL
WHERE {_is_stalled_sql("h", _AN_HOUR_AGO)}
ORDER BY d.id, h.id
"""

_UNSERVED_RELEASES: Final = f"""
SELECT d.workspace_id, 'definition/' || min(d.id::text), r.name, concat(
  'To roll back, run `runlane workflow rollback ' || r.application || ' --to ' || r.previous || '`. ',
  'No running worker has its version of ', string_agg(d.name, ', ' ORDER BY d.name)), NULL
FROM workflow_definitions d
JOIN workspace_releases r ON (r.workspace_id, r.name) = (d.workspace_id, d.release)
WHERE d.deleted_at IS NULL AND r.current_since < {_RESTARTED_SINCE}
  AND NOT EXISTS (SELECT {workers_sql("d", _RESTARTED_SINCE)})
GROUP BY d.workspace_id, r.workspace_id, r.name
"""

_REMOVED_TRIGGERS: Final = f"""
SELECT workspace_id, 'release/' || definition_id, name,
  format('A release removed the workflow or its trigger while events were waiting (%s)', events), NULL
FROM ({HELD_EVENTS}) held
"""

_SOURCES: Final = f"""
SELECT s.workspace_id, 'source/' || s.id, s.name, coalesce((
  SELECT last_error FROM work_items w
  JOIN work_item_details d ON (d.workspace_id, d.item_id) = (w.workspace_id, w.id)
  WHERE w.workspace_id = s.workspace_id AND w.id = s.item_id
    AND (w.status = 'failed' OR w.created_at < {_A_MINUTE_AGO})), s.error), s.synced_at
FROM sources s
"""

_INTEGRATIONS: Final = f"""
SELECT i.workspace_id, 'integration/' || i.id, i.name, CASE
  WHEN i.status <> 'active' OR i.failing_since < {_A_MINUTE_AGO} THEN
    CASE WHEN i.status = 'active' THEN '' ELSE 'It was disabled. ' END || coalesce((
      SELECT error FROM delivery_attempts WHERE delivery_id = (
        SELECT id FROM deliveries
        WHERE integration_id = i.id AND attempts > 0 AND error IS NOT NULL ORDER BY id DESC LIMIT 1)
      ORDER BY attempt DESC LIMIT 1), 'Its deliveries fail')
  WHEN i.poll_error IS NOT NULL THEN 'Its tickets cannot be read. ' || i.poll_error
  WHEN greatest(i.created_at, i.delivered_at, i.held_until) < {_STALLED_SINCE} AND EXISTS (
    SELECT FROM deliveries
    WHERE integration_id = i.id AND state = 'pending' AND due_at < {_STALLED_SINCE} {AS_LOOKUP})
    AND NOT {is_held_sql("i.workspace_id")} THEN 'Its deliveries are due, but none is attempted'
  END, i.delivered_at
FROM integrations i WHERE i.deleted_at IS NULL AND i.disabled_reason IS DISTINCT FROM 'manual'
"""

# An item's ID begins with the time of its creation, which limits the search. Index: work_items_list.
_DONE_ITEMS: Final = """FROM work_items done
  WHERE done.workspace_id = t.workspace_id AND done.status = 'done' AND done.kind = t.kind
    AND done.id >= least(t.item_id, (SELECT uuidv7(interval '-2 days')))"""
_LAST_DONE: Final = f"(SELECT done.ended_at {_DONE_ITEMS} ORDER BY done.id DESC LIMIT 1)"

# A periodic task has no input, so one failed item is enough.
_FAILING_TASKS: Final = f"""
WITH troubled AS (
  SELECT w.workspace_id, w.id, w.kind, w.snoozed_attempt, w.ended_at AS at,
    w.label ^@ 'cron/' AS is_conclusive
  FROM workspaces s,
    {lookup_sql("work_dead_letters", f"workspace_id = s.id AND created_at > {_FORGOTTEN_BEFORE}")} l,
    {lookup_sql("work_items", "workspace_id = l.workspace_id AND id = l.item_id")} w
  WHERE w.status = 'failed' AND w.epoch = l.epoch
  UNION ALL
  SELECT w.workspace_id, w.id, w.kind, w.snoozed_attempt, w.run_after, w.created_at < {_HELD_SINCE}
  FROM work_items w
  WHERE ({runnable_sql("w")} OR {running_sql("w")}) AND w.failures + w.losses > 0
), attempts AS (
  SELECT w.workspace_id, w.id, w.kind, w.is_conclusive, a.ended_at,
    coalesce(a.error, 'Its worker died or stopped responding') AS error,
    row_number() OVER (PARTITION BY w.workspace_id, w.kind ORDER BY a.ended_at DESC) AS age
  FROM (SELECT *, row_number() OVER (PARTITION BY workspace_id, kind ORDER BY at DESC) AS age
        FROM troubled) w,
    {lookup_sql("work_attempts", "workspace_id = w.workspace_id AND item_id = w.id")} a
  WHERE w.age <= {MIN_FAILURES} AND a.outcome IN ('failed', 'retried', 'expired')
    AND a.attempt > coalesce(w.snoozed_attempt, 0) AND w.kind <> '{SYNC_SOURCE.name}'
), tasks AS (
  SELECT latest.workspace_id, latest.kind, latest.id AS item_id, latest.error, first.ended_at AS since
  FROM attempts latest JOIN attempts first USING (workspace_id, kind)
  WHERE latest.age = 1 AND first.age = CASE WHEN latest.is_conclusive THEN 1 ELSE {MIN_FAILURES} END
)
SELECT t.workspace_id, 'work_item/' || t.item_id, t.kind, t.error, {_LAST_DONE}
FROM tasks t
WHERE (SELECT done.id {_DONE_ITEMS} AND done.ended_at > t.since ORDER BY done.id DESC LIMIT 1) IS NULL
"""

# Items wait their turn while their queue moves, or while a rate limit holds them. A task that no worker has
# at all is left to the check `work queue`.
_WAITING_TASKS: Final = f"""
WITH oldest AS (
  SELECT DISTINCT ON (w.workspace_id, w.kind, w.refused_by IS NULL)
    w.workspace_id, w.kind, w.lane, w.id AS item_id, w.refused_by,
    greatest(w.run_after, w.created_at) AS due_at
  FROM work_items w
  WHERE {runnable_sql("w")} AND {find_pause_sql("w")} IS NULL AND NOT {is_held_sql("w.workspace_id")}
    AND greatest(w.run_after, w.created_at)
      < CASE WHEN w.refused_by IS NULL THEN {_STALLED_SINCE} ELSE {_A_MINUTE_AGO} END
  ORDER BY w.workspace_id, w.kind, w.refused_by IS NULL, due_at
)
SELECT t.workspace_id, 'work_item/' || t.item_id, t.kind, CASE
  WHEN live.workers <@ t.refused_by THEN concat('No running worker accepts its items. ', (
    SELECT last_error FROM work_item_details WHERE workspace_id = t.workspace_id AND item_id = t.item_id))
  WHEN t.due_at > {_STALLED_SINCE} THEN NULL
  WHEN EXISTS (
    SELECT FROM work_starts WHERE workspace_id = t.workspace_id AND expires_at > statement_timestamp()
      AND limit_name = ANY (t.kind || ARRAY(
        SELECT 'shared/' || (shared ->> 'name')
        FROM work_kinds k, jsonb_array_elements(k.spec -> 'limits') shared
        WHERE k.name = t.kind AND {serves_sql("k", "t.workspace_id")})))
    THEN CASE WHEN t.due_at < {_HELD_SINCE} THEN 'A rate limit has held them for days' END
  WHEN (SELECT id FROM work_items
        WHERE archived_at IS NULL AND ended_at > {_STALLED_SINCE} AND lane = t.lane
          AND (kind = t.kind OR running.kind IS DISTINCT FROM t.kind) ORDER BY id DESC LIMIT 1) IS NULL
    THEN coalesce('They wait behind item ' || running.id || ' of ' || running.kind || ', which does not end',
                  'The workers of the queue ' || t.lane || ' finish nothing')
  WHEN t.due_at < {_HELD_SINCE} THEN 'Other items have gone first for days'
  END, {_LAST_DONE}
FROM oldest t
JOIN LATERAL (
  SELECT array_agg(worker) AS workers FROM work_kinds k
  WHERE name = t.kind AND live_until > statement_timestamp() AND (lanes = '{{}}' OR t.lane = ANY (lanes))
    AND {serves_sql("k", "t.workspace_id")}
) live ON live.workers IS NOT NULL
LEFT JOIN LATERAL (
  SELECT id, kind FROM work_items WHERE workspace_id = t.workspace_id AND status = 'running' AND lane = t.lane
  ORDER BY kind <> t.kind, id LIMIT 1
) running ON true
"""

# An item that is due belongs to `_WAITING_TASKS`.
_OVERRUNNING_TASKS: Final = f"""
SELECT t.workspace_id, 'work_item/' || t.item_id, t.kind, 'Its item ' || t.item_id || CASE
  WHEN t.status = 'running' THEN ' is still running'
  WHEN t.run_after > statement_timestamp() THEN concat(' waits for its next attempt. ', d.last_error)
  END, {_LAST_DONE}
FROM workspaces s,
  {lookup_sql("work_items", "workspace_id = s.id AND id = ANY ($ids::uuid[])", "*, id AS item_id")} t,
  {lookup_sql("work_item_details", "workspace_id = s.id AND item_id = t.id")} d
WHERE t.created_at < {_STALLED_SINCE}
"""

_BLOCKED_TASKS: Final = f"""
SELECT DISTINCT ON (w.workspace_id, w.kind) w.workspace_id, 'work_item/' || w.id, w.kind,
  format('They need item %s of %s, which is %s', needed.id, needed.kind, needed.status), NULL
FROM workspaces s,
  {lookup_sql("work_items", "workspace_id = s.id AND status = 'pending'")} w,
  {lookup_sql("work_item_edges", "workspace_id = s.id AND item_id = w.id AND satisfied_at IS NULL")} e,
  {lookup_sql("work_items", "workspace_id = s.id AND id = e.dep_id")} needed
WHERE w.created_at < {_A_MINUTE_AGO} AND needed.status <> 'done' AND needed.ended_at < {_A_MINUTE_AGO}
ORDER BY w.workspace_id, w.kind, w.id
"""

_HELD_RUNS: Final = f"""
SELECT DISTINCT ON (h.workspace_id, h.name) h.workspace_id, 'run/' || h.id, h.name,
  {join_reasons_sql("h")}, NULL
FROM job_histories h
WHERE h.closed_at IS NULL
  AND {has_reason_sql("h", BlockCode.PAUSED, BlockCode.HOSTS_PAUSED, BlockCode.BLACKOUT)}
  AND (SELECT coalesce(max(completed_at), h.created_at) FROM jobs WHERE run_id = h.id) < {_HELD_SINCE}
ORDER BY h.workspace_id, h.name, h.id
"""

# A failed run has its own alert.
_OWED_UNDOS: Final = """
SELECT DISTINCT ON (workspace_id, name) workspace_id, 'run/' || id, name,
  format('The run %s has not undone all leftovers: %s', id, array_to_string(owed_undos, ', ')), NULL
FROM job_histories WHERE cardinality(owed_undos) > 0 AND status = 'completed'
ORDER BY workspace_id, name, id
"""

_DISABLED_TOOLS: Final = f"""
SELECT DISTINCT ON (h.workspace_id, t.id) h.workspace_id, 'run/' || h.id, t.id,
  {join_reasons_sql("h")}, NULL
FROM job_histories h JOIN run_steps s ON s.run_id = h.id JOIN tools t ON t.id = s.tool_id
WHERE h.closed_at IS NULL AND {has_reason_sql("h", BlockCode.TOOL_DISABLED)}
  AND s.status = 'running' AND NOT t.enabled
ORDER BY h.workspace_id, t.id, h.id
"""

_DEAD_LETTERS: Final = f"""
SELECT DISTINCT ON (workspace_id, lane) workspace_id, 'dead-letter/' || id, lane, error, NULL
FROM dead_letters WHERE status = 'open' AND created_at > {_FORGOTTEN_BEFORE}
ORDER BY workspace_id, lane, created_at DESC
"""

# An invitation expires by being used, so its last use is always after its expiry.
_EXPIRED_KEYS: Final = f"""
SELECT workspace_id, 'api_key/' || id, name, format('A caller still uses the expired key %s', id), NULL
FROM api_keys
WHERE revoked_at IS NULL AND NOT is_single_use AND last_used_at > expires_at
  AND last_used_at > {_FORGOTTEN_BEFORE}
"""

_WORK: Final = (
    _Work(
        "The schedule {} completes no runs",
        "Repair the cause and run the schedule, or pause it.",
        Permission.JOBS_READ,
        _SCHEDULES,
    ),
    _Work(
        "The trigger of {} completes no runs",
        "Repair the cause, and repeat the failed runs.",
        Permission.JOBS_READ,
        _TRIGGERS,
    ),
    _Work("Events for {} start no runs", "Finish or cancel that run.", Permission.RUNS_READ, _HELD_EVENTS),
    _Work(
        "The current release {} lacks a worker",
        "Start a worker of this release, or delete the workflows that you no longer need.",
        Permission.RUNS_READ,
        _UNSERVED_RELEASES,
    ),
    _Work(
        "Events for {} are held",
        "Deploy it again, run `runlane workflow rollback`, or discard them on the Workflows page.",
        Permission.RUNS_READ,
        _REMOVED_TRIGGERS,
    ),
    _Work("The source {} does not sync", "Repair the cause, and sync it.", Permission.TARGETS_READ, _SOURCES),
    _Work(
        "The integration {} does not work",
        "Repair the cause, and test it.",
        Permission.INTEGRATIONS_READ,
        _INTEGRATIONS,
    ),
    _Work(
        "The task {} keeps failing",
        "Repair the cause, and retry its items.",
        Permission.WORK_ITEMS_READ,
        _FAILING_TASKS,
    ),
    _Work(
        "Due items of the task {} do not start",
        "Check the queue workers and the task's limits, or cancel the items.",
        Permission.WORK_ITEMS_READ,
        _WAITING_TASKS,
    ),
    _Work(
        "The periodic task {} skips its times",
        "Cancel that item, or give the task a shorter timeout or a longer period.",
        Permission.WORK_ITEMS_READ,
        _OVERRUNNING_TASKS,
        find_overrunning,
    ),
    _Work(
        "Items of the task {} cannot start",
        "Retry that item if it has failed, or cancel those that need it.",
        Permission.WORK_ITEMS_READ,
        _BLOCKED_TASKS,
    ),
    _Work(
        "Runs of {} have been held for days",
        "If that is not intended, end the pause or the blackout window.",
        Permission.RUNS_READ,
        _HELD_RUNS,
    ),
    _Work(
        "A completed run of {} owes an undo",
        "Run or settle it. `runlane run list --owes-undo` lists all such runs.",
        Permission.RUNS_READ,
        _OWED_UNDOS,
    ),
    _Work("Scans wait for the tool {}", "Enable it, or cancel them.", Permission.RUNS_READ, _DISABLED_TOOLS),
    _Work(
        "The {} lane has given up on events",
        "Repair the cause, and redrive its dead letters.",
        Permission.EVENTS_READ,
        _DEAD_LETTERS,
    ),
    _Work(
        "Requests with the API key {} are refused",
        "Give the caller a new key. This notice ends a day later, or when the old key is revoked.",
        Permission.WORKSPACE_ADMIN,
        _EXPIRED_KEYS,
    ),
)


async def find_workspace_problems(conn: Connection) -> list[WorkspaceProblem]:
    """Return the problems of all workspaces, except those of scan workers. Needs the system role."""
    problems = []
    for work in _WORK:
        params = {"ids": await work.find_ids(conn)} if work.find_ids else {}
        rows = await query.fetch_records(
            conn,
            f"""SELECT p.*, w.name AS workspace
            FROM ({work.statement} {AS_LOOKUP}) AS p (workspace_id, subject, name, error, succeeded_at)
            JOIN workspaces w ON w.id = p.workspace_id AND w.deleted_at IS NULL
            WHERE p.error IS NOT NULL ORDER BY w.name, p.name""",
            **params,
        )
        for row in rows:
            error = clean_text(scrub_text(row["error"]).partition("\n")[0], MAX_ERROR_LENGTH).rstrip(". ")
            sentences = [f"{error}.", work.remedy]
            if row["succeeded_at"]:
                sentences.insert(1, f"Last success: {format_time(row['succeeded_at'])}.")
            problems.append(
                WorkspaceProblem(
                    workspace_id=row["workspace_id"],
                    workspace=row["workspace"],
                    subject=row["subject"],
                    summary=work.summary.format(row["name"]),
                    detail=" ".join(sentences),
                    permission=work.permission,
                )
            )
    return problems
