"""The texts with which a run's workflows describe their progress in Temporal's UI."""

from collections.abc import Collection, Iterable

from temporalio import workflow

with workflow.unsafe.imports_passed_through():
    from runlane.registry.inspection.job_counts import RETRIED, JobCount, describe_step, sum_counts
    from runlane.registry.lifecycle.blocked_reasons import BlockedReason, join_reasons
    from runlane.registry.lifecycle.states import StepStatus
    from runlane_sdk._engine.step_graph import Step


def describe_skipped(step_ids: Iterable[str]) -> str:
    return f"Skipped steps: {', '.join(step_ids)}."


class Progress:
    """The job counts and the reasons for waiting that a workflow knows.

    Each merge adds to the counts. Jobs also end without a merge, for example when they are cancelled, so the
    database's counts replace a step's when it ends.
    """

    def __init__(self) -> None:
        self.counts: list[JobCount] = []
        self.reasons: list[BlockedReason] = []
        self._final: set[str] = set()

    @property
    def retries(self) -> int:
        return sum(item.count for item in self.counts if item.outcome == RETRIED)

    def add(self, counts: Iterable[JobCount]) -> None:
        # The result of a merge or shard can arrive after its jobs were counted in the database.
        self.counts = sum_counts([*self.counts, *(c for c in counts if c.step_id not in self._final)])

    def set_final(self, step_ids: Collection[str], counts: Iterable[JobCount]) -> None:
        self._final.update(step_ids)
        others = (c for c in self.counts if c.step_id not in step_ids)
        self.counts = sum_counts([*others, *(c for c in counts if c.step_id in step_ids)])

    def describe_steps(self, steps: Collection[Step]) -> list[str]:
        """Return a line for each step, failed steps first, and a single line for all that were skipped."""
        lines = []
        for step in sorted(steps, key=lambda step: step.status is not StepStatus.FAILED):
            ended = sum(c.count for c in self.counts if c.step_id == step.step_id and c.outcome != RETRIED)
            left = step.jobs_total - ended if step.status is StepStatus.RUNNING else 0
            if step.status is not StepStatus.SKIPPED:
                has_rest = left > 0 and (step.is_scan or step.for_each)
                rest = f" {'Jobs' if step.is_scan else 'Elements'} left: {left:,}." if has_rest else ""
                lines.append(describe_step(step, self.counts) + rest)
        skipped = [step.step_id for step in steps if step.status is StepStatus.SKIPPED]
        return [*lines, describe_skipped(skipped)] if skipped else lines

    def format_details(self, steps: Collection[Step]) -> str:
        """Return the blocked reason and a list of the steps, as Markdown."""
        lines = [f"**Blocked:** `{join_reasons(self.reasons)}`", ""] if self.reasons else []
        return "\n".join(lines + [f"- {line}" for line in self.describe_steps(steps)])
