"""Applies the plans of `runlane_sdk._engine.advancement` to a test's runs. It executes no task."""

from dataclasses import replace
from typing import Final, cast

from runlane_sdk._engine import linked_runs
from runlane_sdk._engine.advancement import AdvancePlan, NextRun, RunEnd, list_waits, plan_advance
from runlane_sdk._engine.cancellation import StepStop
from runlane_sdk._engine.linked_runs import PassedInput
from runlane_sdk._engine.run_state import ChainState, RunState, StopRequest
from runlane_sdk._engine.step_graph import RunVerb, Step, StepStatus, is_called_off
from runlane_sdk.errors import InvalidInput, PermanentError
from runlane_sdk.testing._chains import InlineChain
from runlane_sdk.testing._children import copy_child_outcomes, start_children
from runlane_sdk.testing._jobs import admit_jobs, copy_reports
from runlane_sdk.testing._runs import InlineRun, Outcome, Program, Stop
from runlane_sdk.testing._starts import restart_chain
from runlane_sdk.testing._states import load_state, load_steps
from runlane_sdk.testing._stops import (
    apply_cancellation,
    cancel_children,
    load_stop_state,
    stop_run,
    stop_steps,
)
from runlane_sdk.testing._store import RunStore
from runlane_sdk.testing._waits import check_timer

_RUN_ENDS: Final = {RunVerb.COMPLETE: "completed", RunVerb.FAIL: "failed", RunVerb.CANCEL: "cancelled"}


def advance_run(store: RunStore, run: InlineRun) -> None:
    """Make every change to a run that is possible before another task ends."""
    while run.is_open:
        for step in run.steps.values():
            if step.status is StepStatus.RUNNING:
                copy_reports(run, step)
        _take_turn(store, run)
        state = _check_waits(store, run)
        plan = plan_advance(load_stop_state(store, run) if run.pending_stop else state)
        _apply_plan(store, run, plan)
        # A step can be over as soon as it has its jobs.
        if plan.is_last and not plan.started:
            return


def _take_turn(store: RunStore, run: InlineRun) -> None:
    current = store.definitions.get(run.name, run.program.definition)
    if run.concurrency_key and load_state(run, store.world.now).has_just_validated:
        run.is_queued |= current.build_concurrency_key(run.validated_input) not in (None, run.concurrency_key)
    if not run.is_queued:
        return
    needs_turn = load_state(run, store.world.now).needs_turn
    if run.key_wait and needs_turn:
        store.take_key(run)
        if run.key_wait:
            return
    for each in store.open_runs:
        if each.name == run.name and each.concurrency_key and current.concurrency:
            each.concurrency_key = current.build_concurrency_key(each.validated_input)
    rivals = store.list_rivals(run)
    queued = [each for each in rivals if each.is_queued]
    concurrency = current.concurrency
    if not (needs_turn and run.concurrency_key):
        run.concurrency_key = None
    elif not linked_runs.has_turn(concurrency, begun=len(rivals) - len(queued), is_oldest=queued[0] is run):
        return
    run.begin(store.world.now)


def _check_waits(store: RunStore, run: InlineRun) -> RunState:
    """Bring the jobs of `list_waits` up to date, and return the state that results."""
    state = load_state(run, store.world.now)
    checked = set()
    while wait := next((step for step in list_waits(state) if step.step_id not in checked), None):
        checked.add(wait.step_id)
        jobs = run.steps[wait.step_id].jobs
        before = [job.status for job in jobs]
        _check_wait(store, run, wait, state)
        if before != [job.status for job in jobs]:
            state = load_state(run, store.world.now)
    return state


def _check_wait(store: RunStore, run: InlineRun, wait: Step, state: RunState) -> None:
    step = run.steps[wait.step_id]
    if is_called_off(wait, state.steps):
        for job in step.jobs:
            if job.is_live and not job.child:
                job.end(Outcome(linked_runs.CALLED_OFF, linked_runs.describe_call_off(wait)))
        cancel_children(store, step)
    elif not wait.is_child:
        check_timer(store.world, run, step)
    if wait.is_child:
        copy_child_outcomes(run, step)
        if not state.pending_stop:
            start_children(store, run, step)


def _apply_plan(store: RunStore, run: InlineRun, plan: AdvancePlan) -> None:
    now = store.world.now
    for ended in (*plan.ended, *plan.skipped):
        run.close_step(run.steps[ended.step_id], ended.status, now)
    if plan.cancellation and run.pending_stop:
        apply_cancellation(store, run, plan.cancellation, run.pending_stop)
    stop_steps(store, run, plan.withdrawn)
    for undo in plan.value_undos:
        run.steps[undo.undo_id].unread += cast("InlineChain", run.links.chain).take_for_undo(undo)
    for started in plan.started:
        step = run.steps[started.step_id]
        step.status = StepStatus.RUNNING
        step.is_partial = started.is_partial
        step.opened_at = now
        if not step.is_admitted:  # A value that came early already has its job.
            admit_jobs(run, step, store.world.list_inventory)
    if plan.end and plan.end.next_run:
        _continue_chain(store, run, plan.end, cast("ChainState", plan.after.chain))
    elif plan.end:
        store.close_run(run, _RUN_ENDS[plan.end.verb], plan.end.loose_ends)
        if run.links.chain and plan.end.verb is RunVerb.COMPLETE:
            restart_chain(store, run.links.chain)


def _continue_chain(store: RunStore, run: InlineRun, end: RunEnd, chain: ChainState) -> None:
    """Apply `end.next_run`. Where a server would hold the run and raise an alert, raise an exception."""
    if end.next_run is NextRun.HOLD:
        return
    run.is_held = True  # Until the next run has been stored.
    if end.next_run is NextRun.PAUSE:
        detail = f"A server would pause {run.name!r} here. {linked_runs.describe_runaway(chain.max_burst)}"
        raise PermanentError(detail, code="run.runaway")
    definition = run.program.definition
    result = run.steps[cast("str", chain.repeat_step)].result
    try:
        given = PassedInput.for_next_run(definition, result.value, result.snapshot)
        program = Program(definition, definition.prepare_start(given.values)[0])
    except InvalidInput:
        if end.next_run is NextRun.START:
            raise
        given = PassedInput(run.program.input, run.validation)
        program = run.program
    links = replace(
        run.links,
        previous_id=run.id,
        iteration=run.links.iteration + 1,
        burst_length=linked_runs.count_burst(chain.burst_length, has_waited=chain.has_waited),
    )
    store.close_run(run, _RUN_ENDS[end.verb], end.loose_ends)
    run.next = store.add_run(program, run.key, links, given.validation)
    if run.next.is_queued and run.next.concurrency_key == run.concurrency_key:  # The chain keeps its turn.
        run.next.begin(store.world.now)
    if end.next_run is NextRun.TIME_OUT:
        run.next.timeout = linked_runs.CHAIN_TIMED_OUT
    if end.next_run is NextRun.START:
        return
    reason = run.chain_stop.reason if run.chain_stop else run.next.timeout
    if chain.unread_steps:  # It has to deal with those values.
        stop_steps(store, run.next, [StepStop(s.step_id) for s in load_steps(run.next) if not s.undoes])
    else:
        stop_run(store, run.next, Stop(StopRequest.FORCE, reason))
