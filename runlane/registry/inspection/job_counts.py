# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Counts of a run's jobs by outcome and reason, for Temporal's UI.

They are stored in workflow histories. That UI shows all workspaces, and an error can quote a credential
in a form that no redaction recognizes. So they hold only known phrases and the names of exception classes.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Final
from uuid import UUID

from runlane.core.outcomes import Outcome
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP, STEP_KEYS
from runlane.registry.inspection.outcome import REASON_DESCRIPTIONS
from runlane.registry.lifecycle.guards import is_rerun
from runlane.registry.lifecycle.states import JOBS, JobStatus, StepStatus
from runlane.registry.scan_jobs.finalization import FinalizedAttempt
from runlane_sdk._engine.job_specs import TASK_FAILED
from runlane_sdk._engine.step_graph import Step

RETRIED: Final = "retried"

_REASONS: Final[dict[str, str]] = {
    **REASON_DESCRIPTIONS,
    Outcome.TOOL_FAILED: "The tool failed",
    Outcome.TIMED_OUT: "The tool timed out",
    Outcome.LOST: "The worker or its probe process was lost",
    Outcome.RELEASED: "The worker or workflow was restarted",
    Outcome.REJECTED: "The worker refused the job",
}

MAX_CAUSES: Final = 5
"""The most that `count_jobs` returns for a run. Jobs with a rarer cause show their reason."""


# One short group of digits allows `Http404` and `S3Error`, but hardly a token.
_EXCEPTION_CLASS: Final = r"^(?:[\w.<>]+\.)?((?=\w{3})[A-Z][A-Za-z]{0,40}\d{0,3}[A-Za-z]{0,40})(?::|\n|$)"

_CAUSE: Final = """(
  SELECT substring(e.message FROM $pattern::text) FROM job_error_logs e
  WHERE e.workspace_id = j.workspace_id AND e.job_id = j.id
  ORDER BY e.last_occurred_at DESC LIMIT 1)"""

# Only jobs that were retried need their attempts to be read. A cancelled job's reason is free text.
# The jobs of a large step are cancelled in the background, perhaps after its workflow has ended.
_COUNT: Final = f"""
SELECT k.run_id, c.* FROM {STEP_KEYS}, LATERAL (
SELECT j.step_id, CASE WHEN j.status <> '{JobStatus.COMPLETED}' AND {is_rerun("j")} THEN '{RETRIED}'
                       ELSE j.status END,
       CASE WHEN j.status <> '{JobStatus.CANCELLED}' THEN j.reason END, count(*),
       coalesce(CASE WHEN j.status = '{JobStatus.FAILED}' AND j.reason = '{TASK_FAILED}'
                     THEN {_CAUSE} END, '')
FROM jobs j
WHERE j.run_id = k.run_id AND j.step_id = k.step_id
  AND j.completed_at IS NOT NULL
GROUP BY 1, 2, 3, 5
UNION ALL
SELECT s.step_id, '{JobStatus.CANCELLED}', NULL, count(*), ''
FROM run_steps s JOIN jobs j ON j.run_id = s.run_id AND j.step_id = s.step_id AND j.completed_at IS NULL
WHERE s.run_id = k.run_id AND s.step_id = k.step_id
  AND s.status = '{StepStatus.CANCELLED}'
GROUP BY 1
UNION ALL
SELECT j.step_id, '{RETRIED}', a.outcome, count(*), ''
FROM jobs j CROSS JOIN LATERAL (
  SELECT outcome FROM job_attempts
  WHERE job_id = j.id AND (attempt < j.attempt OR j.status = '{JobStatus.PENDING}') {AS_LOOKUP}) a
WHERE j.run_id = k.run_id AND j.step_id = k.step_id
  AND j.failures + j.free_attempts > 0
GROUP BY 1, 2, 3
UNION ALL
SELECT j.step_id, '{RETRIED}', NULL, sum(j.attempt - 1), '' FROM jobs j
WHERE j.run_id = k.run_id AND j.step_id = k.step_id
  AND j.work_item_id IS NOT NULL AND j.attempt > 1
GROUP BY 1) c
"""


@dataclass(frozen=True, slots=True)
class JobCount:
    """The number of a step's jobs that ended in the same way, or of its retries with the same reason."""

    step_id: str
    outcome: str
    """A terminal `JobStatus`, or `RETRIED`."""
    reason: str
    """A code such as `unreachable` or `timed_out`, or empty."""
    count: int
    cause: str = ""
    """The class of the exception that a task raised, such as `KeyError`, or empty."""

    def describe(self) -> str:
        """Return a phrase such as "2 retries (the tool timed out)"."""
        retries = "retry" if self.count == 1 else "retries"
        return f"{self.count:,} {retries if self.outcome == RETRIED else self.outcome}{self.explanation}"

    @property
    def explanation(self) -> str:
        """A phrase in parentheses, after a space, or nothing."""
        reason = f"its function raised {self.cause}" if self.cause else _REASONS.get(self.reason)
        return f" ({reason[0].lower()}{reason[1:]})" if reason else ""


def describe_jobs(step_id: str, counts: Iterable[JobCount]) -> str:
    """Return a text such as "3 completed, 1 retry (the tool failed)", or "" if the step has no counts."""
    return ", ".join(item.describe() for item in counts if item.step_id == step_id)


def describe_step(step: Step, counts: Iterable[JobCount]) -> str:
    """Return a text such as "Step ship failed (its function raised KeyError). Attempts: 3."."""
    own = [item for item in counts if item.step_id == step.step_id]
    text = f"Step {step.step_id} {step.status}."
    if step.is_scan:
        text = f"Step {step.step_id} ({step.run}) {step.status}."
    if own and (step.is_scan or step.for_each):
        text += f" {'Jobs' if step.is_scan else 'Elements'}: {describe_jobs(step.step_id, own)}."
    elif own:
        if reasons := "".join(item.explanation for item in own if item.outcome == step.status):
            text = f"{text.removesuffix('.')}{reasons}."
        if retries := sum(item.count for item in own if item.outcome == RETRIED):
            text += f" Attempts: {retries + 1:,}."
    if step.duration_s is not None:
        text += f" Duration: {_format_duration(step.duration_s)}."
    return text


def describe_compensations(steps: Iterable[Step]) -> str:
    """Return a text such as " Compensations: refund completed, restock failed.", or "" if none was due."""
    due = [step for step in steps if step.undoes and step.status is not StepStatus.SKIPPED]
    outcomes = [
        f"{step.step_id} {'did not complete' if step.status is StepStatus.CANCELLED else step.status}"
        for step in due
    ]
    return f" Compensations: {', '.join(outcomes)}." if outcomes else ""


def _format_duration(seconds: float) -> str:
    return f"{seconds:.2f} s" if seconds < 60 else str(timedelta(seconds=round(seconds)))


def sum_counts(counts: Iterable[JobCount]) -> list[JobCount]:
    """Add up and sort counts by step, outcome, reason and cause. An unknown reason becomes empty."""
    totals: Counter[tuple[str, str, str, str]] = Counter()
    for item in counts:
        reason = item.reason if item.reason in _REASONS else ""
        totals[item.step_id, item.outcome, reason, item.cause] += item.count
    return [JobCount(*key[:3], count, key[3]) for key, count in sorted(totals.items())]


def count_decisions(decisions: Iterable[FinalizedAttempt]) -> list[JobCount]:
    """Count the attempts that one merge has finalized."""
    groups = Counter(
        (d.attempt.step_id, d.transition.verb, d.transition.reason, d.outcome) for d in decisions
    )
    return sum_counts(
        JobCount(step_id, status, reason, count)
        if (status := JOBS.target_status(verb)) in JOBS.terminal
        else JobCount(step_id, RETRIED, outcome, count)
        for (step_id, verb, reason, outcome), count in groups.items()
    )


async def count_jobs(conn: Connection, keys: Sequence[tuple[UUID, str]]) -> dict[UUID, list[JobCount]]:
    """Count the ended jobs and the retries of steps, by run. This reads all of their jobs.

    `keys` are pairs of a run's id and a step's id. A run without such jobs is omitted.
    """
    if not keys:
        return {}
    counts: dict[UUID, list[JobCount]] = {}
    arrays = query.arrays(keys, "run_ids", "step_ids")
    for run_id, *row in await query.fetch_records(conn, _COUNT, pattern=_EXCEPTION_CLASS, **arrays):
        counts.setdefault(run_id, []).append(JobCount(*row))
    return {run_id: _keep_common_causes(each) for run_id, each in counts.items()}


def _keep_common_causes(counts: Sequence[JobCount]) -> list[JobCount]:
    common = [item.cause for item in sorted(counts, key=lambda item: -item.count) if item.cause][:MAX_CAUSES]
    return sum_counts(item if item.cause in common else replace(item, cause="") for item in counts)
