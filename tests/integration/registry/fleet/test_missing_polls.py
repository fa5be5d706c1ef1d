"""Workers that send heartbeats but do not poll are instructed to reconnect, then taken offline."""

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from datetime import timedelta
from pathlib import Path
from uuid import UUID

import pytest
import pytest_asyncio

from runlane.db.connection import Pool
from runlane.db.query import to_sql
from runlane.maintenance import workers
from runlane.maintenance.model import SweepConfig, SweepCounts, SweepPart
from runlane.processes.gateway import poll_recorder
from runlane.registry.fleet import polls
from runlane.registry.fleet.polls import WorkerPoll
from runlane.registry.inspection.explain import explain_run
from runlane.scanning.worker import poller
from runlane.scanning.worker.worker import run_scan_worker
from runlane.settings import Settings
from tests.support.ports import free_port
from tests.support.registry.dispatched_run import RunShape, dispatched_run
from tests.support.registry.sweep_harness import SweepHarness, open_sweep_harness
from tests.support.scanner.gateway_host import RawGatewayClient, raw_host
from tests.support.scanner.worker_harness import (
    WorkerHarness,
    open_worker_harness,
    run_core_services,
    serve_gateway,
)
from tests.support.scanner.worker_host import (
    IDLE_HEARTBEAT,
    JoinedWorker,
    claimed_host,
    dispatch,
    joined_host,
    next_message,
    open_stream,
)
from tests.support.tcp import forward, serve_tcp
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow]

LONG = timedelta(minutes=2)
POLL_TIMEOUT_S = 0.5
"""The poll timeout for tests that run real workers."""


@pytest_asyncio.fixture
async def deployment(
    settings: Settings, pool: Pool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[WorkerHarness]:
    monkeypatch.setattr(poll_recorder, "RECORD_INTERVAL_S", 0.1)
    monkeypatch.setattr(poller, "_SHUTDOWN_MARGIN_S", 1.0)
    async with open_worker_harness(settings, pool, tmp_path) as harness:
        yield harness


@pytest_asyncio.fixture
async def sweeps(settings: Settings, pool: Pool) -> AsyncIterator[SweepHarness]:
    async with open_sweep_harness(settings, pool, SweepConfig(poll_s=POLL_TIMEOUT_S)) as sweeps:
        yield sweeps


class TestDetection:
    @pytest_asyncio.fixture
    async def patient(self, settings: Settings, pool: Pool) -> AsyncIterator[SweepHarness]:
        async with open_sweep_harness(settings, pool) as sweeps:
            yield sweeps

    async def test_non_polling_worker_is_notified_once_then_taken_offline(
        self, deployment: WorkerHarness, patient: SweepHarness
    ) -> None:
        async with joined_host(deployment) as host:
            await create_waiting_batch(deployment)
            await backdate_join(deployment, host)

            notified = await patient.sweep(SweepPart.MISSING_POLLS)
            again = await patient.sweep(SweepPart.MISSING_POLLS)
            flagged = await fetch_columns(deployment, host, "status", "not_polling")
            await deployment.pool.execute("UPDATE workers SET not_polling_since = now() - $1::interval", LONG)
            lost = await patient.sweep(SweepPart.MISSING_POLLS)

        assert (notified, again, lost) == (SweepCounts(1, 1), SweepCounts(1, 0), SweepCounts(1, 1))
        assert flagged == ("online", ["probe"])
        assert await fetch_columns(deployment, host, "status", "not_polling") == ("offline", ["probe"])
        assert await deployment.pool.fetchval("SELECT count(*) FROM worker_losses") == 1
        assert await loss_reasons(deployment) == ["not_polling"]

    async def test_poll_recorded_by_any_gateway_counts(
        self, deployment: WorkerHarness, patient: SweepHarness
    ) -> None:
        async with joined_host(deployment) as host:
            await create_waiting_batch(deployment)
            await backdate_join(deployment, host)
            await record_poll(deployment, host)

            assert await patient.sweep(SweepPart.MISSING_POLLS) == SweepCounts()

    async def test_worker_is_flagged_only_with_free_slots_and_waiting_work(
        self, deployment: WorkerHarness, patient: SweepHarness
    ) -> None:
        async with claimed_host(deployment, 1) as (host, _, _):
            await backdate_join(deployment, host)
            nothing_waits = await patient.sweep(SweepPart.MISSING_POLLS)
            await create_waiting_batch(deployment)
            await deployment.pool.execute("UPDATE workers SET slots = '{\"probe\": 1}'")
            is_full = await patient.sweep(SweepPart.MISSING_POLLS)
            await deployment.pool.execute("UPDATE workers SET slots = '{\"probe\": 2}'")
            has_capacity = await patient.sweep(SweepPart.MISSING_POLLS)

        assert (nothing_waits, is_full, has_capacity) == (SweepCounts(), SweepCounts(), SweepCounts(1, 1))

    @pytest.mark.parametrize(
        ("seen", "steady"), [(LONG, LONG), (timedelta(0), LONG / 4)], ids=["gone", "just back"]
    )
    async def test_missing_polls_are_ignored_without_a_healthy_gateway(
        self, deployment: WorkerHarness, patient: SweepHarness, seen: timedelta, steady: timedelta
    ) -> None:
        await deployment.stop_gateway()
        async with joined_host(deployment) as host:
            await create_waiting_batch(deployment)
            await backdate_join(deployment, host)
            await deployment.pool.execute(
                """UPDATE gateway_replicas
                   SET seen_at = now() - $1::interval, healthy_since = now() - $2::interval""",
                seen,
                steady,
            )

            assert await patient.sweep(SweepPart.MISSING_POLLS) == SweepCounts()

    async def test_new_incarnation_gets_a_grace_period(
        self, deployment: WorkerHarness, patient: SweepHarness
    ) -> None:
        async with joined_host(deployment) as host:
            await create_waiting_batch(deployment)
            await backdate_join(deployment, host)
            await record_poll(deployment, host)
            await patient.sweep(SweepPart.MISSING_POLLS)
            await host.api.leave()
            async with joined_host(deployment, host.joined.token) as restarted:
                await deployment.pool.execute("UPDATE workers SET stream_seen_at = clock_timestamp()")

                assert await patient.sweep(SweepPart.MISSING_POLLS) == SweepCounts()
                assert await fetch_columns(deployment, restarted, "status", "not_polling") == ("online", [])
        assert await deployment.pool.fetchval("SELECT count(*) FROM worker_polls") == 0


async def test_missing_polls_query_reads_only_open_batches_and_live_jobs(
    pool: Pool, workspace_id: UUID
) -> None:
    await dispatched_run(pool, workspace_id, RunShape(batches=3))
    await pool.execute(
        """INSERT INTO dispatches (workspace_id, run_id, step_id, workflow_id, workflow_run_id, call_number,
                                   task_queue, priority, size, closed_at)
           SELECT workspace_id, run_id, step_id, workflow_id, 'x', n, task_queue, priority, size, now()
           FROM (SELECT * FROM dispatches LIMIT 1) d, generate_series(1, 20000) n"""
    )
    await pool.execute("VACUUM ANALYZE dispatches")
    async with pool.acquire() as conn, conn.transaction():
        await conn.execute("SET LOCAL plan_cache_mode = force_generic_plan")
        await conn.execute("SET LOCAL enable_seqscan = off")  # The other tables are tiny.
        rows = await conn.fetch(
            *to_sql(
                f"EXPLAIN (COSTS OFF) {workers._FIND_NOT_POLLING}",
                after=UUID(int=0),
                limit=1_000,
                poll_s=60.0,
            )
        )
    plan = "\n".join(row[0] for row in rows)

    assert "dispatches_queued" in plan
    assert "jobs_dispatched" in plan
    assert not re.search("Seq Scan on (dispatches|jobs|workers|worker_polls)", plan)


async def test_worker_with_dead_poll_connection_reconnects_and_runs_jobs(
    deployment: WorkerHarness, sweeps: SweepHarness
) -> None:
    async def flagged() -> bool:
        return (await sweeps.sweep(SweepPart.MISSING_POLLS)).changed > 0

    async with (
        run_core_services(deployment.settings),
        open_proxy(deployment.settings.gateway_port) as proxy,
        run_proxied_worker(deployment, proxy),
    ):
        await until(lambda: deployment.pool.fetchval("SELECT count(*) FROM worker_polls"))
        proxy.break_connections()
        run_id = await deployment.start_run(1)
        await until(flagged)
        assert await deployment.wait_for_run(run_id) == "completed"
        await until(lambda: deployment.pool.fetchval("SELECT not_polling = '{}' FROM workers"))
    assert await deployment.attempts(run_id) == {"completed": 1}
    assert await loss_reasons(deployment) == []
    # The replaced Temporal worker finishes its shutdown once its connection has closed.
    await until(lambda: not poller._abandoned_workers)


async def test_offline_worker_returns_only_when_it_polls_again(
    deployment: WorkerHarness, sweeps: SweepHarness
) -> None:
    async def sweep_finds(status: str) -> bool:
        await sweeps.sweep(SweepPart.MISSING_POLLS)
        return bool(
            await deployment.pool.fetchval("SELECT status = $1 AND not_polling <> '{}' FROM workers", status)
        )

    async def is_seen_again() -> bool:
        return bool(await deployment.pool.fetchval("SELECT stream_seen_at > $1 FROM workers", seen))

    other = deployment.settings.model_copy(update={"gateway_port": free_port()})
    async with (
        run_core_services(deployment.settings),
        serve_gateway(other),
        raw_host(deployment) as host,
        open_stream(deployment, host.host) as messages,
        send_heartbeats(host),
    ):
        run_id = await deployment.start_run(1)
        await until(lambda: sweep_finds("online"))
        assert await next_message(messages, "renew_polls") == ["probe"]

        await until(lambda: sweep_finds("offline"))
        async with deployment.pool.acquire() as conn:
            explanation = await explain_run(conn, deployment.workspace_id, run_id)
        seen = await deployment.pool.fetchval("SELECT stream_seen_at FROM workers")
        await until(is_seen_again)
        is_back_too_soon = await deployment.is_online("host")

        poll = asyncio.create_task(host.poll())
        await until(lambda: deployment.is_online("host"))
        poll.cancel()
        await asyncio.wait([poll])

    assert not is_back_too_soon
    assert [group.explanation.text for step in explanation.steps for group in step.groups] == [
        "no live worker for the toolset probe (1 not polling)"
    ]
    assert await loss_reasons(deployment) == ["not_polling"]
    assert await fetch_columns(deployment, host.host, "not_polling") == ([],)


async def create_waiting_batch(deployment: WorkerHarness) -> None:
    """Create a batch that has been waiting on the workspace's queue for a long time."""
    await dispatch(deployment, await deployment.start_run(2))
    await deployment.pool.execute("UPDATE dispatches SET created_at = now() - $1::interval", LONG)


async def backdate_join(deployment: WorkerHarness, host: JoinedWorker) -> None:
    """Backdate the host's join and the start of a healthy gateway."""
    await deployment.pool.execute(
        "UPDATE workers SET joined_at = now() - $2::interval, stream_seen_at = now() WHERE id = $1",
        UUID(host.joined.worker_id),
        LONG,
    )
    async with deployment.pool.acquire() as conn:
        await polls.record_gateway_health(conn, "gateway", 120)


async def record_poll(deployment: WorkerHarness, host: JoinedWorker) -> None:
    async with deployment.pool.acquire() as conn:
        await polls.record_polls(
            conn, [WorkerPoll(UUID(host.joined.worker_id), UUID(host.incarnation), "probe")]
        )


async def fetch_columns(deployment: WorkerHarness, host: JoinedWorker, *columns: str) -> tuple[object, ...]:
    row = await deployment.pool.fetchrow("SELECT * FROM workers WHERE id = $1", UUID(host.joined.worker_id))
    assert row is not None
    return tuple(row[column] for column in columns)


async def loss_reasons(deployment: WorkerHarness) -> list[str]:
    rows = await deployment.pool.fetch("SELECT data FROM outbox WHERE type = 'worker.timed_out'")
    return [row["data"]["reason"] for row in rows]


@asynccontextmanager
async def send_heartbeats(host: RawGatewayClient) -> AsyncIterator[None]:
    async def beat() -> None:
        while True:
            await host.host.api.heartbeat(IDLE_HEARTBEAT)
            await asyncio.sleep(1)

    task = asyncio.create_task(beat())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


@dataclass(slots=True)
class FlakyProxy:
    """A TCP proxy that can silently break its existing connections while accepting new ones."""

    target_port: int
    address: str = ""
    relays: set[asyncio.Task[None]] = field(default_factory=set)

    def break_connections(self) -> None:
        """Close the upstream connections without notifying the clients."""
        for relay in self.relays:
            relay.cancel()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        relay = asyncio.create_task(forward(reader, writer, "127.0.0.1", self.target_port))
        self.relays.add(relay)
        await asyncio.wait([relay])
        if relay.cancelled():
            await asyncio.Event().wait()
        await relay


@asynccontextmanager
async def open_proxy(target_port: int) -> AsyncIterator[FlakyProxy]:
    proxy = FlakyProxy(target_port)
    try:
        async with serve_tcp(proxy.serve) as port:
            proxy.address = f"127.0.0.1:{port}"
            yield proxy
    finally:
        proxy.break_connections()
        await asyncio.gather(*proxy.relays, return_exceptions=True)


@asynccontextmanager
async def run_proxied_worker(deployment: WorkerHarness, proxy: FlakyProxy) -> AsyncIterator[None]:
    """Run a scan worker that reaches the gateway through the proxy."""
    stop = asyncio.Event()
    settings = replace(deployment.scan_settings(), temporal_address=proxy.address)
    worker = asyncio.create_task(run_scan_worker(settings, stop))
    try:
        await until(lambda: deployment.is_online("one"))
        yield
    finally:
        stop.set()
        await worker
