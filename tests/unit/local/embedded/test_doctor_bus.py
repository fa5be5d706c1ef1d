"""The doctor's event bus check."""

from dataclasses import replace

from runlane.bridge.bus.checkpoints import LAGGING_AFTER_S, BusStatus, LaneStatus
from runlane.local.doctor.results import CheckLevel
from runlane.local.doctor.servers import evaluate_bus

LANE = LaneStatus(
    lane="notifications", last_seq=10, read_seq=10, lost=0, heartbeat_at=None, lag_events=90_000, lag_s=600,
    pending=0, oldest_pending_s=None, acked=0, skipped=0, failed=0, dead=0, unknown=0, lock_conflicts=0,
    locks_lost=0, last_error=None, last_error_at=None, dead_letters=0, paused_at=None, paused_by=None,
    pause_reason=None, health="lagging",
)  # fmt: skip
BUS = BusStatus([LANE], last_seq=90_010, published_seq=90_010, epoch=1, unpublished=0,
                oldest_unpublished_s=0, commands_parked=0)  # fmt: skip


def test_lagging_lane_is_reported_with_its_lag() -> None:
    check = evaluate_bus(BUS)

    assert check.level is CheckLevel.WARN
    assert "lane notifications is lagging, 90000 events behind" in check.detail


def test_unpublished_events_are_reported_without_lane_lag() -> None:
    healthy = replace(LANE, health="ok")

    check = evaluate_bus(
        replace(BUS, lanes=[healthy], unpublished=7, oldest_unpublished_s=LAGGING_AFTER_S + 1)
    )

    assert check.level is CheckLevel.WARN
    assert "7 events are unpublished, the oldest for 61 s" in check.detail
    assert evaluate_bus(replace(BUS, lanes=[healthy])).level is CheckLevel.OK
