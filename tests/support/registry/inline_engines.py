"""Lets the random cases play against the engine of the pytest fixture, in place of its task runner.

Only permissions and retention are restated here, because a test has neither.
"""

import asyncio
from contextlib import suppress
from dataclasses import asdict
from typing import Any
from uuid import UUID, uuid4

import tests.support.work.step_tasks  # noqa: F401  # It declares the task of the drawn steps.
from runlane.core.errors import Forbidden
from runlane.registry.definitions.permission import check_cancel_permission
from runlane.registry.lifecycle.states import RunStatus
from runlane_sdk import ApiError, CancelOutcome
from runlane_sdk._engine.arguments import ResultRef
from runlane_sdk._engine.job_specs import TASK_FAILED, TASK_SKIPPED
from runlane_sdk.testing import InlineQueue, _runs
from runlane_sdk.testing._api import InlineApi
from runlane_sdk.testing._starts import read_definition
from runlane_sdk.testing._states import list_unknown_jobs
from runlane_sdk.testing._store import RunStore
from runlane_sdk.testing._tasks import JobTask, list_tasks, read_results
from tests.support.registry.linked_cases import LinkedRun, StartedTask
from tests.support.registry.step_cases import ELEMENTS, Ending, Job, Outcome, Rerun, State

_FAILURES = {"skip": TASK_SKIPPED, "fail": TASK_FAILED, "crash": TASK_FAILED}


class HeldTasks:
    """The fixture's engine with a worker that starts every task, and ends it only when it is told to."""

    def __init__(self) -> None:
        clock = InlineQueue(asyncio.run)
        clock.freeze_time()
        self.store = RunStore(clock)
        self.api = InlineApi(self.store, run_task=lambda _: False)

    def claim(self) -> list[JobTask]:
        """Advance the runs, start their tasks, and return all that are running."""
        self.api.advance()
        tasks = [task for run in self.store.open_runs for task in list_tasks(run)]
        for task in tasks:
            if task.job.status is _runs.JobStatus.PENDING:
                task.job.start_attempt()
        return tasks

    def finish(self, job: _runs.Job, outcome: Outcome, result: object) -> None:
        if outcome == "complete":
            job.end_attempt(_runs.Outcome(value=result))
        else:
            job.end_attempt(_runs.Outcome(_FAILURES[outcome], outcome), had_no_effect=outcome != "crash")

    def post(self, path: str, **body: object) -> Any:
        """Return a response's JSON, which has a `code` if the request was refused for a conflict."""
        try:
            return self.api.change(f"/v1/{path}", body)
        except ApiError as error:
            if error.status != 409:
                raise
            return {"code": error.code}

    def require(self, path: str, **body: object) -> Any:
        return self.api.change(f"/v1/{path}", body)

    def time_out(self, run: _runs.InlineRun) -> None:
        with suppress(ApiError):  # It is too late.
            self.api.time_out(run, None)


class InlineEngine:
    """An `Engine` for `Case`."""

    def __init__(self, held: HeldTasks | None = None) -> None:
        self._held = held or HeldTasks()
        self._runs: list[_runs.InlineRun] = []
        self._running: dict[Job, _runs.Job] = {}
        self._has_expired = False

    @property
    def _run(self) -> _runs.InlineRun:
        return self._runs[-1]

    def _follow(self, answer: Any) -> None:
        self._runs.append(self._held.store.get_run(answer["run_id"]))

    async def start(self, jobs: dict[str, Any], *, reuse: bool = False) -> None:
        definition = {"name": "t", "key": str(uuid4()), "reuse": reuse, "jobs": jobs}
        self._held.store.definitions["t"] = read_definition(definition)
        self._follow(self._held.require("runs", definition="t"))

    async def start_again(self) -> InlineEngine:
        newer = InlineEngine(self._held)
        newer._follow(self._held.require("runs?reuse=false", definition="t"))
        return newer

    async def settle(self) -> State:
        self._held.claim()
        run = self._run
        keys = {}
        self._running = {}
        for step in run.steps.values():
            for job in step.list_jobs(_runs.JobStatus.IN_PROGRESS):
                name = Job(step.id, job.spec.get("position") or 0)
                self._running[name] = job
                keys[name] = step.get_key(job) if step.definition.task else ""
        statuses = {step.id: step.status for step in run.steps.values()}
        loose = run.loose_ends
        return State(
            RunStatus(run.status),
            statuses,
            keys,
            loose.owed_undos,
            loose.held_undos,
            loose.unknown_pivots,
            run.cancellation,
        )

    async def finish(self, job: Job, outcome: Outcome) -> None:
        step = self._run.steps[job.step_id]
        if step.definition.task:
            self._held.finish(self._running[job], outcome, ELEMENTS)
        elif outcome == "crash" or step.definition.tool_id == "receive":
            self._held.api.time_out(self._run, step)
        else:
            verb = "approve" if outcome == "complete" else "refuse"
            self._held.require(f"runs/{self._run.id}/steps/{step.id}/{verb}")

    async def send(self, step_id: str, value: int) -> Any:
        return self._held.post(f"runs/{self._run.id}/steps/{step_id}/send", value=value).get("code")

    async def cancel(self, late: Ending | None, *, is_writer: bool) -> tuple[CancelOutcome, list[str]]:
        if late:
            await self.finish(*late)
        answer = self._held.post(f"runs/{self._run.id}/cancel")
        if answer.get("code") == "run.finishing":
            return CancelOutcome.TOO_LATE, []
        return CancelOutcome(answer["outcome"]), answer["clean_up"]

    async def time_out(self, late: Ending | None) -> None:
        if late:
            await self.finish(*late)
        self._held.time_out(self._run)

    async def cancel_part(self, part: str | Job, *, is_writer: bool) -> bool:
        step = self._run.steps[part if isinstance(part, str) else part.step_id]
        try:
            check_cancel_permission(step.id, step.definition.tool_id, may_enqueue=is_writer)
        except Forbidden:
            return False
        if isinstance(part, str):
            self._held.require(f"runs/{self._run.id}/steps/{part}/cancel")
        else:
            self._held.require(f"jobs/{self._running[part].id}/cancel")
        return True

    async def settle_undo(self, step_id: str) -> None:
        self._held.require(f"runs/{self._run.id}/steps/{step_id}/settle", reason="Taken back by hand")

    async def record(self, job: Job, *, took_effect: bool) -> None:
        newest = (jobs[0] for jobs in list_unknown_jobs(self._run, job.step_id))
        self._held.require(
            f"runs/{self._run.id}/steps/{job.step_id}/settle",
            reason="I asked",
            took_effect=took_effect,
            result=ELEMENTS if took_effect else None,
            job=next(each.id for each in newest if (each.spec.get("position") or 0) == job.element),
        )

    async def rerun(self, request: Rerun) -> Any:
        if self._has_expired:
            return "run.pruned"
        answer = self._held.post(f"runs/{self._run.id}/rerun", **asdict(request))
        if "run_id" in answer:
            self._follow(answer)
        return answer.get("code")

    async def rerun_earlier(self, number: int) -> Any:
        return self._held.post(f"runs/{self._runs[number].id}/rerun", confirmed=True).get("code")

    async def expire(self, *, includes_latest: bool) -> set[bool]:
        loose = self._run.loose_ends
        is_needed = self._run.is_open or loose.owed_undos or loose.unknown_pivots
        self._has_expired = includes_latest and not is_needed
        return {not self._has_expired}


class InlineLinkedEngine:
    """A `LinkedEngine` for `LinkedCase`."""

    def __init__(self) -> None:
        self.held = HeldTasks()
        self._store = self.held.store
        self._tasks: dict[UUID, JobTask] = {}

    async def save(self, name: str, jobs: dict[str, Any], **fields: object) -> None:
        self._store.definitions[name] = read_definition({"name": name, "jobs": jobs, **fields})

    async def start(self, name: str, **values: object) -> None:
        self.held.require("runs", definition=name, input=values)

    async def advance(self) -> None:
        self.held.api.advance()

    async def claim(self) -> list[StartedTask]:
        self._tasks = {task.job.id: task for task in self.held.claim()}
        return [
            StartedTask(
                task.job.id,
                task.run.id,
                task.step.id,
                task.job.spec.get("position") or 0,
                task.step.get_key(task.job),
            )
            for task in self._tasks.values()
        ]

    async def read_argument(self, task_id: UUID) -> Any:
        task = self._tasks[task_id]
        value = task.run.program.arguments.bind_job(task.step.id, task.job.spec, task.job.subject_id)["value"]
        return read_results(task, value.step_id)[0].value if isinstance(value, ResultRef) else value

    async def finish(self, task_id: UUID, outcome: Outcome, result: object) -> None:
        self.held.finish(self._tasks[task_id].job, outcome, result)

    async def post(self, run_id: UUID, verb: str, **body: object) -> Any:
        return self.held.post(f"runs/{run_id}/{verb}", **body)

    async def time_out(self, run_id: UUID) -> None:
        self.held.time_out(self._store.get_run(run_id))

    async def time_out_children(self, run_id: UUID, step_id: str) -> None:
        run = self._store.get_run(run_id)
        self.held.api.time_out(run, run.steps[step_id])

    async def list_runs(self) -> list[LinkedRun]:
        return [
            LinkedRun(
                id=run.id,
                parent_id=run.links.parent.id if run.links.parent else None,
                chain_id=run.links.chain.id if run.links.chain else None,
                previous_id=run.links.previous_id,
                is_next_run=bool(run.links.previous_id and not run.earlier_runs),
                input=run.program.input,
                status=run.status,
                cancellation=run.cancellation,
                has_timed_out=run.timeout is not None,
                steps={step.id: step.status.value for step in run.steps.values()},
                **asdict(run.loose_ends),
            )
            for run in self._store.runs.values()
        ]

    async def read_received(self, run_id: UUID, step_id: str) -> Any:
        return self._store.get_run(run_id).steps[step_id].value

    async def list_unread(self, chain_id: UUID) -> list[Any]:
        chain = self._store.get_run(chain_id).links.chain
        assert chain
        return [each.value for each in chain.unread]
