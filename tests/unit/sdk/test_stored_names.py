"""Snapshots name their classes by module, so moving one of the SDK's classes must not change that name."""

import json
from importlib import import_module

from runlane_sdk import CancelOutcome
from runlane_sdk._values.snapshots import restore_snapshot, take_snapshot

WRITTEN_BY_0_3_0 = '{"$":["enum","runlane_sdk.step_graph:CancelOutcome","pending"]}'


def test_snapshot_of_a_moved_class_is_still_read() -> None:
    assert restore_snapshot(WRITTEN_BY_0_3_0, (), import_module) is CancelOutcome.PENDING


def test_snapshot_of_a_moved_class_stays_readable_after_a_rollback() -> None:
    assert json.loads(take_snapshot(CancelOutcome.PENDING) or "") == json.loads(WRITTEN_BY_0_3_0)
