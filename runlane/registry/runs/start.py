"""A request to start a run, done once per Idempotency-Key.

A run begins as rows: the run, its steps, the root steps' jobs and the command that starts its workflow.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final
from uuid import UUID

from runlane.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.core import names
from runlane.core.errors import Conflict, Invalid, NotFound
from runlane.db import idempotency, locks
from runlane.db.commands import write_start
from runlane.db.connection import Connection
from runlane.db.idempotency import Answer, IdempotentRequest
from runlane.registry.definitions.model import Definition
from runlane.registry.definitions.profiles import require_secrets, with_profiles
from runlane.registry.definitions.service import find_definition
from runlane.registry.jobs import admission
from runlane.registry.lifecycle.states import RUNS, Priority, RunStatus
from runlane.registry.policies import pauses
from runlane.registry.policies.rate_limits import check_rates_sufficient
from runlane.registry.targets.selection import (
    TargetSelection,
    TargetSource,
    find_groups,
    find_missing_targets,
    source_from_selection,
)


@dataclass(frozen=True, slots=True)
class StartRun:
    """What to start, for whom, on what."""

    workspace_id: UUID
    definition: Definition
    target_ids: Sequence[UUID]
    """Targets that must be there."""
    name: str
    priority: Priority = Priority.NORMAL
    kind: str = "workflow"
    created_by: str | None = None
    trigger: str = "request"
    schedule_id: UUID | None = None
    definition_id: UUID | None = None
    definition_version: int | None = None
    project_id: UUID | None = None
    hops: int = 0
    source: TargetSource | None = None
    """Where the targets come from; None: those that must be there."""


@dataclass(frozen=True, slots=True)
class StartedRun:
    """The run that was written, and how many of its jobs wait already."""

    run_id: UUID
    jobs: int


_RUN = """
INSERT INTO job_histories
  (workspace_id, name, kind, definition, priority, created_by, trigger, schedule_id, definition_id,
   definition_version, hops, project_id)
VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12)
RETURNING id
"""

# One more than there may be shows that there are too many.
_INSERT_TARGETS = """
{taken}INSERT INTO run_targets (workspace_id, run_id, target_id, is_new)
SELECT $1::uuid, $2::uuid, source.target_id, true FROM ({query}) source LIMIT {most} + 1
"""

_COUNT_ADDRESSES = """
SELECT coalesce(sum(1::bigint << (CASE family(t.value::cidr) WHEN 4 THEN 32 ELSE 128 END
                                  - masklen(t.value::cidr))), 0)
FROM run_targets r JOIN targets t ON t.id = r.target_id AND t.kind = 'cidr'
WHERE r.run_id = $1
"""

_INSERT_STEPS = """
INSERT INTO run_steps (workspace_id, run_id, step_id, position, name, tool_id, config, tolerance)
SELECT $1, $2, u.* FROM unnest($3::text[], $4::int[], $5::text[], $6::text[], $7::jsonb[], $8::text[]) u
"""

_INSERT_NEEDS = """
INSERT INTO run_needs (workspace_id, run_id, step_id, needs)
SELECT DISTINCT $1::uuid, $2::uuid, u.* FROM unnest($3::text[], $4::text[]) u
"""

_OPEN_RUNS = """
SELECT w.max_open_runs AS most,
       (SELECT count(*)::int FROM job_histories h WHERE h.workspace_id = w.id AND h.closed_at IS NULL) AS open
FROM workspaces w WHERE w.id = $1
"""

_LOCK_MARGIN = 50
"""More than requests are under way at once."""

NO_TARGET = "run.no_target"
"""Code of a run about nothing."""

MAX_TARGETS = 100_000
"""Of one run."""

MAX_ADDRESSES = 16_384
"""Addresses of all networks among the targets of one run: each becomes an asset."""

MAX_INLINE_JOBS = 1_000
"""Jobs after which the rest is left to the workflow: a request of a few kilobytes may ask for 100,000."""

RELAY_DELAY_S = 1.0
"""The relay leaves a fresh start to the process that wrote it for this long."""


async def start_run(conn: Connection, request: StartRun) -> StartedRun:
    """Writes a run in one transaction of the caller.

    Root steps are opened, and jobs of theirs are admitted here while these are few, so that the workflow's
    first act is to dispatch.

    Raises:
        Invalid: there is no target (`run.no_target`), or too much of it (`run.too_large`); a step names
            a profile that is not there (`config_profile.unknown`), or a secret (`secret.unknown`); a rate
            leaves its jobs too little time (`rate.too_low`).
        NotFound: a target is not in this workspace.
        Conflict: `run.too_many_open`, the workspace has as many open runs as it may.
    """
    run_id = await write_run(conn, request)
    jobs = 0
    for step in request.definition.steps:
        if not step.needs:
            await admission.open_step(conn, run_id, step.step_id)
            if jobs < MAX_INLINE_JOBS:
                jobs += (await admission.admit_chunk(conn, run_id, step.step_id)).jobs
    await write_start(conn, request.workspace_id, run_id, delay_s=RELAY_DELAY_S)
    return StartedRun(run_id, jobs)


async def write_run(conn: Connection, request: StartRun, *, is_sending: bool = True) -> UUID:
    """Writes a run whose steps all wait; the caller opens some and writes the start command.

    What the steps' profiles say now is what the run keeps. One that sends nothing, since its results are
    there, needs no secret, no rate and no room among the open runs.

    Raises:
        Invalid, NotFound, Conflict: as `start_run`.
    """
    if is_sending:
        request = await _equipped(conn, request)
    run_id: UUID = await conn.fetchval(
        _RUN,
        request.workspace_id,
        request.name,
        request.kind,
        request.definition.as_json(),
        request.priority.rank,
        request.created_by,
        request.trigger,
        request.schedule_id,
        request.definition_id,
        request.definition_version,
        request.hops,
        request.project_id,
    )
    await _write_targets(conn, run_id, request)
    await _write_steps(conn, run_id, request)
    if is_sending:
        await check_rates_sufficient(conn, request.workspace_id, run_id, request.definition)
    return run_id


async def _equipped(conn: Connection, request: StartRun) -> StartRun:
    """The request with the options of profiles, if there is what its steps need to scan."""
    await _check_open_run_limit(conn, request.workspace_id)
    definition = await with_profiles(conn, request.workspace_id, request.definition)
    await require_secrets(conn, request.workspace_id, definition)
    return replace(request, definition=definition)


async def _write_targets(conn: Connection, run_id: UUID, request: StartRun) -> None:
    if await find_missing_targets(conn, request.workspace_id, request.target_ids):
        raise NotFound("a target is not in this workspace", code="target.not_found")
    source = request.source or source_from_selection(TargetSelection(targets=request.target_ids))
    taken = f"WITH taken AS ({source.cte})\n" if source.cte else ""
    statement = _INSERT_TARGETS.format(taken=taken, query=source.query, most=MAX_TARGETS)
    written = await conn.execute(statement, request.workspace_id, run_id, *source.values)
    count = int(written.rpartition(" ")[2])
    if not count:
        raise Invalid("a run needs at least one target", code=NO_TARGET, fields={"targets": "empty"})
    if count > MAX_TARGETS:
        raise _too_large(f"a run has at most {MAX_TARGETS} targets")
    if await conn.fetchval(_COUNT_ADDRESSES, run_id) > MAX_ADDRESSES:
        raise _too_large(f"the networks of one run have at most {MAX_ADDRESSES} addresses together")
    await admission.prepare_targets(conn, run_id)


def _too_large(detail: str) -> Invalid:
    return Invalid(detail, code="run.too_large", fields={"targets": detail})


async def _check_open_run_limit(conn: Connection, workspace_id: UUID) -> None:
    """Refuses a run too many. Starts follow each other once there is room for few more only."""
    open_runs = await conn.fetchrow(_OPEN_RUNS, workspace_id)
    if open_runs is not None and open_runs["most"] - open_runs["open"] <= _LOCK_MARGIN:
        await locks.lock(conn, f"starts/{workspace_id}")
        open_runs = await conn.fetchrow(_OPEN_RUNS, workspace_id)
    if open_runs is not None and open_runs["open"] >= open_runs["most"]:
        detail = f"{open_runs['open']} runs of the workspace are open, and {open_runs['most']} may be"
        raise Conflict(detail, code="run.too_many_open")


async def _write_steps(conn: Connection, run_id: UUID, request: StartRun) -> None:
    steps = request.definition.steps
    await conn.execute(
        _INSERT_STEPS,
        request.workspace_id,
        run_id,
        [step.step_id for step in steps],
        list(range(len(steps))),
        [step.name for step in steps],
        [step.tool_id for step in steps],
        [dict(step.config) for step in steps],
        [step.tolerance for step in steps],
    )
    edges = [(step.step_id, need) for step in steps for need in step.needs]
    if edges:
        await conn.execute(
            _INSERT_NEEDS,
            request.workspace_id,
            run_id,
            [edge[0] for edge in edges],
            [edge[1] for edge in edges],
        )


ROUTE: Final = "POST /v1/runs"
ACCEPTED: Final = 202


@dataclass(frozen=True, slots=True)
class RunRequest:
    """What a caller asks to run. `definition` is the name of a saved or built-in one, or a definition."""

    workspace_id: UUID
    definition: str | Mapping[str, object]
    targets: Sequence[UUID]
    name: str | None
    priority: Priority
    config: Mapping[str, Mapping[str, object]]
    created_by: str
    groups: Sequence[str] = ()
    """By name or id."""
    tags: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class AcceptedRun:
    """The answer, and the run that was written for it; None when the answer was given before."""

    stored: Answer
    started: StartRun | None


async def accept_run(conn: Connection, request: RunRequest, key: IdempotentRequest | None) -> AcceptedRun:
    """Writes a run in the transaction of the caller, or repeats the answer of the same request.

    Raises:
        Invalid: `definition.*`, `run.no_target`, `run.too_large`, `idempotency.body_mismatch`.
        NotFound: `group.not_found`, `target.not_found`, in particular a target of another workspace.
        InFlight: the same request is being worked on.
    """
    if key is not None and (stored := await idempotency.begin(conn, key)):
        return AcceptedRun(stored, started=None)
    start = await resolve_request(conn, request)
    started = await start_run(conn, start)
    stored = Answer(ACCEPTED, {"run_id": str(started.run_id), "status": str(RunStatus.ACCEPTED)})
    if key is not None:
        await idempotency.finish(conn, key, stored)
    return AcceptedRun(stored, started=start)


async def resolve_request(conn: Connection, request: RunRequest) -> StartRun:
    """What a request asks to start: the definition is found, and the options are laid over it.

    Raises:
        Invalid: `definition.*`.
        NotFound: `group.not_found`.
    """
    groups = await find_groups(conn, request.workspace_id, request.groups)
    found = await find_definition(conn, request.workspace_id, request.definition)
    definition = found.definition.with_config(request.config)
    return StartRun(
        workspace_id=request.workspace_id,
        definition=definition,
        target_ids=request.targets,
        name=request.name or definition.name,
        priority=request.priority,
        created_by=request.created_by,
        definition_id=found.definition_id,
        definition_version=found.version,
        source=source_from_selection(TargetSelection(request.targets, groups, request.tags)),
    )


async def resume_run(conn: Connection, workspace_id: UUID, run_id: UUID, audit: AuditContext) -> RunStatus:
    """Lifts the pause of an open run and writes the command that starts its workflow; returns its status.

    Harmless when it is not paused and its workflow runs: the start is then a no-op.

    Raises:
        NotFound: `run.not_found`.
        Conflict: `run.closed`.
    """
    status = await conn.fetchval(
        "SELECT status FROM job_histories WHERE workspace_id = $1 AND id = $2 FOR NO KEY UPDATE",
        workspace_id,
        run_id,
    )
    if status is None:
        raise NotFound("no such run", code="run.not_found")
    if status in RUNS.terminal:
        raise Conflict(f"the run is {status} already", code="run.closed")
    await pauses.end_run_pause(conn, workspace_id, run_id, audit)
    command_id = await write_start(conn, workspace_id, run_id)
    subject = names.run_subject(run_id)
    deed = AuditEntry(AuditAction.RUN_RESUME, workspace_id, subject, ordinal=str(command_id), run_id=run_id)
    await record_audit(conn, audit, deed)
    return RunStatus(status)
