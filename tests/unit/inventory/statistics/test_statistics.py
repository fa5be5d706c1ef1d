"""The metric catalog and event counting."""

from datetime import UTC, date, datetime, timedelta, timezone
from uuid import UUID, uuid4

import pytest

from runlane.bridge.events import LEAVES, BusEvent, Envelope, Lane, is_subscribed
from runlane.core.errors import Invalid
from runlane.inventory.statistics.model import (
    METRICS,
    PROJECTED_EVENTS,
    CounterKey,
    count_events,
    find_affected,
    select_metrics,
)

WORKSPACE = UUID(int=1)
NOON = datetime(2026, 12, 1, 12, 0, tzinfo=UTC)


def event(name: str, at: datetime = NOON, **data: object) -> BusEvent:
    return BusEvent(Envelope(uuid4(), name, WORKSPACE, "job/1", data), 1, at)


def test_projection_lane_subscribes_to_every_projected_event() -> None:
    assert set(LEAVES) >= PROJECTED_EVENTS
    assert all(is_subscribed(Lane.PROJECTION, name) for name in PROJECTED_EVENTS)


def test_events_are_counted_on_the_utc_day_they_occurred() -> None:
    east = timezone(timedelta(hours=14))
    events = [event("job.completed"), event("job.completed", NOON.astimezone(east)), event("job.failed")]
    events += [event("job.completed", NOON + timedelta(hours=12)), event("worker.joined")]

    assert count_events(events) == {
        CounterKey(WORKSPACE, date(2026, 12, 1), "jobs.completed"): 2,
        CounterKey(WORKSPACE, date(2026, 12, 1), "jobs.failed"): 1,
        CounterKey(WORKSPACE, date(2026, 12, 2), "jobs.completed"): 1,
    }


def test_affected_resources_come_from_required_event_ids() -> None:
    target, asset, run, finding = uuid4(), uuid4(), uuid4(), uuid4()
    found = find_affected(
        [
            event("asset.discovered", target_id=str(target), asset_id=str(asset)),
            event("vulnerability.resolved", asset_id=str(asset), vulnerability_id=str(finding)),
            event("workflow.run.completed", run_id=str(run)),
            event("job.completed"),
        ]
    )

    assert found == ({(WORKSPACE, target)}, {(WORKSPACE, asset)}, {(WORKSPACE, run)}, {(WORKSPACE, finding)})
    with pytest.raises(Invalid):
        find_affected([event("asset.port.opened", asset_id="none")])


def test_metrics_are_selected_by_name_or_prefix() -> None:
    assert select_metrics(["jobs.failed", "ports"]) == ["jobs.failed", "ports.closed", "ports.opened"]
    assert select_metrics([]) == sorted(METRICS)
    for pattern in ("job", "jobs.", "", "jobs.failed.x"):
        with pytest.raises(Invalid):
            select_metrics([pattern])
