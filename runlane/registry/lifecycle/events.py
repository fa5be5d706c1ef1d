"""Job events that several packages emit."""

from collections.abc import Mapping
from typing import Any, Final
from uuid import UUID

from runlane.bridge.events import EVENT_CATALOG, Envelope, envelope
from runlane.bridge.events.payloads.scanning import JobCreated, JobSkipped
from runlane.core import names
from runlane.db.connection import Record

# Values of the `cause` attribute on per-job events that result from one action on many jobs.
CAUSE_RUN: Final = "run"
CAUSE_STEP: Final = "step"
CAUSE_EXCLUSION: Final = "exclusion"


def job_created_event(
    job_id: UUID, run_id: UUID, template: Record | Mapping[str, Any], cause: str | None = None
) -> Envelope:
    """Build the `job.created` event for a new job.

    `template` is a job row or a mapping that supplies the job's workspace, step, tool, target and asset.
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
    """Build `job.skipped` from a row of `jobs`."""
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
