"""Sweep schedules, object ages and audit archives, without servers."""

import gzip
import hashlib
from datetime import UTC, datetime, timedelta
from uuid import UUID, uuid4

import orjson
import pytest

from runlane.bridge.bus.audit_log import AuditEventRow, build_archive
from runlane.clients.storage import StoredObject, keys_older_than, object_key, parse_workspace_id
from runlane.core.errors import Defect
from runlane.maintenance.model import SWEEPS, Retention, SweepCounts, SweepPart
from runlane.settings import Settings
from workflows.sweep_schedules import build_schedule

NOW = datetime(2026, 12, 1, 10, 0, tzinfo=UTC)


def test_every_part_belongs_to_exactly_one_sweep() -> None:
    parts = [part for sweep in SWEEPS.values() for part in sweep.parts]

    assert sorted(parts) == sorted(SweepPart)


def test_intervals_and_retention_match_the_specification() -> None:
    minutes = {name: sweep.every / timedelta(minutes=1) for name, sweep in SWEEPS.items()}

    specified = {SweepPart.SILENT_WORKERS, SweepPart.ORPHANED_JOBS, SweepPart.STALLED_RUNS}
    assert (minutes["frequent"], specified - set(SWEEPS["frequent"].parts)) == (1, set())
    assert sum(1 / every for every in minutes.values()) < 2, "Add a part to the frequent sweep instead."
    assert minutes["jobs"] == minutes["results"] == minutes["audit"] == 24 * 60
    assert Settings.model_validate({}).sweep_config.retention == Retention(180, 7, 90, 30)


@pytest.mark.parametrize("name", SWEEPS)
def test_schedule_catches_up_on_at_most_one_missed_sweep(name: str) -> None:
    schedule = build_schedule(SWEEPS[name])

    assert schedule.policy.catchup_window == SWEEPS[name].every
    assert schedule.spec.intervals[0].every == SWEEPS[name].every
    assert not schedule.policy.pause_on_failure


def test_sweep_counts_add_up() -> None:
    assert SweepCounts(1, 2, 3) + SweepCounts(10, 20, 30) == SweepCounts(11, 22, 33)


def test_object_of_unknown_age_is_never_old() -> None:
    objects = [
        StoredObject("unknown", None),
        StoredObject("old", NOW - timedelta(seconds=1)),
        StoredObject("young", NOW),
    ]

    assert keys_older_than(objects, NOW) == ["old"]


def test_only_staged_result_keys_yield_a_workspace() -> None:
    workspace_id = uuid4()
    key = object_key(workspace_id, uuid4())

    assert parse_workspace_id(key) == workspace_id
    for other in ("", "notes", f"{workspace_id}", f"{key}.bak", f"x/{key}", "doctor/0123", f"{uuid4()}/a/b"):
        assert parse_workspace_id(other) is None


def audited(number: int) -> AuditEventRow:
    return AuditEventRow(
        audit_id=number, workspace_id=UUID(int=1), event_id=UUID(int=number), bus_seq=number,
        type="job.cancelled", subject="job/1", actor_id=None, actor_type=None, outcome=None,
        severity="info", data={"n": number}, occurred_at=NOW, recorded_at=NOW,
    )  # fmt: skip


def test_audit_archive_is_reproducible_and_matches_its_manifest() -> None:
    first, second = build_archive([audited(7), audited(8)]), build_archive([audited(7), audited(8)])

    assert first == second
    lines = gzip.decompress(first.body).splitlines()
    assert [orjson.loads(line)["audit_id"] for line in lines] == [7, 8]
    manifest = orjson.loads(first.manifest)
    assert manifest["sha256"] == hashlib.sha256(first.body).hexdigest()
    assert (manifest["first_id"], manifest["last_id"], manifest["events"]) == (7, 8, 2)
    assert manifest["object"] == first.key
    assert first.key.startswith("2026/12/01/")


def test_empty_archive_is_a_defect() -> None:
    with pytest.raises(Defect):
        build_archive([])
