"""Estimates of the remaining time of steps and runs."""

from datetime import UTC, datetime, timedelta

import pytest

from runlane.registry.inspection.progress import Estimate, StepSnapshot, estimate_run, estimate_step
from runlane.registry.lifecycle.states import JobStatus, StepStatus

NOW = datetime(2026, 12, 1, 10, 0, tzinfo=UTC)
PENDING, COMPLETED = JobStatus.PENDING, JobStatus.COMPLETED


def snapshot(
    left: int, ended: int, recent: int = 0, *, open_s: int = 600, status: StepStatus = StepStatus.RUNNING
) -> StepSnapshot:
    jobs = {PENDING: left, COMPLETED: ended}
    opened_at = None if status is StepStatus.WAITING else NOW - timedelta(seconds=open_s)
    return StepSnapshot("a", status, status is not StepStatus.WAITING, opened_at, jobs, recent)


@pytest.mark.parametrize(
    ("step", "estimate"),
    [
        (snapshot(120, 600, 60), Estimate(left_s=120.0, per_minute=60.0)),
        (
            snapshot(120, 60, 60, open_s=30),
            Estimate(left_s=60.0, per_minute=120.0),
        ),  # open for half a minute
        (snapshot(120, 60), Estimate(left_s=1200.0, per_minute=6.0)),  # uses the average rate
        (snapshot(0, 60), Estimate(left_s=0.0)),
        (snapshot(3, 4), Estimate(unknown="too few jobs have finished")),
        (snapshot(0, 0, status=StepStatus.WAITING), Estimate(unknown="the step has not started")),
        (snapshot(0, 0, status=StepStatus.FAILED), Estimate(left_s=0.0)),
    ],
)
def test_step_estimate_follows_the_completion_rate(step: StepSnapshot, estimate: Estimate) -> None:
    assert estimate_step(step, NOW) == estimate


def test_blocked_step_is_not_estimated_from_its_earlier_rate() -> None:
    blocked = "no live worker for the toolset probe"

    assert estimate_step(snapshot(120, 600), NOW, blocked) == Estimate(unknown=blocked)
    assert estimate_step(snapshot(120, 600, 60), NOW, blocked).left_s == 120.0


def test_run_estimate_requires_an_estimate_for_every_step() -> None:
    known, slow, operation = snapshot(120, 600, 60), snapshot(120, 60), snapshot(3, 4)
    waiting = snapshot(0, 0, status=StepStatus.WAITING)

    def estimate(*steps: StepSnapshot) -> Estimate:
        return estimate_run([(step, estimate_step(step, NOW)) for step in steps])

    assert estimate(known, slow) == Estimate(left_s=1200.0)
    assert estimate(known, operation) == Estimate(unknown="a: too few jobs have finished")
    assert estimate(known, waiting) == Estimate(unknown="steps not yet started: 1")
    assert estimate() == Estimate(left_s=0.0)
