# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Job claiming: a scan worker that has received a batch from Temporal takes ownership of its jobs.

One statement locks the eligible jobs in dispatch order, marks them in progress and records their attempts.
Eligibility is part of that statement, so an ineligible job never blocks the jobs behind it.

Source: job registry specification, "Claiming".
"""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import lru_cache
from typing import Any, NamedTuple
from uuid import UUID

from sqlalchemy import bindparam, select

from runlane.bridge.bus import outbox
from runlane.bridge.events import EVENT_CATALOG, TEMPLATE_ID, EventTemplate, TemplatedEvent, envelope
from runlane.bridge.events.payloads.scanning import JobStarted
from runlane.core import names
from runlane.core.crypto import Keyring
from runlane.core.errors import Forbidden
from runlane.core.outcomes import Outcome
from runlane.db import locks, query
from runlane.db.connection import Connection, Record
from runlane.db.crud import require_found
from runlane.db.lookups import lookup_sql
from runlane.db.tables import dispatches
from runlane.inventory.merging.assets import list_known_names
from runlane.registry.definitions import connectors
from runlane.registry.lifecycle.guards import IN_PROGRESS, PENDING, job_allows_sql
from runlane.registry.lifecycle.retry_backoff import UNCLAIMED_DELAY
from runlane.registry.lifecycle.states import JOBS, MAX_CLAIM_SIZE, JobVerb
from runlane.registry.policies import blackouts, exclusions, fair_share, pauses, rate_limits
from runlane.registry.policies.logins import has_login
from runlane.registry.scan_jobs.staging import JobOutcome, ResultSubmission, stage_results
from runlane.registry.scan_jobs.web_context import get_web_context
from runlane.scanning.catalog import TOOLS
from runlane.scanning.tools import Category
from runlane.scanning.tools.connectors.manifest import read_manifest
from runlane.scanning.tools.login_sites import LoginSites, list_credential_headers
from runlane.scanning.tools.targets import TargetKind
from runlane.workspaces.secrets import decrypt_secrets
from runlane_sdk._engine.secret_refs import find_secret_names


@dataclass(frozen=True, slots=True)
class ClaimRequest:
    """A scan worker's request to claim jobs.

    `claim_key` identifies the Temporal activity task. Repeating a request with the same key returns the same
    jobs.
    """

    dispatch_id: UUID
    claim_key: str
    worker_id: UUID
    incarnation: UUID
    slots: int
    task_queues: Collection[str] | None = None
    """The task queues that the worker serves, or None to skip that check."""


class ClaimedJobRow(NamedTuple):
    """A job that has been assigned to a scan worker. `spec` is the tool's input, such as the host to scan."""

    job_id: UUID
    attempt: int
    spec: Mapping[str, object]


@dataclass(frozen=True, slots=True)
class ClaimResult:
    """The jobs that a worker claimed. Empty if the worker cannot run any job of the batch now."""

    dispatch_id: UUID
    tool_id: str | None = None
    category: str | None = None
    run_id: UUID | None = None
    options: Mapping[str, object] = field(default_factory=dict)
    """The step's tool options, overridden by the platform's `allow`, `bound`, `deny` and `timeout_s`."""
    connector: Mapping[str, object] | None = None
    """The manifest, if the tool is a connector. The worker validates it again."""
    jobs: Sequence[ClaimedJobRow] = ()
    secrets: Mapping[str, str] = field(default_factory=dict, repr=False)
    """Values of the secrets that the options refer to. They are sent only to the worker."""
    workspace_id: UUID | None = None


# The advisory lock serializes claims with the same key, so a retry sees the first claim's jobs. The
# workspace's allowed networks apply neither to shared workers, which run in the platform's network, nor to
# workers bound to an internal network.
_LOAD_CONTEXT = f"""
SELECT {locks.lock_sql("$claim_key")}, d.workspace_id, d.task_queue, t.toolset, s.tool_id,
       t.timeout_s, s.closed_at IS NULL AS is_open, s.config, d.size, coalesce(n.cidrs, '{{}}') AS cidrs,
       CASE WHEN w.tenancy = 'shared' OR w.network_id IS NOT NULL THEN '{{}}' ELSE ws.allowed_networks END
         AS allowed_networks, w.network_id, ws.authorities,
       {exclusions.exists_sql("d.workspace_id", "d.run_id")} AS has_exclusions,
       {blackouts.exists_sql("d.workspace_id")} AS has_windows,
       {rate_limits.applies_sql("d.workspace_id", "d.run_id", "s.tool_id")} AS has_rates,
       (SELECT h.is_exact FROM job_histories h WHERE h.id = d.run_id) AS is_exact
FROM dispatches d
JOIN run_steps s ON s.run_id = d.run_id AND s.step_id = d.step_id
JOIN tools t ON t.id = s.tool_id
JOIN workspaces ws ON ws.id = d.workspace_id
LEFT JOIN workers w ON w.id = $worker_id
LEFT JOIN internal_networks n ON n.id = w.network_id
WHERE d.id = $dispatch_id
"""

# Batch-wide conditions are evaluated once, so pauses and exclusions cost nothing per job unless some exist.
_CLAIM = f"""
WITH batch AS MATERIALIZED (
  SELECT s.tool_id, w.version, w.network_id, w.workspace_id = d.workspace_id AS is_own,
         w.tenancy = 'shared' AND ws.allow_shared AS is_shared,
         {pauses.exists_sql("d.workspace_id")} AS has_pauses,
         {exclusions.exists_sql("d.workspace_id", "d.run_id")} AS has_exclusions
  FROM dispatches d
  JOIN run_steps s ON s.run_id = d.run_id AND s.step_id = d.step_id
  JOIN tools t ON t.id = s.tool_id
  JOIN workspaces ws ON ws.id = d.workspace_id
  JOIN workers w ON w.id = $2 AND w.incarnation = $3 AND w.status = 'online' AND w.deleted_at IS NULL
  WHERE d.id = $1 AND t.enabled AND t.toolset = ANY(w.toolsets)
    AND NOT EXISTS (SELECT FROM job_attempts a WHERE a.dispatch_id = $1 AND a.claim_key = $5)
), eligible AS (
  SELECT j.id, j.spec #>> '{{digests,2}}' <> b.version AS is_other_release
  FROM batch b
  JOIN jobs j ON j.tool_id = b.tool_id
  WHERE j.dispatch_id = $1 AND j.completed_at IS NULL AND {job_allows_sql(JobVerb.CLAIM, "j")}
    AND (b.is_own OR (b.is_shared AND NOT j.workspace_workers_only))
    AND b.network_id IS NOT DISTINCT FROM j.network_id
    AND NOT (b.has_pauses AND {pauses.is_paused_sql("j.workspace_id", "j.run_id", "j.toolset")})
    AND j.target_id IS NOT NULL AND j.spec IS NOT NULL
    AND NOT (b.has_exclusions AND {exclusions.is_excluded_sql("j")})
    AND ($6::uuid[] IS NULL OR j.id = ANY($6))
  ORDER BY j.priority, j.created_at, j.id
  LIMIT $4
  FOR UPDATE OF j SKIP LOCKED
), claimed AS (
  UPDATE jobs
  SET status = '{JOBS.target_status(JobVerb.CLAIM)}', attempt = attempt + 1, worker_id = $2,
      picked_at = clock_timestamp(),
      spec = CASE WHEN is_other_release THEN jsonb_set(spec, '{{digests,1}}', to_jsonb(text '')) ELSE spec END
  FROM eligible
  WHERE jobs.id = eligible.id
  RETURNING jobs.id, jobs.workspace_id, jobs.run_id, jobs.step_id, jobs.tool_id, jobs.category, jobs.attempt,
            jobs.spec, jobs.target_id, jobs.priority, jobs.created_at
), attempts AS (
  INSERT INTO job_attempts (job_id, attempt, workspace_id, dispatch_id, worker_id, incarnation, claim_key)
  SELECT id, attempt, workspace_id, $1, $2, $3, $5 FROM claimed
)
SELECT * FROM claimed ORDER BY priority, created_at, id
"""

# A stored address may have a new owner. Unless this run has seen one of a job's hosts there within a day, the
# worker asks DNS first. An alias gets only addresses that its run has seen, but a rerun copies them.
_UNCONFIRMED = f"""
SELECT j.id, array_agg(a.value ORDER BY a.missed, a.id <> j.asset_id)
FROM unnest($2::uuid[]) wanted, {lookup_sql("jobs", "id = wanted")} j,
  {lookup_sql("job_histories", "id = j.run_id")} h,
  LATERAL (SELECT j.asset_id UNION SELECT jsonb_array_elements_text(j.spec -> 'shared_with')::uuid) x (id),
  {lookup_sql("assets", "id = x.id")} a
WHERE j.workspace_id = $1
GROUP BY j.id
HAVING NOT bool_or(pg_input_is_valid(a.value, 'inet') OR j.retry_of IS NULL AND a.missed = 0 AND (
  a.addresses = '{{}}' AND a.records ? 'CNAME'
  OR a.last_seen >= greatest(h.created_at, statement_timestamp() - interval '1 day')
    AND (j.spec ->> 'address')::inet = ANY (a.addresses)))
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

# Waiting for a locked job while holding the claimed ones could deadlock. Skipped jobs are handled by the
# transaction that holds them, or when the batch ends.
_RELEASE_UNCLAIMED = f"""
UPDATE jobs SET dispatch_id = NULL, due_at = greatest(due_at, clock_timestamp() + $2)
WHERE (id, workspace_id) IN (
  SELECT id, workspace_id FROM jobs
  WHERE dispatch_id = $1 AND completed_at IS NULL AND status = {PENDING}
  FOR UPDATE SKIP LOCKED
)
"""

_DISPATCH_WORKSPACE = select(dispatches.c.workspace_id).where(dispatches.c.id == bindparam("dispatch_id"))


async def claim_jobs(conn: Connection, request: ClaimRequest) -> ClaimResult:
    """Assign up to `request.slots` jobs (at most 100) of one batch to the scan worker that asks for them.

    The batch's other jobs are requeued without using up a retry. They are requeued at once if the worker got
    at least one job, and after a short delay otherwise.

    Runs in the caller's transaction, where row locks prevent duplicate assignments.

    Raises:
        Forbidden: `worker.queue` if the worker does not serve the batch's task queue.
    """
    # Uses the index jobs_dispatched.
    ids = {"dispatch_id": request.dispatch_id, "worker_id": request.worker_id}
    context = await query.fetch_record(conn, _LOAD_CONTEXT, **ids, claim_key=request.claim_key)
    if context is None:
        return ClaimResult(request.dispatch_id)
    workspace_id, dispatch_id = context["workspace_id"], request.dispatch_id
    if request.task_queues is not None:
        require_queue(dispatch_id, context["task_queue"], request.task_queues)
    max_jobs = await _get_capacity(conn, request, context)
    if context["has_exclusions"]:
        await exclusions.skip_dispatched(conn, dispatch_id)
    if context["has_windows"]:
        await blackouts.defer_dispatched_jobs(conn, workspace_id, dispatch_id)
    shares: Mapping[UUID, int | None] | None = None
    if context["has_rates"]:
        shares = await rate_limits.allocate_shares(conn, workspace_id, dispatch_id, max_jobs)
    allowed_ids = None if shares is None else list(shares)
    claimant = (request.worker_id, request.incarnation)
    rows = await conn.fetch(_CLAIM, dispatch_id, *claimant, max_jobs, request.claim_key, allowed_ids)
    if rows:
        await outbox.insert(conn, [_build_started_event(row, request.worker_id) for row in rows])
    return await _finish_claim(conn, request, context, rows, shares)


async def _finish_claim(
    conn: Connection,
    request: ClaimRequest,
    context: Record,
    rows: Sequence[Record],
    shares: Mapping[UUID, int | None] | None,
) -> ClaimResult:
    """Build the response to a worker that has claimed the jobs in `rows`, and requeue the rest of the batch.

    When a worker repeats a request, `rows` is empty. The response then lists the jobs that the worker claimed
    the first time.
    """
    dispatch_id, claimant = request.dispatch_id, (request.worker_id, request.incarnation)
    if not rows:
        rows = await conn.fetch(_CLAIMED_BEFORE, dispatch_id, request.claim_key, *claimant)
    if not rows:
        await conn.execute(_RELEASE_UNCLAIMED, dispatch_id, UNCLAIMED_DELAY)
        return ClaimResult(dispatch_id)
    if len(rows) < context["size"]:
        await conn.execute(_RELEASE_UNCLAIMED, dispatch_id, timedelta(0))
    granted: Mapping[UUID, int] = {}
    if shares is not None:
        granted = await rate_limits.record_shares(conn, shares, [(row["id"], row["attempt"]) for row in rows])
    return await _build_result(conn, dispatch_id, context, rows, granted)


def require_queue(dispatch_id: UUID, task_queue: str, served_queues: Collection[str]) -> None:
    """Raise `Forbidden` unless a batch's task queue is among those that the worker serves."""
    if task_queue not in served_queues:
        raise Forbidden(
            f"This worker cannot claim job batch '{dispatch_id}', because the batch is on a task queue that "
            "is not assigned to the worker.",
            code="worker.queue",
        )


async def _get_capacity(conn: Connection, request: ClaimRequest, context: Record) -> int:
    """Return how many jobs a worker may claim now.

    The number is limited by its free slots, `MAX_CLAIM_SIZE` and the workspace's fair share of the shared
    workers.
    """
    if not context["is_open"]:  # The step was cancelled, and its remaining jobs are about to be.
        return 0
    max_jobs = max(0, min(request.slots, MAX_CLAIM_SIZE))
    if max_jobs and context["task_queue"] == names.shared_scan_queue(context["toolset"]):
        key = fair_share.ShareKey(context["workspace_id"], context["toolset"])
        usage = await fair_share.lock_shared_usage(conn, key, request.dispatch_id)
        return max_jobs if usage.may_claim else 0
    return max_jobs


async def _build_result(
    conn: Connection, dispatch_id: UUID, context: Record, rows: Sequence[Record], shares: Mapping[UUID, int]
) -> ClaimResult:
    tool_id, network_id = context["tool_id"], context["network_id"]
    denied: Mapping[UUID | None, list[str]] = {}
    if context["has_exclusions"]:
        denied = await exclusions.get_deny_lists(
            conn, context["workspace_id"], rows[0]["run_id"], [row["id"] for row in rows], network_id
        )
    options = {
        **context["config"],
        "allow": [str(network) for network in (*context["allowed_networks"], *context["cidrs"])],
        "bound": network_id is not None,
        "deny": denied.get(None, []),
        "timeout_s": min(context["timeout_s"], context["config"].get("timeout_s") or math.inf),
    }
    if context["authorities"] and tool_id in TOOLS and "authorities" in TOOLS[tool_id].runner.schema:
        options["authorities"] = f"{context['authorities']}\n{options.get('authorities') or ''}"
    known = await _list_known_names(conn, context, rows) if rows[0]["category"] == Category.SUBDOMAINS else {}
    named = [row["id"] for row in rows if row["spec"].get("address") not in (None, row["spec"].get("host"))]
    unconfirmed = dict(
        map(tuple, await conn.fetch(_UNCONFIRMED, context["workspace_id"], named) if named else ())
    )
    manifest = None if tool_id in TOOLS else await connectors.get_manifest(conn, tool_id)
    tool = TOOLS.get(tool_id) or read_manifest(manifest).tool()
    web = await get_web_context(conn, context["workspace_id"], tool, [row["id"] for row in rows])
    jobs = []
    for row in rows:
        spec = row["spec"] | web.get(row["id"], {})
        for name in ("shared_with", "deferred", "digests"):  # Only the server needs them.
            spec.pop(name, None)
        if row["id"] in denied:
            spec["deny"] = denied[row["id"]]
        if (zone := spec.pop("zone", None)) and "domain" in spec:
            spec["domain"] = zone
        if context["is_exact"] or spec.get("is_exact"):
            spec |= {"is_exact": True, "domain": None}
        if row["id"] in known:
            spec["known_names"] = known[row["id"]]
        if row["id"] in unconfirmed:
            spec["unconfirmed"] = unconfirmed[row["id"]]
        if row["id"] in shares:
            spec["rate_per_s"] = shares[row["id"]]
        jobs.append(ClaimedJobRow(row["id"], row["attempt"], spec))
    if has_login(tool_id, options):
        jobs = _restrict_credentials(jobs, options)
    return ClaimResult(
        dispatch_id,
        tool_id,
        rows[0]["category"],
        rows[0]["run_id"],
        options,
        manifest,
        jobs,
        workspace_id=context["workspace_id"],
    )


def _restrict_credentials(jobs: Sequence[ClaimedJobRow], options: Mapping[str, Any]) -> list[ClaimedJobRow]:
    """Tell each job which headers hold credentials, and over which schemes its service may get them."""
    headers = list_credential_headers(options)
    sites = LoginSites.parse(options.get("login_sites"))
    restricted = []
    for job in jobs:
        spec: dict[str, Any] = {**job.spec, "login_headers": headers}
        spec["login_schemes"] = sites.list_schemes(spec["host"], spec["port"])
        restricted.append(job._replace(spec=spec))
    return restricted


async def _list_known_names(
    conn: Connection, context: Record, rows: Sequence[Record]
) -> dict[UUID, list[str]]:
    """Return, by job ID, the names whose absence a subdomain job is to report."""
    ids, known, whole = (conn, context["workspace_id"], rows[0]["run_id"]), {}, {}
    for row in rows:
        spec = row["spec"]
        if spec["kind"] == TargetKind.DOMAIN and (context["is_exact"] or spec.get("is_exact")):
            known[row["id"]] = [spec["host"]]
        elif "zone" in spec:
            known[row["id"]] = (await list_known_names(*ids, [row["target_id"]], spec["zone"]))[
                row["target_id"]
            ]
        else:
            whole[row["id"]] = row["target_id"]
    names = await list_known_names(*ids, list(whole.values())) if whole else {}
    return known | {job_id: names[target_id] for job_id, target_id in whole.items() if target_id in names}


def _build_started_event(row: Record, worker_id: UUID) -> TemplatedEvent:
    template = _build_started_template(
        row["workspace_id"], row["run_id"], row["step_id"], row["tool_id"], row["attempt"], worker_id
    )
    return TemplatedEvent(template, (row["id"],))


@lru_cache
def _build_started_template(
    workspace_id: UUID, run_id: UUID, step_id: str, tool_id: str, attempt: int, worker_id: UUID
) -> EventTemplate:
    payload = JobStarted(
        job_id=TEMPLATE_ID,
        run_id=run_id,
        step_id=step_id,
        tool_id=tool_id,
        attempt=attempt,
        worker_id=worker_id,
    )
    subject = names.job_subject(TEMPLATE_ID)
    example = envelope(EVENT_CATALOG.job.started, payload, workspace_id=workspace_id, subject=subject)
    return EventTemplate(example, ("job_id",), attempt)


async def attach_secrets(
    conn: Connection, keyring: Keyring, request: ClaimRequest, result: ClaimResult
) -> ClaimResult:
    """Add secret values, such as API keys, to the jobs that a worker has just claimed.

    The jobs' tool options say which secrets are needed. Call this in the transaction that claimed the jobs.
    If a secret has been deleted since the run started, the jobs fail permanently and the result contains no
    jobs.

    Raises:
        NotFound: `dispatch.not_found`, if the run has just been deleted.
        Unavailable: `secret.no_key`, if the decryption key is missing. After the rollback, the jobs are
            pending again and have not used up a retry.
        Defect: `secret.broken` if a stored secret is corrupt.
    """
    secret_names = find_secret_names(result.options)
    if not (secret_names and result.jobs):
        return result
    owner = await query.fetch_value(conn, _DISPATCH_WORKSPACE, dispatch_id=request.dispatch_id)
    workspace_id = require_found(owner, "dispatch", request.dispatch_id)
    revealed = await decrypt_secrets(conn, keyring, workspace_id, secret_names)
    if not revealed.missing:
        return replace(result, secrets=revealed.values)
    await stage_results(conn, _build_failure(request, result, revealed.missing))
    return ClaimResult(request.dispatch_id)


def _build_failure(request: ClaimRequest, result: ClaimResult, missing: Collection[str]) -> ResultSubmission:
    error = f"secret.unknown: Recreate these deleted secrets and rerun the job: {', '.join(missing)}"
    members = [
        JobOutcome(
            job.job_id, job.attempt, Outcome.FATAL, error, complete=False, reachable=False, coverage={}
        )
        for job in result.jobs
    ]
    return ResultSubmission(request.worker_id, request.incarnation, request.dispatch_id, members)
