"""These tests need no server. A test starts the run itself, and says how the retest ends."""

from datetime import UTC, datetime
from pathlib import Path
from uuid import uuid4

import pytest
from remedy import remedy, review, verify

from runlane_sdk import RunHandle
from runlane_sdk.events import VulnerabilityDetected


@pytest.fixture(autouse=True)
def leak(runlane_queue, tmp_path, monkeypatch) -> Path:
    monkeypatch.chdir(tmp_path)
    Path("www").mkdir()
    Path("www/.env").write_text("DB_PASSWORD=hunter2")
    return Path("www/.env")


def detect(check_id: str = "exposed-env") -> RunHandle:
    event = VulnerabilityDetected(
        event_id=uuid4(),
        event_type="vulnerability.detected",
        occurred_at=datetime.now(UTC),
        vulnerability_id=uuid4(),
        asset_id=uuid4(),
        check_id=check_id,
        severity="critical",
        host="shop.example.com",
    )
    return remedy.start(event)


def test_leak_is_removed_and_verified(runlane_queue, leak):
    run = detect()
    run.approve(review)
    assert not leak.exists()

    runlane_queue.end_retest(run, verify, "fixed")

    assert run.status() == "completed"


@pytest.mark.parametrize("result", ["present", "not_seen", "not_checked"])
def test_unverified_fix_goes_to_the_owner(runlane_queue, result):
    run = detect()
    run.approve(review)

    runlane_queue.end_retest(run, verify, result)

    assert run.status() == "failed"
    assert run.wait().results["escalate"] == "Asked the owner of shop.example.com to fix exposed-env by hand"


def test_other_findings_are_left_alone(leak):
    assert detect("exposed-git").wait().statuses["remove"] == "skipped"
    assert leak.exists()
