"""Random step graphs with failures, cancellations, approvals and reruns, and the properties that they keep.

A `Case` plays against an `Engine`, which is the pytest fixture or the server. It acts as the tasks, the
people and the outside service. It judges effects by that service's `Ledger`, and approvals by those it gave.

It also draws pivots, sent values, outcomes that are copied late, retention, and a newer run of the same key.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Any, Final, Literal, NamedTuple, Protocol

from runlane.registry.definitions.model import parse_definition
from runlane.registry.lifecycle.states import RUNS, STEPS, RunStatus, StepStatus
from runlane_sdk._engine.step_graph import Condition
from runlane_sdk.outcomes import CancelOutcome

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


Ending = tuple[Job, Outcome]


@dataclass(frozen=True)
class State:
    status: RunStatus
    steps: Statuses
    running: dict[Job, str]
    """The idempotency key of each running job, which is empty for an approval or a `receive` step."""
    owed: list[str]
    held: list[str]
    unknown: list[str]
    cancellation: str | None = None


@dataclass(frozen=True)
class Rerun:
    from_step: str | None = None
    failed: bool = False
    pivots: Sequence[str] = ()
    confirmed: bool = False


class Engine(Protocol):
    """Executes a definition, and then its latest rerun. A task ends only when `finish` says how.

    `is_writer` says whether the caller has the permission `work_items:write`. `late` is a task that ends just
    before, so that its job does not show that yet. A text that a method returns is the code of a refusal.
    """

    async def start(self, jobs: dict[str, Any], *, reuse: bool = False) -> None: ...

    async def start_again(self) -> Engine:
        """Start a newer run with the same key, and return the engine that follows that run."""

    async def settle(self) -> State:
        """Wait until the run has ended or only waits for `finish` or `send`, and return its state."""

    async def finish(self, job: Job, outcome: Outcome) -> None: ...

    async def send(self, step_id: str, value: int) -> str | None: ...

    async def cancel(self, late: Ending | None, *, is_writer: bool) -> tuple[CancelOutcome, list[str]]:
        """Cancel the run. Unless that is too late, also return the named clean-up steps."""

    async def time_out(self, late: Ending | None) -> None: ...

    async def cancel_part(self, part: str | Job, *, is_writer: bool) -> bool:
        """Cancel a step or a job, and return whether that was allowed."""

    async def settle_undo(self, step_id: str) -> None: ...

    async def record(self, job: Job, *, took_effect: bool) -> None:
        """Record the unknown outcome of a pivot's job."""

    async def rerun(self, request: Rerun) -> str | None: ...

    async def rerun_earlier(self, number: int) -> str | None:
        """Try to rerun a run that the latest one repeats, counted from 0."""

    async def expire(self, *, includes_latest: bool) -> set[bool]:
        """Age the ended runs and apply retention. Return whether each run still has its jobs."""


def draw_jobs(rng: Random) -> dict[str, Any]:
    """Draw the steps of a definition: tasks, fan-outs, pivots, approvals and `receive` steps, and undos."""
    jobs: dict[str, Any] = {}
    undo_share = rng.choice([0, 0.5, 0.5, 0.8])
    pivot_share = rng.choice([0, 0.2, 0.5])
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
        if (luck := rng.random()) < 0.3:
            step["run"] = "approval" if luck < 0.18 else "receive"
            if step["run"] == "receive" and rng.random() < undo_share:
                jobs[f"undo_{step_id}"] = {"run": _TASK, "undoes": step_id}
            continue
        if number and jobs["s0"]["run"] == _TASK and step["if"] == "success" and rng.random() < 0.35:
            step |= {"for_each": "s0", "tolerance": rng.randint(0, 1)}
        if step["if"] in ("success", "any") and rng.random() < pivot_share:
            step["pivot"] = True
        elif rng.random() < undo_share:
            undo: dict[str, Any] = {"run": _TASK, "undoes": step_id, "handles_unknown": rng.random() < 0.5}
            if "for_each" in step and not undo["handles_unknown"]:
                undo["for_each"] = step_id
            jobs[f"undo_{step_id}"] = undo
    return jobs


class Ledger:
    """The books of a service that ignores a repeated idempotency key, for the steps that have an undo.

    A received value is an effect too, whose key is the value.
    """

    def __init__(self) -> None:
        self.standing: dict[str, Job] = {}
        """By key, the effects that belong to no completed run."""
        self.possible: dict[str, Job] = {}
        """Those, and the attempts that crashed before their effect."""
        self.confirmed: set[str] = set()
        """The keys whose jobs have completed."""
        self._spent: set[str] = set()
        """The keys that were undone, or completed in a completed run."""
        self.passed: set[Job] = set()
        """The jobs of pivots that are known to have taken effect."""
        self.doubtful: set[Job] = set()
        """Those whose outcome is unknown."""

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

    def commit(self, keys: set[str]) -> None:
        """Let these effects belong to a completed run."""
        self._spent |= keys
        for key in keys:
            del self.standing[key]
            del self.possible[key]


@dataclass
class _Run:
    """What has happened in one run."""

    request: Rerun = Rerun()
    only_undoes: bool = False
    """Whether a person has started it to run owed undos."""
    started: set[Job] = field(default_factory=set)
    approved: set[str] = field(default_factory=set)
    disturbed: set[str] = field(default_factory=set)
    """The steps that were cancelled singly, or in which a job failed or was cancelled."""
    losses: Counter[str] = field(default_factory=Counter)
    """By step, the number of such jobs."""
    is_cancelled: bool = False
    is_stopped: bool = False
    """Whether a person has cancelled a step that the run needs, or runs the undos of a run that failed."""
    is_pending: bool = False
    """Whether it was asked to stop, and that is not decided yet."""
    must_go_on: bool = False
    """Whether a request to stop is too late, unless something goes wrong."""
    has_timed_out: bool = False
    promised: set[str] | None = None
    """The clean-up steps that a cancellation has named, until something else goes wrong."""
    cleaned_up: set[str] = field(default_factory=set)


class Case:
    """One graph and one sequence of events. `trace` has every state that the engine reached."""

    def __init__(self, rng: Random, jobs: dict[str, Any] | None = None) -> None:
        self._rng = rng
        self.jobs = jobs or draw_jobs(rng)
        definition = parse_definition({"name": "case", "jobs": self.jobs})
        self._steps = {step.step_id: step for step in definition.steps}
        self._above = {key: definition.upstream(key) for key in self._steps}
        self._undos = {s.needs[0]: s.step_id for s in definition.steps if s.condition is Condition.UNDO}
        self._tasks = {step.step_id for step in definition.steps if step.task}
        self._pivots = {step.step_id for step in definition.steps if step.pivot}
        self._approvals = {step.step_id for step in definition.steps if step.tool_id == "approval"}
        self._receiving = {step.step_id for step in definition.steps if step.tool_id == "receive"}
        self._ordinary = {s.step_id for s in definition.steps if s.condition in ("success", "any")}
        self.trace: list[object] = []
        self._key_numbers: dict[str, int] = {}
        """By order of appearance, so that the keys of two engines can be compared."""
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
        self._statuses: Statuses = {}
        self._last_status = RunStatus.RUNNING
        self._runs = 0
        self._values = 0
        self._refunded: dict[str, int] = {}
        """By `receive` step, a value that was undone."""
        self._named: set[Job] = set()
        """The jobs of the pivots that a person has asked to repeat, until they have completed again."""
        self._vouched: set[Job] = set()
        """The jobs whose results come from a person, and not from the steps above them."""
        self._was_recorded = False
        self._was_overruled = False
        """Whether a person has taken back a step, or named a pivot, after a pivot may have taken effect."""

    async def play(self, engine: Engine) -> list[object]:
        """Play a run and some reruns with faults, and then rerun without faults until a run completes."""
        reuse = self._rng.random() < 0.5
        await engine.start(self.jobs, reuse=reuse)
        state = await self._play_run(engine, _Run(), has_faults=self._rng.random() < 0.8)
        for _ in range(self._rng.randint(0, _MAX_FAULTY_RERUNS)):
            state = await self._intervene(engine, state)
            state = await self._try_rerun(engine, state)
        luck = self._rng.random()
        if luck < 0.15:
            if await self._expire(engine, state, includes_latest=True):
                return self.trace
        elif luck < 0.35:
            state = await self._supersede(engine, state, reuse=reuse)
            if reuse:
                return self.trace
        state = await self._pay_debts(engine, state, state.held)
        if state.status is not RunStatus.COMPLETED:
            state = await self._go_on(engine)
        assert state.status is RunStatus.COMPLETED, "A rerun of a passing fault completes."
        return self.trace

    async def _intervene(self, engine: Engine, state: State) -> State:
        """Act as a person who settles an undo, records an outcome or tries to rerun an earlier run."""
        rng = self._rng
        if state.owed and rng.random() < 0.25:
            await self._settle(engine, state.owed[-1])
        doubtful = sorted(job for job in self._ledger.doubtful if job.step_id in state.unknown)
        if doubtful and rng.random() < 0.5:
            job = rng.choice(doubtful)
            took_effect = rng.random() < 0.5
            await engine.record(job, took_effect=took_effect)
            self._was_recorded = True
            self._ledger.doubtful.remove(job)
            if took_effect:
                self._record(job, "", "complete")
                self._vouched.add(job)
        if self._runs > 1 and self._tasks and rng.random() < 0.3:
            refusal = await engine.rerun_earlier(rng.randrange(self._runs - 1))
            assert refusal == "run.has_successor", "Only the latest run is continued."
        if rng.random() < 0.15:
            await self._expire(engine, state, includes_latest=False)
        return await engine.settle()

    async def _try_rerun(self, engine: Engine, state: State) -> State:
        kind = self._rng.choice(["failed"] * 4 + ["from"] * 2 + ["all"])
        from_step = self._rng.choice([*self._steps, *state.owed * 5]) if kind == "from" else None
        named = sorted(self._pivots) if self._rng.random() < 0.2 else []
        request = Rerun(from_step, kind == "failed", named)
        self.trace.append(refusal := await engine.rerun(request))
        if refusal == "run.not_undone":
            assert state.owed
        elif refusal == "run.past_pivot":
            assert self._is_past_pivot
            assert not named
        elif refusal:
            assert kind == "from" or (kind, state.status) == ("failed", RunStatus.COMPLETED)
        else:
            only_undoes = from_step in state.owed or state.owed != state.held
            self._is_resumed &= (kind == "failed" and not named) or only_undoes
            state = await self._play_run(engine, _Run(request, only_undoes), has_faults=True)
        return state

    async def _pay_debts(self, engine: Engine, state: State, spared: Sequence[str] = ()) -> State:
        while due := [step_id for step_id in state.owed if step_id not in spared]:
            request = Rerun(due[0])
            assert await engine.rerun(request) is None, "A person can always run an owed undo."
            state = await self._play_run(engine, _Run(request, only_undoes=True), has_faults=False)
            assert due[0] not in state.owed, "An undo that has run is no longer owed."
        return state

    async def _go_on(self, engine: Engine) -> State:
        """Rerun from the failed step, and do what the refusals ask for."""
        request = Rerun(failed=True, confirmed=True)
        while refusal := await engine.rerun(request):
            assert self._was_overruled, f"Going on after a failure needs no decision, but got {refusal}."
            if refusal == "run.not_undone":
                state = await engine.settle()
                assert state.held
                await self._pay_debts(engine, state)
            else:
                assert (refusal, request.pivots) == ("run.past_pivot", ())
                request = Rerun(failed=True, pivots=sorted(self._pivots), confirmed=True)
                self._is_resumed = False
        return await self._play_run(engine, _Run(request), has_faults=False)

    async def _supersede(self, engine: Engine, state: State, *, reuse: bool) -> State:
        """Start a newer run of the key. The older one pays its debts meanwhile, but repeats no other work."""
        newer_engine = await engine.start_again()
        newer = Case(self._rng, self.jobs)
        if self._rng.random() < 0.5:
            state = await self._pay_debts(engine, state)
        ended = await newer._play_run(newer_engine, _Run(), has_faults=True)
        state = await self._pay_debts(engine, state)
        for request in (Rerun(failed=True), Rerun(pivots=sorted(self._pivots), confirmed=reuse)):
            self.trace.append(refusal := await engine.rerun(request))
            assert refusal, "Work that a newer run may have done is not repeated unasked."
        assert refusal == ("run.superseded" if reuse else "run.has_newer")
        ended = await newer._pay_debts(newer_engine, ended, ended.held)
        if ended.status is not RunStatus.COMPLETED:
            ended = await newer._go_on(newer_engine)
        assert ended.status is RunStatus.COMPLETED, "The newest run of a key can be continued."
        self.trace += newer.trace
        return state

    async def _expire(self, engine: Engine, state: State, *, includes_latest: bool) -> bool:
        """Let the retention period pass, and return whether the runs have expired."""
        is_needed = not includes_latest or state.status not in RUNS.terminal or state.owed or state.unknown
        kept = await engine.expire(includes_latest=includes_latest)
        assert kept == {bool(is_needed)}, "A run and its reruns expire together, once nobody needs them."
        if not is_needed and self._tasks:
            assert await engine.rerun(Rerun(failed=True)) == "run.pruned", "Missing results are not read."
        return not is_needed

    @property
    def _is_past_pivot(self) -> bool:
        return bool(self._ledger.passed or self._ledger.doubtful)

    @property
    def _is_saga(self) -> bool:
        return bool(self._undos or self._pivots)

    async def _play_run(self, engine: Engine, run: _Run, *, has_faults: bool) -> State:
        self._run = run
        self._runs += 1
        for step_id in self._pivots & {run.request.from_step, *run.request.pivots}:
            self._named.update(self._list_jobs(step_id))
        run.is_stopped = run.only_undoes and self._last_status is not RunStatus.COMPLETED
        self._was_overruled |= self._is_past_pivot and not (run.request.failed and not run.request.pivots)
        while True:
            state = await engine.settle()
            numbers = self._key_numbers
            running = [
                (job, numbers.setdefault(key, len(numbers))) for job, key in sorted(state.running.items())
            ]
            self.trace.append((state.status, state.steps, running, state.cancellation))
            self.trace.append((list(state.owed), state.held, state.unknown))
            for key in self._receiving - self._ordinary:
                if state.steps[key] is StepStatus.COMPLETED and self._statuses.get(key) is StepStatus.WAITING:
                    run.cleaned_up.add(key)
            self._statuses = state.steps
            self._check_decision(state)
            skipped = (key for key, status in state.steps.items() if status is StepStatus.SKIPPED)
            self._unused = {key for key in skipped if self._steps[key].condition is Condition.FAILURE}
            new = sorted(state.running.keys() - run.started)
            for step_id, jobs in Counter(job.step_id for job in new).items():
                self._check_step_start(step_id, state.steps)
                self._executions[step_id] += step_id in self._tasks and jobs == len(self._list_jobs(step_id))
            for job in new:
                self._check_job_start(job, state.running[job])
            run.started.update(new)
            if state.status in RUNS.terminal:
                self._check_effects(state)
                self._check_end(state)
                self._last_status = state.status
                return state
            assert state.running, "An open run has something to do."
            if self._is_stopped(state.steps):
                asking = {job.step_id for job in state.running} - self._tasks
                assert not asking & self._ordinary, "A failed saga withdraws its approvals."
            if run.only_undoes:
                undos = {job.step_id for job in state.running}
                assert undos <= set(state.owed), "An undo stays listed while it is being run."
            await self._act(engine, state, self._rng.uniform(0 if has_faults else 0.33, 1))

    async def _act(self, engine: Engine, state: State, luck: float) -> None:
        run = self._run
        job = self._rng.choice(sorted(state.running))
        expecting = sorted(key for key in self._receiving if state.steps[key] is StepStatus.WAITING)
        if expecting and self._rng.random() < 0.2:
            await self._send(engine, self._rng.choice(expecting))
            run.promised = None  # The value may need its undo.
        elif self._rng.random() < 0.02:
            await self._expire(engine, state, includes_latest=True)
        elif luck < 0.08:
            await self._stop(engine, state, job, is_timeout=luck < 0.03)
        elif luck < 0.12:
            step_id = self._rng.choice([key for key in self._steps if state.steps[key] not in STEPS.terminal])
            if await self._cancel_part(engine, step_id):
                run.disturbed.add(step_id)
                run.promised = None
                run.is_stopped |= step_id not in self._undos.values() or state.steps[step_id] == "waiting"
        elif luck < 0.17:
            if await self._cancel_part(engine, job):
                self._record(job, state.running[job], "crash")
        else:
            outcome: Outcome = "complete"
            if luck < 0.33:
                outcome = "fail" if luck < 0.25 else "crash"
            elif luck < 0.45 and job.step_id in self._tasks:
                outcome = "skip"
            if outcome == "complete" and job.step_id in self._receiving:
                assert await self._send(engine, job.step_id), "A step that waits for a value takes one."
            else:
                await engine.finish(job, outcome)
                self._record(job, state.running[job], outcome)

    async def _send(self, engine: Engine, step_id: str) -> bool:
        """Deliver a value that was undone again, and then a new one. Return whether that was accepted."""
        if step_id in self._refunded:
            assert await engine.send(step_id, self._refunded[step_id]), "An undone value satisfies no rerun."
        self._values += 1
        self.trace.append(refusal := await engine.send(step_id, self._values))
        if refusal:
            assert refusal == "step.received"
            assert Job(step_id, 0) not in self._undone, "A rerun does not keep a value that was undone."
        else:
            self._undone.discard(Job(step_id, 0))
            self._executions[step_id] += 1
            if step_id in self._undos:
                self._ledger.check_start(Job(step_id, 0), str(self._values))
            self._record(Job(step_id, 0), str(self._values), "complete")
        return not refusal

    async def _stop(self, engine: Engine, state: State, job: Job, *, is_timeout: bool) -> None:
        """Cancel the run or let it time out, perhaps just after one of its tasks has ended."""
        run = self._run
        running = {each.step_id for each in state.running} & self._ordinary
        has_waiting = any(state.steps[key] is StepStatus.WAITING for key in self._ordinary)
        is_last = running <= self._tasks and not has_waiting
        is_decisive = bool(running & self._pivots or (is_last and running - self._undos.keys()))
        was_passed = bool(self._ledger.passed)
        late = None
        if job.step_id in self._tasks and self._rng.random() < 0.4:
            late = job, self._rng.choice(list[Outcome](["complete", "complete", "fail", "crash"]))

        outcome = None
        if is_timeout:
            await engine.time_out(late)
            run.has_timed_out = True
        else:
            outcome, promised = await engine.cancel(late, is_writer=self._rng.random() < 0.5)
            self.trace.append((outcome, promised))

        expected = CancelOutcome.CANCELLED
        if not self._is_doomed(state.steps):
            if was_passed or not (running or has_waiting):
                expected = CancelOutcome.TOO_LATE
            elif run.is_pending or (self._is_saga and is_decisive):
                expected = CancelOutcome.PENDING
        assert outcome in (None, expected), "The answer says whether the run goes on."
        run.is_pending = expected is CancelOutcome.PENDING
        run.must_go_on |= run.is_pending and is_last
        if expected is CancelOutcome.CANCELLED:
            run.is_cancelled |= bool(running or has_waiting) or not is_timeout
        if outcome is CancelOutcome.CANCELLED:
            run.promised = set(promised)
            run.cleaned_up = set()
        if late:
            self._record(job, state.running[job], late[1])

    def _check_decision(self, state: State) -> None:
        run = self._run
        assert state.cancellation != "pending" or run.is_pending
        if run.is_pending and state.cancellation != "pending":
            run.is_pending = False
            run.is_cancelled = state.cancellation != "too_late"
            is_over = all(state.steps[key] in STEPS.terminal for key in self._ordinary)
            assert run.is_cancelled or self._ledger.passed or is_over, "Only a final effect overrules a stop."
            if not run.disturbed and (run.must_go_on or self._ledger.passed):
                assert not run.is_cancelled, "A stop is too late once the run has had its final effect."

    async def _cancel_part(self, engine: Engine, part: str | Job) -> bool:
        is_writer = self._rng.random() < 0.7
        is_allowed = await engine.cancel_part(part, is_writer=is_writer)
        assert is_allowed == is_writer, "Only someone who may write tasks removes a part of a workflow."
        return is_allowed

    async def _settle(self, engine: Engine, undo: str) -> None:
        self._was_overruled |= self._is_past_pivot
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
            if outcome == "crash" and step_id in self._undos.keys() & self._tasks:
                self._ledger.record(job, key, has_effect=self._rng.random() < 0.7)
            elif outcome == "crash" and step_id in self._pivots:
                self._ledger.doubtful.add(job)
            return
        self._seen[job] = self._count_above(step_id)
        if step_id not in self._ordinary and self._statuses[step_id] is not StepStatus.WAITING:
            run.cleaned_up.add(step_id)
        if step_id in self._undos.values():  # With `Skip`, there was nothing left to undo.
            self._take_back(self._find_undone(job, key))
        elif outcome == "skip":
            self._skipped.add(step_id)
        elif step_id in self._undos:
            self._ledger.record(job, key, has_effect=True)
            self._ledger.confirmed.add(key)
        elif step_id in self._pivots:
            self._named.discard(job)
            self._ledger.passed.add(job)
            self._ledger.doubtful.discard(job)
        elif step_id in self._approvals:
            run.approved.add(step_id)

    def _find_undone(self, undo: Job, key: str) -> str:
        """Return the ledger's key for the effect that an undo with this idempotency key takes back."""
        undone = Job(self._steps[undo.step_id].needs[0], undo.element)
        if undone.step_id not in self._receiving:
            return key
        return next((value for value, job in self._ledger.possible.items() if job == undone), "")

    def _take_back(self, key: str) -> None:
        job = self._ledger.possible[key]
        self._ledger.undo(key)
        if job.step_id in self._receiving:
            self._refunded[job.step_id] = int(key)
        if key in self._ledger.confirmed or self._is_doomed(self._statuses):
            self._undone.add(job)
        self._seen.pop(job, None)
        for each in self._list_jobs(job.step_id):
            self._keys.pop(each, None)

    def _list_jobs(self, step_id: str) -> list[Job]:
        return [Job(step_id, each) for each in (ELEMENTS if self._steps[step_id].for_each else [0])]

    def _count_above(self, step_id: str) -> Counter[str]:
        """Identify the results above a step by their executions. An unused `if: failure` step has none."""
        with_results = self._above[step_id] - self._approvals - self._unused
        return Counter({key: self._executions[key] for key in with_results})

    def _is_doomed(self, steps: Statuses) -> bool:
        """Return whether the run can no longer complete. The undo of a leftover does not decide that."""
        run = self._run
        ended_badly = {key for key in steps if steps[key] in (StepStatus.FAILED, StepStatus.CANCELLED)}
        undos = set(self._undos.values())
        return run.is_cancelled or run.is_stopped or bool(ended_badly - undos)

    def _is_stopped(self, steps: Statuses) -> bool:
        return self._is_saga and self._is_doomed(steps)

    def _has_branch(self, step_id: str, steps: Statuses, approved: set[str]) -> bool:
        """Return whether a step's needs, or one need of a join, completed with the approvals above them."""

        def is_approved(key: str) -> bool:
            if key in self._approvals and key not in approved:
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
            assert not run.is_pending, "No ordinary step starts while a cancellation is pending."
            assert not self._is_stopped(steps), "A failed saga starts no ordinary step."
            undone = above & {
                job.step_id for job in self._undone if steps[job.step_id] is StepStatus.COMPLETED
            }
            assert not (step.task and undone), "No task builds on an undone one."
        elif step.condition is Condition.FAILURE:
            failures = {StepStatus.FAILED, *([StepStatus.CANCELLED] if run.has_timed_out else [])}
            assert any(steps[each] in failures for each in above), "It runs only after a failure."
        elif step.condition is Condition.UNDO and self._is_doomed(steps):  # Nothing builds on a leftover.
            later = (key for key in self._steps if step.needs[0] in self._above[key] and key != step_id)
            assert all(steps[key] in STEPS.terminal for key in later), "Undos run in reverse order."

    def _check_job_start(self, job: Job, key: str) -> None:
        step = self._steps[job.step_id]
        seen = self._seen.pop(job, None)
        if step.condition is Condition.UNDO:
            undone = Job(step.needs[0], job.element)
            key = self._find_undone(job, key)
            assert self._ledger.possible.get(key) == undone, "Only a possible effect is undone, and once."
            if self._is_past_pivot and self._is_protected(key):
                assert self._run.only_undoes, "Past a pivot, only a person takes back a completed step."
                is_chosen = self._run.request.from_step or self._was_overruled
                assert is_chosen or self._follows_failure(undone.step_id), "Going on compensates nothing."
            takes_unknown = step.handles_unknown or job.step_id == self._run.request.from_step
            assert takes_unknown or key in self._ledger.confirmed, "The undo was promised a completed job."
        elif step.task:
            self._ledger.check_start(job, key)
            if job in self._ledger.passed:
                assert job in self._named, "A pivot that has taken effect is repeated only by name."
            assert self._keys.setdefault(job, key) == key, "A key stays until its step is undone."
            assert list(self._keys.values()).count(key) == 1, "Each job has its own key."
            self._undone.discard(job)
            self._vouched.discard(job)
            # The ledger judges the steps that have an undo.
            if self._is_resumed and job.step_id in self._ordinary and job.step_id not in self._undos:
                assert seen != self._count_above(job.step_id), "No task is repeated without a cause."

    def _follows_failure(self, step_id: str) -> bool:
        above = {self._statuses[key] for key in self._above[step_id]}
        return step_id not in self._ordinary and bool(above & {StepStatus.FAILED, StepStatus.CANCELLED})

    def _is_protected(self, key: str) -> bool:
        """Return whether an effect is that of a completed step, or a value, in a run that cannot complete."""
        step_id = self._ledger.possible[key].step_id
        is_done = step_id in self._receiving or self._statuses[step_id] is StepStatus.COMPLETED
        return is_done and self._is_doomed(self._statuses)

    def _check_effects(self, state: State) -> None:
        ledger = self._ledger
        if state.status is RunStatus.COMPLETED:
            used = {key for key, job in ledger.possible.items() if state.steps[job.step_id] == "completed"}
            ledger.commit(used & ledger.confirmed)
            self._keys.clear()
        else:
            assert {job.step_id for job in ledger.doubtful} >= set(state.unknown)
            is_shown = bool(state.unknown) or bool(ledger.passed) or not ledger.doubtful
            assert is_shown, "A pivot that may have taken effect is shown."
        for job in ledger.standing.values():
            assert self._undos[job.step_id] in state.owed, "An effect is undone, or shown as owed."
        due = {self._undos[job.step_id] for job in ledger.possible.values()}
        assert set(state.owed) <= due, "Nothing is owed for a step that had no effect."
        for key, job in ledger.possible.items():
            undo = self._steps[self._undos[job.step_id]]
            if undo.step_id in state.held:
                assert self._is_protected(key)
                assert self._is_past_pivot or self._was_recorded, "A failure before any pivot compensates."
            elif self._is_protected(key) and self._follows_failure(job.step_id):
                assert self._is_past_pivot or self._was_recorded or undo.step_id in self._run.disturbed
            elif undo.handles_unknown or key in ledger.confirmed:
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
                causes = failed & self._above[step.step_id]
                assert all(self._steps[key].tool_id == "approval" for key in causes), (
                    "Clean-up follows a failure."
                )
                has_begun = any(steps[key] in (StepStatus.COMPLETED, StepStatus.FAILED) for key in step.needs)
                assert not (causes and has_begun), "Clean-up follows a refusal if what it needs has begun."
        if state.status is not RunStatus.COMPLETED:
            was_hindered = run.is_cancelled or run.is_stopped or run.request.from_step
            assert was_hindered or run.disturbed - set(self._undos.values()), "A healthy run completes."
            return
        assert not run.is_cancelled, "A cancelled run does not complete."
        completed = {key for key in self._steps if steps[key] is StepStatus.COMPLETED}
        for step_id in passed_over & self._ordinary:
            assert not self._has_branch(step_id, steps, completed), "Each branch reaches its last step."
        for step_id in completed & self._receiving:
            assert Job(step_id, 0) not in self._undone, "A completed run has a value that was not undone."
        for step_id in (completed & self._tasks) - set(self._undos.values()):
            jobs = self._list_jobs(step_id)
            assert self._undone.isdisjoint(jobs), "A completed run lacks no effect."
            assert not self._seen.keys().isdisjoint(jobs)
            results = [self._seen[job] for job in jobs if job in self._seen and job not in self._vouched]
            assert all(each == self._count_above(step_id) for each in results), "No result is out of date."
