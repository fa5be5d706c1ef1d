"""Decides whether an ended run may be rerun or settled, and what each step of a rerun takes over.

An engine loads an `EndedRun`, and applies what `decide_rerun` returns. `rerun_plans` selects the steps.

Source: `docs/concepts/workflows.md`, "Rerunning".
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final
from uuid import UUID

from runlane_sdk._engine.definitions.model import Definition
from runlane_sdk._engine.handovers import PastWork, plan_handover
from runlane_sdk._engine.refusals import build_conflict, build_invalid
from runlane_sdk._engine.rerun_plans import RerunPlan, plan_rerun
from runlane_sdk._engine.step_graph import (
    LooseEnds,
    Step,
    StepStatus,
    can_complete,
    find_loose_ends,
    list_undone,
)
from runlane_sdk.errors import ApiError

HAS_NEWER: Final = "run.has_newer"

_MAX_LISTED_JOBS: Final = 5


@dataclass(frozen=True, slots=True)
class RerunRequest:
    """See `plan_rerun` for the first three fields."""

    from_step: str | None = None
    failed: bool = False
    pivots: Collection[str] = ()
    is_confirmed: bool = False
    """Whether to rerun although the run's key has a newer run."""
    is_by_parent: bool = False


@dataclass(frozen=True, slots=True)
class Execution:
    """The latest execution of a step, in its own run or in one that this run repeats."""

    run_id: UUID
    key_seed: UUID
    """What its idempotency keys are derived from."""
    resumes: Sequence[UUID] | None = None
    """The earlier runs whose finished jobs it has kept."""


@dataclass(frozen=True, slots=True)
class EndedRun:
    """All that the decision about a rerun needs to know."""

    id: UUID
    steps: Sequence[Step]
    executions: Mapping[str, Execution]
    """By step. An optional scan step that the run left out has none."""
    parent_id: UUID | None = None
    latest_id: UUID | None = None
    """If it has started the next run of its chain, the last run of that chain."""
    unsettled_child_id: UUID | None = None
    """A descendant that is open, or that owes an undo which no pivot has held back."""
    successor_id: UUID | None = None
    """Set if it has been rerun before. It can then run only its `retained_undos`."""
    retained_undos: Collection[str] = ()
    """The undos that a late success has made it owe since then."""
    unread_steps: Collection[str] = ()
    """If it is the last run of a chain, the `receive` steps for which values are still waiting."""


@dataclass(frozen=True, slots=True)
class InheritedStep:
    """How a step begins in a rerun."""

    step_id: str
    status: StepStatus
    copied_from: UUID | None = None
    """If it is not repeated, the run that has its jobs."""
    resumes: Sequence[UUID] | None = None
    key_seed: UUID | None = None
    """None gives it new idempotency keys."""
    keeps_settlement: bool = False
    keeps_value: bool = False
    """Whether a `receive` step keeps what it was sent."""
    is_partial: bool = False
    is_pivot: bool = False
    is_forced: bool = False


@dataclass(frozen=True, slots=True)
class Rerun:
    """The whole decision about a rerun."""

    plan: RerunPlan
    steps: Sequence[InheritedStep]
    keeps_validation: bool
    """Whether the input stays as a worker has validated it, because earlier results build on that."""
    owed_undos: Sequence[str]
    """The debts that it takes over, and lists until it has ended."""
    leaves_chain: bool
    """Whether its chain or an earlier rerun has gone on. It then continues no chain, and ends no job."""


def require_rerunnable(run_id: UUID, successor_id: UUID | None, *, has_ended: bool) -> None:
    """Raise `run.open` or `run.has_successor` unless a run has ended and has not been rerun."""
    if not has_ended:
        detail = f"Run '{run_id}' has not ended and cannot be rerun. Wait for it to end, or cancel it first."
        raise build_conflict(detail, "run.open")
    if successor_id:
        detail = f"Run '{run_id}' has already been rerun. Follow or rerun its successor '{successor_id}'."
        raise build_conflict(detail, "run.has_successor")


def decide_rerun(run: EndedRun, request: RerunRequest) -> Rerun:
    """Decide what a rerun repeats and keeps. Owed undos can be run whatever the run is linked to.

    Raises:
        ApiError: Those of `plan_rerun`; `run.has_next`; `run.is_child`; `run.not_undone`;
            `run.has_successor`.
    """
    steps = run.steps
    if run.successor_id:  # The successor has taken over all other debts.
        taken_over = set(find_loose_ends(steps).owed_undos).difference(run.retained_undos)
        steps = [replace(step, is_settled=True) if step.step_id in taken_over else step for step in steps]
    plan = plan_rerun(
        steps, request.from_step, failed=request.failed, pivots=request.pivots, unread_steps=run.unread_steps
    )
    if not plan.only_undoes:
        require_rerunnable(run.id, run.successor_id, has_ended=True)
        _check_links(run, request)
    undone = list_undone(run.steps)
    if plan.forced and can_complete(steps):  # The work of a completed run stands, apart from its leftovers.
        run = replace(
            run, steps=[replace(s, is_partial=True) if s.step_id == plan.forced else s for s in run.steps]
        )
    inherited = [_inherit(step, run.executions.get(step.step_id), plan, undone) for step in run.steps]
    return Rerun(
        plan,
        _force_named(inherited, run, request),
        keeps_validation=request.failed or any(step.step_id not in plan.repeated for step in run.steps),
        owed_undos=find_loose_ends(steps).owed_undos if plan.only_undoes else [],
        leaves_chain=bool(run.latest_id or run.successor_id),
    )


def _force_named(steps: Sequence[InheritedStep], run: EndedRun, request: RerunRequest) -> list[InheritedStep]:
    """Mark the child steps that a person has named as pivots, so that their children may repeat theirs."""
    named = {step.step_id for step in run.steps if step.is_child and step.step_id in request.pivots}
    return [replace(step, is_forced=True) if step.step_id in named else step for step in steps]


def decide_handover(run: EndedRun, definition: Definition, past: PastWork, request: RerunRequest) -> Rerun:
    """Like `decide_rerun`, for a rerun with another release's `definition`. The run must owe no due undo.

    Raises:
        ApiError: Those of `plan_handover`; `run.has_next`; `run.is_child`; `run.not_undone`.
    """
    _check_links(run, request)
    plan, steps = plan_handover(run.steps, definition, past, request.from_step, request.pivots)
    undone = list_undone(run.steps)
    inherited = [_inherit(step, run.executions.get(step.step_id), plan, undone) for step in steps]
    return Rerun(
        plan, _force_named(inherited, run, request), keeps_validation=True, owed_undos=[], leaves_chain=False
    )


def _check_links(run: EndedRun, request: RerunRequest) -> None:
    """Refuse to repeat the work of a later run, to bypass a parent, or to double a child's effect."""
    if run.latest_id:
        detail = (
            f"Run '{run.id}' has started the next run of its chain. Rerun the last one, '{run.latest_id}'."
        )
        raise build_conflict(detail, "run.has_next")
    if run.parent_id and not request.is_by_parent:
        detail = f"Run '{run.id}' is a child. Rerun its parent '{run.parent_id}', which resumes it."
        raise build_conflict(detail, "run.is_child")
    if child_id := run.unsettled_child_id:
        detail = (
            f"The child '{child_id}' owes an undo, which comes first. Run it with `runlane run rerun "
            f"{child_id} --failed`, or use `runlane run step settle`."
        )
        raise build_conflict(detail, "run.not_undone")


def _inherit(step: Step, last: Execution | None, plan: RerunPlan, undone: Collection[str]) -> InheritedStep:
    step_id = step.step_id
    is_copied = step_id not in plan.repeated
    status = step.status if is_copied else StepStatus.WAITING
    if last is None:
        return InheritedStep(step_id, status)
    is_resumed = step_id in plan.resumed
    is_renewed = step_id in plan.renewed
    resumes = None
    # A resumed step that was undone keeps only the jobs that its last execution had kept.
    if is_copied or (is_resumed and step_id in undone):
        resumes = last.resumes
    elif is_resumed:
        resumes = [*(last.resumes or ()), last.run_id]
    return InheritedStep(
        step_id,
        status,
        copied_from=last.run_id if is_copied else None,
        resumes=resumes,
        key_seed=None if is_renewed else last.key_seed,
        keeps_settlement=is_copied,
        keeps_value=not is_renewed,
        is_partial=step.is_partial and (is_copied or is_resumed),
        is_pivot=step.is_pivot,
        is_forced=step_id == plan.forced,
    )


@dataclass(frozen=True, slots=True)
class NewerRun:
    """The latest run with the key of an older run."""

    key: str
    id: UUID
    status: str
    is_reused: bool
    """Whether the workflow of either run has `reuse`."""

    def check_rerun(self, run_id: UUID, *, is_confirmed: bool) -> None:
        """Raise `run.superseded` or `run.has_newer` unless the older run may repeat more than undos.

        This is no part of `decide_rerun`, because the server can only trust it once the rerun holds the key.
        """
        problem = f"The key {self.key!r} of run '{run_id}' has the newer run '{self.id}' ({self.status})."
        if self.is_reused:
            detail = f"{problem} Its workflow runs each key once, so only that run can be rerun."
            raise build_conflict(detail, "run.superseded")
        if not is_confirmed:
            detail = (
                f"{problem} If that has not done the same work, rerun this run or its parent alone "
                "and confirm that, for example with `--yes`."
            )
            raise build_conflict(detail, HAS_NEWER)


def require_settleable(run_id: UUID, step_id: str, successor_id: UUID | None, *, has_ended: bool) -> None:
    """Like `require_rerunnable`, for a person who wants to settle a step."""
    if not has_ended:
        detail = (
            f"Run '{run_id}' has not ended. Wait for it, or stop the step first with "
            f"`runlane run step cancel {run_id} {step_id}`."
        )
        raise build_conflict(detail, "run.open")
    if successor_id:
        detail = f"Run '{run_id}' has been rerun. Settle the step in its successor '{successor_id}'."
        raise build_conflict(detail, "run.has_successor")


def check_settlement(step: Step, loose: LooseEnds, *, has_outcome: bool, child_id: UUID | None) -> None:
    """Raise unless a step is an owed undo or, if a person gives its outcome, a pivot that lacks one.

    `child_id` is a descendant of the run that needs a person.
    """
    step_id = step.step_id
    if step.is_child:
        where = (
            f"Settle the step in the child '{child_id}'." if child_id else "No child has anything to settle."
        )
        detail = f"Step '{step_id}' runs a child workflow, whose steps are settled where they ran. {where}"
        raise build_conflict(detail, "step.is_child")
    if has_outcome and step_id not in loose.unknown_pivots:
        others = ", ".join(loose.unknown_pivots) or "none"
        detail = f"Step '{step_id}' is not a pivot with an unknown outcome. The run has: {others}."
        raise build_conflict(detail, "step.outcome_known")
    if not has_outcome and step_id in loose.unknown_pivots:
        detail = (
            f"Step '{step_id}' is a pivot (an irreversible step). Record its outcome with "
            "`--took-effect` or `--no-effect`."
        )
        raise build_invalid(detail, "step.outcome", "took_effect")
    if not has_outcome and step_id not in loose.owed_undos:
        owed = ", ".join(loose.owed_undos) or "nothing"
        detail = f"Step '{step_id}' is not a pending compensation. Pending in this run: {owed}."
        raise build_conflict(detail, "step.not_owed")


def select_element(step_id: str, unknown: Sequence[Sequence[UUID]], job_id: UUID | None) -> Sequence[UUID]:
    """Return the jobs of the element whose outcome a person records, or raise `step.outcome`.

    `unknown` has, for each element of a pivot with an unknown outcome, the jobs that tried it, newest first.
    """
    matches = [job_ids for job_ids in unknown if job_id is None or job_id in job_ids]
    if len(matches) != 1:
        listed = ", ".join(str(job_ids[0]) for job_ids in unknown[:_MAX_LISTED_JOBS])
        detail = (
            f"Step '{step_id}' has an unknown outcome in {len(unknown)} of its jobs. Name one of them "
            f"with `--job`, such as: {listed}."
        )
        raise build_invalid(detail, "step.outcome", "job")
    return matches[0]


def refuse_result(step_id: str, result: object, wanted: str) -> ApiError:
    """Build the error for a recorded result that does not have the type which the step's function returns."""
    detail = (
        f"Step '{step_id}' returns {wanted}, but the result is {result!r:.80}. Pass what it would have "
        "returned."
    )
    return build_invalid(detail, "step.value", "result")
