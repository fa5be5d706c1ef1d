"""Request and response models for sources of hosts."""

from typing import Annotated, Literal

from pydantic import Field, StringConstraints

from api.dependencies import PageQuery
from api.schemas import NetworkRef, Printable, RequestModel, ShortValue
from runlane.clients.egress_policy import MAX_URL_LENGTH
from runlane.inventory.sources.marks import RecordMark
from runlane.inventory.sources.model import SourceKind

_Region = Annotated[str, StringConstraints(pattern=r"^[a-z]{2,4}(-[a-z]{2,12}){1,2}-[0-9]{1,2}$")]


class _SourceSettings(RequestModel):
    name: str = Field(
        pattern=r"^[a-z0-9][a-z0-9_.-]{0,49}$", description="Up to 50 lower-case letters, digits and `_.-`."
    )
    zones: list[ShortValue] = Field(
        default=[],
        max_length=100,
        description="The zones to read; by default all. For a zone file without `$ORIGIN`, its zone.",
    )
    network: NetworkRef = None
    create_targets: bool = Field(
        default=False, description="Make the listed zones and addresses targets, so that they can be scanned."
    )
    interval_hours: int = Field(default=6, ge=1, le=720, description="The time between syncs.")


class SourceUpload(_SourceSettings):
    """The settings of a source that reads an uploaded file."""

    kind: Literal["zone_file", "list"]


class NewSource(_SourceSettings):
    """A source's settings."""

    kind: SourceKind
    url: Annotated[Printable, StringConstraints(min_length=1, max_length=MAX_URL_LENGTH)] | None = Field(
        default=None, description="The URL of the file or of PowerDNS's API. Other kinds have a default."
    )
    secret: ShortValue | None = Field(
        default=None, description="The name of the workspace secret that holds a read-only credential."
    )
    regions: list[_Region] = Field(
        default=[], max_length=50, description="The AWS regions to read; by default all enabled ones."
    )


class RecordQuery(PageQuery):
    mark: RecordMark | None = Field(
        default=None, description="Only records that no target contains, or that point nowhere."
    )
