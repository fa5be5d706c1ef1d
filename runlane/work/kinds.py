"""Work kinds: the payload type, lane, priority and limits of each type of work item.

Handlers come from installed packages; see `runlane.work.registry`.
Source: work queue specification, "Active Work Kinds" and "Priority".
"""

from dataclasses import dataclass, fields
from datetime import timedelta
from enum import StrEnum
from typing import Annotated, Final, Generic, TypeVar

from pydantic import AfterValidator, Field, ValidationError

from runlane.core.validation import StrictModel, to_invalid
from runlane.work import payloads
from runlane.work.payloads import Payload
from runlane.work.states import LEASE

PayloadT_co = TypeVar("PayloadT_co", bound=Payload, covariant=True)

# Defaults
DEFAULT_PRIORITY: Final = 5  # The middle of the specification's priorities.
MAX_ATTEMPTS: Final = 3  # Source: work queue specification, "Retry with Exponential Backoff".
ITEM_TIMEOUT: Final = timedelta(minutes=30)
EXTRACTION_SLOTS: Final = 3

# Values that kinds and operators may choose
PRIORITIES: Final = range(-1_000, 1_001)
ATTEMPTS: Final = range(1, 21)
TIMEOUTS: Final = (timedelta(seconds=1), timedelta(days=7))


class ClaimLane(StrEnum):
    """A class of items for which workers can reserve capacity."""

    EXTRACTION = "extraction"  # High volume and medium priority: would starve without reserved slots.
    GENERAL = "general"


def eligible_lanes(lane: str) -> list[str]:
    """Return the lanes whose items may use a lane's capacity. `general` accepts all lanes."""
    return list(ClaimLane) if lane == ClaimLane.GENERAL else [lane]


@dataclass(frozen=True, slots=True)
class AttemptLimits:
    """The maximum number of attempts for an item, and the timeout of each."""

    max_attempts: int = MAX_ATTEMPTS
    timeout: timedelta = ITEM_TIMEOUT


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkKind(Generic[PayloadT_co]):
    """The definition of one type of work item.

    Raises:
        Invalid: A field has the wrong type or is out of range (`kind.contract`).
    """

    name: str
    payload: type[PayloadT_co]
    lane: ClaimLane = ClaimLane.GENERAL
    priority: int = DEFAULT_PRIORITY
    """Higher priorities are claimed first, across all workspaces."""
    lease: timedelta = LEASE
    """How long an unresponsive worker keeps an item. A live worker renews the lease."""
    timeout: timedelta | None = None
    """Time limit of one attempt. None uses the operator's setting."""
    max_attempts: int | None = None
    """Number of transient failures after which the item fails. None uses the operator's setting."""

    def __post_init__(self) -> None:
        try:
            _KindFields.model_validate({field.name: getattr(self, field.name) for field in fields(self)})
        except ValidationError as error:
            raise to_invalid(error, f"work kind {self.name!r:.80}", "kind.contract") from error

    def limits(self, defaults: AttemptLimits) -> AttemptLimits:
        """Return this kind's limits, taking unset ones from `defaults`."""
        return AttemptLimits(self.max_attempts or defaults.max_attempts, self.timeout or defaults.timeout)


def _require_extra_forbidden(payload: type[Payload]) -> type[Payload]:
    if payload.model_config.get("extra") != "forbid":
        raise ValueError('The payload class must keep extra="forbid".')
    return payload


class _KindFields(StrictModel):
    """Runtime validation of a kind, since third-party packages may not be type-checked."""

    name: str = Field(pattern=r"^[a-z][a-z0-9_]{0,63}$")
    payload: Annotated[type[Payload], AfterValidator(_require_extra_forbidden)]
    lane: ClaimLane
    priority: int = Field(ge=PRIORITIES[0], le=PRIORITIES[-1])
    lease: timedelta = Field(ge=timedelta(seconds=30), le=timedelta(hours=1))
    timeout: timedelta | None = Field(ge=TIMEOUTS[0], le=TIMEOUTS[1])
    max_attempts: int | None = Field(ge=ATTEMPTS[0], le=ATTEMPTS[-1])


# Ingestion
INGEST_SOURCE_STUB: Final = WorkKind(name="ingest_source_stub", payload=payloads.SourceStub)
TRIAGE_SOURCE: Final = WorkKind(name="triage_source", payload=payloads.Source)
INGEST_METADATA: Final = WorkKind(name="ingest_metadata", payload=payloads.Source)
UPGRADE_INGEST_MODE: Final = WorkKind(name="upgrade_ingest_mode", payload=payloads.ModeUpgrade)

# Evidence
RENDER_DOC: Final = WorkKind(name="render_doc", payload=payloads.Document, priority=10)

# Extraction. Validating and committing stay in the general lane: they already have a higher priority and also
# serve metadata ingestion, so a burst of them would fill the reserved slots.
PLAN_EXTRACTION: Final = WorkKind(
    name="plan_extraction", payload=payloads.Revision, lane=ClaimLane.EXTRACTION
)
EXTRACT_ASSERTIONS: Final = WorkKind(
    name="extract_assertions", payload=payloads.PlannedNode, lane=ClaimLane.EXTRACTION
)
VALIDATE_ARTIFACTS: Final = WorkKind(name="validate_artifacts", payload=payloads.ArtifactBundle, priority=8)
COMMIT_ARTIFACTS: Final = WorkKind(name="commit_artifacts", payload=payloads.ArtifactBundle, priority=8)
VALIDATE_RESOLUTION_PATCHES: Final = WorkKind(
    name="validate_resolution_patches", payload=payloads.ResolutionPatches
)
COMMIT_RESOLUTION_PATCHES: Final = WorkKind(
    name="commit_resolution_patches", payload=payloads.ResolutionPatches
)

# Truth maintenance
TM_DETECT_CONFLICTS: Final = WorkKind(name="tm_detect_conflicts", payload=payloads.OutboxEvents)
TM_RESOLVE_SLOT: Final = WorkKind(name="tm_resolve_slot", payload=payloads.ClaimSet, priority=8)
TM_COMMIT: Final = WorkKind(name="tm_commit", payload=payloads.ResolvedSlot, priority=8)
TM_RECOMPUTE: Final = WorkKind(name="tm_recompute", payload=payloads.StaleSlots)

# Maintenance
FRESHNESS_SWEEP: Final = WorkKind(name="freshness_sweep", payload=payloads.WholeWorkspace, priority=1)
EXECUTE_REPROCESS_JOB: Final = WorkKind(name="execute_reprocess_job", payload=payloads.ReprocessJob)
RECONCILE_LIVING_WIKI: Final = WorkKind(
    name="reconcile_living_wiki",
    payload=payloads.WikiGrant,
    lease=timedelta(minutes=15),
    timeout=timedelta(hours=4),
)

BUILT_IN_KINDS: Final[tuple[WorkKind[Payload], ...]] = (
    INGEST_SOURCE_STUB,
    TRIAGE_SOURCE,
    INGEST_METADATA,
    UPGRADE_INGEST_MODE,
    RENDER_DOC,
    PLAN_EXTRACTION,
    EXTRACT_ASSERTIONS,
    VALIDATE_ARTIFACTS,
    COMMIT_ARTIFACTS,
    VALIDATE_RESOLUTION_PATCHES,
    COMMIT_RESOLUTION_PATCHES,
    TM_DETECT_CONFLICTS,
    TM_RESOLVE_SLOT,
    TM_COMMIT,
    TM_RECOMPUTE,
    FRESHNESS_SWEEP,
    EXECUTE_REPROCESS_JOB,
    RECONCILE_LIVING_WIKI,
)
"""All kinds in the specification, in its order."""
