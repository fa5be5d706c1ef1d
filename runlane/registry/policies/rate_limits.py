# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Whether jobs of a run can end within their limits at the rates that cover them: asked when it starts.

The rows of rates: who is sent how much. What they do to claims: `runlane.registry.policies.rate_limits`.

Turns under a rate: a job that needs much of it is not passed over for ever by jobs that need little.

A step whose jobs a rate leaves too little waits with a row for each target, network or workspace of that
rate, and the row counts the shares that others were given of it meanwhile. After `PASSES` it is the step's
turn: none of that is given to others of its priority or a lower one, until it had its share. A workspace has
one turn at a time, so that no two steps keep from each other what both of them need. The turn of a step that
does not come to look any more lapses.

Rates of targets, networks and workspaces: what is claimed is given a share, and never more than there is.

A share is a row for a claim. It counts while its attempt is in progress, whoever ends that, and a moment
longer if the host may not have heard of the end. Claims of one workspace divide one after the other.
Source: a rate holds across workers and jobs, so it is divided where all of them ask.
"""

from collections import Counter
from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, TypeAlias
from uuid import UUID

from runlane.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.core import names
from runlane.core.errors import Conflict, Invalid, NotFound
from runlane.core.rate import PASSIVE_TOOLS, RATE_LIMITED_TOOLS, RateAllocator, RateBudget
from runlane.db import commands, locks
from runlane.db.connection import Connection, Record
from runlane.registry.definitions.model import Definition, StepDefinition
from runlane.registry.lifecycle.guards import LIVE_JOB, PENDING
from runlane.registry.lifecycle.pending_reason import LimitUsage
from runlane.registry.policies import exclusions
from runlane.registry.targets.networks import pin_network_by_id
from runlane.tools.workloads import estimate_packets, job_timeout_s, required_rate

_LOWEST: Final = """
SELECT r.per_second FROM rates r
WHERE r.workspace_id IS NULL
   OR (r.workspace_id = $1 AND r.target_id IS NULL AND r.network_id IS NULL)
   OR (r.workspace_id = $1 AND r.target_id IN (SELECT rt.target_id FROM run_targets rt WHERE rt.run_id = $2))
   OR (r.workspace_id = $1 AND r.network_id IN (
         SELECT t.network_id FROM run_targets rt JOIN targets t ON t.id = rt.target_id WHERE rt.run_id = $2))
ORDER BY r.per_second LIMIT 1
"""


async def require_time(conn: Connection, workspace_id: UUID, run_id: UUID, definition: Definition) -> None:
    """Passes if no rate is so low that jobs of a step would run into their limit however they share it.

    No statement if the steps send little. A rate that is set later is met by the jobs as it is.

    Raises:
        Invalid: `rate.too_low`, with a field for each step.
    """
    needs = {step.step_id: required_rate(step.tool_id, step.config) for step in definition.steps}
    if max(needs.values(), default=1) <= 1:
        return
    lowest = await conn.fetchval(_LOWEST, workspace_id, run_id)
    faults = dict(_faults(definition, lowest)) if lowest is not None else {}
    if faults:
        raise Invalid("a rate leaves jobs too little time", code="rate.too_low", fields=faults)


def _faults(definition: Definition, lowest: int) -> Iterator[tuple[str, str]]:
    for step in definition.steps:
        need = required_rate(step.tool_id, step.config)
        if step.tool_id in RATE_LIMITED_TOOLS and need > lowest:
            yield f"jobs.{step.step_id}", _told(step, lowest, need)


def _told(step: StepDefinition, lowest: int, need: int) -> str:
    probes = estimate_packets(step.tool_id, step.config) or 0
    return (
        f"{probes} packets at {lowest} a second take {probes // lowest} s, and a job may take "
        f"{job_timeout_s(step.tool_id, step.config):g} s: fewer ports, or a rate of {need}"
    )


MAX_RATES: Final = 1_000
"""Of a workspace: all of them are read by each claim."""


@dataclass(frozen=True, slots=True)
class NewRate:
    """What is sent at most so much a second: a target, a network, or all of the workspace together.

    `workspace_id` None: each single target, in every workspace.
    """

    workspace_id: UUID | None
    per_second: int
    target_id: UUID | None = None
    network_id: UUID | None = None


_COLUMNS: Final = "id, workspace_id, target_id, network_id, per_second, created_by, created_at"

_COUNT_OTHERS: Final = """
SELECT count(*) FROM rates
WHERE workspace_id = $1 AND (target_id, network_id) IS DISTINCT FROM ($2::uuid, $3::uuid)
"""

_SET: Final = f"""
INSERT INTO rates (workspace_id, target_id, network_id, per_second, created_by) VALUES ($1, $2, $3, $4, $5)
ON CONFLICT (workspace_id, network_id, target_id) DO UPDATE SET per_second = excluded.per_second
RETURNING {_COLUMNS}, old.per_second IS NOT DISTINCT FROM new.per_second AS is_same
"""

_LIST: Final = f"""
SELECT {_COLUMNS} FROM rates WHERE workspace_id = $1 OR workspace_id IS NULL
ORDER BY workspace_id NULLS FIRST, id
"""

_REMOVE: Final = (
    f"DELETE FROM rates WHERE id = $1 AND workspace_id IS NOT DISTINCT FROM $2 RETURNING {_COLUMNS}"
)

_IS_TARGET: Final = (
    "SELECT EXISTS (SELECT FROM targets WHERE workspace_id = $1 AND id = $2 AND deleted_at IS NULL)"
)


async def set_rate(conn: Connection, wanted: NewRate, audit: AuditContext) -> Mapping[str, object]:
    """Sets a rate, for what is claimed from now on. Repeatable.

    Raises:
        NotFound: `target.not_found`, `network.not_found`.
        Conflict: `rate.too_many`.
    """
    workspace_id = wanted.workspace_id
    if wanted.target_id and not await conn.fetchval(_IS_TARGET, workspace_id, wanted.target_id):
        raise NotFound("no such target", code="target.not_found")
    if wanted.network_id:
        await pin_network_by_id(conn, workspace_id, wanted.network_id)
    where = (workspace_id, wanted.target_id, wanted.network_id)
    if workspace_id is not None:
        await locks.lock(conn, f"rate_rules/{workspace_id}")
        if await conn.fetchval(_COUNT_OTHERS, *where) >= MAX_RATES:
            raise Conflict(f"a workspace has at most {MAX_RATES} rates", code="rate.too_many")
    (row,) = await conn.fetch(_SET, *where, wanted.per_second, audit.name)
    if not row["is_same"]:
        await _follow_up(conn, row, audit, AuditAction.RATE)
    return dict(row)


async def remove_rate(
    conn: Connection, workspace_id: UUID | None, rate_id: UUID, audit: AuditContext
) -> Mapping[str, object]:
    """Removes a rate; one of the platform is not one of a workspace.

    Raises:
        NotFound: `rate.not_found`.
    """
    row = await conn.fetchrow(_REMOVE, rate_id, workspace_id)
    if row is None:
        raise NotFound("no such rate", code="rate.not_found")
    await _follow_up(conn, row, audit, AuditAction.RATE_REMOVE)
    return dict(row)


async def list_rates(conn: Connection, workspace_id: UUID | None) -> Sequence[Mapping[str, object]]:
    """Rates that count in a workspace; None: those of the platform."""
    return [dict(row) for row in await conn.fetch(_LIST, workspace_id)]


async def _follow_up(conn: Connection, row: Record, audit: AuditContext, action: AuditAction) -> None:
    """Nudges runs that may have waited for it, and says who did it in each workspace that it concerns."""
    await commands.nudge_blocked(conn, row["workspace_id"])
    subject, value = names.rate_subject(row["id"]), f"{row['per_second']}/s"
    await record_audit(
        conn, audit, AuditEntry(action, row["workspace_id"], subject, ordinal=None, value=value)
    )


PASSES: Final = 32
"""Shares that others are given before it is a step's turn: twice as many as share a rate at once."""

LAPSE_S: Final = 150
"""A step that waits looks every 60 s; one that has not looked for this long is paused, or has no worker."""

HEADS: Final = 8
"""First jobs of a step; it waits for what they wait for."""

Step: TypeAlias = tuple[UUID, str]
"""A run, and a step of it."""


@dataclass(frozen=True, slots=True)
class Turn:
    """Whose turn it is, and at the rates of what."""

    step: Step
    keys: Sequence[UUID]
    """Targets and networks, or the workspace."""
    is_first: bool
    """Whether it comes before the step that asked, which is another one."""

    @property
    def text(self) -> str:
        """Whose turn it is, in words."""
        return f"it is the turn of the step {self.step[1]} of the run {self.step[0]} at a rate"


_PRIORITY: Final = """(
  SELECT coalesce(s.priority, h.priority) FROM run_steps s JOIN job_histories h ON h.id = s.run_id
  WHERE s.run_id = {run} AND s.step_id = {step} AND s.closed_at IS NULL)"""

# Of a step that was closed there is no priority, and no turn either.
_TURN: Final = f"""
WITH due AS MATERIALIZED (
  SELECT w.run_id, w.step_id, w.key, w.since, {_PRIORITY.format(run="w.run_id", step="w.step_id")} AS priority
  FROM rate_waiters w
  WHERE w.workspace_id = $1 AND w.times_bypassed >= {PASSES}
    AND w.checked_at > clock_timestamp() - make_interval(secs => {LAPSE_S})
), first AS (
  SELECT run_id, step_id, priority FROM due WHERE priority IS NOT NULL
  ORDER BY priority, since, run_id, step_id LIMIT 1
)
SELECT f.run_id, f.step_id, array_agg(d.key ORDER BY d.key) AS keys,
  (f.run_id, f.step_id) <> ($2, $3) AND f.priority <= {_PRIORITY.format(run="$2", step="$3")} AS is_first
FROM first f JOIN due d ON (d.run_id, d.step_id) = (f.run_id, f.step_id)
GROUP BY f.run_id, f.step_id, f.priority
"""

_WAIT: Final = """
WITH over AS (
  DELETE FROM rate_waiters WHERE workspace_id = $1 AND run_id = $2 AND step_id = $3 AND key <> ALL($4::uuid[])
)
INSERT INTO rate_waiters (workspace_id, run_id, step_id, key)
SELECT $1, $2, $3, key FROM unnest($4::uuid[]) AS k (key)
ON CONFLICT (workspace_id, run_id, step_id, key) DO UPDATE SET checked_at = clock_timestamp()
"""

# Nobody waits here: a claim holds limits, and a step that puts itself in line may ask for them.
_COUNT_SHARES: Final = """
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


async def turn_of(conn: Connection, workspace_id: UUID, asker: Step) -> Turn | None:
    """Whose turn it is in a workspace when this step asks; None: nobody's."""
    row = await conn.fetchrow(_TURN, workspace_id, *asker)
    if row is None:
        return None
    return Turn((row["run_id"], row["step_id"]), row["keys"], bool(row["is_first"]))


async def wait_for_rates(conn: Connection, workspace_id: UUID, step: Step, keys: Sequence[UUID]) -> None:
    """Notes what the rates of which leave a step too little now, and nothing else; its place stays."""
    await conn.execute(_WAIT, workspace_id, *step, sorted(keys))


async def let_pass(conn: Connection, workspace_id: UUID, step: Step, given: Mapping[UUID, int]) -> bool:
    """Counts shares that jobs of a step were given, by what they are of, for those who wait for the same.

    The step itself waits no more for that. True if it did: then others may be given what is left.
    """
    return bool(await conn.fetchval(_COUNT_SHARES, workspace_id, *step, list(given), list(given.values())))


LINGER_S: Final = 30
"""A lost or withdrawn attempt keeps its share so long: its host may be cut off and go on sending."""

LOOK_S: Final = 60.0
"""A step that rates hold back is looked at again after this, should nobody call it when a share is free."""

UNPACED: Final = "rate_unsupported"
"""Reason of a job that was skipped because its tool cannot keep to the rate that covers it."""


def apply_in(workspace: str, tool: str) -> str:
    """SQL: whether rates count for jobs of a tool (expressions)."""
    silent = ", ".join(f"'{each}'" for each in sorted(PASSIVE_TOOLS))
    return f"""({tool} NOT IN ({silent})
       AND EXISTS (SELECT FROM rates r WHERE r.workspace_id IS NULL OR r.workspace_id = {workspace}))"""


_COUNTS: Final = f"""(a.ended_at IS NULL OR a.outcome IN ('lost', 'released', 'cancelled')
       AND a.ended_at > clock_timestamp() - make_interval(secs => {LINGER_S}))"""

_ATTEMPT: Final = "a.job_id = s.job_id AND a.attempt = s.attempt"

_PRUNE: Final = f"""
DELETE FROM rate_shares s
WHERE s.workspace_id = $1 AND NOT EXISTS (SELECT FROM job_attempts a WHERE {_ATTEMPT} AND {_COUNTS})
"""

_RATES: Final = """
SELECT target_id, network_id, workspace_id, per_second FROM rates
WHERE workspace_id = $1 OR workspace_id IS NULL
"""

_USED: Final = f"""
SELECT s.target_id, s.network_id, sum(s.per_second)::int AS used
FROM rate_shares s JOIN job_attempts a ON {_ATTEMPT}
WHERE s.workspace_id = $1 AND {_COUNTS}
GROUP BY 1, 2
"""

# What is out and not claimed yet will ask for a share. On a queue that nobody serves it will not, and that of
# others does not count for a step ($2, $3) that has its turn: they will be given none.
_ASKING: Final = f"""
SELECT j.target_id, j.network_id, count(*)::int AS jobs
FROM dispatches d
JOIN jobs j ON j.dispatch_id = d.id AND j.{LIVE_JOB} AND j.status = {PENDING}
WHERE d.workspace_id = $1 AND d.closed_at IS NULL
  AND ($2::uuid IS NULL OR (d.run_id, d.step_id) = ($2, $3::text))
  AND EXISTS (SELECT FROM workers w
              WHERE w.status = 'online' AND w.deleted_at IS NULL AND j.toolset = ANY(w.toolsets)
                AND (w.workspace_id = d.workspace_id OR w.scope = 'shared'))
GROUP BY 1, 2
"""

_CONFIG: Final = "SELECT config FROM run_steps WHERE run_id = $1 AND step_id = $2"

_CANDIDATES: Final = f"""
SELECT id, run_id, step_id, target_id, network_id, tool_id FROM jobs
WHERE dispatch_id = $1 AND completed_at IS NULL AND status = {PENDING}
ORDER BY priority, created_at, id
FOR UPDATE SKIP LOCKED
"""

_GIVE_BACK: Final = f"""
UPDATE jobs SET dispatch_id = NULL WHERE id = ANY($1::uuid[]) AND dispatch_id = $2 AND status = {PENDING}
"""

_WRITE: Final = """
INSERT INTO rate_shares (job_id, attempt, workspace_id, target_id, network_id, per_second)
SELECT j.id, j.attempt, j.workspace_id, j.target_id, j.network_id, u.per_second
FROM unnest($1::uuid[], $2::int[]) AS u (id, per_second) JOIN jobs j ON j.id = u.id
ON CONFLICT DO NOTHING
RETURNING workspace_id, target_id, network_id, job_id
"""

_STEP_OF: Final = "SELECT run_id, step_id, dispatch_id FROM jobs WHERE workspace_id = $1 AND id = $2"

_SHARES: Final = """
SELECT s.job_id, s.per_second FROM rate_shares s
JOIN unnest($1::uuid[], $2::int[]) AS u (job_id, attempt) USING (job_id, attempt)
"""

_WAITING_RUNS: Final = """
SELECT h.id FROM job_histories h
WHERE h.closed_at IS NULL AND h.blocked_reason IS NOT NULL AND h.workspace_id IN (
  SELECT d.workspace_id FROM dispatches d
  WHERE d.id = ANY($1::uuid[]) AND EXISTS (SELECT FROM rate_shares s WHERE s.workspace_id = d.workspace_id))
ORDER BY h.id
"""

_NAMES: Final = """
SELECT id, value AS name FROM targets WHERE workspace_id = $1 AND id = ANY($2::uuid[])
UNION ALL SELECT id, name FROM internal_networks WHERE workspace_id = $1 AND id = ANY($2::uuid[])
"""


@dataclass(slots=True)
class Room:
    """What the rates of a workspace leave, for a tool."""

    workspace_id: UUID
    rates: dict[Hashable, RateBudget] = field(default_factory=dict)
    of_each_target: int | None = None
    """Rate of the platform: for every target."""
    is_paced: bool = True
    """Whether the tool keeps to a share."""
    need: int = 1
    """What a job of the step must be given a second to end within its limit."""
    turn: Turn | None = None
    """Whose turn it is."""

    def keys_of(self, job: Mapping[str, object] | Record) -> list[Hashable]:
        """What has a rate that covers a job."""
        target_id = job["target_id"]
        if self.of_each_target is not None and target_id is not None:
            self.rates.setdefault(target_id, RateBudget(self.of_each_target))
        return [target_id, job["network_id"], self.workspace_id]

    def reserve(self) -> None:
        """Leaves nothing to the step that asks of what another one has its turn at."""
        for key in self.turn.keys if self.turn is not None and self.turn.is_first else ():
            if self.of_each_target is not None and key != self.workspace_id:
                self.rates.setdefault(key, RateBudget(self.of_each_target))
            if key in self.rates:
                self.rates[key].used = self.rates[key].per_second

    @property
    def division(self) -> RateAllocator:
        """What may be given out."""
        return RateAllocator(self.rates, self.need)

    def closed(self) -> list[UUID]:
        """Targets and networks, or the workspace, of which no job may begin now."""
        return (
            [key for key in self.division.exhausted_keys() if isinstance(key, UUID)] if self.is_paced else []
        )

    def fitting(self, rows: Sequence[Record]) -> list[Record]:
        """Those of these jobs that may begin together, in their order."""
        if not self.is_paced:
            return list(rows)
        division = self.division
        return [row for row in rows if division.allocate(self.keys_of(row)) != 0]


async def room_of(
    conn: Connection, workspace_id: UUID, tool_id: str, step: tuple[UUID, str] | None = None, *, asking: bool
) -> Room:
    """What is left of the rates of a workspace; `asking`: without what is out and will be claimed.

    `step`: the run and the step whose jobs ask; it says how much they need.
    """
    room = Room(workspace_id, is_paced=tool_id in RATE_LIMITED_TOOLS)
    if step is not None:
        room.need = required_rate(tool_id, await conn.fetchval(_CONFIG, *step))
        room.turn = await turn_of(conn, workspace_id, step)
    targets: list[UUID] = []
    for row in await conn.fetch(_RATES, workspace_id):
        if row["workspace_id"] is None:
            room.of_each_target = row["per_second"]
        else:
            room.rates[row["target_id"] or row["network_id"] or workspace_id] = RateBudget(row["per_second"])
            targets += [row["target_id"]] if row["target_id"] else []
    for target_id in targets if room.of_each_target else ():
        rate = room.rates[target_id]
        rate.per_second = min(rate.per_second, room.of_each_target or rate.per_second)
    for row in await conn.fetch(_USED, workspace_id):
        for key in room.keys_of(row):
            if key in room.rates:
                room.rates[key].used += row["used"]
    room.reserve()
    if asking:
        division = room.division
        only = step if room.turn is not None and room.turn.step == step else (None, None)
        for row in await conn.fetch(_ASKING, workspace_id, *only):
            for _ in range(row["jobs"]):
                if not division.allocate(room.keys_of(row)):
                    break
    return room


async def share_out(
    conn: Connection, workspace_id: UUID, dispatch_id: UUID, most: int
) -> Mapping[UUID, int | None]:
    """The first jobs of a batch, up to so many, that may be claimed now, each with its share; None: no rate.

    Jobs for which nothing is left lose their dispatch, uncharged; jobs of a tool that cannot keep to a rate
    are skipped. Nothing is given until `keep_shares` writes it; claims of the workspace wait until then, so
    call both in one transaction. Uses `jobs_dispatched`.
    """
    await locks.lock(conn, f"rates/{workspace_id}")
    await conn.execute(_PRUNE, workspace_id)
    rows = await conn.fetch(_CANDIDATES, dispatch_id)
    if not rows:
        return {}
    step = (rows[0]["run_id"], rows[0]["step_id"])
    room = await room_of(conn, workspace_id, rows[0]["tool_id"], step, asking=False)
    keys = {row["id"]: room.keys_of(row) for row in rows}
    division = room.division
    if not room.is_paced:
        refused = {job_id for job_id, of in keys.items() if division.covers(of)}
        await exclusions.skip_jobs(conn, sorted(refused), UNPACED)
        return dict.fromkeys(keys.keys() - refused)
    shares: dict[UUID, int | None] = {}
    held: list[UUID] = []
    for job_id, of in keys.items():
        if len(shares) == most:
            break
        share = division.allocate(of)
        if share == 0:
            held.append(job_id)
        else:
            shares[job_id] = share
    if held:
        await conn.execute(_GIVE_BACK, held, dispatch_id)
    return shares


async def keep_shares(
    conn: Connection, shares: Mapping[UUID, int | None], claimed: Sequence[tuple[UUID, int]]
) -> Mapping[UUID, int]:
    """Writes the shares of jobs, with their attempts, that were claimed; answers those that they have.

    Harmless when repeated: an attempt keeps what it was given first.
    """
    ids, attempts = [job_id for job_id, _ in claimed], [attempt for _, attempt in claimed]
    given = {job_id: share for job_id in ids if (share := shares.get(job_id)) is not None}
    if given:
        await _let_pass(conn, await conn.fetch(_WRITE, list(given), list(given.values())))
    rows = await conn.fetch(_SHARES, ids, attempts)
    return {row["job_id"]: row["per_second"] for row in rows}


async def _let_pass(conn: Connection, written: Sequence[Record]) -> None:
    """Has those counted who wait for what these shares are of. All of them are of one batch."""
    if not written:
        return
    workspace_id = written[0]["workspace_id"]
    keys = [row[each] for row in written for each in ("target_id", "network_id", "workspace_id")]
    given = Counter(key for key in keys if key is not None)
    of = await conn.fetchrow(_STEP_OF, workspace_id, written[0]["job_id"])
    if of is not None and await let_pass(conn, workspace_id, (of["run_id"], of["step_id"]), given):
        await call_waiting(conn, [of["dispatch_id"]])


async def call_waiting(conn: Connection, dispatch_ids: Sequence[UUID]) -> int:
    """Asks the runs that wait in the workspaces of these batches to look: shares of theirs are free again."""
    rows = await conn.fetch(_WAITING_RUNS, list(dispatch_ids))
    return (
        await commands.nudge_unheld(conn, [names.run_workflow_id(row["id"]) for row in rows]) if rows else 0
    )


async def uses_of(conn: Connection, workspace_id: UUID) -> Mapping[UUID, LimitUsage]:
    """Rates that leave nothing now, by target, network or workspace."""
    if not await conn.fetchval(
        "SELECT EXISTS (SELECT FROM rates WHERE workspace_id = $1 OR workspace_id IS NULL)", workspace_id
    ):
        return {}
    room = await room_of(conn, workspace_id, next(iter(RATE_LIMITED_TOOLS)), asking=False)
    closed = room.closed()
    said = {row["id"]: row["name"] for row in await conn.fetch(_NAMES, workspace_id, closed)}
    return {
        key: LimitUsage(said.get(key, "the workspace"), room.rates[key].used, room.rates[key].per_second)
        for key in closed
    }


def reached(uses: Mapping[UUID, LimitUsage]) -> list[str]:
    """Rates that leave nothing, in words, most first; a few stand for many."""
    texts = [f"{use.used} of {use.maximum} a second given out for {use.scope}" for use in uses.values()]
    return sorted(Counter(texts))[:5]
