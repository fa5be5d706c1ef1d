# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Rate limits: caps on packets or requests per second for the hosts of a scope, or for a run.

A limit applies across all workers. When a worker claims a job, the job is granted a share of the limit, such
as 100 of 1,000 packets per second. The claims of one workspace are serialized. A job keeps its share until
its attempt ends, or slightly longer if the worker may still be scanning.

Jobs that need small shares could starve a step whose jobs need a large one. To prevent that, the limit is
reserved for a waiting step once other steps have overtaken it `MAX_BYPASSES` times. Steps of equal or lower
priority then get no share until the waiting step has one. A workspace has one reservation at a time, so two
steps cannot deadlock. A reservation expires if its step stops trying to start jobs.
"""

from collections import Counter
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final
from uuid import UUID

from sqlalchemy import delete, or_, select, update
from sqlalchemy.dialects.postgresql import insert

from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.core import names
from runlane.core.errors import Invalid
from runlane.core.rate import RateAllocator, RateBudget
from runlane.db import commands, locks, query
from runlane.db.connection import Connection, Record
from runlane.db.crud import Quota, require_found
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.db.tables import rates
from runlane.inventory.scopes import Scope
from runlane.registry.definitions.model import Definition
from runlane.registry.lifecycle.guards import LIVE_JOB, PENDING
from runlane.registry.lifecycle.pending_reason import LimitUsage
from runlane.registry.lifecycle.states import RATE_UNSUPPORTED
from runlane.registry.policies import coverage, exclusions
from runlane.scanning.catalog import TOOLS
from runlane.scanning.tools import RateControl
from runlane.scanning.tools.workloads import estimate_packets, job_timeout_s, required_rate

MAX_RATES: Final = 1_000
"""Rate limits per workspace. Every claim reads all of them."""

MAX_BYPASSES: Final = 32
"""How often other steps' jobs may overtake a waiting step before the rate limit is reserved for it."""

RECHECK_S: Final = 60.0
"""Recheck interval for a rate-limited step, in case the nudge about freed rate capacity is lost."""

WAITER_TIMEOUT_S: Final = 150
"""The time after which a step that no longer tries to dispatch stops counting as waiting for a rate limit."""

HEAD_JOBS: Final = 8
"""Number of a step's next jobs that are checked to find the rate limits that it is waiting for."""

LINGER_S: Final = 30
"""How long a lost, released or cancelled attempt keeps its share. Its worker may still be sending."""

type StepKey = tuple[UUID, str]
"""A run id and a step id."""


def covers_sql(rate: str, job: str) -> str:
    """Build a SQL condition for whether a workspace's rate limit applies to a job. Both are aliases."""
    in_scope = coverage.covers_sql(job, f"{rate}.scope", f"{rate}.network_id")
    return f"{rate}.workspace_id = {job}.workspace_id AND {in_scope}"


def keys_sql(job: str) -> str:
    """Build a SQL array of the keys under which a job may be limited: its target, workspace and rate limits.

    A limit's key is its ID, except that a workspace-wide one uses the workspace's ID, and the platform's
    limit uses each target's.
    """
    return f"""(ARRAY[{job}.target_id, {job}.workspace_id]
  || ARRAY(SELECT r.id FROM rates r WHERE {covers_sql("r", job)} ORDER BY r.id))"""


# Limits that are high enough for every step are not compared with the targets.
_LOWEST: Final = f"""
SELECT r.per_second FROM rates r
WHERE r.per_second < $needed AND (r.workspace_id IS NULL OR r.workspace_id = $workspace_id AND EXISTS (
  SELECT FROM run_targets rt, LATERAL (
    SELECT workspace_id, network_id, id AS target_id, NULL::uuid AS asset_id,
           jsonb_build_object('host', value) AS spec
    FROM targets WHERE id = rt.target_id {AS_LOOKUP}) j
  WHERE rt.run_id = $run_id AND {covers_sql("r", "j")}))
UNION ALL SELECT rate_per_s FROM job_histories WHERE workspace_id = $workspace_id AND id = $run_id
ORDER BY per_second LIMIT 1
"""


def _is_throttled(tool_id: str) -> bool:
    return tool_id in TOOLS and TOOLS[tool_id].rate_control is RateControl.THROTTLED


async def check_rates_sufficient(
    conn: Connection, workspace_id: UUID, run_id: UUID, definition: Definition
) -> None:
    """Reject a new run if a rate limit is so low that a job would time out even when running alone.

    Limits that are set after the run starts are not validated.

    Raises:
        Invalid: `rate.too_low`, with a field error for each affected step.
    """
    needs = {step.step_id: required_rate(step.tool, step.config) for step in definition.scan_steps}
    if max(needs.values(), default=1) <= 1:
        return
    lowest = await query.fetch_value(
        conn, _LOWEST, workspace_id=workspace_id, run_id=run_id, needed=max(needs.values())
    )
    errors = {}
    for step in definition.scan_steps:
        if lowest is not None and _is_throttled(step.tool_id) and needs[step.step_id] > lowest:
            probes = estimate_packets(step.tool, step.config)
            errors[f"jobs.{step.step_id}"] = (
                f"{probes} packets at {lowest} per second take {probes // lowest} s, but the job timeout is "
                f"{job_timeout_s(step.tool, step.config):g} s. "
                f"Scan fewer ports, or raise the rate limit to {needs[step.step_id]}."
            )
    if errors:
        detail = f"The rate limit of {lowest} per second is too low for jobs to finish in time."
        raise Invalid(detail, code="rate.too_low", fields=errors)


@dataclass(frozen=True, slots=True)
class NewRate:
    """A request to limit the total scan rate of the hosts in a scope.

    If `workspace_id` is None, the limit is platform-wide: each target may be scanned at up to `per_second`.
    """

    workspace_id: UUID | None
    per_second: int
    scope: Scope = field(default_factory=Scope)
    network: str | None = None
    """The name or ID of the internal network that the limit is confined to."""


@dataclass(frozen=True, slots=True)
class RateLimitRow(coverage.PolicyRow):
    per_second: int
    created_by: str | None
    created_at: datetime


async def set_rate(conn: Connection, request: NewRate, audit: AuditContext) -> RateLimitRow:
    """Create a scan rate limit, or replace the one with the same scope and network, for later jobs.

    Idempotent. An audit event is written only if something changed.

    Raises:
        NotFound: The errors of `resolve_coverage`.
        Conflict: `rate.too_many`.
    """
    workspace_id, quota = request.workspace_id, Quota("rate", rates, MAX_RATES)
    scope, network_id = await coverage.resolve_coverage(conn, workspace_id, request.scope, request.network)
    key = {"workspace_id": workspace_id, "scope": scope.as_json(), "network_id": network_id}
    await quota.lock(conn, workspace_id)
    change = update(rates).filter_by(**key).values(per_second=request.per_second)
    previous = query.old(rates.c.per_second).label("previous")
    records = await query.fetch_records(conn, change.returning(rates, previous))
    if not records:
        await quota.reserve(conn, workspace_id)
        create = insert(rates).values(**key, per_second=request.per_second, created_by=audit.name)
        records = await query.fetch_records(conn, create.returning(rates, previous))
    limit = query.to_row(records[0], RateLimitRow)
    if records[0]["previous"] != limit.per_second:
        await _announce_change(conn, limit, audit, AuditAction.RATE)
    return await coverage.with_names(conn, limit)


async def delete_rate(
    conn: Connection, workspace_id: UUID | None, rate_id: UUID, audit: AuditContext
) -> RateLimitRow:
    """Delete a workspace's own rate limit, or the platform's if `workspace_id` is None.

    Raises:
        NotFound: `rate.not_found`.
    """
    statement = delete(rates).filter_by(id=rate_id, workspace_id=workspace_id).returning(rates)
    limit = require_found(await query.fetch_optional(conn, statement, RateLimitRow), "rate", rate_id)
    await _announce_change(conn, limit, audit, AuditAction.RATE_REMOVE)
    return await coverage.with_names(conn, limit)


async def list_rates(conn: Connection, workspace_id: UUID | None) -> list[RateLimitRow]:
    """Return the platform's rate limit followed by the workspace's own."""
    statement = select(rates).order_by(rates.c.workspace_id.nulls_first(), rates.c.id)
    rows = await query.fetch_all(conn, statement.where(_applies_to(workspace_id)), RateLimitRow)
    return [await coverage.with_names(conn, row) for row in rows]


def _applies_to(workspace_id: UUID | None) -> query.Condition:
    return or_(rates.c.workspace_id == workspace_id, rates.c.workspace_id.is_(None))


async def _announce_change(
    conn: Connection, limit: RateLimitRow, audit: AuditContext, action: AuditAction
) -> None:
    """Audit a change to a rate limit, and nudge the runs that it may have been holding back."""
    await commands.nudge_blocked_scans(conn, limit.workspace_id)
    subject, value = names.rate_subject(limit.id), f"{limit.per_second}/s"
    await record_audit(
        conn, audit, AuditEntry(action, limit.workspace_id, subject, ordinal=None, value=value)
    )


@dataclass(frozen=True, slots=True)
class RateReservation:
    """A hold on some rate limits, which lets a starved step use them before other steps do.

    A step is starved when other steps have repeatedly started jobs while it waited. `keys` identifies the
    reserved limits, as in `keys_sql`.
    """

    step: StepKey
    keys: Sequence[UUID]
    has_precedence: bool
    """True if the reservation belongs to another step and takes precedence over the requesting one."""


def _priority_sql(run: str, step: str) -> str:
    return f"""(
  SELECT h.priority FROM run_steps s JOIN job_histories h ON h.id = s.run_id
  WHERE s.run_id = {run} AND s.step_id = {step} AND s.closed_at IS NULL)"""


# A closed step has a NULL priority, and therefore no reservation.
_FIND_RESERVATION: Final = f"""
WITH due AS MATERIALIZED (
  SELECT w.run_id, w.step_id, w.key, w.since, {_priority_sql("w.run_id", "w.step_id")} AS priority
  FROM rate_waiters w
  WHERE w.workspace_id = $workspace_id AND w.times_bypassed >= {MAX_BYPASSES}
    AND w.checked_at > clock_timestamp() - make_interval(secs => {WAITER_TIMEOUT_S})
), first AS (
  SELECT run_id, step_id, priority FROM due WHERE priority IS NOT NULL
  ORDER BY priority, since, run_id, step_id LIMIT 1
)
SELECT f.run_id, f.step_id, array_agg(d.key ORDER BY d.key) AS keys,
  (f.run_id, f.step_id) <> ($run_id, $step_id)
    AND f.priority <= {_priority_sql("$run_id", "$step_id")} AS is_first
FROM first f JOIN due d ON (d.run_id, d.step_id) = (f.run_id, f.step_id)
GROUP BY f.run_id, f.step_id, f.priority
"""

_SET_WAITERS: Final = """
WITH over AS (
  DELETE FROM rate_waiters WHERE workspace_id = $1 AND run_id = $2 AND step_id = $3 AND key <> ALL($4::uuid[])
)
INSERT INTO rate_waiters (workspace_id, run_id, step_id, key)
SELECT $1, $2, $3, key FROM unnest($4::uuid[]) AS k (key)
ON CONFLICT (workspace_id, run_id, step_id, key) DO UPDATE SET checked_at = clock_timestamp()
"""

# SKIP LOCKED avoids a deadlock: a step that registers as a waiter goes on to lock rows that a claim holds.
_COUNT_BYPASSES: Final = """
WITH given AS (
  SELECT * FROM unnest($4::uuid[], $5::int[]) AS g (key, shares)
), locked AS (
  SELECT w.run_id, w.step_id, w.key, g.shares FROM rate_waiters w JOIN given g USING (key)
  WHERE w.workspace_id = $1
  FOR UPDATE OF w SKIP LOCKED
), passed AS (
  UPDATE rate_waiters w SET times_bypassed = w.times_bypassed + l.shares FROM locked l
  WHERE w.workspace_id = $1 AND (w.run_id, w.step_id, w.key) = (l.run_id, l.step_id, l.key)
    AND (l.run_id, l.step_id) <> ($2, $3)
), served AS (
  DELETE FROM rate_waiters w USING locked l
  WHERE w.workspace_id = $1 AND (w.run_id, w.step_id, w.key) = (l.run_id, l.step_id, l.key)
    AND (l.run_id, l.step_id) = ($2, $3)
  RETURNING w.key
)
SELECT EXISTS (SELECT FROM served)
"""


async def find_reservation(conn: Connection, workspace_id: UUID, step: StepKey) -> RateReservation | None:
    """Return the workspace's rate limit reservation, or None if it has none.

    A reservation lets a step that has waited too long use the rate limits first. `step` is the step that
    wants to start jobs now. If it must wait for the reservation's owner, the result's `has_precedence` is
    true.
    """
    row = await query.fetch_record(
        conn, _FIND_RESERVATION, workspace_id=workspace_id, run_id=step[0], step_id=step[1]
    )
    return (
        RateReservation((row["run_id"], row["step_id"]), row["keys"], bool(row["is_first"])) if row else None
    )


async def wait_for_rates(conn: Connection, workspace_id: UUID, step: StepKey, keys: Sequence[UUID]) -> None:
    """Record that a step is waiting for the rate limits that `keys` identifies.

    The step keeps its position in any waiting list that it is already on.
    """
    await conn.execute(_SET_WAITERS, workspace_id, *step, sorted(keys))


def applies_sql(workspace: str, run: str, tool: str) -> str:
    """Build a SQL condition for whether a workspace or run has rate limits and a tool is subject to them.

    The arguments are SQL expressions.
    """
    silent = ", ".join(
        f"'{name}'" for name, tool in TOOLS.items() if tool.rate_control is RateControl.PASSIVE
    )
    return f"""({tool} NOT IN ({silent})
       AND (EXISTS (SELECT FROM rates r WHERE r.workspace_id IS NULL OR r.workspace_id = {workspace})
            OR (SELECT run.rate_per_s IS NOT NULL FROM job_histories run WHERE run.id = {run})))"""


def _holds_sql(attempt: str, share: str) -> str:
    """Build the condition that an attempt still holds a share. Both are aliases."""
    return f"""{attempt}.job_id = {share}.job_id AND {attempt}.attempt = {share}.attempt
  AND ({attempt}.ended_at IS NULL OR {attempt}.outcome IN ('lost', 'released', 'cancelled')
       AND {attempt}.ended_at > clock_timestamp() - make_interval(secs => {LINGER_S}))"""


_PRUNE: Final = f"""
DELETE FROM rate_shares s
WHERE s.workspace_id = $1 AND NOT EXISTS (SELECT FROM job_attempts a WHERE {_holds_sql("a", "s")})
"""

_RATES: Final = """
SELECT CASE WHEN scope = '{}' AND network_id IS NULL THEN workspace_id ELSE id END AS key, per_second
FROM rates WHERE workspace_id = $1 OR workspace_id IS NULL
UNION ALL SELECT id, rate_per_s FROM job_histories
WHERE workspace_id = $1 AND closed_at IS NULL AND rate_per_s IS NOT NULL
"""

_USED: Final = f"""
SELECT j.target_id, j.run_id, {keys_sql("j")} AS keys, sum(s.per_second)::int AS used
FROM rate_shares s JOIN job_attempts a ON {_holds_sql("a", "s")},
  {lookup_sql("jobs", "id = s.job_id")} j
WHERE s.workspace_id = $1
GROUP BY 1, 2, 3
"""

# Dispatched but unclaimed jobs will need a share, unless they have no live worker. For a step with a
# reservation, the jobs of other steps do not count because they will be granted none.
_UNCLAIMED: Final = f"""
SELECT j.target_id, j.run_id, {keys_sql("j")} AS keys, count(*)::int AS jobs
FROM dispatches d
JOIN jobs j ON j.dispatch_id = d.id AND j.{LIVE_JOB} AND j.status = {PENDING}
WHERE d.workspace_id = $workspace_id AND d.closed_at IS NULL
  AND ($run_id::uuid IS NULL OR (d.run_id, d.step_id) = ($run_id, $step_id::text))
  AND EXISTS (SELECT FROM workers w
              WHERE w.status = 'online' AND w.deleted_at IS NULL AND j.toolset = ANY(w.toolsets)
                AND (w.workspace_id = d.workspace_id OR w.tenancy = 'shared'))
GROUP BY 1, 2, 3
"""

_CONFIG: Final = "SELECT config FROM run_steps WHERE run_id = $1 AND step_id = $2"

_CANDIDATES: Final = f"""
SELECT id, run_id, step_id, target_id, tool_id, {keys_sql("jobs")} AS keys FROM jobs
WHERE dispatch_id = $1 AND completed_at IS NULL AND status = {PENDING}
ORDER BY priority, created_at, id
FOR UPDATE SKIP LOCKED
"""

_RELEASE: Final = f"""
UPDATE jobs SET dispatch_id = NULL WHERE id = ANY($1::uuid[]) AND dispatch_id = $2 AND status = {PENDING}
"""

_INSERT_SHARES: Final = f"""
WITH written AS (
  INSERT INTO rate_shares (job_id, attempt, workspace_id, per_second)
  SELECT j.id, j.attempt, j.workspace_id, u.per_second
  FROM unnest($1::uuid[], $2::int[]) AS u (id, per_second) JOIN jobs j ON j.id = u.id
  ON CONFLICT DO NOTHING
  RETURNING job_id
)
SELECT j.workspace_id, j.run_id, j.step_id, j.dispatch_id, {keys_sql("j")} AS keys
FROM written, {lookup_sql("jobs", "id = written.job_id")} j
"""

_SHARES: Final = """
SELECT s.job_id, s.per_second FROM rate_shares s
JOIN unnest($1::uuid[], $2::int[]) AS u (job_id, attempt) USING (job_id, attempt)
"""

_WAITING_RUNS: Final = f"""
SELECT h.id FROM job_histories h
WHERE h.closed_at IS NULL AND h.blocked_reasons <> '[]' AND h.workspace_id IN (
  SELECT d.workspace_id FROM dispatches d
  WHERE d.id = ANY($1::uuid[]) AND EXISTS (SELECT FROM rate_shares s WHERE s.workspace_id = d.workspace_id))
  AND {commands.is_scanning_sql("h")}
ORDER BY h.id
"""

_NAMES: Final = """
SELECT id, value AS name FROM targets WHERE workspace_id = $1 AND id = ANY($2::uuid[])
UNION ALL SELECT r.id, n.name FROM rates r JOIN internal_networks n ON n.id = r.network_id
  WHERE r.workspace_id = $1 AND r.id = ANY($2::uuid[])
UNION ALL SELECT id, format('run %L', name) FROM job_histories WHERE workspace_id = $1 AND id = ANY($2)
"""


@dataclass(slots=True)
class RateCapacity:
    """A workspace's rate limits and how much of each is still free, for the jobs of one tool."""

    workspace_id: UUID
    rates: dict[Hashable, RateBudget] = field(default_factory=dict)
    per_target: int | None = None
    """The platform's limit, which applies to each target separately."""
    is_paced: bool = True
    """Whether the tool can be throttled."""
    min_share: int = 1
    """The rate per second that a job needs to finish before its timeout."""
    reservation: RateReservation | None = None

    def get_keys(self, job: Record) -> list[Hashable]:
        """Return the keys of a job's limits in `rates`: its run's ID, and its column `keys` (see `keys_sql`).

        Side effect: if the target is not yet in `rates`, it is added with the platform's default limit, if
        any.
        """
        target_id = job["target_id"]
        if self.per_target is not None and target_id is not None:
            self.rates.setdefault(target_id, RateBudget(self.per_target))
        return [*job["keys"], job["run_id"]]

    def apply_reservation(self) -> None:
        """Treat rate limits as fully used if they are reserved for another step that has waited too long."""
        for key in (
            self.reservation.keys if self.reservation is not None and self.reservation.has_precedence else ()
        ):
            if self.per_target is not None and key != self.workspace_id:
                self.rates.setdefault(key, RateBudget(self.per_target))
            if key in self.rates:
                self.rates[key].used = self.rates[key].per_second

    @property
    def allocator(self) -> RateAllocator:
        return RateAllocator(self.rates, self.min_share)

    def exhausted_keys(self) -> list[UUID]:
        """Return the keys of the rate limits that allow no more jobs now."""
        return (
            [key for key in self.allocator.exhausted_keys() if isinstance(key, UUID)] if self.is_paced else []
        )

    def select_fitting(self, rows: Sequence[Record]) -> list[Record]:
        """Return the jobs in `rows` that can run together within the rate limits, keeping their order."""
        if not self.is_paced:
            return list(rows)
        allocator = self.allocator
        return [row for row in rows if allocator.allocate(self.get_keys(row)) != 0]


async def get_capacity(
    conn: Connection,
    workspace_id: UUID,
    tool_id: str | None = None,
    step: tuple[UUID, str] | None = None,
    *,
    count_unclaimed: bool,
) -> RateCapacity:
    """Return a workspace's rate limits and their unused capacity, in packets or requests per second.

    Running jobs always count as using capacity. Queued jobs count too if `count_unclaimed` is true.
    Without `tool_id`, the result is that for any tool that can be throttled.

    `step` is the `(run id, step id)` of the step that wants to start jobs. Passing it has two effects:

    - A limit counts as fully used if it is reserved for another step that has waited too long.
    - The result's `min_share` is the lowest rate at which a job of `step` can finish before its timeout.
    """
    capacity = RateCapacity(workspace_id, is_paced=tool_id is None or _is_throttled(tool_id))
    if step is not None:
        capacity.min_share = required_rate(TOOLS.get(tool_id or ""), await conn.fetchval(_CONFIG, *step))
        capacity.reservation = await find_reservation(conn, workspace_id, step)
    for row in await conn.fetch(_RATES, workspace_id):
        if row["key"] is None:
            capacity.per_target = row["per_second"]
        else:
            capacity.rates[row["key"]] = RateBudget(row["per_second"])
    for row in await conn.fetch(_USED, workspace_id):
        for key in capacity.get_keys(row):
            if key in capacity.rates:
                capacity.rates[key].used += row["used"]
    capacity.apply_reservation()
    if count_unclaimed:
        allocator = capacity.allocator
        run_id, step_id = step if capacity.reservation and capacity.reservation.step == step else (None, None)
        params = {"workspace_id": workspace_id, "run_id": run_id, "step_id": step_id}
        for row in await query.fetch_records(conn, _UNCLAIMED, **params):
            for _ in range(row["jobs"]):
                if not allocator.allocate(capacity.get_keys(row)):
                    break
    return capacity


async def allocate_shares(
    conn: Connection, workspace_id: UUID, dispatch_id: UUID, max_jobs: int
) -> Mapping[UUID, int | None]:
    """Choose a scan rate for each job of a batch, so that together they stay within the rate limits.

    If no capacity is left for a job, the job is removed from the batch to run later. If a limit applies but
    the job's tool cannot be throttled, the job is marked as skipped.

    The workspace's rate limits stay locked until the transaction ends. Call `record_shares` in the same
    transaction to store the chosen rates.

    Returns:
        Packets or requests per second, by job id. The rate is None for a job that has no limit.
    """
    await locks.lock(conn, f"rates/{workspace_id}")
    await conn.execute(_PRUNE, workspace_id)
    rows = await conn.fetch(_CANDIDATES, dispatch_id)
    if not rows:
        return {}
    step = (rows[0]["run_id"], rows[0]["step_id"])
    capacity = await get_capacity(conn, workspace_id, rows[0]["tool_id"], step, count_unclaimed=False)
    keys = {row["id"]: capacity.get_keys(row) for row in rows}
    allocator = capacity.allocator
    if not capacity.is_paced:
        refused = {job_id for job_id, job_keys in keys.items() if allocator.covers(job_keys)}
        await exclusions.skip_jobs(conn, sorted(refused), RATE_UNSUPPORTED)
        return dict.fromkeys(keys.keys() - refused)
    shares: dict[UUID, int | None] = {}
    held: list[UUID] = []
    for job_id, job_keys in keys.items():
        if len(shares) == max_jobs:
            break
        share = allocator.allocate(job_keys)
        if share == 0:
            held.append(job_id)
        else:
            shares[job_id] = share
    if held:
        await conn.execute(_RELEASE, held, dispatch_id)
    return shares


async def record_shares(
    conn: Connection, shares: Mapping[UUID, int | None], claimed: Sequence[tuple[UUID, int]]
) -> Mapping[UUID, int]:
    """Store the scan rate granted to each job that a worker has claimed, and return the rates by job id.

    `shares` is the result of `allocate_shares`, and `claimed` holds `(job id, attempt)` pairs. If the worker
    repeats its request, the rates stored the first time are returned.
    """
    ids, attempts = [job_id for job_id, _ in claimed], [attempt for _, attempt in claimed]
    granted = {job_id: share for job_id in ids if (share := shares.get(job_id)) is not None}
    if granted:
        await _record_bypasses(conn, await conn.fetch(_INSERT_SHARES, list(granted), list(granted.values())))
    rows = await conn.fetch(_SHARES, ids, attempts)
    return {row["job_id"]: row["per_second"] for row in rows}


async def _record_bypasses(conn: Connection, written: Sequence[Record]) -> None:
    """Record that a step got rate limit capacity ahead of other steps that were waiting for it.

    Each waiting step counts how often it was overtaken, so that capacity can eventually be reserved for it.
    The step that got the capacity is removed from the waiting list.
    """
    if not written:
        return
    workspace_id, run_id, step_id, dispatch_id, _ = written[0]
    granted = Counter(key for row in written for key in row["keys"] if key is not None)
    if await conn.fetchval(
        _COUNT_BYPASSES, workspace_id, run_id, step_id, list(granted), list(granted.values())
    ):
        await nudge_waiting_runs(
            conn, [dispatch_id]
        )  # The step was waiting, so others may now use the remainder.


async def nudge_waiting_runs(conn: Connection, dispatch_ids: Sequence[UUID]) -> int:
    """Wake the runs that may be waiting for the rate limit capacity that these batches have freed.

    Returns the number of nudges queued.
    """
    rows = await conn.fetch(_WAITING_RUNS, list(dispatch_ids))
    workflow_ids = [names.run_workflow_id(row["id"]) for row in rows]
    return await commands.nudge_nowait(conn, workflow_ids) if rows else 0


async def get_exhausted_rates(conn: Connection, workspace_id: UUID) -> Mapping[UUID, LimitUsage]:
    """Return the usage of each exhausted rate limit, by its key."""
    if await conn.fetchrow(_RATES, workspace_id) is None:
        return {}
    capacity = await get_capacity(conn, workspace_id, count_unclaimed=False)
    exhausted = capacity.exhausted_keys()
    labels = {row["id"]: row["name"] for row in await conn.fetch(_NAMES, workspace_id, exhausted)}
    scoped = select(rates).filter_by(workspace_id=workspace_id).where(query.any_of(rates.c.id, exhausted))
    for row in await query.fetch_all(conn, scoped, RateLimitRow):
        network = f" in the network {labels.get(row.id)}" if row.network_id else ""
        labels[row.id] = f"{(await coverage.with_names(conn, row)).scope}{network}"
    return {
        key: LimitUsage(
            labels.get(key, "the workspace"), capacity.rates[key].used, capacity.rates[key].per_second
        )
        for key in exhausted
    }


async def describe_wait(conn: Connection, capacity: RateCapacity) -> str:
    """Explain why a step is rate limited, naming up to five exhausted limits."""
    if (reservation := capacity.reservation) and reservation.has_precedence:
        run_id, step_id = reservation.step
        return f"a rate limit is reserved for step {step_id} of run {run_id}"
    exhausted = (await get_exhausted_rates(conn, capacity.workspace_id)).values()
    texts = {f"{rate.used} of {rate.maximum} per second allocated for {rate.covers}" for rate in exhausted}
    return "; ".join(sorted(texts)[:5]) or "a rate limit is reserved for dispatched jobs"
