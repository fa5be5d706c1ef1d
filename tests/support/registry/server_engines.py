# ruff: noqa: S608  # SQL interpolates only constants.
"""Lets the random cases play against the server: its API, its database and its work queue."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import asdict
from typing import Any, Self
from uuid import UUID, uuid4

from runlane.db import commands
from runlane.db.connection import Connection
from runlane.registry.automation.timeouts import fail_run
from runlane.registry.lifecycle.states import RunStatus, StepStatus
from runlane.registry.runs import concurrency
from runlane.registry.runs.cancel import cancel_run
from runlane.registry.runs.lookups import lock_run
from runlane.registry.runs.run_states import load_state
from runlane.work.model import ClaimedItem, ClaimRef
from runlane.work.states import SKIPPED
from runlane_sdk import CancelOutcome
from runlane_sdk._engine.cancellation import list_unwanted
from runlane_sdk._engine.start_conditions import ready_steps, unreachable_steps
from tests.support.api_harness import Caller, assert_problem
from tests.support.registry.linked_cases import LinkedRun, StartedTask
from tests.support.registry.manual_runs import Flow, expire_runs
from tests.support.registry.step_cases import ELEMENTS, Ending, Job, Outcome, Rerun, State
from tests.support.registry.task_steps import CLAIM, Runs, read_key
from tests.support.waiting import until
from tests.support.work.single_claims import claim_items
from tests.support.work.work_queue_harness import QueueHarness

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
_RUNS = """
SELECT id, parent_id, chain_id, previous_id, trigger = 'repeat' AS is_next_run, input,
  stop_request ->> 'outcome' AS cancellation,
  CASE WHEN closed_at IS NULL THEN 'running' ELSE status END AS status, failure IS NOT NULL AS has_timed_out,
  (SELECT jsonb_object_agg(step_id, status) FROM run_steps WHERE run_id = h.id) AS steps,
  owed_undos, held_undos, unknown_pivots
FROM job_histories h ORDER BY id
"""
_IS_ROOT = "SELECT parent_id IS NULL FROM job_histories WHERE id = $1"
_LIVE_TASKS = """
SELECT work_item_id AS id, run_id, step_id, coalesce((spec ->> 'position')::int, 0) AS element FROM jobs
WHERE work_item_id IS NOT NULL AND completed_at IS NULL
"""
_EXPIRE_CHILDREN = """
UPDATE job_histories SET expires_at = now() WHERE closed_at IS NULL AND parent_job_id IN (
  SELECT id FROM jobs WHERE (run_id, step_id) = ($1, $2) AND completed_at IS NULL)
RETURNING id
"""


async def _end_item(queue: QueueHarness, ref: ClaimRef, outcome: Outcome, result: object) -> None:
    if outcome == "complete":
        await queue.complete(ref, result=result)
    else:
        await queue.fail(ref, **_FAILURES[outcome])


class TemporalEngine:
    """An `Engine` for `Case`. `claimed` has the items that any engine's claim has taken."""

    def __init__(self, runs: Runs, analyst: Caller, claimed: dict[object, ClaimRef]) -> None:
        self._runs = runs
        self._analyst = analyst
        self._claimed = claimed
        self._queue = QueueHarness(runs.harness.pool, runs.harness.workspace_id)
        self._definition: dict[str, Any] = {}
        self._run_ids: list[str] = []
        self._running: dict[Job, Any] = {}
        self._keys: dict[UUID, str] = {}

    @property
    def _run_id(self) -> str:
        return self._run_ids[-1]

    async def start(self, jobs: dict[str, Any], *, reuse: bool = False) -> None:
        self._definition = {"name": "t", "key": str(uuid4()), "reuse": reuse, "jobs": jobs}
        self._run_ids = [(await self._runs.post("runs", definition=self._definition))["run_id"]]

    async def start_again(self) -> Self:
        newer = type(self)(self._runs, self._analyst, self._claimed)
        newer._run_ids = [(await self._runs.post("runs?reuse=false", definition=self._definition))["run_id"]]
        return newer

    async def settle(self) -> State:
        await self._wait_until_settled()
        run = await self._runs.get(self._run_id)
        rows = await self._runs.api.pool.fetch(_RUNNING, self._run_id)
        self._running = {Job(row["step_id"], row["element"]): row for row in rows}
        for item_id in {row["work_item_id"] for row in rows} - {None, *self._keys}:
            self._keys[item_id] = await read_key(self._runs, item_id)
        return State(
            RunStatus(run["status"]) if run["closed_at"] else RunStatus.RUNNING,
            {step["step_id"]: StepStatus(step["status"]) for step in run["steps"]},
            {job: self._keys.get(row["work_item_id"], "") for job, row in self._running.items()},
            run["owed_undos"],
            run["held_undos"],
            run["unknown_pivots"],
            run["cancellation"],
        )

    async def _wait_until_settled(self) -> None:
        await until(self._is_settled)

    async def _wait_until_ended(self, job: Job) -> None:
        await self._runs.harness.until(_HAS_ENDED, self._running[job]["id"])

    async def _is_settled(self) -> bool:
        async with self._runs.api.pool.acquire() as conn:
            async with conn.transaction():
                self._claimed |= {item.ref.id: item.ref for item in await claim_items(conn, CLAIM)}
            if await conn.fetchval(
                "SELECT is_queued AND closed_at IS NULL FROM job_histories WHERE id = $1", self._run_id
            ):
                async with conn.transaction():  # It waits for a worker to report that an attempt has stopped.
                    await conn.execute(
                        "UPDATE work_items SET stopping_until = NULL WHERE stopping_until IS NOT NULL"
                    )
                    await concurrency.nudge_due_runs(conn)
                return False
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
        await _end_item(self._queue, self._claimed[item_id], outcome, ELEMENTS)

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
        await self._wait_until_ended(job)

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
            await self._wait_until_ended(late[0])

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


class FlowEngine(TemporalEngine):
    """Like its base class, but `Flow` acts as the workflow and the lanes, which is several times cheaper."""

    def __init__(self, runs: Runs, analyst: Caller, claimed: dict[object, ClaimRef]) -> None:
        super().__init__(runs, analyst, claimed)
        self._flow = Flow(runs)

    async def _wait_until_settled(self) -> None:
        self._flow.id = self._run_id
        self._claimed |= {item.ref.id: item.ref for item in await self._flow.claim()}

    async def _wait_until_ended(self, job: Job) -> None:
        """Nothing goes on before the next call of `settle`."""


class FlowLinkedEngine:
    """A `LinkedEngine` for `LinkedCase`. It needs a database without other runs."""

    def __init__(self, flow: Flow) -> None:
        self._flow = flow
        self._pool = flow.runs.api.pool
        self._items: dict[UUID, ClaimedItem] = {}
        self._keys: dict[UUID, str] = {}

    async def save(self, name: str, jobs: dict[str, Any], **fields: object) -> None:
        await self._flow.save(name, jobs, **fields)

    async def start(self, name: str, **values: object) -> None:
        await self._flow.start_saved(name, **values)

    async def advance(self) -> None:
        await self._flow.advance()

    async def claim(self) -> list[StartedTask]:
        for item in await self._flow.claim():
            self._items[item.id] = item
            self._keys[item.id] = await self._flow.key(item)
        rows = await self._pool.fetch(_LIVE_TASKS)
        return [StartedTask(**row, key=self._keys[row["id"]]) for row in rows if row["id"] in self._items]

    async def read_argument(self, task_id: UUID) -> Any:
        return (await self._flow.arguments(self._items[task_id]))["value"]

    async def finish(self, task_id: UUID, outcome: Outcome, result: object) -> None:
        await _end_item(self._flow.queue, self._items[task_id].ref, outcome, result)

    async def post(self, run_id: UUID, verb: str, **body: object) -> Any:
        response = await self._flow.runs.caller.http.post(f"/v1/runs/{run_id}/{verb}", json=body)
        assert response.is_success or response.status_code == 409, response.text
        answer = response.json()
        if verb == "rerun" and response.is_success and await self._pool.fetchval(_IS_ROOT, run_id):
            self._flow.id = answer["run_id"]
        return answer

    async def time_out(self, run_id: UUID) -> None:
        async with self._pool.acquire() as conn, conn.transaction():
            await self._fail_run(conn, run_id)

    async def time_out_children(self, run_id: UUID, step_id: str) -> None:
        async with self._pool.acquire() as conn, conn.transaction():
            await lock_run(conn, self._flow.runs.caller.workspace_id, run_id)
            for row in await conn.fetch(_EXPIRE_CHILDREN, run_id, step_id):
                await self._fail_run(conn, row["id"])

    async def _fail_run(self, conn: Connection, run_id: UUID) -> None:
        await fail_run(conn, {"workspace": str(self._flow.runs.caller.workspace_id), "run": str(run_id)})

    async def list_runs(self) -> list[LinkedRun]:
        return [LinkedRun(**row) for row in await self._pool.fetch(_RUNS)]

    async def read_received(self, run_id: UUID, step_id: str) -> Any:
        return (await self._flow.runs.results(str(run_id)))[step_id]

    async def list_unread(self, chain_id: UUID) -> list[Any]:
        page = await self._flow.runs.get(f"{chain_id}/unread-values?sort=created_at")
        return [each["value"] for each in page["items"]]
