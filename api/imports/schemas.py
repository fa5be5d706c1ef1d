"""Request and response models for imports."""

from typing import Annotated
from uuid import UUID

from pydantic import AwareDatetime, BaseModel, Field, StringConstraints

from api.schemas import NetworkRef, Printable, RequestModel, ResponseModel
from runlane.core.severities import RecordSeverity
from runlane.core.table_dates import DateOrder
from runlane.scanning.tools.manual_findings import MAX_NAME_LENGTH
from runlane.scanning.tools.records import MAX_EVIDENCE_LENGTH
from runlane.scanning.tools.scan_files import ScanFormat

_Prose = Annotated[str, StringConstraints(max_length=MAX_EVIDENCE_LENGTH, pattern=r"^[^\x00]*$")]


class ImportQuery(BaseModel):
    """Options for importing a scanner's output file."""

    name: Printable = Field("import", min_length=1, max_length=100, description="The name of the run.")
    format: ScanFormat | None = Field(
        None, description="The program that wrote the file. Detected by default."
    )
    network: Printable | None = Field(None, max_length=100, description="An internal network's name or ID.")
    observed_at: AwareDatetime | None = Field(
        None, description="The time of records that have no timestamp. Defaults to now."
    )
    date_order: DateOrder | None = Field(
        None,
        description="How to read a CSV file's dates such as 02/03/2030. By default, its other rows decide.",
    )
    create_targets: bool = Field(
        default=True,
        description="Create targets for hosts that have none, instead of rejecting their records.",
    )


class NewFinding(RequestModel):
    """A finding that a person reports. The same name at the same location is the same finding."""

    name: Printable = Field(min_length=1, max_length=MAX_NAME_LENGTH)
    severity: RecordSeverity
    location: Printable = Field(min_length=1, max_length=2000, description="A URL, a host or host:port.")
    description: _Prose | None = None
    evidence: _Prose | None = Field(None, description="Credentials in it are masked.")
    reproduction: _Prose | None = None
    remediation: _Prose | None = None
    cve: list[Annotated[str, Field(pattern=r"^CVE-[0-9]{4}-[0-9]{1,19}$")]] = Field([], max_length=20)
    cwe: list[Annotated[str, Field(pattern=r"^CWE-[1-9][0-9]{0,5}$")]] = Field([], max_length=20)
    cvss_score: float | None = Field(None, ge=0, le=10)
    references: list[Annotated[Printable, Field(pattern=r"^https?://\S+$", max_length=1000)]] = Field(
        [], max_length=20, description="URLs."
    )
    network: NetworkRef = None
    create_target: bool = Field(
        default=False, description="Create a target if none contains the host. Needs `targets:write`."
    )

    @property
    def cells(self) -> dict[str, str]:
        """The finding as a row of a CSV file."""
        values = self.model_dump(exclude={"network", "create_target"}, exclude_none=True)
        return {
            name: " ".join(each) if isinstance(each, list) else str(each) for name, each in values.items()
        }


class ImportStarted(ResponseModel):
    """The response to uploading a scanner's output file.

    The file has been validated. Its records are added to the inventory in the background.
    """

    run_id: UUID
    format: ScanFormat | None = Field(description="Null for an empty file.")
    targets_created: int
    unreadable: int = Field(
        description="The rejected records that may have held a result, unlike a closed port."
    )
    warnings: dict[str, int] = Field(
        description="The number of optional values that could not be read, by reason. Their records are kept."
    )
