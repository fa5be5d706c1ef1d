"""The state machine of work items."""

import re

from runlane.cli.state_docs import render_states
from runlane.work.states import ENDED, GRACE, LEASE, WORK_ITEMS, WorkStatus, WorkVerb


def test_a_failed_item_is_left_by_a_retry_by_hand_only() -> None:
    assert {verb for status, verb in WORK_ITEMS.transitions if status is WorkStatus.FAILED} == {
        WorkVerb.RESET
    }
    assert WORK_ITEMS.source_statuses(WorkVerb.RESET) == (WorkStatus.FAILED,)


def test_running_is_entered_by_a_claim_only() -> None:
    entered = {verb for (_, verb), target in WORK_ITEMS.transitions.items() if target is WorkStatus.RUNNING}

    assert entered == {WorkVerb.CLAIM}


def test_a_late_finish_is_taken_from_runnable_and_from_no_ended_state() -> None:
    sources = set(WORK_ITEMS.source_statuses(WorkVerb.COMPLETE))

    assert sources == {WorkStatus.RUNNING, WorkStatus.RUNNABLE}
    assert not sources & ENDED


def test_whatever_has_not_ended_can_be_cancelled() -> None:
    assert set(WORK_ITEMS.source_statuses(WorkVerb.CANCEL)) == set(WorkStatus) - ENDED


def test_every_verb_has_a_move() -> None:
    assert {verb for _, verb in WORK_ITEMS.transitions} == set(WorkVerb)


def test_lease_and_grace_are_those_of_the_document() -> None:
    assert (LEASE.total_seconds(), GRACE.total_seconds()) == (300, 60)


def test_the_page_of_the_states_shows_work_items() -> None:
    section = render_states().partition("## Work item\n")[2]

    assert set(re.findall(r"^    (\w+) --> (\w+) : (\w+)$", section, re.MULTILINE)) == {
        (str(source), str(target), str(verb)) for (source, verb), target in WORK_ITEMS.transitions.items()
    }
