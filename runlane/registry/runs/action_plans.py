"""The plans that a person confirms before cancelling, rerunning, settling or replacing a run.

A plan to stop a run is read without locks, so that showing it delays no work. Other actions are rehearsed.
Either way, `forecasts` then plays the engine's rules. A confirmed action builds its plan again while it holds
its locks, and `require_shown` compares the two.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Final
from uuid import UUID

from runlane.bridge.bus.audit import AuditContext, StepIdentity
from runlane.core.errors import Conflict
from runlane.core.read_models import described, read_model
from runlane.db.connection import Connection
from runlane.db.crud import require_found
from runlane.db.rehearsals import rehearse
from runlane.registry.lifecycle import run_links
from runlane.registry.lifecycle.states import RunStatus
from runlane.registry.runs import cancel, key_waits, settlements
from runlane.registry.runs.forecasts import PlannedStep, Proviso, StepEffect, forecast, merge_steps
from runlane.registry.runs.lookups import LockedStep, lock_run, read_run
from runlane.registry.runs.run_trees import load_new_run, read_open_run
from runlane.registry.runs.settlements import PivotOutcome
from runlane.registry.runs.start import StartRun
from runlane_sdk._engine.cancellation import CancelAction, CancelPlan, plan_cancellation
from runlane_sdk.outcomes import CancelOutcome

PLAN_CHANGED: Final = "plan.changed"

_LABELS: Final = {
    StepEffect.FINISH: ("Finishes first", "May finish"),
    StepEffect.CANCEL: ("Is cancelled", "May be cancelled"),
    StepEffect.REUSE: ("Keeps its result", "May keep its result"),
    StepEffect.RUN: ("Runs", "May run"),
    StepEffect.REPEAT: ("Runs again", "May run again"),
    StepEffect.COMPENSATE: ("Compensation runs", "Compensation may run"),
    StepEffect.SETTLE: ("Is settled without running", "May be settled"),
    StepEffect.OWE: ("Waits for your decision", "May wait for your decision"),
    StepEffect.LOOP: ("May start the next iteration", "May start the next iteration"),
    StepEffect.BLOCK: ("Cannot run on this release", "May not run on this release"),
}
_PROVISOS: Final = {
    Proviso.SUCCESS: "if the started attempts succeed",
    Proviso.APPROVAL: "if approved",
    Proviso.UNLESS: "unless called off",
    Proviso.INPUT: "if it gets new input",
    Proviso.FAILURE: "if a step fails",
}


@read_model
class PlanLine:
    """The steps that have the same effect, in words. The wording may change."""

    label: str
    steps: list[str]


@read_model
class ActionPlan:
    """What an action would do now, provided that no step fails or raises `Skip`."""

    summary: str = described("For people. The wording may change.")
    steps: list[PlannedStep] = described("In the order in which they happen, including those of children.")
    lines: list[PlanLine] = described("`steps` as the console and the CLI show them.")
    shown: list[str] = described(
        "Pass this with the action. It is then refused (`plan.changed`) if it would run a compensation, call "
        "a pivot or repeat a step that this plan lacks."
    )
    run_ids: list[UUID] = described("The open runs that a cancellation or a replacement stops.")
    release: str | None = described("The release that a rollback makes current.", default=None)

    @property
    def unknown_pivots(self) -> dict[str, str]:
        """By their entries in `shown`, the pivots that it calls although they may have taken effect."""
        called = (step for step in self.steps if step.is_called and step.is_outcome_unknown)
        return {f"unknown:{step.path}": step.path for step in called}


def build_plan(summary: str, steps: Iterable[PlannedStep], run_ids: Sequence[UUID] = ()) -> ActionPlan:
    steps = merge_steps(steps)
    lines: dict[str, list[str]] = {}
    for step in sorted(steps, key=lambda each: (bool(each.only_if), list(StepEffect).index(each.effect))):
        certain, possible = _LABELS[step.effect]
        label = f"{possible}, {_PROVISOS[step.only_if]}" if step.only_if else certain
        lines.setdefault(label, []).append(_describe_step(step))
    plan = ActionPlan(
        summary,
        steps,
        [PlanLine(label, names) for label, names in lines.items()],
        list(dict.fromkeys(risk for step in steps for risk in _list_risks(step))),
        list(run_ids),
    )
    return replace(plan, shown=[*plan.shown, *plan.unknown_pivots])


def _describe_step(step: PlannedStep) -> str:
    notes = []
    if step.is_pivot and step.is_called:
        notes.append("irreversible, and may have taken effect" if step.is_outcome_unknown else "irreversible")
    if step.children > 1:
        notes.append(f"{step.children:,} children")
    return f"{step.path} ({'; '.join(notes)})" if notes else step.path


def _list_risks(step: PlannedStep) -> Iterator[str]:
    """They name no run, so that a loop's next iteration or a fan-out's next child changes nothing."""
    if step.effect in (StepEffect.COMPENSATE, StepEffect.REPEAT):
        yield f"{step.effect}:{step.path}"
    if step.is_pivot and step.is_called:
        yield f"pivot:{step.path}"


def require_shown(plan: ActionPlan, shown: Collection[str]) -> None:
    """Raise `plan.changed` if a plan has a compensation, a pivot or a repeated step that `shown` lacks."""
    if added := dict.fromkeys(risk.partition(":")[2] for risk in plan.shown if risk not in shown):
        detail = (
            f"Nothing was changed, because the plan now has more than you confirmed: {', '.join(added)}. "
            "Check the new plan, and confirm again."
        )
        raise Conflict(detail, code=PLAN_CHANGED)


async def plan_cancel(conn: Connection, workspace_id: UUID, run_id: UUID) -> ActionPlan:
    """Plan `cancel.cancel_run`, or raise what that and `require_in_time` would."""
    plan, decision = await _plan_stop(conn, workspace_id, run_id)
    if decision and decision.outcome is CancelOutcome.TOO_LATE:
        cancel.CancelResult.of(plan.run_ids[0], 0, decision).require_in_time()
    return plan


async def _plan_stop(
    conn: Connection, workspace_id: UUID, run_id: UUID
) -> tuple[ActionPlan, CancelPlan | None]:
    run = await read_run(conn, workspace_id, await run_links.find_latest(conn, workspace_id, run_id))
    if run.status is RunStatus.CANCELLED:
        return build_plan("The run has already been cancelled.", []), None
    run.require_open()
    tree = await read_open_run(conn, workspace_id, run.id)
    decision = plan_cancellation(tree.state)
    steps = [step for step in forecast(tree, cancels=True) if step.effect is not StepEffect.REUSE]
    summary = _describe_cancellation(decision)
    if run.parent_id:
        summary += " It is a child, so its parent may then fail and compensate its own steps."
    return build_plan(summary, steps, [run.id]), decision


def _describe_cancellation(plan: CancelPlan) -> str:
    if plan.action is CancelAction.DEFER:
        text = (
            f"Runlane first waits for the steps that have started: {', '.join(plan.finishing)}. "
            "If they succeed, it may be too late, and the run then goes on."
        )
    elif plan.action is CancelAction.REFUSE:
        text = "It is too late to cancel this run, so it goes on."
    elif plan.clean_up:
        text = "The run ends after the steps below."
    else:
        text = "The run is cancelled."
    if plan.stops_chain:
        text += " Cancelling keeps the workflow from repeating after this run."
    return text


async def plan_cancel_step(conn: Connection, ref: StepIdentity, audit: AuditContext) -> ActionPlan:
    """Plan `cancel.cancel_step`, or raise what that would."""
    run = await read_run(conn, ref.workspace_id, ref.run_id)
    tree = await read_open_run(conn, ref.workspace_id, ref.run_id)
    found = next((step for step in tree.state.steps if step.step_id == ref.step_id), None)
    step = require_found(found, "step", ref.step_id)
    if not cancel.check_step(run, LockedStep(step.step_id, step.tool_id, step.status), audit):
        return build_plan("The step has already been cancelled.", [])
    steps = [each for each in forecast(tree, step_id=ref.step_id) if each.effect is not StepEffect.REUSE]
    return build_plan("The steps that need it do not run.", steps, [run.id])


async def confirm_cancel(conn: Connection, workspace_id: UUID, run_id: UUID, shown: Collection[str]) -> None:
    """Take the locks of a cancellation, and raise as `plan_cancel` and `require_shown` do."""
    latest = await lock_run(conn, workspace_id, await run_links.lock_latest(conn, workspace_id, run_id))
    await cancel.lock_stop_state(conn, workspace_id, latest.id)
    require_shown(await plan_cancel(conn, workspace_id, latest.id), shown)


async def confirm_cancel_step(
    conn: Connection, ref: StepIdentity, audit: AuditContext, shown: Collection[str]
) -> None:
    """Like `confirm_cancel`, for a step."""
    await lock_run(conn, ref.workspace_id, ref.run_id)
    await cancel.lock_stop_state(conn, ref.workspace_id, ref.run_id)
    require_shown(await plan_cancel_step(conn, ref, audit), shown)


async def plan_new_run(conn: Connection, workspace_id: UUID, run_id: UUID) -> ActionPlan:
    """Return the plan of a run or a rerun that this transaction has created."""
    tree = await load_new_run(conn, workspace_id, run_id)
    is_compensation = all(step.undoes for step in tree.state.steps if step.is_open)
    summary = "A new run only compensates, and does not go on." if is_compensation else "A new run starts."
    return build_plan(summary, forecast(tree))


async def plan_replace(conn: Connection, request: StartRun) -> ActionPlan:
    """Plan `key_waits.start_run` with `replace`, or raise what that would. New steps are under `new/`."""
    stops = [
        await _plan_stop(conn, request.workspace_id, run_id)
        for run_id in await key_waits.find_replaced(conn, request, locks_runs=False)
    ]
    async with rehearse(conn):
        started = await key_waits.store_run(conn, request, "replace")
        new = await plan_new_run(conn, request.workspace_id, started.run_id)
    steps = [step for plan, _ in stops for step in plan.steps]
    steps += [replace(step, path=f"new/{step.path}") for step in new.steps]
    summary = "No open run has this key, so nothing is replaced."
    if stops:
        texts = " ".join(dict.fromkeys(plan.summary for plan, _ in stops))
        summary = f"The open run with this key gets a cancellation. {texts} The new run begins afterwards."
    return build_plan(summary, steps, [run_id for plan, _ in stops for run_id in plan.run_ids])


async def confirm_replace(conn: Connection, request: StartRun, shown: Collection[str]) -> None:
    """Lock what a replacing start cancels, and raise as `require_shown` does."""
    for run_id in await key_waits.find_replaced(conn, request):
        await cancel.lock_stop_state(conn, request.workspace_id, run_id)
    require_shown(await plan_replace(conn, request), shown)


async def plan_settle(
    conn: Connection, ref: StepIdentity, audit: AuditContext, outcome: PivotOutcome | None
) -> ActionPlan:
    """Plan `settlements.settle_step`, or raise what that would."""
    async with rehearse(conn):
        left = await settlements.settle_step(conn, ref, audit, outcome)
    summary = "No step runs."
    if outcome and outcome.took_effect:
        summary += " A rerun then goes on with the recorded result, without making this call again."
    elif outcome:
        summary += " A rerun then makes this call again."
    steps = [PlannedStep(ref.step_id, StepEffect.SETTLE)]
    steps += [PlannedStep(step_id, StepEffect.OWE) for step_id in (*left.owed_undos, *left.unknown_pivots)]
    return build_plan(summary, steps)
