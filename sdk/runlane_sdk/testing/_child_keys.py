"""The children of a test that have a key. See `runlane_sdk._engine.child_keys` for the rules."""

from runlane_sdk._engine.child_keys import (
    ENDLESS_WAIT,
    Compensation,
    KeyedRun,
    KeyUse,
    UndoAttempt,
    Wait,
    decide_key_use,
    describe_endless_wait,
    is_endless,
    judge_compensation,
)
from runlane_sdk._engine.refusals import build_conflict
from runlane_sdk._engine.step_graph import Condition, StepStatus
from runlane_sdk.testing._runs import InlineRun, InlineStep
from runlane_sdk.testing._states import load_child_outcome
from runlane_sdk.testing._store import KeyTaken, RunStore


def decide_reuse(store: RunStore, latest: InlineRun, *, has_same_input: bool) -> KeyUse:
    """Apply `decide_key_use` to the latest run with a child's key, but raise `KeyTaken` if it has to wait."""
    compensation, compensating = find_compensation(store, latest)
    failure = None if latest.status == "completed" else load_child_outcome(latest)
    use = decide_key_use(KeyedRun(latest.id, latest.key or "", has_same_input, failure, compensation))
    if use is KeyUse.WAIT and compensating:
        raise KeyTaken(compensating, latest.key)
    return use


def find_compensation(store: RunStore, run: InlineRun) -> tuple[Compensation, InlineRun | None]:
    """Return what the nearest undo above a run has done to it, and the run that has that undo."""
    child = run
    while parent := child.links.parent:
        is_completed = child.status == "completed"
        line = [each for each in store.runs.values() if parent in (*each.earlier_runs, each)]
        owners = [(each, step) for each in line for step in each.steps.values() if _owns(step, child)]
        if is_completed and any(step.config.get("keep_completed") for _, step in owners):
            break
        undos = [(each, undo) for each, step in owners for undo in each.steps.values() if _undoes(undo, step)]
        attempts = [
            UndoAttempt(undo.status, bool(undo.opened_at), undo.is_settled, undo.is_partial, undo.is_forced)
            for _, undo in undos
        ]
        compensation = judge_compensation(attempts, is_completed=is_completed, is_reused=run.is_reused)
        if compensation is not Compensation.NONE:
            return compensation, next(
                (each for each, undo in undos if undo.status is StepStatus.RUNNING), None
            )
        child = parent.last
    return Compensation.NONE, None


def _owns(step: InlineStep, child: InlineRun) -> bool:
    return any(job.child and not job.is_kept and job.child.last is child.last for job in step.jobs)


def _undoes(undo: InlineStep, step: InlineStep) -> bool:
    return undo.definition.condition is Condition.UNDO and undo.definition.needs[0] == step.id


def refuse_endless_wait(store: RunStore, parent: InlineRun, awaited: InlineRun) -> None:
    """Raise `run.deadlock` if a run cannot end before the parent that would wait for it."""
    waits = [Wait(run.links.parent.id, run.id) for run in store.open_runs if run.links.parent]
    for run in store.open_runs:
        jobs = (job for step in run.steps.values() for job in step.jobs if job.is_live)
        waits += [Wait(run.id, job.awaited.id) for job in jobs if job.awaited]
        holders = [each for each in store.list_rivals(run) if not each.is_queued] if run.is_queued else []
        waits += [Wait(run.id, each.id, run.program.definition.concurrency) for each in holders]
    if is_endless(waits, awaited.id, parent.id):
        raise build_conflict(describe_endless_wait(awaited.id), ENDLESS_WAIT)
