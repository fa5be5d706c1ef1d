# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Isolation of the units of background loops, so that one bad row harms only itself.

A unit, such as a step or a project, that raises an error is rolled back and *parked*: the error is stored,
the health check `background work` names it, and the loop goes on with the others. The unit is retried with
back-off. It stops being parked when it succeeds, or when it no longer exists and its record expires.

An outage is nobody's fault. It is raised, and the loop's supervisor tries again.

Source: `docs/concepts/architecture.md`, "Background loops".
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Final

import structlog

from runlane.core.errors import Refused, Unavailable
from runlane.core.json_values import clean_text
from runlane.core.names import WORKER_ROLE_PREFIX
from runlane.core.redaction.scrub import scrub_text
from runlane.db import query
from runlane.db.connection import Connection, Pool
from runlane.db.errors import DRIVER_ERRORS, is_data_error, is_timeout, is_unavailable

log = structlog.get_logger(__name__)

MAX_ERROR_LENGTH: Final = 500
FIRST_DELAY: Final = timedelta(seconds=1)
MAX_DELAY: Final = timedelta(minutes=1)
REPORT_TIMEOUT_S: Final = 3.0

WHOLE_LOOP: Final = ""
"""The unit of an error that a loop raised outside its units."""
MIN_LOOP_FAILURES: Final = 3
"""Nothing records that a whole loop has recovered, so it is listed only if it keeps failing."""


@dataclass(frozen=True, slots=True)
class Loop:
    """A background loop. `interval` is the longest time between two of its passes."""

    name: str
    interval: timedelta = timedelta(minutes=1)


@dataclass(frozen=True, slots=True)
class ParkedUnit:
    loop: str
    unit: str
    error: str

    def describe(self) -> str:
        where = f" on {self.unit}" if self.unit else ""
        return f"The loop '{self.loop}' fails{where}: {_first_line(self.error).rstrip('.')}."


@dataclass(slots=True)
class UnitOutcome:
    is_parked: bool = False


@dataclass(slots=True)
class BatchOutcome[UnitT, ResultT]:
    results: list[ResultT] = field(default_factory=list)
    """What each successful call of the action returned."""
    errors: list[tuple[UnitT, Exception]] = field(default_factory=list)


class _Rollback(Exception):
    """Ends a trial's transaction."""


# PostgreSQL lets a credential write only the loops that end with its role, so it can hold back nobody else.
_OWN: Final = f"""|| CASE WHEN starts_with(session_user, '{WORKER_ROLE_PREFIX}')
  THEN ' of ' || session_user ELSE '' END"""

_PARK: Final = f"""
WITH next AS (
  SELECT attempts + 1 AS attempts,
    clock_timestamp() + least($first_delay::interval * 2 ^ least(attempts, 10), $max_delay) AS retry_at
  FROM (SELECT coalesce(max(attempts), 0) AS attempts FROM parked_units
        WHERE loop = $loop {_OWN} AND unit = $unit AND expires_at > clock_timestamp()) earlier
)
INSERT INTO parked_units (loop, unit, error, attempts, retry_at, expires_at)
SELECT $loop {_OWN}, $unit, $error, attempts, retry_at, retry_at + 2 * $interval::interval FROM next
ON CONFLICT (loop, unit) DO UPDATE SET error = excluded.error, attempts = excluded.attempts,
  retry_at = excluded.retry_at, expires_at = excluded.expires_at
"""

_UNPARK: Final = f"DELETE FROM parked_units WHERE loop = $1 {_OWN} AND unit = ANY ($2::text[])"

# A command has a due time and an error of its own, so it is parked in its row. See `commands.park`.
_LIST: Final = f"""
SELECT loop, unit, error FROM parked_units
WHERE expires_at > statement_timestamp() AND (unit <> '{WHOLE_LOOP}' OR attempts >= {MIN_LOOP_FAILURES})
UNION ALL
SELECT 'commands', kind || ' ' || workflow_id, coalesce(error, '') FROM commands
WHERE done_at IS NULL AND parked_at IS NOT NULL
ORDER BY loop, unit
"""


def is_due_sql(loop: Loop, unit: str) -> str:
    """Build the condition that the unit named by the SQL expression `unit` is not waiting for a retry."""
    return f"""({unit})::text <> ALL (ARRAY(
  SELECT unit FROM parked_units WHERE loop = '{loop.name}' {_OWN} AND retry_at > statement_timestamp()))"""


def is_parked_sql(loop: Loop, unit: str) -> str:
    """Build the condition that the unit named by the SQL expression `unit` has an error to forget."""
    return f"""({unit})::text = ANY (ARRAY(
  SELECT unit FROM parked_units WHERE loop = '{loop.name}' {_OWN}))"""


def unpark_sql(loop: Loop, units: str) -> str:
    """Build the statement that forgets the errors of the units which the query `units` names."""
    return f"DELETE FROM parked_units WHERE loop = '{loop.name}' {_OWN} AND unit = ANY(ARRAY({units}))"


@asynccontextmanager
async def isolate(conn: Connection, loop: Loop, unit: object) -> AsyncIterator[UnitOutcome]:
    """Run the block in a transaction or savepoint. If it raises, park the unit `str(unit)` and go on.

    Raises:
        Exception: Only an outage.
    """
    outcome = UnitOutcome()
    try:
        async with conn.transaction():
            yield outcome
            await conn.execute(_UNPARK, loop.name, [str(unit)])
    except Exception as error:
        if is_outage(error):
            raise
        await park(conn, loop, unit, error)
        outcome.is_parked = True


async def isolate_batch[UnitT, ResultT](
    conn: Connection,
    loop: Loop,
    units: Sequence[UnitT],
    action: Callable[[Connection, Sequence[UnitT]], Awaitable[ResultT]],
    name: Callable[[UnitT], object] = str,
) -> BatchOutcome[UnitT, ResultT]:
    """Like `isolate`, for an action that takes many units at once. `name` gives a unit's ID."""

    async def apply(conn: Connection, part: Sequence[UnitT]) -> ResultT:
        result = await action(conn, part)
        await conn.execute(_UNPARK, loop.name, [str(name(unit)) for unit in part])
        return result

    outcome = await bisect(conn, units, apply)
    for unit, error in outcome.errors:
        await park(conn, loop, name(unit), error)
    return outcome


async def park_failing[UnitT](
    conn: Connection,
    loop: Loop,
    units: Sequence[UnitT],
    action: Callable[[Connection, Sequence[UnitT]], Awaitable[object]],
) -> list[UnitT]:
    """Park and return the units that make a statement fail, for a statement that chooses its own units.

    `action` runs the statement on only the given units. Its writes are always rolled back.

    Raises:
        Exception: An outage, or the action also fails without any unit.
    """

    async def try_out(conn: Connection, part: Sequence[UnitT]) -> None:
        with suppress(_Rollback):
            async with conn.transaction():
                await action(conn, part)
                raise _Rollback

    await try_out(conn, [])
    outcome = await isolate_batch(conn, loop, units, try_out)
    return [unit for unit, _ in outcome.errors]


async def is_any_due(conn: Connection, loop: Loop, units: Sequence[object]) -> bool:
    """Return whether it is time to try one of these parked units again."""
    statement = f"SELECT bool_or({is_due_sql(loop, 'name')}) FROM unnest($1::text[]) AS name"
    return bool(units and await conn.fetchval(statement, [str(unit) for unit in units]))


async def bisect[UnitT, ResultT](
    conn: Connection,
    units: Sequence[UnitT],
    action: Callable[[Connection, Sequence[UnitT]], Awaitable[ResultT]],
) -> BatchOutcome[UnitT, ResultT]:
    """Apply an action in a transaction or savepoint. If it raises, apply it to each half of the units.

    Nothing is parked, so that the caller can fail the bad units instead. An outage is raised.
    """
    if not units:
        return BatchOutcome()
    try:
        async with conn.transaction():
            return BatchOutcome(results=[await action(conn, units)])
    except Exception as error:
        if is_outage(error):
            raise
        if len(units) == 1:
            return BatchOutcome(errors=[(units[0], error)])
    half = len(units) // 2
    first = await bisect(conn, units[:half], action)
    second = await bisect(conn, units[half:], action)
    return BatchOutcome(first.results + second.results, first.errors + second.errors)


async def park(conn: Connection, loop: Loop, unit: object, error: Exception | str) -> None:
    """Store a unit's error, and double the delay of its next attempt, up to `MAX_DELAY`."""
    reason = error if isinstance(error, str) else summarize_error(error)
    await query.execute(
        conn,
        _PARK,
        loop=loop.name,
        unit=str(unit),
        error=reason,
        interval=loop.interval,
        first_delay=FIRST_DELAY,
        max_delay=MAX_DELAY,
    )
    if unit != WHOLE_LOOP:  # Its supervisor logs that.
        # The traceback of a database error would end with the row's data.
        traceback = None if isinstance(error, (str, *DRIVER_ERRORS)) else error
        log.error("unit_parked", loop=loop.name, unit=str(unit), error=reason, exc_info=traceback)


async def unpark(conn: Connection, loop: Loop, units: Sequence[object]) -> None:
    """Forget the errors of units that have succeeded outside `isolate`."""
    if units:
        await conn.execute(_UNPARK, loop.name, [str(unit) for unit in units])


async def unpark_all(conn: Connection, loop: Loop) -> None:
    """Forget a loop's errors, after a pass over all its units had none."""
    await conn.execute(f"DELETE FROM parked_units WHERE loop = $1 {_OWN}", loop.name)


async def report_loop_failure(pool: Pool, name: str, error: Exception) -> None:
    """Store an error that the loop `name` raised outside its units. Does nothing during an outage."""
    if is_outage(error) or is_timeout(error):
        return
    with suppress(*DRIVER_ERRORS):
        async with asyncio.timeout(REPORT_TIMEOUT_S), pool.acquire() as conn:
            await park(conn, Loop(name), WHOLE_LOOP, error)


async def list_parked(conn: Connection) -> list[ParkedUnit]:
    """Return the parked units of all loops and workspaces."""
    return await query.fetch_all(conn, _LIST, ParkedUnit)


def is_outage(error: Exception) -> bool:
    """Return whether an error comes from a server or from a conflict of transactions, and not from a unit.

    A statement timeout counts against the unit, or one that is always too slow would hold up its loop.
    """
    return isinstance(error, Unavailable) or (is_unavailable(error) and not is_timeout(error))


def is_permanent(error: Exception) -> bool:
    """Return whether a unit's own data was rejected. A unit that has a status should then fail, not wait."""
    return isinstance(error, Refused) or is_data_error(error)


def describe_error(error: Exception) -> str:
    """Format an error's type and message for storage, redacted and truncated."""
    return clean_text(scrub_text(f"{type(error).__name__}: {error}"), MAX_ERROR_LENGTH)


def summarize_error(error: Exception) -> str:
    return _first_line(describe_error(error))


def _first_line(error: str) -> str:
    return error.partition("\n")[0]  # Later lines may contain row data.
