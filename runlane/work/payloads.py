"""Payloads of the built-in work kinds. They carry record ids, never the records themselves.

Source: work queue specification, "Active Work Kinds".
"""

from typing import Annotated, Final, Literal

from pydantic import Field, StringConstraints

from runlane_sdk.kinds import Payload

MAX_REFS: Final = 1_000
"""Maximum number of ids in one list. Split larger sets across several items."""

Ref = Annotated[str, StringConstraints(pattern=r"^[\x21-\x7e]{1,200}$")]
"""A record id: printable ASCII without spaces, such as `doc_node:0192f3…`."""

Refs = Annotated[tuple[Ref, ...], Field(min_length=1, max_length=MAX_REFS)]


class SourceStub(Payload):
    """The payload that names a file or URL to add to the knowledge base."""

    source_id: Ref
    """The UUID of the record to create, chosen in advance so that retries are idempotent."""
    uri: Annotated[str, StringConstraints(min_length=1, max_length=2_000)]
    doc_id: Ref | None = None
    """An uploaded document. Without one, `uri` is downloaded."""


class Source(Payload):
    """The payload that refers to a file or URL already in the knowledge base."""

    source_id: Ref
    doc_id: Ref | None = None
    """The version of the source's content. Defaults to the latest."""


class ModeUpgrade(Payload):
    """A work item's payload for processing a knowledge base document further.

    The mode `retrieval` makes the document searchable, and `graph` extracts facts from it.
    """

    source_id: Ref
    mode: Literal["retrieval", "graph"]
    doc_id: Ref | None = None
    """The version of the source's content. Defaults to the latest."""


class Document(Payload):
    """The payload that refers to a document to split into searchable sections."""

    doc_id: Ref


class Revision(Payload):
    """A work item's payload that identifies a version of a knowledge base document, split into sections."""

    doc_revision_id: Ref


class PlannedNode(Payload):
    """A work item's payload that identifies a document section from which to extract factual statements."""

    plan_id: Ref
    doc_node_id: Ref


class ArtifactBundle(Payload):
    """A work item's payload that identifies data extracted from a document, to be validated and stored."""

    bundle_id: Ref


class ResolutionPatches(Payload):
    """A work item's payload that lists an analyst's corrections to the knowledge base, to apply together."""

    patch_ids: Refs


class OutboxEvents(Payload):
    """The payload of a work item that checks new knowledge base documents for conflicting statements.

    `event_ids` identifies the events that announced those documents.
    """

    event_ids: Refs


class ClaimSet(Payload):
    """A work item's payload that lists conflicting statements about one fact in the knowledge base.

    `slot_id` identifies the fact, and `claim_ids` the statements.
    """

    slot_id: Ref
    claim_ids: Refs


class ResolvedSlot(Payload):
    """A work item's payload for applying a decision between conflicting statements about one fact.

    The decision is applied only if the fact's statements are still exactly those in `claim_ids`.
    """

    slot_id: Ref
    claim_ids: Refs
    resolution_id: Ref


class StaleSlots(Payload):
    """A work item's payload that lists the knowledge base facts (slots) whose values must be recomputed."""

    slot_ids: Refs


class WholeWorkspace(Payload):
    """The payload of a work item that processes a workspace's whole knowledge base."""

    after: Ref | None = None
    """The last slot of the previous page. Omit it to start from the beginning."""


class ReprocessJob(Payload):
    """The payload that refers to a job that processes all stored documents again."""

    reprocess_job_id: Ref


class WikiGrant(Payload):
    """The payload of a work item that updates the knowledge base's wiki articles.

    `grant_id` is the id that was generated when the wiki was enabled. The update is rejected if the wiki has
    been disabled since then.
    """

    grant_id: Ref
