"""When an async function stops sharing a process, and when it does not."""

from runlane.work.runner.isolation import Isolation


def test_blocked_time_adds_up_but_is_forgotten() -> None:
    now = 0.0
    isolation = Isolation(lambda: None, lambda: now)

    assert not isolation.add_blocked_time("rare", 0.6)
    assert not isolation.add_blocked_time("often", 0.6)
    now = 1.0
    assert isolation.add_blocked_time("often", 0.6)
    now = 60.0
    assert not isolation.add_blocked_time("rare", 0.6)


def test_suspect_shares_again_unless_it_crashes_alone() -> None:
    isolation = Isolation(lambda: None)
    isolation.suspect(["innocent", "innocent", "guilty"])

    isolation.observe_alone("innocent", has_crashed=False)
    assert not isolation.may_share("innocent")
    isolation.observe_alone("innocent", has_crashed=False)
    isolation.observe_alone("guilty", has_crashed=True)

    assert (isolation.may_share("innocent"), isolation.may_share("guilty")) == (True, False)
