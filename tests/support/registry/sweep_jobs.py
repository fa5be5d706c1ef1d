"""Claim and complete jobs in tests of sweeps."""

from runlane.db.connection import Pool
from runlane.registry.scan_jobs.claims import ClaimedJobRow
from tests.support.registry.dispatched_run import DispatchedRun
from tests.support.scanner.scan_host import FakeResult, FakeScanWorker


def completed(step_id: str, job: ClaimedJobRow) -> FakeResult:
    return FakeResult()


async def claim_all(host: FakeScanWorker, run: DispatchedRun) -> list[ClaimedJobRow]:
    """Claim all batches of a run with one worker."""
    jobs: list[ClaimedJobRow] = []
    for dispatch_id in run.dispatches:
        jobs += (await host.claim(dispatch_id, str(dispatch_id), 100)).jobs
    return jobs


async def count_events(pool: Pool, event: str) -> int:
    count: int = await pool.fetchval("SELECT count(*) FROM outbox WHERE type = $1", event)
    return count
