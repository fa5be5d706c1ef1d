"""Random families of workflows that call children and repeat, and the properties that they keep.

Like `step_cases`, a `LinkedCase` acts as the tasks, the people and the outside service. Its tasks write each
run's *place* into that run's input. So it knows which work a task does without trusting the engine's links.

It plays against a `LinkedEngine`, which is the pytest fixture or the server.
"""

from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field
from pprint import pformat
from random import Random
from typing import Any, Final, NamedTuple, Protocol
from uuid import UUID

from runlane_sdk._engine.step_graph import find_upstream
from tests.support.registry.step_cases import ELEMENTS, Job, Ledger, Outcome

_TASK: Final = "task:steps.echo"
_MAX_DEPTH: Final = 2
_MAX_TASKS: Final = 18
_MAX_MOVES: Final = 1_000
_ROUND_TYPES: Final = {"first": "integer", "wider": "number", "unfit": "string"}
"""By version of the root, the type of its input `round`. Tasks always return an integer."""


class Place(NamedTuple):
    """The work of one run and its reruns. The root's `path` is empty, and a child's names its callers."""

    path: str
    round: int

    def build_child_path(self, step_id: str, element: int) -> str:
        return f"{self.path}{self.round}.{step_id}.{element}/"

    def list_callers(self) -> Iterator[tuple[Place, str]]:
        """Yield the place and the step of each ancestor, beginning with the root."""
        path = ""
        for part in self.path.split("/")[:-1]:
            number, step_id, _ = part.split(".")
            yield Place(path, int(number)), step_id
            path += f"{part}/"


@dataclass
class Drawn:
    """A workflow. The steps `act*` have effects, and the steps `plan*` and `more` return inputs."""

    name: str
    rounds: int
    """The length of its chain, or 1 if it does not repeat."""
    jobs: dict[str, Any] = field(default_factory=dict)
    children: dict[str, Drawn] = field(default_factory=dict)

    @property
    def has_pivot(self) -> bool:
        own = any(step.get("pivot") for step in self.jobs.values())
        return own or any(child.has_pivot for child in self.children.values())

    @property
    def has_undos(self) -> bool:
        return any("undoes" in step for step in self.jobs.values())

    def count_tasks(self) -> int:
        """Return how many tasks it and its descendants run if nothing fails."""
        own = sum(key.startswith(("act", "plan", "more")) for key in self.jobs)
        below = sum(len(self.list_elements(key)) * each.count_tasks() for key, each in self.children.items())
        return self.rounds * (own + below)

    def list_family(self) -> list[Drawn]:
        """Return its descendants and then itself, which is the order in which they can be saved."""
        return [*(each for child in self.children.values() for each in child.list_family()), self]

    def list_approvals(self, step_id: str) -> set[str]:
        above = find_upstream({key: step.get("needs", []) for key, step in self.jobs.items()}, step_id)
        return {key for key in above if self.jobs[key]["run"] == "approval"}

    def list_elements(self, step_id: str) -> list[int]:
        return ELEMENTS if "for_each" in self.jobs[step_id] else [0]

    def find_workflow(self, place: Place) -> Drawn:
        """Return the workflow that runs at a place in this root's family."""
        drawn = self
        for _, step_id in place.list_callers():
            drawn = drawn.children[step_id]
        return drawn

    def build_result(self, place: Place, step_id: str) -> object:
        """Return the result of a task in this root's family."""
        drawn = self.find_workflow(place)
        if step_id == "more":
            return {"path": place.path, "round": place.round + 1} if place.round < drawn.rounds else None
        if not step_id.startswith("plan_"):
            return "done"
        call = step_id.removeprefix("plan_")
        paths = [place.build_child_path(call, each) for each in drawn.list_elements(call)]
        inputs = [{"path": path, "round": 1} for path in paths]
        return inputs if "for_each" in drawn.jobs[call] else inputs[0]


def draw_family(rng: Random) -> Drawn:
    """Draw a root and its descendants."""
    while True:
        root = _draw_workflow(rng, "root", 0)
        if root.count_tasks() <= _MAX_TASKS:
            return root


def _build_task(needs: list[str]) -> dict[str, Any]:
    return {"run": _TASK, "needs": list(needs)}


def _draw_workflow(rng: Random, name: str, depth: int) -> Drawn:
    """In a saga, every effect has an undo or leads to a pivot."""
    drawn = Drawn(name, rng.choice([1, 1, 1, 2] if depth else [1, 2, 3]))
    jobs = drawn.jobs
    is_saga = rng.random() < 0.6
    main: list[str] = []
    if drawn.rounds > 1 and rng.random() < 0.7:
        jobs["inbox"] = {"run": "receive"}
        main.append("inbox")
    kinds = rng.choices(
        ["act", "gate", "call"], [4, 2, 2 if depth < _MAX_DEPTH else 0], k=rng.randint(1, 2 if depth else 3)
    )
    if not depth and drawn.rounds < 3:
        kinds.insert(rng.randint(0, len(kinds)), "call")
    for number, kind in enumerate(kinds if {*kinds} != {"gate"} else [*kinds, "act"]):
        step_id = f"{kind}{number}"
        needs = main[-1:] if rng.random() < 0.8 else []
        if kind == "call":
            _draw_call(rng, drawn, step_id, needs, depth)
        else:
            jobs[step_id] = _build_task(needs) if kind == "act" else {"run": "approval", "needs": needs}
        if is_saga and kind == "act" and rng.random() < 0.2:
            jobs[step_id]["pivot"] = True
        elif is_saga and (kind == "act" or (kind == "call" and not drawn.children[step_id].has_pivot)):
            undo = {"run": _TASK, "undoes": step_id, "handles_unknown": rng.random() < 0.7}
            if "for_each" in jobs[step_id] and not undo["handles_unknown"]:  # Otherwise it would run once.
                undo["for_each"] = step_id
            jobs[f"undo_{step_id}"] = undo
        elif kind == "call":
            jobs[step_id]["config"]["keep_completed"] = True
        if "unless" not in jobs[step_id]:
            main.append(step_id)
    if drawn.rounds > 1:
        jobs["more"] = _build_task(main) | ({"arguments": {"value": "inbox"}} if "inbox" in jobs else {})
    return drawn


def _draw_call(rng: Random, parent: Drawn, step_id: str, needs: list[str], depth: int) -> None:
    child = parent.children[step_id] = _draw_workflow(rng, f"{parent.name}-{step_id}", depth + 1)
    plan = f"plan_{step_id}"
    parent.jobs[plan] = _build_task(needs)
    step: dict[str, Any] = {"run": "child", "needs": [plan], "config": {"workflow": child.name}}
    parent.jobs[step_id] = step
    if rng.random() < 0.4:
        step["for_each"] = plan
        step["config"]["concurrency"] = rng.randint(1, 2)
    else:
        step["config"]["input"] = plan
    if rng.random() < 0.3:
        step["tolerance"] = "100%"
    if rng.random() < 0.2:
        step["unless"] = f"stop_{step_id}"
        parent.jobs[step["unless"]] = {"run": "approval"}


@dataclass(frozen=True)
class LinkedRun:
    id: UUID
    parent_id: UUID | None
    chain_id: UUID | None
    previous_id: UUID | None
    is_next_run: bool
    """Whether the previous run has started it. A rerun has a `previous_id` too."""
    input: dict[str, Any]
    status: str
    cancellation: str | None
    has_timed_out: bool
    steps: dict[str, str]
    owed_undos: list[str]
    held_undos: list[str]
    unknown_pivots: list[str]

    @property
    def is_open(self) -> bool:
        return self.status == "running"

    @property
    def place(self) -> Place:
        return Place(self.input["path"], self.input["round"])

    def list_running(self, *prefixes: str) -> list[str]:
        return sorted(key for key in self.steps if self.steps[key] == "running" and key.startswith(prefixes))

    def describe(self) -> str:
        """Return all of its state that two engines must agree on."""
        stop = (self.cancellation, self.has_timed_out)
        loose_ends = (sorted(self.owed_undos), sorted(self.held_undos), sorted(self.unknown_pivots))
        return f"{self.place} {self.status} {stop} {loose_ends} {sorted(self.steps.items())}"


class StartedTask(NamedTuple):
    id: UUID
    run_id: UUID
    step_id: str
    element: int
    key: str


class LinkedEngine(Protocol):
    """Executes workflows. Runs go on only in `advance` and `claim`, and a task ends only in `finish`."""

    async def save(self, name: str, jobs: dict[str, Any], **fields: object) -> None: ...

    async def start(self, name: str, **values: object) -> None: ...

    async def advance(self) -> None: ...

    async def claim(self) -> list[StartedTask]:
        """Advance, start every task that can start, and return all that are running."""

    async def read_argument(self, task_id: UUID) -> Any:
        """Return what a task gets as its `value`."""

    async def finish(self, task_id: UUID, outcome: Outcome, result: object) -> None: ...

    async def post(self, run_id: UUID, verb: str, **body: object) -> Any:
        """Return a response's JSON, which has a `code` if the request was refused."""

    async def time_out(self, run_id: UUID) -> None: ...

    async def time_out_children(self, run_id: UUID, step_id: str) -> None:
        """Let the `timeout` of a child step pass."""

    async def list_runs(self) -> list[LinkedRun]:
        """Return all runs, oldest first."""

    async def read_received(self, run_id: UUID, step_id: str) -> Any: ...

    async def list_unread(self, chain_id: UUID) -> list[Any]: ...


class Server(Protocol):
    """What a case can do only to a server. See `Flow`."""

    async def race(self, request: Callable[[], Awaitable[None]]) -> None: ...

    def replace_workflow(self, run_id: UUID) -> None: ...


@dataclass(frozen=True)
class _Task:
    id: UUID
    run: LinkedRun
    step_id: str
    element: int
    key: str

    @property
    def job(self) -> Job:
        """Its name in the ledger."""
        place = self.run.place
        return Job(f"{place.path}:{self.step_id}", place.round)


def _locate(job: Job) -> tuple[Place, str]:
    path, step_id = job.step_id.split(":")
    return Place(path, job.element), step_id


class LinkedCase:
    """One family of workflows and one sequence of events. `trace` has those, and each change of a run.

    With a `server`, it also draws races, pauses, deployments and workflows that are replaced.
    """

    def __init__(self, rng: Random, engine: LinkedEngine, server: Server | None = None) -> None:
        self._rng = rng
        self._engine = engine
        self._server = server
        self.root = draw_family(rng)
        self._key_numbers: dict[str, int] = {}
        """By order of appearance, so that the keys of two engines can be compared."""
        self._traced: dict[UUID, LinkedRun] = {}
        self.trace: list[str] = []
        self._ledger = Ledger()
        self._runs: dict[UUID, LinkedRun] = {}
        self._tasks: dict[UUID, _Task] = {}
        self._approved: set[tuple[UUID, str]] = set()
        self._sent: defaultdict[UUID, list[str]] = defaultdict(list)
        """By chain, the values that it has accepted. Each is its own key."""
        self._read: dict[UUID, str] = {}
        """By run, the value that its task `more` was given."""
        self._compensations: set[UUID] = set()
        """The reruns that only run owed undos."""
        self._version = "first"
        self._versions: dict[UUID, str] = {}
        """By run, the version of the root that was current when it started."""
        self._is_paused = False
        self._may_be_paused = False
        self._is_cancelled = False
        self._last_round: int | None = None
        """The root's round in which a cancellation was accepted."""
        self._has_started_pivot = False

    async def play(self) -> list[str]:
        """Play a run and some reruns with faults, and then a rerun without faults, which must complete."""
        try:
            await self._play()
        except AssertionError as error:
            error.add_note("\n".join([pformat(self.root, width=160), *self.trace]))
            raise
        return self.trace

    async def _play(self) -> None:
        await self._start()
        for has_faults in [True] * self._rng.randint(1, 3) + [False]:
            await self._play_runs(has_faults=has_faults)
            await self._pay_debts()
            await self._check_values()
            if self._last.status == "completed":
                return
            self._is_cancelled = False
            self._last_round = None
            await self._rerun(self._last, failed=True)
        raise AssertionError("A rerun of a passing fault completes.")

    async def _start(self) -> None:
        for drawn in self.root.list_family():
            await self._save(drawn)
        await self._engine.start(self.root.name, path="", round=1)

    @property
    def _last(self) -> LinkedRun:
        """The latest run of the root's last round."""
        return max(self._list_runs(""), key=lambda run: (run.place, run.id))

    def _list_runs(self, path: str) -> list[LinkedRun]:
        return [run for run in self._runs.values() if run.place.path == path]

    def _find_latest(self, place: Place) -> LinkedRun:
        return [run for run in self._runs.values() if run.place == place][-1]

    async def _save(self, drawn: Drawn) -> None:
        jobs = {
            key: step | {"config": {"value": self._version}} if key.startswith("act") else step
            for key, step in drawn.jobs.items()
        }
        inputs = {"path": "string", "round": _ROUND_TYPES[self._version]}
        repeat = {"repeat": "more"} if drawn.rounds > 1 else {}
        await self._engine.save(drawn.name, jobs, inputs=inputs, **repeat)

    async def _post(self, run: LinkedRun, verb: str, **body: object) -> Any:
        answer = await self._engine.post(run.id, verb, **body)
        shown = answer.get("code") or answer.get("outcome") or "ok"
        self.trace.append(f"{verb} {run.place} {body}: {shown}")
        return answer

    async def _rerun(self, run: LinkedRun, **body: object) -> UUID:
        answer = await self._post(run, "rerun", **body)
        assert "run_id" in answer, "A person can always run an owed undo, and then go on."
        return UUID(str(answer["run_id"]))

    async def _pay_debts(self) -> None:
        while owing := [run for run in self._runs.values() if run.owed_undos != run.held_undos]:
            run = self._rng.choice(owing)
            undo = min(set(run.owed_undos) - set(run.held_undos))  # A saved definition loses its order.
            self._compensations.add(await self._rerun(run, from_step=undo))
            await self._play_runs(has_faults=False)

    async def _play_runs(self, *, has_faults: bool) -> None:
        for _ in range(_MAX_MOVES):
            await self._observe()
            if not any(run.is_open for run in self._runs.values()):
                self._is_paused = False
                self._check_end()
                return
            is_repeating = await self._move(has_faults=has_faults)
            if has_faults and self._rng.random() < (0.6 if is_repeating else 0.12):
                await self._disturb()
        raise AssertionError("The runs end.")

    async def _observe(self) -> None:
        """Let the engine work until it waits, and check what it has started."""
        live = {task.id: task for task in await self._engine.claim()}
        await self._load_runs()
        self.trace += [run.describe() for run in self._runs.values() if run != self._traced.get(run.id)]
        self._traced = self._runs
        for task_id in [each for each in self._tasks if each not in live]:
            self._record(self._tasks.pop(task_id), "crash")  # It was interrupted.
        tasks = (_Task(t.id, self._runs[t.run_id], t.step_id, t.element, t.key) for t in live.values())
        for task in sorted(tasks, key=lambda task: (task.job, task.element)):
            if task.id not in self._tasks:
                number = self._key_numbers.setdefault(task.key, len(self._key_numbers))
                self.trace.append(f"start {task.job} {task.element} with key {number}")
                await self._check_start(task)
                self._tasks[task.id] = task
        opened = [run for run in self._runs.values() if run.is_open and run.id not in self._compensations]
        paths = Counter(run.place.path for run in opened)
        assert max(paths.values(), default=0) <= 1, "No child or next run is doubled."
        for run in opened:
            for caller, _ in run.place.list_callers():
                assert self._find_latest(caller).is_open, "No child outlives its parent."

    async def _load_runs(self) -> None:
        # Engines may start the children of different steps in any order.
        runs = sorted(await self._engine.list_runs(), key=lambda run: run.place.path)
        self._runs = {run.id: run for run in runs}
        for run_id in self._runs:
            self._versions.setdefault(run_id, self._version)

    async def _move(self, *, has_faults: bool) -> bool:
        """Do one thing that a run waits for. Return whether that lets a chain go on to its next run."""
        rng = self._rng
        runs = [] if self._may_be_paused else self._runs.values()
        waiting = [(run, step_id) for run in runs for step_id in run.list_running("gate", "stop", "inbox")]
        tasks = sorted(self._tasks.values(), key=lambda task: (task.job, task.element))
        if not (tasks or waiting):
            await self._release()
            return False
        # Calling off a child is a fault too, because it can interrupt a task and so leave an undo owed.
        others = [each for each in waiting if not each[1].startswith("stop")]
        if not has_faults and (tasks or others):
            waiting = others
        # An approval that calls off a child mostly comes late, so that the child has had effects by then.
        weights = [1.0] * len(tasks) + [0.2 if step_id.startswith("stop") else 1 for _, step_id in waiting]
        moves: list[Any] = [*tasks, *waiting]
        (chosen,) = rng.choices(moves, weights)
        is_fault = has_faults and rng.random() < 0.12
        if isinstance(chosen, _Task):
            is_fault |= has_faults and chosen.step_id.startswith("undo") and rng.random() < 0.2
            await self._finish(
                chosen, rng.choice(list[Outcome](["fail", "crash"])) if is_fault else "complete"
            )
            return chosen.step_id == "more"
        await self._answer(*chosen, is_refused=is_fault)
        return False

    async def _answer(self, run: LinkedRun, step_id: str, *, is_refused: bool) -> None:
        if step_id == "inbox":
            await self._send(run)
            return
        assert "code" not in await self._post(run, f"steps/{step_id}/{'refuse' if is_refused else 'approve'}")
        if not is_refused:
            self._approved.add((run.id, step_id))

    async def _release(self) -> None:
        if self._may_be_paused:
            self._is_paused = self._may_be_paused = False
            await self._post(self._rng.choice(self._list_names()), "resume")
        else:
            assert self._version == "unfit", "An open run waits for a task, a person or a version."
            await self._deploy(self._rng.choice(["first", "wider"]))

    async def _finish(self, task: _Task, outcome: Outcome) -> None:
        del self._tasks[task.id]
        self._record(task, outcome)
        await self._engine.finish(task.id, outcome, self.root.build_result(task.run.place, task.step_id))

    def _record(self, task: _Task, outcome: str) -> None:
        self.trace.append(f"{outcome} {task.job} {task.element}")
        ledger = self._ledger
        if task.step_id.startswith("act") and outcome != "fail":
            ledger.record(task.job, task.key, has_effect=outcome == "complete" or self._rng.random() < 0.7)
        elif task.step_id.startswith("undo_act") and outcome == "complete":
            ledger.undo(task.key)
        elif task.step_id.startswith("undo_call") and outcome == "complete":
            path = self._get_undone_path(task)
            for key, job in list(ledger.possible.items()):
                if job.step_id.startswith(path) and not self._is_owed(job, below=path):
                    ledger.undo(key)

    def _get_undone_path(self, undo: _Task) -> str:
        return undo.run.place.build_child_path(undo.step_id.removeprefix("undo_"), undo.element)

    def _list_levels(self, job: Job) -> list[tuple[Place, str]]:
        """Return the steps that lead to an effect, from that of the root to the task's own."""
        place, step_id = _locate(job)
        return [*place.list_callers(), (place, step_id)]

    def _is_owed(self, job: Job, below: str = "") -> bool:
        levels = [level for level in self._list_levels(job) if level[0].path.startswith(below)]
        return any(f"undo_{step_id}" in self._find_latest(place).owed_undos for place, step_id in levels)

    def _list_names(self) -> list[LinkedRun]:
        """Return the runs by which a request can name the root. In a chain, any run will do."""
        return self._list_runs("") if self.root.rounds > 1 else [self._last]

    async def _disturb(self) -> None:
        """Make a request before the engine has seen the last move, or just as it acts on that."""
        rng = self._rng
        root = rng.choice(self._list_names())
        opened = [run for run in self._runs.values() if run.is_open]
        run = rng.choice(opened)
        requests: list[Callable[[], Awaitable[None]]] = [
            lambda: self._cancel(root),
            lambda: self._time_out(run),
        ]
        if self._server:
            requests.append(lambda: self._pause(root))
        if calls := run.list_running("call"):
            call = rng.choice(calls)
            requests.append(lambda: self._time_out_children(run, call))
        if run.place.path:
            requests.append(lambda: self._cancel(run))
        if "inbox" in self.root.find_workflow(run.place).jobs:
            named = rng.choice([each for each in self._runs.values() if each.chain_id == run.chain_id])
            requests += [lambda: self._send(named)] * 3
        if stale := [each for each in self._list_approved() if not each[0].is_open]:
            ended, step_id = rng.choice(stale)
            await self._post(ended, f"steps/{step_id}/approve")  # It must not count again.
        if self._server and self.root.rounds > 1 and rng.random() < 0.3:
            await self._deploy(rng.choice(["unfit", "unfit", "wider"]))
        if self._server and rng.random() < 0.3:
            self._server.replace_workflow(run.id)
        request = rng.choice(requests)
        if rng.random() < 0.5:
            await request()
        elif self._server:
            self.trace.append("race")
            await self._server.race(request)
        else:
            self.trace.append("advance")
            await self._engine.advance()
            await request()

    def _list_approved(self) -> list[tuple[LinkedRun, str]]:
        steps = ((run, step_id) for run in self._runs.values() for step_id in sorted(run.steps))
        return [(run, step_id) for run, step_id in steps if (run.id, step_id) in self._approved]

    async def _time_out(self, run: LinkedRun) -> None:
        self.trace.append(f"time out {run.place}")
        await self._engine.time_out(run.id)
        self._is_paused &= bool(run.place.path)  # That of the root may end the pause.

    async def _time_out_children(self, run: LinkedRun, step_id: str) -> None:
        self.trace.append(f"time out the children of {run.place} {step_id}")
        await self._engine.time_out_children(run.id, step_id)

    async def _deploy(self, version: str) -> None:
        self.trace.append(f"deploy {version}")
        self._version = version
        await self._save(self.root)

    async def _cancel(self, run: LinkedRun) -> None:
        outcome = (await self._post(run, "cancel")).get("outcome")
        self._is_paused = False  # It may end the pause.
        if outcome and not run.place.path:
            await self._load_runs()
            self._is_cancelled |= outcome == "cancelled"
            self._last_round = self._last_round or self._last.place.round

    async def _pause(self, run: LinkedRun) -> None:
        if "code" not in await self._post(run, "pause"):
            self._may_be_paused = True
            # A request to stop ends the pause once it has been decided.
            self._is_paused = self._last_round is None and self._last.cancellation != "pending"

    async def _send(self, run: LinkedRun) -> None:
        assert run.chain_id
        sent = self._sent[run.chain_id]
        for _ in range(self._rng.randint(1, 2)):
            value = self._rng.choice(sent) if sent and self._rng.random() < 0.3 else f"v{len(sent)}"
            answer = await self._post(run, "steps/inbox/send", value=value, key=value)
            if value in sent:
                assert answer.get("changed") is False, "A repeated message counts once."
            elif answer.get("changed"):
                sent.append(value)
            else:
                await self._load_runs()
                is_open = any(each.is_open for each in self._runs.values() if each.chain_id == run.chain_id)
                assert not is_open, "A chain takes values for as long as it goes on."

    async def _check_start(self, task: _Task) -> None:
        place = task.run.place
        drawn = self.root.find_workflow(place)
        if task.step_id.startswith("undo_"):
            self._check_undo(task, drawn)
            return
        run = task.run
        assert not run.has_timed_out, "Only undos start after a timeout."
        for level, step_id in reversed(self._list_levels(task.job)):
            assert run.place == level, "A child belongs to the run that gave it its input."
            needed = {(run.id, each) for each in self.root.find_workflow(level).list_approvals(step_id)}
            assert needed <= self._approved, "This run and its ancestors got their own approvals."
            root = run
            run = self._runs.get(run.parent_id or run.id, run)
        assert not self._is_paused, "No task starts anywhere in a paused family."
        assert not self._is_cancelled or self._has_started_pivot, "Only undos start after a cancellation."
        assert root.place.round <= (self._last_round or self.root.rounds), "A cancelled chain does not go on."
        self._has_started_pivot |= bool(drawn.jobs[task.step_id].get("pivot"))
        if task.step_id == "more" and "inbox" in drawn.jobs:
            self._read[task.run.id] = await self._engine.read_argument(task.id)
        if not task.step_id.startswith("act"):
            return
        is_repeated = self._ledger.possible.get(task.key) == task.job  # The service ignores it.
        if f"undo_{task.step_id}" in drawn.jobs or not is_repeated:
            assert task.key not in self._ledger.possible, "Each effect has its own key."
            self._ledger.check_start(task.job, task.key)
        if not place.path and root.is_next_run:
            version = await self._engine.read_argument(task.id)
            assert version == self._versions[root.id] != "unfit", "A next run takes the current version."

    def _check_undo(self, task: _Task, drawn: Drawn) -> None:
        undone = task.step_id.removeprefix("undo_")
        if child := drawn.children.get(undone):
            path = self._get_undone_path(task)
            below = [run for run in self._runs.values() if run.place.path.startswith(path)]
            assert not any(run.is_open for run in below), "A parent undoes its step after its children."
            has_completed = any(run.status == "completed" for run in self._list_runs(path))
            assert has_completed or not child.has_undos, "A saga that fails is undone only by its own undos."
        else:
            effect = self._ledger.possible.get(task.key)
            assert effect, "Only a possible effect is undone, and once."
            assert _locate(effect) == (task.run.place, undone)

    def _check_end(self) -> None:
        assert not (self._is_cancelled and self._last.status == "completed"), "A cancelled run stops."
        timed_out = [run for run in self._runs.values() if run.has_timed_out]
        assert all(run.status != "completed" for run in timed_out), "A run that has timed out stops."
        successors = Counter((run.previous_id, run.place) for run in self._runs.values() if run.is_next_run)
        assert successors == {
            (run.id, Place(run.place.path, run.place.round + 1)): 1
            for run in self._runs.values()
            if run.status == "completed"
            and run.id not in self._compensations
            and run.place.round < self.root.find_workflow(run.place).rounds
        }, "Each run that has returned an input, and completed, has one next run."
        for job in self._ledger.standing.values():
            assert not self._is_due(job) or self._is_owed(job), f"{job} is undone, or shown as owed."
        for run in self._list_runs(""):
            if run.status == "completed":
                self._check_whole(run.place)

    def _is_due(self, job: Job) -> bool:
        """Return whether an effect is under an undo, and its run or the child in between did not complete."""
        is_abandoned = False
        for place, step_id in reversed(self._list_levels(job)):
            is_abandoned |= self._find_latest(place).status != "completed"
            if is_abandoned and f"undo_{step_id}" in self.root.find_workflow(place).jobs:
                return True
            is_abandoned = self._list_runs(place.path)[-1].status != "completed"
        return False

    def _check_whole(self, place: Place) -> None:
        """Check that a completed run and its children have had all their effects."""
        drawn = self.root.find_workflow(place)
        standing = [_locate(job) for job in self._ledger.standing.values()]
        for step_id, step in drawn.jobs.items():
            if step_id.startswith("act"):
                assert standing.count((place, step_id)) == 1, f"{place} has had the effect {step_id} once."
            if not (child := drawn.children.get(step_id)) or "unless" in step:
                continue
            for element in drawn.list_elements(step_id):
                path = place.build_child_path(step_id, element)
                assert self._list_runs(path), f"The child {path} is not lost."
                if "tolerance" not in step or self._list_runs(path)[-1].status == "completed":
                    for number in range(child.rounds):
                        self._check_whole(Place(path, number + 1))

    async def _check_values(self) -> None:
        for chain_id, sent in self._sent.items():
            received: dict[Place, str] = {}
            for run in (run for run in self._runs.values() if run.chain_id == chain_id):
                value = await self._engine.read_received(run.id, "inbox")
                assert self._read.get(run.id, value) == value, "A task gets the value that its run shows."
                if value is not None:
                    assert received.setdefault(run.place, value) == value, "A rerun keeps its value."
            unread = await self._engine.list_unread(chain_id)
            assert [*received.values(), *unread] == sent, "Each value is received once, in order, or unread."
