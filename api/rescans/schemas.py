"""Response models for rescans and retests."""

from api.schemas import ResponseModel
from runlane.registry.scans.rescans import Rescan, Retest


class LatestRescan(ResponseModel):
    """A host's latest rescan, or null if it has none."""

    rescan: Rescan | None


class LatestRetest(ResponseModel):
    """A finding's latest retest, or null if it has none."""

    retest: Retest | None
