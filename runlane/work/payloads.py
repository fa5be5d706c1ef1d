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
    """A source that has been discovered but not yet ingested."""

    source_id: Ref
    """The UUID of the record to create, chosen in advance so that retries are idempotent."""
    uri: Annotated[str, StringConstraints(min_length=1, max_length=2_000)]
    doc_id: Ref | None = None
    """An uploaded document. Without one, `uri` is downloaded."""


class Source(Payload):
    """An existing source record."""

    source_id: Ref
    doc_id: Ref | None = None
    """The version of the source's content. Defaults to the latest."""


class ModeUpgrade(Payload):
    """A source to process further than its metadata: to make it searchable or to extract its claims."""

    source_id: Ref
    mode: Literal["retrieval", "graph"]
    doc_id: Ref | None = None
    """The version of the source's content. Defaults to the latest."""


class Document(Payload):
    """A document to split into searchable sections."""

    doc_id: Ref


class Revision(Payload):
    """A document revision that has been split into sections."""

    doc_revision_id: Ref


class PlannedNode(Payload):
    """A document section from which to extract claims."""

    plan_id: Ref
    doc_node_id: Ref


class ArtifactBundle(Payload):
    """Extracted statements or metadata that are validated and committed together."""

    bundle_id: Ref


class ResolutionPatches(Payload):
    """An analyst's corrections, which are applied together."""

    patch_ids: Refs


class OutboxEvents(Payload):
    """The events of newly committed documents, whose claims are to be checked for conflicts."""

    event_ids: Refs


class ClaimSet(Payload):
    """The claims about one fact at the time when a conflict between them was detected."""

    slot_id: Ref
    claim_ids: Refs


class ResolvedSlot(Payload):
    """The resolution of a conflict. It applies only while the fact still has exactly these claims."""

    slot_id: Ref
    claim_ids: Refs
    resolution_id: Ref


class StaleSlots(Payload):
    """The facts (slots) whose values must be recomputed."""

    slot_ids: Refs


class WholeWorkspace(Payload):
    """Work that covers the whole workspace."""

    after: Ref | None = None
    """The last slot of the previous page. Omit it to start from the beginning."""


class ReprocessJob(Payload):
    """A batch reprocessing job."""

    reprocess_job_id: Ref


class WikiGrant(Payload):
    """The authorization to update wiki articles, which is revoked when the workspace disables the wiki."""

    grant_id: Ref
