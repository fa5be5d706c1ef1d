"""Long-running transactions: the cost of their dead rows, their detection and their timeout."""

from collections import Counter
from collections.abc import Awaitable, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from uuid import UUID, uuid4

import asyncpg
import pytest
from redis.asyncio import Redis

from activities.job_events import build_job_events
from api.health.model import CheckLevel
from benchmarks import growth
from benchmarks.growth import Dataset
from lanes.consumer import base
from lanes.relays.outbox import PLANNER_SETTINGS
from runlane.bridge.bus import outbox
from runlane.core.outcomes import Outcome
from runlane.db.connection import IDLE_IN_TRANSACTION_S, Connection, Pool, open_pool
from runlane.local.doctor.servers import LONG_TRANSACTION_S, evaluate_transactions
from runlane.local.embedded.supervisor import Stack
from runlane.maintenance.db_health import OpenTransaction, can_see_all_transactions, oldest_transaction
from runlane.registry.scan_jobs import finalization, staging
from runlane.registry.scan_jobs.claims import ClaimRequest, claim_jobs
from runlane.registry.scan_jobs.dispatch import DispatchRequest, next_batches
from runlane.settings import Settings
from tests.support.bus.event_bus import lane, running
from tests.support.databases import Database
from tests.support.waiting import until

pytestmark = pytest.mark.integration

JOBS = 4_000
BATCHES = 16
BATCH = 25
RELAYED = 2_000
"""Relay batch size, large enough for all events of one pipeline iteration."""

ARGV = ["/usr/bin/python3", "-m", "runlane.scanning.probes", "noop"]

BUFFERS_PER_DEAD_ROW = 0.5
"""Extra buffers that a dispatch may read per dead job row in the index. No other stage's cost may grow."""


@dataclass
class PipelineRunner:
    """Runs a few hundred jobs per iteration through the pipeline, counting the buffers of each stage."""

    conn: Connection
    dataset: Dataset
    run_id: UUID
    bound: outbox.Watermark = field(default_factory=outbox.Watermark)
    touched: list[Counter[str]] = field(default_factory=list)

    async def run_iteration(self) -> None:
        self.touched.append(Counter())
        conn, number = self.conn, len(self.touched)
        call = DispatchRequest(
            self.run_id, self.dataset.workspace_id, "run", "run", "me", number, {"a": BATCHES}, BATCH, BATCH
        )
        found = (await self._count("dispatch", next_batches(conn, call))).dispatches
        assert len(found) == BATCHES
        for dispatch_id in [item.dispatch_id for item in found]:
            request = ClaimRequest(
                dispatch_id, str(uuid4()), self.dataset.worker_id, self.dataset.incarnation, BATCH
            )
            response = await self._count("claim", claim_jobs(conn, request))
            members = [
                staging.JobOutcome(
                    job.job_id, job.attempt, Outcome.COMPLETED, None, True, True, {}, ARGV, "1"
                )
                for job in response.jobs
            ]
            delivery = staging.ResultSubmission(request.worker_id, request.incarnation, dispatch_id, members)
            await self._count("stage", staging.stage_results(conn, delivery))
        await self._count("finalize", self._finalize([item.dispatch_id for item in found]))
        bus = await self._count("relay poll", outbox.read_snapshot(conn, self.bound.last_id))
        self.bound.observe_snapshot(bus)
        sequenced = await self._count("relay", self._sequence())
        assert sequenced is not None
        self.bound.observe_batch(sequenced)

    async def _sequence(self) -> outbox.SequencedBatch | None:
        """Sequence events with the relay's planner settings."""
        for name, value in PLANNER_SETTINGS.items():
            await self.conn.execute("SELECT set_config($1, $2, true)", name, value)
        return await outbox.assign_sequences(self.conn, RELAYED, self.bound.last_id)

    async def _finalize(self, dispatch_ids: Sequence[UUID]) -> None:
        attempts = await finalization.lock_attempts(
            self.conn, await finalization.list_open_attempts(self.conn, dispatch_ids)
        )
        decisions = [finalization.decide(attempt, Outcome.COMPLETED) for attempt in attempts]
        await finalization.write_decisions(self.conn, decisions)
        await outbox.insert(self.conn, build_job_events(decisions, datetime.now(UTC)))
        await finalization.close_dispatches(self.conn, dispatch_ids, is_lost=False)

    async def _count[ResultT](self, name: str, call: Awaitable[ResultT]) -> ResultT:
        before = await growth._touched(self.conn)
        async with self.conn.transaction():
            response = await call
        self.touched[-1][name] += await growth._touched(self.conn) - before
        return response


@pytest.mark.breaks_invariants  # Jobs are inserted without events.
@pytest.mark.slow
async def test_pipeline_cost_stays_bounded_with_an_open_snapshot(
    database: Database, pool: Pool, workspace_id: UUID
) -> None:
    dataset = await growth.create_dataset(pool, database.owner, workspace_id, live=3 * JOBS)
    run_id = await pool.fetchval("UPDATE job_histories SET owner = 'me' RETURNING id")
    async with pool.acquire() as reader, pool.acquire() as conn:
        pipeline = PipelineRunner(conn, dataset, run_id)
        async with reader.transaction(isolation="repeatable_read", readonly=True):
            # Keep autovacuum away: after its ANALYZE, the buffers read for new plans would count as growth.
            await reader.execute(
                "LOCK outbox_batches, jobs, job_attempts, dispatches, bus_state, lane_checkpoints "
                "IN SHARE UPDATE EXCLUSIVE MODE"
            )
            await reader.fetch("SELECT id FROM jobs LIMIT 1")
            for _ in range(JOBS // (BATCHES * BATCH) - 1):
                await pipeline.run_iteration()

    early, late = pipeline.touched[2], pipeline.touched[-1]
    dead = BATCHES * BATCH * (len(pipeline.touched) - 3)
    assert late["dispatch"] - early["dispatch"] <= BUFFERS_PER_DEAD_ROW * dead, pipeline.touched
    for name in ("claim", "stage", "finalize", "relay", "relay poll"):
        assert late[name] <= growth.MAX_RATIO * early[name], (name, pipeline.touched)


@pytest.mark.breaks_invariants  # Jobs are inserted without events.
async def test_staging_and_finalization_use_hot_updates_for_attempts(
    database: Database, pool: Pool, workspace_id: UUID
) -> None:
    dataset = await growth.create_dataset(pool, database.owner, workspace_id, live=3 * BATCHES * BATCH)
    run_id = await pool.fetchval("UPDATE job_histories SET owner = 'me' RETURNING id")
    async with pool.acquire() as conn:
        await PipelineRunner(conn, dataset, run_id).run_iteration()

        (row,) = await conn.fetch(
            "SELECT n_tup_upd, n_tup_hot_upd FROM pg_stat_user_tables WHERE relname = 'job_attempts'"
        )

    assert row["n_tup_hot_upd"] == row["n_tup_upd"] == 2 * BATCHES * BATCH


async def test_doctor_identifies_owner_of_long_transaction(stack: Stack, database: Database) -> None:
    superuser = stack.database_admin
    assert superuser is not None
    url = f"{superuser.rpartition('/')[0]}/{database.system.rpartition('/')[2]}"
    backup = await asyncpg.connect(url, server_settings={"application_name": "backup"})
    doctor = await asyncpg.connect(database.system)
    try:
        async with backup.transaction(isolation="repeatable_read", readonly=True):
            await backup.fetch("SELECT id FROM jobs LIMIT 1")
            oldest = await oldest_transaction(doctor)
            assert await can_see_all_transactions(doctor)
    finally:
        await backup.close()
        await doctor.close()

    assert oldest is not None
    assert oldest.description.startswith("backup as postgres, pid ")
    assert evaluate_transactions(oldest, has_hidden_sessions=False).level is CheckLevel.OK
    long = evaluate_transactions(
        OpenTransaction(oldest.description, LONG_TRANSACTION_S), has_hidden_sessions=False
    )
    assert long.level is CheckLevel.WARN
    assert "backup as postgres" in long.detail
    assert evaluate_transactions(None, has_hidden_sessions=True).level is CheckLevel.WARN


async def test_pools_set_idle_in_transaction_timeout(database: Database, pool: Pool) -> None:
    setting = "SELECT setting FROM pg_settings WHERE name = 'idle_in_transaction_session_timeout'"
    api_pool = await open_pool(database.api, size=1, min_size=0)
    try:
        async with api_pool.acquire() as conn:
            of_api = await conn.fetchval(setting)
    finally:
        await api_pool.close()

    assert [await pool.fetchval(setting), of_api] == [f"{1_000 * IDLE_IN_TRANSACTION_S}"] * 2


async def test_lane_that_waits_for_events_keeps_no_transaction_open(
    pool: Pool, redis: Redis, settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(base, "IDLE_WAIT", timedelta(seconds=20))
    query = "SELECT state, backend_xid, backend_xmin FROM pg_stat_activity WHERE application_name ^@ $1"

    async def waits() -> bool:
        return any("b" in client["flags"] for client in await redis.client_list())  # Blocked in a read.

    async with running(lane(settings)) as waiting:
        await until(waits)
        rows = await pool.fetch(query, "runlane-audit ")
        await waiting.kill()

    assert [tuple(row) for row in rows] == [("idle", None, None)]
