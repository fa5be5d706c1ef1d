"""A fake scan worker whose tool is a function, so that tests control the outcome of each attempt.

It serves the real activity name, but claims and stages directly in the database instead of through the API.
"""

import hashlib
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from datetime import timedelta
from inspect import isawaitable
from uuid import UUID, uuid4

import httpx2
import orjson
from temporalio import activity
from temporalio.client import Client
from temporalio.worker import Worker

from runlane.clients.storage import Storage, object_key
from runlane.core import names
from runlane.core.outcomes import Outcome
from runlane.db.connection import Pool
from runlane.registry.scan_jobs.claims import ClaimedJobRow, ClaimRequest, ClaimResult, claim_jobs
from runlane.registry.scan_jobs.staging import (
    JobOutcome,
    ObjectRef,
    ResultSubmission,
    StagingResult,
    stage_results,
)
from runlane.scanning.protocol import BatchInput, BatchResult


@dataclass(frozen=True, slots=True)
class FakeResult:
    """The result of an attempt. With an `outcome` of None, nothing is staged and the attempt is lost."""

    outcome: Outcome | None = Outcome.COMPLETED
    records: list[object] = field(default_factory=list)
    error: str | None = None


ToolFunction = Callable[[str, ClaimedJobRow], FakeResult | Awaitable[FakeResult]]
"""Called with the step ID and the job. While it waits, its whole batch stays in progress."""


@dataclass(frozen=True, slots=True)
class FakeScanWorker:
    """An enrolled worker and the batches that it has run."""

    pool: Pool
    workspace_id: UUID
    worker_id: UUID
    incarnation: UUID
    storage: Storage | None = None
    """If set, results are uploaded instead of staged inline."""
    batches: list[BatchInput] = field(default_factory=list)
    jobs: list[ClaimedJobRow] = field(default_factory=list)

    async def claim(self, dispatch_id: UUID, claim_key: str, slots: int) -> ClaimResult:
        request = ClaimRequest(dispatch_id, claim_key, self.worker_id, self.incarnation, slots)
        async with self.pool.acquire() as conn, conn.transaction():
            return await claim_jobs(conn, request)

    async def delivery(
        self, dispatch_id: UUID, results: Sequence[tuple[ClaimedJobRow, FakeResult]]
    ) -> ResultSubmission:
        """Build a delivery from job results, uploading the records if storage is configured."""
        members = [
            JobOutcome(
                job.job_id,
                job.attempt,
                result.outcome,
                result.error,
                complete=True,
                reachable=True,
                coverage={},
            )
            for job, result in results
            if result.outcome is not None
        ]
        lines = [
            orjson.dumps({"job": str(job.job_id), "attempt": job.attempt, "records": result.records})
            for job, result in results
            if result.records
        ]
        body = b"\n".join(lines) or None
        ref = await self._upload(self.storage, dispatch_id, body) if self.storage and body else None
        return ResultSubmission(
            self.worker_id, self.incarnation, dispatch_id, members, None if ref else body, object_ref=ref
        )

    async def _upload(self, storage: Storage, dispatch_id: UUID, body: bytes) -> ObjectRef:
        key = object_key(self.workspace_id, dispatch_id)
        async with httpx2.AsyncClient() as client:
            response = await client.put(await storage.upload_url(key, len(body)), content=body)
        response.raise_for_status()
        return ObjectRef(key, len(body), hashlib.sha256(body).digest())

    async def first_delivery(self, result: FakeResult) -> ResultSubmission:
        """Build a delivery for the first claimed job."""
        return await self.delivery(UUID(self.batches[0].dispatch_id), [(self.jobs[0], result)])

    async def stage(self, delivery: ResultSubmission) -> StagingResult:
        async with self.pool.acquire() as conn, conn.transaction():
            return await stage_results(conn, delivery)


async def enroll(
    pool: Pool,
    workspace_id: UUID,
    *,
    slots: int = 50,
    storage: Storage | None = None,
    is_shared: bool = False,
    network_id: UUID | None = None,
    toolset: str = "probe",
) -> FakeScanWorker:
    """Insert an online worker without starting to poll its queue."""
    incarnation = uuid4()
    worker_id = await pool.fetchval(
        """INSERT INTO workers (tenancy, workspace_id, network_id, name, token_digest, incarnation, status,
                                toolsets, slots, heartbeat_at, stream_seen_at)
           VALUES ($5, $1, $6, 'test host', $2, $3, 'online', ARRAY[$7], $4, clock_timestamp(),
                   clock_timestamp())
           RETURNING id""",
        None if is_shared else workspace_id,
        uuid4().bytes * 2,
        incarnation,
        {toolset: slots},
        "shared" if is_shared else "workspace",
        network_id,
        toolset,
    )
    return FakeScanWorker(pool, workspace_id, worker_id, incarnation, storage)


@asynccontextmanager
async def serve(
    host: FakeScanWorker, client: Client, tool: ToolFunction, *, slots: int = 50, queue: str | None = None
) -> AsyncIterator[None]:
    """Poll a queue, by default the workspace's probe queue, with `slots` concurrent batches."""

    @activity.defn(name=names.RUN_BATCH_ACTIVITY)
    async def run_batch(batch: BatchInput) -> BatchResult:
        host.batches.append(batch)
        info = activity.info()
        claim_key = f"{info.workflow_run_id}/{info.activity_id}/{info.attempt}"
        claimed = await host.claim(UUID(batch.dispatch_id), claim_key, batch.size)
        host.jobs.extend(claimed.jobs)
        results = [(job, await _resolve(tool(batch.step_id, job))) for job in claimed.jobs]
        delivery = await host.delivery(claimed.dispatch_id, results)
        staged = await host.stage(delivery) if delivery.members else StagingResult([], [])
        return BatchResult(batch.dispatch_id, staged=len(staged.accepted))

    async with Worker(
        client,
        task_queue=queue or names.scan_queue(host.workspace_id, "probe"),
        activities=[run_batch],
        max_concurrent_activities=slots,
        graceful_shutdown_timeout=timedelta(seconds=1),
    ):
        yield


async def _resolve(result: FakeResult | Awaitable[FakeResult]) -> FakeResult:
    return await result if isawaitable(result) else result
