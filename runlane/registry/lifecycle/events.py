"""Job and run events that several packages emit."""

from collections.abc import Mapping
from dataclasses import dataclass
from textwrap import shorten
from typing import Any, Final
from uuid import UUID

from runlane.bridge.events import EVENT_CATALOG, Envelope, Leaf, envelope
from runlane.bridge.events.payloads.automation import RunPayload
from runlane.bridge.events.payloads.scanning import JobCreated, JobSkipped
from runlane.core import names
from runlane.db.connection import Record
from runlane.registry.lifecycle.states import RunStatus

# Values of the `cause` attribute on per-job events that result from one action on many jobs.
CAUSE_RUN: Final = "run"
CAUSE_STEP: Final = "step"
CAUSE_EXCLUSION: Final = "exclusion"

MAX_FAILURE_CHARS: Final = 1_000


@dataclass(frozen=True, slots=True)
class RunRow:
    """The columns of a run that its events and hooks need."""

    id: UUID
    workspace_id: UUID
    name: str
    kind: str
    status: RunStatus
    hops: int
    failure: str | None
    owed_undos: list[str]
    held_undos: list[str]
    unknown_pivots: list[str]
    project_id: UUID | None
    schedule_id: UUID | None


def run_event(leaf: Leaf[RunPayload], run: RunRow) -> Envelope:
    """Build an event about a run. Its reason says what the run leaves to a person, and why it failed."""
    reasons = []
    if run.unknown_pivots:
        reasons.append(f"The outcome of a pivot is unknown: {', '.join(run.unknown_pivots)}.")
    if run.held_undos:
        reasons.append(f"It stopped past a pivot, so these undos did not run: {', '.join(run.held_undos)}.")
    if owed := [step_id for step_id in run.owed_undos if step_id not in run.held_undos]:
        reasons.append(f"An undo is owed, so an effect may stand: {', '.join(owed)}.")
    if run.failure:
        reasons.append(run.failure)
    reason = shorten(" ".join(reasons), MAX_FAILURE_CHARS, placeholder=" …")
    payload = RunPayload(run_id=run.id, name=run.name, kind=run.kind, reason=reason or None)
    subject = names.run_subject(run.id)
    return envelope(leaf, payload, workspace_id=run.workspace_id, subject=subject, hops=run.hops)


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
