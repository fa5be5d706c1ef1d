"""The event types, subscriptions and limits stated in the event bridge specification."""

from datetime import timedelta

import pytest

from lanes.consumer import base, unordered
from runlane.bridge.bus import stream
from runlane.bridge.bus.checkpoints import LANE_DEAD_AFTER
from runlane.bridge.events import SUBSCRIPTIONS, Lane, find_leaf
from runlane.maintenance.model import Retention

EXAMPLES = (
    "workspace.config.updated", "integration.settings.updated",
    "asset.discovered", "asset.url.discovered", "vulnerability.detected", "vulnerability.status.updated",
    "job.created", "job.completed", "job.failed", "scan.schedule.fired", "target.scan.completed",
    "workflow.run.started", "project.assets.added", "project.run.completed",
    "worker.joined", "worker.timed_out", "worker.network.connected",
    "notification.sent", "notification.failed", "integration.sync.failed", "integration.ticket.created",
)  # fmt: skip

WORDS = {
    "inventory": {"asset", "vulnerability"},
    "jobs": {"job"},
    "workflows": {"workflow"},
    "statistics": {"statistic"},
    "workers": {"worker"},
    "integrations": {"integration"},
    "assets": {"asset"},
    "projects": {"project"},
    "vulnerabilities": {"vulnerability"},
}
LANES = {
    Lane.PROJECTION: ("inventory jobs workflows statistics", {"target", "scan"}),
    Lane.NOTIFICATIONS: (
        "inventory jobs workflows workers integrations",
        {"target", "network", "scan", "project", "dead_letter", "work_item", "application", "health"},
    ),
    Lane.INTEGRATIONS: (
        "inventory jobs workflows integrations",
        {"target", "scan", "project", "work_item", "application", "health"},
    ),
    Lane.PROJECTS: ("assets projects vulnerabilities", {"target"}),
}
"""For each lane, the specified domains and the additional ones that Runlane subscribes to."""


@pytest.mark.parametrize("name", EXAMPLES)
def test_specified_event_is_in_the_catalog(name: str) -> None:
    assert find_leaf(name) is not None


def test_subscriptions_match_the_specification() -> None:
    for lane, (documented, extra) in LANES.items():
        specified = set().union(*(WORDS[word] for word in documented.split()))
        assert SUBSCRIPTIONS[lane] == frozenset(specified | extra), lane
    assert SUBSCRIPTIONS[Lane.AUDIT] is None
    assert LANES.keys() | {Lane.AUDIT} == SUBSCRIPTIONS.keys()


def test_limits_match_the_specification() -> None:
    assert base.MAX_ATTEMPTS == 5
    assert timedelta(seconds=30) == unordered.RETRY_DELAY
    assert stream.MAX_LENGTH == 100_000
    assert timedelta(days=7) == stream.RETENTION
    assert Retention().audit_days == 90
    assert timedelta(minutes=10) == LANE_DEAD_AFTER
