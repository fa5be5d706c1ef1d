"""Events of jobs that several causes have in common.

The event of a job that was skipped.
"""

from typing import Final
from uuid import UUID

from runlane.core import names
from runlane.db.connection import Record
from runlane.events import EVENT_CATALOG, Envelope, envelope
from runlane.events.payloads.scanning import JobCreated, JobSkipped


def job_created_event(job_id: UUID, run_id: UUID, template: Record, cause: str | None = None) -> Envelope:
    """A job was written, pending.

    `template` has what it is made of: `workspace_id`, `step_id`, `tool_id`, `category`, `target_id`, `asset_id`.
    """
    payload = JobCreated(
        job_id=job_id,
        run_id=run_id,
        step_id=template["step_id"],
        tool_id=template["tool_id"],
        attempt=0,
        category=template["category"],
        target_id=template["target_id"],
        asset_id=template["asset_id"],
    )
    return envelope(
        EVENT_CATALOG.job.created,
        payload,
        workspace_id=template["workspace_id"],
        subject=names.job_subject(job_id),
        cause=cause,
    )


def job_skipped_event(row: Record, run_id: UUID, reason: str) -> Envelope:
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
