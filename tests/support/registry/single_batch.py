"""One batch of two jobs, which a test takes through each stage in transactions of its own choice."""

from dataclasses import dataclass, replace
from typing import Any, Self
from uuid import UUID

from runlane.core import names
from runlane.core.outcomes import Outcome
from runlane.db.connection import Connection, Pool
from runlane.registry.runs.cancel import cancel_run
from runlane.registry.scan_jobs.claims import ClaimedJobRow, ClaimRequest, claim_jobs
from runlane.registry.scan_jobs.dispatch import Dispatch, DispatchRequest, next_batches
from runlane.registry.scan_jobs.staging import ResultSubmission
from tests.support.guards import commit
from tests.support.registry.dispatched_run import OWNER, RunShape, dispatched_run
from tests.support.scanner.scan_host import FakeResult, FakeScanWorker, enroll


@dataclass(frozen=True, slots=True)
class SingleBatch:
    """The `dnsprobe` jobs of `a.test` and `b.test` in the step `only`, and a worker that can claim them."""

    workspace_id: UUID
    run_id: UUID
    dispatch_id: UUID
    worker: FakeScanWorker

    @classmethod
    async def create(cls, pool: Pool, workspace_id: UUID) -> Self:
        worker = await enroll(pool, workspace_id)
        run = await dispatched_run(pool, workspace_id, RunShape("dnsprobe", jobs_each=2))
        return cls(workspace_id, run.run_id, run.dispatches[0], worker)

    async def claim(self, conn: Connection, **changes: Any) -> list[ClaimedJobRow]:
        request = ClaimRequest(self.dispatch_id, "key", self.worker.worker_id, self.worker.incarnation, 2)
        return list((await claim_jobs(conn, replace(request, **changes))).jobs)

    async def scan(self, outcome: Outcome = Outcome.COMPLETED) -> ResultSubmission:
        """Claim the jobs, and return results in which each has found the name `www`."""
        jobs = await commit(self.worker.pool, self.claim)
        results = [(job, FakeResult(outcome, [{"name": f"www.{job.spec['host']}"}])) for job in jobs]
        return await self.worker.delivery(self.dispatch_id, results)

    async def dispatch(self, conn: Connection, caller: str = "shard") -> list[Dispatch]:
        """Ask for more batches, as the first call of the workflow execution `caller`."""
        request = DispatchRequest(
            run_id=self.run_id,
            workspace_id=self.workspace_id,
            workflow_id=names.run_workflow_id(self.run_id),
            workflow_run_id=caller,
            owner=OWNER.workflow_run_id,
            call_number=1,
            max_batches={"only": 2},
        )
        return (await next_batches(conn, request)).dispatches

    async def cancel(self, conn: Connection) -> int:
        return (await cancel_run(conn, self.workspace_id, self.run_id)).jobs
