"""Dispatch, claim, lose and finalize a run's batches without a workflow."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import count
from uuid import UUID, uuid4

from temporalio.testing import ActivityEnvironment

from activities.results import EndedBatch, FinalizeInput, ResultActivities
from runlane.clients.storage import Storage
from runlane.core import names
from runlane.db.connection import Pool
from runlane.registry.scan_jobs.claims import ClaimedJobRow
from runlane.registry.scan_jobs.dispatch import Dispatch, DispatchRequest, DispatchResult, next_batches
from runlane.registry.scan_jobs.finalization import BatchEnding
from tests.support.registry.dispatched_run import OWNER
from tests.support.scanner.scan_host import FakeResult, FakeScanWorker

_CALLS = count(10_000)
_DUE = "UPDATE jobs SET due_at = clock_timestamp() WHERE run_id = $1 AND status = 'pending'"


@dataclass(frozen=True, slots=True)
class RunDriver:
    """A stand-in for the workflow of a run created by `dispatched_run`."""

    pool: Pool
    storage: Storage
    workspace_id: UUID
    run_id: UUID

    async def request_batches(
        self, capacity: int = 10, min_size: int = 1, max_size: int = 100
    ) -> DispatchResult:
        call = DispatchRequest(
            run_id=self.run_id,
            workspace_id=self.workspace_id,
            workflow_id=names.run_workflow_id(self.run_id),
            workflow_run_id=OWNER.workflow_run_id,
            owner=OWNER.workflow_run_id,
            call_number=next(_CALLS),
            max_batches={"only": capacity},
            min_batch_size=min_size,
            max_batch_size=max_size,
        )
        async with self.pool.acquire() as conn, conn.transaction():
            return await next_batches(conn, call)

    async def dispatch_due(self, capacity: int = 10) -> list[Dispatch]:
        """End all back-offs and return the next batches."""
        await self.pool.execute(_DUE, self.run_id)
        return (await self.request_batches(capacity)).dispatches

    async def claim(self, host: FakeScanWorker, dispatch_id: UUID) -> Sequence[ClaimedJobRow]:
        return (await host.claim(dispatch_id, str(uuid4()), 100)).jobs

    async def complete(self, host: FakeScanWorker, dispatch_id: UUID) -> None:
        """Claim a batch and complete all of its jobs."""
        outcomes = [(job, FakeResult()) for job in await self.claim(host, dispatch_id)]
        await host.stage(await host.delivery(dispatch_id, outcomes))
        await self.finalize([dispatch_id], BatchEnding.ENDED)

    async def lose(self, host: FakeScanWorker, dispatch_id: UUID) -> FakeScanWorker:
        """Claim a batch and lose it in a worker crash. Return the restarted host."""
        await self.claim(host, dispatch_id)
        await self.finalize([dispatch_id], BatchEnding.LOST)
        return await self.restart(host)

    async def restart(self, host: FakeScanWorker) -> FakeScanWorker:
        """Return the host with a new incarnation."""
        incarnation = uuid4()
        await self.pool.execute(
            "UPDATE workers SET incarnation = $2, status = 'online' WHERE id = $1",
            host.worker_id,
            incarnation,
        )
        return replace(host, incarnation=incarnation)

    async def finalize(self, dispatches: Sequence[UUID], ending: BatchEnding) -> None:
        results = ResultActivities(self.pool, self.storage)
        batches = [EndedBatch(str(dispatch_id), ending) for dispatch_id in dispatches]
        await ActivityEnvironment().run(results.finalize_batches, FinalizeInput(batches))
