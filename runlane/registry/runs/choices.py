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


_CHOICES: Final = """
SELECT coalesce(validation -> 'values', input) AS input, overrides, ARRAY(
  SELECT unnest(supplied_by) UNION SELECT created_by WHERE trigger <> 'event' AND created_by IS NOT NULL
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
