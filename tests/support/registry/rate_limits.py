"""Set request rates, and dispatch and claim rate-limited jobs."""

from uuid import UUID, uuid4

import pytest

from runlane.core import names
from runlane.db.connection import Pool
from runlane.registry.definitions.model import parse_definition
from runlane.registry.runs.start import StartRun, start_run
from runlane.registry.scan_jobs.dispatch import DispatchRequest, DispatchResult, next_batches
from runlane.registry.scan_jobs.scope import ScanOptions
from tests.support.factories import insert_target
from tests.support.scanner.scan_host import FakeScanWorker


async def create_batches(
    pool: Pool, workspace_id: UUID, tool: str = "portprobe", jobs: int = 4, ports: str | None = None
) -> list[UUID]:
    """Create jobs for one target, each in its own batch, and return the dispatch ids."""
    config = {"ports": ports} if ports else {}
    definition = parse_definition({"name": "t", "jobs": {"only": {"run": tool, "config": config}}})
    async with pool.acquire() as conn, conn.transaction():
        target_id = await insert_target(conn, workspace_id, "domain", f"{uuid4().hex}.test")
        run_id = (
            await start_run(conn, StartRun(workspace_id, definition, ScanOptions([target_id]), "t"))
        ).run_id
        await conn.execute(
            """INSERT INTO jobs (workspace_id, run_id, step_id, tool_id, toolset, category, target_id,
                                 subject_id, spec, priority, ordinal)
               SELECT $1, $2, 'only', $3, toolset, category, $4, uuidv7(),
                      '{"host": "a.test", "kind": "host"}', 2, n
               FROM tools, generate_series(1, $5) n WHERE id = $3""",
            workspace_id,
            run_id,
            tool,
            target_id,
            jobs - await conn.fetchval("SELECT count(*)::int FROM jobs WHERE run_id = $1", run_id),
        )
        rows = await conn.fetch("SELECT id FROM jobs WHERE run_id = $1 ORDER BY id", run_id)
        dispatch_ids = []
        for number, row in enumerate(rows):
            dispatch_id = await conn.fetchval(
                """INSERT INTO dispatches (workspace_id, run_id, step_id, workflow_id, workflow_run_id,
                                           call_number, task_queue, priority, size)
                   VALUES ($1, $2, 'only', 'run/' || $2::uuid::text, 'x', $3, $4, 2, 1)
                   RETURNING id""",
                workspace_id,
                run_id,
                number,
                names.scan_queue(workspace_id, "probe"),
            )
            await conn.execute("UPDATE jobs SET dispatch_id = $2 WHERE id = $1", row["id"], dispatch_id)
            dispatch_ids.append(dispatch_id)
    return dispatch_ids


def keep_port_ranges_whole(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let one `portprobe` job take all ports, so that it needs a large share."""
    for module in ("runlane.scanning.tools.workloads", "runlane.registry.scan_jobs.port_jobs"):
        monkeypatch.setattr(f"{module}.PORTS_PER_JOB", 65_535)


async def set_rate(
    pool: Pool, workspace_id: UUID | None, per_second: int, target_id: UUID | None = None
) -> None:
    await pool.execute(
        "INSERT INTO rates (workspace_id, scope, per_second) VALUES ($1, $2, $3)",
        workspace_id,
        {"targets": [str(target_id)]} if target_id else {},
        per_second,
    )


async def request_batches(pool: Pool, run_id: UUID, number: int) -> DispatchResult:
    workspace_id = await pool.fetchval("SELECT workspace_id FROM job_histories WHERE id = $1", run_id)
    call = DispatchRequest(run_id, workspace_id, f"run/{run_id}", "w", "w", number, {"only": 16})
    async with pool.acquire() as conn, conn.transaction():
        return await next_batches(conn, call)


async def claim_shares(host: FakeScanWorker, dispatch_id: UUID, key: str = "key") -> list[object]:
    """Claim a batch and return each job's rate share."""
    response = await host.claim(dispatch_id, f"{key}/{dispatch_id}", 10)
    return [job.spec.get("rate_per_s") for job in response.jobs]
