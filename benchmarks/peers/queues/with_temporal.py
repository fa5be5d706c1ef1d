"""Bare Temporal with one activity per job, uvloop and no workflow sandbox.

Workflows and activities share a task queue, which lets a worker start activities eagerly.
"""

import asyncio
import os
from datetime import timedelta
from functools import partial
from itertools import batched
from typing import Final
from uuid import uuid4

from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from benchmarks.peers.queues import task_log
from benchmarks.peers.queues.application import (
    CHAIN_STEPS,
    RUN_STEPS,
    RUNS_AT_ONCE,
    TEMPORAL_VARIABLE,
    Job,
    get_slots,
    main,
    open_handler,
    report_ready,
)
from benchmarks.peers.queues.steady_loads import CHILDREN_AT_ONCE, LOADS, LONG_WAIT_S, QUICK_STEPS, WAIT_S
from benchmarks.waiting import repeat

TASK_QUEUE: Final = "bench-peer"
JOBS_PER_WORKFLOW: Final = 50
HEARTBEAT_TIMEOUT: Final = timedelta(seconds=30)
"""The same as Runlane's. Temporal has no default."""


@workflow.defn
class Jobs:
    @workflow.run
    async def run(self, jobs: list[Job]) -> None:
        timeout = timedelta(hours=1)
        if jobs[0]["action"] == "chain":
            for _ in range(CHAIN_STEPS):
                await workflow.execute_activity("step", start_to_close_timeout=timeout)
            return
        await asyncio.gather(
            *(
                workflow.execute_activity(
                    "job", job, start_to_close_timeout=timeout, heartbeat_timeout=HEARTBEAT_TIMEOUT
                )
                for job in jobs
            )
        )


@workflow.defn
class Run:
    @workflow.run
    async def run(self, action: str) -> None:
        execute = workflow.execute_local_activity if action == "local_runs" else workflow.execute_activity
        for _ in range(RUN_STEPS):
            await execute("step", start_to_close_timeout=timedelta(hours=1))


async def _execute_step(name: str) -> None:
    await workflow.execute_activity(name, start_to_close_timeout=timedelta(hours=1))


@workflow.defn(name="steps")
class SlowSteps:
    @workflow.run
    async def run(self, count: int) -> None:
        for _ in range(count):
            await _execute_step("slow_step")


@workflow.defn(name="quick")
class QuickSteps:
    @workflow.run
    async def run(self, count: int) -> None:
        for _ in range(count or QUICK_STEPS):
            await _execute_step("step")


@workflow.defn(name="parallel")
class ParallelSteps:
    @workflow.run
    async def run(self, _count: int) -> None:
        await asyncio.gather(*(_execute_step("slow_step") for _ in range(3)))


@workflow.defn(name="long")
class LongSteps:
    @workflow.run
    async def run(self, _count: int) -> None:
        for _ in range(3):
            await _execute_step("long_step")


@workflow.defn(name="signal")
class SignalAndTimer:
    def __init__(self) -> None:
        self._has_reply = False

    @workflow.signal
    def reply(self) -> None:
        self._has_reply = True

    @workflow.run
    async def run(self, _count: int) -> None:
        await _execute_step("step")
        await workflow.wait_condition(lambda: self._has_reply, timeout=timedelta(hours=1))
        await workflow.sleep(WAIT_S)
        await _execute_step("step")


async def _execute_children(name: str, count: int) -> None:
    slots = asyncio.Semaphore(CHILDREN_AT_ONCE)

    async def execute_child() -> None:
        async with slots:
            await workflow.execute_child_workflow(name, 1)

    await _execute_step("step")
    await asyncio.gather(*(execute_child() for _ in range(count)))


@workflow.defn(name="parent")
class Parent:
    @workflow.run
    async def run(self, count: int) -> None:
        await _execute_children("steps", count)


@workflow.defn(name="quick_parent")
class QuickParent:
    @workflow.run
    async def run(self, count: int) -> None:
        await _execute_children("quick", count)


class Producer:
    def __init__(self, client: Client) -> None:
        self._client = client
        self._results: list[asyncio.Task[None]] = []

    async def enqueue(self, jobs: list[Job]) -> None:
        action = jobs[0]["action"] if jobs else ""
        if action in ("runs", "local_runs"):
            await repeat(partial(self._execute_run, action), jobs[0]["number"], RUNS_AT_ONCE)
            return
        if action in LOADS:
            await LOADS[action].run(self._execute_steady, jobs[0]["number"])
            return
        for batch in batched(jobs, JOBS_PER_WORKFLOW, strict=False):
            handle = await self._client.start_workflow(
                Jobs.run, list(batch), id=str(uuid4()), task_queue=TASK_QUEUE
            )
            self._results.append(asyncio.create_task(handle.result()))

    async def _execute_run(self, action: str) -> None:
        await self._client.execute_workflow(Run.run, action, id=str(uuid4()), task_queue=TASK_QUEUE)

    async def _execute_steady(self, name: str, count: int) -> None:
        name = "steps" if name == "loop" else name  # A short loop needs no continue-as-new.
        handle = await self._client.start_workflow(name, count, id=str(uuid4()), task_queue=TASK_QUEUE)
        if name == "signal":
            await asyncio.sleep(WAIT_S)
            await handle.signal("reply")
        await handle.result()

    async def is_idle(self) -> bool:
        await asyncio.gather(*self._results)
        return True


async def open_producer() -> Producer:
    return Producer(await Client.connect(os.environ[TEMPORAL_VARIABLE]))


async def work(_name: str) -> None:
    handle = await open_handler()

    @activity.defn(name="job")
    async def run_job(job: Job) -> None:
        await (task_log.wait() if job["action"] == "wait" else handle(job))

    @activity.defn(name="step")
    async def run_step() -> None:
        pass

    @activity.defn(name="slow_step")
    async def run_slow_step() -> None:
        await asyncio.sleep(WAIT_S)

    @activity.defn(name="long_step")
    async def run_long_step() -> None:
        await asyncio.sleep(LONG_WAIT_S)

    worker = Worker(
        await Client.connect(os.environ[TEMPORAL_VARIABLE]),
        task_queue=TASK_QUEUE,
        workflows=[
            Jobs,
            Run,
            SlowSteps,
            QuickSteps,
            ParallelSteps,
            LongSteps,
            SignalAndTimer,
            Parent,
            QuickParent,
        ],
        activities=[run_job, run_step, run_slow_step, run_long_step],
        workflow_runner=UnsandboxedWorkflowRunner(),
        max_concurrent_activities=get_slots(),
    )
    report_ready()
    await worker.run()


if __name__ == "__main__":
    main(open_producer, work)
