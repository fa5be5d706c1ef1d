"""The workflows in `examples/patterns` and in the guide run without a server."""

import runpy
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from runlane_sdk import Finding, RunHandle
from runlane_sdk.testing import InlineQueue, runlane_event_loop, runlane_queue  # noqa: F401
from tests.support.guides import read_examples
from tests.support.registry.examples import EXAMPLES, Example, load_pattern


@pytest.fixture(autouse=True)
def queue(runlane_queue: InlineQueue, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> InlineQueue:  # noqa: F811
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))  # The saga's bookings are files there.
    return runlane_queue


def start(name: str, **values: object) -> RunHandle:
    workflow = load_pattern(name)
    return workflow.start(workflow.input_type(**values))


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda each: each.name)
def test_pattern_ends_as_on_real_servers(example: Example) -> None:
    expected = {"report": "Sales in us for today"} if example.name == "scheduled" else example.results

    run = start(example.name, **example.input).wait()

    single = {
        step.step_id: step.result for step in run.steps if step.status == "completed" and not step.for_each
    }
    assert (run.status, run.statuses | single) == (example.status, expected)


def test_export_is_polled_200_times() -> None:
    assert start("poll").wait().results["download"] == "Downloaded 200 pages"


def test_large_refund_is_paid_only_if_approved() -> None:
    approved = start("branch", amount=400)
    refused = start("branch", amount=400)

    approved.approve("review")
    refused.refuse("review")

    assert approved.wait().results["refund"] == "Refunded 400"
    assert refused.wait().statuses["refund"] == "skipped"


def test_completed_saga_keeps_its_bookings(tmp_path: Path) -> None:
    assert start("saga", city="Rome").status() == "completed"
    assert len(list(tmp_path.glob("booking-*"))) == 3


@pytest.mark.parametrize("step", ["flight", "hotel", "car"])
@pytest.mark.parametrize("has_booked", [False, True])
def test_saga_cancels_only_what_a_crashed_step_booked(
    queue: InlineQueue, tmp_path: Path, step: str, has_booked: bool
) -> None:
    queue.fail(step, ConnectionError("No answer."), after_effect=has_booked)

    run = start("saga", city="Rome").wait()

    assert (run.status, run.owed_undos) == ("failed", [])
    assert (f"saga.cancel_{step}" in [each.kind for each in queue.attempts]) == has_booked
    assert not list(tmp_path.glob("booking-*"))


@pytest.fixture
def guide(tmp_path: Path) -> dict[str, Any]:
    """Load the guide's scheduled scan, which no script of the guide starts."""
    module = tmp_path / "shop.py"
    module.write_text(read_examples("workflows/scans"))
    return runpy.run_path(str(module), run_name="shop")


def test_guides_audit_reports_each_finding(
    guide: dict[str, Any], queue: InlineQueue, capsys: pytest.CaptureFixture[str]
) -> None:
    texts = dict.fromkeys(("check_id", "name", "status", "url", "evidence", "remediation"), "leak")
    times = dict.fromkeys(("first_seen", "last_seen"), datetime.now(UTC))
    finding = {"id": uuid4(), "severity": "high", "host": "example.com", **texts, **times}
    queue.inventory.append(Finding.model_validate(finding))

    assert guide["audit"].start().status() == "completed"
    assert "high leak example.com" in capsys.readouterr().out
