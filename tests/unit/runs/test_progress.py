"""Estimates: how long a step and a run take yet."""

from datetime import UTC, datetime, timedelta

import pytest

from runlane.registry.lifecycle.states import JobStatus, StepStatus
from runlane.registry.runs.progress import StepSnapshot, TimeEstimate, estimate_run, estimate_step

NOW = datetime(2026, 12, 1, 10, 0, tzinfo=UTC)
PENDING, COMPLETED = JobStatus.PENDING, JobStatus.COMPLETED


def facts(
    left: int, ended: int, recent: int = 0, *, open_s: int = 600, status: StepStatus = StepStatus.RUNNING
) -> StepSnapshot:
    jobs = {PENDING: left, COMPLETED: ended}
    opened_at = None if status is StepStatus.WAITING else NOW - timedelta(seconds=open_s)
    return StepSnapshot("a", status, status is not StepStatus.WAITING, opened_at, jobs, recent)


@pytest.mark.parametrize(
    ("step", "estimate"),
    [
        (facts(120, 600, 60), TimeEstimate(left_s=120.0, per_minute=60.0)),
        (
            facts(120, 60, 60, open_s=30),
            TimeEstimate(left_s=60.0, per_minute=120.0),
        ),  # open for half a minute
        (facts(120, 60), TimeEstimate(left_s=1200.0, per_minute=6.0)),  # slow: from all its time
        (facts(0, 60), TimeEstimate(left_s=0.0)),
        (facts(3, 4), TimeEstimate(unknown="too few jobs have finished")),
        (facts(0, 0, status=StepStatus.WAITING), TimeEstimate(unknown="the step has not started")),
        (facts(0, 0, status=StepStatus.FAILED), TimeEstimate(left_s=0.0)),
    ],
)
def test_step_is_estimated_from_what_ended_lately_or_unknown(
    step: StepSnapshot, estimate: TimeEstimate
) -> None:
    assert estimate_step(step, NOW) == estimate


def test_step_that_waits_for_somebody_is_not_estimated_from_better_times() -> None:
    blocked = "no live worker for the toolset probe"

    assert estimate_step(facts(120, 600), NOW, blocked) == TimeEstimate(unknown=blocked)
    assert estimate_step(facts(120, 600, 60), NOW, blocked).left_s == 120.0


def test_run_is_known_only_when_all_of_it_is() -> None:
    known, slow, begun = facts(120, 600, 60), facts(120, 60), facts(3, 4)
    waiting = facts(0, 0, status=StepStatus.WAITING)

    def of(*steps: StepSnapshot) -> TimeEstimate:
        return estimate_run([(step, estimate_step(step, NOW)) for step in steps])

    assert of(known, slow) == TimeEstimate(left_s=1200.0)
    assert of(known, begun) == TimeEstimate(unknown="a: too few jobs have finished")
    assert of(known, waiting) == TimeEstimate(unknown="steps not yet started: 1")
    assert of() == TimeEstimate(left_s=0.0)
