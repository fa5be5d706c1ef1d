# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Data invariants that must survive any crash, restart or race, checked by the tests and `runlane doctor`.

Each invariant is a query that returns the rows that violate it. A few more are checked against Redis.
"""

from collections.abc import AsyncIterator, Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, cast

from redis.asyncio import Redis
from redis.exceptions import ResponseError
from sqlalchemy import func, select

from runlane.bridge.bus.audit import AuditAction
from runlane.bridge.events import EVENT_POLICY, Lane
from runlane.core import names
from runlane.core.outcomes import Outcome
from runlane.db import query, tables
from runlane.db.connection import Connection
from runlane.inventory.findings.conditions import IS_OPEN
from runlane.maintenance.retention import OUTBOX_DAYS
from runlane.registry.jobs.workflow_jobs import RECORDED, without_snapshot_sql
from runlane.registry.lifecycle.guards import COMPLETED, IN_PROGRESS
from runlane.registry.lifecycle.run_links import IS_LAST
from runlane.registry.lifecycle.states import JOBS, MAX_FAILURES, RUNS, STEPS
from runlane.registry.scans.remerge import REMERGE_KEY
from runlane.work.states import ENDED, WorkStatus
from runlane_sdk._engine.step_graph import WORKFLOW_TOOLSET, WorkflowTool

SAMPLE_SIZE: Final = 5
_PAGE_SIZE: Final = 1_000


class InvariantTiming(StrEnum):
    """Whether a data consistency rule must hold at all times, or only while the system is idle."""

    ALWAYS = "always"  # In every committed snapshot.
    AT_REST = "rest"  # Once no work is in progress and all events have been consumed.


@dataclass(frozen=True, slots=True)
class Invariant:
    """A consistency rule. `sql` returns one row per violation, with a single column named `offender`."""

    name: str
    description: str
    sql: str
    when: InvariantTiming = InvariantTiming.ALWAYS


@dataclass(frozen=True, slots=True)
class Violation:
    """A violated data consistency rule, with a count of the violations and a few examples."""

    name: str
    description: str
    count: int
    sample: tuple[str, ...]


def _sql_list(values: Iterable[str]) -> str:
    return ", ".join(sorted(f"'{value}'" for value in values))


_FINAL_JOB: Final = _sql_list(JOBS.terminal)
_FINAL_STEP: Final = _sql_list(STEPS.terminal)
_FINAL_RUN: Final = _sql_list(RUNS.terminal)
_TERMINAL_JOB_EVENTS: Final = _sql_list(f"job.{status}" for status in JOBS.terminal)
_COMPLETED_OUTCOME: Final = f"'{Outcome.COMPLETED}'"
_POLICY: Final = ", ".join(f"('{name}', {policy.persist})" for name, policy in sorted(EVENT_POLICY.items()))
_LANES: Final = ", ".join(f"('{lane}')" for lane in Lane)
_ENDED_WORK: Final = _sql_list(ENDED)
_TERMINAL_WORK_EVENTS: Final = _sql_list(f"work_item.{status}" for status in ENDED)

INVARIANTS: Final = (
    Invariant(
        "I1.one_attempt",
        "A job has at most one open attempt.",
        """
        SELECT job_id AS offender FROM job_attempts WHERE ended_at IS NULL
        GROUP BY job_id HAVING count(*) > 1
        """,
    ),
    Invariant(
        "I1.one_owner",
        "A job is in progress if and only if its latest attempt is open.",
        f"""
        SELECT j.id AS offender FROM jobs j
        LEFT JOIN job_attempts a ON a.job_id = j.id AND a.attempt = j.attempt AND a.ended_at IS NULL
        WHERE (j.status = {IN_PROGRESS}) <> (a.job_id IS NOT NULL) AND j.toolset <> '{WORKFLOW_TOOLSET}'
        """,
    ),
    Invariant(
        "I1.one_item",
        "The job of a task has at most one work item, which ends no later than the job does.",
        """
        SELECT w.id AS offender FROM work_items w
        JOIN work_item_details d ON d.workspace_id = w.workspace_id AND d.item_id = w.id
        JOIN jobs j ON j.id::text = d.provenance ->> 'job'
        WHERE j.work_item_id IS DISTINCT FROM w.id
          OR j.completed_at IS NOT NULL AND w.ended_at IS NULL AND w.epoch = 0
        """,
    ),
    Invariant(
        "I2.one_terminal_event",
        "A finished job has exactly one terminal event, which matches its status. Other jobs have none.",
        f"""
        SELECT j.id AS offender FROM jobs j
        LEFT JOIN outbox o ON o.subject = '{names.JOB_PREFIX}' || j.id AND o.type IN ({_TERMINAL_JOB_EVENTS})
        WHERE j.completed_at IS NULL OR j.completed_at > clock_timestamp() - interval '{OUTBOX_DAYS} days'
        GROUP BY j.id, j.status
        HAVING count(o.id) <> (j.status IN ({_FINAL_JOB}))::int OR min(o.type) <> 'job.' || j.status
        """,
    ),
    Invariant(
        "I3.no_double_merge",
        "A job has at most one completed attempt.",
        f"""
        SELECT job_id AS offender FROM job_attempts WHERE outcome = {_COMPLETED_OUTCOME}
        GROUP BY job_id HAVING count(*) > 1
        """,
    ),
    Invariant(
        "I3.merged_is_completed",
        "A job is completed if and only if its latest attempt is. That of a task has its item's result, "
        "unless a person has recorded it for a pivot.",
        f"""
        SELECT j.id AS offender FROM jobs j
        LEFT JOIN work_items w ON w.workspace_id = j.workspace_id AND w.id = j.work_item_id
        LEFT JOIN work_item_details d ON d.workspace_id = w.workspace_id AND d.item_id = w.id
        WHERE j.tool_id = '{WorkflowTool.TASK}' AND j.status = {COMPLETED} AND NOT EXISTS (
          SELECT FROM jobs recorded JOIN run_steps s USING (run_id, step_id)
          WHERE j.work_item_id IS NULL AND s.is_pivot AND recorded.cause = '{RECORDED}'
            AND (recorded.id = j.id OR recorded.run_id = ANY (
              SELECT unnest(resumes) FROM run_steps WHERE (run_id, step_id) = (j.run_id, j.step_id)))
            AND recorded.step_id = j.step_id AND recorded.result = j.result
        ) AND (
          w.status IS DISTINCT FROM '{WorkStatus.DONE}'
          OR w.archived_at IS NULL AND j.result IS DISTINCT FROM
            CASE WHEN d.provenance ? 'signature' THEN {without_snapshot_sql("d.result")} ELSE d.result END)
        UNION ALL
        SELECT j.id FROM jobs j
        WHERE j.toolset <> '{WORKFLOW_TOOLSET}' AND (j.status = {COMPLETED}) <> EXISTS (
          SELECT FROM job_attempts a
          WHERE a.job_id = j.id AND a.attempt = j.attempt AND a.outcome = {_COMPLETED_OUTCOME})
        """,
    ),
    Invariant(
        "I3.records_add_up",
        "Every record that an attempt read was merged, a duplicate or rejected.",
        """
        SELECT a.job_id AS offender
        FROM job_attempts a,
          jsonb_to_record(a.summary) AS n (read int8, merged int8, duplicate int8, rejected int8)
        WHERE n.read <> n.merged + n.duplicate + n.rejected OR n.merged < 0
        """,
    ),
    Invariant(
        "I3.closures_cascade",
        "A service is not open if its asset has gone since.",
        """
        SELECT s.id AS offender FROM asset_services s JOIN assets a ON a.id = s.asset_id
        WHERE s.closed_at IS NULL AND s.last_seen < a.gone_at
        """,
    ),
    Invariant(
        "I4.failure_count",
        f"A scan job's failure count equals its charged attempts and is at most {MAX_FAILURES}.",
        f"""
        SELECT j.id AS offender FROM jobs j
        LEFT JOIN job_attempts a ON a.job_id = j.id AND a.charged
        WHERE j.work_item_id IS NULL
        GROUP BY j.id, j.failures
        HAVING j.failures > {MAX_FAILURES} OR j.failures <> count(a.job_id)
        """,
    ),
    Invariant(
        "I5.closed_runs_have_no_live_jobs",
        "A closed run has no unfinished jobs, unless its cancellation is still in progress.",
        f"""
        SELECT j.id AS offender FROM job_histories h JOIN jobs j ON j.run_id = h.id
        WHERE h.closed_at IS NOT NULL AND j.status NOT IN ({_FINAL_JOB}) AND NOT EXISTS (
          SELECT FROM operations o WHERE o.action = '{AuditAction.RUN_CANCEL}' AND o.finished_at IS NULL
            AND o.filter ->> 'run_id' = h.id::text)
        """,
    ),
    Invariant(
        "I5.cancels_end",
        "Every bulk operation has finished.",
        "SELECT id AS offender FROM operations WHERE finished_at IS NULL",
        InvariantTiming.AT_REST,
    ),
    Invariant(
        "I5.closed_runs_have_no_open_steps",
        "Every step of a closed run is closed.",
        f"""
        SELECT s.run_id || '/' || s.step_id AS offender
        FROM job_histories h JOIN run_steps s ON s.run_id = h.id
        WHERE h.status IN ({_FINAL_RUN}) AND s.status NOT IN ({_FINAL_STEP})
        """,
    ),
    Invariant(
        "I5.one_child",
        "The started job of a child step has one last run, which ends before that job does.",
        f"""
        SELECT j.id AS offender FROM jobs j, LATERAL (
          SELECT count(*) AS runs, count(*) FILTER (WHERE closed_at IS NULL AND rerun_of IS NULL) AS open_runs
          FROM job_histories WHERE parent_id = j.run_id AND parent_job_id = j.id AND {IS_LAST}) c
        WHERE j.tool_id = '{WorkflowTool.CHILD}' AND CASE j.status
          WHEN {IN_PROGRESS} THEN c.runs <> 1 ELSE c.runs > 1 OR c.open_runs > 0 END
        """,
    ),
    Invariant(
        "I5.chains_are_linked",
        "Only a completed run has a next run, and the two refer to each other.",
        f"""
        SELECT h.id AS offender FROM job_histories h LEFT JOIN job_histories later ON later.id = h.next_id
        WHERE h.next_id IS NOT NULL AND (h.status <> {COMPLETED} OR later.previous_id IS DISTINCT FROM h.id)
        UNION ALL
        SELECT h.id FROM job_histories h LEFT JOIN job_histories earlier ON earlier.id = h.previous_id
        WHERE h.previous_id IS NOT NULL AND h.rerun_of IS NULL AND earlier.next_id IS DISTINCT FROM h.id
        """,
    ),
    Invariant(
        "I5.runs_close",
        "Every run is closed, unless it is blocked and needs an operator.",
        "SELECT id AS offender FROM job_histories WHERE closed_at IS NULL AND blocked_reasons = '[]'",
        InvariantTiming.AT_REST,
    ),
    Invariant(
        "I6.cause_before_effect",
        "No job is claimed before the steps that it depends on are closed, or at least done with its host.",
        f"""
        SELECT a.job_id AS offender FROM (
          SELECT job_id, claimed_at FROM job_attempts
          UNION ALL
          -- A value can arrive at any time, but is passed on only once its step has started.
          SELECT j.id, CASE j.tool_id WHEN '{WorkflowTool.RECEIVE}' THEN s.opened_at ELSE j.picked_at END
          FROM jobs j JOIN run_steps s USING (run_id, step_id)
          WHERE j.toolset = '{WORKFLOW_TOOLSET}' AND j.attempt > 0
            AND (j.tool_id <> '{WorkflowTool.RECEIVE}' OR s.opened_at IS NOT NULL)) a
        JOIN jobs j ON j.id = a.job_id
        JOIN run_needs n ON n.run_id = j.run_id AND n.step_id = j.step_id
        JOIN run_steps u ON u.run_id = n.run_id AND u.step_id = n.needs
        WHERE (u.closed_at IS NULL OR a.claimed_at < u.closed_at) AND NOT (
          -- An approval that is asked again was closed by its first decision.
          u.tool_id = '{WorkflowTool.APPROVAL}' AND EXISTS (
            SELECT FROM jobs WHERE (run_id, step_id, status) = (u.run_id, u.step_id, 'completed')
              AND completed_at <= a.claimed_at)) AND (
          u.tolerance IS NULL OR j.toolset = '{WORKFLOW_TOOLSET}' OR EXISTS (
            SELECT FROM jobs e
            WHERE e.run_id = j.run_id AND e.step_id = u.step_id AND e.generation = 0
              AND (e.asset_id = j.asset_id OR e.spec -> 'shared_with' ? j.asset_id::text
                   OR e.subject_id = j.target_id)
              AND e.created_at < j.created_at AND (e.completed_at IS NULL OR a.claimed_at < e.completed_at)))
        """,
    ),
    Invariant(
        "I6.subjects_keep_their_order",
        "Events with the same subject are published in the order they were written.",
        # The order comes from a lock on the subject. Events that change nothing in their subject take none,
        # so concurrent ones may commit either way. `target.scan.*` events have a lock of their own.
        """
        SELECT id AS offender FROM (
          SELECT id, bus_seq, lag(id) OVER same AS earlier, lag(bus_seq) OVER same AS earlier_seq
          FROM outbox
          WHERE (NOT starts_with(subject, 'workspace/') OR starts_with(type, 'workspace.'))
            AND type NOT IN ('operator.acted', 'report.exported', 'workflow.trigger.stopped')
            AND type <> 'worker.rejected'
          WINDOW same AS (PARTITION BY subject, starts_with(type, 'target.scan.') ORDER BY id)
        ) AS o
        WHERE earlier IS NOT NULL AND bus_seq IS NOT NULL AND (earlier_seq IS NULL OR earlier_seq >= bus_seq)
        """,
    ),
    Invariant(
        "I7.contiguous_sequence",
        "Bus sequence numbers have no gaps or duplicates.",
        """
        SELECT min(bus_seq) || '..' || max(bus_seq) AS offender FROM outbox
        WHERE bus_seq > (SELECT pruned_seq FROM bus_state)
        HAVING max(bus_seq) - min(bus_seq) + 1 <> count(bus_seq) OR count(DISTINCT bus_seq) <> count(bus_seq)
        """,
    ),
    Invariant(
        "I7.all_published",
        "Every event has been published.",
        """
        SELECT id AS offender FROM outbox
        WHERE bus_seq IS NULL OR bus_seq > (SELECT published_seq FROM bus_state)
        """,
        InvariantTiming.AT_REST,
    ),
    Invariant(
        "I8.lanes_are_done",
        "Every lane has processed the newest event.",
        f"""
        SELECT lane AS offender
        FROM (VALUES {_LANES}) AS known (lane)
        LEFT JOIN lane_checkpoints c USING (lane)
        CROSS JOIN (SELECT max(bus_seq) AS newest FROM outbox) AS bus
        WHERE c.last_seq IS DISTINCT FROM newest AND newest IS NOT NULL
        """,
        InvariantTiming.AT_REST,
    ),
    Invariant(
        "I8.audit_is_complete",
        "Every event that must be persisted is in the audit log.",
        f"""
        SELECT o.event_id AS offender FROM outbox o
        JOIN (VALUES {_POLICY}) AS event_policy (type, persist) USING (type)
        LEFT JOIN audit_events a ON a.event_id = o.event_id
        WHERE event_policy.persist AND a.event_id IS NULL
          AND NOT EXISTS (SELECT FROM dead_letters d WHERE d.lane = 'audit' AND d.event_id = o.event_id)
        """,
        InvariantTiming.AT_REST,
    ),
    Invariant(
        "I8.audit_keeps_order",
        "The audit log is in bus order, except for redriven events.",
        """
        SELECT event_id AS offender FROM (
          SELECT event_id, bus_seq, lag(bus_seq) OVER (ORDER BY audit_id) AS earlier FROM audit_events e
          WHERE NOT EXISTS (SELECT FROM dead_letters d WHERE d.lane = 'audit' AND d.event_id = e.event_id)
        ) AS a
        WHERE earlier >= bus_seq
        """,
    ),
    Invariant(
        "I8.deliveries_have_an_endpoint",
        "Every pending delivery belongs to an active integration.",
        """
        SELECT d.id AS offender FROM deliveries d
        JOIN integrations i ON i.id = d.integration_id
        WHERE d.state = 'pending' AND (i.status <> 'active' OR i.deleted_at IS NOT NULL)
        """,
    ),
    Invariant(
        "I9.workspace",
        "A job never uses an unknown worker, or a worker or target of another workspace.",
        """
        SELECT a.job_id AS offender FROM job_attempts a
        JOIN jobs j ON j.id = a.job_id
        LEFT JOIN workers w ON w.id = a.worker_id
        LEFT JOIN targets t ON t.id = j.target_id
        WHERE w.id IS NULL OR (w.tenancy = 'workspace' AND w.workspace_id <> j.workspace_id)
          OR t.workspace_id <> j.workspace_id
        """,
    ),
    Invariant(
        "I9.network",
        "A worker only claims jobs in its network, and an unfinished job is in its target's network.",
        f"""
        SELECT a.job_id AS offender FROM job_attempts a
        JOIN jobs j ON j.id = a.job_id AND j.attempt = a.attempt AND j.status IN ({IN_PROGRESS}, {COMPLETED})
        JOIN workers w ON w.id = a.worker_id AND w.deleted_at IS NULL
        WHERE j.network_id IS DISTINCT FROM w.network_id AND a.claim_key <> '{REMERGE_KEY}'
        UNION ALL
        SELECT j.id FROM jobs j
        JOIN targets t ON t.id = j.target_id AND t.network_id IS DISTINCT FROM j.network_id
        WHERE j.completed_at IS NULL AND t.deleted_at IS NULL
        """,
    ),
    Invariant(
        "I9.shared",
        "A shared worker only serves workspaces that allow shared workers.",
        """
        SELECT a.job_id AS offender FROM job_attempts a
        JOIN workers w ON w.id = a.worker_id
        JOIN workspaces s ON s.id = a.workspace_id
        WHERE w.tenancy = 'shared' AND NOT s.allow_shared
        """,
    ),
    Invariant(
        "I9.restricted_jobs",
        "A shared worker never claims a job that is restricted to the workspace's own workers.",
        """
        SELECT a.job_id AS offender FROM job_attempts a
        JOIN jobs j ON j.id = a.job_id AND j.workspace_workers_only
        JOIN workers w ON w.id = a.worker_id
        WHERE w.tenancy = 'shared'
        """,
    ),
    Invariant(
        "I9.projects",
        "An asset only belongs to undeleted projects of its own workspace.",
        """
        SELECT m.asset_id AS offender FROM project_assets m JOIN projects p ON p.id = m.project_id
        WHERE p.deleted_at IS NOT NULL OR p.workspace_id <> m.workspace_id
        """,
    ),
    Invariant(
        "I9.tools",
        "A step or connector uses a built-in tool or a tool of its own workspace.",
        """
        SELECT used.offender FROM (
          SELECT workspace_id, tool_id, run_id || '/' || step_id AS offender FROM run_steps
          UNION ALL SELECT workspace_id, tool_id, id::text FROM connectors
        ) AS used
        JOIN tools t ON t.id = used.tool_id
        WHERE t.workspace_id IS NOT NULL AND t.workspace_id IS DISTINCT FROM used.workspace_id
        """,
    ),
    Invariant(
        "I10.one_holder",
        "The leases of a work item never overlap.",
        """
        SELECT item_id AS offender FROM (
          SELECT item_id, claimed_at,
            lag(coalesce(lease_until, 'infinity')) OVER (PARTITION BY item_id ORDER BY attempt) AS held_until
          FROM (SELECT item_id, attempt, claimed_at, CASE WHEN ended_at IS NOT NULL THEN lease_until END
                  AS lease_until FROM work_attempts) AS a
        ) AS claims
        WHERE claimed_at < held_until
        """,
    ),
    Invariant(
        "I10.leased_while_running",
        "A work item is running if and only if its latest attempt is open and has its lease token.",
        f"""
        SELECT w.id AS offender FROM work_items w
        LEFT JOIN work_attempts a ON a.workspace_id = w.workspace_id AND a.item_id = w.id
          AND a.ended_at IS NULL AND a.attempt = w.attempt AND a.token = w.lease_token
        WHERE (w.status = '{WorkStatus.RUNNING}') <> (a.item_id IS NOT NULL)
        """,
    ),
    Invariant(
        "I10.dependencies_are_done",
        "No work item starts before all its dependencies are done.",
        f"""
        SELECT i.id AS offender FROM work_items i
        JOIN work_item_edges e ON e.workspace_id = i.workspace_id AND e.item_id = i.id
        JOIN work_items d ON d.workspace_id = e.workspace_id AND d.id = e.dep_id
        WHERE d.status <> '{WorkStatus.DONE}'
          AND i.status NOT IN ('{WorkStatus.PENDING}', '{WorkStatus.CANCELLED}')
        """,
    ),
    Invariant(
        "I10.readiness_is_not_lost",
        "A work item's open dependency count equals the number of its dependencies that are not done.",
        f"""
        SELECT i.id AS offender FROM work_items i
        LEFT JOIN work_item_edges e ON e.workspace_id = i.workspace_id AND e.item_id = i.id
        LEFT JOIN work_items d ON d.workspace_id = e.workspace_id AND d.id = e.dep_id
        GROUP BY i.id, i.open_deps
        HAVING i.open_deps <> count(d.id) FILTER (WHERE d.status <> '{WorkStatus.DONE}')
          OR i.open_deps <> count(e.dep_id) FILTER (WHERE e.satisfied_at IS NULL)
        """,
    ),
    Invariant(
        "I10.one_end_one_event",
        "A work item has one terminal event if it has ended, plus one for each manual retry.",
        f"""
        SELECT w.id AS offender FROM work_items w
        LEFT JOIN outbox o ON o.subject = '{names.WORK_PREFIX}' || w.id
          AND o.type IN ({_TERMINAL_WORK_EVENTS})
        WHERE w.created_at > clock_timestamp() - interval '{OUTBOX_DAYS} days'
        GROUP BY w.id, w.status, w.epoch
        HAVING count(o.id) <> w.epoch + (w.status IN ({_ENDED_WORK}))::int
          OR count(o.id) FILTER (WHERE o.type = 'work_item.' || w.status)
             <> CASE w.status WHEN '{WorkStatus.FAILED}' THEN w.epoch + 1
                              ELSE (w.status IN ({_ENDED_WORK}))::int END
        """,
    ),
    Invariant(
        "I10.details_are_in_one_place",
        "A work item's details are either in the active table or in the archive.",
        """
        SELECT w.id AS offender FROM work_items w
        LEFT JOIN work_item_details d ON d.workspace_id = w.workspace_id AND d.item_id = w.id
        LEFT JOIN work_item_archive a ON a.workspace_id = w.workspace_id AND a.item_id = w.id
        WHERE (d.item_id IS NULL) <> (w.archived_at IS NOT NULL)
          OR (a.item_id IS NOT NULL) <> (w.archived_at IS NOT NULL)
        """,
    ),
    Invariant(
        "I10.work_is_done",
        "No work item is running or due.",
        f"""
        SELECT id AS offender FROM work_items
        WHERE status = '{WorkStatus.RUNNING}'
          OR (status = '{WorkStatus.RUNNABLE}' AND run_after < clock_timestamp())
        """,
        InvariantTiming.AT_REST,
    ),
    Invariant(
        "K1.claims_are_cited",
        "A claim that is not superseded cites a node of a current document.",
        """
        SELECT c.id AS offender FROM knowledge_claims c WHERE c.superseded_at IS NULL AND NOT EXISTS (
          SELECT FROM knowledge_nodes n JOIN knowledge_revisions r ON r.id = n.revision_id
          JOIN knowledge_docs d ON d.id = r.doc_id WHERE n.id = c.node_id AND d.id = c.doc_id AND d.is_current
        )
        """,
    ),
    Invariant(
        "K2.facts_are_supported",
        "Every value of a settled fact is pinned or supported by a claim.",
        """
        SELECT s.id AS offender FROM knowledge_slots s, unnest(s.accepted) AS a (value)
        WHERE NOT s.is_pending AND a.value IS DISTINCT FROM s.pin AND NOT EXISTS (
          SELECT FROM knowledge_claims c WHERE c.workspace_id = s.workspace_id AND c.slot_id = s.id
            AND c.value = a.value AND c.superseded_at IS NULL AND c.status <> 'retracted'
        )
        """,
    ),
    Invariant(
        "K3.fixed_exposures_are_closed",
        "An exposure with the verdict `fixed` is not open, unless a user reopened it.",
        f"SELECT id AS offender FROM vulnerabilities WHERE verdict = 'fixed' AND {IS_OPEN} AND triage ISNULL",
    ),
)


async def check(
    conn: Connection, redis: Redis | None, *, at_rest: bool, dead_letters: int = 0
) -> list[Violation]:
    """Check the data consistency rules without changing anything, and return the violations.

    Set `at_rest` if the system is idle, to also check the rules that hold only then. If `redis` is given
    as well, the Redis event streams are checked too. `dead_letters` is the number of dead letters that
    Redis is expected to hold.
    """
    violations: list[Violation] = []
    for invariant in INVARIANTS:
        if at_rest or invariant.when is InvariantTiming.ALWAYS:
            violations += await _check_one(conn, invariant)
    if at_rest and redis is not None:
        violations += await check_stream(conn, redis, dead_letters=dead_letters)
    return violations


async def check_stream(conn: Connection, redis: Redis, *, dead_letters: int = 0) -> list[Violation]:
    """Check that the Redis event stream is complete and fully processed, and return any violations.

    Call this only while the system is idle. `dead_letters` is the expected number of dead letters.
    """
    newest: int | None = await query.fetch_value(conn, select(func.max(tables.outbox_batches.c.last_seq)))
    violations = await _check_bus(redis, newest)
    pending = [lane for lane in Lane if newest is not None and await _is_pending(redis, lane)]
    if pending:
        violations.append(_violation("I8.nothing_pending", "No lane has unacknowledged entries.", pending))
    keys = {key: await redis.xlen(key) async for key in redis.scan_iter(match=f"{names.DLQ_PREFIX}*")}
    if sum(keys.values()) != dead_letters:
        sizes = [f"{_text(key)}: {size}" for key, size in keys.items()]
        violations.append(_violation("I8.dead_letters", f"Redis holds {dead_letters} dead letters.", sizes))
    return violations


async def _check_one(conn: Connection, invariant: Invariant) -> list[Violation]:
    rows = await conn.fetch(
        f"SELECT offender::text, count(*) OVER () AS total FROM ({invariant.sql}) AS v LIMIT {SAMPLE_SIZE}"
    )
    if not rows:
        return []
    sample = tuple(row["offender"] for row in rows)
    return [Violation(invariant.name, invariant.description, rows[0]["total"], sample)]


async def _check_bus(redis: Redis, newest: int | None) -> list[Violation]:
    offenders: list[str] = []
    last: int | None = None
    async for entry_id, sequence in _scan_stream(redis):
        if sequence is None or (last is not None and sequence != last + 1):
            offenders.append(f"{entry_id}: {last} before {sequence}")
        last = sequence
    if newest is not None and last != newest:
        offenders.append(f"the stream ends at {last}, the outbox at {newest}")
    description = "The stream has consecutive sequence numbers and ends where the outbox ends."
    return [_violation("I7.stream_is_the_outbox", description, offenders)] if offenders else []


async def _scan_stream(redis: Redis) -> AsyncIterator[tuple[str, int | None]]:
    """Yield `(entry id, sequence number)` for every entry of the Redis event stream, oldest first.

    The sequence number is None if it is missing or malformed.
    """
    after = "-"
    while True:
        reply = await redis.xrange(names.EVENT_STREAM, after, "+", count=_PAGE_SIZE)
        # The reply has this shape in both RESP2 and RESP3.
        page = cast("list[tuple[bytes | str, Mapping[bytes | str, bytes | str]]]", reply)
        for entry_id, fields in page:
            sequence = _text(fields.get(b"sequence", fields.get("sequence", "")))
            yield _text(entry_id), int(sequence) if sequence.isdigit() else None
        if not page:
            return
        after = f"({_text(page[-1][0])}"


async def _is_pending(redis: Redis, lane: Lane) -> bool:
    try:
        reply = await redis.xpending(names.EVENT_STREAM, lane.value)
    except ResponseError as error:
        if not str(error).startswith("NOGROUP"):
            raise
        return True  # A lane without a consumer group has acknowledged nothing.
    return cast("Mapping[str, object]", reply)["pending"] != 0


def _violation(name: str, description: str, offenders: list[str] | list[Lane]) -> Violation:
    return Violation(
        name, description, len(offenders), tuple(str(offender) for offender in offenders[:SAMPLE_SIZE])
    )


def _text(value: bytes | str) -> str:
    return value.decode() if isinstance(value, bytes) else value
