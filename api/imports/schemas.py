"""Request and response models for imports."""

from uuid import UUID

from pydantic import AwareDatetime, BaseModel, Field

from api.schemas import Printable, ResponseModel
from runlane.registry.lifecycle.states import RunStatus
from runlane.scanning.tools.scan_files import ScanFormat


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
    create_targets: bool = Field(
        default=True,
        description="Create targets for hosts that have none, instead of rejecting their records.",
    )


class ImportStarted(ResponseModel):
    """The response to uploading a scanner's output file.

    The file has been validated. Its records are added to the inventory in the background.
    """

    run_id: UUID
    format: ScanFormat | None = Field(description="Null for an empty file.")
    targets_created: int


class ImportSummary(ResponseModel):
    """How many records of an imported scan file have been processed so far, by outcome.

    `read` is the sum of `merged` (added to the inventory), `duplicate` and `rejected`.
    """

    run_id: UUID
    status: RunStatus
    read: int
    merged: int
    duplicate: int = Field(description="Records that repeat another record of the file.")
    rejected: int
    reasons: dict[str, int] = Field(description="The number of rejected records by reason.")
    new: int = Field(description="Merged records that were not in the inventory before.")
    unmerged_jobs: int = Field(
        description="Waiting, failed or cancelled jobs. Their records are not counted."
    )
