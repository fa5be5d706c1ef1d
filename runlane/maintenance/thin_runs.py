# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The last stage of retention, which reduces a run whose jobs are gone to a *thin* row.

That row keeps the run's name, key, outcome and times, and the IDs of its targets. A scan also keeps its
definition and steps, from which retests take their options.

Source: job registry specification, "Retention".
"""

from collections.abc import Sequence
from typing import Final
from uuid import UUID

from runlane.core.names import IMPORT_KIND, TASKS_KIND
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP
from runlane.registry.lifecycle.states import RunStatus, StepStatus
from runlane.work import large_values
from runlane_sdk._engine.run_keys import digest_input

# A rerun reads the steps of its originals.
_CAN_THIN: Final = f"""h.jobs_pruned_at IS NOT NULL AND h.thinned_at IS NULL AND h.owed_undos = '{{}}'
  AND NOT EXISTS (SELECT FROM job_histories WHERE rerun_of = h.id AND thinned_at IS NULL {AS_LOOKUP})"""

_FIND: Final = f"SELECT id FROM job_histories h WHERE id > $1 AND {_CAN_THIN} ORDER BY id LIMIT $2"
_LOCK: Final = "SELECT FROM job_histories WHERE id = ANY ($1) ORDER BY id FOR NO KEY UPDATE"

# A target's latest scan and its latest completed one keep their rows, from which its summary can be rebuilt.
_IS_REPLACED: Final = f"""r.is_partial OR h.kind IN ('{TASKS_KIND}', '{IMPORT_KIND}') OR NOT EXISTS (
    SELECT FROM targets WHERE id = r.target_id AND deleted_at IS NULL {AS_LOOKUP}
  ) OR (
    SELECT s.last_run_at > h.created_at
      AND (h.status <> '{RunStatus.COMPLETED}' OR s.scanned_at > h.closed_at)
    FROM target_summaries s WHERE s.workspace_id = r.workspace_id AND s.target_id = r.target_id)"""

_FOLD_TARGETS: Final = f"""
WITH run AS MATERIALIZED (
  SELECT id, kind, status, created_at, closed_at FROM job_histories h WHERE id = $1 AND {_CAN_THIN}
), hosts AS (
  DELETE FROM run_hosts WHERE run_id = (SELECT id FROM run)
), events AS (
  DELETE FROM run_triggers WHERE run_id = (SELECT id FROM run)
), folded AS (
  DELETE FROM run_targets r USING run h WHERE r.run_id = $1 AND ({_IS_REPLACED}) RETURNING r.target_id
)
UPDATE job_histories
SET thinned_at = clock_timestamp(), target_ids = (SELECT array_agg(target_id) FROM folded)
WHERE id = (SELECT id FROM run)
RETURNING kind
"""

_DELETE_STEPS: Final = "DELETE FROM run_steps WHERE run_id = $1 RETURNING step_id, status"

_KEYED_INPUT: Final = (
    "SELECT workspace_id, definition, input FROM job_histories WHERE id = $1 AND key IS NOT NULL"
)

# A scan keeps its input, but not the large values to which that refers.
_KEEP_DIGEST: Final = """
UPDATE job_histories SET input_digest = $2 WHERE id = $1 AND input_digest IS NULL AND $2::bytea IS NOT NULL
"""

# A start with the same key compares the definition's name and the input's digest.
_DROP_DETAILS: Final = f"""
UPDATE job_histories SET definition = jsonb_build_object('name', definition -> 'name'), input = '{{}}',
  input_digest = coalesce(input_digest, $3), redacted_input = NULL, validation = NULL,
  added_defaults = NULL, overrides = '{{}}',
  failure = coalesce(failure, CASE WHEN status = '{RunStatus.FAILED}' THEN $2 END)
WHERE id = $1
"""


async def find_runs(conn: Connection, after: UUID, limit: int) -> list[UUID]:
    """Find the runs that can become thin: their jobs are gone, they owe no undo, and no rerun needs them."""
    return await query.fetch_values(conn, _FIND, after, limit)


async def thin_runs(conn: Connection, run_ids: Sequence[UUID]) -> list[UUID]:
    """Reduce those of the runs that still can become thin, and return their IDs. Idempotent."""
    await conn.execute(_LOCK, run_ids)  # The next statement then sees a rerun that was under way.
    thinned = []
    for run_id in run_ids:
        kind = await conn.fetchval(_FOLD_TARGETS, run_id)
        if kind == TASKS_KIND:
            await _drop_details(conn, run_id)
        elif kind is not None:
            await conn.execute(_KEEP_DIGEST, run_id, await _digest_keyed_input(conn, run_id))
        if kind is not None:
            thinned.append(run_id)
    await large_values.release(conn, thinned)
    return thinned


async def _drop_details(conn: Connection, run_id: UUID) -> None:
    steps = await conn.fetch(_DELETE_STEPS, run_id)
    failed = sorted(step_id for step_id, status in steps if status == StepStatus.FAILED)
    failure = f"Failed steps: {', '.join(failed)}." if failed else None
    await conn.execute(_DROP_DETAILS, run_id, failure, await _digest_keyed_input(conn, run_id))


async def _digest_keyed_input(conn: Connection, run_id: UUID) -> bytes | None:
    if not (keyed := await conn.fetchrow(_KEYED_INPUT, run_id)):
        return None
    values = await large_values.load(conn, keyed["workspace_id"], keyed["input"])
    return digest_input(keyed["definition"], values)
