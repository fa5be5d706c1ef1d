"""The state machines of jobs, steps and runs, from which SQL guards and documentation are generated.

Source: job registry specification, "The states".
"""

from dataclasses import dataclass
from datetime import timedelta
from enum import StrEnum
from typing import Final, Literal

from runlane.core.errors import ImpossibleTransition
from runlane.core.outcomes import Outcome
from runlane.core.state_machine import StateMachine
from runlane.registry.lifecycle.retry_backoff import release_delay, retry_delay
from runlane_sdk._engine.step_graph import RunVerb as RunVerb  # noqa: PLC0414
from runlane_sdk._engine.step_graph import StepStatus as StepStatus  # noqa: PLC0414


class JobStatus(StrEnum):
    """The status of a job."""

    PENDING = "pending"  # waiting for a worker; consumes no compute
    IN_PROGRESS = "in_progress"  # claimed; worker_id and picked_at are set
    COMPLETED = "completed"  # set in the transaction that merges the result
    FAILED = "failed"  # the retry budget is spent, or a retry cannot help
    CANCELLED = "cancelled"  # any result is discarded
    SKIPPED = "skipped"  # an upstream step failed, the host is out of scope, or the task raised Skip


UnfinishedJobStatus = Literal[JobStatus.PENDING, JobStatus.IN_PROGRESS]


class JobVerb(StrEnum):
    """An action that changes a job's status."""

    CLAIM = "claim"
    COMPLETE = "complete"
    FAIL = "fail"
    CANCEL = "cancel"
    SKIP = "skip"
    REFUSE = "refuse"  # the worker found that the host is excluded or not allowed, or the task raised Skip
    RELEASE = "release"  # the worker was lost or returned the job; not charged
    RETRY = "retry"  # the tool failed and retries remain


JOBS: Final = StateMachine(
    name="job",
    initial=JobStatus.PENDING,
    terminal=frozenset({JobStatus.COMPLETED, JobStatus.FAILED, JobStatus.CANCELLED, JobStatus.SKIPPED}),
    transitions={
        (JobStatus.PENDING, JobVerb.CLAIM): JobStatus.IN_PROGRESS,
        (JobStatus.IN_PROGRESS, JobVerb.COMPLETE): JobStatus.COMPLETED,
        (JobStatus.IN_PROGRESS, JobVerb.FAIL): JobStatus.FAILED,
        (JobStatus.PENDING, JobVerb.CANCEL): JobStatus.CANCELLED,
        (JobStatus.IN_PROGRESS, JobVerb.CANCEL): JobStatus.CANCELLED,
        (JobStatus.PENDING, JobVerb.SKIP): JobStatus.SKIPPED,
        (JobStatus.IN_PROGRESS, JobVerb.REFUSE): JobStatus.SKIPPED,
        (JobStatus.IN_PROGRESS, JobVerb.RELEASE): JobStatus.PENDING,
        (JobStatus.IN_PROGRESS, JobVerb.RETRY): JobStatus.PENDING,
    },
)


class StepVerb(StrEnum):
    """An action that changes a step's status."""

    OPEN = "open"
    COMPLETE = "complete"
    FAIL = "fail"
    SKIP = "skip"
    DECLINE = "decline"  # every job's task raised Skip, or had no element
    CANCEL = "cancel"


STEPS: Final = StateMachine(
    name="step",
    initial=StepStatus.WAITING,
    terminal=frozenset(
        {StepStatus.COMPLETED, StepStatus.FAILED, StepStatus.SKIPPED, StepStatus.CANCELLED},
    ),
    transitions={
        (StepStatus.WAITING, StepVerb.OPEN): StepStatus.RUNNING,
        (StepStatus.RUNNING, StepVerb.COMPLETE): StepStatus.COMPLETED,
        (StepStatus.RUNNING, StepVerb.FAIL): StepStatus.FAILED,
        (StepStatus.WAITING, StepVerb.SKIP): StepStatus.SKIPPED,
        (StepStatus.RUNNING, StepVerb.DECLINE): StepStatus.SKIPPED,
        (StepStatus.WAITING, StepVerb.CANCEL): StepStatus.CANCELLED,
        (StepStatus.RUNNING, StepVerb.CANCEL): StepStatus.CANCELLED,
    },
)


class RunStatus(StrEnum):
    """The status of a run."""

    ACCEPTED = "accepted"  # stored, but its workflow has not started, or it waits for its turn
    RUNNING = "running"  # a workflow has adopted it
    COMPLETED = "completed"  # no step failed or was cancelled
    FAILED = "failed"  # a step failed, or an undo is owed
    CANCELLED = "cancelled"  # the run was cancelled, or a step was and none failed


RUNS: Final = StateMachine(
    name="run",
    initial=RunStatus.ACCEPTED,
    terminal=frozenset({RunStatus.COMPLETED, RunStatus.FAILED, RunStatus.CANCELLED}),
    transitions={
        (RunStatus.ACCEPTED, RunVerb.START): RunStatus.RUNNING,
        (RunStatus.RUNNING, RunVerb.COMPLETE): RunStatus.COMPLETED,
        (RunStatus.RUNNING, RunVerb.FAIL): RunStatus.FAILED,
        (RunStatus.ACCEPTED, RunVerb.CANCEL): RunStatus.CANCELLED,
        (RunStatus.RUNNING, RunVerb.CANCEL): RunStatus.CANCELLED,
    },
)


NO_WORKER: Final = "no_worker"
"""The skip reason for a job of an optional step whose tool is on none of the workers that may run it."""

MAX_FAILURES: Final = 4
"""Failed attempts allowed per job. Source: job registry specification, "When something goes wrong"."""

MAX_LOSSES: Final = 3
"""Workers lost while running a job, outside of outages, before the job is quarantined."""

MAX_FREE_ATTEMPTS: Final = 20
"""Interrupted attempts (`FREE_OUTCOMES`) allowed before a job fails with the reason `infrastructure`."""

MAX_CLAIM_SIZE: Final = 100
"""Jobs per claim, regardless of the worker's capacity. Source: job registry specification, "Claiming"."""

QUARANTINED: Final = "quarantined"
"""The failure reason of a job that appears to crash its workers."""

RATE_UNSUPPORTED: Final = "rate_unsupported"
"""The skip reason of a job whose tool cannot keep to a rate limit."""

OUT_OF_SCOPE: Final = "out_of_scope"
"""The skip reason of a job whose host or port is excluded or not allowed."""


CHARGED_OUTCOMES: Final = frozenset({Outcome.TOOL_FAILED, Outcome.TIMED_OUT, Outcome.MERGE_FAILED})
"""Outcomes that count against the retry budget."""

FREE_OUTCOMES: Final = frozenset({Outcome.LOST, Outcome.RELEASED, Outcome.REJECTED})
"""Outcomes that are retried without counting against the budget."""


class Priority(StrEnum):
    """The priority of a run and its jobs, most urgent first."""

    CRITICAL = "critical"
    HIGH = "high"
    NORMAL = "normal"
    LOW = "low"
    BACKGROUND = "background"

    @property
    def rank(self) -> int:
        """The number that is stored for this priority, from 0 (critical) to 4 (background)."""
        return list(Priority).index(self)


@dataclass(frozen=True, slots=True)
class AttemptDecision:
    """The decision about a job after one of its attempts ends, such as to retry the job after a delay."""

    verb: JobVerb
    charged: bool
    delay: timedelta = timedelta(0)
    """The back-off for a job that returns to pending."""
    reason: str = ""
    """Why a job failed (`fatal`, `budget`, `infrastructure`, `quarantined`, `merge`) or was skipped.

    For a completed job, a `JobReason` if its result is inconclusive.
    """
    retryable: bool = False
    """Whether the recovery sweep may rerun the failed job. True only for failed merges."""


def decide_transition(
    outcome: Outcome, *, failures: int, free_attempts: int, worker_losses: int = 0, jitter: float = 0.0
) -> AttemptDecision:
    """Decide whether a job completes, fails, is skipped or is retried after an attempt.

    `failures` counts the job's earlier failed attempts. `free_attempts` counts earlier attempts that were
    interrupted and so did not use up a retry. `worker_losses` counts the workers that died while running the
    job, including in this attempt.
    """
    if outcome is Outcome.COMPLETED:
        return AttemptDecision(JobVerb.COMPLETE, charged=False)
    if outcome is Outcome.SKIPPED:
        return AttemptDecision(JobVerb.REFUSE, charged=False, reason=OUT_OF_SCOPE)
    if outcome is Outcome.FATAL:
        return AttemptDecision(JobVerb.FAIL, charged=False, reason="fatal")
    if outcome is Outcome.MERGE_FAILED:
        return AttemptDecision(JobVerb.FAIL, charged=True, reason="merge", retryable=True)
    if outcome in CHARGED_OUTCOMES:
        if failures + 1 >= MAX_FAILURES:
            return AttemptDecision(JobVerb.FAIL, charged=True, reason="budget")
        return AttemptDecision(JobVerb.RETRY, charged=True, delay=retry_delay(failures + 1, jitter))
    if outcome in FREE_OUTCOMES:
        if outcome is Outcome.LOST and worker_losses >= MAX_LOSSES:
            return AttemptDecision(JobVerb.FAIL, charged=False, reason=QUARANTINED)
        if free_attempts + 1 >= MAX_FREE_ATTEMPTS:
            return AttemptDecision(JobVerb.FAIL, charged=False, reason="infrastructure")
        return AttemptDecision(JobVerb.RELEASE, charged=False, delay=release_delay(free_attempts + 1))
    raise ImpossibleTransition(f"No job status change is defined for the attempt outcome '{outcome}'.")
