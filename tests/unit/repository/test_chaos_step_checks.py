"""The chaos checks of task steps notice each kind of fault."""

from dataclasses import replace
from typing import Any
from uuid import uuid4

import pytest

from tests.chaos.step_checks import Commit, StepRun, TaskJob, check_step_runs
from tests.chaos.step_runs import RERUN, Scenario
from tests.chaos.step_tasks import HOSTS

FIRST_ID, RERUN_ID = uuid4(), uuid4()
SCENARIOS = {FIRST_ID: Scenario("task fails", "approve", "failed", "last"), RERUN_ID: RERUN}
SEEN = {"first": ["first"], "each": list(HOSTS)}
SAGA = [Commit(name, None, name, {}) for name in ("flight", "hotel", "undo_hotel", "undo_flight")]
COMMITS = [
    Commit("first", None, "first", {}),
    *SAGA,
    *(Commit("each", host, host, {"first": ["first"]}) for host in HOSTS),
    Commit("alert", None, "alert", SEEN),
    Commit("unlock", None, "unlock", SEEN),
]
RERUN_COMMITS = [Commit("last", None, "last", SEEN), Commit("unlock", None, "u", SEEN | {"last": ["last"]})]
RERUN_COMMITS += SAGA[:2]


def jobs_of(commits: list[Commit]) -> list[TaskJob]:
    return [TaskJob(each.step_id, each.host, "completed", each.token) for each in commits]


STEPS = dict.fromkeys(("first", "each", "pause", "gate", "alert", "unlock"), "completed") | {"last": "failed"}
JOBS = [*jobs_of(COMMITS), TaskJob("last", None, "failed", None)]
RERUN_STEPS = {"last": "completed", "alert": "skipped", "unlock": "completed"}
RUNS = {
    FIRST_ID: StepRun(None, "failed", STEPS, JOBS, COMMITS),
    RERUN_ID: StepRun(FIRST_ID, "completed", RERUN_STEPS, jobs_of(RERUN_COMMITS), RERUN_COMMITS),
}


def test_correct_runs_pass() -> None:
    assert check_step_runs(RUNS, SCENARIOS) == []


def test_missing_run_is_reported() -> None:
    assert "is lost" in check_step_runs({FIRST_ID: RUNS[FIRST_ID]}, SCENARIOS)[0]


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"status": "completed"}, "ended as completed"),
        ({"commits": [each for each in COMMITS if each != SAGA[2]]}, "the saga has committed"),
        ({"commits": [*COMMITS, SAGA[3]]}, "the saga has committed"),
        ({"commits": [*COMMITS[:3], SAGA[3], SAGA[2], *COMMITS[5:]]}, "the saga has committed"),
        ({"commits": COMMITS[1:]}, "has committed []"),
        ({"commits": [COMMITS[0], *COMMITS]}, "has committed ['first', 'first']"),
        ({"commits": [*COMMITS, RERUN_COMMITS[0]]}, "has committed ['last']"),
        ({"jobs": [replace(JOBS[0], result="superseded"), *JOBS[1:]]}, "has committed ['first']"),
        ({"jobs": [*JOBS[:5], *JOBS[6:]]}, "each completed with the jobs"),
        ({"jobs": [JOBS[5], *JOBS]}, "each completed with the jobs"),
        ({"commits": [*COMMITS[:-1], replace(COMMITS[-1], seen={"first": ["first"]})]}, "should have seen"),
        ({"steps": STEPS | {"unlock": "skipped"}}, "unlock must complete 1 times"),
        ({"commits": [*COMMITS, COMMITS[-1]]}, "unlock must complete 1 times"),
        ({"steps": STEPS | {"alert": "skipped"}}, "alert must complete 1 times"),
        ({"steps": STEPS | {"last": "cancelled"}}, "alert must complete 0 times"),
    ],
)
def test_fault_is_reported(changes: dict[str, Any], words: str) -> None:
    problems = check_step_runs(RUNS | {FIRST_ID: replace(RUNS[FIRST_ID], **changes)}, SCENARIOS)

    assert words in "\n".join(problems)


@pytest.mark.parametrize("earlier", [COMMITS[0], COMMITS[5]], ids=["single job", "element"])
def test_job_that_a_rerun_repeats_is_reported(earlier: Commit) -> None:
    rerun, again = RUNS[RERUN_ID], replace(earlier, token="again")
    kept = replace(rerun, jobs=[*rerun.jobs, *jobs_of([earlier])])
    repeated = replace(rerun, jobs=[*rerun.jobs, *jobs_of([again])], commits=[*rerun.commits, again])

    assert check_step_runs(RUNS | {RERUN_ID: kept}, SCENARIOS) == []
    assert "must keep" in check_step_runs(RUNS | {RERUN_ID: repeated}, SCENARIOS)[0]
