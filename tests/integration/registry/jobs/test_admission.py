"""Job admission: idempotency, frozen scope and locking."""

import asyncio
import re
from datetime import UTC, datetime
from unittest.mock import AsyncMock
from uuid import UUID

import pytest

from runlane.db.connection import Pool
from runlane.db.query import to_sql
from runlane.inventory.merging.assets import ensure_primary_assets
from runlane.registry.definitions.model import parse_definition
from runlane.registry.jobs.admission import admit_chunk, open_step
from runlane.registry.runs.cancel import cancel_run
from runlane.registry.runs.start import StartRun, start_run
from runlane.registry.scan_jobs import scope, subjects
from runlane.registry.scan_jobs.scope import ScanOptions
from runlane.scanning.tools import FanOut
from tests.support.factories import insert_target
from tests.support.query_plans import plan
from tests.support.waiting import until

pytestmark = pytest.mark.integration

TARGET = """
INSERT INTO targets (workspace_id, kind, value) VALUES ($1, 'domain', $2 || '.lab.test') RETURNING id
"""
RESET_ADMISSION = "UPDATE run_steps SET admit_cursor = NULL, admitted_at = NULL"
MANY_TARGETS = """
WITH created AS (
  INSERT INTO targets (workspace_id, kind, value)
  SELECT $1, 'domain', 'many-' || n || '.lab.test' FROM generate_series(1, 20000) n RETURNING id
)
INSERT INTO run_targets (workspace_id, run_id, target_id) SELECT $1, $2, id FROM created
"""
MANY_RUNS = """
INSERT INTO job_histories (workspace_id, name, definition)
SELECT $1, 'other', '{}' FROM generate_series(1, 1000)
"""
CREATED = "SELECT count(*) FROM outbox WHERE type = 'job.created'"


async def create_run(pool: Pool, workspace_id: UUID, *hosts: str) -> UUID:
    """Create a one-step run over these hosts and admit its jobs."""
    definition = parse_definition({"name": "test", "jobs": {"only": {"run": "noop"}}})
    targets = [await pool.fetchval(TARGET, workspace_id, host) for host in hosts]
    async with pool.acquire() as conn, conn.transaction():
        return (
            await start_run(conn, StartRun(workspace_id, definition, ScanOptions(targets), "test"))
        ).run_id


async def admit_next(pool: Pool, run_id: UUID) -> int:
    """Admit the next chunk and return its job count."""
    async with pool.acquire() as conn, conn.transaction():
        await open_step(conn, run_id, "only")
        return (await admit_chunk(conn, run_id, "only")).jobs


async def test_repeated_admission_creates_no_duplicate_jobs_or_events(pool: Pool, workspace_id: UUID) -> None:
    run_id = await create_run(pool, workspace_id, "a", "b", "c")
    await pool.execute(RESET_ADMISSION)

    again = await admit_next(pool, run_id)

    assert again == 0
    assert await pool.fetchval("SELECT count(*) FROM jobs") == await pool.fetchval(CREATED) == 3
    assert await pool.fetchval("SELECT jobs_total FROM run_steps") == 3


async def test_run_prepares_only_targets_that_may_lack_their_assets(
    pool: Pool, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    await create_run(pool, workspace_id, "known", "renamed")
    await pool.execute("UPDATE assets SET value = 'www.' || value WHERE value LIKE 'renamed.%'")
    await pool.execute(
        "INSERT INTO targets (workspace_id, kind, value) VALUES ($1, 'cidr', '192.0.2.0/31')", workspace_id
    )
    targets = {row["id"]: row["value"] for row in await pool.fetch("SELECT id, value FROM targets")}
    definition = parse_definition({"name": "test", "jobs": {"only": {"run": "noop"}}})
    ensure = AsyncMock(wraps=ensure_primary_assets)
    monkeypatch.setattr(scope, "ensure_primary_assets", ensure)

    async with pool.acquire() as conn, conn.transaction():
        await start_run(conn, StartRun(workspace_id, definition, ScanOptions(list(targets)), "test"))

    ((_, _, prepared),) = [call.args for call in ensure.await_args_list]
    assert {targets[target_id] for target_id in prepared} == {"renamed.lab.test", "192.0.2.0/31"}


async def test_target_added_after_step_opens_is_not_admitted(pool: Pool, workspace_id: UUID) -> None:
    run_id = await create_run(pool, workspace_id, "a")
    late = await pool.fetchval(TARGET, workspace_id, "late")
    await pool.execute("INSERT INTO run_targets VALUES ($1, $2, $3)", workspace_id, run_id, late)
    await pool.execute(RESET_ADMISSION)

    assert await admit_next(pool, run_id) == 0


@pytest.mark.slow
async def test_chunk_of_a_large_step_reads_no_target_before_its_cursor(
    pool: Pool, workspace_id: UUID
) -> None:
    run_id = await create_run(pool, workspace_id, *(f"h{number}" for number in range(3)))
    await pool.execute(MANY_TARGETS, workspace_id, run_id)
    await pool.execute(MANY_RUNS, workspace_id)
    await pool.execute("ANALYZE targets, run_targets, job_histories")

    page = {"scope_as_of": datetime.now(UTC), "after": subjects._START_CURSOR, "chunk_size": 1000}
    tool = {"resolves_one_name": True, "finds_names": True}
    statement = to_sql(subjects._SUBJECTS[FanOut.TARGETS], run_id=run_id, **page, **tool)
    query_plan = await plan(pool, *statement)

    assert re.search(r"Index (Only )?Scan using run_targets_pkey.*\n.*target_id > ", query_plan), query_plan
    assert not re.search(r"Sort(?! Key)|Hash|Seq Scan", query_plan), query_plan


async def test_steps_of_one_run_are_admitted_serially(pool: Pool, workspace_id: UUID) -> None:
    definition = parse_definition({"name": "t", "jobs": {"a": {"run": "noop"}, "b": {"run": "noop"}}})
    target_id = await pool.fetchval(TARGET, workspace_id, "h")
    async with pool.acquire() as conn, conn.transaction():
        request = StartRun(workspace_id, definition, ScanOptions([target_id]), "t")
        run_id = (await start_run(conn, request)).run_id
    await pool.execute(RESET_ADMISSION)

    async def admitted(step_id: str) -> None:
        async with pool.acquire() as conn, conn.transaction():
            await admit_chunk(conn, run_id, step_id)

    async with pool.acquire() as conn, conn.transaction():
        await admit_chunk(conn, run_id, "a")
        other = asyncio.create_task(admitted("b"))
        await until(lambda: _waits_or_ended(pool, other))
        is_over = other.done()
    await other

    assert not is_over  # Overlapping chunks would keep the run's row locked indefinitely.


async def _waits_or_ended(pool: Pool, task: asyncio.Task[None]) -> bool:
    return task.done() or bool(await pool.fetchval("SELECT EXISTS (SELECT FROM pg_locks WHERE NOT granted)"))


async def test_cancelled_run_admits_no_more(pool: Pool, workspace_id: UUID) -> None:
    run_id = await create_run(pool, workspace_id, "a", "b")
    await pool.execute(RESET_ADMISSION)
    await pool.execute("DELETE FROM jobs")
    async with pool.acquire() as conn, conn.transaction():
        await cancel_run(conn, workspace_id, run_id)

    assert await admit_next(pool, run_id) == 0
    assert await pool.fetchval("SELECT count(*) FROM jobs") == 0


async def test_dns_checks_get_no_job_for_an_address(pool: Pool, workspace_id: UUID) -> None:
    definition = parse_definition({"name": "test", "jobs": {"only": {"run": "dnscheck"}}})
    targets = [
        await insert_target(pool, workspace_id, "cidr", "192.0.2.0/30"),
        await insert_target(pool, workspace_id, "domain", "a.test"),
    ]
    async with pool.acquire() as conn, conn.transaction():
        await start_run(conn, StartRun(workspace_id, definition, ScanOptions(targets), "test"))

    assert await pool.fetchval("SELECT array_agg(spec ->> 'host') FROM jobs") == ["a.test"]
