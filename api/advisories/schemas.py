"""Request and response models for the advisory store."""

from typing import Annotated, Literal
from uuid import UUID

from pydantic import Field, StringConstraints

from api.dependencies import PageQuery
from api.schemas import Name, Printable, ReasonRequest, RequestModel, ResponseModel
from runlane.knowledge.documents.patches import Patch
from runlane.knowledge.model import ClaimStatus, IngestMode, PublicationStatus, PublisherRank, RequestedMode
from runlane.knowledge.pack import MAX_PACK_BYTES
from runlane.knowledge.service import MAX_URI_BYTES, NewPublication

Uri = Annotated[Printable, StringConstraints(min_length=1, max_length=MAX_URI_BYTES)]


class PublicationRequest(RequestModel):
    """A file or URL to add to the advisory store. If it already exists, omitted options keep their values."""

    uri: Uri = Field(description="The URL to download, or the name of an uploaded file.")
    publisher: Name | None = Field(None, description="Who is cited if the document names no publisher.")
    rank: PublisherRank | None = Field(None, description="The highest rank that its claims may have.")
    mode: RequestedMode | None = Field(None, description="Overrides the pack.")

    def to_publication(self, content: bytes | None) -> NewPublication:
        return NewPublication(
            self.uri, content, self.publisher, self.rank, self.mode and IngestMode(self.mode)
        )


class UpgradeRequest(RequestModel):
    """A request to make a document searchable (`retrieval`), or to also extract facts from it (`graph`)."""

    mode: Literal["retrieval", "graph"] = "graph"


class PatchRequest(ReasonRequest):
    """A list of patches. They are applied in order, in one transaction."""

    patches: list[Patch] = Field(min_length=1, max_length=100)


class AdvisorySettingsRequest(ReasonRequest):
    """Changes to the advisory store's settings. Omitted settings keep their values."""

    pack: str | None = Field(
        None, max_length=MAX_PACK_BYTES, description="YAML, or null for the built-in pack."
    )
    trust_model: bool = Field(False, description="Apply the model's claims and verdicts without review.")
    daily_tokens: int | None = Field(None, ge=0, le=2_000_000_000, description="Lowers the operator's limit.")
    wiki: bool = Field(True, description="Keep the articles up to date.")


class AdvisoryPack(ResponseModel):
    """The YAML rules that say which facts the advisory store extracts from documents."""

    yaml: str


class QueuedWork(ResponseModel):
    """The response to a request that is carried out in the background: the id of the queued work item."""

    item_id: UUID


class PublicationQuery(PageQuery):
    status: PublicationStatus | None = None
    uri: Uri | None = None


class SubjectQuery(PageQuery):
    q: Name | None = Field(None, description="Words in an ID, the title or a product.")
    conflicts: bool = Field(False, description="Only subjects whose publishers disagree.")
    stale: bool = Field(False, description="Only subjects with a stale fact.")


class ClaimQuery(PageQuery):
    subject: Name | None = None
    status: ClaimStatus | None = None


class SearchQuery(RequestModel):
    """A search of the advisory store."""

    q: Name = Field(description="Words or an ID such as CVE-2024-7347.")
    limit: int = Field(10, ge=1, le=50, description="Maximum number of subjects, and of passages.")
