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


class PublicationStub(Payload):
    """The payload of a work item that adds a file or URL to the advisory store."""

    publication_id: Ref
    """The UUID of the record to create, chosen in advance so that retries are idempotent."""
    uri: Annotated[str, StringConstraints(min_length=1, max_length=2_000)]
    doc_id: Ref | None = None
    """An uploaded document. Without one, `uri` is downloaded."""


class Publication(Payload):
    """The payload of a work item that handles one stored source of advisories, which is a file or a URL."""

    publication_id: Ref
    doc_id: Ref | None = None
    """The version of the publication's content. Defaults to the latest."""


class ModeUpgrade(Payload):
    """The payload of a work item that makes a stored document searchable or extracts facts from it.

    `mode` selects which: `retrieval` for search, or `graph` for facts.
    """

    publication_id: Ref
    mode: Literal["retrieval", "graph"]
    doc_id: Ref | None = None
    """The version of the publication's content. Defaults to the latest."""


class Document(Payload):
    """The payload of a work item that splits a document into searchable sections."""

    doc_id: Ref


class Revision(Payload):
    """The payload of a work item that chooses the sections of a document to extract statements from."""

    doc_revision_id: Ref


class PlannedNode(Payload):
    """The payload of a work item that extracts statements from one section of a document.

    A statement is, for example, "this CVE's severity is high". `doc_node_id` identifies the section.
    """

    plan_id: Ref
    doc_node_id: Ref


class ArtifactBundle(Payload):
    """The payload of a work item that validates or stores the data extracted from a document."""

    bundle_id: Ref


class ResolutionPatches(Payload):
    """The payload of a work item that validates or applies an analyst's corrections to the advisory store."""

    patch_ids: Refs


class OutboxEvents(Payload):
    """The payload of a work item that checks new advisory store documents for conflicting statements.

    `event_ids` identifies the events that announced those documents.
    """

    event_ids: Refs


class ClaimSet(Payload):
    """The payload of a work item that decides between conflicting statements about one fact.

    For example, two documents may give different severities for a vulnerability. `slot_id` identifies the
    fact, and `claim_ids` the statements.
    """

    slot_id: Ref
    claim_ids: Refs


class ResolvedSlot(Payload):
    """The payload of a work item that records how a conflict in the advisory store was resolved.

    A conflict is a set of statements (`claim_ids`) that disagree about one fact (`slot_id`). The resolution
    is ignored if the statements about that fact have changed in the meantime.
    """

    slot_id: Ref
    claim_ids: Refs
    resolution_id: Ref


class StaleSlots(Payload):
    """The payload of a work item that recomputes the values of the advisory store facts in `slot_ids`."""

    slot_ids: Refs


class WholeWorkspace(Payload):
    """The payload of a work item that flags the facts that no advisory has confirmed for a long time.

    A fact is a value that Runlane has taken from advisories, such as the severity of a CVE. Each work item
    looks for outdated facts in one batch, and enqueues another item for the next batch. `after` identifies
    the last fact of the previous batch. Omit `after` to start from the beginning.
    """

    after: Ref | None = None
    """The last slot of the previous page. Omit it to start from the beginning."""


class ReprocessJob(Payload):
    """The payload of a work item that processes the advisory store's stored documents again."""

    reprocess_job_id: Ref


class WikiGrant(Payload):
    """The payload of a work item that updates the advisory store's wiki articles.

    Enabling the wiki generates a `grant_id`. If the wiki is later disabled, updates with that id are
    rejected.
    """

    grant_id: Ref


class FeedSync(Payload):
    """The payload of a work item that loads a public feed of advisories, such as NVD.

    Only the command `runlane advisory sync` can enqueue this kind of work item.
    """

    feed: Ref


class SourceSync(Payload):
    """The payload of a work item that reads your hosts from a source, such as a DNS provider.

    `source` is the source's name. The command `runlane target source set` enqueues such a work item.
    """

    source: Ref


class TicketSync(Payload):
    """The payload of a work item that reads the ticket changes from an issue tracker.

    If a finding's ticket was closed in the tracker, Runlane retests the finding to verify the fix.
    """

    integration_id: Ref
