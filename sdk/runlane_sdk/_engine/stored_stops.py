"""What a run keeps of a request to stop that could not be carried out at once.

Source: `docs/concepts/workflows.md`, "Cancelling a run".
"""

from typing import Any

from pydantic import BaseModel

from runlane_sdk._engine.cancellation import CancelAction, CancelPlan
from runlane_sdk._engine.run_state import StopRequest
from runlane_sdk.outcomes import CancelOutcome


class StoredStop(BaseModel, frozen=True):
    """A run's one request to stop. The server stores it in the column `stop_request`."""

    request: StopRequest
    audit: dict[str, Any]
    """Who has asked, and why. If a cancellation follows a pending timeout, it is that of the cancellation."""
    outcome: CancelOutcome | None = None
    """`pending`, or `too_late` if it was pending before."""
    stops_chain: bool = False
    """Whether the run is the last of its chain to execute."""

    @property
    def pending(self) -> StopRequest | None:
        return self.request if self.outcome is CancelOutcome.PENDING else None


def update_stop(
    stored: StoredStop | None, plan: CancelPlan, request: StopRequest, audit: dict[str, Any]
) -> StoredStop | None:
    """Return what a run keeps after the plan for a request has been applied. The earlier request prevails."""
    earlier = stored or StoredStop(request=request, audit=audit)
    outcome = _decide_outcome(earlier, plan.action)
    stops_chain = earlier.stops_chain or plan.stops_chain
    if outcome is None and not stops_chain:
        return None
    if (outcome, stops_chain) == (earlier.outcome, earlier.stops_chain):
        return earlier
    is_cancelled = earlier.stops_chain or earlier.pending is StopRequest.CANCEL
    return StoredStop(
        request=earlier.pending or request,
        audit=earlier.audit if is_cancelled else audit,
        outcome=outcome,
        stops_chain=stops_chain,
    )


def _decide_outcome(earlier: StoredStop, action: CancelAction) -> CancelOutcome | None:
    if action is CancelAction.DEFER:
        return CancelOutcome.PENDING
    if action in (CancelAction.ABORT, CancelAction.END_RUN):
        return None
    if not earlier.pending:
        return earlier.outcome
    return CancelOutcome.TOO_LATE if action is CancelAction.REFUSE else None
