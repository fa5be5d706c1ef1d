"""Random step graphs with failures, cancellations, approvals and reruns, and the properties that they keep.

A `Case` plays against an `Engine`, which is the pure model or the real system. It judges only by what it has
seen start and what it has made succeed.
"""

from collections import Counter
from dataclasses import dataclass, field, replace
from random import Random
from typing import Any, Final, Literal, Protocol
from uuid import UUID

from runlane.core.errors import Conflict
from runlane.registry.definitions.model import parse_definition
from runlane.registry.lifecycle import step_graph
from runlane.registry.lifecycle.states import RUNS, STEPS, RunStatus, StepStatus
from runlane.registry.lifecycle.step_graph import Condition, Step, StepCounts

Outcome = Literal["complete", "skip", "fail", "partly fail"]
Statuses = dict[str, StepStatus]

_COUNTS: Final = {
    "complete": StepCounts(total=1),
    "skip": StepCounts(total=1, declined=1),
    "fail": StepCounts(total=1, failed=1),
    "partly fail": StepCounts(total=2, failed=1),
}
_MAX_FAULTY_RERUNS: Final = 4


class Engine(Protocol):
    """Executes a definition, and then its latest rerun. A task ends only when `finish` says how."""

    async def start(self, jobs: dict[str, Any]) -> None: ...

    async def settle(self) -> tuple[RunStatus, Statuses]:
        """Wait until the run has ended or only waits for `finish`, and return its state."""

    async def finish(self, step_id: str, outcome: Outcome) -> None: ...

    async def cancel(self, *, is_timeout: bool) -> list[str] | None:
        """Cancel the run or let it time out. Return the named clean-up steps, or None if it is too late."""

    async def cancel_step(self, step_id: str) -> None: ...

    async def rerun(self, from_step: str | None, *, failed: bool) -> str | None:
        """Start a rerun, or return the code of the refusal."""


class ModelEngine:
    """Applies the decisions of `step_graph` to steps in memory."""

    def __init__(self) -> None:
        self._new: dict[str, Step] = {}
        self._steps: dict[str, Step] = {}
        self._runs = 0

    def _set(self, step_id: str, **changes: Any) -> None:
        self._steps[step_id] = replace(self._steps[step_id], **changes)

    async def start(self, jobs: dict[str, Any]) -> None:
        self._new = {
            s.step_id: Step(s.step_id, s.tool_id, StepStatus.WAITING, s.needs, condition=s.condition)
            for s in parse_definition({"name": "case", "jobs": jobs}).steps
        }
        self._steps = dict(self._new)

    async def settle(self) -> tuple[RunStatus, Statuses]:
        steps = list(self._steps.values())
        for step in step_graph.unreachable_steps(steps):
            self._set(step.step_id, status=StepStatus.SKIPPED)
        for step in step_graph.ready_steps(steps):
            self._set(step.step_id, status=StepStatus.RUNNING, is_admitted=True)
        verb = step_graph.decide_run_end(list(self._steps.values()))
        status = RUNS.target_status(verb) if verb else RunStatus.RUNNING
        return status, {key: step.status for key, step in self._steps.items()}

    async def finish(self, step_id: str, outcome: Outcome) -> None:
        verb = step_graph.decide_step_end(self._steps[step_id], _COUNTS[outcome])
        assert verb
        self._set(
            step_id, status=STEPS.target_status(verb), has_results=outcome in ("complete", "partly fail")
        )

    async def cancel(self, *, is_timeout: bool) -> list[str] | None:
        if is_timeout and step_graph.plan_cancellation(list(self._steps.values())).cancelled:
            self._steps = {key: replace(step, is_overdue=True) for key, step in self._steps.items()}
        plan = step_graph.plan_cancellation(list(self._steps.values()))
        for step_id in plan.cancelled:
            await self.cancel_step(step_id)
        return None if plan.is_too_late else plan.clean_up

    async def cancel_step(self, step_id: str) -> None:
        has_undo = any(step.undoes == step_id and step.is_open for step in self._steps.values())
        if has_undo and self._steps[step_id].status is StepStatus.RUNNING:
            self._set(step_id, is_cancelling=True)
        else:
            self._set(step_id, status=StepStatus.CANCELLED)

    async def rerun(self, from_step: str | None, *, failed: bool) -> str | None:
        try:
            repeated = step_graph.plan_rerun(list(self._steps.values()), from_step, failed=failed)
        except Conflict as error:
            return error.code
        self._runs += 1
        for key, step in self._steps.items():
            source = step.copied_from or UUID(int=self._runs)
            copy = replace(step, is_cancelling=False, is_overdue=False, copied_from=source)
            self._steps[key] = self._new[key] if key in repeated else copy
        return None


def draw_jobs(rng: Random) -> dict[str, Any]:
    """Draw the steps of a definition: tasks and approvals, some with `if`, and undos of some tasks."""
    jobs: dict[str, Any] = {}
    for number in range(rng.randint(2, 7)):
        earlier = [f"s{each}" for each in range(number)]
        needs = [each for each in earlier if rng.random() < (0.75 if each == earlier[-1] else 0.2)]
        condition = rng.choice(["success"] * 4 + ["failure", "always"]) if needs else "success"
        run = "approval" if rng.random() < 0.25 else "task:steps.echo"
        jobs[f"s{number}"] = {"run": run, "needs": needs, "if": condition}
        if run != "approval" and rng.random() < 0.5:
            jobs[f"undo_s{number}"] = {"run": run, "undoes": f"s{number}"}
    return jobs


@dataclass
class _Run:
    """What has happened in one run."""

    started: list[str] = field(default_factory=list)
    succeeded: set[str] = field(default_factory=set)
    """The steps with a job that completed."""
    cancelled: set[str] = field(default_factory=set)
    """The steps that were cancelled one by one."""
    is_cancelled: bool = False
    has_timed_out: bool = False
    promised: set[str] | None = None
    """The clean-up steps that a cancellation has named, until something else goes wrong."""
    cleaned_up: set[str] = field(default_factory=set)


class Case:
    """One graph and one sequence of events. `trace` has every state that the engine reached."""

    def __init__(self, rng: Random, *, has_all_faults: bool = False) -> None:
        """`has_all_faults` adds timeouts and partly failed fan-outs, which only the model can stage."""
        self._has_all_faults = has_all_faults
        self._rng = rng
        self._faults: list[Outcome] = ["fail", "partly fail"] if has_all_faults else ["fail"]
        self.jobs = draw_jobs(rng)
        definition = parse_definition({"name": "case", "jobs": self.jobs})
        self._steps = {step.step_id: step for step in definition.steps}
        self._above = {key: definition.upstream(key) for key in self._steps}
        self._undos = {s.needs[0]: s.step_id for s in definition.steps if s.condition is Condition.UNDO}
        self._tasks = {step.step_id for step in definition.steps if step.task}
        self.trace: list[object] = []
        self._run = _Run()
        self._to_undo: set[str] = set()
        """The steps whose effects stand, although their run has not completed."""
        self._undone: set[str] = set()
        self._executions = Counter[str]()
        self._seen: dict[str, Counter[str]] = {}
        """For each completed task, how often the tasks above it had been executed."""
        self._is_resumed = True
        """Whether every rerun so far was from the failed steps."""

    async def play(self, engine: Engine) -> list[object]:
        """Play a run and some reruns with faults, and then rerun without faults until a run completes."""
        await engine.start(self.jobs)
        status = await self._play_run(engine, has_faults=True)
        for _ in range(self._rng.randint(0, _MAX_FAULTY_RERUNS)):
            kind = self._rng.choice(["failed"] * 4 + ["from"] * 2 + ["all"])
            from_step = self._rng.choice(list(self._steps)) if kind == "from" else None
            self.trace.append(refusal := await engine.rerun(from_step, failed=kind == "failed"))
            if refusal:
                assert kind == "from" or (kind, status) == ("failed", RunStatus.COMPLETED)
                continue
            self._is_resumed &= kind == "failed"
            if kind == "all":  # This is a new start.
                self._to_undo.clear()
            status = await self._play_run(engine, has_faults=True)
        for _ in range(2 if self._to_undo else 1):  # One rerun finishes the undoing.
            if status is not RunStatus.COMPLETED:
                assert await engine.rerun(None, failed=True) is None
                status = await self._play_run(engine, has_faults=False)
        assert status is RunStatus.COMPLETED, "A rerun of a passing fault completes."
        return self.trace

    async def _play_run(self, engine: Engine, *, has_faults: bool) -> RunStatus:
        self._run = _Run()
        while True:
            status, steps = await engine.settle()
            self.trace.append((status, steps))
            running = [key for key in self._steps if steps[key] is StepStatus.RUNNING]
            for step_id in (key for key in running if key not in self._run.started):
                self._check_start(step_id, steps)
                self._run.started.append(step_id)
                self._executions[step_id] += 1
            if status in RUNS.terminal:
                self._check_end(status, steps)
                return status
            assert running, "An open run has something to do."
            await self._act(engine, running, steps, self._rng.random() if has_faults else 1)

    async def _act(self, engine: Engine, running: list[str], steps: Statuses, luck: float) -> None:
        run, step_id = self._run, self._rng.choice(running)
        if luck < 0.08:
            is_timeout = self._has_all_faults and luck < 0.03
            run.has_timed_out |= is_timeout
            self.trace.append(promised := await engine.cancel(is_timeout=is_timeout))
            if promised is not None:
                run.is_cancelled, run.promised, run.cleaned_up = True, set(promised), set()
        elif luck < 0.12:
            step_id = self._rng.choice([key for key in self._steps if steps[key] not in STEPS.terminal])
            await engine.cancel_step(step_id)
            run.cancelled.add(step_id)
            run.promised = None
        elif luck < 0.3:
            outcome = self._rng.choice(self._faults) if step_id in self._undos else "fail"
            await engine.finish(step_id, outcome)
            run.promised = None
            if outcome == "partly fail":
                self._record_effect(step_id)
        elif luck < 0.38 and step_id in self._tasks:
            await engine.finish(step_id, "skip")
            if step_id in self._undos.values():  # There was nothing left to undo.
                self._record_effect(step_id)
            run.promised = None
            self._record_decision(step_id)
        else:
            await engine.finish(step_id, "complete")
            self._record_effect(step_id)
            self._record_decision(step_id)

    def _record_decision(self, step_id: str) -> None:
        """Note that a step has completed or was skipped by its task, unless it ends as cancelled."""
        is_spared = self._steps[step_id].condition is not Condition.SUCCESS
        if step_id not in self._run.cancelled and (is_spared or not self._run.is_cancelled):
            self._seen[step_id] = self._count_above(step_id)

    def _count_above(self, step_id: str) -> Counter[str]:
        return Counter({key: self._executions[key] for key in self._above[step_id] & self._tasks})

    def _record_effect(self, step_id: str) -> None:
        step = self._steps[step_id]
        self._run.succeeded.add(step_id)
        if step.condition is not Condition.SUCCESS:
            self._run.cleaned_up.add(step_id)
        if step.condition is Condition.UNDO:
            self._to_undo.remove(step.needs[0])
            self._undone.add(step.needs[0])
            self._seen.pop(step.needs[0], None)
        elif step_id in self._undos:
            self._to_undo.add(step_id)
            self._undone.discard(step_id)

    def _check_start(self, step_id: str, steps: Statuses) -> None:
        step, above = self._steps[step_id], self._above[step_id]
        seen = self._seen.pop(step_id, None)
        assert step_id not in self._to_undo, "An effect is not doubled while its undo is due."
        if step.condition is Condition.SUCCESS:
            assert all(steps[each] is StepStatus.COMPLETED for each in step.needs), "A skip is passed on."
            assert not self._run.is_cancelled, "Only clean-up steps start after a cancellation."
            assert above - self._tasks <= self._run.succeeded, "This run got every approval above."
            undone = (each for each in above & self._undone if steps[each] is StepStatus.COMPLETED)
            assert not (step.task and any(undone)), "No task builds on an undone one."
            if self._is_resumed and step.task:
                assert seen != self._count_above(step_id), "No task is repeated without a cause."
        elif step.condition is Condition.FAILURE:
            failures = {StepStatus.FAILED, *([StepStatus.CANCELLED] if self._run.has_timed_out else [])}
            assert any(steps[each] in failures for each in above), "It runs only after a failure."
        elif step.condition is Condition.UNDO:
            assert step.needs[0] in self._to_undo, "Only a standing effect is undone."
            later = (key for key in self._steps if step.needs[0] in self._above[key] and key != step_id)
            assert all(steps[key] in STEPS.terminal for key in later), "Undos run in reverse order."

    def _check_end(self, status: RunStatus, steps: Statuses) -> None:
        run = self._run
        assert run.promised in (None, run.cleaned_up), "A cancellation names the clean-up steps that run."
        if status is RunStatus.COMPLETED:
            assert not run.is_cancelled, "A cancelled run does not complete."
            assert not set(run.started) & set(self._undos.values()), "A completed run undoes nothing."
            for step_id in (key for key in self._tasks if steps[key] is StepStatus.COMPLETED):
                assert step_id not in self._undone, "A completed run lacks no effect."
                assert self._seen[step_id] == self._count_above(step_id), "No result is out of date."
            self._to_undo.clear()
        for undo in map(self._undos.__getitem__, self._to_undo):
            assert undo in {*run.started, *run.cancelled}, "A run that does not complete undoes its steps."
