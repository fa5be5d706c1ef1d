# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Claim: a worker takes the jobs of one dispatch, as many as it has room for.

One transaction: lock the eligible rows in dispatch order, mark the batch in one update, remember the attempt.
What is eligible is decided in the same query, so an ineligible row never blocks those behind it.
Source: Job registry, Claiming.

The values that claimed jobs need: added to the answer of the claim, in its transaction.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from uuid import UUID

from runlane.bus import outbox
from runlane.core import names
from runlane.core.crypto import Keyring
from runlane.core.errors import NotFound
from runlane.core.secret_refs import find_secret_names
from runlane.db import locks
from runlane.db.connection import Connection, Record
from runlane.events import EVENT_CATALOG, Envelope, envelope
from runlane.events.payloads.scanning import JobStarted
from runlane.registry.definitions import connectors
from runlane.registry.jobs.staging import Delivery, StagedMember, stage
from runlane.registry.lifecycle.guards import IN_PROGRESS, PENDING, job_may
from runlane.registry.lifecycle.retry_backoff import UNCLAIMED_DELAY
from runlane.registry.lifecycle.states import JOBS, MAX_CLAIM_SIZE, JobVerb, Outcome
from runlane.registry.policies import blackouts, concurrency, exclusions, fair_share, pauses, rate_limits
from runlane.registry.policies.concurrency import Room
from runlane.tools import Toolset
from runlane.workspaces.secrets import decrypt_secrets


@dataclass(frozen=True, slots=True)
class ClaimRequest:
    """Who claims what. `claim_key` names the activity task: repeat it and get the same answer."""

    dispatch_id: UUID
    claim_key: str
    worker_id: UUID
    incarnation: UUID
    slots: int


@dataclass(frozen=True, slots=True)
class ClaimedJob:
    """One job in the worker's hand. `spec` is the target object of the tool stream."""

    job_id: UUID
    attempt: int
    spec: Mapping[str, object]


@dataclass(frozen=True, slots=True)
class ClaimAnswer:
    """The jobs of one claim; empty when nothing of the dispatch is runnable by this worker now."""

    dispatch_id: UUID
    tool_id: str | None = None
    category: str | None = None
    run_id: UUID | None = None
    options: Mapping[str, object] = field(default_factory=dict)
    """Options of the tool for every job of the batch, and the platform's: `allow`, `bound`, `deny` …"""
    connector: Mapping[str, object] | None = None
    """Manifest of a tool that is one; the host reads it again."""
    jobs: Sequence[ClaimedJob] = ()
    secrets: Mapping[str, str] = field(default_factory=dict, repr=False)
    """Values of the secrets that the options refer to, for the worker alone."""


_TOOL_SET = "t.enabled AND t.toolset = ANY(w.toolsets)"
_WORKSPACE = "(b.is_own OR (b.is_shared AND NOT j.workspace_workers_only))"
_NETWORK = "b.network_id IS NOT DISTINCT FROM j.network_id"
_NOT_PAUSED = f"NOT (b.has_pauses AND {pauses.is_paused('j.workspace_id', 'j.run_id', 'j.toolset')})"
_IN_SCOPE = f"NOT (b.has_exclusions AND {exclusions.is_excluded('j')})"
_RUNNABLE_SHAPE = "j.target_id IS NOT NULL AND j.spec IS NOT NULL"

# Calls with one key follow each other: the second one sees what the first one was given.
# A shared worker stands in the platform's network, where a workspace has no networks of its own; one that is
# bound to a network contacts nothing else.
_BEGIN = f"""
SELECT {locks.lock_sql("$2")}, d.workspace_id, d.task_queue, t.toolset, s.tool_id,
       t.timeout_s, s.closed_at IS NULL AS is_open, s.config, d.size, coalesce(n.cidrs, '{{}}') AS cidrs,
       CASE WHEN w.scope = 'shared' OR w.network_id IS NOT NULL THEN '{{}}' ELSE ws.allowed_networks END
         AS allowed_networks, w.network_id,
       EXISTS (SELECT FROM limits l WHERE {concurrency.covers("d.workspace_id", "t.toolset")}) AS is_limited,
       {exclusions.any_in("d.workspace_id")} AS has_exclusions,
       EXISTS (SELECT FROM blackout_windows b WHERE b.workspace_id = d.workspace_id) AS has_windows,
       {rate_limits.apply_in("d.workspace_id", "s.tool_id")} AS has_rates
FROM dispatches d
JOIN run_steps s ON s.run_id = d.run_id AND s.step_id = d.step_id
JOIN tools t ON t.id = s.tool_id
JOIN workspaces ws ON ws.id = d.workspace_id
LEFT JOIN workers w ON w.id = $3
LEFT JOIN internal_networks n ON n.id = w.network_id
WHERE d.id = $1
"""

# What is the same for every job of the batch is asked once, and rules of which there are none cost no job.
_CLAIM = f"""
WITH batch AS MATERIALIZED (
  SELECT s.tool_id, w.network_id, w.workspace_id = d.workspace_id AS is_own,
         w.scope = 'shared' AND ws.allow_shared AS is_shared,
         {pauses.any_in("d.workspace_id")} AS has_pauses, {exclusions.any_in("d.workspace_id")} AS has_exclusions
  FROM dispatches d
  JOIN run_steps s ON s.run_id = d.run_id AND s.step_id = d.step_id
  JOIN tools t ON t.id = s.tool_id
  JOIN workspaces ws ON ws.id = d.workspace_id
  JOIN workers w ON w.id = $2 AND w.incarnation = $3 AND w.status = 'online' AND w.deleted_at IS NULL
  WHERE d.id = $1 AND {_TOOL_SET}
    AND NOT EXISTS (SELECT FROM job_attempts a WHERE a.dispatch_id = $1 AND a.claim_key = $5)
), eligible AS (
  SELECT j.id
  FROM batch b
  JOIN jobs j ON j.tool_id = b.tool_id
  WHERE j.dispatch_id = $1 AND j.completed_at IS NULL AND {job_may(JobVerb.CLAIM, "j")}
    AND {_WORKSPACE}
    AND {_NETWORK}
    AND {_NOT_PAUSED}
    AND {_RUNNABLE_SHAPE}
    AND {_IN_SCOPE}
    AND ($6::uuid[] IS NULL OR j.id = ANY($6))
  ORDER BY j.priority, j.created_at, j.id
  LIMIT $4
  FOR UPDATE OF j SKIP LOCKED
), claimed AS (
  UPDATE jobs
  SET status = '{JOBS.target_status(JobVerb.CLAIM)}', attempt = attempt + 1, worker_id = $2,
      picked_at = clock_timestamp()
  FROM eligible
  WHERE jobs.id = eligible.id
  RETURNING jobs.id, jobs.workspace_id, jobs.run_id, jobs.step_id, jobs.tool_id, jobs.category, jobs.attempt,
            jobs.spec, jobs.target_id, jobs.priority, jobs.created_at
), remembered AS (
  INSERT INTO job_attempts (job_id, attempt, workspace_id, dispatch_id, worker_id, incarnation, claim_key)
  SELECT id, attempt, workspace_id, $1, $2, $3, $5 FROM claimed
)
SELECT * FROM claimed ORDER BY priority, created_at, id
"""

_CLAIMED_BEFORE = f"""
SELECT j.id, j.workspace_id, j.run_id, j.step_id, j.tool_id, j.category, j.attempt, j.spec,
       j.target_id
FROM job_attempts a
JOIN jobs j ON j.id = a.job_id AND j.attempt = a.attempt AND j.status = {IN_PROGRESS}
WHERE a.dispatch_id = $1 AND a.claim_key = $2 AND a.worker_id = $3 AND a.incarnation = $4
  AND a.staged_at IS NULL AND a.ended_at IS NULL
ORDER BY j.priority, j.created_at, j.id
"""

# A row that somebody holds is left to them, or to the end of the batch: the claimed rows are locked by now,
# and waiting for another while holding them is how two transactions wait for each other.
_GIVE_UP_REST = f"""
UPDATE jobs SET dispatch_id = NULL, due_at = greatest(due_at, clock_timestamp() + $2)
WHERE (id, workspace_id) IN (
  SELECT id, workspace_id FROM jobs
  WHERE dispatch_id = $1 AND completed_at IS NULL AND status = {PENDING}
  FOR UPDATE SKIP LOCKED
)
"""


async def claim(conn: Connection, request: ClaimRequest) -> ClaimAnswer:
    """Claims up to `slots` jobs of a dispatch (never more than 100), in one transaction of the caller.

    Members that are not granted lose their dispatch in the same transaction and are dispatched anew,
    uncharged; in a moment, if none was granted. No job is ever claimed twice at one attempt: the row lock
    decides, and the rows of limits that no more are in progress than there may be. Uses `jobs_dispatched`.
    """
    begun = await conn.fetchrow(_BEGIN, request.dispatch_id, request.claim_key, request.worker_id)
    if begun is None:
        return ClaimAnswer(request.dispatch_id)
    room = await _room(conn, request, begun)
    await _take_out(conn, request.dispatch_id, begun)
    shares: Mapping[UUID, int | None] | None = None
    if begun["has_rates"]:
        shares = await rate_limits.share_out(conn, begun["workspace_id"], request.dispatch_id, room.jobs or 0)
    within = None if shares is None else list(shares)
    whose = (request.dispatch_id, request.worker_id, request.incarnation)
    rows = await conn.fetch(_CLAIM, *whose, room.jobs, request.claim_key, within)
    await concurrency.count_claims(
        conn, room, begun["workspace_id"], [(row["id"], row["attempt"]) for row in rows]
    )
    if not rows:
        rows = await conn.fetch(
            _CLAIMED_BEFORE, request.dispatch_id, request.claim_key, request.worker_id, request.incarnation
        )
        if not rows:
            await conn.execute(_GIVE_UP_REST, request.dispatch_id, UNCLAIMED_DELAY)
            return ClaimAnswer(request.dispatch_id)
    else:
        await outbox.insert(conn, [_started(row, request.worker_id) for row in rows])
    if len(rows) < begun["size"]:
        await conn.execute(_GIVE_UP_REST, request.dispatch_id, timedelta(0))
    targets = [row["target_id"] for row in rows] if begun["has_exclusions"] else []
    denied = await _denied(conn, begun, targets)
    answer = _answer(request, rows, begun, denied)
    if shares is not None:
        given = await rate_limits.keep_shares(conn, shares, [(row["id"], row["attempt"]) for row in rows])
        answer = replace(answer, jobs=[_paced(job, given) for job in answer.jobs])
    if begun["toolset"] != Toolset.CONTAINER:
        return answer
    return replace(answer, connector=await connectors.get_manifest(conn, begun["tool_id"]))


async def _denied(
    conn: Connection, begun: Record, targets: Sequence[UUID]
) -> Mapping[UUID | None, list[str]]:
    if not targets:
        return {}
    return await exclusions.denied(conn, begun["workspace_id"], targets, begun["network_id"])


async def _take_out(conn: Connection, dispatch_id: UUID, begun: Record) -> None:
    """Takes what is excluded, or may not begin now, out of a batch."""
    if begun["has_exclusions"]:
        await exclusions.skip_dispatched(conn, dispatch_id)
    if begun["has_windows"]:
        await blackouts.hold_dispatched(conn, begun["workspace_id"], dispatch_id)


async def _room(conn: Connection, request: ClaimRequest, begun: Record) -> Room:
    """How many jobs the claim may take: as the worker, the server, limits and the workspace's share allow."""
    if not begun["is_open"]:  # its step was cancelled, and the rest of its jobs will be
        return Room(jobs=0)
    workspace_id, toolset, queue = begun["workspace_id"], begun["toolset"], begun["task_queue"]
    room = await concurrency.room_to_claim(conn, workspace_id, toolset) if begun["is_limited"] else Room()
    most = max(0, min(request.slots, MAX_CLAIM_SIZE, MAX_CLAIM_SIZE if room.jobs is None else room.jobs))
    if most and queue == names.shared_scan_queue(toolset):
        use = await fair_share.use_to_claim(
            conn, fair_share.Sharer(workspace_id, toolset), request.dispatch_id
        )
        most = most if use.may_claim else 0
    return replace(room, jobs=most)


def _answer(
    request: ClaimRequest,
    rows: Sequence[Record],
    begun: Record,
    denied: Mapping[UUID | None, list[str]],
) -> ClaimAnswer:
    first = rows[0]
    networks = [*begun["allowed_networks"], *begun["cidrs"]]
    options = {
        **begun["config"],
        "allow": [str(network) for network in networks],
        "bound": begun["network_id"] is not None,
        "deny": denied.get(None, []),
        "timeout_s": begun["timeout_s"],
    }
    return ClaimAnswer(
        dispatch_id=request.dispatch_id,
        tool_id=first["tool_id"],
        category=first["category"],
        run_id=first["run_id"],
        options=options,
        jobs=[
            ClaimedJob(row["id"], row["attempt"], _spec(row, denied.get(row["target_id"]))) for row in rows
        ],
    )


def _paced(job: ClaimedJob, shares: Mapping[UUID, int]) -> ClaimedJob:
    """The job with what it may send a second; without a rate it is told nothing."""
    share = shares.get(job.job_id)
    return job if share is None else replace(job, spec={**job.spec, "rate_per_s": share})


def _spec(row: Record, denied: list[str] | None) -> Mapping[str, object]:
    """The target object of a job, with what is excluded for its target alone."""
    spec: Mapping[str, object] = row["spec"]
    return {**spec, "deny": denied} if denied else spec


def _started(row: Record, worker_id: UUID) -> Envelope:
    return envelope(
        EVENT_CATALOG.job.started,
        JobStarted(
            job_id=row["id"],
            run_id=row["run_id"],
            step_id=row["step_id"],
            tool_id=row["tool_id"],
            attempt=row["attempt"],
            worker_id=worker_id,
        ),
        workspace_id=row["workspace_id"],
        subject=names.job_subject(row["id"]),
        ordinal=row["attempt"],
    )


async def with_secrets(
    conn: Connection, keyring: Keyring, request: ClaimRequest, answer: ClaimAnswer
) -> ClaimAnswer:
    """The answer with the values that its options refer to; no statement if they refer to none.

    If a secret was removed since the run began, the jobs fail here and now, as `fatal` with the code
    `secret.unknown`, and nothing is answered.

    Raises:
        NotFound: `dispatch.not_found`, the run was deleted in between.
        Unavailable: `secret.no_key`; the claim is undone, and the jobs wait uncharged.
        Defect: `secret.broken`.
    """
    wanted = find_secret_names(answer.options)
    if not (wanted and answer.jobs):
        return answer
    workspace_id = await conn.fetchval(
        "SELECT workspace_id FROM dispatches WHERE id = $1", request.dispatch_id
    )
    if workspace_id is None:
        raise NotFound("no such dispatch", code="dispatch.not_found")
    revealed = await decrypt_secrets(conn, keyring, workspace_id, wanted)
    if not revealed.missing:
        return replace(answer, secrets=revealed.values)
    await stage(conn, _failed(request, answer, revealed.missing))
    return ClaimAnswer(request.dispatch_id)


def _failed(request: ClaimRequest, answer: ClaimAnswer, missing: Collection[str]) -> Delivery:
    error = f"secret.unknown: not there any more: {', '.join(missing)}"
    members = [
        StagedMember(
            job.job_id, job.attempt, Outcome.FATAL, error, complete=False, reachable=False, coverage={}
        )
        for job in answer.jobs
    ]
    return Delivery(request.worker_id, request.incarnation, request.dispatch_id, members)
