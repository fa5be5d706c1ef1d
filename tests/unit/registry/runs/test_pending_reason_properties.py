"""Properties of the rules that explain why a job is pending."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from runlane.registry.lifecycle.pending_reason import (
    ActivePause,
    LimitUsage,
    PauseLevel,
    PendingReason,
    PendingState,
    QueuedBatch,
    WorkerAvailability,
    describe_no_worker,
    explain,
)
from runlane.registry.lifecycle.states import StepStatus

pytestmark = pytest.mark.ci

NOW = datetime(2026, 12, 1, 10, 0, tzinfo=UTC)

texts = st.none() | st.text(max_size=20)
moments = st.integers(-7_200, 7_200).map(lambda seconds: NOW + timedelta(seconds=seconds))
counts = st.integers(0, 3)
uses = st.lists(
    st.builds(LimitUsage, st.just("the workspace"), st.integers(0, 9), st.integers(1, 9)), max_size=3
)
fleets = st.builds(WorkerAvailability, st.just("probe"), texts, counts, counts, counts, counts, counts)
states = st.builds(
    PendingState,
    as_of=st.just(NOW),
    fleet=fleets,
    due_at=moments,
    failures=st.integers(0, 3),
    blackout=st.none() | st.just("blackout until tomorrow"),
    pauses=st.lists(st.builds(ActivePause, st.sampled_from(PauseLevel), moments, texts, texts), max_size=3),
    is_run_started=st.booleans(),
    step_status=st.sampled_from((StepStatus.WAITING, StepStatus.RUNNING, StepStatus.CANCELLED)),
    open_needs=st.lists(st.text(max_size=5), max_size=2),
    has_target=st.booleans(),
    is_tool_enabled=st.booleans(),
    rates=uses,
    shared=st.none() | st.builds(LimitUsage, st.just("x"), st.integers(0, 9), st.integers(1, 9)),
    is_suspect=st.booleans(),
    queued=st.none() | st.builds(QueuedBatch, st.just("scan.x.probe"), moments, counts),
    ahead=st.integers(0, 20_000),
)

UNBLOCKED = PendingState(NOW, WorkerAvailability("probe", slots=4), NOW)


@given(states)
def test_exactly_one_reason_is_given_for_every_pending_job(state: PendingState) -> None:
    explanation = explain(state)

    assert [check.reason for check in explanation.checks] == list(PendingReason)
    blocking = [check for check in explanation.checks if check.is_blocking]
    assert (blocking[0].reason, blocking[0].text) == (explanation.reason, explanation.text)
    assert all(check.text for check in explanation.checks)
    last_two = [check.is_blocking for check in explanation.checks[-2:]]
    assert sorted(last_two) == [False, True]  # dispatched or in line, never both and never neither


@given(states)
def test_removing_each_reported_cause_eventually_unblocks_the_job(state: PendingState) -> None:
    seen: list[PendingReason] = []
    while (reason := explain(state).reason) not in (PendingReason.QUEUED, PendingReason.IN_LINE):
        assert reason not in seen
        seen.append(reason)
        state = _without(state, reason)


def _without(state: PendingState, reason: PendingReason) -> PendingState:
    match reason:
        case PendingReason.MAINTENANCE:
            return _lifted(state, PauseLevel.PLATFORM)
        case PendingReason.RESTORED:
            return _lifted(state, PauseLevel.RESTORE)
        case PendingReason.WORKSPACE_PAUSED:
            return _lifted(state, PauseLevel.WORKSPACE)
        case PendingReason.RUN_PAUSED:
            return _lifted(state, PauseLevel.RUN)
        case PendingReason.TOOLSET_PAUSED:
            return _lifted(state, PauseLevel.TOOLSET)
        case PendingReason.RUN_NOT_STARTED:
            return replace(state, is_run_started=True)
        case PendingReason.UPSTREAM | PendingReason.CANCELLED:
            return replace(state, step_status=StepStatus.RUNNING)
        case PendingReason.TARGET_DELETED:
            return replace(state, has_target=True)
        case PendingReason.TOOL_DISABLED:
            return replace(state, is_tool_enabled=True)
        case PendingReason.BLACKOUT:
            return replace(state, blackout=None)
        case PendingReason.BACK_OFF:
            return replace(state, due_at=NOW)
        case PendingReason.RATE:
            return replace(state, rates=())
        case PendingReason.NO_WORKER:
            return replace(state, fleet=replace(state.fleet, slots=1))
        case PendingReason.FAIR_SHARE:
            return replace(state, shared=None)
        case PendingReason.SUSPECT:
            return replace(state, is_suspect=False)
        case _:
            raise AssertionError(reason)


def _lifted(state: PendingState, level: PauseLevel) -> PendingState:
    return replace(state, pauses=[pause for pause in state.pauses if pause.level is not level])


def test_pause_text_has_author_time_and_reason() -> None:
    pause = ActivePause(PauseLevel.RUN, NOW, "ana", "customer asked")

    explanation = explain(replace(UNBLOCKED, pauses=[pause]))

    assert explanation.text == "the run was paused by ana at 2026-12-01 10:00:00 UTC: customer asked"


def test_no_worker_text_counts_ineligible_workers() -> None:
    fleet = WorkerAvailability("browser", "office", draining=1, other_network=2, forbidden_shared=3)

    text = explain(replace(UNBLOCKED, fleet=fleet)).text

    assert text.startswith(describe_no_worker("browser", "office"))
    assert text.endswith("(1 draining, 2 not in its network, 3 shared, which the workspace does not allow)")
