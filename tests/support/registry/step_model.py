"""An engine for `step_cases` that applies the decisions of `step_graph` to steps and jobs in memory."""

from collections import Counter
from dataclasses import dataclass, field, replace
from typing import Any
from uuid import UUID

from runlane.core.errors import Conflict, Forbidden
from runlane.registry.definitions.model import parse_definition
from runlane.registry.definitions.permission import check_cancel_permission
from runlane.registry.lifecycle.states import RUNS, STEPS, RunStatus, StepStatus
from runlane.registry.lifecycle.step_graph import plan_rerun
from runlane_sdk import step_graph
from runlane_sdk.step_graph import Step, StepCounts
from tests.support.registry.step_cases import ELEMENTS, Job, Outcome, State


@dataclass
class _Jobs:
    """The outcomes of a step's jobs, by element."""

    key_seed: int = 0
    kept: dict[int, str] = field(default_factory=dict)
    own: dict[int, str] = field(default_factory=dict)
    """Also `running` and `cancelled`."""

    def find(self, *outcomes: str) -> dict[int, str]:
        return {element: outcome for element, outcome in self.own.items() if outcome in outcomes}


class ModelEngine:
    """Every job starts as soon as its step does."""

    def __init__(self) -> None:
        self._new: dict[str, Step] = {}
        self._steps: dict[str, Step] = {}
        self._jobs: dict[str, _Jobs] = {}
        self._runs = 0
        self._forced: str | None = None

    @property
    def _graph(self) -> list[Step]:
        return list(self._steps.values())

    def _set(self, step_id: str, **changes: Any) -> None:
        self._steps[step_id] = replace(self._steps[step_id], **changes)

    async def start(self, jobs: dict[str, Any]) -> None:
        shared = ("needs", "tolerance", "condition", "task", "for_each", "handles_unknown")
        for step in parse_definition({"name": "case", "jobs": jobs}).steps:
            fields = {name: getattr(step, name) for name in shared}
            self._new[step.step_id] = Step(step.step_id, step.tool_id, StepStatus.WAITING, **fields)
            self._jobs[step.step_id] = _Jobs()
        self._steps = dict(self._new)

    async def settle(self) -> State:
        while self._advance():
            pass
        verb = step_graph.decide_run_end(self._graph)
        return State(
            RUNS.target_status(verb) if verb else RunStatus.RUNNING,
            {step.step_id: step.status for step in self._graph},
            {
                Job(step.step_id, element): self._get_key(step, element)
                for step in self._graph
                for element in self._jobs[step.step_id].find("running")
            },
            step_graph.owed_undos(self._graph) if verb else [],
        )

    def _get_key(self, step: Step, element: int) -> str:
        step_id = step.undoes or step.step_id
        return f"{self._jobs[step_id].key_seed}/{step_id}/{element}" if step.task else ""

    def _advance(self) -> bool:
        before = self._graph
        for step in step_graph.unreachable_steps(self._graph):
            self._set(step.step_id, status=StepStatus.SKIPPED)
        for step in step_graph.withdrawn_steps(self._graph):
            if not (step.task and step.status is StepStatus.RUNNING):
                self._cancel_step(step.step_id)
        for step in step_graph.ready_steps(self._graph):
            self._open(step)
        return self._graph != before

    def _open(self, step: Step) -> None:
        if step.undoes:
            done = self._jobs[step.undoes]
            takes_unknown = step.handles_unknown or step.step_id == self._forced
            new = dict.fromkeys(done.find("crash", "cancelled"), "running" if takes_unknown else "fail")
            new |= dict.fromkeys(done.find("complete"), "running")
        else:
            new = dict.fromkeys(ELEMENTS if step.for_each else [0], "running")
        jobs = self._jobs[step.step_id]
        jobs.own = {element: outcome for element, outcome in new.items() if element not in jobs.kept}
        self._set(step.step_id, status=StepStatus.RUNNING, is_admitted=True)
        self._count(step.step_id)

    def _count(self, step_id: str) -> None:
        jobs = self._jobs[step_id]
        found = Counter((jobs.kept | jobs.own).values())
        failed = found["fail"] + found["crash"]
        counts = StepCounts(found.total(), found["running"], failed, found["cancelled"], found["skip"])
        if verb := step_graph.decide_step_end(self._steps[step_id], counts):
            self._set(step_id, status=STEPS.target_status(verb))
        has_completed = self._steps[step_id].status is StepStatus.COMPLETED
        self._set(
            step_id,
            has_results=bool(jobs.find("complete")),
            has_unknown_outcome=bool(jobs.find("crash", "cancelled")),
            has_tolerated_failures=has_completed and bool(failed + counts.cancelled),
        )

    async def finish(self, job: Job, outcome: Outcome) -> None:
        self._end(job, outcome)

    def _end(self, job: Job, outcome: str) -> None:
        self._jobs[job.step_id].own[job.element] = outcome
        self._count(job.step_id)

    async def cancel(self, *, is_writer: bool) -> list[str] | None:
        plan = step_graph.plan_cancellation(self._graph)
        for step_id in plan.cancelled:
            self._cancel_step(step_id)
        return None if plan.is_too_late else plan.clean_up

    async def time_out(self) -> None:
        if step_graph.plan_cancellation(self._graph).cancelled:
            self._steps = {step.step_id: replace(step, is_overdue=True) for step in self._graph}
            await self.cancel(is_writer=False)

    async def cancel_part(self, part: str | Job, *, is_writer: bool) -> bool:
        step = self._steps[part if isinstance(part, str) else part.step_id]
        try:
            check_cancel_permission(step.step_id, step.tool_id, may_enqueue=is_writer)
        except Forbidden:
            return False
        if isinstance(part, str):
            self._cancel_step(part)
        else:
            self._end(part, "cancelled")
        return True

    def _cancel_step(self, step_id: str) -> None:
        running = self._jobs[step_id].find("running")
        if running and any(step.undoes == step_id for step in self._graph):
            self._set(step_id, is_cancelling=True)
            return
        self._set(step_id, status=StepStatus.CANCELLED)
        for element in running:
            self._end(Job(step_id, element), "cancelled")

    async def settle_undo(self, step_id: str) -> None:
        self._set(step_id, is_settled=True)

    async def rerun(self, from_step: str | None, *, failed: bool) -> str | None:
        try:
            plan = plan_rerun(self._graph, from_step, failed=failed)
        except Conflict as error:
            return error.code
        self._runs += 1
        self._forced = plan.forced
        for key, step in self._steps.items():
            if key not in plan.repeated:
                source = step.copied_from or UUID(int=self._runs)
                self._set(key, is_cancelling=False, is_overdue=False, copied_from=source)
                continue
            last = self._jobs[key]
            jobs = self._jobs[key] = _Jobs(self._runs if key in plan.renewed else last.key_seed)
            if key in plan.resumed:
                jobs.kept = last.kept if key in plan.renewed else last.kept | last.find("complete", "skip")
            self._steps[key] = replace(self._new[key], is_resumed=key in plan.resumed)
        return None
