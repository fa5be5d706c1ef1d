"""Messages between scan workers and the API."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Any, Final

from pydantic import (
    AliasPath,
    Field,
    StrictBool,
    StrictFloat,
    StrictInt,
    TypeAdapter,
    ValidationError,
)

from runlane.core.errors import Defect
from runlane.core.outcomes import Outcome
from runlane.scanning.tools.outcomes import JobReason
from runlane_sdk._values.validation import field_errors

MAX_BULK_REQUESTS: Final = 16
"""The most claims or result submissions in one bulk request."""


@dataclass(frozen=True, slots=True)
class BatchInput:
    """The input of the Temporal activity that runs a batch of scan jobs.

    It holds only ids. The scan worker fetches the jobs themselves from the API.
    """

    dispatch_id: str
    run_id: str
    step_id: str
    tool_id: str
    size: int


@dataclass(frozen=True, slots=True)
class BatchResult:
    """A scan worker's report of how a batch of jobs ended.

    The outcomes of the individual jobs are read from the database, not from this report.
    """

    dispatch_id: str
    outcome: str = "ended"
    """How the batch ended: `ended`, `released` (the worker shut down) or `cancelled`."""
    staged: int = 0


@dataclass(frozen=True, slots=True)
class JoinRequest:
    """A scan worker's request to register with the API.

    `incarnation` is an id that is new each time the worker process starts.
    """

    name: str
    toolsets: tuple[str, ...]
    slots: Mapping[str, int]
    """Concurrent batches per toolset."""
    version: str
    incarnation: str
    tools: Mapping[str, str] = field(default_factory=dict)
    """Versions of the installed external programs."""


@dataclass(frozen=True, slots=True)
class AssignedQueue:
    """A Temporal task queue that a scan worker may poll.

    `slots` is the number of batches from this queue that the worker may run at once.
    """

    toolset: str
    task_queue: str
    slots: StrictInt


@dataclass(frozen=True, slots=True)
class JoinResponse:
    """The API's response to a scan worker's registration."""

    worker_id: str
    token: str | None = field(repr=False)
    """Returned only once, at enrollment."""
    heartbeat_s: StrictFloat
    queues: tuple[AssignedQueue, ...]
    temporal_address: Annotated[str, Field(validation_alias=AliasPath("temporal", "address"))]
    temporal_namespace: Annotated[str, Field(validation_alias=AliasPath("temporal", "namespace"))]
    inline_bytes: StrictInt
    """Results up to this size are sent inline; larger ones are uploaded to the bucket."""
    fingerprints_revision: StrictInt
    """Changes with each load of the feed `recog`, and is 0 before the first."""


@dataclass(frozen=True, slots=True)
class HeartbeatRequest:
    """A scan worker's periodic report of its running jobs."""

    is_draining: bool
    running: Sequence[tuple[str, int]]
    """The ID and attempt of each running job."""
    tools: Mapping[str, str] = field(default_factory=dict)
    """Versions of the external programs and their templates, which may have changed since joining."""


@dataclass(frozen=True, slots=True)
class JobAttempt:
    """One attempt of a job."""

    job_id: str
    attempt: StrictInt


@dataclass(frozen=True, slots=True)
class HeartbeatResponse:
    """The API's response to a scan worker's heartbeat."""

    cancels: Annotated[tuple[JobAttempt, ...], Field(validation_alias="cancel")]
    """Attempts that the worker no longer owns and must stop."""
    must_rotate: Annotated[StrictBool, Field(validation_alias="rotate")]
    """Whether the worker must request a new token."""
    fingerprints_revision: StrictInt
    refusal: str | None = None
    """Why the worker gets no jobs, and the remedy."""


@dataclass(frozen=True, slots=True)
class FingerprintsResponse:
    """The fingerprints of the feed `recog`, in the order in which they apply."""

    fingerprints: tuple[Mapping[str, object], ...]


@dataclass(frozen=True, slots=True)
class ClaimedJob:
    """A job attempt that the API has assigned to this scan worker."""

    job_id: str
    attempt: StrictInt
    target: Annotated[Mapping[str, object], Field(validation_alias="spec")]


@dataclass(frozen=True, slots=True)
class ClaimedBatch:
    """The jobs that the API assigned to a scan worker in response to one request."""

    tool_id: str = ""
    category: str = ""
    run_id: str = ""
    options: Mapping[str, object] = field(default_factory=dict)
    """The same for every job of a batch."""
    jobs: tuple[ClaimedJob, ...] = ()
    """Empty, like all other fields, if the batch has no jobs left."""
    connector: Mapping[str, object] | None = None
    """The unvalidated manifest, if the tool is a connector."""
    secrets: Mapping[str, str] = field(default_factory=dict, repr=False)
    """Secret values by name. They are never stored and are masked in tool output."""
    digest_key: str | None = field(default=None, repr=False)
    """The workspace's key for the digests of the secrets that a tool finds. Users must never see it."""


@dataclass(slots=True)  # Created for every job, and a frozen dataclass takes three times as long to create.
class AttemptResult:
    """The result of one attempt to run a scan job: whether it succeeded, and the scanner's output."""

    job_id: str
    attempt: int
    outcome: Outcome
    error: str | None = None
    complete: bool = False
    reachable: bool = False
    coverage: Mapping[str, object] = field(default_factory=dict)
    records: tuple[bytes, ...] = ()
    """Records as JSON texts, in order of appearance."""
    argv: tuple[str, ...] = ()
    """The command line, or empty if no program was started."""
    reason: JobReason | None = None
    rejected: Mapping[str, int] = field(default_factory=dict)
    """The number of records that were read but not reported, by reason."""


@dataclass(frozen=True, slots=True)
class StagedObject:
    """The key, size and checksum of a job result that a worker uploaded to object storage."""

    key: str
    size: int
    sha256: str


@dataclass(frozen=True, slots=True)
class StageResponse:
    """The API's response to a worker's submission of job results.

    It lists the IDs of the jobs whose results were accepted, and of those whose results were outdated.
    """

    accepted: tuple[str, ...]
    stale: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class UploadSlot:
    """A presigned URL, valid for 15 minutes, for uploading one job result to object storage."""

    url: str = field(repr=False)
    key: str


@dataclass(frozen=True, slots=True)
class TokenResponse:
    """The API's response to a scan worker's request for a new authentication token."""

    token: str = field(repr=False)


@dataclass(frozen=True, slots=True)
class BulkResponse:
    """The API's responses to several requests that a scan worker sent together, in the same order.

    An entry is None if the API did not handle that request. The worker must then send it again separately.
    """

    responses: tuple[Mapping[str, object] | None, ...] = field(repr=False)


_ADAPTERS: Final[dict[type, TypeAdapter[Any]]] = {}


def parse_response[ResponseT](model: type[ResponseT], raw: Mapping[str, object]) -> ResponseT:
    """Validate an API response. Unknown fields are ignored because the API may be one version ahead.

    Raises:
        Defect: The response does not match the model.
    """
    if model not in _ADAPTERS:
        _ADAPTERS[model] = TypeAdapter(model)
    adapter: TypeAdapter[ResponseT] = _ADAPTERS[model]
    try:
        return adapter.validate_python(raw)
    except ValidationError as error:
        # Responses carry tokens and secrets, which the original exception would print.
        errors = field_errors(error, show_values=False)
        raise Defect(f"The API sent an invalid {model.__name__} response: {errors}") from None


def parse_claim(raw: Mapping[str, object]) -> ClaimedBatch:
    """Parse the API's response to a worker's request for jobs.

    A response without jobs may omit the other fields, such as `tool_id`.
    """
    if raw.get("jobs") == []:
        return ClaimedBatch()
    required = dict.fromkeys(("tool_id", "category", "run_id", "options", "jobs"))
    return parse_response(ClaimedBatch, {**required, **raw})
