"""The scan options in a run's row, which the engine carries without importing the scanner."""

from dataclasses import dataclass
from uuid import UUID


@dataclass(frozen=True, slots=True)
class ScanColumns:
    """The columns of `job_histories` that store a run's `ScanOptions`."""

    project_id: UUID | None
    exclusions: list[dict[str, str]]
    rate_per_s: int | None
    is_exact: bool
    max_age_days: int | None
    port: int | None
    rescan_of: UUID | None
