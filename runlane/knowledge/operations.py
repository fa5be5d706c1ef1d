"""The operations that the queue worker runs for advisory store handlers, such as loading a document.

The handlers cannot run these themselves, because they are in child processes without database access.
`runlane.knowledge.worker` registers the implementations.
"""

from dataclasses import dataclass
from typing import Final
from uuid import UUID

from runlane.knowledge.feeds.model import Batch, FeedFiles
from runlane.knowledge.model import Bundle, DocumentFormat, DocumentTopic, IngestMode, Node, Question
from runlane.work import payloads
from runlane_sdk.effects import Function, Writer


@dataclass(frozen=True, slots=True)
class Environment:
    """A workspace's extraction settings, and the language model tokens that it has left today.

    `pack` is YAML text, or None for the built-in pack. `model` is None if no language model is configured.
    """

    pack: str | None
    model: str | None
    tokens_left: int


@dataclass(frozen=True, slots=True)
class Received:
    stub: payloads.PublicationStub
    content: bytes | None  # None for an upload, which is already stored.


@dataclass(frozen=True, slots=True)
class LoadedDocument:
    id: UUID
    uri: str
    content: bytes
    format: DocumentFormat | None
    requested_mode: IngestMode | None
    environment: Environment


@dataclass(frozen=True, slots=True)
class Triage:
    doc_id: UUID
    format: DocumentFormat | None
    mode: IngestMode
    reason: str | None = None


@dataclass(frozen=True, slots=True)
class Rendering:
    doc_id: UUID
    renderer_version: int
    nodes: list[Node]


@dataclass(frozen=True, slots=True)
class LoadedRevision:
    doc_id: UUID
    generation: int
    format: DocumentFormat
    nodes: dict[UUID, Node]
    replaces_claims: bool  # Whether another version of the document has claims in effect.
    environment: Environment


@dataclass(frozen=True, slots=True)
class Plan:
    """The sections of a document that were selected for fact extraction.

    The plan becomes obsolete if the document is queued for processing again, which increases `generation`, or
    if the pack changes, which changes its hash `pack_digest`.
    """

    doc_id: UUID
    generation: int
    format: DocumentFormat
    pack_digest: str
    model: str | None
    estimated_tokens: int
    topic: DocumentTopic
    node_ids: list[UUID]
    warnings: list[str]


@dataclass(frozen=True, slots=True)
class LoadedNode:
    plan_id: UUID
    node_id: UUID
    plan: Plan
    node: Node
    pack: str | None
    is_extracted: bool


@dataclass(frozen=True, slots=True)
class NewBundle:
    doc_id: UUID
    bundle: Bundle
    plan_id: UUID | None = None  # None for metadata.
    node_id: UUID | None = None


@dataclass(frozen=True, slots=True)
class LoadedBundle:
    bundle: Bundle
    node: Node | None
    pack: str | None


@dataclass(frozen=True, slots=True)
class ValidBundle:
    bundle_id: str
    bundle: Bundle


@dataclass(frozen=True, slots=True)
class Answer:
    value: object  # None unless it matches the question's schema.
    prompt_tokens: int
    completion_tokens: int
    is_cut_off: bool = False  # Whether the model reached the question's token limit.


@dataclass(frozen=True, slots=True)
class Conflict:
    """The questions to ask the language model when documents disagree on a slot.

    The same question is asked twice, with the options in opposite orders. `questions` is empty if the
    conflict is settled without the model.
    """

    input_hash: str
    questions: list[Question]


@dataclass(frozen=True, slots=True)
class Verdict:
    claims: payloads.ClaimSet
    input_hash: str
    choice: str | None  # The value that the model chose in both orders.
    error: str | None


BUDGET_EXCEEDED: Final = "advisory.budget"

FETCH: Final = Function("advisory.fetch", payloads.PublicationStub, Received)
LOAD_PUBLICATION: Final = Function("advisory.load_publication", payloads.Publication, LoadedDocument)
LOAD_DOCUMENT: Final = Function("advisory.load_document", payloads.Document, LoadedDocument)
LOAD_REVISION: Final = Function("advisory.load_revision", payloads.Revision, LoadedRevision)
LOAD_NODE: Final = Function("advisory.load_node", payloads.PlannedNode, LoadedNode)
LOAD_BUNDLE: Final = Function("advisory.load_bundle", payloads.ArtifactBundle, LoadedBundle)
LOAD_CONFLICT: Final = Function("advisory.load_conflict", payloads.ClaimSet, Conflict)
ASK_MODEL: Final = Function("advisory.ask_model", Question, Answer)

RECEIVE: Final = Writer("advisory.receive", Received)
SAVE_TRIAGE: Final = Writer("advisory.save_triage", Triage)
UPGRADE_MODE: Final = Writer("advisory.upgrade_mode", payloads.ModeUpgrade)
SAVE_REVISION: Final = Writer("advisory.save_revision", Rendering)
SAVE_PLAN: Final = Writer("advisory.save_plan", Plan)
STAGE_BUNDLE: Final = Writer("advisory.stage_bundle", NewBundle)
MARK_VALID: Final = Writer("advisory.mark_valid", ValidBundle)
COMMIT_BUNDLE: Final = Writer("advisory.commit_bundle", payloads.ArtifactBundle)
VALIDATE_PATCHES: Final = Writer("advisory.validate_patches", payloads.ResolutionPatches)
COMMIT_PATCHES: Final = Writer("advisory.commit_patches", payloads.ResolutionPatches)
DETECT_CONFLICTS: Final = Writer("advisory.detect_conflicts", payloads.OutboxEvents)
SAVE_RESOLUTION: Final = Writer("advisory.save_resolution", Verdict)
COMMIT_RESOLUTION: Final = Writer("advisory.commit_resolution", payloads.ResolvedSlot)
RECOMPUTE: Final = Writer("advisory.recompute", payloads.StaleSlots)
SWEEP_FRESHNESS: Final = Writer("advisory.sweep_freshness", payloads.WholeWorkspace)
REPROCESS: Final = Writer("advisory.reprocess", payloads.ReprocessJob)
RECONCILE_WIKI: Final = Writer("advisory.reconcile_wiki", payloads.WikiGrant)

OPEN_FEED: Final = Function("advisory.open_feed", payloads.FeedSync, FeedFiles)
STAGE_RECORDS: Final = Function("advisory.stage_records", Batch, type(None))
ACTIVATE_FEED: Final = Function("advisory.activate_feed", payloads.FeedSync, type(None))
FINISH_FEED: Final = Writer("advisory.finish_feed", payloads.FeedSync)
