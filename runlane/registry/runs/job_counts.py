# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Counts of a run's jobs by outcome and reason, for Temporal's UI.

They are stored in workflow histories, so they hold only known codes and never text from a scan host.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final
from uuid import UUID

from runlane.db.connection import Connection
from runlane.registry.jobs.finalization import FinalizedAttempt
from runlane.registry.lifecycle.guards import is_rerun
from runlane.registry.lifecycle.states import JOBS, JobStatus, StepStatus
from runlane.registry.runs.outcome import REASON_DESCRIPTIONS
from runlane.scanning.tools.outcomes import Outcome

RETRIED: Final = "retried"

_REASONS: Final[dict[str, str]] = {
    **REASON_DESCRIPTIONS,
    Outcome.TOOL_FAILED: "The tool failed",
    Outcome.TIMED_OUT: "The tool timed out",
    Outcome.LOST: "The worker or its probe process was lost",
    Outcome.RELEASED: "The worker or workflow was restarted",
    Outcome.REJECTED: "The worker refused the job",
}

# Only jobs that were retried need their attempts to be read. A cancelled job's reason is free text.
# The jobs of a large step are cancelled in the background, perhaps after its workflow has ended.
_COUNT: Final = f"""
SELECT j.step_id, CASE WHEN j.status <> '{JobStatus.COMPLETED}' AND {is_rerun("j")} THEN '{RETRIED}'
                       ELSE j.status END,
       CASE WHEN j.status <> '{JobStatus.CANCELLED}' THEN j.reason END, count(*)
FROM jobs j
WHERE j.workspace_id = $1 AND j.run_id = $2 AND j.step_id = ANY($3::text[]) AND j.completed_at IS NOT NULL
GROUP BY 1, 2, 3
UNION ALL
SELECT s.step_id, '{JobStatus.CANCELLED}', NULL, count(*)
FROM run_steps s JOIN jobs j ON j.run_id = s.run_id AND j.step_id = s.step_id AND j.completed_at IS NULL
WHERE s.workspace_id = $1 AND s.run_id = $2 AND s.step_id = ANY($3::text[])
  AND s.status = '{StepStatus.CANCELLED}'
GROUP BY 1
UNION ALL
SELECT j.step_id, '{RETRIED}', a.outcome, count(*)
FROM jobs j CROSS JOIN LATERAL (
  SELECT outcome FROM job_attempts
  WHERE job_id = j.id AND (attempt < j.attempt OR j.status = '{JobStatus.PENDING}') OFFSET 0) a
WHERE j.workspace_id = $1 AND j.run_id = $2 AND j.step_id = ANY($3::text[])
  AND j.failures + j.free_attempts > 0
GROUP BY 1, 2, 3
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

    def describe(self) -> str:
        """Return a phrase such as "2 retries (the tool timed out)"."""
        retries = "retry" if self.count == 1 else "retries"
        text = f"{self.count:,} {retries if self.outcome == RETRIED else self.outcome}"
        reason = _REASONS.get(self.reason)
        return f"{text} ({reason[0].lower()}{reason[1:]})" if reason else text


def sum_counts(counts: Iterable[JobCount]) -> list[JobCount]:
    """Add up and sort counts by step, outcome and reason. An unknown reason becomes empty."""
    totals: Counter[tuple[str, str, str]] = Counter()
    for item in counts:
        totals[item.step_id, item.outcome, item.reason if item.reason in _REASONS else ""] += item.count
    return [JobCount(*key, count) for key, count in sorted(totals.items())]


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


async def count_jobs(
    conn: Connection, workspace_id: UUID, run_id: UUID, step_ids: Sequence[str]
) -> list[JobCount]:
    """Count the ended jobs and the retries of these steps. This reads all of their jobs."""
    return sum_counts(JobCount(*row) for row in await conn.fetch(_COUNT, workspace_id, run_id, step_ids))
