"""The two engines that play `deployment_cases`: one in this process, and one on real servers."""

import json
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from types import ModuleType
from typing import Any
from unittest.mock import patch
from uuid import UUID, uuid4

from runlane.registry.compatibility.step_fit import Code, JobRef, RunData, RunFit, StoredResult
from runlane.work.declared_types import Misfit
from runlane.work.task_versions import TaskVersion
from runlane_sdk._engine.arguments import RunArguments, split_results
from runlane_sdk._engine.definitions.inputs import validate_against_schema
from runlane_sdk._engine.input_types import InputValidation
from runlane_sdk._engine.linked_runs import PassedInput
from runlane_sdk._transport.protocol import AttemptRequest
from runlane_sdk.handlers import WorkHandler
from runlane_sdk.runner.child import _describe_kind, _describe_types
from runlane_sdk.runner.step_payloads import read_step_payload
from runlane_sdk.steps import ADAPT_STEP, GET_JOB_RESULTS, GET_JOB_SOURCES, JobResult, JobSources
from runlane_sdk.workflows import DECLARED
from tests.support.registry.deployment_cases import Call
from tests.support.registry.deployments import Shop
from tests.support.registry.drawn_versions import IMPORTS, UNDO
from tests.support.waiting import until

_MODULE = "drawn_shop"


@dataclass
class _InlineRun:
    data: RunData
    validation: InputValidation
    results: dict[str, JobResult] = field(default_factory=dict)
    calls: list[Call] = field(default_factory=list)
    is_mixed: bool = False
    is_cancelled: bool = False


class InlineEngine:
    """Stands for the server's storage. `RunFit` decides, and the SDK restores values with real classes."""

    def __init__(self) -> None:
        self._modules: dict[int, ModuleType] = {}
        self._releases: dict[str | None, Code] = {}
        self._runs: dict[str, _InlineRun] = {}
        self._current = 0
        self._calls: list[Call] = []

    @classmethod
    @contextmanager
    def open(cls) -> Iterator[InlineEngine]:
        with patch.dict(DECLARED), patch.dict(WorkHandler.by_name):
            try:
                yield cls()
            finally:
                sys.modules.pop(_MODULE, None)

    async def deploy(self, number: int, sources: Mapping[str, str]) -> set[tuple[str, str]]:
        module = sys.modules[_MODULE] = self._modules[number] = ModuleType(_MODULE)
        vars(module)["record"] = lambda step, arguments: self._calls.append((number, step, arguments))
        exec(IMPORTS + "".join(sources.values()), vars(module))  # noqa: S102
        workflows = {name: getattr(module, name) for name in sources}
        released_at = datetime.fromtimestamp(number, UTC)
        tasks = {
            each.kind.name: TaskVersion(_describe_types(each, _describe_kind(each)), str(number), released_at)
            for workflow in workflows.values()
            for each in workflow.list_handlers()
        }
        self._releases[str(number)] = Code(
            {name: each.spec.definition for name, each in workflows.items()}, tasks
        )
        return await self.roll_back(number)

    async def roll_back(self, number: int) -> set[tuple[str, str]]:
        self._current = number
        sys.modules[_MODULE] = self._modules[number]
        return {(key, step) for key, run in self._runs.items() for step, _ in self._judge(run).list_misfits()}

    @property
    def releases(self) -> Mapping[str | None, Code]:
        return self._releases

    def _judge(self, run: _InlineRun) -> RunFit:
        return RunFit(run.data, self._releases[str(self._current)], self._releases)

    async def start(self, workflow: str, values: dict[str, Any]) -> str:
        return self._start(workflow, PassedInput(values, InputValidation()))

    def _start(self, workflow: str, given: PassedInput) -> str:
        release = str(self._current)
        definition = self._releases[release].workflows[workflow]
        values = validate_against_schema(definition["input_schema"], given.values)
        data = RunData(
            definition, release, values, list(definition["jobs"]), is_looping="repeat" in definition
        )
        run_id = str(uuid4())
        self._runs[run_id] = _InlineRun(data, given.validation)
        return run_id

    async def approve(self, run_id: str, step: str) -> None:
        _close_step(self._runs[run_id], f"before_{step}")

    async def cancel(self, run_id: str) -> None:
        run = self._runs[run_id]
        run.is_cancelled = True
        run.data = replace(
            run.data, remaining=[each for each in run.data.remaining if each == UNDO], is_looping=False
        )

    async def settle(self, run_id: str, step: str) -> bool:
        run = self._runs[run_id]
        data = run.data
        subject_id = UUID(run_id)
        sources = JobSources(
            definition=dict(data.definition),
            input=dict(data.input or {}),
            validation=run.validation,
            step_id=step,
            subject_id=subject_id,
            spec={},
        )
        answers = {GET_JOB_SOURCES.name: GET_JOB_SOURCES.result.encode(sources)}
        if run.is_mixed or data.release != str(self._current):
            fit = self._judge(run)
            try:
                adaptation, added = fit.adapt(step, JobRef(subject_id, {}))
            except Misfit:
                return False
            answers[ADAPT_STEP.name] = ADAPT_STEP.result.encode(adaptation)
            run.is_mixed |= bool(added) or fit.has_other_types(step)
            run.data = replace(data, added_defaults={**data.added_defaults, step: added})
        self._execute(run, sources, answers)
        return True

    def _execute(self, run: _InlineRun, job: JobSources, answers: Mapping[str, str]) -> None:
        def call(function: str, arguments: str) -> str:
            if function == GET_JOB_RESULTS.name:
                return GET_JOB_RESULTS.result.encode([run.results[json.loads(arguments)[0]]])
            return answers[function]

        workflow = getattr(self._modules[self._current], job.definition["name"])
        task = workflow.steps[job.step_id].task
        bound = RunArguments(job.definition, job.input, lambda _: task.kind.spec).bind(job.step_id)
        payload, results = split_results(bound)
        request = AttemptRequest(
            id=uuid4(),
            workspace_id=uuid4(),
            kind=task.kind.name,
            payload=json.dumps(payload),
            attempt=1,
            signature=job.definition["jobs"][job.step_id]["signature"],
            needs_adaptation=ADAPT_STEP.name in answers,
            results=results,
        )
        parsed, _ = read_step_payload(task, request, call, workflow)
        self._calls = run.calls
        returned = task._function(**{name: getattr(parsed, f"arg_{name}") for name in task.parameters})
        value, snapshot = task.result_type.dump_result(returned)
        run.results[job.step_id] = JobResult(subject_id=job.subject_id, value=value, snapshot=snapshot)
        stored = StoredResult(job.subject_id, value, release=str(self._current), task=task.kind.name)
        run.data = replace(run.data, results={**run.data.results, job.step_id: [stored]})
        _close_step(run, job.step_id)

    async def finish(self, run_id: str) -> tuple[str, str | None]:
        run = self._runs[run_id]
        run.data = replace(run.data, remaining=[], is_looping=False)
        next_id = None
        if (result := run.results.get("renew")) and result.value:
            given = PassedInput.from_result(result.value, result.snapshot, is_typed=True)
            next_id = self._start(run.data.definition["name"], given)
        return "cancelled" if run.is_cancelled else "completed", next_id

    def list_calls(self, run_id: str) -> list[Call]:
        return self._runs[run_id].calls


def _close_step(run: _InlineRun, step: str) -> None:
    run.data = replace(run.data, remaining=[each for each in run.data.remaining if each != step])


_RECORD = """
def record(step, arguments):
    note(str(current_step().run_id), step, arguments)
"""
_STEP = """
SELECT s.closed_at IS NOT NULL AS has_ended, s.status, w.failures, d.last_error,
  w.status = 'runnable' AND w.refused_by && ARRAY(
    SELECT worker FROM worker_releases m JOIN release_workers USING (worker)
    WHERE m.release = 'shop@' || $3 AND live_until > now()) AS is_refused
FROM run_steps s LEFT JOIN jobs j USING (run_id, step_id) LEFT JOIN work_items w ON w.id = j.work_item_id
LEFT JOIN work_item_details d ON d.item_id = w.id
WHERE s.run_id = $1 AND s.step_id = $2
"""
_ENDING = """
SELECT status, (SELECT id::text FROM job_histories WHERE previous_id = $1) FROM job_histories
WHERE id = $1 AND closed_at IS NOT NULL
"""


class ServerEngine:
    """Deploys each release to a real queue worker, after it has stopped the one before."""

    def __init__(self, shop: Shop) -> None:
        self._shop = shop
        self._current = ""

    async def deploy(self, number: int, sources: Mapping[str, str]) -> set[tuple[str, str]]:
        source = IMPORTS + _RECORD + "".join(sources.values())
        stranded = await self._shop.list_stranded(source)
        self._current = str(number)
        await self._shop.replace(self._current, source)
        return {(each["run_id"], each["step_id"]) for each in stranded}

    async def roll_back(self, number: int) -> set[tuple[str, str]]:
        self._current = str(number)
        await self._shop.stop()
        done = await self._shop.runs.post("releases/rollback", application="shop", to=self._current)
        await self._shop.serve(self._current)
        return {(each["run_id"], each["step_id"]) for each in done["check"]["stranded"]}

    async def start(self, workflow: str, values: dict[str, Any]) -> str:
        return await self._shop.start(workflow, "", **values)

    async def approve(self, run_id: str, step: str) -> None:
        await self._shop.approve(run_id, f"before_{step}")

    async def cancel(self, run_id: str) -> None:
        await self._shop.runs.post(f"runs/{run_id}/cancel")

    async def settle(self, run_id: str, step: str) -> bool:
        state: dict[str, Any] = {}

        async def has_settled() -> bool:
            state.update((await self._shop.pool.fetch(_STEP, UUID(run_id), step, self._current))[0])
            assert not state["failures"], state
            return bool(state["has_ended"] or state["is_refused"])

        await until(has_settled, poll_s=0.1)
        assert state["is_refused"] or state["status"] == "completed", state
        return not state["is_refused"]

    async def finish(self, run_id: str) -> tuple[str, str | None]:
        await until(lambda: self._shop.pool.fetchrow(_ENDING, UUID(run_id)), poll_s=0.1)
        ((status, next_id),) = await self._shop.pool.fetch(_ENDING, UUID(run_id))
        return status, next_id

    def list_calls(self, run_id: str) -> list[Call]:
        effects = self._shop.effects
        return [(int(version), step, arguments) for version, own, step, arguments in effects if own == run_id]
