"""Events of jobs that several causes have in common.

The event of a job that was skipped.
"""

from typing import Final
from uuid import UUID

from runlane.core import names
from runlane.db.connection import Record
from runlane.events import EVENT_CATALOG, Envelope, envelope
from runlane.events.payloads import JobCreated, JobSkipped


def created(job_id: UUID, run_id: UUID, like: Record, cause: str | None = None) -> Envelope:
    """A job was written, pending.

    `like` has what it is made of: `workspace_id`, `step_id`, `tool_id`, `category`, `target_id`, `asset_id`.
    """
    payload = JobCreated(
        job_id=job_id,
        run_id=run_id,
        step_id=like["step_id"],
        tool_id=like["tool_id"],
        attempt=0,
        category=like["category"],
        target_id=like["target_id"],
        asset_id=like["asset_id"],
    )
    return envelope(
        EVENT_CATALOG.job.created,
        payload,
        workspace_id=like["workspace_id"],
        subject=names.job_subject(job_id),
        cause=cause,
    )


def skipped(row: Record, run_id: UUID, reason: str) -> Envelope:
    """The event of one skipped job, whose row names its id, workspace, step, tool and attempt."""
    return envelope(
        EVENT_CATALOG.job.skipped,
        JobSkipped(
            job_id=row["id"],
            run_id=run_id,
            step_id=row["step_id"],
            tool_id=row["tool_id"],
            attempt=row["attempt"],
            reason=reason,
        ),
        workspace_id=row["workspace_id"],
        subject=names.job_subject(row["id"]),
    )


CAUSE_RUN: Final = "run"
"""Value of the `cause` attribute of events that a run action brought about, job by job."""

CAUSE_STEP: Final = "step"
"""The same of an action on a step."""

CAUSE_SCOPE: Final = "scope"
"""The same of a new exclusion."""
