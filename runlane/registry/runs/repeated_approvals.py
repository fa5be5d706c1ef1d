# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Asks an approval again after a conversion has changed a value that it was given for.

A worker notes that in `conversions`, and holds its step back. Only the run's workflow reopens the approval.

Source: `docs/guides/workflows/deploy.md`, "Convert stored values".
"""

from dataclasses import asdict
from typing import Final
from uuid import UUID

from runlane.bridge.bus import outbox
from runlane.core import names
from runlane.db import commands, query
from runlane.db.connection import Connection
from runlane.registry.lifecycle.events import job_created_event
from runlane.registry.lifecycle.states import StepStatus
from runlane.registry.runs.lookups import read_job
from runlane.registry.runs.rerun import CopyOptions, copy_jobs

CAUSE: Final = "conversion"
"""The `jobs.cause` of an approval that is asked again."""

# Index: conversions_outdating.
_DUE: Final = """
SELECT h.id FROM conversions c JOIN job_histories h ON h.id = c.run_id
WHERE cardinality(c.outdated_approvals) > 0 AND h.closed_at IS NULL AND h.nudged_at IS NULL
"""
HAS_OUTDATED: Final = f"EXISTS ({_DUE})"

_TAKE_OUTDATED: Final = """
UPDATE conversions SET outdated_approvals = '{}' WHERE run_id = $1 AND cardinality(outdated_approvals) > 0
RETURNING old.outdated_approvals
"""
_REOPEN: Final = f"""
UPDATE run_steps s SET status = '{StepStatus.RUNNING}', opened_at = clock_timestamp(), closed_at = NULL
WHERE run_id = $1 AND step_id = ANY ($2::text[]) AND status = '{StepStatus.COMPLETED}' AND copied_from IS NULL
RETURNING (SELECT id FROM jobs WHERE run_id = $1 AND step_id = s.step_id ORDER BY generation DESC LIMIT 1)
"""


async def reopen(conn: Connection, workspace_id: UUID, run_id: UUID) -> None:
    """Give each outdated approval of a locked run a new job. The earlier decision stays on record."""
    step_ids = {step_id for (outdated,) in await conn.fetch(_TAKE_OUTDATED, run_id) for step_id in outdated}
    for job_id in await query.fetch_values(conn, _REOPEN, run_id, list(step_ids)):
        job = await read_job(conn, workspace_id, job_id)
        (copy_id,) = (await copy_jobs(conn, [job_id], CopyOptions(run_id, CAUSE))).values()
        await outbox.insert(conn, [job_created_event(copy_id, run_id, asdict(job))])


async def nudge_due_runs(conn: Connection) -> None:
    if run_ids := set(await query.fetch_values(conn, _DUE)):
        await commands.nudge_nowait(conn, [names.run_workflow_id(run_id) for run_id in run_ids])
