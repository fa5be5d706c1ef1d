"""The built-in kinds of work item, and the limits that operators set for all kinds.

Source: work queue specification, "Active Work Kinds" and "Priority".
"""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

from runlane.work import payloads
from runlane.work.retry_backoff import BASE_DELAY
from runlane_sdk.kinds import DEFAULT_LEASE, ClaimLane, KindSpec, Payload, WorkKind

type AnyKind = WorkKind[Payload] | KindSpec

MAX_ATTEMPTS: Final = 3  # Source: work queue specification, "Retry with Exponential Backoff".
ITEM_TIMEOUT: Final = timedelta(minutes=30)
DEFAULT_SLOTS: Final = 8
DEFAULT_ASYNC_SLOTS: Final = 100  # Temporal's default for activities too.
ASYNC_LANE: Final = "async"
"""The claim lane of the slots for attempts that share a process. Unlike the others, it is no queue."""


def eligible_queues(claim_lane: str, served: Sequence[str]) -> list[str]:
    """Return those of a worker's queues that a claim lane serves.

    `extraction` serves only the queue of that name, and the other lanes serve all.
    """
    return [each for each in served if claim_lane in (ClaimLane.GENERAL, ASYNC_LANE, each)]


def runs_at_most_once(kind: AnyKind) -> bool:
    """Return whether an interrupted attempt fails the item, instead of being repeated."""
    return kind.max_attempts == 1


@dataclass(frozen=True, slots=True)
class AttemptLimits:
    """The maximum number of attempts for an item, the timeout of each, and the first retry delay."""

    max_attempts: int = MAX_ATTEMPTS
    timeout: timedelta = ITEM_TIMEOUT
    backoff: timedelta = BASE_DELAY

    def for_kind(self, kind: AnyKind) -> AttemptLimits:
        """Return the limits for a kind of work item, using this object's values where the kind sets none."""
        backoff = self.backoff if kind.backoff is None else kind.backoff
        return AttemptLimits(kind.max_attempts or self.max_attempts, kind.timeout or self.timeout, backoff)


@dataclass(frozen=True, slots=True)
class ProcessLimits:
    """The memory limit of a process that runs work item handlers, and the thresholds for retiring it.

    A process is replaced once its memory has grown by `recycle_memory_mb` or it has run `recycle_items`
    items. It is stopped after `idle_s` seconds without work, or if its imports exceed `import_timeout_s`.
    """

    memory_limit_mb: int = 2048
    recycle_memory_mb: int = 512
    recycle_items: int = 10_000
    idle_s: float = 60.0
    import_timeout_s: float = 60.0


@dataclass(frozen=True, slots=True, kw_only=True)
class _BuiltInKind[PayloadT: Payload](WorkKind[PayloadT]):
    lease: timedelta = DEFAULT_LEASE


# Ingestion
INGEST_SOURCE_STUB: Final = _BuiltInKind(name="ingest_source_stub", payload=payloads.PublicationStub)
TRIAGE_SOURCE: Final = _BuiltInKind(name="triage_source", payload=payloads.Publication)
INGEST_METADATA: Final = _BuiltInKind(name="ingest_metadata", payload=payloads.Publication)
UPGRADE_INGEST_MODE: Final = _BuiltInKind(name="upgrade_ingest_mode", payload=payloads.ModeUpgrade)

# Evidence
RENDER_DOC: Final = _BuiltInKind(name="render_doc", payload=payloads.Document, priority=10)

# Extraction. Validating and committing stay in the general queue: they already have a higher priority and
# also serve metadata ingestion, so a burst of them would fill the reserved slots.
PLAN_EXTRACTION: Final = _BuiltInKind(
    name="plan_extraction", payload=payloads.Revision, queue=ClaimLane.EXTRACTION
)
EXTRACT_ASSERTIONS: Final = _BuiltInKind(
    name="extract_assertions", payload=payloads.PlannedNode, queue=ClaimLane.EXTRACTION
)
VALIDATE_ARTIFACTS: Final = _BuiltInKind(
    name="validate_artifacts", payload=payloads.ArtifactBundle, priority=8
)
COMMIT_ARTIFACTS: Final = _BuiltInKind(name="commit_artifacts", payload=payloads.ArtifactBundle, priority=8)
VALIDATE_RESOLUTION_PATCHES: Final = _BuiltInKind(
    name="validate_resolution_patches", payload=payloads.ResolutionPatches
)
COMMIT_RESOLUTION_PATCHES: Final = _BuiltInKind(
    name="commit_resolution_patches", payload=payloads.ResolutionPatches
)

# Truth maintenance
TM_DETECT_CONFLICTS: Final = _BuiltInKind(name="tm_detect_conflicts", payload=payloads.OutboxEvents)
TM_RESOLVE_SLOT: Final = _BuiltInKind(name="tm_resolve_slot", payload=payloads.ClaimSet, priority=8)
TM_COMMIT: Final = _BuiltInKind(name="tm_commit", payload=payloads.ResolvedSlot, priority=8)
TM_RECOMPUTE: Final = _BuiltInKind(name="tm_recompute", payload=payloads.StaleSlots)

# Maintenance
FRESHNESS_SWEEP: Final = _BuiltInKind(name="freshness_sweep", payload=payloads.WholeWorkspace, priority=1)
EXECUTE_REPROCESS_JOB: Final = _BuiltInKind(name="execute_reprocess_job", payload=payloads.ReprocessJob)
RECONCILE_LIVING_WIKI: Final = _BuiltInKind(
    name="reconcile_living_wiki",
    payload=payloads.WikiGrant,
    lease=timedelta(minutes=15),
    timeout=timedelta(hours=4),
)
SYNC_FEED: Final = _BuiltInKind(
    name="sync_feed", payload=payloads.FeedSync, priority=1, timeout=timedelta(hours=4)
)

SYNC_SOURCE: Final = _BuiltInKind(name="sync_source", payload=payloads.SourceSync, timeout=timedelta(hours=1))
SYNC_TICKETS: Final = _BuiltInKind(name="sync_tickets", payload=payloads.TicketSync)

DOCUMENT_KINDS: Final[tuple[WorkKind[Payload], ...]] = (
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
"""The kinds in the specification, in its order."""

BUILT_IN_KINDS: Final[tuple[WorkKind[Payload], ...]] = (*DOCUMENT_KINDS, SYNC_FEED, SYNC_SOURCE, SYNC_TICKETS)
