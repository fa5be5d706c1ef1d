"""The state machine of work items."""

import re

from runlane.cli.state_docs import render_states
from runlane.work.states import ENDED, GRACE, WORK_ITEMS, WorkStatus, WorkVerb
from runlane_sdk.kinds import DEFAULT_LEASE


def test_only_a_manual_retry_leaves_failed() -> None:
    assert {verb for status, verb in WORK_ITEMS.transitions if status is WorkStatus.FAILED} == {
        WorkVerb.RESET
    }
    assert WORK_ITEMS.source_statuses(WorkVerb.RESET) == (WorkStatus.FAILED,)


def test_only_a_claim_enters_running() -> None:
    entered = {verb for (_, verb), target in WORK_ITEMS.transitions.items() if target is WorkStatus.RUNNING}

    assert entered == {WorkVerb.CLAIM}


def test_only_running_and_runnable_items_can_complete() -> None:
    sources = set(WORK_ITEMS.source_statuses(WorkVerb.COMPLETE))

    assert sources == {WorkStatus.RUNNING, WorkStatus.RUNNABLE}
    assert not sources & ENDED


def test_every_unfinished_item_can_be_cancelled() -> None:
    assert set(WORK_ITEMS.source_statuses(WorkVerb.CANCEL)) == set(WorkStatus) - ENDED


def test_every_verb_has_a_transition() -> None:
    assert {verb for _, verb in WORK_ITEMS.transitions} == set(WorkVerb)


def test_lease_and_grace_period_match_the_specification() -> None:
    assert (DEFAULT_LEASE.total_seconds(), GRACE.total_seconds()) == (300, 60)


def test_state_diagram_shows_every_work_item_transition() -> None:
    section = render_states().partition("## Work item\n")[2].partition("\n## ")[0]

    assert set(re.findall(r"^    (\w+) --> (\w+) : (\w+)$", section, re.MULTILINE)) == {
        (str(source), str(target), str(verb)) for (source, verb), target in WORK_ITEMS.transitions.items()
    }
