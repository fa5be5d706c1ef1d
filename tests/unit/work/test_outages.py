"""A worker holds back its recovery of expired leases after its start or a long outage, and only then."""

from contextlib import suppress
from types import SimpleNamespace

import pytest

from runlane.work.runner import outages
from runlane.work.runner.outages import OutageWatch


@pytest.mark.parametrize(("outage_s", "is_held_back"), [(10, False), (300, True)])
@pytest.mark.parametrize("is_silent", [False, True])
def test_recovery_waits_for_the_other_workers_after_a_long_outage(
    monkeypatch: pytest.MonkeyPatch, outage_s: int, is_held_back: bool, is_silent: bool
) -> None:
    clock = SimpleNamespace(now=0.0)
    clock.monotonic = lambda: clock.now
    monkeypatch.setattr(outages, "time", clock)
    watch = OutageWatch(is_new=False)

    with suppress(OSError), watch.observe():
        clock.now += outage_s
        if not is_silent:
            raise ConnectionRefusedError
    assert watch.may_recover is not is_held_back
    with watch.observe():
        clock.now += 1
    assert watch.may_recover is not is_held_back

    clock.now += outages.RECONNECT_TIME.total_seconds()
    assert watch.may_recover


def test_new_worker_waits_from_its_first_contact_with_the_database(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = SimpleNamespace(now=0.0)
    clock.monotonic = lambda: clock.now
    monkeypatch.setattr(outages, "time", clock)
    watch = OutageWatch()

    clock.now += 300
    with watch.observe():
        assert not watch.may_recover
    clock.now += outages.RECONNECT_TIME.total_seconds() - 1
    with watch.observe():
        assert not watch.may_recover

    clock.now += 1
    assert watch.may_recover
