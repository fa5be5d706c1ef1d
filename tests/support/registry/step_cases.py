"""Random step graphs with failures, cancellations, approvals and reruns, and the properties that they keep.

A `Case` plays against an `Engine`, which is the pure model or the real system. It acts as the tasks, the
people and the outside service. It judges effects by that service's `Ledger`, and approvals by those it gave.
"""

from collections import Counter
from dataclasses import dataclass, field
from random import Random
from typing import Any, Final, Literal, NamedTuple, Protocol

from runlane.registry.definitions.model import parse_definition
from runlane.registry.lifecycle.states import RUNS, STEPS, RunStatus, StepStatus
from runlane_sdk.step_graph import Condition

Outcome = Literal["complete", "skip", "fail", "crash"]
"""`fail` is `PermanentError` or a refusal. `crash` is a lost or timed-out attempt, or an expired approval."""
Statuses = dict[str, StepStatus]

ELEMENTS: Final = [1, 2]
"""The result of every task."""

_TASK: Final = "task:steps.echo"
_MAX_FAULTY_RERUNS: Final = 4


class Job(NamedTuple):
    step_id: str
    element: int
    """0 in a step that runs once."""


@dataclass(frozen=True)
class State:
    status: RunStatus
    steps: Statuses
    running: dict[Job, str]
    """The idempotency key of each running job, which is empty for an approval."""
    owed: list[str]


class Engine(Protocol):
    """Executes a definition, and then its latest rerun. A task ends only when `finish` says how.

    `is_writer` says whether the caller has the permission `work_items:write`.
    """

    async def start(self, jobs: dict[str, Any]) -> None: ...

    async def settle(self) -> State:
        """Wait until the run has ended or only waits for `finish`, and return its state."""

    async def finish(self, job: Job, outcome: Outcome) -> None: ...

    async def cancel(self, *, is_writer: bool) -> list[str] | None:
        """Cancel the run. Return the named clean-up steps, or None if it is too late."""

    async def time_out(self) -> None: ...

    async def cancel_part(self, part: str | Job, *, is_writer: bool) -> bool:
        """Cancel a step or a job, and return whether that was allowed."""

    async def settle_undo(self, step_id: str) -> None: ...

    async def rerun(self, from_step: str | None, *, failed: bool) -> str | None:
        """Start a rerun, or return the code of the refusal."""


def draw_jobs(rng: Random) -> dict[str, Any]:
    """Draw the steps of a definition: tasks, fan-outs and approvals, some with `if`, and undos of tasks."""
    jobs: dict[str, Any] = {}
    undo_share = rng.choice([0, 0.5, 0.5, 0.8])
    for number in range(rng.randint(2, 7)):
        earlier = [f"s{each}" for each in range(number)]
        needs = [each for each in earlier if rng.random() < (0.7 if each == earlier[-1] else 0.25)]
        conditions = ["success"] * 4 + ["failure", "always"] + ["any"] * (5 if needs[1:] else 1)
        step_id = f"s{number}"
        step: dict[str, Any] = {
            "run": _TASK,
            "needs": needs,
            "if": rng.choice(conditions) if needs else "success",
        }
        jobs[step_id] = step
        if rng.random() < 0.25:
            step["run"] = "approval"
            continue
        if number and jobs["s0"]["run"] == _TASK and step["if"] == "success" and rng.random() < 0.35:
            step |= {"for_each": "s0", "tolerance": rng.randint(0, 1)}
        if rng.random() < undo_share:
            undo: dict[str, Any] = {"run": _TASK, "undoes": step_id, "handles_unknown": rng.random() < 0.5}
            if "for_each" in step and not undo["handles_unknown"]:
                undo["for_each"] = step_id
            jobs[f"undo_{step_id}"] = undo
    return jobs


class Ledger:
    """The books of a service that ignores a repeated idempotency key, for the steps that have an undo."""

    def __init__(self) -> None:
        self.standing: dict[str, Job] = {}
        """By key, the effects that belong to no completed run."""
        self.possible: dict[str, Job] = {}
        """Those, and the attempts that crashed before their effect."""
        self.confirmed: set[str] = set()
        """The keys whose jobs have completed."""
        self._spent: set[str] = set()
        """The keys that were undone, or completed in a completed run."""

    def check_start(self, job: Job, key: str) -> None:
        assert job not in self.possible.values(), "An effect is not doubled while its undo is due."
        assert key not in self._spent, "A new effect has a new key."

    def record(self, job: Job, key: str, *, has_effect: bool) -> None:
        self.possible[key] = job
        if has_effect:
            self.standing[key] = job

    def undo(self, key: str) -> None:
        del self.possible[key]
        self.standing.pop(key, None)
        self._spent.add(key)

    def commit(self) -> None:
        self._spent |= self.standing.keys() & self.confirmed
        self.standing.clear()
        self.possible.clear()


@dataclass
class _Run:
    """What has happened in one run."""

    forced: str | None = None
    started: set[Job] = field(default_factory=set)
    approved: set[str] = field(default_factory=set)
    disturbed: set[str] = field(default_factory=set)
    """The steps that were cancelled singly, or in which a job failed or was cancelled."""
    losses: Counter[str] = field(default_factory=Counter)
    """By step, the number of such jobs."""
    is_cancelled: bool = False
    has_timed_out: bool = False
    promised: set[str] | None = None
    """The clean-up steps that a cancellation has named, until something else goes wrong."""
    cleaned_up: set[str] = field(default_factory=set)

    @property
    def started_steps(self) -> set[str]:
        return {job.step_id for job in self.started}


class Case:
    """One graph and one sequence of events. `trace` has every state that the engine reached."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self.jobs = draw_jobs(rng)
        definition = parse_definition({"name": "case", "jobs": self.jobs})
        self._steps = {step.step_id: step for step in definition.steps}
        self._above = {key: definition.upstream(key) for key in self._steps}
        self._undos = {s.needs[0]: s.step_id for s in definition.steps if s.condition is Condition.UNDO}
        self._tasks = {step.step_id for step in definition.steps if step.task}
        self._ordinary = {s.step_id for s in definition.steps if s.condition in ("success", "any")}
        self.trace: list[object] = []
        self._run = _Run()
        self._ledger = Ledger()
        self._keys: dict[Job, str] = {}
        """The key that each job must get when it is next executed."""
        self._undone: set[Job] = set()
        self._skipped: set[str] = set()
        """The steps whose tasks have raised `Skip`."""
        self._unused: set[str] = set()
        """The `if: failure` steps that the current run has skipped."""
        self._executions = Counter[str]()
        self._seen: dict[Job, Counter[str]] = {}
        """For each finished job, how often the tasks above it had been executed."""
        self._is_resumed = True
        """Whether every rerun so far was from the failed steps."""

    async def play(self, engine: Engine) -> list[object]:
        """Play a run and some reruns with faults, and then rerun without faults until a run completes."""
        await engine.start(self.jobs)
        state = await self._play_run(engine, has_faults=self._rng.random() < 0.8)
        for _ in range(self._rng.randint(0, _MAX_FAULTY_RERUNS)):
            if state.owed and self._rng.random() < 0.25:
                await self._settle(engine, state.owed.pop())
            kind = self._rng.choice(["failed"] * 4 + ["from"] * 2 + ["all"])
            from_step = self._rng.choice([*self._steps, *state.owed * 5]) if kind == "from" else None
            self.trace.append(refusal := await engine.rerun(from_step, failed=kind == "failed"))
            if refusal == "run.not_undone":
                assert state.owed
            elif refusal:
                assert kind == "from" or (kind, state.status) == ("failed", RunStatus.COMPLETED)
            else:
                self._is_resumed &= kind == "failed" or bool(state.owed)
                state = await self._play_run(engine, has_faults=True, from_step=from_step)
        while state.owed:
            step_id = state.owed[0]
            assert await engine.rerun(step_id, failed=False) is None
            state = await self._play_run(engine, has_faults=False, from_step=step_id)
            assert step_id not in state.owed, "A person can run an owed undo."
        if state.status is not RunStatus.COMPLETED:
            assert await engine.rerun(None, failed=True) is None
            state = await self._play_run(engine, has_faults=False)
        assert state.status is RunStatus.COMPLETED, "A rerun of a passing fault completes."
        return self.trace

    async def _play_run(self, engine: Engine, *, has_faults: bool, from_step: str | None = None) -> State:
        run = self._run = _Run(from_step)
        while True:
            state = await engine.settle()
            self.trace.append((state.status, state.steps, sorted(state.running), list(state.owed)))
            skipped = (key for key, status in state.steps.items() if status is StepStatus.SKIPPED)
            self._unused = {key for key in skipped if self._steps[key].condition is Condition.FAILURE}
            new = sorted(state.running.keys() - run.started)
            for step_id, jobs in Counter(job.step_id for job in new).items():
                self._check_step_start(step_id, state.steps)
                self._executions[step_id] += jobs == len(self._list_jobs(step_id))
            for job in new:
                self._check_job_start(job, state.running[job])
            run.started.update(new)
            if state.status in RUNS.terminal:
                self._check_effects(state)
                self._check_end(state)
                return state
            assert state.running, "An open run has something to do."
            if self._is_stopped(state.steps):
                asking = {job.step_id for job in state.running} - self._tasks
                assert not asking & self._ordinary, "A failed saga withdraws its approvals."
            await self._act(engine, state, self._rng.uniform(0 if has_faults else 0.33, 1))

    async def _act(self, engine: Engine, state: State, luck: float) -> None:
        run = self._run
        job = self._rng.choice(sorted(state.running))
        if luck < 0.03:
            await engine.time_out()
            run.has_timed_out = True
            run.is_cancelled |= any(state.steps[key] not in STEPS.terminal for key in self._ordinary)
        elif luck < 0.08:
            promised = await engine.cancel(is_writer=self._rng.random() < 0.5)
            self.trace.append(promised)
            if promised is not None:
                run.is_cancelled = True
                run.promised = set(promised)
                run.cleaned_up = set()
        elif luck < 0.12:
            step_id = self._rng.choice([key for key in self._steps if state.steps[key] not in STEPS.terminal])
            if await self._cancel_part(engine, step_id):
                run.disturbed.add(step_id)
                run.promised = None
        elif luck < 0.17:
            if await self._cancel_part(engine, job):
                self._record(job, state.running[job], "crash")
        else:
            outcome: Outcome = "complete"
            if luck < 0.33:
                outcome = "fail" if luck < 0.25 else "crash"
            elif luck < 0.45 and job.step_id in self._tasks:
                outcome = "skip"
            await engine.finish(job, outcome)
            self._record(job, state.running[job], outcome)

    async def _cancel_part(self, engine: Engine, part: str | Job) -> bool:
        is_writer = self._rng.random() < 0.7
        is_allowed = await engine.cancel_part(part, is_writer=is_writer)
        assert is_allowed == is_writer, "Only someone who may write tasks removes a part of a workflow."
        return is_allowed

    async def _settle(self, engine: Engine, undo: str) -> None:
        for key, job in list(self._ledger.possible.items()):
            if self._undos[job.step_id] == undo:
                self._take_back(key)
        await engine.settle_undo(undo)

    def _record(self, job: Job, key: str, outcome: Outcome) -> None:
        run = self._run
        step_id = job.step_id
        if outcome != "complete":
            run.promised = None
        if outcome in ("fail", "crash"):
            run.disturbed.add(step_id)
            run.losses[step_id] += 1
            if outcome == "crash" and step_id in self._undos:
                self._ledger.record(job, key, has_effect=self._rng.random() < 0.7)
            return
        self._seen[job] = self._count_above(step_id)
        if step_id not in self._ordinary:
            run.cleaned_up.add(step_id)
        if step_id in self._undos.values():  # With `Skip`, there was nothing left to undo.
            self._take_back(key)
        elif outcome == "skip":
            self._skipped.add(step_id)
        elif step_id in self._undos:
            self._ledger.record(job, key, has_effect=True)
            self._ledger.confirmed.add(key)
        elif step_id not in self._tasks:
            run.approved.add(step_id)

    def _take_back(self, key: str) -> None:
        job = self._ledger.possible[key]
        self._ledger.undo(key)
        self._undone.add(job)
        self._seen.pop(job, None)
        for each in self._list_jobs(job.step_id):
            self._keys.pop(each, None)

    def _list_jobs(self, step_id: str) -> list[Job]:
        return [Job(step_id, each) for each in (ELEMENTS if self._steps[step_id].for_each else [0])]

    def _count_above(self, step_id: str) -> Counter[str]:
        """Identify the results above a step by their executions. An unused `if: failure` step has none."""
        with_results = (self._above[step_id] & self._tasks) - self._unused
        return Counter({key: self._executions[key] for key in with_results})

    def _is_stopped(self, steps: Statuses) -> bool:
        return bool(self._undos and {StepStatus.FAILED, StepStatus.CANCELLED} & set(steps.values()))

    def _has_branch(self, step_id: str, steps: Statuses, approved: set[str]) -> bool:
        """Return whether a step's needs, or one need of a join, completed with the approvals above them."""

        def is_approved(key: str) -> bool:
            if key not in self._tasks and key not in approved:
                return False
            if self._steps[key].condition is Condition.ANY and steps[key] is StepStatus.COMPLETED:
                return self._has_branch(key, steps, approved)
            return all(map(is_approved, self._steps[key].needs))

        step = self._steps[step_id]
        reached = [steps[key] is StepStatus.COMPLETED and is_approved(key) for key in step.needs]
        return any(reached) if step.condition is Condition.ANY else all(reached)

    def _check_step_start(self, step_id: str, steps: Statuses) -> None:
        run = self._run
        step = self._steps[step_id]
        above = self._above[step_id]
        if step_id in self._ordinary:
            assert self._has_branch(step_id, steps, run.approved), "This run got the approvals of the branch."
            assert not (above - self._tasks) & run.disturbed, "No approval above was refused or stopped."
            for key in above:
                assert run.losses[key] <= int(self._steps[key].tolerance or 0), "Stopping is not passing."
            assert not run.is_cancelled, "Only clean-up steps start after a cancellation."
            assert not self._is_stopped(steps), "A failed saga starts no ordinary step."
            undone = above & {
                job.step_id for job in self._undone if steps[job.step_id] is StepStatus.COMPLETED
            }
            assert not (step.task and undone), "No task builds on an undone one."
        elif step.condition is Condition.FAILURE:
            failures = {StepStatus.FAILED, *([StepStatus.CANCELLED] if run.has_timed_out else [])}
            assert any(steps[each] in failures for each in above), "It runs only after a failure."
        elif step.condition is Condition.UNDO:
            later = (key for key in self._steps if step.needs[0] in self._above[key] and key != step_id)
            assert all(steps[key] in STEPS.terminal for key in later), "Undos run in reverse order."

    def _check_job_start(self, job: Job, key: str) -> None:
        step = self._steps[job.step_id]
        seen = self._seen.pop(job, None)
        if step.condition is Condition.UNDO:
            undone = Job(step.needs[0], job.element)
            assert self._ledger.possible.get(key) == undone, "Only a possible effect is undone, and once."
            takes_unknown = step.handles_unknown or job.step_id == self._run.forced
            assert takes_unknown or key in self._ledger.confirmed, "The undo was promised a completed job."
        elif step.task:
            self._ledger.check_start(job, key)
            assert self._keys.setdefault(job, key) == key, "A key stays until its step is undone."
            assert list(self._keys.values()).count(key) == 1, "Each job has its own key."
            self._undone.discard(job)
            # The ledger judges the steps that have an undo.
            if self._is_resumed and job.step_id in self._ordinary and job.step_id not in self._undos:
                assert seen != self._count_above(job.step_id), "No task is repeated without a cause."

    def _check_effects(self, state: State) -> None:
        ledger = self._ledger
        if state.status is RunStatus.COMPLETED:
            ledger.commit()
            self._keys.clear()
        for job in ledger.standing.values():
            assert self._undos[job.step_id] in state.owed, "An effect is undone, or shown as owed."
        due = {self._undos[job.step_id] for job in ledger.possible.values()}
        assert set(state.owed) <= due, "Nothing is owed for a step that had no effect."
        for key, job in ledger.possible.items():
            undo = self._steps[self._undos[job.step_id]]
            if undo.handles_unknown or key in ledger.confirmed:
                assert undo.step_id in self._run.disturbed, "An undo that can run is not left to a person."

    def _check_end(self, state: State) -> None:
        run = self._run
        steps = state.steps
        if run.promised is not None:
            owed = set(state.owed)
            assert run.promised - owed == run.cleaned_up - owed, (
                "A cancellation names the clean-up that runs."
            )
        failed = {key for key in run.disturbed if steps[key] is StepStatus.FAILED}
        passed_over = {key for key in self._steps if steps[key] is StepStatus.SKIPPED} - self._skipped
        for step in map(self._steps.__getitem__, passed_over):
            assert step.condition is not Condition.ALWAYS, "Clean-up follows whatever has happened."
            if step.condition is Condition.FAILURE:
                assert not failed & self._above[step.step_id], "Clean-up follows a failure or a refusal."
        if state.status is not RunStatus.COMPLETED:
            return
        assert not run.is_cancelled, "A cancelled run does not complete."
        assert not run.started_steps & set(self._undos.values()), "A completed run undoes nothing."
        completed = {key for key in self._steps if steps[key] is StepStatus.COMPLETED}
        for step_id in passed_over & self._ordinary:
            assert not self._has_branch(step_id, steps, completed), "Each branch reaches its last step."
        for step_id in completed & self._tasks:
            jobs = self._list_jobs(step_id)
            assert self._undone.isdisjoint(jobs), "A completed run lacks no effect."
            results = [self._seen[job] for job in jobs if job in self._seen]
            assert results
            assert all(each == self._count_above(step_id) for each in results), "No result is out of date."
