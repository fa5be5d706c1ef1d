"""Bare Temporal with one activity per job, uvloop and no workflow sandbox.

Workflows and activities share a task queue, which lets a worker start activities eagerly.
"""

import asyncio
import os
from datetime import timedelta
from functools import partial
from typing import Final
from uuid import uuid4

from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from benchmarks.peers.queues.application import (
    CHAIN_STEPS,
    RUN_STEPS,
    RUNS_AT_ONCE,
    SLOW_RUNS_AT_ONCE,
    SLOW_STEP_S,
    TEMPORAL_VARIABLE,
    Job,
    main,
    open_handler,
    report_ready,
)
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
        name = "slow_step" if action == "slow_runs" else "step"
        for _ in range(RUN_STEPS):
            await execute(name, start_to_close_timeout=timedelta(hours=1))


class Producer:
    def __init__(self, client: Client) -> None:
        self._client = client
        self._results: list[asyncio.Task[None]] = []

    async def enqueue(self, jobs: list[Job]) -> None:
        if jobs and (action := jobs[0]["action"]) in ("runs", "local_runs", "slow_runs"):
            at_once = SLOW_RUNS_AT_ONCE if action == "slow_runs" else RUNS_AT_ONCE
            await repeat(partial(self._execute_run, action), jobs[0]["number"], at_once)
            return
        for offset in range(0, len(jobs), JOBS_PER_WORKFLOW):
            handle = await self._client.start_workflow(
                Jobs.run, jobs[offset : offset + JOBS_PER_WORKFLOW], id=str(uuid4()), task_queue=TASK_QUEUE
            )
            self._results.append(asyncio.create_task(handle.result()))

    async def _execute_run(self, action: str) -> None:
        await self._client.execute_workflow(Run.run, action, id=str(uuid4()), task_queue=TASK_QUEUE)

    async def is_idle(self) -> bool:
        await asyncio.gather(*self._results)
        return True


async def open_producer() -> Producer:
    return Producer(await Client.connect(os.environ[TEMPORAL_VARIABLE]))


async def work(_name: str) -> None:
    handle = await open_handler()

    @activity.defn(name="job")
    async def run_job(job: Job) -> None:
        await handle(job)

    @activity.defn(name="step")
    async def run_step() -> None:
        pass

    @activity.defn(name="slow_step")
    async def run_slow_step() -> None:
        await asyncio.sleep(SLOW_STEP_S)

    worker = Worker(
        await Client.connect(os.environ[TEMPORAL_VARIABLE]),
        task_queue=TASK_QUEUE,
        workflows=[Jobs, Run],
        activities=[run_job, run_step, run_slow_step],
        workflow_runner=UnsandboxedWorkflowRunner(),
    )
    report_ready()
    await worker.run()


if __name__ == "__main__":
    main(open_producer, work)
