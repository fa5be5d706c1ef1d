"""Request bodies of the scan worker API.

A worker of another release must be able to join and send heartbeats, so that it shows as outdated. These two
bodies therefore ignore unknown fields, and a new field needs a default.
"""

from typing import Annotated, Final, Literal, Self
from uuid import UUID

from pydantic import BaseModel, ConfigDict, Field, StringConstraints, model_validator

from runlane.clients.storage import MAX_OBJECT_BYTES
from runlane.core import names
from runlane.core.json_values import clean_text, sanitize_json
from runlane.core.outcomes import Outcome
from runlane.registry.fleet import service as fleet_service
from runlane.registry.lifecycle.states import MAX_CLAIM_SIZE
from runlane.registry.scan_jobs import staging
from runlane.scanning.catalog import TOOLSETS
from runlane.scanning.protocol import MAX_BULK_REQUESTS
from runlane.scanning.tools import Category
from runlane.scanning.tools.outcomes import JobReason, sum_rejections

MAX_TAIL_LINE = 2_000
MAX_TAIL_LINES = 200

Slots = Annotated[int, Field(ge=1, le=1000)]
Attempt = Annotated[int, Field(ge=1, lt=2**31)]
ShortText = Annotated[str, StringConstraints(min_length=1, max_length=100, pattern=r"^[\x20-\x7e]+$")]
Sha256 = Annotated[str, StringConstraints(pattern=r"^[0-9a-f]{64}$")]


class _Body(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)


class ClockBody(_Body):
    model_config = ConfigDict(extra="ignore")

    clock_s: float | None = Field(None, allow_inf_nan=False, description="The worker's Unix time.")


_TOOLSET: Final = "|".join([*TOOLSETS, f"{names.COMMAND_TOOLSET_PREFIX}[a-z0-9-]{{2,64}}"])
Toolset = Annotated[str, StringConstraints(pattern=f"^({_TOOLSET})$")]


class JoinBody(ClockBody):
    name: ShortText
    toolsets: list[Toolset] = Field(min_length=1, max_length=names.MAX_WORKER_TOOLSETS)
    slots: dict[Toolset, Slots]
    version: ShortText
    incarnation: UUID
    tools: dict[ShortText, ShortText] = Field({}, max_length=100)

    @model_validator(mode="after")
    def _has_slots_for_all(self) -> Self:
        if set(self.slots) != set(self.toolsets):
            raise ValueError(
                "The keys of `slots` must match the names in `toolsets`. For each toolset, "
                "`slots` gives the number of batches that the worker can run at once."
            )
        return self

    @property
    def process(self) -> fleet_service.WorkerProcess:
        return fleet_service.WorkerProcess(
            self.name, sorted(self.slots), self.slots, self.version, self.incarnation, self.tools
        )


class RunningJob(_Body):
    job_id: UUID
    attempt: Attempt


class HeartbeatBody(ClockBody):
    draining: bool
    running: list[RunningJob] = Field(max_length=20_000)
    tools: dict[ShortText, ShortText] | None = Field(None, max_length=100)


class ClaimBody(_Body):
    dispatch_id: UUID
    claim_key: Annotated[str, StringConstraints(max_length=300, pattern=r"^[\x21-\x7e]+$")]
    slots: int = Field(ge=1, le=MAX_CLAIM_SIZE)


class UploadBody(_Body):
    """A scan worker's request for an upload URL, for a result that is too large for a request body."""

    dispatch_id: UUID
    size: int = Field(ge=1, le=MAX_OBJECT_BYTES)
    sha256: Sha256


class ObjectBody(_Body):
    """A reference to a result file that a scan worker has uploaded to object storage."""

    key: Annotated[str, StringConstraints(max_length=300)]
    size: int = Field(ge=1, le=MAX_OBJECT_BYTES)
    sha256: Sha256


class JobOutcomeBody(_Body):
    """The outcome of one job attempt."""

    job_id: UUID
    attempt: Attempt
    outcome: Literal["completed", "tool_failed", "timed_out", "fatal", "skipped", "rejected", "lost"]
    error: str | None
    complete: bool
    reachable: bool
    coverage: dict[str, object]
    argv: Annotated[list[str], Field(fail_fast=True)] | None
    tool_version: ShortText | None
    reason: JobReason | None = None
    rejected: dict[str, int] = Field(default_factory=dict, max_length=100)

    @property
    def staged(self) -> staging.JobOutcome:
        """Convert this job outcome to the form that is stored, sanitizing the worker's untrusted text."""
        coverage = sanitize_json(self.coverage) if self.coverage else {}
        return staging.JobOutcome(
            job_id=self.job_id,
            attempt=self.attempt,
            outcome=Outcome(self.outcome),
            error=clean_text(self.error) if self.error else None,
            complete=self.complete,
            reachable=self.reachable,
            coverage=coverage if isinstance(coverage, dict) else {},
            argv=[clean_text(text) for text in self.argv] if self.argv else None,
            tool_version=self.tool_version,
            reason=self.reason,
            rejected=sum_rejections(self.rejected),
        )


class TailBody(_Body):
    """Consecutive output lines of a running job. `first` is the line number at which they start."""

    job_id: UUID
    attempt: Attempt
    first: int = Field(ge=0, lt=2**53)
    lines: list[Annotated[str, StringConstraints(max_length=MAX_TAIL_LINE)]] = Field(
        min_length=1, max_length=MAX_TAIL_LINES
    )


class ResultsBody(_Body):
    """A scan worker's report of how the jobs of one batch ended.

    The scan records, if any, are either in `body` or in an uploaded file that `object` refers to.
    """

    dispatch_id: UUID
    incarnation: UUID = Field(description="The incarnation that claimed the jobs, which may have ended.")
    category: Category
    members: list[JobOutcomeBody] = Field(min_length=1, max_length=MAX_CLAIM_SIZE)
    body: str | None = None
    object: ObjectBody | None = None

    @model_validator(mode="after")
    def _has_one_body(self) -> Self:
        if self.body is not None and self.object is not None:
            raise ValueError(
                "Send the results either inline in `body` or as a reference to an upload in `object`, not "
                "both."
            )
        return self


class BulkClaimsBody(_Body):
    requests: list[ClaimBody] = Field(min_length=1, max_length=MAX_BULK_REQUESTS)


class BulkResultsBody(_Body):
    requests: list[ResultsBody] = Field(min_length=1, max_length=MAX_BULK_REQUESTS)
