"""Stores what the validators of a Python workflow have made of a run's input, so that they run only once.

Source: `docs/guides/workflows/values.md`, "When validators run".
"""

from typing import Final
from uuid import UUID

from pydantic_core import to_json

from runlane.core.errors import Forbidden, Invalid
from runlane.core.offload import run_in_thread
from runlane.core.read_models import described, read_model
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.crud import require_found
from runlane.work import large_values
from runlane.work.large_values import Holder
from runlane.work.model import keep_floats
from runlane.workspaces.api_keys import Permission
from runlane_sdk._engine.input_types import InputValidation
from runlane_sdk._values.large_values import MAX_INLINE_INPUT_BYTES, Splitter
from runlane_sdk._values.snapshots import MAX_SNAPSHOT_BYTES

# Of two first steps that run side by side, both go on with what the earlier one has stored.
_SAVE: Final = """
UPDATE job_histories
SET validation = CASE WHEN runlane_awaits_validation(id, validation) THEN $3::text::jsonb ELSE validation END
WHERE workspace_id = $1 AND id = $2 RETURNING validation
"""
_LOAD: Final = "SELECT validation FROM job_histories WHERE workspace_id = $1 AND id = $2"
_INHERIT: Final = """
UPDATE job_histories rerun SET validation = CASE WHEN $3 OR original.validation ->> 'by' = 'caller'
  THEN original.validation ELSE original.validation - ARRAY['by', 'values'] END
FROM job_histories original WHERE rerun.workspace_id = $1 AND rerun.id = $2 AND original.id = rerun.rerun_of
"""


# The snapshot of what a worker has validated can have private attributes.
_INPUT: Final = """
SELECT coalesce(validation -> 'values', input) AS input, validation ->> 'by' IS NOT NULL AS is_validated,
  CASE WHEN validation -> 'values' IS NULL THEN validation ->> 'snapshot' END AS snapshot
FROM job_histories WHERE workspace_id = $1 AND id = $2
"""


@read_model
class RunInput:
    """A run's input."""

    input: dict[str, object]
    is_validated: bool = described("Whether the validators of its class have already run.")
    snapshot: str | None = described("The Python types that the JSON does not show.")


async def get_input(conn: Connection, workspace_id: UUID, run_id: UUID) -> RunInput:
    """Raises `run.not_found`."""
    return require_found(
        await query.fetch_optional(conn, _INPUT, RunInput, workspace_id, run_id), "run", run_id
    )


def accept_snapshot(snapshot: str | None, *, is_validated: bool, may_enqueue: bool) -> InputValidation:
    """Return the validation with which a run starts, given its request.

    Raises:
        Forbidden: `run.tasks`. Only a caller who could call the steps' tasks itself may replace validation.
    """
    if is_validated and not may_enqueue:
        detail = (
            "Starting a run with an input that its worker does not validate needs the permission "
            f"'{Permission.WORK_ITEMS_WRITE}'. Ask for it, or pass the raw fields as a dict."
        )
        raise Forbidden(detail, code="run.tasks")
    return InputValidation(by="caller" if is_validated and snapshot else None, snapshot=snapshot)


async def save(
    conn: Connection, workspace_id: UUID, run_id: UUID, validation: InputValidation
) -> InputValidation:
    """Store a worker's validation unless the run has one, and return the one that applies.

    Nothing is stored after an approval, because a step could otherwise replace the input that was approved.
    """
    if (
        len(validation.snapshot or "") > MAX_SNAPSHOT_BYTES
        or len(to_json(validation.values)) > MAX_SNAPSHOT_BYTES
    ):
        detail = (
            f"The validated input has over {MAX_SNAPSHOT_BYTES:,} bytes. Load large data in a step instead."
        )
        raise Invalid(detail, code="step.arguments")
    splitter = Splitter(MAX_INLINE_INPUT_BYTES)
    size = len(validation.snapshot or "")
    given = await run_in_thread(workspace_id, lambda: split(validation, splitter), size_chars=size)
    async with conn.transaction():
        await large_values.store(conn, Holder(workspace_id, run_id), splitter.texts)
        text = keep_floats(given.model_dump_json(exclude_none=True))
        stored = InputValidation(**await conn.fetchval(_SAVE, workspace_id, run_id, text) or {})
    return stored if stored.by else given


def split(validation: InputValidation, splitter: Splitter) -> InputValidation:
    """Take the large parts out of a validation. Raises `Invalid` (`run.input`) if its snapshot is no JSON."""
    try:
        snapshot = splitter.split_snapshot(validation.snapshot)
    except ValueError, RecursionError:
        raise Invalid("The input's snapshot is not valid. Leave it out.", code="run.input") from None
    values = validation.values and splitter.split_input(validation.values)
    return InputValidation(by=validation.by, snapshot=snapshot, values=values)


async def load(conn: Connection, workspace_id: UUID, run_id: UUID) -> InputValidation:
    """Return a run's validation, with its large parts."""
    stored = InputValidation(**await conn.fetchval(_LOAD, workspace_id, run_id) or {})
    return InputValidation(
        by=stored.by,
        snapshot=await large_values.load_snapshot(conn, workspace_id, stored.snapshot),
        values=await large_values.load(conn, workspace_id, stored.values),
    )


async def inherit(conn: Connection, workspace_id: UUID, rerun_id: UUID, *, keeps_steps: bool) -> None:
    """Give a rerun its original's validation. Unless it `keeps_steps`, a worker validates it again."""
    await conn.execute(_INHERIT, workspace_id, rerun_id, keeps_steps)
