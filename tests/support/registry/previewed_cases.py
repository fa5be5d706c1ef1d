"""A `LinkedCase` in which a person previews cancellations and reruns, and then leaves the runs alone."""

from dataclasses import dataclass, field
from random import Random
from typing import Any, Final, override
from uuid import UUID

from tests.support.registry.linked_cases import LinkedCase, LinkedRun, _Task
from tests.support.registry.manual_runs import Flow
from tests.support.registry.server_engines import FlowLinkedEngine
from tests.support.registry.step_cases import Outcome

_TASKS: Final = ("act", "plan", "more", "undo")
_CALLS: Final = ("finish", "run", "repeat", "compensate")
_FULFILLED: Final = (None, "success", "approval")
"""The provisos that hold when every attempt succeeds and every approval is given."""

_TABLES: Final = ("job_histories", "run_steps", "jobs", "work_items", "sent_values", "commands", "outbox")


async def fingerprint(flow: Flow) -> list[str]:
    """Return a digest of each table that an action on a run can change."""
    statement = "SELECT md5(string_agg(t::text, '' ORDER BY t::text)) FROM {} t"
    return [await flow.runs.api.pool.fetchval(statement.format(table)) for table in _TABLES]


@dataclass
class _Promise:
    """A confirmed plan, and the tasks that have completed since then."""

    path: str
    """That of the run's place."""
    steps: list[dict[str, Any]]
    earlier_runs: set[UUID]
    done: set[str] = field(default_factory=set)

    def select(self, *effects: str, only_if: tuple[str | None, ...] = ()) -> set[str]:
        steps = (step for step in self.steps if step["effect"] in effects)
        paths = {step["path"] for step in steps if not only_if or step["only_if"] in only_if}
        return {path for path in paths if path.rpartition("/")[2].startswith(_TASKS)}


class PreviewedCase(LinkedCase):
    """Compares the tasks that complete after an action with those that its preview has named."""

    def __init__(self, rng: Random, flow: Flow) -> None:
        super().__init__(rng, FlowLinkedEngine(flow))
        self._flow = flow
        self._promise: _Promise | None = None
        self._completed: set[object] = set()
        self.compared = 0

    @override
    async def _post(self, run: LinkedRun, verb: str, **body: object) -> Any:
        if verb not in ("cancel", "rerun"):
            return await super()._post(run, verb, **body)
        await self._engine.advance()
        await self._load_runs()
        before = await fingerprint(self._flow)
        plan = await self._engine.post(run.id, f"{verb}/preview", **body)
        assert await fingerprint(self._flow) == before, "A preview changes nothing."
        self.trace.append(f"preview: {plan.get('code') or plan['lines']}")
        answer = await super()._post(run, verb, **body, shown=plan.get("shown"))
        assert answer.get("code") == plan.get("code"), "An action is refused exactly if its preview is."
        if plan.get("steps") and (verb == "cancel" or self._rng.random() < 0.7):
            self._promise = _Promise(run.place.path, plan["steps"], set(self._runs))
        return answer

    @override
    async def _move(self, *, has_faults: bool) -> bool:
        is_repeating = await super()._move(has_faults=has_faults and not self._promise)
        if has_faults and not self._promise and self._rng.random() < 0.1:
            await self._cancel(self._last)
        return is_repeating

    @override
    async def _disturb(self) -> None:
        if not self._promise:
            await super()._disturb()

    @override
    async def _finish(self, task: _Task, outcome: Outcome) -> None:
        work = task.job, task.element
        if self._promise and task.run.place.path.startswith(self._promise.path):
            self._check_task(self._promise, task, is_again=work in self._completed)
        if outcome == "complete":
            self._completed.add(work)
        await super()._finish(task, outcome)

    def _check_task(self, promise: _Promise, task: _Task, *, is_again: bool) -> None:
        depth = promise.path.count("/")
        names = [step_id for _, step_id in task.run.place.list_callers()][depth:]
        path = "/".join([*names, task.step_id])
        run = task.run
        for level in reversed(range(len(names) + 1)):
            if run.is_next_run and run.id not in promise.earlier_runs and run.status != "cancelled":
                loop = "/".join([*names[:level], "more"])
                assert loop in promise.select("loop"), f"The plan says that {loop} repeats."
                return
            run = self._runs.get(run.parent_id or run.id, run)
        expected = promise.select(*_CALLS, only_if=(*_FULFILLED, "unless", "input"))
        assert path in expected, f"{path} is in the plan."
        if task.step_id.startswith("undo"):
            assert path in promise.select("compensate"), f"{path} is shown as a compensation."
        elif is_again:
            assert path in promise.select("repeat", "finish"), f"{path} is shown as repeated."
        promise.done.add(path)

    @override
    async def _play_runs(self, *, has_faults: bool) -> None:
        await super()._play_runs(has_faults=has_faults)
        if promise := self._promise:
            missing = promise.select(*_CALLS, only_if=_FULFILLED) - promise.done
            assert not missing, f"The plan's steps run, but {missing} did not."
            self.compared += 1
        self._promise = None
