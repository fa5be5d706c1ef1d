"""Enqueueing, sending and retrying deliveries, and integration health."""

import asyncio
from collections.abc import Mapping
from dataclasses import replace
from datetime import datetime, timedelta
from uuid import uuid4

import pytest
import structlog.testing
from httpx2 import AsyncClient
from standardwebhooks import Webhook

from activities.deliveries import DeliveryActivities, SenderResources
from runlane.alerts.integrations import sender as integration_sender
from runlane.alerts.integrations import service as integration_service
from runlane.alerts.integrations.deliveries import release_sender
from runlane.alerts.integrations.due_watcher import DueWatcher
from runlane.alerts.integrations.model import BREAKER_THRESHOLD, DeliveryOutcome, IntegrationKind
from runlane.alerts.integrations.secrets import decrypt_secrets
from runlane.alerts.integrations.transports.transport import Endpoint, OutboundMessage, SendResult
from runlane.bridge.bus.audit import AuditContext
from runlane.db.connection import Pool
from runlane.db.query import to_sql
from runlane.maintenance.model import SweepPart
from tests.support.bus.delivery_harness import UNREACHABLE_URL, DeliveryHarness, cancelled, respond_with
from tests.support.bus.receivers import Received, receiver, sender
from tests.support.factories import insert_workspace
from tests.support.registry.sweep_harness import SweepHarness
from tests.support.waiting import until

pytestmark = pytest.mark.integration


class CrashingTransport:
    """A transport with a bug."""

    def validate(self, config: Mapping[str, object], secrets: Mapping[str, str] | None) -> None:
        """Accept any settings."""

    async def send(
        self, client: AsyncClient, endpoint: Endpoint, message: OutboundMessage, at: datetime
    ) -> SendResult:
        raise ValueError("simulated bug")


async def test_integration_receives_only_matching_events_of_its_workspace(
    delivery_harness: DeliveryHarness, pool: Pool
) -> None:
    other = await insert_workspace(pool, "other")
    everything = await delivery_harness.add_webhook(UNREACHABLE_URL)
    jobs = await delivery_harness.add_webhook(UNREACHABLE_URL, events=["job.*"])
    findings = await delivery_harness.add_webhook(UNREACHABLE_URL, events=["vulnerability.detected"])
    high_only = await delivery_harness.add_webhook(UNREACHABLE_URL, min_severity="high")
    foreign = await delivery_harness.add_webhook(UNREACHABLE_URL, workspace_id=other)
    event = cancelled(delivery_harness.workspace_id)

    await delivery_harness.enqueue(event, cancelled(uuid4()))
    await delivery_harness.enqueue(event)  # redelivered, as after a lane crash

    found = {
        hook: await delivery_harness.states(hook) for hook in (everything, jobs, findings, high_only, foreign)
    }
    assert found == {
        everything: ["pending/0/-"],
        jobs: ["pending/0/-"],
        findings: [],
        high_only: [],
        foreign: [],
    }
    body = await pool.fetchval("SELECT body FROM deliveries LIMIT 1")
    assert body["type"] == "job.cancelled"
    assert body["payload"]["job_id"] == event.data["job_id"]


async def test_disabled_integration_logs_deliveries_as_skipped(
    delivery_harness: DeliveryHarness, pool: Pool
) -> None:
    hook = await delivery_harness.add_webhook(UNREACHABLE_URL)
    await delivery_harness.enqueue(cancelled(delivery_harness.workspace_id))
    async with pool.acquire() as conn, conn.transaction():
        await integration_service.disable_integration(conn, delivery_harness.ref(hook), AuditContext())

    await delivery_harness.enqueue(cancelled(delivery_harness.workspace_id))

    assert await delivery_harness.states(hook) == ["skipped/0/-", "skipped/0/-"]
    assert await delivery_harness.deliver(hook) == 0


async def test_delivery_is_signed_logged_and_sent_once(delivery_harness: DeliveryHarness, pool: Pool) -> None:
    event = cancelled(delivery_harness.workspace_id)
    async with receiver(respond_with(200)) as server:
        hook = await delivery_harness.add_webhook(f"{server.url}/hook")
        await delivery_harness.enqueue(event)
        assert await delivery_harness.deliver(hook) == 1
        assert await delivery_harness.deliver(hook) == 0

    [request] = server.received
    async with pool.acquire() as conn:
        signing = (
            await decrypt_secrets(conn, delivery_harness.ref(hook), delivery_harness.keyring)
        ).signing_keys
    assert Webhook(signing[0]).verify(request.body, dict(request.headers))["type"] == "job.cancelled"
    assert request.headers["webhook-id"] == str(event.id)
    assert await delivery_harness.states(hook) == ["delivered/1/200"]
    attempts = await pool.fetch("SELECT attempt, outcome, status, excerpt FROM delivery_attempts")
    assert [tuple(row) for row in attempts] == [(1, "accepted", 200, "response body")]


async def test_transient_failure_is_retried_with_backoff_and_the_same_id(
    delivery_harness: DeliveryHarness, pool: Pool
) -> None:
    async with receiver(respond_with(500, 302, 200)) as server:
        hook = await delivery_harness.add_webhook(server.url)
        await delivery_harness.enqueue(cancelled(delivery_harness.workspace_id))
        waits = []
        for _ in range(3):
            await delivery_harness.deliver(hook)
            waits.append(
                await pool.fetchval("SELECT round(extract(epoch FROM due_at - now())) FROM deliveries")
            )
            await delivery_harness.make_due(hook)

    assert await delivery_harness.states(hook) == ["delivered/3/200"]
    assert len({request.headers["webhook-id"] for request in server.received}) == 1
    assert len({request.body for request in server.received}) == 1
    assert 3 <= waits[0] <= 5
    assert 295 <= waits[1] <= 300
    assert (await delivery_harness.get_integration(hook))["failures"] == 0


async def test_third_refusal_fails_the_delivery_and_emits_an_event(delivery_harness: DeliveryHarness) -> None:
    async with receiver(respond_with(400)) as server:
        hook = await delivery_harness.add_webhook(server.url)
        await delivery_harness.enqueue(cancelled(delivery_harness.workspace_id))
        for _ in range(4):
            await delivery_harness.deliver(hook)
            await delivery_harness.make_due(hook)

    assert len(server.received) == 3
    assert await delivery_harness.states(hook) == ["failed/3/400"]
    assert await delivery_harness.list_events() == ["integration.connected", "integration.delivery.failed"]


async def test_retry_after_pauses_the_whole_integration(
    delivery_harness: DeliveryHarness, pool: Pool
) -> None:
    async with receiver(respond_with(429, 200, **{"Retry-After": "120"})) as server:
        hook = await delivery_harness.add_webhook(server.url)
        await delivery_harness.enqueue(cancelled(delivery_harness.workspace_id))
        await delivery_harness.deliver(hook)
        await delivery_harness.enqueue(cancelled(delivery_harness.workspace_id))
        assert await delivery_harness.deliver(hook) == 0

    assert len(server.received) == 1
    waits = await pool.fetch(
        "SELECT extract(epoch FROM due_at - now()) AS s FROM commands WHERE kind = 'deliver' ORDER BY due_at"
    )
    assert 100 < waits[-1]["s"] <= 120


async def test_http_410_disables_the_integration_with_one_event(delivery_harness: DeliveryHarness) -> None:
    async with receiver(respond_with(410)) as server:
        hook = await delivery_harness.add_webhook(server.url, is_ordered=True)
        await delivery_harness.enqueue(*(cancelled(delivery_harness.workspace_id) for _ in range(3)))
        await delivery_harness.deliver(hook)
        await delivery_harness.deliver(hook)

    assert len(server.received) == 1
    assert await delivery_harness.states(hook) == ["failed/1/410", "skipped/0/-", "skipped/0/-"]
    assert (await delivery_harness.get_integration(hook))["disabled_reason"] == "gone"
    assert (await delivery_harness.list_events()).count("integration.endpoint.disabled") == 1


async def test_integration_disabled_after_five_failing_days_recovers_when_enabled(
    delivery_harness: DeliveryHarness, pool: Pool
) -> None:
    async with receiver(respond_with(503, 503, 200)) as server:
        hook = await delivery_harness.add_webhook(server.url)
        await delivery_harness.enqueue(cancelled(delivery_harness.workspace_id))
        await delivery_harness.deliver(hook)
        assert (await delivery_harness.get_integration(hook))["status"] == "active"
        await pool.execute("UPDATE integrations SET failing_since = failing_since - interval '5 days'")
        await delivery_harness.make_due(hook)
        await delivery_harness.deliver(hook)
        disabled = await delivery_harness.get_integration(hook)
        assert (disabled["status"], disabled["disabled_reason"]) == ("disabled", "failing")

        async with pool.acquire() as conn, conn.transaction():
            await integration_service.enable_integration(conn, delivery_harness.ref(hook), AuditContext())
        await delivery_harness.enqueue(*(cancelled(delivery_harness.workspace_id) for _ in range(3)))
        assert len((await delivery_harness.claim(hook)).deliveries) == 1
        await delivery_harness.make_due(hook)
        await delivery_harness.deliver(hook)

    assert (await delivery_harness.get_integration(hook))["is_probing"] is False
    assert await delivery_harness.list_events("integration.endpoint.") == [
        "integration.endpoint.disabled",
        "integration.endpoint.recovered",
    ]


async def test_open_circuit_breaker_probes_with_one_delivery(delivery_harness: DeliveryHarness) -> None:
    async with receiver(respond_with(500)) as server:
        hook = await delivery_harness.add_webhook(server.url)
        await delivery_harness.enqueue(*(cancelled(delivery_harness.workspace_id) for _ in range(8)))
        assert await delivery_harness.deliver(hook) == 8
        broken = await delivery_harness.get_integration(hook)
        await delivery_harness.make_due(hook)
        assert await delivery_harness.deliver(hook) == 1

    assert len(server.received) == 9
    assert broken["paused_until"] is not None
    assert int(str(broken["failures"])) >= BREAKER_THRESHOLD


async def test_ordered_integration_waits_for_a_retrying_delivery(delivery_harness: DeliveryHarness) -> None:
    events = [cancelled(delivery_harness.workspace_id) for _ in range(4)]
    async with receiver(respond_with(200, 500, 200)) as server:
        hook = await delivery_harness.add_webhook(server.url, is_ordered=True)
        await delivery_harness.enqueue(*events)
        assert await delivery_harness.deliver(hook) == 2
        assert await delivery_harness.deliver(hook) == 0
        await delivery_harness.make_due(hook)
        assert await delivery_harness.deliver(hook) == 3

    sent = [request.headers["webhook-id"] for request in server.received]
    assert sent == [str(events[n].id) for n in (0, 1, 1, 2, 3)]


async def test_unfinalized_delivery_is_resent_after_its_lease_expires(
    delivery_harness: DeliveryHarness, pool: Pool
) -> None:
    async with receiver(respond_with(200)) as server:
        hook = await delivery_harness.add_webhook(server.url)
        await delivery_harness.enqueue(cancelled(delivery_harness.workspace_id))
        lost = await delivery_harness.claim(hook)
        assert await delivery_harness.deliver(hook) == 0
        await delivery_harness.make_due(hook)
        assert await delivery_harness.deliver(hook) == 1
        # The first sender was only slow, and now reports its outdated attempt.
        late = integration_sender.DeliveryAttempt(
            lost.deliveries[0], DeliveryOutcome.TRANSIENT_FAILURE, 1, error="late"
        )
        async with pool.acquire() as conn, conn.transaction():
            await integration_sender.finalize_attempts(conn, lost.ref, [late])

    assert await delivery_harness.states(hook) == ["delivered/2/200"]
    assert (await delivery_harness.get_integration(hook))["failures"] == 0


async def test_deleting_an_integration_skips_deliveries_and_removes_secrets(
    delivery_harness: DeliveryHarness, pool: Pool
) -> None:
    async with receiver(respond_with(200)) as server:
        hook = await delivery_harness.add_webhook(server.url)
        await delivery_harness.enqueue(cancelled(delivery_harness.workspace_id))
        async with pool.acquire() as conn, conn.transaction():
            await integration_service.delete_integration(conn, delivery_harness.ref(hook), AuditContext())
        await delivery_harness.enqueue(cancelled(delivery_harness.workspace_id))
        assert await delivery_harness.deliver(hook) == 0

    assert not server.received
    assert await delivery_harness.states(hook) == ["skipped/0/-"]
    assert await pool.fetchval("SELECT count(*) FROM integration_secrets") == 0


async def test_transport_crash_only_fails_one_attempt(delivery_harness: DeliveryHarness, pool: Pool) -> None:
    async with sender() as (client, _):
        outbound = SenderResources(
            client, {IntegrationKind.WEBHOOK: CrashingTransport()}, delivery_harness.keyring
        )
        broken = replace(delivery_harness, activities=DeliveryActivities(pool, outbound))
        hook = await delivery_harness.add_webhook(UNREACHABLE_URL)
        await delivery_harness.enqueue(cancelled(delivery_harness.workspace_id))
        with structlog.testing.capture_logs() as lines:
            assert await broken.deliver(hook) == 1

    assert await delivery_harness.states(hook) == ["pending/1/-"]
    assert (
        await pool.fetchval("SELECT outcome || ' ' || error FROM delivery_attempts")
        == "transient_failure ValueError"
    )
    assert [line["event"] for line in lines] == ["transport_crashed"]


async def test_sender_is_scheduled_again_only_for_an_earlier_due_time(
    delivery_harness: DeliveryHarness, pool: Pool
) -> None:
    hook = await delivery_harness.add_chat(UNREACHABLE_URL)
    await delivery_harness.enqueue(cancelled(delivery_harness.workspace_id, cause="run"))
    await delivery_harness.enqueue(cancelled(delivery_harness.workspace_id))
    await delivery_harness.enqueue(cancelled(delivery_harness.workspace_id))

    commands = await pool.fetch(
        """SELECT workflow_id, due_at > clock_timestamp() AS is_later FROM commands
           WHERE kind = 'deliver' ORDER BY id"""
    )
    assert [tuple(row) for row in commands] == [(f"deliver/{hook}", True), (f"deliver/{hook}", False)]


@pytest.mark.parametrize("ending", ["stop", "disable"])
async def test_waiting_sender_takes_new_deliveries_without_a_new_start(
    delivery_harness: DeliveryHarness, pool: Pool, monkeypatch: pytest.MonkeyPatch, ending: str
) -> None:
    monkeypatch.setattr("runlane.alerts.integrations.due_watcher.IDLE_TIMEOUT_S", 3_600)
    monkeypatch.setattr("activities.deliveries.TIME_BUDGET_S", 3_600)
    stop = asyncio.Event()
    watcher = DueWatcher(pool, stop)
    activities = DeliveryActivities(pool, delivery_harness.activities._resources, watcher=watcher)
    async with receiver(respond_with(200)) as server:
        hook = await delivery_harness.add_webhook(server.url)
        await delivery_harness.enqueue(cancelled(delivery_harness.workspace_id))
        sending = asyncio.create_task(replace(delivery_harness, activities=activities).deliver(hook))
        await until(lambda: hook in watcher._waiting)
        await delivery_harness.enqueue(cancelled(delivery_harness.workspace_id))
        await until(lambda: len(server.received) == 2)
        if ending == "stop":
            stop.set()
        else:
            async with pool.acquire() as conn, conn.transaction():
                await integration_service.disable_integration(
                    conn, delivery_harness.ref(hook), AuditContext()
                )
        assert await sending == 2

    assert await pool.fetchval("SELECT count(*) FROM commands WHERE kind = 'deliver'") == 1
    assert (await delivery_harness.get_integration(hook))["wakeup_at"] is None


async def test_delivery_that_arrives_as_its_sender_ends_gets_a_new_start(
    delivery_harness: DeliveryHarness, pool: Pool
) -> None:
    hook = await delivery_harness.add_webhook(UNREACHABLE_URL)
    await delivery_harness.enqueue(cancelled(delivery_harness.workspace_id))
    await delivery_harness.claim(hook)
    await pool.execute("DELETE FROM commands")
    await delivery_harness.enqueue(cancelled(delivery_harness.workspace_id))

    async with pool.acquire() as conn, conn.transaction():
        await release_sender(conn, hook)

    assert await pool.fetchval("SELECT array_agg(due_at <= clock_timestamp()) FROM commands") == [True]


async def test_sweep_reschedules_overdue_deliveries(
    delivery_harness: DeliveryHarness, pool: Pool, sweeps: SweepHarness
) -> None:
    hook = await delivery_harness.add_webhook(UNREACHABLE_URL)
    await delivery_harness.enqueue(cancelled(delivery_harness.workspace_id))
    assert (await sweeps.sweep(SweepPart.LATE_DELIVERIES)).changed == 0
    await pool.execute("DELETE FROM commands")
    await pool.execute("UPDATE deliveries SET due_at = due_at - interval '2 minutes'")
    await pool.execute("UPDATE integrations SET wakeup_at = wakeup_at - interval '2 minutes'")

    assert (await sweeps.sweep(SweepPart.LATE_DELIVERIES)).changed == 1

    assert await pool.fetchval("SELECT workflow_id FROM commands") == f"deliver/{hook}"


async def test_concurrent_senders_send_each_delivery_once(delivery_harness: DeliveryHarness) -> None:
    async with receiver(respond_with(200)) as server:
        hook = await delivery_harness.add_webhook(server.url)
        await delivery_harness.enqueue(*(cancelled(delivery_harness.workspace_id) for _ in range(30)))
        counts = await asyncio.gather(delivery_harness.deliver(hook), delivery_harness.deliver(hook))

    assert sum(counts) == 30
    assert len({request.headers["webhook-id"] for request in server.received}) == len(server.received) == 30


async def test_retention_prunes_finished_deliveries_but_not_pending_ones(
    delivery_harness: DeliveryHarness, pool: Pool, sweeps: SweepHarness
) -> None:
    async with receiver(respond_with(200)) as server:
        hook = await delivery_harness.add_webhook(server.url)
        await delivery_harness.enqueue(cancelled(delivery_harness.workspace_id))
        await delivery_harness.deliver(hook)
        await delivery_harness.enqueue(cancelled(delivery_harness.workspace_id))
    await pool.execute(
        "UPDATE deliveries SET created_at = created_at - interval '31 days',"
        " ended_at = ended_at - interval '31 days'"
    )

    await sweeps.sweep(SweepPart.OLD_ROWS)

    assert await delivery_harness.states(hook) == ["pending/0/-"]
    assert await pool.fetchval("SELECT count(*) FROM delivery_attempts") == 0


async def test_claim_does_not_scan_finished_deliveries(delivery_harness: DeliveryHarness, pool: Pool) -> None:
    hook = await delivery_harness.add_webhook(UNREACHABLE_URL)
    await pool.execute(
        """INSERT INTO deliveries
             (workspace_id, integration_id, event_id, type, subject, sequence, body, state, ended_at)
           SELECT $1, $2, gen_random_uuid(), 'job.failed', 'job/x', n, '{}', 'delivered', now()
           FROM generate_series(1, 20000) n""",
        delivery_harness.workspace_id,
        hook,
    )
    await delivery_harness.enqueue(cancelled(delivery_harness.workspace_id))
    await pool.execute("ANALYZE deliveries")

    for statement in (integration_sender._CLAIM_UNORDERED, integration_sender._CLAIM_ORDERED):
        async with pool.acquire() as conn:
            transaction = conn.transaction()
            await transaction.start()
            explained = await conn.fetchval(
                *to_sql(
                    f"EXPLAIN (ANALYZE, BUFFERS, TIMING OFF, FORMAT JSON) {statement}",
                    integration_id=hook,
                    limit=8,
                    lease=timedelta(minutes=1),
                )
            )
            await transaction.rollback()
        assert explained[0]["Plan"]["Shared Hit Blocks"] + explained[0]["Plan"]["Shared Read Blocks"] < 100


async def test_unresponsive_endpoint_does_not_delay_others(delivery_harness: DeliveryHarness) -> None:
    is_dead = asyncio.Event()

    def silent(_request: Received) -> None:
        is_dead.set()

    async with receiver(silent) as dead, receiver(respond_with(200)) as healthy:
        hooks = [
            await delivery_harness.add_webhook(dead.url),
            await delivery_harness.add_webhook(healthy.url),
        ]
        await delivery_harness.enqueue(*(cancelled(delivery_harness.workspace_id) for _ in range(3)))
        stuck = asyncio.create_task(delivery_harness.deliver(hooks[0]))
        await is_dead.wait()
        assert await delivery_harness.deliver(hooks[1]) == 3
        assert not stuck.done()
        stuck.cancel()
        await asyncio.gather(stuck, return_exceptions=True)

    assert await delivery_harness.states(hooks[1]) == ["delivered/1/200"] * 3
