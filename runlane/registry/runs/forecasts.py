"""Predicts what a run and its children will do, by playing the engine's rules on their states.

Nothing here decides anything. It only supplies what the engine learns from workers: how each step ends.

Source: `runlane_sdk._engine.cancellation` and `start_conditions`.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum

from runlane.core.read_models import described, read_model
from runlane_sdk._engine.cancellation import (
    CancelAction,
    StepStop,
    list_unwanted,
    plan_cancellation,
    plan_step_cancellation,
    plan_withdrawal,
)
from runlane_sdk._engine.linked_runs import may_have_effect
from runlane_sdk._engine.run_state import LiveJobs, StopRequest, StopState, decide_run_end
from runlane_sdk._engine.start_conditions import ready_steps, unreachable_steps
from runlane_sdk._engine.step_graph import (
    Condition,
    RunVerb,
    Step,
    StepStatus,
    is_past_pivot,
    is_saga,
    map_upstream,
)


class StepEffect(StrEnum):
    """What an action does to a step."""

    FINISH = "finish"  # it has started, and is not interrupted
    CANCEL = "cancel"
    REUSE = "reuse"  # it keeps an earlier result, and is not called
    COMPENSATE = "compensate"  # it is an undo, and runs
    RUN = "run"
    REPEAT = "repeat"  # it runs although it has completed before
    SETTLE = "settle"  # a person's statement takes the place of its outcome
    OWE = "owe"  # it is an undo, and is left to a person
    LOOP = "loop"  # its result can start another iteration, which the plan does not cover
    BLOCK = "block"  # the current release cannot execute it


class Proviso(StrEnum):
    """What a planned step depends on."""

    SUCCESS = "success"  # the attempts that have started succeed
    APPROVAL = "approval"  # a person approves a step above it
    UNLESS = "unless"  # neither it nor a step above it is called off
    INPUT = "input"  # an earlier result gives it new work
    FAILURE = "failure"  # a step fails


@read_model
class PlannedStep:
    """What will happen to one step."""

    path: str = described("The step's ID. In a child, it follows those of the calling steps: `ship/label`.")
    effect: StepEffect
    only_if: Proviso | None = described("Set if it only may happen.", default=None)
    is_pivot: bool = described("Whether it is irreversible.", default=False)
    is_outcome_unknown: bool = described("Whether it is a pivot that may have taken effect.", default=False)
    children: int = described("The number of existing child runs to which this applies.", default=0)

    @property
    def is_called(self) -> bool:
        return self.effect in (StepEffect.FINISH, StepEffect.RUN, StepEffect.REPEAT, StepEffect.COMPENSATE)


@dataclass(frozen=True, slots=True)
class RunTree:
    """A run with its descendants, and what their earlier runs have done."""

    state: StopState
    started: Mapping[str, Sequence[RunTree]] = field(default_factory=dict)
    """By step, the children for which it is waiting."""
    upcoming: Mapping[str, Sequence[RunTree]] = field(default_factory=dict)
    """By step, the children that it will resume, and one that stands for all new ones."""
    completed_before: Collection[str] = ()
    kept: Collection[str] = ()
    """The open steps that take the outcomes of all their jobs from earlier runs."""
    forced: Collection[str] = ()
    """The undos that a person has named."""
    exists: bool = False
    """Whether it is a child that has been started, now or by an earlier run."""
    only_if: Proviso | None = None
    iteration: int = 1
    has_effect: bool = False
    has_passed_pivot: bool = False
    """These two also count the earlier runs of its chain."""


def forecast(run: RunTree, *, cancels: bool = False, step_id: str | None = None) -> list[PlannedStep]:
    """List what happens to the steps of a run from now on, after it or its `step_id` has been cancelled."""

    def play(*, succeeds: bool) -> _Play:
        played = _Play(run, "", None, succeeds=succeeds)
        if step_id:
            played.stop(plan_step_cancellation(run.state, [step_id]))
        elif cancels:
            played.cancel()
        played.finish()
        return played

    despite_failure = {(each.path, each.effect) for each in play(succeeds=False).planned if not each.only_if}
    return merge_steps(
        each
        if each.only_if or (each.path, each.effect) in despite_failure
        else replace(each, only_if=Proviso.SUCCESS)
        for each in play(succeeds=True).planned
    )


def merge_steps(steps: Iterable[PlannedStep]) -> list[PlannedStep]:
    """Join the entries that several children have for the same step and effect. The likeliest prevails."""
    likelihood = [None, *Proviso]
    merged: dict[tuple[str, StepEffect], PlannedStep] = {}
    for step in steps:
        key = step.path, step.effect
        if other := merged.get(key):
            likeliest = min(other, step, key=lambda each: likelihood.index(each.only_if))
            merged[key] = replace(
                likeliest,
                is_outcome_unknown=other.is_outcome_unknown or step.is_outcome_unknown,
                children=sum(each.children for each in (other, step) if each.only_if == likeliest.only_if),
            )
        else:
            merged[key] = step
    return list(merged.values())


class _Play:
    """Takes one run to its end. The started attempts all succeed or all fail, and later ones succeed."""

    def __init__(self, tree: RunTree, prefix: str, only_if: Proviso | None, *, succeeds: bool) -> None:
        self._tree = tree
        self._prefix = prefix
        self._only_if = only_if or tree.only_if
        self._succeeds = succeeds
        self._above = map_upstream(tree.state.steps, tree.state.steps)
        self._called: set[str] = set()
        self._stops_chain = bool(tree.state.chain and tree.state.chain.is_cancelled)
        self.state = tree.state
        self.has_effect = tree.has_effect
        self.planned: list[PlannedStep] = []

    def cancel(self) -> None:
        plan = plan_cancellation(self.state)
        self._stops_chain |= plan.stops_chain
        is_pending = plan.action is CancelAction.DEFER
        self.state = replace(self.state, pending_stop=StopRequest.CANCEL if is_pending else None)
        if plan.action is CancelAction.END_RUN:
            self.stop([StepStop(step.step_id) for step in self.state.steps if step.is_open])
        else:
            self.stop(plan.stops)

    def stop(self, stops: Iterable[StepStop]) -> None:
        for stop in sorted(stops, key=lambda each: len(self._above[each.step_id])):
            step = self.state.get_step(stop.step_id)
            if stop.awaits_started:
                self._change(replace(step, is_cancelling=True))
                continue
            live = self._get_live_jobs(step)
            is_interrupted = bool(step.task and (live.started or live.retrying))
            self.has_effect |= is_interrupted
            is_unknown = step.has_unknown_outcome or is_interrupted
            self._change(replace(step, status=StepStatus.CANCELLED, has_unknown_outcome=is_unknown))
            if not step.undoes:
                self._add(step, StepEffect.CANCEL)

    def finish(self) -> None:
        for step in sorted(self.state.steps, key=lambda each: len(self._above[each.step_id])):
            if step.copied_from and step.status is StepStatus.COMPLETED and not step.undoes:
                self._add(step, StepEffect.REUSE)
        while self.state.has_open_steps:
            before = self.state
            self._advance()
            if self.state == before:
                break
        for step_id in self.state.loose_ends.owed_undos:
            self._add(self.state.get_step(step_id), StepEffect.OWE)
        self._add_reactions()
        self._add_next_run()

    def _advance(self) -> None:
        """Make one kind of change, in the order of `plan_advance`."""
        state = self.state
        if unreachable := unreachable_steps(state):
            self._change(*(replace(step, status=StepStatus.SKIPPED) for step in unreachable))
        elif state.pending_stop and plan_cancellation(state).action is not CancelAction.DEFER:
            self.cancel()
        elif list_unwanted(state.steps) and (withdrawn := plan_withdrawal(state)):
            self.stop(withdrawn)
        elif state.running:
            working = [step for step in state.running if self._get_live_jobs(step).started]
            for step in working or state.running:
                self._change(self._end_children(step) if step.is_child else self._end_step(step))
                self._spare_rivals(step.step_id)
        else:
            ready = ready_steps(replace(state, is_queued=False))
            live = dict.fromkeys((step.step_id for step in ready), LiveJobs(unstarted=1))
            self.state = replace(state, live_jobs=live, children=dict.fromkeys(live, ()))
            self._change(*(replace(step, status=StepStatus.RUNNING) for step in ready))

    def _spare_rivals(self, step_id: str) -> None:
        """A step that this one would call off may get there first, unless it has to wait for this one."""
        rivals = (each for each in self.state.steps if each.is_open and each.unless == step_id)
        self._change(*(replace(s, unless=None) for s in rivals if step_id not in self._above[s.step_id]))

    def _end_step(self, step: Step) -> Step:
        live = self._get_live_jobs(step)
        if step.undoes and not self._can_compensate(step):
            return replace(step, status=StepStatus.FAILED)
        if step.task and (live.started or live.retrying):
            self._add(step, StepEffect.COMPENSATE if step.undoes else StepEffect.FINISH)
            if not self._succeeds:
                return replace(step, status=StepStatus.FAILED)
        elif step.step_id in self._tree.kept and step.for_each not in self._called:
            self._add(step, StepEffect.REUSE)
            return replace(step, status=StepStatus.COMPLETED)
        elif step.step_id in self._tree.kept:
            self._add(step, StepEffect.RUN, Proviso.INPUT)
        elif step.status is StepStatus.RUNNING and live != LiveJobs():
            self._add(step, self._name_call(step))
        else:  # Its jobs have ended, and its status does not show that yet.
            return replace(step, status=self._predict_status(step))
        self.has_effect |= step.runs_code
        is_unknown = step.has_unknown_outcome and step.is_cancelling
        return replace(
            step, status=self._predict_status(step), has_results=True, has_unknown_outcome=is_unknown
        )

    def _end_children(self, step: Step) -> Step:
        trees = list(self._tree.started.get(step.step_id, ()))
        live = self._get_live_jobs(step)
        if live.unstarted and not step.is_cancelling:
            trees += self._tree.upcoming.get(step.step_id, ())
        if not step.is_cancelling:
            effect = StepEffect.REUSE if step.step_id in self._tree.kept else self._name_call(step)
            self._add(step, StepEffect.FINISH if live.started else effect)
        ended = replace(step, status=self._predict_status(step))
        for tree in trees:
            prefix = f"{self._prefix}{step.step_id}/"
            child = _Play(tree, prefix, self._find_proviso(step), succeeds=self._succeeds)
            if step.is_cancelling and tree.state.has_open_steps:
                child.cancel()
            child.finish()
            self.planned += child.planned
            ended = child.report_to(ended)
            self.has_effect |= ended.has_results or ended.has_unknown_outcome
        return ended

    def report_to(self, caller: Step) -> Step:
        """Return the step that has called this run, with its outcome."""
        steps = self.state.steps
        is_past = is_past_pivot(steps)
        caller = replace(caller, is_pivot=caller.is_pivot or is_past or self._tree.has_passed_pivot)
        has_completed = decide_run_end(self.state) is RunVerb.COMPLETE
        if has_completed and not self._stops_chain:
            return replace(caller, has_results=True)
        is_unknown = may_have_effect(
            is_past_pivot=is_past,
            iteration=self._tree.iteration + has_completed,
            has_effect=self.has_effect,
            is_saga=is_saga(steps),
        )
        caller = replace(caller, has_unknown_outcome=caller.has_unknown_outcome or is_unknown)
        is_unsettled = is_past or bool(self.state.loose_ends.owed_undos)
        if is_unsettled or not (caller.is_cancelling or caller.tolerance):
            return replace(caller, status=StepStatus.FAILED)
        return caller

    def _predict_status(self, step: Step) -> StepStatus:
        counts = self.state.counts.get(step.step_id)
        if counts and counts.failed and not step.tolerance:
            return StepStatus.FAILED
        return StepStatus.CANCELLED if step.is_cancelling else StepStatus.COMPLETED

    def _can_compensate(self, undo: Step) -> bool:
        """An undo fails without being called if it would have to guess whether there is an effect."""
        step = self.state.get_step(undo.needs[0])
        has_known_effect = step.has_results and not undo.is_partial
        may_guess = undo.handles_unknown or undo.step_id in self._tree.forced
        return may_guess or has_known_effect or not step.has_unknown_outcome

    def _name_call(self, step: Step) -> StepEffect:
        if step.undoes:
            return StepEffect.COMPENSATE
        is_work = step.runs_code or step.is_scan
        is_again = is_work and step.step_id in self._tree.completed_before and not step.is_resumed
        return StepEffect.REPEAT if is_again else StepEffect.RUN

    def _add_reactions(self) -> None:
        """Add the clean-up steps that are left out only because every step succeeds."""
        called = set(self._called)
        was_past_pivot = is_past_pivot(self._tree.state.steps)
        for step in self._tree.state.steps:
            if not (called and step.is_open and step.is_clean_up) or step.step_id in called:
                continue
            if step.undoes:
                undone = self._tree.state.get_step(step.undoes)
                is_possible = step.undoes in called or (undone.has_effect and not was_past_pivot)
            else:
                is_possible = step.condition is Condition.FAILURE and bool(called & self._above[step.step_id])
            if is_possible:
                self._add(step, self._name_call(step), Proviso.FAILURE)

    def _add_next_run(self) -> None:
        chain = self.state.chain
        if not (chain and chain.repeat_step and decide_run_end(self.state) is RunVerb.COMPLETE):
            return
        if not self._stops_chain:
            self._add(self.state.get_step(chain.repeat_step), StepEffect.LOOP)
            return
        for step in self.state.steps:  # The next run is stored as cancelled, and takes back unread signals.
            if step.undoes in chain.unread_steps:
                self._add(step, StepEffect.COMPENSATE, Proviso.INPUT)

    def _find_proviso(self, step: Step) -> Proviso | None:
        if self._only_if or step.is_clean_up:
            return self._only_if
        above = [self._tree.state.get_step(each) for each in self._above[step.step_id]]
        if any(each.is_open and each.unless for each in (step, *above)):
            return Proviso.UNLESS
        return Proviso.APPROVAL if any(each.is_open and each.is_approval for each in above) else None

    def _add(self, step: Step, effect: StepEffect, only_if: Proviso | None = None) -> None:
        is_pivot = step.is_pivot and not step.is_child
        planned = PlannedStep(
            f"{self._prefix}{step.step_id}",
            effect,
            is_pivot=is_pivot,
            is_outcome_unknown=is_pivot and step.has_unknown_outcome and effect is not StepEffect.FINISH,
            children=int(self._tree.exists),
        )
        if planned.is_called:
            self._called.add(step.step_id)
        if planned.is_called and effect is not StepEffect.FINISH:
            planned = replace(planned, only_if=only_if or self._find_proviso(step))
        self.planned.append(planned)

    def _get_live_jobs(self, step: Step) -> LiveJobs:
        return self.state.get_live_jobs(step)

    def _change(self, *steps: Step) -> None:
        self.state = self.state.with_steps(steps)
