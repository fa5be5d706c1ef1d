"""A person can bring the next attempt of a delivery forward."""

import pytest

from runlane.alerts.integrations.replay import retry_delivery
from runlane.bridge.bus.audit import AuditContext
from tests.support.bus.delivery_harness import DeliveryHarness, cancelled, respond_with
from tests.support.bus.receivers import receiver

pytestmark = pytest.mark.integration

WAIT = """
UPDATE deliveries SET due_at = now() + interval '1 hour';
UPDATE integrations SET paused_until = now() + interval '1 hour'
"""


async def test_only_a_delivery_that_waits_after_a_failure_is_retried(
    delivery_harness: DeliveryHarness,
) -> None:
    harness = delivery_harness

    async def retry() -> bool:
        async with harness.pool.acquire() as conn, conn.transaction():
            delivery_id = await conn.fetchval("SELECT id FROM deliveries")
            return await retry_delivery(conn, harness.workspace_id, delivery_id, AuditContext())

    async with receiver(respond_with(503)) as server:
        hook = await harness.add_webhook(server.url)
        await harness.enqueue(cancelled(harness.workspace_id))
        assert not await retry()
        await harness.deliver(hook)
        await harness.pool.execute(WAIT)

        assert await retry()
        await harness.deliver(hook)

    assert await harness.states(hook) == ["pending/2/503"]
    await harness.make_due(hook)
    await harness.claim(hook)
    assert not await retry()
