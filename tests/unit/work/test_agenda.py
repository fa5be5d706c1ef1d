"""When a worker asks for which kinds."""

from datetime import timedelta

from runlane.work.claims import Outlook
from runlane.work.runner.agenda import Agenda

KINDS = ["blocked", "idle", "later"]
HOUR = timedelta(hours=1)


def test_room_wakes_only_kinds_with_a_backlog_and_an_announcement_outlasts_an_outlook() -> None:
    agenda = Agenda()
    assert [agenda.take_review(2 * HOUR) for _ in range(2)] == [True, False]
    agenda.expect([*KINDS, "unserved"])
    assert agenda.take_due(KINDS) == KINDS

    later = Outlook(HOUR, has_backlog=False)
    agenda.learn({"blocked": Outlook(None), "idle": Outlook(None, has_backlog=False), "later": later})
    assert agenda.take_due(KINDS) == []
    assert HOUR / 2 < agenda.find_delay() <= HOUR

    agenda.note_room(KINDS)
    assert agenda.take_due(KINDS) == ["blocked"]

    agenda.expect(["later"])
    agenda.learn({"later": later})
    assert agenda.take_due(KINDS) == ["later"]


def test_review_is_brought_forward_but_never_put_off() -> None:
    agenda = Agenda()
    agenda.take_review(HOUR)

    agenda.review_in()
    agenda.review_in(HOUR)

    assert agenda.changed.is_set()
    assert agenda.find_delay() == timedelta(0)
    assert agenda.take_review(HOUR)
