"""Helpers that call the worker API step by step, without running a scan worker."""

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from uuid import UUID, uuid4

import httpx2
import orjson

from runlane.core import names
from runlane.core.outcomes import Outcome
from runlane.scanning.protocol import AttemptResult, ClaimedBatch, HeartbeatRequest, JoinRequest, JoinResponse
from runlane.scanning.tools.checks import get_release
from runlane.scanning.worker.client import WorkerApi
from runlane.scanning.worker.delivery import ResultSender
from runlane.scanning.worker.spool import BatchIdentity, ResultPackage, Spool, pack_results
from tests.support.scanner.worker_harness import WorkerHarness
from tests.support.waiting import WAIT_S

IDLE_HEARTBEAT = HeartbeatRequest(is_draining=False, running=())


@dataclass(frozen=True, slots=True)
class JoinedWorker:
    api: WorkerApi
    joined: JoinResponse
    incarnation: str


def join_request(incarnation: str) -> JoinRequest:
    return JoinRequest("host", ("probe",), {"probe": 2}, get_release(), incarnation)


@asynccontextmanager
async def joined_host(
    harness: WorkerHarness, secret: str | None = None, incarnation: str | None = None
) -> AsyncIterator[JoinedWorker]:
    incarnation = incarnation or str(uuid4())
    async with WorkerApi(harness.settings.api_url) as api:
        joined = await api.join(join_request(incarnation), secret or harness.enrollment_key)
        yield JoinedWorker(api, joined, incarnation)


@asynccontextmanager
async def open_stream(
    harness: WorkerHarness, host: JoinedWorker
) -> AsyncIterator[asyncio.Queue[Mapping[str, object]]]:
    """Open a worker's control stream and yield a queue of its messages."""
    messages: asyncio.Queue[Mapping[str, object]] = asyncio.Queue()

    async def read() -> None:
        try:
            async for message in host.api.stream():
                messages.put_nowait(message)
        finally:
            messages.put_nowait({"ended": True})

    reading = asyncio.create_task(read())
    try:
        async with asyncio.timeout(WAIT_S):
            assert "hello" in await messages.get()
        yield messages
    finally:
        reading.cancel()
        await asyncio.wait([reading])


async def next_message(messages: asyncio.Queue[Mapping[str, object]], key: str) -> object:
    async with asyncio.timeout(WAIT_S):
        while key not in (message := await messages.get()):
            pass
        return message[key]


async def column(harness: WorkerHarness, host: JoinedWorker, name: str) -> object:
    row = await harness.pool.fetchrow("SELECT * FROM workers WHERE id = $1", UUID(host.joined.worker_id))
    assert row is not None
    return row[name]


async def dispatch(harness: WorkerHarness, run_id: UUID, queue: str | None = None) -> str:
    """Dispatch all jobs of a run as one batch, as its workflow would."""
    async with harness.pool.acquire() as conn, conn.transaction():
        dispatch_id = await conn.fetchval(
            """INSERT INTO dispatches (workspace_id, run_id, step_id, workflow_id, workflow_run_id,
                                       call_number, task_queue, priority, size)
               SELECT workspace_id, id, 'only', 'run/' || id, 'x', 1, $2, 2, 10
               FROM job_histories WHERE id = $1
               RETURNING id""",
            run_id,
            queue or names.scan_queue(harness.workspace_id, "probe"),
        )
        await conn.execute("UPDATE jobs SET dispatch_id = $2 WHERE run_id = $1", run_id, dispatch_id)
    return str(dispatch_id)


@asynccontextmanager
async def claimed_host(
    harness: WorkerHarness, count: int = 2
) -> AsyncIterator[tuple[JoinedWorker, str, ClaimedBatch]]:
    """Join a worker and claim the jobs of a new run."""
    async with joined_host(harness) as host:
        dispatch_id = await dispatch(harness, await harness.start_run(count))
        yield host, dispatch_id, await host.api.claim(dispatch_id, "key", count)


def package(host: JoinedWorker, dispatch_id: str, claimed: ClaimedBatch, *records: bytes) -> ResultPackage:
    members = [
        AttemptResult(job.job_id, job.attempt, Outcome.COMPLETED, None, True, True, {}, records)
        for job in claimed.jobs
    ]
    (only,) = pack_results(BatchIdentity(dispatch_id, host.incarnation, claimed.category, "1.0.0"), members)
    return only


def deliverer(harness: WorkerHarness, host: JoinedWorker, inline_bytes: int | None = None) -> ResultSender:
    spool = Spool(harness.folder / "spool", 10_000_000)
    return ResultSender(host.api, spool, host.joined.inline_bytes if inline_bytes is None else inline_bytes)


async def post(harness: WorkerHarness, path: str, body: object, **headers: str) -> httpx2.Response:
    async with httpx2.AsyncClient(base_url=harness.settings.api_url, trust_env=False) as http:
        return await http.post(f"/v1/worker{path}", content=orjson.dumps(body), headers=headers)


async def column_equals(harness: WorkerHarness, host: JoinedWorker, name: str, value: object) -> bool:
    return await column(harness, host, name) == value


async def column_is_null(harness: WorkerHarness, host: JoinedWorker, name: str) -> bool:
    return await column(harness, host, name) is None
