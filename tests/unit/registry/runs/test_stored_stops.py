"""What a run keeps of one request to stop, and of two."""

import pytest

from runlane_sdk import CancelOutcome
from runlane_sdk._engine.cancellation import CancelAction, CancelPlan
from runlane_sdk._engine.run_state import StopRequest
from runlane_sdk._engine.stored_stops import StoredStop, update_stop

ANN = {"name": "ann"}
BOB = {"name": "bob"}
PENDING = StoredStop(request=StopRequest.CANCEL, audit=ANN, outcome=CancelOutcome.PENDING)
TOO_LATE = StoredStop(request=StopRequest.CANCEL, audit=ANN, outcome=CancelOutcome.TOO_LATE)
CHAIN_STOP = StoredStop(request=StopRequest.CANCEL, audit=ANN, stops_chain=True)


def build_plan(action: CancelAction, *, stops_chain: bool = False) -> CancelPlan:
    return CancelPlan(action, CancelOutcome.CANCELLED, stops_chain=stops_chain)


@pytest.mark.parametrize("action", CancelAction)
def test_first_request_is_kept_only_if_it_is_deferred(action: CancelAction) -> None:
    expected = PENDING if action is CancelAction.DEFER else None

    assert update_stop(None, build_plan(action), StopRequest.CANCEL, ANN) == expected


@pytest.mark.parametrize("request_", [StopRequest.CANCEL, StopRequest.TIMEOUT])
@pytest.mark.parametrize(
    ("stored", "action", "expected"),
    [
        (PENDING, CancelAction.DEFER, PENDING),
        (PENDING, CancelAction.REFUSE, TOO_LATE),
        (PENDING, CancelAction.STOP_STEPS, None),
        (PENDING, CancelAction.IGNORE, None),
        (PENDING, CancelAction.END_RUN, None),
        (TOO_LATE, CancelAction.REFUSE, TOO_LATE),
        (TOO_LATE, CancelAction.STOP_STEPS, TOO_LATE),
        (TOO_LATE, CancelAction.END_RUN, None),
        (TOO_LATE, CancelAction.ABORT, None),
        (CHAIN_STOP, CancelAction.REFUSE, CHAIN_STOP),
        (CHAIN_STOP, CancelAction.ABORT, CHAIN_STOP),
    ],
)
def test_second_request_changes_only_the_outcome(
    stored: StoredStop, action: CancelAction, expected: StoredStop | None, request_: StopRequest
) -> None:
    assert update_stop(stored, build_plan(action), request_, BOB) == expected


def test_request_that_is_too_late_for_its_run_is_kept_for_the_chain() -> None:
    plan = build_plan(CancelAction.REFUSE, stops_chain=True)

    assert update_stop(None, plan, StopRequest.CANCEL, ANN) == CHAIN_STOP


def test_cancellation_behind_a_pending_timeout_stops_the_chain_in_its_own_name() -> None:
    timeout = update_stop(None, build_plan(CancelAction.DEFER), StopRequest.TIMEOUT, {})

    both = update_stop(timeout, build_plan(CancelAction.DEFER, stops_chain=True), StopRequest.CANCEL, ANN)
    decided = update_stop(both, build_plan(CancelAction.REFUSE), StopRequest.TIMEOUT, {})

    assert both
    assert both.pending is StopRequest.TIMEOUT
    assert decided == StoredStop(
        request=StopRequest.TIMEOUT, audit=ANN, outcome=CancelOutcome.TOO_LATE, stops_chain=True
    )
