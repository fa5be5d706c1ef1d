"""Kinds of work: what an item of each carries, how urgent it is, and how long it may take. Pure.

A kind is a contract. What does the work is its handler, which a package brings (`runlane.work.registry`).
Source: Work queue, Active Work Kinds, and Priority.
"""

import re
from dataclasses import dataclass
from datetime import timedelta
from enum import StrEnum
from typing import Final, Generic, TypeVar

from runlane.core.errors import Invalid
from runlane.work import payloads
from runlane.work.payloads import Payload
from runlane.work.states import LEASE

PayloadT_co = TypeVar("PayloadT_co", bound=Payload, covariant=True)

DEFAULT_PRIORITY: Final = 5
"""Priority of the kinds for which the document has none: in the middle of those it has."""

PRIORITIES: Final = range(-1_000, 1_001)
"""Priorities that there are."""

MAX_ATTEMPTS: Final = 3
"""Transient failures until an item fails. Source: Work queue, Retry with Exponential Backoff."""

ATTEMPTS: Final = range(1, 21)
TIMEOUTS: Final = (timedelta(seconds=1), timedelta(days=7))
"""Between what kinds and operators may choose."""

ITEM_TIMEOUT: Final = timedelta(minutes=30)
"""How long one attempt may take unless its kind or the operator says otherwise."""

_NAME: Final = re.compile(r"[a-z][a-z0-9_]{0,63}")
_LEASES: Final = (timedelta(seconds=30), timedelta(hours=1))


class Lane(StrEnum):
    """What workers reserve room for."""

    EXTRACTION = "extraction"  # many items of middling priority, which would wait for all else
    GENERAL = "general"


def lanes_into(room: str) -> list[str]:
    """The lanes whose items may take the room of a lane: that of `general` is for all."""
    return list(Lane) if room == Lane.GENERAL else [room]


EXTRACTION_SLOTS: Final = 3
"""Items of that lane for which a worker keeps room, unless somebody says otherwise or it has no more."""


@dataclass(frozen=True, slots=True)
class Limits:
    """How often and how long an item is tried."""

    max_attempts: int = MAX_ATTEMPTS
    timeout: timedelta = ITEM_TIMEOUT


@dataclass(frozen=True, slots=True, kw_only=True)
class Kind(Generic[PayloadT_co]):
    """The contract of one kind of work.

    Raises:
        Invalid: it says something that cannot be (`kind.contract`); `fields` has every fault.
    """

    name: str
    payload: type[PayloadT_co]
    lane: Lane = Lane.GENERAL
    priority: int = DEFAULT_PRIORITY
    """Higher ones are claimed first, whatever workspace they are of."""
    lease: timedelta = LEASE
    """How long a worker that falls silent keeps an item; one that is alive renews it."""
    timeout: timedelta | None = None
    """How long one attempt may take; None: what the operator has set for all kinds."""
    max_attempts: int | None = None
    """Transient failures until an item fails; None: what the operator has set for all kinds."""

    def __post_init__(self) -> None:
        if faults := _faults_of(self):
            raise Invalid(f"kind {self.name!r:.80} cannot be", code="kind.contract", fields=faults)

    def limits(self, defaults: Limits) -> Limits:
        """How often and how long items of this kind are tried."""
        return Limits(self.max_attempts or defaults.max_attempts, self.timeout or defaults.timeout)


def _faults_of(kind: Kind[Payload]) -> dict[str, str]:
    rules = {
        "name": (_is_name(kind.name), "a-z, 0-9 and _, at most 64, a letter first"),
        "payload": (
            _is_closed(kind.payload),
            'a class of Payload that forbids other fields (extra="forbid")',
        ),
        "lane": (isinstance(kind.lane, Lane), "one of Lane"),
        "priority": (_is_whole(kind.priority, PRIORITIES), "a whole number from -1000 to 1000"),
        "lease": (_is_time(kind.lease, *_LEASES), "a timedelta from 30 seconds to one hour"),
        "timeout": (
            kind.timeout is None or _is_time(kind.timeout, *TIMEOUTS),
            "a timedelta from one second to seven days",
        ),
        "max_attempts": (
            kind.max_attempts is None or _is_whole(kind.max_attempts, ATTEMPTS),
            "a whole number from 1 to 20",
        ),
    }
    return {field: rule for field, (holds, rule) in rules.items() if not holds}


# Packages are not type-checked by us: what a kind is given may be anything.


def _is_name(value: object) -> bool:
    return isinstance(value, str) and _NAME.fullmatch(value) is not None


def _is_closed(value: object) -> bool:
    return (
        isinstance(value, type) and issubclass(value, Payload) and value.model_config.get("extra") == "forbid"
    )


def _is_whole(value: object, allowed: range) -> bool:
    return isinstance(value, int) and not isinstance(value, bool) and value in allowed


def _is_time(value: object, least: timedelta, most: timedelta) -> bool:
    return isinstance(value, timedelta) and least <= value <= most


# Ingestion
INGEST_SOURCE_STUB: Final = Kind(name="ingest_source_stub", payload=payloads.SourceStub)
TRIAGE_SOURCE: Final = Kind(name="triage_source", payload=payloads.Source)
INGEST_METADATA: Final = Kind(name="ingest_metadata", payload=payloads.Source)
UPGRADE_INGEST_MODE: Final = Kind(name="upgrade_ingest_mode", payload=payloads.ModeUpgrade)

# Evidence
RENDER_DOC: Final = Kind(name="render_doc", payload=payloads.Document, priority=10)

# Extraction: the lane is for what plans and reads. What judges and writes has a higher priority already, and
# serves metadata as well: in the lane, a flood of it would take the very room that is reserved.
PLAN_EXTRACTION: Final = Kind(name="plan_extraction", payload=payloads.Revision, lane=Lane.EXTRACTION)
EXTRACT_ASSERTIONS: Final = Kind(
    name="extract_assertions", payload=payloads.PlannedNode, lane=Lane.EXTRACTION
)
VALIDATE_ARTIFACTS: Final = Kind(name="validate_artifacts", payload=payloads.ArtifactBundle, priority=8)
COMMIT_ARTIFACTS: Final = Kind(name="commit_artifacts", payload=payloads.ArtifactBundle, priority=8)
VALIDATE_RESOLUTION_PATCHES: Final = Kind(
    name="validate_resolution_patches", payload=payloads.ResolutionPatches
)
COMMIT_RESOLUTION_PATCHES: Final = Kind(name="commit_resolution_patches", payload=payloads.ResolutionPatches)

# Truth maintenance
TM_DETECT_CONFLICTS: Final = Kind(name="tm_detect_conflicts", payload=payloads.OutboxEvents)
TM_RESOLVE_SLOT: Final = Kind(name="tm_resolve_slot", payload=payloads.ClaimSet, priority=8)
TM_COMMIT: Final = Kind(name="tm_commit", payload=payloads.ResolvedSlot, priority=8)
TM_RECOMPUTE: Final = Kind(name="tm_recompute", payload=payloads.StaleSlots)

# Maintenance
FRESHNESS_SWEEP: Final = Kind(name="freshness_sweep", payload=payloads.Everything, priority=1)
EXECUTE_REPROCESS_JOB: Final = Kind(name="execute_reprocess_job", payload=payloads.ReprocessJob)
RECONCILE_LIVING_WIKI: Final = Kind(
    name="reconcile_living_wiki",
    payload=payloads.WikiGrant,
    lease=timedelta(minutes=15),
    timeout=timedelta(hours=4),
)

DOCUMENTED: Final[tuple[Kind[Payload], ...]] = (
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
"""Every kind of the document, in its order."""
