"""Runs of task steps on two replicas of each process, which share the work until one of each is killed."""

import asyncio
import time
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import cycle
from pathlib import Path
from typing import Final
from uuid import UUID, uuid4

import httpx2
from prometheus_client.parser import text_string_to_metric_families
from temporalio.service import RPCError, RPCStatusCode

from benchmarks.waiting import repeat
from runlane.cli.platform import PROCESSES, SERVER_ONLY_VARIABLES
from runlane.core.processes import python_argv
from runlane.db.connection import open_connection
from runlane.local.embedded.fork_server import ForkServer
from runlane.local.embedded.processes import ProcessSpec
from tests.chaos import step_tasks
from tests.e2e.installation import Installation, open_installation, until
from tests.e2e.replicas import PAUSE_S, RETRYABLE, STARTUP_TIMEOUT_S, count_startups
from tests.support.paths import ROOT
from tests.support.tuned_cli import ENTRY_POINT

RUNS: Final = 1_000
RUNS_AT_ONCE: Final = 32
MIN_SHARE: Final = 0.25
RUN_LIMIT_S: Final = 300.0

_POLL_S: Final = 0.5
_TASK: Final = {"run": "task:chaos.record"}
_STEPS: Final = {"a": _TASK, "b": _TASK | {"needs": ["a"]}, "c": _TASK | {"needs": ["b"]}}
_HANDED_OVER: Final = _STEPS | {"pause": {"run": "wait", "config": {"duration": "3s"}}}
"""While a run also waits for a timer, its task steps are left to the lanes processes."""

_COMMITS: Final = """
SELECT h.status, ARRAY(SELECT step_id FROM chaos.commits WHERE run_id = h.id::text ORDER BY at)
FROM job_histories h
"""
_ITEMS_BY_WORKER: Final = """
SELECT count(*) FROM work_items WHERE kind = 'chaos.record' AND status = 'done' GROUP BY worker
"""


@dataclass(frozen=True, slots=True)
class ReplicasOutcome:
    work: Mapping[str, list[int]]
    """By process, the jobs that each replica had enqueued, run or ended before the loss."""
    open_at_loss: int
    endings: Counter[str]
    """Runs by their status and the steps that committed, in order, such as `completed abc`."""
    seconds: float

    def get_smaller_share(self, process: str) -> float:
        counts = self.work[process]
        return 1 - max(counts) / sum(counts)


async def run_replicas(
    folder: Path, runs: int, settings: Mapping[str, str], fork_server: ForkServer | None = None
) -> ReplicasOutcome:
    """Start `runs` runs of three steps. Once half have ended, kill one replica of each process for good.

    Raises:
        AssertionError: An invariant is broken afterwards.
    """
    application = {"RUNLANE_WORK_APPS": step_tasks.__name__, "RUNLANE_WORK_APP_DIR": str(ROOT)}
    async with open_installation(
        folder, {**settings, **application}, fork_server=fork_server
    ) as installation:
        platform = installation.platform
        async with open_connection(platform.settings.database_url) as owner:
            await owner.execute(step_tasks.SCHEMA)
        headers = {"Authorization": f"Bearer {platform.profile.api_key}"}
        async with httpx2.AsyncClient(headers=headers, trust_env=False, timeout=RUN_LIMIT_S) as http:
            outcome = await _Scenario(installation, http, runs).run()
        await installation.assert_at_rest()
    return outcome


class _Scenario:
    def __init__(self, installation: Installation, http: httpx2.AsyncClient, runs: int) -> None:
        self._installation = installation
        self._stack = installation.platform.stack
        self._pool = installation.pool
        self._http = http
        self._runs = runs
        self._api_ports = cycle([self._stack.port("api-1"), self._stack.port("api-2")])
        self._shapes = cycle([_STEPS, _STEPS, _HANDED_OVER])
        self._ended = 0
        self._is_half_done = asyncio.Event()

    async def run(self) -> ReplicasOutcome:
        await self._stack.stop_process("scan")  # It needs the API in order to leave.
        await asyncio.gather(*(self._stack.stop_process(name) for name in PROCESSES if name != "scan"))
        # The first replicas take the leases and locks that only one process can hold.
        for number in (1, 2):
            await asyncio.gather(*(self._start_replica(process, number) for process in PROCESSES))
        began = time.monotonic()
        async with asyncio.TaskGroup() as group:
            group.create_task(repeat(self._execute_run, self._runs, min(RUNS_AT_ONCE, 1 + self._runs // 4)))
            await self._is_half_done.wait()
            work = await self._count_work()
            open_at_loss = await self._pool.fetchval("SELECT count(*) - count(closed_at) FROM job_histories")
            await asyncio.gather(*(self._kill(f"{process}-1") for process in PROCESSES))
        endings = Counter(f"{status} {''.join(steps)}" for status, steps in await self._pool.fetch(_COMMITS))
        return ReplicasOutcome(work, open_at_loss, endings, time.monotonic() - began)

    async def _start_replica(self, process: str, number: int) -> None:
        stack = self._stack
        name = f"{process}-{number}"
        env = {
            "RUNLANE_API_URL": f"http://127.0.0.1:{stack.port(f'api-{number}')}",
            "RUNLANE_API_PORT": str(stack.port(f"api-{number}")),
            "RUNLANE_GATEWAY_PORT": str(stack.port(f"gateway-{number}")),
            "RUNLANE_GATEWAY_PUBLIC_ADDRESS": f"127.0.0.1:{stack.port(f'gateway-{number}')}",
            "RUNLANE_METRICS_PORT": str(stack.port(f"{name}-metrics")),
        }
        if process == "scan":
            env |= dict.fromkeys(SERVER_ONLY_VARIABLES, "")
            env["RUNLANE_WORKER_NAME"] = name
            env["RUNLANE_WORKER_ENROLLMENT_KEY"] = self._installation.platform.profile.enrollment_key
            env["RUNLANE_STATE_DIR"] = str(stack.folder / name)
        await stack.start_process(ProcessSpec(name, python_argv(ENTRY_POINT, *PROCESSES[process]), env))

        async def has_started() -> bool:
            return await asyncio.to_thread(count_startups, stack.log_path(name), process) > 0

        await until(has_started, STARTUP_TIMEOUT_S, _POLL_S)

    async def _kill(self, name: str) -> None:
        self._stack.kill(name)
        await self._stack.stop_process(name)

    async def _execute_run(self) -> None:
        async with asyncio.timeout(RUN_LIMIT_S):
            run_id = await self._start_run()
            is_closed = "SELECT closed_at IS NOT NULL FROM job_histories WHERE id = $1"
            await until(lambda: self._pool.fetchval(is_closed, run_id), None, _POLL_S)
            await until(lambda: self._has_workflow_ended(run_id), None, _POLL_S)
        self._ended += 1
        if self._ended >= self._runs // 2:
            self._is_half_done.set()

    async def _has_workflow_ended(self, run_id: UUID) -> bool:
        try:
            await self._installation.wait_workflow_ended(run_id)
        except RPCError as error:
            if error.status is not RPCStatusCode.DEADLINE_EXCEEDED:
                raise
            return False  # The cluster is busy.
        return True

    async def _start_run(self) -> UUID:
        """Ask the replicas of the API in turn, until one answers."""
        body = {"definition": {"name": "replicas", "jobs": next(self._shapes)}}
        headers = {"Idempotency-Key": uuid4().hex}
        while True:
            url = f"http://127.0.0.1:{next(self._api_ports)}/v1/runs"
            with suppress(httpx2.TransportError):
                response = await self._http.post(url, json=body, headers=headers)
                if response.status_code not in RETRYABLE:
                    return UUID(response.raise_for_status().json()["run_id"])
            await asyncio.sleep(PAUSE_S)

    async def _count_work(self) -> dict[str, list[int]]:
        work = {"work": [row[0] for row in await self._pool.fetch(_ITEMS_BY_WORKER)]}
        for process in ("core", "lanes"):
            work[process] = [await self._count_jobs(f"{process}-{number}") for number in (1, 2)]
        return work

    async def _count_jobs(self, name: str) -> int:
        response = await self._http.get(f"http://127.0.0.1:{self._stack.port(f'{name}-metrics')}/metrics")
        families = text_string_to_metric_families(response.raise_for_status().text)
        samples = [sample for family in families for sample in family.samples]
        return round(sum(sample.value for sample in samples if sample.name == "runlane_task_jobs_total"))
