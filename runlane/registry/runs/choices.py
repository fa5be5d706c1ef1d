"""The values that were chosen for one run, and who chose them."""

from typing import Final
from uuid import UUID

from runlane.core.read_models import described, read_model
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.crud import require_found
from runlane.registry.runs.lookups import RUN_HINT

OVERRIDES: Final = "By step, the options that replace the definition's in this run."
SUPPLIED_BY: Final = "Who chose the input and the overrides, also through a schedule, an event or a rerun."


@read_model
class RunChoices:
    """A run's input and overrides, and the names of their suppliers."""

    input: dict[str, object]
    overrides: dict[str, dict[str, object]] = described(OVERRIDES)
    supplied_by: list[str] = described(SUPPLIED_BY)


# A run of 0.1.0 has no `supplied_by`. Its starter counts, and so do those of the runs that it repeats.
_CHOICES: Final = """
WITH RECURSIVE runs AS (
  SELECT supplied_by, created_by, trigger, rerun_of FROM job_histories WHERE workspace_id = $1 AND id = $2
  UNION ALL
  SELECT h.supplied_by, h.created_by, h.trigger, h.rerun_of
  FROM runs JOIN job_histories h ON h.id = runs.rerun_of WHERE runs.supplied_by = '{}'
)
SELECT coalesce(validation -> 'values', input) AS input, overrides, ARRAY(
  SELECT unnest(supplied_by) FROM runs
  UNION SELECT created_by FROM runs WHERE trigger <> 'event' AND created_by IS NOT NULL
  ORDER BY 1) AS supplied_by
FROM job_histories WHERE workspace_id = $1 AND id = $2
"""
_ADD_SUPPLIER: Final = """
UPDATE job_histories SET supplied_by = supplied_by || $2::text WHERE id = $1 AND $2 <> ALL (supplied_by)
"""


async def load_choices(conn: Connection, workspace_id: UUID, run_id: UUID) -> RunChoices:
    """Return a run's choices, or raise `run.not_found`."""
    row = await query.fetch_optional(conn, _CHOICES, RunChoices, workspace_id, run_id)
    return require_found(row, "run", run_id, RUN_HINT)


async def add_supplier(conn: Connection, run_id: UUID, name: str | None) -> None:
    """Count someone who has given a locked run a value among its suppliers, for `prevent_self_approval`."""
    if name:
        await conn.execute(_ADD_SUPPLIER, run_id, name)
