"""Runs that a test advances one transaction at a time, without Temporal."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any
from uuid import UUID

from runlane.db.connection import Connection
from runlane.maintenance import compaction
from runlane.registry.jobs.task_jobs import STOP_WAIT_S
from runlane.registry.lifecycle.states import StepStatus
from runlane.registry.runs import child_keys, concurrency, key_waits, service, task_functions
from runlane.registry.runs.advance import AdvanceRequest, AdvanceResult, Deadline
from runlane.work.functions import CallContext, WorkerFunctions
from runlane.work.model import ClaimedItem
from runlane.work.runner.in_flight import build_request
from runlane_sdk import task
from runlane_sdk.runner.step_payloads import read_step_payload
from tests.support.api_harness import Caller
from tests.support.registry.run_changes import adopt_run, advance_run
from tests.support.registry.task_steps import CLAIM, PLAN_ONCE, Runs, advance_changed_steps, echo, read_key
from tests.support.work.single_claims import claim_items
from tests.support.work.work_queue_harness import QueueHarness

_IS_NUDGED = "SELECT nudged_at IS NOT NULL FROM job_histories WHERE id = $1"
_TAKE_COMPLETIONS = """
UPDATE commands SET done_at = now()
WHERE workflow_id = 'run/' || $1::uuid AND payload ? 'step' AND done_at IS NULL RETURNING true
"""
_HAS_NUDGE = "SELECT bool_or(nudged_at IS NOT NULL) FROM job_histories WHERE id = ANY ($1)"
_LINKED_RUNS = """
SELECT id FROM job_histories
WHERE closed_at IS NULL
  AND (num_nonnulls(parent_id, chain_id, concurrency_key) > 0 OR is_queued OR id = ANY ($1))
ORDER BY id
"""
_IS_BLOCKING = """
SELECT EXISTS (SELECT FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid)))
"""
_AGE_CANCELLED_JOBS = "UPDATE jobs SET completed_at = now() - interval '1 min' WHERE status = 'cancelled'"
_STOP_ATTEMPTS = "UPDATE work_items SET stopping_until = NULL WHERE stopping_until IS NOT NULL"
_DUE_STEPS = "SELECT step_id FROM jobs WHERE run_id = $1 AND due_at <= now() AND completed_at IS NULL"


@task
def _take_anything(**arguments: Any) -> None: ...


async def expire_runs(conn: Connection, days: int) -> None:
    """Apply the retention of runs that ended more than `days` days ago."""
    await compaction.prune_runs(conn, await compaction.find_expired_runs(conn, UUID(int=0), 100, days), days)


def _awaits_stop(view: AdvanceResult) -> bool:
    return any(deadline.seconds == STOP_WAIT_S for deadline in view.deadlines)


class Flow:
    """Acts as the workflow, the lanes and the queue worker of a run, and then of its latest rerun.

    Like `workflows/run.py`, it leaves a run alone until something wakes it, so a missing nudge fails a test.
    To reach the deadline of a wait, an approval or a receive step, set its job's `due_at` to `now()`.
    """

    def __init__(self, runs: Runs) -> None:
        self.runs = runs
        self.queue = QueueHarness(runs.api.pool, runs.caller.workspace_id)
        self.id = ""
        self.others: list[str] = []
        """Further runs to advance."""
        self.stops_at_once = True
        """Whether the worker confirms at once that a cancelled attempt has stopped."""
        self._views: dict[UUID, AdvanceResult] = {}
        """What the workflow of each run saw when it was last awake."""

    async def start(self, elements: list[int] | None = None, **steps: Any) -> None:
        """With `elements`, the run also has the step `list`, which has returned them."""
        self.id = await self.runs.start(steps | ({"list": echo()} if elements else {}))
        if elements:
            await self.complete(result=elements)

    async def save(self, name: str, jobs: dict[str, Any], **fields: object) -> None:
        definition = {"name": name, "jobs": jobs, **fields}
        response = await self.runs.caller.http.put("/v1/definitions", json={"definition": definition})
        assert response.is_success, response.text

    async def start_saved(self, name: str, **values: object) -> None:
        self.id = (await self.runs.post("runs", definition=name, input=values))["run_id"]

    async def list_runs(self, **filters: str) -> list[Any]:
        """Advance, and return the details of the matching runs, oldest first."""
        await self.advance()
        page = (await self.runs.caller.http.get("/v1/runs", params=filters | {"limit": "200"})).json()
        return [await self.runs.get(run["id"]) for run in reversed(page["items"])]

    async def post(self, verb: str, caller: Caller | None = None, **body: object) -> Any:
        return await (caller or self.runs.caller).http.post(f"/v1/runs/{self.id}/{verb}", json=body)

    async def rerun(self, **body: object) -> None:
        await self.advance()
        self.id = (await self.runs.post(f"runs/{self.id}/rerun", **body))["run_id"]

    async def advance(self) -> None:
        """Let the lanes and the workflows of the run and its linked runs work until all would wait."""
        async with self.runs.api.pool.acquire() as conn, conn.transaction():
            await self._advance(conn)

    async def race(self, request: Callable[[], Awaitable[None]]) -> None:
        """Advance, but commit only when `request` is waiting for one of the locks, or has ended."""
        async with self.runs.api.pool.acquire() as conn, conn.transaction():
            await self._advance(conn)
            racing = asyncio.ensure_future(request())
            while not (racing.done() or await conn.fetchval(_IS_BLOCKING)):
                await asyncio.wait([racing], timeout=0.02)
        await racing

    def replace_workflow(self, run_id: UUID) -> None:
        """Let a new workflow adopt the run, which knows nothing that the old one has seen."""
        self._views.pop(run_id, None)

    async def _advance(self, conn: Connection) -> None:
        run_id = UUID(self.id)
        await conn.execute(PLAN_ONCE)
        await self._let_tasks_stop(conn)
        while True:
            await key_waits.nudge_due_runs(conn)
            await concurrency.nudge_due_runs(conn)
            linked = [row["id"] for row in await conn.fetch(_LINKED_RUNS, self.others) if row["id"] != run_id]
            woken = [await self._wake(conn, each) for each in (run_id, *linked)]
            if not (
                any(woken)
                or await advance_changed_steps(conn, may_be_locked=True)
                or await child_keys.release_jobs(conn)
                or await conn.fetchval(_HAS_NUDGE, [run_id, *linked])
                or (any(map(_awaits_stop, self._views.values())) and await self._let_tasks_stop(conn))
            ):
                return

    async def _let_tasks_stop(self, conn: Connection) -> bool:
        """Give cancelled tasks their time to stop, and return whether a parent's timer has then fired."""
        await conn.execute(_AGE_CANCELLED_JOBS)
        if self.stops_at_once:
            await conn.execute(_STOP_ATTEMPTS)
        waiting = list(filter(_awaits_stop, self._views.values()))
        for view in waiting:
            view.deadlines = [Deadline("Its children have stopped", 0)]
        return bool(waiting)

    async def _wake(self, conn: Connection, run_id: UUID) -> bool:
        """Advance a run if its workflow would, and return whether it did."""
        request = AdvanceRequest(run_id, "test")
        if run_id not in self._views:
            await adopt_run(conn, run_id, service.RunOwner("test", datetime.now(UTC)))
        elif await self._is_woken(conn, run_id):
            request = replace(request, is_nudged=True)
        else:
            return False
        self._views[run_id] = await advance_run(conn, request)
        return True

    async def _is_woken(self, conn: Connection, run_id: UUID) -> bool:
        """Return whether the workflow has a wake-up, a timer that has fired, or more jobs to create."""
        view = self._views[run_id]
        if any(s.runs_code and s.status is StepStatus.RUNNING and not s.is_admitted for s in view.steps):
            return True
        if await conn.fetchval(_TAKE_COMPLETIONS, run_id) or await conn.fetchval(_IS_NUDGED, run_id):
            return True
        if not view.deadlines:
            return False
        if any(deadline.seconds <= 0 for deadline in view.deadlines):
            return True
        due = tuple(f" of step {row['step_id']}" for row in await conn.fetch(_DUE_STEPS, run_id))
        return any(deadline.label.endswith(due) for deadline in view.deadlines)

    async def claim(self, slots: int = 100) -> list[ClaimedItem]:
        await self.advance()
        async with self.runs.api.pool.acquire() as conn, conn.transaction():
            await conn.execute(PLAN_ONCE)
            return await claim_items(conn, replace(CLAIM, capacity={"general": slots}))

    async def complete(self, result: object = None) -> list[ClaimedItem]:
        items = await self.claim()
        await self.queue.complete(*(item.ref for item in items), result=result)
        return items

    async def crash(self) -> ClaimedItem:
        (item,) = await self.claim()
        await self.queue.fail(item.ref, reason="timeout")
        return item

    async def arguments(self, item: ClaimedItem) -> Any:
        """Return an item's payload with the results that its handler's process would add."""
        functions = WorkerFunctions()
        task_functions.register(functions)
        context = CallContext(self.runs.api.pool, item.workspace_id, item.id)
        loop = asyncio.get_running_loop()

        def call(name: str, args: str) -> str:
            return asyncio.run_coroutine_threadsafe(functions.call(context, name, args), loop).result()

        request = build_request(item, item.payload)
        return (await asyncio.to_thread(read_step_payload, _take_anything, request, call))[1]

    async def key(self, item: ClaimedItem) -> str:
        return await read_key(self.runs, item.id, item.workspace_id)

    async def count_expiring_jobs(self) -> int:
        """Return how many jobs retention would delete if all ended runs were old, without deleting them."""
        async with self.runs.api.pool.acquire() as conn:
            before = await conn.fetchval("SELECT count(*) FROM jobs")
            trial = conn.transaction()
            await trial.start()
            await expire_runs(conn, days=-1)
            after = await conn.fetchval("SELECT count(*) FROM jobs")
            await trial.rollback()
            return int(before - after)

    async def state(self) -> tuple[str, list[str]]:
        """Return the run's status and its owed undos."""
        await self.advance()
        run = await self.runs.get(self.id)
        return run["status"], run["owed_undos"]

    async def statuses(self, *step_ids: str) -> list[str]:
        await self.advance()
        found = {step["step_id"]: step["status"] for step in (await self.runs.get(self.id))["steps"]}
        return [found[step_id] for step_id in step_ids]
