"""Decides which waiting steps start now, and which never will.

Source: `docs/concepts/workflows.md`, "Advancing a run" and "Compensating".
"""

from dataclasses import replace

from runlane_sdk._engine.run_state import RunState, has_failed
from runlane_sdk._engine.step_graph import (
    UNSUCCESSFUL,
    Condition,
    Step,
    StepStatus,
    can_complete,
    is_called_off,
    is_saga,
    list_incomplete,
    list_undos_to_hold,
    map_upstream,
)
from runlane_sdk._engine.unread_values import list_value_undos


def ready_steps(run: RunState) -> list[Step]:
    """Return the waiting steps whose `Condition` holds, in the order they were defined.

    The undos among them have `is_partial` set if the run can complete.
    """
    starts = _Starts(run).decide()
    ready = [step for step in run.steps if starts.get(step.step_id)]
    return [replace(step, is_partial=can_complete(run.steps)) if step.undoes else step for step in ready]


def unreachable_steps(run: RunState) -> list[Step]:
    """Return the waiting steps whose `Condition` can no longer hold."""
    starts = _Starts(run).decide()
    return [step for step in run.steps if starts.get(step.step_id) is False]


class _Starts:
    """Decides whether each waiting step starts now or never."""

    def __init__(self, run: RunState) -> None:
        steps = run.steps
        self._run = run
        self._has_timed_out = run.has_timed_out
        self._steps = {step.step_id: step for step in steps}
        self._above = map_upstream(steps, steps)
        # With these sets, no step has to visit all the steps above it, which is slow in a long workflow.
        self._open = {step.step_id for step in steps if step.is_open}
        self._unsuccessful = {step.step_id for step in steps if step.status in UNSUCCESSFUL}
        self._can_complete = can_complete(steps)
        self._is_stopping = bool(run.pending_stop) or (is_saga(steps) and not self._can_complete)
        self._unapproved: set[str] = set()
        """The skipped approvals, and the steps below them down to a join that another branch has reached."""

    def decide(self) -> dict[str, bool]:
        """Omit the steps that have to wait, and those that are to be withdrawn."""
        starts = {}
        upstream_first = sorted(self._steps.values(), key=lambda step: len(self._above[step.step_id]))
        for step in upstream_first:
            if step.status is StepStatus.WAITING and not step.undoes:
                if self._is_unreachable(step):
                    starts[step.step_id] = False
                    self._steps[step.step_id] = replace(step, status=StepStatus.SKIPPED)
                    self._open.remove(step.step_id)
                elif self._may_start(step):
                    starts[step.step_id] = True
            if self._lacks_approval(self._steps[step.step_id]):
                self._unapproved.add(step.step_id)
        return starts | self._decide_undos()

    def _may_start(self, step: Step) -> bool:
        is_held_back = self._run.is_queued or (self._is_stopping and not step.is_clean_up)
        return not is_held_back and self._has_upstream_ended(step)

    def _upstream(self, step: Step) -> list[Step]:
        return [self._steps[each] for each in self._above[step.step_id]]

    def _has_upstream_ended(self, step: Step) -> bool:
        return self._open.isdisjoint(self._above[step.step_id])

    def _is_unreachable(self, step: Step) -> bool:
        if step.unless and is_called_off(step, self._steps.values()):
            return True
        if step.condition is Condition.ALWAYS:
            return False
        if step.condition is Condition.FAILURE:
            return self._has_upstream_ended(step) and not self._has_failure_to_handle(step)
        if not self._unsuccessful.isdisjoint(self._above[step.step_id]):
            return True
        if step.condition is Condition.ANY:
            return not self._has_branch(step) or any(map(self._is_skipped_by_failure, self._upstream(step)))
        return not all(map(self._is_passable, step.needs))

    def _has_failure_to_handle(self, handler: Step) -> bool:
        """A refusal concerns a handler only if a step that it needs has started, such as the approval."""
        failed = [s for s in self._upstream(handler) if has_failed(s, has_timed_out=self._has_timed_out)]
        refused = {step.step_id for step in failed if step.is_refused}
        if len(failed) > len(refused):
            return True
        return bool(refused) and any(self._has_started(self._steps[need], refused) for need in handler.needs)

    def _has_started(self, step: Step, refused: set[str]) -> bool:
        if step.status in (StepStatus.COMPLETED, StepStatus.FAILED):
            return True
        has_early_value = step.is_receive and not refused.isdisjoint(self._above[step.step_id])
        return step.jobs_total > 0 and not has_early_value

    def _is_passable(self, step_id: str) -> bool:
        return self._steps[step_id].status is not StepStatus.SKIPPED and step_id not in self._unapproved

    def _has_branch(self, join: Step) -> bool:
        return any(map(self._is_passable, join.needs))

    def _lacks_approval(self, step: Step) -> bool:
        is_skipped = step.status is StepStatus.SKIPPED
        if step.is_approval and is_skipped:
            return True
        if step.condition is Condition.ANY and not is_skipped and self._has_branch(step):
            return False
        return not self._unapproved.isdisjoint(step.needs)

    def _is_skipped_by_failure(self, step: Step) -> bool:
        """Return whether an approval was skipped by a fan-out that lacked the elements of failed jobs.

        Nobody has decided that these elements need no approval, so this is no branch that was not taken.
        """
        if not (step.is_approval and step.status is StepStatus.SKIPPED):
            return False
        incomplete = list_incomplete(list(self._steps.values()))
        return any(s.status is StepStatus.SKIPPED and s.step_id in incomplete for s in self._upstream(step))

    def _decide_undos(self) -> dict[str, bool]:
        steps = list(self._steps.values())
        if any(step.is_open for step in steps if not step.undoes):
            return {}  # Until then, the run may yet fail, and a step may yet use what would be undone.
        held = list_undos_to_hold(steps)
        undos = {step.undoes: step for step in steps if step.undoes and step.is_open and step not in held}
        taking = list_value_undos(replace(self._run, steps=steps))
        unread = {key for key, undo in undos.items() if undo.undoes_unread or undo.step_id in taking}
        if self._can_complete:  # No step has used a leftover, so these need no order.
            waiting = {key: undo for key, undo in undos.items() if undo.status is StepStatus.WAITING}
            return {u.step_id: self._steps[key].has_leftovers or key in unread for key, u in waiting.items()}
        due = unread | {key for key in undos if self._steps[key].has_effect}
        starts = {}
        for key, undo in undos.items():
            must_wait = key in due and any(key in self._above[other] for other in due)
            if undo.status is StepStatus.WAITING and not must_wait:
                starts[undo.step_id] = key in due
        return starts
