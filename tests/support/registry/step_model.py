"""An engine for `step_cases` that applies the decisions of `step_graph` to steps and jobs in memory.

The rules for keys, successors and retention are SQL in the product. This model only restates them, so that a
sample of the cases can be compared with the real system, where they are tested.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any
from uuid import UUID

from runlane.core.errors import Forbidden
from runlane.registry.definitions.model import parse_definition
from runlane.registry.definitions.permission import check_cancel_permission
from runlane.registry.lifecycle.states import RUNS, RunStatus, StepStatus
from runlane_sdk import ApiError
from runlane_sdk._engine import step_graph
from runlane_sdk._engine.advancement import plan_advance
from runlane_sdk._engine.cancellation import (
    CancelAction,
    CancelPlan,
    StepStop,
    plan_cancellation,
    plan_step_cancellation,
)
from runlane_sdk._engine.rerun_plans import RerunPlan, plan_rerun
from runlane_sdk._engine.run_state import LiveJobs, RunState, StopRequest, decide_run_end
from runlane_sdk._engine.step_graph import Step, StepCounts
from runlane_sdk.outcomes import CancelOutcome
from tests.support.registry.step_cases import ELEMENTS, Ending, Job, Outcome, Rerun, State


@dataclass
class _Jobs:
    """The outcomes of a step's jobs, by element."""

    key_seed: int = 0
    kept: dict[int, str] = field(default_factory=dict)
    own: dict[int, str] = field(default_factory=dict)
    """Also `running` and `cancelled`."""
    value: int | None = None

    def find(self, *outcomes: str) -> dict[int, str]:
        return {element: outcome for element, outcome in self.own.items() if outcome in outcomes}


class ModelEngine:
    """Every job starts as soon as its step does."""

    def __init__(self) -> None:
        self._document: dict[str, Any] = {}
        self._new: dict[str, Step] = {}
        self._steps: dict[str, Step] = {}
        self._jobs: dict[str, _Jobs] = {}
        self._runs = 0
        self._forced: str | None = None
        self._debts: list[str] = []
        self._passed: set[str] = set()
        self._doubtful: dict[Job, _Jobs] = {}
        """The jobs with an unknown outcome, and the execution of their step that last tried them."""
        self._undone_values: set[tuple[str, int | None]] = set()
        self._cancellation: str | None = None
        self._pending: StopRequest | None = None
        self._has_timed_out = False
        self._reuse = False
        self._has_newer = False
        self._has_expired = False

    @property
    def _graph(self) -> list[Step]:
        return list(self._steps.values())

    def _set(self, step_id: str, **changes: Any) -> None:
        self._steps[step_id] = replace(self._steps[step_id], **changes)

    @property
    def _state(self) -> RunState:
        live = {}
        for step in self._graph:
            count = len(self._jobs[step.step_id].find("running"))
            live[step.step_id] = LiveJobs(started=count) if step.task else LiveJobs(unstarted=count)
        return RunState(self._graph, {}, self._pending, self._has_timed_out, live_jobs=live)

    async def start(self, jobs: dict[str, Any], *, reuse: bool = False) -> None:
        self._document = jobs
        self._reuse = reuse
        shared = ("needs", "tolerance", "condition", "task", "for_each", "handles_unknown")
        for step in parse_definition({"name": "case", "jobs": jobs}).steps:
            fields = {name: getattr(step, name) for name in shared} | {"is_pivot": step.pivot}
            self._new[step.step_id] = Step(step.step_id, step.tool_id, StepStatus.WAITING, **fields)
            self._jobs[step.step_id] = _Jobs()
        self._steps = dict(self._new)

    async def start_again(self) -> "ModelEngine":
        self._has_newer = True
        newer = ModelEngine()
        await newer.start(self._document, reuse=self._reuse)
        return newer

    async def settle(self) -> State:
        while self._advance():
            pass
        verb = decide_run_end(self._state)
        loose = step_graph.find_loose_ends(self._graph if verb else [])
        return State(
            RUNS.target_status(verb) if verb else RunStatus.RUNNING,
            {step.step_id: step.status for step in self._graph},
            {
                Job(step.step_id, element): self._get_key(step, element)
                for step in self._graph
                for element in self._jobs[step.step_id].find("running")
            },
            loose.owed_undos if verb else self._debts,
            loose.held_undos,
            loose.unknown_pivots,
            self._cancellation,
        )

    def _get_key(self, step: Step, element: int) -> str:
        step_id = step.undoes or step.step_id
        return f"{self._jobs[step_id].key_seed}/{step_id}/{element}" if step.task else ""

    def _advance(self) -> bool:
        plan = plan_advance(self._state)
        for step in plan.skipped:
            self._set(step.step_id, status=step.status)
        if plan.cancellation and self._pending:
            self._apply(plan.cancellation, self._pending)
        self._stop(plan.withdrawn)
        for step in plan.started:
            self._open(step)
        return bool(plan.started) or not plan.is_last

    def _open(self, step: Step) -> None:
        jobs = self._jobs[step.step_id]
        if step.undoes:
            done = self._jobs[step.undoes]
            is_task = bool(self._steps[step.undoes].task)
            takes_unknown = step.handles_unknown or step.step_id == self._forced
            unknown = done.find("crash", "cancelled") if is_task else {}
            new = dict.fromkeys(unknown, "running" if takes_unknown else "fail")
            if not (step.is_partial and is_task):
                new |= dict.fromkeys(done.find("complete"), "running")
        else:
            new = dict.fromkeys(ELEMENTS if step.for_each else [0], "running") | jobs.own
        jobs.own = {element: outcome for element, outcome in new.items() if element not in jobs.kept}
        self._set(step.step_id, status=StepStatus.RUNNING, is_admitted=True, is_partial=step.is_partial)
        self._count(step.step_id)

    def _count(self, step_id: str) -> None:
        jobs = self._jobs[step_id]
        step = self._steps[step_id]
        found = Counter((jobs.kept | jobs.own).values())
        failed = found["fail"] + found["crash"]
        counts = StepCounts(found.total(), found["running"], failed, found["cancelled"], found["skip"])
        if status := step_graph.decide_step_end(step, counts):
            self._set(step_id, status=status)
        self._set(
            step_id,
            has_results=bool(jobs.find("complete")),
            has_unknown_outcome=bool(step.task and jobs.find("crash", "cancelled")),
            has_failed_jobs=bool(failed + counts.cancelled),
        )
        if step.is_pivot:
            self._load_effects(step_id)

    def _load_effects(self, pivot: str) -> None:
        is_unknown = any(job.step_id == pivot for job in self._doubtful)
        self._set(pivot, has_results=pivot in self._passed, has_unknown_outcome=is_unknown)

    async def finish(self, job: Job, outcome: Outcome) -> None:
        self._end(job, outcome)

    def _end(self, job: Job, outcome: str) -> None:
        jobs = self._jobs[job.step_id]
        jobs.own[job.element] = outcome
        if outcome == "complete":
            self._passed.add(job.step_id)
            self._doubtful.pop(job, None)
        elif outcome in ("crash", "cancelled"):
            self._doubtful[job] = jobs
        self._count(job.step_id)

    async def send(self, step_id: str, value: int) -> str | None:
        jobs = self._jobs[step_id]
        if jobs.value is not None:
            return None if jobs.value == value else "step.received"
        if (step_id, value) in self._undone_values:
            return "step.undone"
        jobs.value = value
        self._end(Job(step_id, 0), "complete")
        return None

    async def cancel(self, late: Ending | None, *, is_writer: bool) -> tuple[CancelOutcome, list[str]]:
        plan = self._cancel(StopRequest.CANCEL)
        if late:
            self._end(*late)
        return plan.outcome, list(plan.clean_up) if plan.outcome else []

    async def time_out(self, late: Ending | None) -> None:
        self._cancel(StopRequest.TIMEOUT)
        if late:
            self._end(*late)

    def _cancel(self, request: StopRequest) -> CancelPlan:
        plan = plan_cancellation(self._state, request)
        self._apply(plan, request)
        return plan

    def _apply(self, plan: CancelPlan, request: StopRequest) -> None:
        if plan.action is CancelAction.DEFER:
            self._pending = self._pending or request
            self._cancellation = "pending"
        elif self._pending:
            self._pending = None
            self._cancellation = "too_late" if plan.action is CancelAction.REFUSE else None
        self._has_timed_out |= plan.times_out
        self._stop(plan.stops)
        if plan.action is CancelAction.END_RUN:
            self._stop([StepStop(step.step_id) for step in self._graph if step.is_open])

    async def cancel_part(self, part: str | Job, *, is_writer: bool) -> bool:
        step = self._steps[part if isinstance(part, str) else part.step_id]
        try:
            check_cancel_permission(step.step_id, step.tool_id, may_enqueue=is_writer)
        except Forbidden:
            return False
        if isinstance(part, str):
            self._stop(plan_step_cancellation(self._state, [part]))
        else:
            self._end(part, "cancelled")
        return True

    def _stop(self, stops: Sequence[StepStop]) -> None:
        for stop in stops:
            if stop.awaits_started:
                self._set(stop.step_id, is_cancelling=True)
                continue
            self._set(stop.step_id, status=StepStatus.CANCELLED)
            for element in self._jobs[stop.step_id].find("running"):
                self._end(Job(stop.step_id, element), "cancelled")

    async def settle_undo(self, step_id: str) -> None:
        self._set(step_id, is_settled=True)

    async def record(self, job: Job, *, took_effect: bool) -> None:
        jobs = self._jobs[job.step_id]
        origin = self._doubtful.pop(job)
        if took_effect:
            self._passed.add(job.step_id)
            origin.own[job.element] = "complete"
            if origin is not jobs:
                jobs.kept = jobs.kept | origin.kept | origin.find("complete", "skip")
                self._set(job.step_id, is_resumed=True)
        self._set(job.step_id, is_settled=True)
        self._load_effects(job.step_id)

    async def rerun(self, request: Rerun) -> str | None:
        if self._has_expired:
            return "run.pruned"
        try:
            plan = plan_rerun(self._graph, request.from_step, failed=request.failed, pivots=request.pivots)
        except ApiError as error:
            return error.code
        if self._has_newer and not plan.only_undoes:
            if self._reuse or not request.confirmed:
                return "run.superseded" if self._reuse else "run.has_newer"
            self._has_newer = False
        self._debts = step_graph.find_loose_ends(self._graph).owed_undos if plan.only_undoes else []
        self._continue(plan)
        return None

    def _continue(self, plan: RerunPlan) -> None:
        self._runs += 1
        self._forced = plan.forced
        self._cancellation = None
        self._has_timed_out = False
        undone = step_graph.list_undone(self._graph)
        for key in undone | step_graph.list_undone(self._graph, partly=True):
            self._undone_values.add((key, self._jobs[key].value))
        for key, step in self._steps.items():
            if key not in plan.repeated:
                source = step.copied_from or UUID(int=self._runs)
                self._set(key, is_cancelling=False, copied_from=source)
                continue
            last = self._jobs[key]
            jobs = self._jobs[key] = _Jobs(self._runs if key in plan.renewed else last.key_seed)
            is_resumed = key in plan.resumed
            if is_resumed:
                jobs.kept = last.kept if key in undone else last.kept | last.find("complete", "skip")
            if last.value is not None and key not in plan.renewed:
                jobs.value = last.value
                jobs.own[0] = "complete"
            is_partial = step.is_partial and is_resumed
            self._steps[key] = replace(self._new[key], is_resumed=is_resumed, is_partial=is_partial)
            self._count(key)

    async def rerun_earlier(self, number: int) -> str | None:
        return "run.has_successor"

    async def expire(self, *, includes_latest: bool) -> set[bool]:
        state = await self.settle()
        is_needed = state.status not in RUNS.terminal or state.owed or state.unknown
        self._has_expired = includes_latest and not is_needed
        return {not self._has_expired}
