"""Find out what the policies of a workspace let a worker do with each of its hosts."""

from uuid import UUID

from runlane.core import names
from runlane.db.connection import Pool
from runlane.registry.definitions.model import parse_definition
from runlane.registry.jobs.admission import admit_chunk
from runlane.registry.runs.start import StartRun, start_run
from runlane.registry.scan_jobs.claims import ClaimRequest, ClaimResult, claim_jobs
from runlane.registry.scan_jobs.scope import ScanOptions
from tests.support.scanner.scan_host import enroll

_DISPATCH_ALL = """
WITH d AS (
  INSERT INTO dispatches (workspace_id, run_id, step_id, workflow_id, workflow_run_id, call_number,
                          task_queue, priority, size)
  VALUES ($1, $2, 'a', 'w', 'w', 1, $3, 2, 100) RETURNING id
)
UPDATE jobs SET dispatch_id = d.id FROM d WHERE run_id = $2 AND status = 'pending' RETURNING d.id
"""


async def claim_all_hosts(pool: Pool, workspace_id: UUID) -> ClaimResult:
    """Start a run with one job per host and claim them as one batch. The run is rolled back."""
    worker = await enroll(pool, workspace_id)
    definition = parse_definition({"name": "t", "jobs": {"a": {"run": "udpcheck"}}})
    targets = await pool.fetchval(
        "SELECT array_agg(id) FROM targets WHERE workspace_id = $1 AND deleted_at IS NULL", workspace_id
    )
    async with pool.acquire() as conn, conn.transaction():
        await conn.execute("SAVEPOINT trial")
        run_id = (await start_run(conn, StartRun(workspace_id, definition, ScanOptions(targets), "t"))).run_id
        while not (await admit_chunk(conn, run_id, "a")).is_done:
            pass
        batch = await conn.fetchval(
            _DISPATCH_ALL, workspace_id, run_id, names.scan_queue(workspace_id, "probe")
        )
        claimed = await claim_jobs(
            conn, ClaimRequest(batch, "key", worker.worker_id, worker.incarnation, 100)
        )
        await conn.execute("ROLLBACK TO trial")
    return claimed
