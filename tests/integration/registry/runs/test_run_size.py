"""Bounds on the work that one request performs for a large run."""

from collections.abc import Sequence
from uuid import UUID

import pytest

from runlane.bridge.bus import outbox
from runlane.bridge.bus.audit import AuditContext
from runlane.bridge.events import Envelope
from runlane.core.errors import Invalid, NotFound
from runlane.db.connection import Connection, Pool
from runlane.registry.definitions.model import parse_definition
from runlane.registry.jobs import admission
from runlane.registry.runs import start
from runlane.registry.runs.cancel import cancel_run
from runlane.registry.runs.start import StartedRun, StartRun, start_run
from runlane.registry.scan_jobs import scope
from runlane.registry.scan_jobs.scope import ScanOptions
from tests.support.factories import insert_target

pytestmark = pytest.mark.integration

OPEN = "SELECT count(*) FROM run_steps WHERE status = 'running'"
CANCELLED = "SELECT count(*) FROM outbox WHERE type = 'job.cancelled'"


async def begin(pool: Pool, workspace_id: UUID, steps: int, targets: int) -> StartedRun:
    """Start a run with the given numbers of root steps and targets."""
    definition = parse_definition(
        {"name": "test", "jobs": {f"s{number}": {"run": "noop"} for number in range(steps)}}
    )
    async with pool.acquire() as conn, conn.transaction():
        rows = await conn.fetch(
            """INSERT INTO targets (workspace_id, kind, value)
               SELECT $1, 'domain', 'h' || n || '.lab.test' FROM generate_series(1, $2) n RETURNING id""",
            workspace_id,
            targets,
        )
        return await start_run(
            conn, StartRun(workspace_id, definition, ScanOptions([row["id"] for row in rows]), "test")
        )


async def test_request_admits_few_jobs_and_leaves_the_rest_to_the_workflow(
    pool: Pool, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(start, "MAX_INLINE_JOBS", 10)

    started = await begin(pool, workspace_id, steps=5, targets=6)

    assert started.jobs == 12
    assert await pool.fetchval("SELECT count(*) FROM jobs") == 12
    assert await pool.fetchval(OPEN) == 5
    assert await pool.fetchval("SELECT count(*) FROM run_steps WHERE admitted_at IS NULL") == 3


async def test_cancellation_builds_job_events_in_chunks(
    pool: Pool, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    started = await begin(pool, workspace_id, steps=1, targets=120)
    chunks: list[int] = []
    insert = outbox.insert

    async def counting(conn: Connection, envelopes: Sequence[Envelope]) -> None:
        chunks.append(len(envelopes))
        await insert(conn, envelopes)

    monkeypatch.setattr(outbox, "INSERT_CHUNK", 50)
    monkeypatch.setattr(outbox, "insert", counting)
    async with pool.acquire() as conn, conn.transaction():
        result = await cancel_run(conn, workspace_id, started.run_id)

    assert result.jobs == await pool.fetchval(CANCELLED) == 120
    assert chunks == [50, 50, 20, 2]


async def test_cancellation_reason_is_redacted_in_every_event(pool: Pool, workspace_id: UUID) -> None:
    started = await begin(pool, workspace_id, steps=1, targets=1)

    async with pool.acquire() as conn, conn.transaction():
        await cancel_run(
            conn, workspace_id, started.run_id, AuditContext(reason="leaked: sk-live-0123456789")
        )

    reasons = await pool.fetch("SELECT data ->> 'reason' FROM outbox WHERE type LIKE '%.cancelled'")
    assert [row[0] for row in reasons] == ["leaked: ***", "leaked: ***"]


@pytest.mark.ci
async def test_run_with_too_many_addresses_is_rejected(pool: Pool, workspace_id: UUID) -> None:
    definition = parse_definition({"name": "test", "jobs": {"only": {"run": "noop"}}})
    rows = await pool.fetch(
        """INSERT INTO targets (workspace_id, kind, value)
           SELECT $1, 'cidr', '10.' || n || '.0.0/22' FROM generate_series(1, 65) n RETURNING id""",
        workspace_id,
    )
    targets = [row["id"] for row in rows]

    async with pool.acquire() as conn, conn.transaction():
        await start_run(conn, StartRun(workspace_id, definition, ScanOptions(targets[:64]), "test"))
    with pytest.raises(Invalid) as rejected:
        async with pool.acquire() as conn, conn.transaction():
            await start_run(conn, StartRun(workspace_id, definition, ScanOptions(targets), "test"))

    assert rejected.value.code == "run.too_large"
    assert await pool.fetchval("SELECT count(*) FROM assets") == 2 * scope.CHUNK_ASSETS


@pytest.mark.parametrize(("tool", "jobs"), [("dnsprobe", 5), ("portprobe", 20)])
async def test_networks_become_assets_in_chunks(
    pool: Pool, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch, tool: str, jobs: int
) -> None:
    monkeypatch.setattr(scope, "CHUNK_ASSETS", 4)
    definition = parse_definition({"name": "test", "jobs": {"only": {"run": tool}}})
    async with pool.acquire() as conn, conn.transaction():
        targets = [await insert_target(conn, workspace_id, "cidr", f"10.{n}.0.0/30") for n in range(5)]
        run_id = (
            await start_run(conn, StartRun(workspace_id, definition, ScanOptions(targets), "test"))
        ).run_id
        assert await conn.fetchval("SELECT count(*) FROM assets") == 8
        while not (await admission.admit_chunk(conn, run_id, "only")).is_done:
            pass

    assert await pool.fetchval("SELECT count(*) FROM assets") == 20
    assert await pool.fetchval("SELECT count(*) FROM jobs") == jobs


@pytest.mark.parametrize(("unknown", "code"), [([], "run.too_large"), ([UUID(int=1)], "target.not_found")])
async def test_targets_beyond_the_limit_are_not_mistaken_for_unknown_ones(
    pool: Pool, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch, unknown: list[UUID], code: str
) -> None:
    monkeypatch.setattr(scope, "MAX_TARGETS", 2)
    definition = parse_definition({"name": "test", "jobs": {"only": {"run": "noop"}}})
    rows = await pool.fetch(
        """INSERT INTO targets (workspace_id, kind, value)
           SELECT $1, 'domain', n || '.example.test' FROM generate_series(1, 5) n RETURNING id""",
        workspace_id,
    )
    targets = [row["id"] for row in rows] + unknown

    with pytest.raises((Invalid, NotFound)) as rejected:
        async with pool.acquire() as conn, conn.transaction():
            await start_run(conn, StartRun(workspace_id, definition, ScanOptions(targets), "test"))

    assert rejected.value.code == code
