# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Commands: what rows have decided and Temporal is to be told, until somebody has told it.

A command is written in the transaction of what it tells of. Telling it twice is harmless: a start finds the
running workflow, a nudge is only a reason to look, a schedule is told as its row is by then.

Nudges: "look at your rows", as a flag on the workflow's row and one signal command per flip.

However often a workflow is asked to look before it does, it gets one signal: only the statement that turns
the flag on writes a command. The workflow turns it off in the read that begins its turn.

Whoever nudges holds the flag until its transaction ends, also a flag that was on already. Otherwise the
workflow could turn it off and read the rows between the nudge and the commit of what the nudge is about: it
would see nothing, and nobody would call it again. Now its read waits for the commit.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final
from uuid import UUID

from runlane.core import names
from runlane.db.connection import Connection, Record


class CommandKind(StrEnum):
    """What Temporal is told, as in `commands.kind`."""

    START_RUN = "start_run"
    NUDGE = "nudge"
    SCHEDULE = "schedule"
    FIRE = "fire"
    """A fire that a person wanted and that waits: it needs a workflow."""
    DELIVER = "deliver"
    """Something is due at an endpoint outside of the platform."""
    TRIGGER = "trigger"
    """Not of Temporal: events that were gathered start runs, which then have commands of their own."""


@dataclass(frozen=True, slots=True)
class OpenRun:
    """The run whose workflow is to be started."""

    run_id: UUID
    workspace_id: UUID
    summary: str
    kind: str


@dataclass(frozen=True, slots=True)
class Command:
    """One command that is due."""

    command_id: int
    kind: CommandKind
    workflow_id: str
    run: OpenRun | None
    """Of a start; None when the run is closed or gone by now, so that there is nothing to start."""
    schedule_id: UUID | None = None
    """The schedule that Temporal is to have as its row says; None of any other kind."""
    payload: Mapping[str, object] = field(default_factory=dict)
    workspace_id: UUID | None = None
    """None: of the platform."""


MOST_ASIDE_S: Final = 600.0
"""Longest time until a command that was put aside is told again: by then another version may be able to."""

_WRITE_START: Final = f"""
WITH written AS (
  INSERT INTO commands (workspace_id, kind, workflow_id, due_at)
  VALUES ($1, '{CommandKind.START_RUN}', $2, clock_timestamp() + make_interval(secs => $3))
  RETURNING id
)
SELECT id, pg_notify('{names.COMMANDS_CHANNEL}', '') FROM written
"""

_WRITE_SCHEDULE: Final = f"""
WITH written AS (
  INSERT INTO commands (workspace_id, kind, workflow_id) VALUES ($1, '{CommandKind.SCHEDULE}', $2)
  RETURNING id
)
SELECT id, pg_notify('{names.COMMANDS_CHANNEL}', '') FROM written
"""

_WRITE_FIRE: Final = f"""
WITH written AS (
  INSERT INTO commands (workspace_id, kind, workflow_id, payload) VALUES ($1, '{CommandKind.FIRE}', $2, $3)
  RETURNING id
)
SELECT id, pg_notify('{names.COMMANDS_CHANNEL}', '') FROM written
"""

# Shown in the Temporal UI, for example "domain_discovery: lab.test". Names at most three targets.
_RUN_SUMMARY: Final = """
left(concat_ws(': ', h.definition ->> 'name', (
  SELECT array_to_string((array_agg(t.value ORDER BY t.id))[1:3], ', ')
         || CASE WHEN count(*) > 3 THEN ' and more' ELSE '' END
  FROM (SELECT target_id FROM run_targets WHERE run_id = h.id ORDER BY target_id LIMIT 4) r
  JOIN targets t ON t.id = r.target_id AND t.workspace_id = h.workspace_id
)), 200)"""

_READ_SUMMARY: Final = f"SELECT {_RUN_SUMMARY} FROM job_histories h WHERE h.workspace_id = $1 AND h.id = $2"

# A kind that this program does not know is left to one that does.
_TAKE: Final = f"""
SELECT c.id, c.kind, c.workflow_id, c.payload, c.workspace_id, h.id AS run_id, h.kind AS run_kind,
       {_RUN_SUMMARY} AS summary
FROM commands c
LEFT JOIN job_histories h ON c.kind = '{CommandKind.START_RUN}' AND h.workspace_id = c.workspace_id
  AND '{names.RUN_PREFIX}' || h.id = c.workflow_id AND h.id = split_part(c.workflow_id, '/', 2)::uuid
  AND h.closed_at IS NULL
WHERE c.done_at IS NULL AND c.due_at <= clock_timestamp()
  AND c.kind = ANY($2::text[])
ORDER BY c.due_at, c.id
LIMIT $1
FOR UPDATE OF c SKIP LOCKED
"""

_DONE: Final = """
UPDATE commands SET done_at = clock_timestamp(), error = NULL, parked_at = NULL, request_id = NULL
WHERE id = ANY($1::bigint[])
"""

_AGAIN: Final = """
UPDATE commands
SET attempts = attempts + 1, error = u.error,
    parked_at = CASE WHEN $4 THEN coalesce(parked_at, clock_timestamp()) END,
    due_at = clock_timestamp() + make_interval(secs => least($3, 0.5 * 2 ^ least(attempts, 10)))
FROM unnest($1::bigint[], $2::text[]) AS u (id, error)
WHERE commands.id = u.id
"""

_STARTED: Final = f"""
UPDATE commands SET done_at = clock_timestamp()
WHERE kind = '{CommandKind.START_RUN}' AND workflow_id = $1 AND done_at IS NULL
"""


async def write_start(conn: Connection, workspace_id: UUID, run_id: UUID, *, delay_s: float = 0.0) -> int:
    """Writes the command that starts (or starts again) a run's workflow; returns the command's id."""
    return int(await conn.fetchval(_WRITE_START, workspace_id, names.run_workflow_id(run_id), delay_s))


async def write_schedule(conn: Connection, workspace_id: UUID, schedule_id: UUID) -> int:
    """Writes the command to let Temporal have a schedule as its row says; returns the command's id."""
    return int(await conn.fetchval(_WRITE_SCHEDULE, workspace_id, names.schedule_id(schedule_id)))


async def write_fire(
    conn: Connection, workspace_id: UUID, workflow_id: str, payload: Mapping[str, object]
) -> int:
    """Writes the command to start the workflow of a fire that waits; returns the command's id."""
    return int(await conn.fetchval(_WRITE_FIRE, workspace_id, workflow_id, payload))


async def take(conn: Connection, limit: int, kinds: Sequence[CommandKind]) -> list[Command]:
    """Locks up to `limit` due commands of these kinds for the transaction, passing over what others hold.

    Whoever takes them marks each with `mark_done` or `put_off`; one that dies leaves them to the next.
    """
    return [_command(row) for row in await conn.fetch(_TAKE, limit, kinds)]


async def mark_done(conn: Connection, command_ids: Sequence[int]) -> None:
    """Notes that Temporal was told."""
    if command_ids:
        await conn.execute(_DONE, command_ids)


async def put_off(conn: Connection, errors: Mapping[int, str], most_s: float) -> None:
    """Makes commands due again after half a second, doubled each time up to `most_s`; keeps their errors."""
    if errors:
        await conn.execute(_AGAIN, list(errors), list(errors.values()), most_s, False)


async def put_aside(conn: Connection, errors: Mapping[int, str]) -> None:
    """Likewise for commands that failed in a way that nobody foresaw: up to `MOST_ASIDE_S`, and counted."""
    if errors:
        await conn.execute(_AGAIN, list(errors), list(errors.values()), MOST_ASIDE_S, True)


async def run_summary(conn: Connection, workspace_id: UUID, run_id: UUID) -> str:
    """Describe a run by its definition and first targets, for the Temporal UI."""
    return await conn.fetchval(_READ_SUMMARY, workspace_id, run_id) or ""


async def mark_started(conn: Connection, run_id: UUID) -> None:
    """Notes that a run's workflow has been started without a relay; harmless when one was faster."""
    await conn.execute(_STARTED, names.run_workflow_id(run_id))


def _command(row: Record) -> Command:
    run, workspace_id = None, row["workspace_id"]
    if row["run_id"] is not None:
        run = OpenRun(row["run_id"], workspace_id, row["summary"], row["run_kind"])
    kind, workflow_id = CommandKind(row["kind"]), row["workflow_id"]
    schedule_id = names.parse_schedule_id(workflow_id) if kind is CommandKind.SCHEDULE else None
    return Command(row["id"], kind, workflow_id, run, schedule_id, row["payload"], workspace_id)


_RUNS = f"""
job_histories
WHERE '{names.RUN_PREFIX}' || id = ANY($1::text[]) AND id = ANY($2::uuid[]) AND closed_at IS NULL
"""

_SHARDS = "run_shards WHERE workflow_id = ANY($1::text[]) AND closed_at IS NULL"


def _statement(lock: str, passed_over: str = "") -> str:
    return f"""
WITH held AS (
  SELECT id, nudged_at FROM {_RUNS} ORDER BY id {lock}
), flipped AS (
  UPDATE job_histories h SET nudged_at = clock_timestamp()
  FROM held
  WHERE h.id = held.id AND held.nudged_at IS NULL
  RETURNING h.workspace_id, '{names.RUN_PREFIX}' || h.id AS workflow_id
), held_shards AS (
  SELECT workflow_id, nudged_at FROM {_SHARDS} ORDER BY workflow_id {lock}
), flipped_shards AS (
  UPDATE run_shards s SET nudged_at = clock_timestamp()
  FROM held_shards
  WHERE s.workflow_id = held_shards.workflow_id AND held_shards.nudged_at IS NULL
  RETURNING s.workspace_id, s.workflow_id
), written AS (
  INSERT INTO commands (workspace_id, kind, workflow_id)
  SELECT workspace_id, '{CommandKind.NUDGE}', workflow_id
  FROM (TABLE flipped UNION ALL TABLE flipped_shards {passed_over}) f
  RETURNING 1
)
SELECT count(*), pg_notify('{names.COMMANDS_CHANNEL}', '') FROM written
"""


_NUDGE = _statement("FOR NO KEY UPDATE")

_NUDGE_UNHELD = _statement(
    "FOR NO KEY UPDATE SKIP LOCKED",
    f"""
    UNION ALL SELECT workspace_id, '{names.RUN_PREFIX}' || id FROM {_RUNS} AND id NOT IN (SELECT id FROM held)
    UNION ALL SELECT workspace_id, workflow_id FROM {_SHARDS}
      AND workflow_id NOT IN (SELECT workflow_id FROM held_shards)""",
)

_OF_RUNS = f"""
SELECT '{names.RUN_PREFIX}' || id FROM unnest($1::uuid[]) AS r (id)
UNION ALL
SELECT workflow_id FROM run_shards WHERE run_id = ANY($1::uuid[]) AND closed_at IS NULL
"""

_BLOCKED = """
SELECT id FROM job_histories
WHERE closed_at IS NULL AND blocked_reason IS NOT NULL AND ($1::uuid IS NULL OR workspace_id = $1)
ORDER BY id
"""


async def nudge(conn: Connection, workflow_ids: Sequence[str]) -> int:
    """Asks workflows to look at their rows; returns how many had not been asked already.

    In the transaction of what they are to see. Locks the rows of runs, then of shards, each by their ids; a
    workflow that is about to look waits until the transaction ends.
    """
    return int(await conn.fetchval(_NUDGE, list(workflow_ids), _runs_among(workflow_ids)))


async def nudge_unheld(conn: Connection, workflow_ids: Sequence[str]) -> int:
    """As `nudge`, from a transaction that has locked jobs: who holds a run's row may wait for those.

    A workflow whose row is held gets a signal without the flag: whoever holds it may let it look, or commit
    a flag of its own, before this transaction ends.
    """
    return int(await conn.fetchval(_NUDGE_UNHELD, list(workflow_ids), _runs_among(workflow_ids)))


def _runs_among(workflow_ids: Sequence[str]) -> list[UUID]:
    return [UUID(parts[1]) for parts in (name.split("/") for name in workflow_ids) if len(parts) == 2]


async def nudge_blocked(conn: Connection, workspace_id: UUID | None) -> None:
    """Asks the runs of a workspace, or of all (None), that wait for something which may be there now."""
    rows = await conn.fetch(_BLOCKED, workspace_id)
    if rows:
        await nudge_runs(conn, [row["id"] for row in rows])


async def nudge_runs(conn: Connection, run_ids: Sequence[UUID]) -> int:
    """Asks the workflows of these runs and of their open shards to look."""
    rows = await conn.fetch(_OF_RUNS, list(run_ids))
    return await nudge(conn, [row[0] for row in rows])
