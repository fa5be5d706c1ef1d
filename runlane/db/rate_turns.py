"""Turns under a rate: a job that needs much of it is not passed over for ever by jobs that need little.

A step whose jobs a rate leaves too little waits with a row for each target, network or workspace of that
rate, and the row counts the shares that others were given of it meanwhile. After `PASSES` it is the step's
turn: none of that is given to others of its priority or a lower one, until it had its share. A workspace has
one turn at a time, so that no two steps keep from each other what both of them need. The turn of a step that
does not come to look any more lapses.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, TypeAlias
from uuid import UUID

from runlane.db.pool import Connection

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
