"""Digests, which combine many events of one type and run into one chat message."""

from collections import Counter
from uuid import UUID, uuid4

import orjson
import pytest

from runlane.alerts.integrations import service as integration_service
from runlane.alerts.integrations.deliveries import EXISTING_DELIVERIES
from runlane.alerts.integrations.replay import BackfillFilter, backfill
from runlane.bridge.bus.audit import AuditContext
from runlane.bridge.events.digests import DIGEST_THRESHOLD
from runlane.bridge.events.payloads.base import FindingSeverity
from runlane.db.connection import Pool
from tests.support.bus.delivery_harness import (
    UNREACHABLE_URL,
    DeliveryHarness,
    cancelled,
    detected,
    respond_with,
)
from tests.support.bus.inboxes import sequence_events
from tests.support.bus.receivers import receiver

pytestmark = pytest.mark.integration


async def test_events_above_the_threshold_become_one_digest(
    delivery_harness: DeliveryHarness, pool: Pool
) -> None:
    hook, run_id = await delivery_harness.add_chat(UNREACHABLE_URL), uuid4()
    for _ in range(5):
        await delivery_harness.enqueue(
            *(cancelled(delivery_harness.workspace_id, run_id) for _ in range(100))
        )
    await delivery_harness.enqueue(cancelled(delivery_harness.workspace_id))

    rows = await pool.fetch(
        "SELECT digest IS NOT NULL AS is_digest, count(*)::int AS rows, sum(events)::int AS events,"
        " bool_and(due_at > created_at) AS waits FROM deliveries WHERE integration_id = $1"
        " GROUP BY 1 ORDER BY 1",
        hook,
    )
    assert [tuple(row) for row in rows] == [
        (False, DIGEST_THRESHOLD + 1, DIGEST_THRESHOLD + 1, False),
        (True, 1, 500 - DIGEST_THRESHOLD, True),
    ]


async def test_each_run_has_its_own_digest_showing_its_most_severe_finding(
    delivery_harness: DeliveryHarness, pool: Pool
) -> None:
    hook, runs = await delivery_harness.add_chat(UNREACHABLE_URL), (uuid4(), uuid4())
    followed: dict[UUID, tuple[FindingSeverity, ...]] = {
        runs[0]: ("low", "high", "medium"),
        runs[1]: ("medium", "low"),
    }
    for run_id, severities in followed.items():
        await delivery_harness.enqueue(
            *(detected(delivery_harness.workspace_id, run_id, "low") for _ in range(DIGEST_THRESHOLD))
        )
        for severity in severities:
            await delivery_harness.enqueue(
                *(detected(delivery_harness.workspace_id, run_id, severity) for _ in range(10))
            )

    rows = await pool.fetch(
        "SELECT events, severity, body->'payload'->>'severity' AS shown, body->'payload'->>'run_id' AS "
        "run_id,"
        " subject = 'vulnerability/' || (body->'payload'->>'vulnerability_id') AS is_its_own"
        " FROM deliveries WHERE integration_id = $1 AND digest IS NOT NULL ORDER BY sequence",
        hook,
    )
    assert [tuple(row) for row in rows] == [
        (30, "high", "high", str(runs[0]), True),
        (20, "medium", "medium", str(runs[1]), True),
    ]


async def test_critical_findings_are_never_folded(delivery_harness: DeliveryHarness, pool: Pool) -> None:
    hook, run_id = await delivery_harness.add_chat(UNREACHABLE_URL), uuid4()
    severities: list[FindingSeverity] = ["critical", "high"]

    await delivery_harness.enqueue(
        *(detected(delivery_harness.workspace_id, run_id, severity) for severity in severities * 50)
    )

    rows = await pool.fetch("SELECT severity, events FROM deliveries WHERE integration_id = $1", hook)
    assert Counter(map(tuple, rows)) == {("critical", 1): 50, ("high", 1): 20, ("high", 30): 1}


async def test_only_the_events_that_a_chat_receives_count(
    delivery_harness: DeliveryHarness, pool: Pool
) -> None:
    await delivery_harness.add_chat(UNREACHABLE_URL)
    urgent, run_id = await delivery_harness.add_chat(UNREACHABLE_URL), uuid4()
    await pool.execute("UPDATE integrations SET filter = $2 WHERE id = $1", urgent, {"min_severity": "high"})
    severities: list[FindingSeverity] = ["low", "medium", "high"]

    await delivery_harness.enqueue(
        *(detected(delivery_harness.workspace_id, run_id, each) for each in severities * DIGEST_THRESHOLD)
    )

    rows = await pool.fetch("SELECT digest FROM deliveries WHERE integration_id = $1", urgent)
    assert [row["digest"] for row in rows] == [None] * DIGEST_THRESHOLD


async def test_digest_lists_its_worst_findings_and_counts_the_rest(
    delivery_harness: DeliveryHarness, pool: Pool
) -> None:
    batches: list[list[FindingSeverity]] = [["low"] * 50, ["medium", "low", "high"], ["high", "info"]]
    async with receiver(respond_with(200)) as server:
        hook, run_id = await delivery_harness.add_chat(server.url), uuid4()
        for batch in batches:
            await delivery_harness.enqueue(
                *(detected(delivery_harness.workspace_id, run_id, severity) for severity in batch)
            )
        await pool.execute("DELETE FROM deliveries WHERE digest IS NULL")
        await delivery_harness.make_due(hook)
        await delivery_harness.deliver(hook)

    [request] = server.received
    _, unlisted, *listed, _ = (block["text"]["text"] for block in orjson.loads(request.body)["blocks"])
    assert unlisted == "Not listed: 20 more, none above low"
    assert listed == [
        f"#{number}: {severity}: git-exposed on a deleted host"
        for number, severity in enumerate(["High", "High", "Medium", *["Low"] * 12], 1)
    ]


async def test_ticket_integrations_get_no_digests(delivery_harness: DeliveryHarness, pool: Pool) -> None:
    tracker = await delivery_harness.add_chat(UNREACHABLE_URL)
    await pool.execute("UPDATE integrations SET kind = 'github' WHERE id = $1", tracker)

    await delivery_harness.enqueue(
        *(detected(delivery_harness.workspace_id) for _ in range(5 * DIGEST_THRESHOLD))
    )

    assert await delivery_harness.states(tracker) == ["pending/0/-"] * 5 * DIGEST_THRESHOLD


async def test_bulk_action_becomes_a_digest_from_the_first_event(delivery_harness: DeliveryHarness) -> None:
    async with receiver(respond_with(200)) as server:
        hook, run_id = await delivery_harness.add_chat(server.url), uuid4()
        await delivery_harness.enqueue(
            *(cancelled(delivery_harness.workspace_id, run_id, cause="run") for _ in range(30))
        )
        assert await delivery_harness.deliver(hook) == 0

        await delivery_harness.make_due(hook)
        assert await delivery_harness.deliver(hook) == 1

    [request] = server.received
    assert "Job cancelled: portprobe on a deleted host (and 29 more)" in request.body.decode()


async def test_digest_excludes_backfilled_events(delivery_harness: DeliveryHarness, pool: Pool) -> None:
    run_id = uuid4()
    old = [cancelled(delivery_harness.workspace_id, run_id) for _ in range(DIGEST_THRESHOLD + 5)]
    await sequence_events(pool, old)
    hook, other = (
        await delivery_harness.add_chat(UNREACHABLE_URL),
        await delivery_harness.add_chat(UNREACHABLE_URL),
    )
    past = BackfillFilter(await pool.fetchval("SELECT now() - interval '1 hour'"))
    async with pool.acquire() as conn, conn.transaction():
        await backfill(conn, delivery_harness.ref(hook), past, AuditContext())

    await delivery_harness.enqueue(
        *old, cancelled(delivery_harness.workspace_id, run_id)
    )  # the lane was lagging behind

    for endpoint, rows in ((hook, [1] * len(old) + [1]), (other, [1] * DIGEST_THRESHOLD + [6])):
        found = await pool.fetch(
            "SELECT events FROM deliveries WHERE integration_id = $1 ORDER BY sequence", endpoint
        )
        assert [row["events"] for row in found] == rows


async def test_reenabled_integration_starts_a_new_digest(
    delivery_harness: DeliveryHarness,
) -> None:
    async with receiver(respond_with(200)) as server:
        hook, run_id = await delivery_harness.add_chat(server.url), uuid4()
        for toggle in (integration_service.disable_integration, integration_service.enable_integration):
            await delivery_harness.enqueue(
                *(cancelled(delivery_harness.workspace_id, run_id, cause="run") for _ in range(10))
            )
            async with delivery_harness.pool.acquire() as conn, conn.transaction():
                await toggle(conn, delivery_harness.ref(hook), AuditContext())
        await delivery_harness.enqueue(
            *(cancelled(delivery_harness.workspace_id, run_id, cause="run") for _ in range(7))
        )
        await delivery_harness.make_due(hook)
        await delivery_harness.deliver(hook)

    [request] = server.received
    assert '"Job cancelled: portprobe on a deleted host (and 6 more)' in request.body.decode()


async def test_existing_deliveries_are_looked_up_by_the_unique_index(
    delivery_harness: DeliveryHarness, pool: Pool
) -> None:
    hooks = [await delivery_harness.add_chat(UNREACHABLE_URL) for _ in range(5)]
    await pool.execute(
        """INSERT INTO deliveries (workspace_id, integration_id, event_id, type, subject, sequence, body)
           SELECT $1, hook, gen_random_uuid(), 'job.cancelled', 'job/x', n, '{}'
           FROM unnest($2::uuid[]) hook, generate_series(1, 4000) n""",
        delivery_harness.workspace_id,
        hooks,
    )
    await pool.execute("ANALYZE deliveries")

    rows = await pool.fetch(f"EXPLAIN {EXISTING_DELIVERIES}", hooks, [uuid4() for _ in range(200)])

    plan = "\n".join(row[0] for row in rows)
    assert "deliveries_integration_id_event_id_replay_key" in plan
    assert "deliveries_list" not in plan
    assert "Seq Scan on deliveries" not in plan
