# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Copies of jobs: what is done once more is a new row about the same thing; the old row stays as it is.

Re-merge: the result of a job whose merge failed for good is merged anew, without scanning again.

It is a re-run whose first attempt is born staged with the kept result, so only the merge runs. The rules of
re-runs hold: the old job stays as it ended, the new one is in the open run or in a run of its own.

Re-run: what has ended is done once more, as new rows. No row ever leaves a final state.

A job gets its next generation in the open run if its step is open, else a new run with that step. A run is
done once more from a step on, over the scope that the step had: what was created since is not in it. Steps
behind it open as in any run, over what there is then.
Source: Job registry, When something goes wrong (re-run creates a new attempt rather than mutating history).
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import Final
from uuid import UUID

from runlane.bus import outbox
from runlane.bus.audit import AuditAction, AuditContext, AuditEntry, build_audit_event, record_audit
from runlane.core import names
from runlane.core.errors import Conflict, NotFound
from runlane.db import commands
from runlane.db.commands import write_start
from runlane.db.connection import Connection, Record
from runlane.events import EVENT_CATALOG, Envelope, envelope
from runlane.events.payloads.scanning import JobRetried
from runlane.registry.definitions.model import Definition
from runlane.registry.definitions.service import read_definition
from runlane.registry.jobs import admission
from runlane.registry.lifecycle import events as lifecycle_events
from runlane.registry.lifecycle.states import (
    JOBS,
    RUNS,
    STEPS,
    JobStatus,
    JobVerb,
    Outcome,
    Priority,
    RunVerb,
    StepStatus,
)
from runlane.registry.runs.service import run_started
from runlane.registry.runs.start import MAX_INLINE_JOBS, RELAY_DELAY_S, StartRun, write_run
from runlane.registry.targets.selection import source_from_run


@dataclass(frozen=True, slots=True)
class CopyOptions:
    """Where copies go, and what they take over. Values that are None are those of the job that is copied."""

    into: UUID
    """The run: that of the job, or one of its own."""
    cause: str
    priority: int | None = None
    generation: int | None = None
    """In the job's own run; None: the one after the job's."""
    inherit_failures: bool = False
    """What was charged counts against the copy."""


# A target may have been moved since: its jobs are for the workers of where it is now.
# A generation that is there already is a re-run that somebody else has asked for: one is enough.
_COPY: Final = """
INSERT INTO jobs (workspace_id, run_id, step_id, tool_id, toolset, category, target_id, asset_id, service_id,
                  network_id, workspace_workers_only, subject_id, ordinal, spec, priority, generation,
                  failures_before,
                  retry_of, cause)
SELECT j.workspace_id, $2, step_id, tool_id, toolset, category, target_id, asset_id, service_id,
       CASE WHEN t.id IS NULL THEN j.network_id ELSE t.network_id END,
       workspace_workers_only, subject_id, ordinal, spec, coalesce($4, priority),
       CASE WHEN run_id = $2 THEN coalesce($5, generation + 1) ELSE 0 END,
       CASE WHEN $6 THEN failures_before + failures ELSE 0 END, j.id, $3
FROM jobs j LEFT JOIN targets t ON t.id = j.target_id AND t.deleted_at IS NULL
WHERE j.id = ANY($1::uuid[])
ON CONFLICT (run_id, step_id, subject_id, ordinal, generation) DO NOTHING
RETURNING id, retry_of
"""


async def copy_jobs(conn: Connection, job_ids: Sequence[UUID], how: CopyOptions) -> dict[UUID, UUID]:
    """Copies jobs of one step into a run that has it; answers the copy of each.

    A job is missing in the answer if it is gone, or has that generation already.
    """
    rows = await conn.fetch(
        _COPY, list(job_ids), how.into, how.cause, how.priority, how.generation, how.inherit_failures
    )
    return {row["retry_of"]: row["id"] for row in rows}


CAUSE: Final = "rerun"
"""Value of `jobs.cause` of a job that a person wanted once more."""


@dataclass(frozen=True, slots=True)
class RerunResult:
    """What does it once more: the run, the job if one was asked for, and the new run if one was made."""

    run_id: UUID
    job_id: UUID | None = None
    started: StartRun | None = None
    is_new: bool = True
    """False: the re-run that was wanted before has not ended, and this is it."""


_JOB: Final = """
SELECT id, workspace_id, run_id, step_id, tool_id, category, target_id, asset_id, subject_id, ordinal,
       status, attempt, failures
FROM jobs WHERE workspace_id = $1 AND id = $2
"""

_RUN: Final = """
SELECT id, workspace_id, name, kind, priority, definition, project_id, closed_at FROM job_histories
WHERE workspace_id = $1 AND id = $2
FOR NO KEY UPDATE
"""

_STEP: Final = """
SELECT status, priority FROM run_steps WHERE run_id = $1 AND step_id = $2 FOR NO KEY UPDATE
"""

_NEWEST: Final = """
SELECT id, status, generation FROM jobs
WHERE run_id = $1 AND step_id = $2 AND subject_id = $3 AND ordinal = $4
ORDER BY generation DESC LIMIT 1
"""

_TAKE_FROM_SWEEP: Final = "UPDATE jobs SET retryable = false WHERE id = $1 AND retryable"

_HAS_TARGETS: Final = """
SELECT EXISTS (SELECT FROM run_targets r JOIN targets t ON t.id = r.target_id AND t.deleted_at IS NULL
               WHERE r.run_id = $1)
"""

_MARK: Final = f"""
UPDATE job_histories SET trigger = '{CAUSE}', rerun_of = $2 WHERE id = $1
"""

_SCOPE: Final = "SELECT scope_as_of FROM run_steps WHERE run_id = $1 AND step_id = $2"

_ADMITTED: Final = """
UPDATE run_steps SET admitted_at = clock_timestamp(), jobs_total = 1 WHERE run_id = $1 AND step_id = $2
"""


async def rerun_job(
    conn: Connection,
    workspace_id: UUID,
    job_id: UUID,
    audit: AuditContext,
    *,
    follow: bool = False,
    is_sending: bool = True,
) -> RerunResult:
    """Does a job once more that has ended, in one transaction of the caller.

    `follow` adds the steps that need its step, if a new run is made; in an open step they come anyway. While
    an earlier re-run in the same step has not ended, that one is the answer. The budget begins anew.
    `is_sending` False: its result is there, and only merged.

    Raises:
        NotFound: `job.not_found`.
        Conflict: `job.not_final`, it has not ended; `job.no_target`, what it was about is gone.
        Invalid: as `start_run`, if a new run is made.
    """
    job = await _final_job(conn, workspace_id, job_id)
    run = await conn.fetchrow(_RUN, workspace_id, job["run_id"])
    step = await conn.fetchrow(_STEP, job["run_id"], job["step_id"])
    if run is None or step is None:  # deleted in between
        raise NotFound("no such job", code="job.not_found")
    await conn.execute(_TAKE_FROM_SWEEP, job_id)  # or the job would be run again twice
    if step["status"] != StepStatus.RUNNING or run["closed_at"] is not None:
        return await _rerun_apart(conn, run, job, audit, follow=follow, is_sending=is_sending)
    newest = await conn.fetchrow(_NEWEST, run["id"], job["step_id"], job["subject_id"], job["ordinal"])
    if newest is not None and newest["status"] not in JOBS.terminal:
        return RerunResult(run["id"], newest["id"], is_new=False)
    priority = run["priority"] if step["priority"] is None else step["priority"]
    generation = newest["generation"] + 1 if newest is not None else 0
    await commands.nudge_runs(conn, [run["id"]])
    copies = await copy_jobs(conn, [job_id], CopyOptions(run["id"], CAUSE, priority, generation))
    return await _announce(conn, job, RerunResult(run["id"], copies.get(job_id)), audit)


async def rerun_run(
    conn: Connection, workspace_id: UUID, run_id: UUID, audit: AuditContext, *, from_step: str | None = None
) -> RerunResult:
    """Does a run once more as a new run, from a step on with all that needs it, or whole.

    Raises:
        NotFound: `run.not_found`, `step.not_found`.
        Conflict: `run.open` or `step.open`: it has not ended; `run.no_target`, its targets are gone.
    """
    run = await conn.fetchrow(_RUN, workspace_id, run_id)
    if run is None:
        raise NotFound("no such run", code="run.not_found")
    definition = await read_definition(conn, run["workspace_id"], run["definition"])
    if from_step is None:
        if run["closed_at"] is None:
            raise Conflict("the run has not ended; cancel it first", code="run.open")
        kept: Collection[str] = [step.step_id for step in definition.steps]
    else:
        await _require_ended(conn, run_id, from_step)
        kept = {from_step, *definition.dependents(from_step)}
    narrowed = definition.with_steps(kept)
    made = await _write(conn, run, narrowed, audit)
    jobs = 0
    for step in narrowed.steps:
        if not step.needs:
            scope_as_of = await conn.fetchval(_SCOPE, run_id, step.step_id)
            await admission.open_step(conn, made.run_id, step.step_id, scope_as_of)
            if jobs < MAX_INLINE_JOBS:
                jobs += (await admission.admit_chunk(conn, made.run_id, step.step_id)).jobs
    deed = AuditEntry(
        AuditAction.RUN_RERUN,
        workspace_id,
        names.run_subject(run_id),
        ordinal=str(made.run_id),
        run_id=run_id,
        step_id=from_step,
        value=str(made.run_id),
    )
    await record_audit(conn, audit, deed)
    return made


async def _final_job(conn: Connection, workspace_id: UUID, job_id: UUID) -> Record:
    job = await conn.fetchrow(_JOB, workspace_id, job_id)
    if job is None:
        raise NotFound("no such job", code="job.not_found")
    if job["status"] not in JOBS.terminal:
        raise Conflict(f"the job is {job['status']}; cancel it first", code="job.not_final")
    if job["target_id"] is None:
        raise Conflict("what the job was about is gone", code="job.no_target")
    return job


async def _require_ended(conn: Connection, run_id: UUID, step_id: str) -> None:
    step = await conn.fetchrow(_STEP, run_id, step_id)
    if step is None:
        raise NotFound("the run has no such step", code="step.not_found")
    if step["status"] not in STEPS.terminal:
        raise Conflict(f"the step is {step['status']}; cancel it first", code="step.open")


async def _rerun_apart(
    conn: Connection, run: Record, job: Record, audit: AuditContext, *, follow: bool, is_sending: bool
) -> RerunResult:
    """A new run with the job's step and only that job in it."""
    definition = await read_definition(conn, run["workspace_id"], run["definition"])
    behind = definition.dependents(job["step_id"]) if follow else frozenset[str]()
    narrowed = definition.with_steps({job["step_id"], *behind})
    # A share of failures that many jobs may have is none for one.
    steps = tuple(replace(s, tolerance=None) if s.step_id == job["step_id"] else s for s in narrowed.steps)
    made = await _write(conn, run, Definition(narrowed.name, steps), audit, is_sending=is_sending)
    await admission.open_step(conn, made.run_id, job["step_id"])
    await conn.execute(_ADMITTED, made.run_id, job["step_id"])
    copies = await copy_jobs(conn, [job["id"]], CopyOptions(made.run_id, CAUSE, run["priority"]))
    return await _announce(conn, job, replace(made, job_id=copies.get(job["id"])), audit)


async def _write(
    conn: Connection, run: Record, definition: Definition, audit: AuditContext, *, is_sending: bool = True
) -> RerunResult:
    if not await conn.fetchval(_HAS_TARGETS, run["id"]):
        raise Conflict("the targets of the run are gone", code="run.no_target")
    start = StartRun(
        workspace_id=run["workspace_id"],
        definition=definition,
        target_ids=(),
        source=source_from_run(run["id"]),
        name=run["name"],
        priority=list(Priority)[run["priority"]],
        kind=run["kind"],
        created_by=audit.name,
        project_id=run["project_id"],
    )
    run_id = await write_run(conn, start, is_sending=is_sending)
    await conn.execute(_MARK, run_id, run["id"])
    await write_start(conn, run["workspace_id"], run_id, delay_s=RELAY_DELAY_S)
    return RerunResult(run_id, started=start)


async def _announce(conn: Connection, job: Record, made: RerunResult, audit: AuditContext) -> RerunResult:
    if made.job_id is None:  # the job was deleted in between
        raise NotFound("no such job", code="job.not_found")
    due_at = await conn.fetchval("SELECT due_at FROM jobs WHERE id = $1", made.job_id)
    deed = AuditEntry(
        AuditAction.JOB_RERUN,
        job["workspace_id"],
        names.job_subject(job["id"]),
        ordinal=str(made.job_id),
        run_id=made.run_id,
        job_id=job["id"],
        value=str(made.job_id),
    )
    retried = _retried(job, made.job_id, due_at.isoformat(), audit)
    await outbox.insert(
        conn,
        [
            lifecycle_events.job_created_event(made.job_id, made.run_id, job),
            retried,
            build_audit_event(audit, deed),
        ],
    )
    return made


def _retried(job: Record, retry_job_id: UUID, due_at: str, audit: AuditContext) -> Envelope:
    payload = JobRetried(
        job_id=job["id"],
        run_id=job["run_id"],
        step_id=job["step_id"],
        tool_id=job["tool_id"],
        attempt=job["attempt"],
        failures=job["failures"],
        due_at=due_at,
        error=None,
        retry_job_id=retry_job_id,
    )
    return envelope(
        EVENT_CATALOG.job.retried,
        payload,
        workspace_id=job["workspace_id"],
        subject=names.job_subject(job["id"]),
        ordinal=f"{CAUSE}/{retry_job_id}",
        actor=audit.actor,
    )


REMERGE_KEY: Final = "remerge"
"""Claim key of attempts that no worker made."""

MERGE_REASON: Final = "merge"
"""Reason of a job whose merge failed for good, as `judge` gives it."""

# Before the job: a re-run and a sweep hold the run's row when they come to the job.
_HOLD_RUN: Final = """
SELECT FROM job_histories
WHERE workspace_id = $1 AND id = (SELECT run_id FROM jobs WHERE workspace_id = $1 AND id = $2)
FOR NO KEY UPDATE
"""

_KEPT: Final = """
SELECT j.status, j.reason, a.attempt, a.result_id,
       EXISTS (SELECT FROM job_attempts b JOIN jobs n ON n.id = b.job_id
               WHERE b.result_id = a.result_id AND n.retry_of = j.id) AS is_remerged
FROM jobs j
LEFT JOIN job_attempts a ON a.job_id = j.id AND a.attempt = j.attempt
WHERE j.workspace_id = $1 AND j.id = $2
FOR UPDATE OF j
"""

# Kept until the new attempt refers to it: a sweep may find it old at this moment.
_KEEP: Final = "SELECT EXISTS (SELECT FROM job_results WHERE workspace_id = $1 AND id = $2 FOR KEY SHARE)"

_DISPATCH: Final = f"""
INSERT INTO dispatches (workspace_id, run_id, step_id, workflow_id, workflow_run_id, call_number, task_queue,
                        priority, size)
SELECT workspace_id, run_id, step_id, '{names.RUN_PREFIX}' || run_id, '', 0, '{names.RESULT_QUEUE}',
       priority, 1
FROM jobs WHERE id = $1
RETURNING id
"""

_BEAR: Final = f"""
UPDATE jobs SET status = '{JOBS.target_status(JobVerb.CLAIM)}', attempt = 1, dispatch_id = $2,
  worker_id = a.worker_id, picked_at = clock_timestamp()
FROM job_attempts a
WHERE jobs.id = $1 AND a.job_id = $3 AND a.attempt = $4
"""

_ATTEMPT: Final = f"""
INSERT INTO job_attempts (job_id, attempt, workspace_id, dispatch_id, worker_id, incarnation, claim_key,
                          observed_at, staged_at, staged_outcome, coverage, is_complete, is_reachable,
                          result_id, body_job_id, body_attempt, argv, tool_version)
SELECT $1, 1, workspace_id, $2, worker_id, incarnation, '{REMERGE_KEY}', observed_at, clock_timestamp(),
       '{Outcome.COMPLETED}', coverage, is_complete, is_reachable, result_id, coalesce(body_job_id, job_id),
       coalesce(body_attempt, attempt), argv, tool_version
FROM job_attempts WHERE job_id = $3 AND attempt = $4
"""

# One delivery holds results of several jobs: it is kept while the merge of another one may be wanted.
_UNKEEP: Final = f"""
UPDATE job_results r SET kept = false
WHERE r.id = $1 AND NOT EXISTS (
  SELECT FROM job_attempts a
  WHERE a.result_id = r.id AND a.outcome = '{Outcome.MERGE_FAILED}' AND a.job_id <> $2
    AND NOT EXISTS (SELECT FROM job_attempts b JOIN jobs n ON n.id = b.job_id
                    WHERE b.result_id = r.id AND n.retry_of = a.job_id))
"""

_START: Final = f"""
UPDATE job_histories SET status = '{RUNS.target_status(RunVerb.START)}', started_at = clock_timestamp()
WHERE id = $1
RETURNING workspace_id, name, kind, hops
"""


async def remerge_job(conn: Connection, workspace_id: UUID, job_id: UUID, audit: AuditContext) -> RerunResult:
    """Merges the kept result of a failed job anew, in one transaction of the caller.

    Raises:
        NotFound: `job.not_found`.
        Conflict: `job.not_mergeable`, it did not fail at its merge; `job.result_gone`, its result was not
            kept; `job.remerged`, that was asked for before; `job.rerun_open`, a re-run has not ended.
    """
    await conn.execute(_HOLD_RUN, workspace_id, job_id)
    kept = await conn.fetchrow(_KEPT, workspace_id, job_id)
    if kept is None:
        raise NotFound("no such job", code="job.not_found")
    _require_mergeable(kept)
    if not await conn.fetchval(_KEEP, workspace_id, kept["result_id"]):
        raise Conflict("its result is gone: run the job again", code="job.result_gone")
    made = await rerun_job(conn, workspace_id, job_id, audit, is_sending=False)
    if not made.is_new or made.job_id is None:
        raise Conflict("a re-run of the job has not ended", code="job.rerun_open")
    dispatch_id = await conn.fetchval(_DISPATCH, made.job_id)
    await conn.execute(_BEAR, made.job_id, dispatch_id, job_id, kept["attempt"])
    await conn.execute(_ATTEMPT, made.job_id, dispatch_id, job_id, kept["attempt"])
    await conn.execute(_UNKEEP, kept["result_id"], job_id)
    if made.started is not None:
        # Adopted like a run that lost its workflow: then what it has in progress is settled first.
        row = await conn.fetchrow(_START, made.run_id)
        await outbox.insert(conn, [run_started(made.run_id, row)] if row is not None else [])
    await record_audit(conn, audit, _deed(workspace_id, job_id, made))
    return made


def _require_mergeable(kept: Record) -> None:
    if kept["status"] != JobStatus.FAILED or kept["reason"] != MERGE_REASON:
        raise Conflict("the job did not fail at its merge", code="job.not_mergeable")
    if kept["is_remerged"]:
        raise Conflict("its result is merged anew already, by a later job", code="job.remerged")


def _deed(workspace_id: UUID, job_id: UUID, made: RerunResult) -> AuditEntry:
    return AuditEntry(
        AuditAction.JOB_REMERGE,
        workspace_id,
        names.job_subject(job_id),
        ordinal=str(made.job_id),
        run_id=made.run_id,
        job_id=job_id,
        value=str(made.job_id),
    )
