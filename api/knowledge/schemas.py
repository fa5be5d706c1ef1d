"""Request and response models for the advisory knowledge base and for exposures (vulnerable services)."""

from datetime import datetime
from typing import Annotated, Literal
from uuid import UUID

from pydantic import Field, StringConstraints

from api.dependencies import PageQuery
from api.schemas import Name, Printable, ReasonRequest, RequestModel, ResponseModel
from runlane.knowledge.exposures import ExposureFilter, ExposureSource, Verdict
from runlane.knowledge.model import ClaimStatus, IngestMode, SourceRank, SourceStatus
from runlane.knowledge.pack import MAX_PACK_BYTES
from runlane.knowledge.patches import Patch
from runlane.knowledge.service import MAX_URI_BYTES, NewSource

Uri = Annotated[Printable, StringConstraints(min_length=1, max_length=MAX_URI_BYTES)]


class SourceRequest(RequestModel):
    """A file or URL to add to the knowledge base. If it already exists, omitted options keep their values."""

    uri: Uri = Field(description="The URL to download, or the name of an uploaded file.")
    publisher: Name | None = Field(None, description="Who is cited if the document names no publisher.")
    rank: SourceRank | None = Field(None, description="The highest rank that its claims may have.")
    mode: Literal["metadata", "retrieval", "graph"] | None = Field(None, description="Overrides the pack.")

    def to_source(self, content: bytes | None) -> NewSource:
        return NewSource(self.uri, content, self.publisher, self.rank, self.mode and IngestMode(self.mode))


class UpgradeRequest(RequestModel):
    """A request to make a document searchable (`retrieval`), or to also extract facts from it (`graph`)."""

    mode: Literal["retrieval", "graph"] = "graph"


class PatchRequest(ReasonRequest):
    """A list of corrections to the knowledge base. They are applied in order, in one transaction."""

    patches: list[Patch] = Field(min_length=1, max_length=100)


class KnowledgeSettingsRequest(ReasonRequest):
    """Changes to the knowledge base's settings. Omitted settings keep their values."""

    pack: str | None = Field(
        None, max_length=MAX_PACK_BYTES, description="YAML, or null for the built-in pack."
    )
    trust_model: bool = Field(False, description="Apply the model's claims and verdicts without review.")
    daily_tokens: int | None = Field(None, ge=0, le=2_000_000_000, description="Lowers the operator's limit.")
    wiki: bool = Field(True, description="Keep the articles up to date.")


class KnowledgePack(ResponseModel):
    """The YAML rules that say which facts the knowledge base extracts from documents."""

    yaml: str


class QueuedWork(ResponseModel):
    """The response to a request that is carried out in the background: the id of the queued work item."""

    item_id: UUID


class SourceQuery(PageQuery):
    status: SourceStatus | None = None
    uri: Uri | None = None


class SubjectQuery(PageQuery):
    q: Name | None = Field(None, description="Words in an ID, the title or a product.")
    conflicts: bool = Field(False, description="Only subjects whose sources disagree.")
    stale: bool = Field(False, description="Only subjects with a stale fact.")


class ClaimQuery(PageQuery):
    subject: Name | None = None
    status: ClaimStatus | None = None


class SearchQuery(RequestModel):
    """A search of the knowledge base."""

    q: Name = Field(description="Words or an ID such as CVE-2024-7347.")
    limit: int = Field(10, ge=1, le=50, description="Maximum number of subjects, and of passages.")


class ExposureQuery(PageQuery):
    """Filters and pagination for listing exposures (services that run a vulnerable version)."""

    target: UUID | None = Field(None, description="Only this target's services.")
    asset: UUID | None = None
    service: UUID | None = None
    run: UUID | None = Field(None, description="Only the services of this run's targets.")
    host: Uri | None = None
    subject: Name | None = Field(None, description="An advisory's ID, such as CVE-2024-7347.")
    product: Name | None = Field(None, description="A product's name in the pack, such as apache-httpd.")
    verdict: Verdict | None = None
    exploitation: Literal["none", "poc", "active"] | None = None
    severity: list[Literal["none", "low", "medium", "high", "critical"]] = Field([], max_length=5)
    include_closed: bool = False

    @property
    def filters(self) -> ExposureFilter:
        names = {"host", "subject", "product", "verdict", "exploitation", "severity", "include_closed"}
        return ExposureFilter(
            self.target, self.asset, self.service, self.run, **self.model_dump(include=names)
        )


class Exposure(ResponseModel):
    """A scanned service whose software version a security advisory lists as vulnerable.

    Only version numbers are compared, so the service may already have a backported fix.
    """

    id: UUID
    target_id: UUID
    asset_id: UUID
    service_id: UUID
    host: str
    port: int
    product: str
    version: str
    subject: str = Field(description="The advisory's ID.")
    title: str
    verdict: Verdict = Field(description="`disputed` if only some sources list the version.")
    severity: str | None
    exploitation: str | None
    fixed_in: str | None = Field(description="The nearest later version with a fix.")
    is_confirmed: bool = Field(description="Whether an open finding on the service names the same CVE.")
    publishers: list[str] = Field(description="Those that list the version as affected.")
    sources: list[ExposureSource]
    opened_at: datetime
    closed_at: datetime | None
