"""The state machines, and the retry decision after a job attempt."""

from datetime import timedelta
from enum import StrEnum
from typing import Any

import pytest

from runlane.core.errors import ImpossibleTransition
from runlane.core.outcomes import Outcome
from runlane.core.state_machine import StateMachine
from runlane.registry.lifecycle.retry_backoff import release_delay, retry_delay
from runlane.registry.lifecycle.states import (
    JOBS,
    MAX_FAILURES,
    MAX_FREE_ATTEMPTS,
    MAX_LOSSES,
    QUARANTINED,
    RUNS,
    STEPS,
    JobStatus,
    JobVerb,
    Priority,
    decide_transition,
)
from runlane.work.states import WORK_ITEMS

MACHINES: list[StateMachine[Any, Any]] = [JOBS, STEPS, RUNS, WORK_ITEMS]


@pytest.mark.parametrize("machine", MACHINES, ids=lambda machine: machine.name)
def test_each_transition_has_one_target_state(machine: StateMachine[StrEnum, StrEnum]) -> None:
    targets: dict[StrEnum, set[StrEnum]] = {}
    for (_, verb), target in machine.transitions.items():
        targets.setdefault(verb, set()).add(target)

    assert all(len(found) == 1 for found in targets.values())


@pytest.mark.parametrize("machine", MACHINES, ids=lambda machine: machine.name)
def test_terminal_states_have_no_transitions(machine: StateMachine[StrEnum, StrEnum]) -> None:
    left = {status for status, _ in machine.transitions}

    assert not left & machine.terminal


@pytest.mark.parametrize("machine", MACHINES, ids=lambda machine: machine.name)
def test_every_state_is_reached_from_the_initial_one(machine: StateMachine[StrEnum, StrEnum]) -> None:
    reached = {machine.initial}
    for _ in machine.transitions:
        reached |= {target for (status, _), target in machine.transitions.items() if status in reached}

    assert reached == set(type(machine.initial))


def test_undefined_transition_raises() -> None:
    with pytest.raises(ImpossibleTransition):
        JOBS.advance(JobStatus.COMPLETED, JobVerb.CANCEL)


def test_tool_failure_is_retried_until_the_budget_is_spent() -> None:
    decisions = [
        decide_transition(Outcome.TOOL_FAILED, failures=n, free_attempts=0) for n in range(MAX_FAILURES)
    ]

    assert [decision.verb for decision in decisions] == [JobVerb.RETRY] * 3 + [JobVerb.FAIL]
    assert all(decision.charged for decision in decisions)
    assert decisions[-1].reason == "budget"
    assert not decisions[-1].retryable


def test_a_lost_attempt_is_never_charged_and_fails_as_infrastructure_at_the_cap() -> None:
    decisions = [
        decide_transition(Outcome.LOST, failures=0, free_attempts=n) for n in range(MAX_FREE_ATTEMPTS)
    ]

    assert {decision.verb for decision in decisions[:-1]} == {JobVerb.RELEASE}
    assert decisions[-1].verb is JobVerb.FAIL
    assert decisions[-1].reason == "infrastructure"
    assert not any(decision.charged for decision in decisions)


def test_a_fatal_outcome_fails_at_once_and_is_not_retryable() -> None:
    decision = decide_transition(Outcome.FATAL, failures=0, free_attempts=0)

    assert (decision.verb, decision.charged, decision.retryable) == (JobVerb.FAIL, False, False)


def test_only_a_failed_merge_is_retryable() -> None:
    decided = [outcome for outcome in Outcome if outcome not in (Outcome.CANCELLED, Outcome.STALE)]

    retryable = {
        outcome
        for outcome in decided
        if decide_transition(outcome, failures=3, free_attempts=19, worker_losses=MAX_LOSSES).retryable
    }

    assert retryable == {Outcome.MERGE_FAILED}


def test_job_is_quarantined_uncharged_after_three_worker_losses() -> None:
    decisions = [
        decide_transition(Outcome.LOST, failures=0, free_attempts=n, worker_losses=n + 1)
        for n in range(MAX_LOSSES)
    ]

    assert [decision.verb for decision in decisions] == [JobVerb.RELEASE, JobVerb.RELEASE, JobVerb.FAIL]
    assert decisions[-1].reason == QUARANTINED
    assert not decisions[-1].charged


def test_released_job_is_not_quarantined_for_earlier_losses() -> None:
    decision = decide_transition(Outcome.RELEASED, failures=0, free_attempts=5, worker_losses=MAX_LOSSES)

    assert decision.verb is JobVerb.RELEASE


def test_retry_back_off_doubles_from_ten_seconds_to_two_minutes() -> None:
    delays = [retry_delay(n, 0.0).total_seconds() for n in range(1, 7)]

    assert delays == [10, 20, 40, 80, 120, 120]


def test_retry_jitter_is_at_most_twenty_percent() -> None:
    assert retry_delay(1, 1.0) == timedelta(seconds=12)
    assert retry_delay(1, -1.0) == timedelta(seconds=8)


def test_release_back_off_grows_from_zero_to_one_minute() -> None:
    delays = [release_delay(n).total_seconds() for n in range(1, 10)]

    assert delays == [0, 1, 2, 4, 8, 16, 32, 60, 60]


def test_higher_priority_has_a_lower_rank() -> None:
    assert [priority.rank for priority in Priority] == [0, 1, 2, 3, 4]
