# ruff: noqa: S608  # SQL interpolates only constants.
"""A sample of the step graph's random cases, on Temporal, the work queue and the API."""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import asdict, replace
from random import Random
from typing import Any
from uuid import UUID, uuid4

import pytest

from runlane.db import commands
from runlane.db.connection import Connection
from runlane.registry.automation.timeouts import fail_run
from runlane.registry.lifecycle.states import RunStatus, StepStatus
from runlane.registry.runs.cancel import cancel_run
from runlane.registry.runs.lookups import lock_run
from runlane.registry.runs.run_states import load_state
from runlane.work.applications import register_kinds
from runlane.work.claims import claim_items
from runlane.work.model import ClaimRef
from runlane.work.states import SKIPPED
from runlane_sdk import CancelOutcome, Client, PermanentError, RunHandle, Skip, current_step, task
from runlane_sdk._engine.cancellation import list_unwanted
from runlane_sdk._engine.start_conditions import ready_steps, unreachable_steps
from runlane_sdk.testing import InlineQueue, runlane_event_loop, runlane_queue  # noqa: F401
from tests.support.api_harness import ApiHarness, Caller, assert_problem
from tests.support.registry.manual_runs import Flow, expire_runs
from tests.support.registry.run_harness import RunHarness
from tests.support.registry.step_cases import ELEMENTS, Case, Ending, Job, Outcome, Rerun, State, draw_jobs
from tests.support.registry.step_model import ModelEngine
from tests.support.registry.task_steps import CLAIM, KINDS, Runs, lanes, read_key
from tests.support.waiting import until
from tests.support.work.work_queue_harness import QueueHarness

pytestmark = [pytest.mark.integration, pytest.mark.slow]

SEEDS = range(int(os.environ.get("STEP_CASES", "30")))

# While a workflow attends to a task, the job shows its start only later.
_IS_STARTED = """(j.status = 'in_progress' OR j.completed_at IS NULL AND EXISTS (
  SELECT FROM work_items WHERE (workspace_id, id, status) = (j.workspace_id, j.work_item_id, 'running')))"""
_UNSTARTED = f"""
SELECT count(*) FROM run_steps s WHERE run_id = $1 AND status = 'running' AND (
  SELECT bool_and({_IS_STARTED}) FROM jobs j
  WHERE (run_id, step_id) = ($1, s.step_id) AND completed_at IS NULL) IS NOT TRUE
"""
_RUNNING = f"""
SELECT id, work_item_id, step_id, tool_id, coalesce((spec ->> 'position')::int, 0) AS element FROM jobs j
WHERE run_id = $1 AND {_IS_STARTED}
"""
_HAS_ENDED = "SELECT completed_at IS NOT NULL FROM jobs WHERE id = $1"
_UNKNOWN_JOB = """
SELECT id FROM jobs WHERE run_id = ANY ($1) AND step_id = $2 AND is_outcome_unknown
  AND coalesce((spec ->> 'position')::int, 0) = $3 ORDER BY id DESC LIMIT 1
"""
_AGE = "UPDATE job_histories SET closed_at = closed_at - interval '200 days' WHERE id = ANY ($1)"
_REJUVENATE = "UPDATE job_histories SET closed_at = closed_at + interval '200 days' WHERE id = ANY ($1)"
_HAS_JOBS = """
SELECT jobs_pruned_at IS NULL AND (SELECT count(*) FROM jobs WHERE run_id = h.id)
  >= (SELECT sum(jobs_total) FROM run_steps WHERE run_id = h.id) AS has_jobs
FROM job_histories h WHERE id = ANY ($1)
"""
_FAILURES: dict[str, dict[str, Any]] = {
    "skip": {"reason": SKIPPED},
    "fail": {"had_no_effect": True},
    "crash": {"reason": "timeout"},
}


class RealEngine:
    """Plays a case through the API. `claimed` has the items that any engine's claim has taken."""

    def __init__(self, runs: Runs, analyst: Caller, claimed: dict[object, ClaimRef]) -> None:
        self._runs = runs
        self._analyst = analyst
        self._claimed = claimed
        self._queue = QueueHarness(runs.harness.pool, runs.harness.workspace_id)
        self._definition: dict[str, Any] = {}
        self._run_ids: list[str] = []
        self._running: dict[Job, Any] = {}

    @property
    def _run_id(self) -> str:
        return self._run_ids[-1]

    async def start(self, jobs: dict[str, Any], *, reuse: bool = False) -> None:
        self._definition = {"name": "t", "key": str(uuid4()), "reuse": reuse, "jobs": jobs}
        self._run_ids = [(await self._runs.post("runs", definition=self._definition))["run_id"]]

    async def start_again(self) -> "RealEngine":
        newer = RealEngine(self._runs, self._analyst, self._claimed)
        newer._run_ids = [(await self._runs.post("runs?reuse=false", definition=self._definition))["run_id"]]
        return newer

    async def settle(self) -> State:
        await until(self._is_settled)
        run = await self._runs.get(self._run_id)
        rows = await self._runs.api.pool.fetch(_RUNNING, self._run_id)
        self._running = {Job(row["step_id"], row["element"]): row for row in rows}
        return State(
            RunStatus(run["status"]) if run["closed_at"] else RunStatus.RUNNING,
            {step["step_id"]: StepStatus(step["status"]) for step in run["steps"]},
            {
                job: await read_key(self._runs, row["work_item_id"]) if row["work_item_id"] else ""
                for job, row in self._running.items()
            },
            run["owed_undos"],
            run["held_undos"],
            run["unknown_pivots"],
            run["cancellation"],
        )

    async def _is_settled(self) -> bool:
        async with self._runs.api.pool.acquire() as conn:
            async with conn.transaction():
                self._claimed |= {item.ref.id: item.ref for item in await claim_items(conn, CLAIM)}
            async with conn.transaction(isolation="repeatable_read"):
                run = await load_state(conn, UUID(self._run_id))
                if not run.has_open_steps:
                    closed = "SELECT closed_at FROM job_histories WHERE id = $1"
                    return bool(await conn.fetchval(closed, self._run_id))
                unwanted = list_unwanted(run.steps)
                return not (
                    ready_steps(run)
                    or unreachable_steps(run)
                    or not all(step.task and step.status is StepStatus.RUNNING for step in unwanted)
                    or await conn.fetchval(_UNSTARTED, self._run_id)
                )

    async def _end_item(self, job: Job, outcome: Outcome) -> None:
        item_id = self._running[job]["work_item_id"]
        await until(lambda: item_id in self._claimed)
        if outcome == "complete":
            await self._queue.complete(self._claimed[item_id], result=ELEMENTS)
        else:
            await self._queue.fail(self._claimed[item_id], **_FAILURES[outcome])

    async def finish(self, job: Job, outcome: Outcome) -> None:
        row = self._running[job]
        if row["work_item_id"]:
            await self._end_item(job, outcome)
        elif outcome == "crash" or row["tool_id"] == "receive":
            async with self._runs.api.pool.acquire() as conn, conn.transaction():
                await commands.nudge_runs(conn, [UUID(self._run_id)])
                await conn.execute("UPDATE jobs SET due_at = now() WHERE id = $1", row["id"])
        else:
            verb = "approve" if outcome == "complete" else "refuse"
            await self._runs.post(f"runs/{self._run_id}/steps/{job.step_id}/{verb}")
        await self._runs.harness.until(_HAS_ENDED, row["id"])

    async def _cancel(self, path: str, *, is_writer: bool) -> Any:
        caller = self._runs.caller if is_writer else self._analyst
        return await caller.http.post(f"/v1/{path}/cancel")

    async def _try(self, path: str, **body: object) -> Any:
        """Return a response's JSON, which has a `code` if the request was refused."""
        return (await self._runs.caller.http.post(f"/v1/runs/{path}", json=body)).json()

    async def send(self, step_id: str, value: int) -> Any:
        return (await self._try(f"{self._run_id}/steps/{step_id}/send", value=value)).get("code")

    @asynccontextmanager
    async def _before_copy(self, late: Ending | None) -> AsyncIterator[Connection]:
        """End a task while the run is locked, so that its job learns of that only after the block."""
        async with self._runs.api.pool.acquire() as conn, conn.transaction():
            await lock_run(conn, self._runs.caller.workspace_id, UUID(self._run_id))
            if late:
                await self._end_item(*late)
            yield conn
        if late:
            await self._runs.harness.until(_HAS_ENDED, self._running[late[0]]["id"])

    async def cancel(self, late: Ending | None, *, is_writer: bool) -> tuple[CancelOutcome, list[str]]:
        if late:
            async with self._before_copy(late) as conn:
                result = await cancel_run(conn, self._runs.caller.workspace_id, UUID(self._run_id))
            return result.outcome, list(result.clean_up) if result.outcome else []
        answer = (await self._cancel(f"runs/{self._run_id}", is_writer=is_writer)).json()
        if answer.get("code") == "run.finishing":
            return CancelOutcome.TOO_LATE, []
        return CancelOutcome(answer["outcome"]), answer["clean_up"]

    async def time_out(self, late: Ending | None) -> None:
        async with self._before_copy(late) as conn:
            await fail_run(conn, {"workspace": str(self._runs.caller.workspace_id), "run": self._run_id})

    async def cancel_part(self, part: str | Job, *, is_writer: bool) -> bool:
        if isinstance(part, str):
            response = await self._cancel(f"runs/{self._run_id}/steps/{part}", is_writer=is_writer)
        else:
            response = await self._cancel(f"jobs/{self._running[part]['id']}", is_writer=is_writer)
        if not response.is_success:
            assert_problem(response, 403, "run.tasks")
        return bool(response.is_success)

    async def settle_undo(self, step_id: str) -> None:
        await self._runs.post(f"runs/{self._run_id}/steps/{step_id}/settle", reason="Taken back by hand")

    async def record(self, job: Job, *, took_effect: bool) -> None:
        job_id = await self._runs.api.pool.fetchval(_UNKNOWN_JOB, self._run_ids, *job)
        outcome = {
            "took_effect": took_effect,
            "result": ELEMENTS if took_effect else None,
            "job": str(job_id),
        }
        await self._runs.post(f"runs/{self._run_id}/steps/{job.step_id}/settle", reason="I asked", **outcome)

    async def rerun(self, request: Rerun) -> Any:
        answer = await self._try(f"{self._run_id}/rerun", **asdict(request))
        if "run_id" in answer:
            self._run_ids.append(answer["run_id"])
        return answer.get("code")

    async def rerun_earlier(self, number: int) -> Any:
        return (await self._try(f"{self._run_ids[number]}/rerun", confirmed=True)).get("code")

    async def expire(self, *, includes_latest: bool) -> set[bool]:
        aged = [UUID(each) for each in (self._run_ids if includes_latest else self._run_ids[:-1])]
        async with self._runs.api.pool.acquire() as conn, conn.transaction():
            await conn.execute(_AGE, aged)
            await expire_runs(conn, days=180)
            await conn.execute(_REJUVENATE, aged)
            return {row["has_jobs"] for row in await conn.fetch(_HAS_JOBS, self._run_ids)}


async def test_real_runs_pass_through_the_same_states_as_the_model(
    api: ApiHarness, caller: Caller, idle_harness: RunHarness
) -> None:
    runs = Runs(api, caller, replace(idle_harness, workspace_id=caller.workspace_id))
    claimed: dict[object, ClaimRef] = {}
    slots = asyncio.Semaphore(8)
    async with api.pool.acquire() as conn:
        await register_kinds(conn, KINDS, "fake")

    async def play(seed: int) -> None:
        async with slots:
            trace = await Case(Random(seed)).play(RealEngine(runs, analyst, claimed))
        assert trace == await Case(Random(seed)).play(ModelEngine()), seed

    async with (
        api.caller_in(caller.workspace_id, ["runs:read", "runs:write", "jobs:write"]) as analyst,
        runs.harness.workers(),
        lanes(runs.harness),
        asyncio.TaskGroup() as group,
    ):
        for seed in SEEDS:
            group.create_task(play(seed))


def draw_outcome(seed: int, job: Job) -> Outcome:
    outcomes: list[Outcome] = ["complete", "skip", "fail", "crash"]
    return Random(f"{seed}/{job}").choices(outcomes, [13, 1, 2, 2])[0]


@task(name="cases.act")
def act(value: Any, seed: int) -> list[int]:
    """End as drawn. `value` is the job's element, or that of the job that it undoes."""
    outcome = draw_outcome(seed, Job(current_step().step_id, value))
    if outcome == "complete":
        return ELEMENTS
    raise {"skip": Skip, "fail": PermanentError, "crash": RuntimeError}[outcome]("It was drawn.")


def run_inline(queue: InlineQueue, seed: int) -> State:
    jobs = draw_jobs(Random(seed))
    for step in (step for step in jobs.values() if step["run"].startswith("task:")):
        has_element = "for_each" in jobs.get(step.get("undoes"), step)
        step |= {
            "run": "task:cases.act",
            "arguments": {"value": "$element" if has_element else "$input.none"},
        }
    run = RunHandle(Client().start_run({"name": "t", "jobs": jobs}, input={"seed": seed, "none": 0}).id)
    while not (found := Client().get_run(run.id)).closed_at:
        step_id = next(key for key, status in found.statuses.items() if status == "running")
        match jobs[step_id]["run"], draw_outcome(seed, Job(step_id, 0)):
            case "approval", "complete":
                run.approve(step_id)
            case "receive", "complete":
                run.send(step_id, 1)
            case "approval", "fail" | "skip":
                run.refuse(step_id)
            case _:
                queue.time_out(run, step_id)
    steps = {key: StepStatus(status) for key, status in found.statuses.items()}
    return State(RunStatus(found.status), steps, {}, found.owed_undos, found.held_undos, found.unknown_pivots)


async def test_runs_end_the_same_in_the_test_runner(flow: Flow, request: pytest.FixtureRequest) -> None:
    queue = request.getfixturevalue("runlane_queue")
    expected = [run_inline(queue, seed) for seed in range(92)]
    assert sum(state.status is RunStatus.FAILED for state in expected) >= 50
    claimed: dict[object, ClaimRef] = {}
    slots = asyncio.Semaphore(8)

    async def play(seed: int) -> State:
        """Finish the jobs in the test runner's order: tasks before the others, and else as defined."""
        engine = RealEngine(flow.runs, flow.runs.caller, claimed)
        jobs = draw_jobs(Random(seed))
        order = sorted(jobs, key=lambda key: not jobs[key]["run"].startswith("task:"))
        async with slots:
            await engine.start(jobs)
            while (state := await engine.settle()).running:
                job = min(state.running, key=lambda job: (order.index(job.step_id), job.element))
                if (jobs[job.step_id]["run"], outcome := draw_outcome(seed, job)) == ("receive", "complete"):
                    await engine.send(job.step_id, 1)
                else:
                    await engine.finish(job, outcome)
        return state

    async with flow.runs.harness.workers(), lanes(flow.runs.harness):
        assert await asyncio.gather(*map(play, range(len(expected)))) == expected
