# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Advances a child step: it copies the outcomes of the children that have ended, and starts the next ones.

A child is stored in the transaction that marks its job as in progress, while the parent is locked. So a job
never has two children, and a cancellation of the parent sees all of them.

Source: `docs/concepts/workflows.md`, "Children".
"""

from dataclasses import dataclass, replace
from datetime import datetime
from typing import Final
from uuid import UUID

from sqlalchemy import select

from runlane.bridge.bus.audit import AuditContext
from runlane.core.errors import Conflict, Invalid, Refused
from runlane.core.validation import raising_invalid
from runlane.db import parking, query
from runlane.db.connection import Connection, Record
from runlane.db.lookups import AS_LOOKUP
from runlane.db.tables import job_histories
from runlane.registry.compatibility.child_workflows import find_in_release, select_release
from runlane.registry.compatibility.step_fit import declare
from runlane.registry.compatibility.stored_runs import CodeLoader
from runlane.registry.definitions.service import (
    ResolvedDefinition,
    find_definition,
)
from runlane.registry.jobs import child_jobs
from runlane.registry.jobs.elements import LACKS_RESULT
from runlane.registry.jobs.step_counts import count_step_jobs
from runlane.registry.jobs.task_jobs import STOP_WAIT_S
from runlane.registry.jobs.workflow_jobs import RECORDED, JobEnding, end_jobs, start_jobs
from runlane.registry.lifecycle.guards import LIVE_JOB, PENDING
from runlane.registry.lifecycle.limits import TOO_MANY_OPEN
from runlane.registry.lifecycle.run_links import IS_LAST
from runlane.registry.lifecycle.states import RUNS, JobStatus, RunStatus
from runlane.registry.runs import (
    cancel,
    child_keys,
    child_signals,
    input_validation,
    redone_runs,
    rerun,
    start,
)
from runlane.registry.runs.lookups import LockedRun, find_writer, load_input, lock_run, read_result
from runlane.registry.runs.start import KeyTaken, RunLinks
from runlane.work import large_values
from runlane.work.declared_types import Misfit, Reader
from runlane_sdk._engine import linked_runs
from runlane_sdk._engine.arguments import INPUT, get_input_key
from runlane_sdk._engine.child_keys import KeyUse, describe_expired_wait
from runlane_sdk._engine.definitions.children import MAX_DEPTH
from runlane_sdk._engine.definitions.control_options import ChildOptions
from runlane_sdk._engine.input_types import InputValidation
from runlane_sdk._engine.job_specs import VALIDATED_BY, derive_seed
from runlane_sdk._engine.linked_runs import PassedInput
from runlane_sdk._engine.run_keys import digest_input
from runlane_sdk._engine.run_state import RunState
from runlane_sdk._engine.step_graph import Step, exceeds_tolerance, is_called_off

MAX_STARTS: Final = 50
"""Children per transaction. It bounds how long a cancellation waits for the parent's lock."""

LIMIT_RETRY_S: Final = 30.0
"""How long a child that scans waits when the workspace has too many open scans."""

_CALL_OFF: Final = AuditContext(reason="The parent workflow no longer needs this run.")
_FAIL_FAST: Final = AuditContext(reason="More jobs failed than the step's tolerance allows.")

_STEP: Final = """
SELECT config, fail_fast, coalesce(key_seed, run_id) FROM run_steps WHERE run_id = $1 AND step_id = $2
"""

_NEXT_JOBS: Final = f"""
SELECT id, subject_id, spec, generation, coalesce(spec ->> 'identity', '') AS identity,
  expires_at, clock_timestamp() AS now
FROM jobs WHERE run_id = $1 AND step_id = $2 AND {LIVE_JOB} AND dispatch_id IS NULL AND status = {PENDING}
  AND awaited_run_id IS NULL
ORDER BY priority, created_at, id LIMIT $3 FOR UPDATE
"""

# Index: job_histories_open_child.
_IS_CROWDED: Final = """
SELECT (SELECT count(*) FROM job_histories
        WHERE workspace_id = $1 AND parent_id IS NOT NULL AND closed_at IS NULL) >= max_open_workflows
FROM workspaces WHERE id = $1
"""

# By element, the latest job that has had a child, unless the step's effect is to be repeated with new keys.
# A job with a result that a person has recorded has no child. A child that a person has replaced counts with
# any keys, unless it shares that replacement with its parent.
_EARLIER_JOBS: Final = f"""
SELECT DISTINCT ON (1) coalesce(e.spec ->> 'identity', '') AS identity, e.status, e.reason, e.result::text,
  e.snapshot, e.child_id, e.is_outcome_unknown, coalesce(e.release, h.release) AS release,
  h.release AS parent_release,
  CASE WHEN e.run_id = ANY (s.resumes) THEN e.run_id END AS copied_from,
  e.spec ? '{LACKS_RESULT}' AS lacks_result,
  (SELECT input_digest FROM job_histories WHERE id = e.child_id) AS input_digest,
  (SELECT coalesce(key_seed, id) FROM job_histories WHERE id = e.child_id) AS key_seed,
  last.id AS last_id, last.replacement_id
FROM run_steps s
JOIN run_steps earlier ON earlier.run_id = ANY ($3::uuid[]) AND earlier.step_id = s.step_id
JOIN jobs e ON e.run_id = earlier.run_id AND e.step_id = earlier.step_id
JOIN job_histories h ON h.id = e.run_id
LEFT JOIN LATERAL (
  SELECT id, CASE WHEN redone_by IS NOT NULL AND NOT EXISTS (
    SELECT FROM job_histories WHERE id = ANY ($3::uuid[]) AND redone_by = child.redone_by {AS_LOOKUP}
  ) THEN redone_by END AS replacement_id
  FROM job_histories child WHERE parent_id = e.run_id AND parent_job_id = e.id AND {IS_LAST} {AS_LOOKUP}
) last ON true
WHERE s.run_id = $1 AND s.step_id = $2 AND e.completed_at IS NOT NULL
  AND (e.child_id IS NOT NULL OR e.cause = '{RECORDED}') AND NOT {child_jobs.is_reuse_sql("e")}
  AND coalesce(e.spec ->> 'identity', '') = ANY ($4::text[])
  AND (coalesce(earlier.key_seed, earlier.run_id) = coalesce(s.key_seed, s.run_id)
       OR e.run_id = ANY (s.resumes) AND e.status = '{JobStatus.COMPLETED}'
       OR last.replacement_id IS NOT NULL AND e.status <> '{JobStatus.COMPLETED}')
ORDER BY 1, e.id DESC
"""

_LINK: Final = "UPDATE jobs SET child_id = $2, copied_from = $3 WHERE id = $1"


@dataclass(frozen=True, slots=True)
class StepProgress:
    """What a child step waits for after `advance_step`."""

    is_over: bool = False
    retry_s: float | None = None
    """When to advance it again, even if no child has ended by then."""
    obstacle: str | None = None
    awaited_id: UUID | None = None
    """A run that has to end before one of the children can have its key."""


async def advance_step(
    conn: Connection, workspace_id: UUID, run_id: UUID, step: Step, state: RunState, *, is_paused: bool
) -> StepProgress:
    """Bring a running child step of a locked run up to date. Idempotent."""
    if is_called_off(step, state.steps):
        await _call_off(conn, workspace_id, run_id, step)
    is_stopping = await cancel.copy_child_outcomes(conn, workspace_id, run_id, step, state.steps)
    started, pending = await child_jobs.count_live_jobs(conn, run_id, step.step_id)
    progress = StepProgress(retry_s=STOP_WAIT_S if is_stopping else None)
    if pending and not (is_paused or state.pending_stop):
        parent = await lock_run(conn, workspace_id, run_id)
        progress = await _start_children(conn, parent, step, started, pending) or progress
        started, pending = await child_jobs.count_live_jobs(conn, run_id, step.step_id)
    if pending:
        progress = replace(progress, awaited_id=await child_keys.find_awaited(conn, run_id, step.step_id))
    return progress if started or pending else StepProgress(is_over=True)


async def _call_off(conn: Connection, workspace_id: UUID, run_id: UUID, step: Step) -> None:
    pending = await child_jobs.lock_unstarted_jobs(conn, run_id, step.step_id)
    error = linked_runs.describe_call_off(step)
    await end_jobs(conn, [JobEnding(job_id, linked_runs.CALLED_OFF, error) for job_id in pending])
    await cancel.cancel_children(conn, workspace_id, run_id, step.step_id, _CALL_OFF)


async def _start_children(
    conn: Connection, parent: LockedRun, step: Step, started: int, pending: int
) -> StepProgress | None:
    """Start as many children as the step's concurrency allows. Return None if only they are to be awaited."""
    ((config, fail_fast, seed),) = await conn.fetch(_STEP, parent.id, step.step_id)
    if fail_fast and exceeds_tolerance(step, await count_step_jobs(conn, parent.id, step.step_id)):
        waiting = await child_jobs.lock_unstarted_jobs(conn, parent.id, step.step_id)
        await cancel.cancel_jobs(conn, parent.workspace_id, waiting, _FAIL_FAST)
        return None
    options = ChildOptions.model_validate(config)
    concurrency = options.concurrency
    # One child is always allowed. Otherwise the workspace could fill up with parents that wait for a place.
    if step.for_each and concurrency > started and await conn.fetchval(_IS_CROWDED, parent.workspace_id):
        concurrency = 1
    if (free := min(concurrency - started, pending)) <= 0:
        return None
    jobs = await conn.fetch(_NEXT_JOBS, parent.id, step.step_id, min(free, MAX_STARTS))
    starter = _Starter(conn, parent, step, options, seed)
    earlier = await starter.find_earlier_jobs(jobs)
    running = 0
    for job in jobs:
        try:
            async with conn.transaction():
                running += await starter.start(job, earlier.get(job["identity"]))
        except child_keys.Contended:
            return StepProgress(retry_s=child_keys.RETRY_S)
        except Exception as error:
            if isinstance(error, Refused) and error.code == TOO_MANY_OPEN:
                return StepProgress(retry_s=LIMIT_RETRY_S, obstacle=error.detail)
            if not parking.is_permanent(error):
                raise
            problem = error.describe() if isinstance(error, Refused) else parking.summarize_error(error)
            text = linked_runs.describe_refusal(problem, getattr(error, "code", None), step.step_id)
            await _fail_job(
                conn, job["id"], linked_runs.CHILD_NOT_STARTED, text, earlier.get(job["identity"])
            )
    has_more = pending > len(jobs) == min(free, MAX_STARTS) and started + running < concurrency
    return StepProgress(retry_s=0) if has_more else None


async def _fail_job(conn: Connection, job_id: UUID, reason: str, text: str, earlier: Record | None) -> None:
    """Fail the job of a child that cannot start. What an earlier child has left behind still counts."""
    if earlier and earlier["is_outcome_unknown"]:
        await child_jobs.mark_unknown_outcome(conn, job_id)
    if earlier and earlier["reason"] == linked_runs.CHILD_UNSETTLED:
        reason = linked_runs.CHILD_UNSETTLED
    await end_jobs(conn, [JobEnding(job_id, reason, text)])


async def find_earlier_jobs(
    conn: Connection, parent: LockedRun, step_id: str, identities: list[str]
) -> dict[str, Record]:
    """Return, by element, the jobs whose children a rerun keeps or resumes."""
    rows = await conn.fetch(_EARLIER_JOBS, parent.id, step_id, [*parent.earlier_runs, parent.id], identities)
    return {row["identity"]: row for row in rows}


async def find_workflow(
    conn: Connection, workspace_id: UUID, name: str, release: str | None
) -> ResolvedDefinition:
    """Return the version of a workflow that a child of this release gets."""
    found = await find_in_release(conn, workspace_id, name, release) or await find_definition(
        conn, workspace_id, name
    )
    return replace(found, definition=replace(found.definition, on=()))


class _Starter:
    """Starts the children of one step."""

    def __init__(
        self, conn: Connection, parent: LockedRun, step: Step, options: ChildOptions, seed: UUID
    ) -> None:
        self._seed = seed
        self._conn = conn
        self._parent = parent
        self._step = step
        self._options = options
        self._workflows: dict[str | None, ResolvedDefinition] = {}  # By release.
        self._parent_input: PassedInput | None = None

    async def find_earlier_jobs(self, jobs: list[Record]) -> dict[str, Record]:
        if not (self._parent.earlier_runs or any(job["generation"] for job in jobs)):
            return {}
        identities = [job["identity"] for job in jobs]
        return await find_earlier_jobs(self._conn, self._parent, self._step.step_id, identities)

    async def start(self, job: Record, earlier: Record | None) -> bool:
        """Give a job its child. Return False if it has ended or waits. Raise `Refused` if it must fail."""
        conn = self._conn
        if "reason" in job["spec"]:  # It has no element.
            await end_jobs(conn, [JobEnding(job["id"], job["spec"]["reason"], job["spec"]["error"])])
            return False
        if job["expires_at"] and job["expires_at"] <= job["now"]:
            await _fail_job(conn, job["id"], linked_runs.CHILD_TIMED_OUT, describe_expired_wait(), earlier)
            return False
        timeout = self._options.timeout
        expires_at = job["expires_at"] or (job["now"] + timeout if timeout else None)
        try:
            async with conn.transaction():
                child_id = await self._find_child(job, earlier, expires_at)
        except KeyTaken as taken:
            await child_keys.wait_for_run(conn, self._parent, job["id"], taken.run_id, expires_at)
            return False
        if child_id:
            await child_keys.check_queued_child(conn, self._parent, child_id)
            await conn.execute(_LINK, job["id"], child_id, None)
            await start_jobs(conn, [job["id"]])
        if not self._step.for_each:
            await child_signals.deliver(conn, self._parent, self._step.step_id)
        return bool(child_id)

    async def _find_child(
        self, job: Record, earlier: Record | None, expires_at: datetime | None
    ) -> UUID | None:
        """Start or resume a job's child and return it, or end the job with the result of an earlier one."""
        stored = await self._read_input(job)
        found, given = await self._select_workflow(job, stored)
        values = await start.check_input(self._parent.workspace_id, found.definition, given.values)
        given = replace(given, values=values)
        # A child that replaces an earlier one does other work, or repeats what has been compensated.
        seed = (earlier and earlier["key_seed"]) or self._seed
        links = RunLinks(
            parent_id=self._parent.id,
            parent_job_id=job["id"],
            depth=self._parent.depth + 1,
            expires_at=expires_at,
            input_digest=digest_input(found.definition.as_json(), given.values),
            key_seed=derive_seed(seed, self._step.step_id, job["identity"], job["generation"]),
        )
        if earlier and earlier["child_id"] and not await self._has_same_input(earlier, stored, links):
            earlier = None
        if earlier and earlier["status"] == JobStatus.COMPLETED:
            await self._conn.execute(_LINK, job["id"], earlier["child_id"], earlier["copied_from"])
            if earlier["lacks_result"]:
                await child_jobs.mark_missing_result(self._conn, job["id"])
            kept = {name: earlier[name] for name in ("result", "snapshot", "release")}
            await end_jobs(self._conn, [JobEnding(job["id"], **kept)])
            return None
        if earlier and earlier["replacement_id"]:
            await self._take_replacement(job["id"], earlier["replacement_id"])
            return None
        latest = await child_keys.load_latest(
            self._conn, self._parent, found.definition, given.values, needs_result=bool(self._options.result)
        )
        if earlier and (not latest or latest.id == earlier["last_id"]):
            target = None if earlier["parent_release"] == self._parent.release else found
            return await rerun.resume_child(
                self._conn, self._parent, self._step.step_id, earlier["last_id"], links, target
            )
        if latest and latest.decide() is KeyUse.REUSE:
            await child_keys.reuse_result(self._conn, self._parent, self._step.step_id, job["id"], latest.id)
            return None
        return await self._start_run(found, given, links)

    async def _take_replacement(self, job_id: UUID, run_id: UUID) -> None:
        """End a job with the result of the run that replaces its child. Raise `KeyTaken` if that is open."""
        run = await redone_runs.lock_replacement(self._conn, self._parent.workspace_id, run_id)
        if run.status not in RUNS.terminal:
            raise KeyTaken(run.id, run.key or "")
        subject = f"Run '{run.id}' replaces this child"
        if run.status is not RunStatus.COMPLETED or await child_jobs.load_outcome(self._conn, run.id):
            detail = f"{subject}, and has not completed. Rerun or correct it, and then rerun this parent."
            raise Conflict(detail, code="run.has_successor")
        if self._options.result and run.jobs_pruned_at:
            raise Conflict(f"{subject}, but its result has expired. Start a new run.", code="run.pruned")
        await child_keys.reuse_result(self._conn, self._parent, self._step.step_id, job_id, run.id)

    async def _has_same_input(self, earlier: Record, given: PassedInput, links: RunLinks) -> bool:
        """Return whether an earlier child had this input. Its version may have had other defaults."""
        if earlier["input_digest"] == links.input_digest:
            return True
        statement = select(job_histories.c.definition).filter_by(id=earlier["child_id"])
        definition = await query.fetch_value(self._conn, statement)
        return bool(definition and earlier["input_digest"] == digest_input(definition, given.values))

    async def _start_run(self, found: ResolvedDefinition, given: PassedInput, links: RunLinks) -> UUID:
        if links.depth > MAX_DEPTH:  # A saved definition has changed since the root started.
            detail = f"Children can be nested {MAX_DEPTH} levels deep. Use `repeat` instead of recursion."
            raise Invalid(detail, code="definition.invalid")
        request = replace(
            start.build_linked_request(self._parent, found, given, links),
            name=found.definition.name,
            trigger="parent",
            reuse=False,  # `_find_child` has applied it.
        )
        return (await start.start_run(self._conn, request)).run_id

    async def _read_input(self, job: Record) -> PassedInput:
        parent = self._parent
        source = self._step.for_each or self._options.input
        is_typed = self._options.is_typed
        if source is None:
            return PassedInput({}, InputValidation())
        spec = job["spec"]
        is_input = source == INPUT or get_input_key(source)
        with raising_invalid():
            if is_input and VALIDATED_BY not in spec:
                index = job["subject_id"].int - 1 if self._step.for_each else None
                return (await self._load_parent_input()).select(source, index, is_typed=is_typed)
            if not self._step.for_each:
                return PassedInput.from_result(
                    *await read_result(self._conn, parent, source), is_typed=is_typed
                )
            element = await large_values.load(self._conn, parent.workspace_id, spec["element"])
            snapshot = await large_values.load_snapshot(self._conn, parent.workspace_id, spec.get("snapshot"))
            if is_input:
                return PassedInput.from_part(element, snapshot, spec[VALIDATED_BY], is_typed=is_typed)
            return PassedInput.from_result(element, snapshot, is_typed=is_typed)

    async def _load_parent_input(self) -> PassedInput:
        parent = self._parent
        if self._parent_input is None:
            validation = await input_validation.load(self._conn, parent.workspace_id, parent.id)
            self._parent_input = PassedInput(await load_input(self._conn, parent), validation)
        return self._parent_input

    async def _select_workflow(
        self, job: Record, given: PassedInput
    ) -> tuple[ResolvedDefinition, PassedInput]:
        """Return the version that a job's child gets, and its input as that version reads it."""
        parent = self._parent
        name = self._options.workflow
        source = self._step.for_each or self._options.input or ""
        writer, is_copied = await find_writer(self._conn, parent, source, job["subject_id"])
        if not is_copied:
            release = await select_release(self._conn, parent.workspace_id, name, parent.release, writer)
            return await self._find_workflow(release), given
        # The parent was rerun on its release, so its children follow, whichever release wrote their input.
        found = await self._find_workflow(parent.release)
        written = (await CodeLoader(self._conn, parent.workspace_id).load(writer)).find_input_type(name)
        wanted = declare(found.definition.input_schema)
        try:
            values = (
                given.values
                if wanted.accepts(given.values)
                else Reader().read(given.values, written, wanted, "input")
            )
        except Misfit as misfit:
            raise Invalid(str(misfit), code="run.input") from None
        return found, replace(given, values=values)

    async def _find_workflow(self, release: str | None) -> ResolvedDefinition:
        if release not in self._workflows:
            where = (self._conn, self._parent.workspace_id, self._options.workflow)
            self._workflows[release] = await find_workflow(*where, release)
        return self._workflows[release]
