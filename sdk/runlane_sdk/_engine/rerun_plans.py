"""Pure rules for which steps a rerun repeats.

Source: `docs/concepts/workflows.md`, "Rerunning".
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from runlane_sdk._engine.refusals import build_conflict, build_invalid
from runlane_sdk._engine.step_graph import (
    UNSUCCESSFUL,
    Condition,
    Step,
    StepStatus,
    can_complete,
    find_loose_ends,
    is_saga,
    list_incomplete,
    list_reactions,
    list_undone,
    map_upstream,
)


@dataclass(frozen=True, slots=True)
class RerunPlan:
    """What a rerun does with the steps of an ended run. It copies the outcomes of those not `repeated`."""

    repeated: set[str]
    resumed: set[str] = field(default_factory=set)
    """The repeated steps that keep the jobs which had completed or raised `Skip`, and were not undone."""
    renewed: set[str] = field(default_factory=set)
    """The repeated steps that are to have their effect again. They get new idempotency keys, and a
    `receive` step needs a new value."""
    forced: str | None = None
    """An undo that a person has named, so that it also takes back what it would leave alone: unknown outcomes
    that it does not declare to handle, children that another run has reused, and unread values."""
    only_undoes: bool = False
    """Whether it runs owed undos, and nothing else."""


def plan_rerun(
    steps: Sequence[Step],
    from_step: str | None = None,
    *,
    failed: bool = False,
    pivots: Collection[str] = (),
    unread_steps: Collection[str] = (),
) -> RerunPlan:
    """Decide what a rerun of an ended run repeats.

    It begins at `from_step` and, with `failed`, at the failed and cancelled steps. With neither, it repeats
    all. It adds the steps below those, the unfinished and undone steps that they need, and the approvals
    above them. `failed` also repeats the jobs that failed within a tolerance, but no finished work below
    them. While an undo is owed, a rerun repeats only that, so that no effect is doubled.

    The undos that a pivot has held back run only if `from_step` is one of them. Any other rerun goes forward,
    and keeps their steps. A pivot that has taken effect is repeated only if it is `from_step` or in `pivots`.

    If `from_step` is the undo of one of `unread_steps`, it takes back the values that the chain has not read.

    Raises:
        ApiError: `run.not_undone`; `step.undo` if `from_step` is an undo that is not owed; `run.not_failed`;
            `run.unapproved` if only tolerated failures are left, and repeating them would pass an approval;
            `run.past_pivot`; `step.not_pivot` if `pivots` has another step.
    """
    by_id = {step.step_id: step for step in steps}
    known = [step.step_id for step in steps if step.is_pivot]
    if unknown := set(pivots).difference(known):
        detail = f"Step '{min(unknown)}' is not a pivot. The run's pivots are: {', '.join(known) or 'none'}."
        raise build_invalid(detail, "step.not_pivot", "pivots")
    loose = find_loose_ends(steps)
    due = [key for key in loose.owed_undos if key not in loose.held_undos or from_step in loose.held_undos]
    takes_unread = from_step is not None and by_id[from_step].undoes in unread_steps
    if due:
        plan = _plan_owed_undos(steps, due, from_step, failed=failed)
        return replace(plan, forced=from_step) if takes_unread else plan
    if from_step and takes_unread and not by_id[from_step].is_settled:
        return RerunPlan({from_step}, resumed={from_step}, forced=from_step, only_undoes=True)
    standing = {by_id[key].needs[0]: key for key in loose.held_undos}
    if from_step or failed:
        plan = _plan_part(steps, from_step, failed=failed, retries_tolerated=failed and not standing)
    else:
        plan = RerunPlan(set(by_id), renewed=_find_renewed(steps, by_id, ()))
    for key, undo in standing.items():
        # Repeating a `receive` step only reads its value again.
        if key == from_step or (key in plan.repeated and by_id[key].runs_code):
            detail = (
                f"This rerun would repeat step '{key}', which has not been compensated. Resume from the "
                f"failure with `runlane run rerun --failed`, or compensate first with `--from {undo}`."
            )
            raise build_conflict(detail, "run.not_undone")
    plan = replace(plan, renewed=plan.renewed - standing.keys())
    return protect_pivots(steps, plan, {from_step, *pivots})


def protect_pivots(steps: Sequence[Step], plan: RerunPlan, named: Collection[str | None]) -> RerunPlan:
    """Raise `run.past_pivot` if a plan redoes work that a pivot has made final, unless that pivot is `named`.

    Final are the pivot's completed jobs, the tasks that led up to them, and the steps that a person has
    compensated since. Going on with a pivot's unfinished jobs needs no name.
    """
    pivots = [step for step in steps if step.is_pivot and step.has_effect]
    above = map_upstream(steps, pivots)
    undone = list_undone(steps) - list_reactions(steps)
    compensated = {step.step_id for step in steps if step.step_id in undone & plan.repeated and step.is_done}
    tasks = {step.step_id for step in steps if step.runs_code and not _is_unused_clean_up(step)}
    restarted = (tasks & plan.repeated) - plan.resumed
    resumed = set(plan.resumed)
    for pivot in pivots:
        key = pivot.step_id
        redone = restarted & {key, *above[key]} if pivot.has_results and key in plan.repeated else set()
        if key not in named and (redone or compensated):
            state = "has taken effect" if pivot.has_results else "may have taken effect"
            again = ", ".join(sorted(redone | compensated))
            detail = (
                f"The pivot '{key}' {state}, and this rerun would repeat {again}. If you mean to do that "
                f"again, name the pivot with `--pivot {key}`."
            )
            raise build_conflict(detail, "run.past_pivot")
        if redone:
            resumed.discard(key)
    return replace(plan, resumed=resumed)


def _is_unused_clean_up(step: Step) -> bool:
    return step.condition is Condition.FAILURE and step.status is StepStatus.SKIPPED


def _plan_part(
    steps: Sequence[Step], from_step: str | None, *, failed: bool, retries_tolerated: bool
) -> RerunPlan:
    by_id = {step.step_id: step for step in steps}
    if from_step and by_id[from_step].undoes:
        detail = f"Step '{from_step}' has nothing left to undo. Rerun from the step that it undoes."
        raise build_conflict(detail, "step.undo")
    # A saga that copied a failure would stop at once.
    repeated = _find_repeated(steps, from_step, failed=failed or is_saga(steps))
    incomplete = list_incomplete(steps) - repeated if retries_tolerated else set()
    deciding = _find_deciding(steps, incomplete, repeated | incomplete)
    if stale := [key for key in deciding - repeated if by_id[key].status is not StepStatus.SKIPPED]:
        if not repeated:
            detail = (
                f"The failed jobs would pass an approval, because step '{min(stale)}' completed without "
                "them. Start a new run for their elements."
            )
            raise build_conflict(detail, "run.unapproved")
        incomplete = set()
    else:
        repeated |= incomplete | deciding | _find_left_out(steps, incomplete | deciding)
    if not repeated:
        detail = "No step of the run failed or was cancelled. Rerun all of it, or from a step."
        raise build_conflict(detail, "run.not_failed")
    resumed = incomplete | _find_resumed(steps, repeated, incomplete, from_step)
    repeated = _add_clean_up(steps, add_approvals(steps, repeated))
    return RerunPlan(repeated, resumed, _find_renewed(steps, repeated, resumed, from_step))


def _plan_owed_undos(
    steps: Sequence[Step], undos: Sequence[str], from_step: str | None, *, failed: bool
) -> RerunPlan:
    by_id = {step.step_id: step for step in steps}
    owed = {key: by_id[by_id[key].needs[0]] for key in undos}
    unhandled = {
        key for key, step in owed.items() if step.has_unknown_outcome and not by_id[key].handles_unknown
    }
    can_retry = any(
        key not in unhandled or (step.has_results and not by_id[key].is_partial) for key, step in owed.items()
    )
    if from_step in owed or (from_step is None and failed and can_retry):
        forced = (
            from_step if from_step and (from_step in unhandled or by_id[from_step].is_contested) else None
        )
        return RerunPlan(set(owed), resumed=set(owed), forced=forced, only_undoes=True)
    key = next(iter(owed))
    detail = (
        f"The compensation '{key}' is pending and must be resolved first. Check what step "
        f"'{owed[key].step_id}' has done. Then run the compensation with `runlane run rerun --from "
        f"{key}`, or mark it as resolved with `runlane run step settle`."
    )
    raise build_conflict(detail, "run.not_undone")


def _find_repeated(steps: Sequence[Step], from_step: str | None, *, failed: bool) -> set[str]:
    by_id = {step.step_id: step for step in steps}
    above = map_upstream(steps, steps)
    unfinished = {step.step_id for step in steps if step.status in UNSUCCESSFUL and not step.is_partial}
    unfinished |= list_undone(steps)
    added = {from_step} if from_step else set()
    if failed:
        added |= unfinished
    roots: set[str] = set()
    repeated: set[str] = set()
    while added:
        roots |= added
        repeated |= added | {
            step.step_id
            for step in steps
            for root in above[step.step_id] & added
            if not step.undoes and (root == from_step or not step.is_older_than(by_id[root]))
        }
        needed = {each for key in repeated if not by_id[key].is_clean_up for each in above[key]}
        added = (unfinished & needed) - roots
    return repeated


def _find_deciding(steps: Sequence[Step], incomplete: set[str], repeated: set[str]) -> set[str]:
    """Return the steps that have skipped an approval above repeated work, judging by incomplete results."""
    above = map_upstream(steps, steps)
    needed = {key for s in steps if s.step_id in repeated and not s.is_clean_up for key in above[s.step_id]}
    skipped = {step.step_id for step in steps if step.is_approval and step.status is StepStatus.SKIPPED}
    leading = {key for approval in (skipped & needed) - repeated for key in (approval, *above[approval])}
    return {key for key in leading - incomplete if above[key] & incomplete}


def _find_left_out(steps: Sequence[Step], reconsidered: set[str]) -> set[str]:
    """Return the steps that were skipped below a skipped step which may complete this time."""
    skipped = map_upstream(steps, [s for s in steps if s.status is StepStatus.SKIPPED and not s.undoes])
    return {key for key, above in skipped.items() if above & reconsidered & skipped.keys()}


def _find_resumed(
    steps: Sequence[Step], repeated: set[str], incomplete: set[str], from_step: str | None
) -> set[str]:
    """Return the unfinished task steps whose finished jobs stand, because their input stays the same."""
    tasks = [step for step in steps if step.runs_code and step.step_id in repeated and not step.undoes]
    above = map_upstream(steps, tasks)
    executed = {
        s.step_id for s in steps if s.step_id in repeated and (s.runs_code or s.is_scan or s.is_receive)
    }
    undone = list_undone(steps) - {step.step_id for step in steps if step.is_resumed}
    has_undo = {step.undoes for step in steps}
    resumed = set()
    for step in tasks:
        key = step.step_id
        if from_step in {key, *above[key]}:
            continue
        changed = executed & above[key]
        is_unfinished = step.status is not StepStatus.COMPLETED and key not in has_undo
        if step.is_clean_up:  # It follows whatever is executed above it.
            stands = (step.is_resumed if key in has_undo else step.status in UNSUCCESSFUL) and not changed
        else:
            is_kept = step.is_resumed and not undone & changed
            stands = is_kept or (is_unfinished and changed <= incomplete)
        if stands:
            resumed.add(key)
    return resumed


def _find_renewed(
    steps: Sequence[Step], repeated: Collection[str], resumed: Collection[str], from_step: str | None = None
) -> set[str]:
    """Return the repeated steps that were undone, or whose effect belongs to a completed run.

    With a completed run's key, a task would have no new effect, and its undo would take back the old one.
    """
    has_completed = can_complete(steps)
    has_undo = {step.undoes for step in steps}
    renewed = list_undone(steps) | list_undone(steps, partly=True)
    for step in steps:
        is_kept = step.is_resumed or (step.copied_from and step.has_effect)
        if step.step_id not in resumed and (has_completed or (is_kept and step.step_id in has_undo)):
            renewed.add(step.step_id)
    # A value answers the steps above it, as a payment does an invoice.
    receiving = map_upstream(steps, [step for step in steps if step.is_receive])
    renewed |= {key for key, above in receiving.items() if key == from_step or above & renewed & {*repeated}}
    renewed |= {step.step_id for step in steps if step.undoes in renewed}
    return renewed.intersection(repeated)


def add_approvals(steps: Sequence[Step], repeated: Collection[str]) -> set[str]:
    """Add the approvals that were given above the repeated steps, because each holds for one run."""
    above = map_upstream(steps, [step for step in steps if step.step_id in repeated and not step.undoes])
    given = {step.step_id for step in steps if step.is_approval and step.status is StepStatus.COMPLETED}
    return {*repeated, *(given & set().union(*above.values()))}


def _add_clean_up(steps: Sequence[Step], repeated: set[str]) -> set[str]:
    """Add the unused `if: failure` steps below the repeated ones, which may fail this time, and the undos."""
    unused = list(filter(_is_unused_clean_up, steps))
    found = repeated | {key for key, above in map_upstream(steps, unused).items() if above & repeated}
    return found | {step.step_id for step in steps if step.undoes in found}


def update_undos(
    document: Mapping[str, Any],
    current: Mapping[str, Any],
    undos: Collection[str],
    overrides: Mapping[str, Mapping[str, object]],
) -> dict[str, Any] | None:
    """Return a run's definition with the `current` version of those `undos` that have changed.

    A fix can add a parameter, and the broken code may no longer run anywhere. The options that an undo
    shares with its step keep the values with which that step ran. Return None if nothing has changed.
    """
    corrected = {step["undoes"]: step for step in current["jobs"].values() if "undoes" in step}
    changes = {}
    for step_id in undos:
        old = document["jobs"][step_id]
        new = corrected.get(old["undoes"])
        if not (new and "signature" in old):
            continue
        used = document["jobs"][old["undoes"]].get("config", {})
        config = {name: used.get(name, each) for name, each in new.get("config", {}).items()}
        config |= overrides.get(step_id, {})
        is_same_function = all(new.get(field) == old.get(field) for field in ("run", "signature"))
        if not is_same_function or config != old.get("config", {}):
            changes[step_id] = new | {"name": old["name"], "config": config}
    return {**document, "jobs": document["jobs"] | changes} if changes else None


def plan_job_rerun(steps: Sequence[Step], step_id: str, *, follow: bool) -> dict[str, StepStatus]:
    """Return the statuses of the steps that a new run for one scan job does not repeat.

    It repeats the job's step and the approvals above it. With `follow`, it also repeats the scan steps below,
    up to the next task, wait, approval or join. The steps above stand, and all others are skipped.
    """
    by_id = {step.step_id: step for step in steps}
    above = map_upstream(steps, steps)
    repeated = {step_id}
    if follow:
        scans = {step.step_id for step in steps if step.is_scan and step.condition is not Condition.ANY}
        passable = {step_id, *above[step_id], *scans}
        repeated |= {key for key in scans if step_id in above[key] and above[key] <= passable}
    needed = {each for key in repeated for each in above[key]}
    # A running step has already passed the job's host on.
    passed = {key for key in needed if by_id[key].status in (StepStatus.COMPLETED, StepStatus.RUNNING)}
    left = by_id.keys() - add_approvals(steps, repeated)
    return {key: StepStatus.COMPLETED if key in passed else StepStatus.SKIPPED for key in left}
