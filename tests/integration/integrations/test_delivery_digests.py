"""Digests of deliveries: many events of one type and run are one delivery that says how many."""

from uuid import UUID, uuid4

import pytest

from runlane.bus.audit import AuditContext
from runlane.db.connection import Pool
from runlane.events.digests import DIGEST_THRESHOLD
from runlane.events.payloads.base import FindingSeverity
from runlane.integrations import service as integration_service
from runlane.integrations.deliveries import EXISTING_DELIVERIES
from runlane.integrations.replay import BackfillFilter, backfill
from tests.support.bus.delivery_harness import NOWHERE, DeliveryWorld, answering, cancelled, detected
from tests.support.bus.inboxes import number
from tests.support.bus.receivers import receiver

pytestmark = pytest.mark.integration


async def test_above_twenty_a_minute_one_delivery_says_how_many(ways: DeliveryWorld, pool: Pool) -> None:
    hook, run_id = await ways.connect(NOWHERE), uuid4()
    for _ in range(5):
        await ways.hear(*(cancelled(ways.workspace_id, run_id) for _ in range(100)))
    await ways.hear(cancelled(ways.workspace_id))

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


async def test_findings_of_two_runs_are_two_digests_each_as_loud_as_its_loudest(
    ways: DeliveryWorld, pool: Pool
) -> None:
    hook, runs = await ways.connect(NOWHERE), (uuid4(), uuid4())
    followed: dict[UUID, tuple[FindingSeverity, ...]] = {
        runs[0]: ("low", "critical", "medium"),
        runs[1]: ("medium", "low"),
    }
    for run_id, severities in followed.items():
        await ways.hear(*(detected(ways.workspace_id, run_id, "low") for _ in range(DIGEST_THRESHOLD)))
        for severity in severities:
            await ways.hear(*(detected(ways.workspace_id, run_id, severity) for _ in range(10)))

    rows = await pool.fetch(
        "SELECT events, severity, body->'payload'->>'severity' AS said, body->'payload'->>'run_id' AS run_id,"
        " subject = 'vulnerability/' || (body->'payload'->>'vulnerability_id') AS is_its_own"
        " FROM deliveries WHERE integration_id = $1 AND digest IS NOT NULL ORDER BY sequence",
        hook,
    )
    assert [tuple(row) for row in rows] == [
        (30, "critical", "critical", str(runs[0]), True),
        (20, "medium", "medium", str(runs[1]), True),
    ]


async def test_each_of_many_findings_gets_its_ticket(ways: DeliveryWorld, pool: Pool) -> None:
    tracker = await ways.connect(NOWHERE)
    await pool.execute("UPDATE integrations SET kind = 'github' WHERE id = $1", tracker)

    await ways.hear(*(detected(ways.workspace_id) for _ in range(5 * DIGEST_THRESHOLD)))

    assert await ways.states(tracker) == ["pending/0/-"] * 5 * DIGEST_THRESHOLD


async def test_what_one_act_has_set_off_is_one_delivery_from_the_first_on(ways: DeliveryWorld) -> None:
    async with receiver(answering(200)) as served:
        hook, run_id = await ways.connect(served.url), uuid4()
        await ways.hear(*(cancelled(ways.workspace_id, run_id, cause="run") for _ in range(30)))
        assert await ways.deliver(hook) == 0

        await ways.let_time_pass(hook)
        assert await ways.deliver(hook) == 1

    [request] = served.received
    assert request.headers["runlane-events"] == "30"


async def test_a_digest_of_what_an_endpoint_was_given_already_holds_up_no_lane(
    ways: DeliveryWorld, pool: Pool
) -> None:
    run_id = uuid4()
    old = [cancelled(ways.workspace_id, run_id) for _ in range(DIGEST_THRESHOLD + 5)]
    await number(pool, old)
    hook, other = await ways.connect(NOWHERE), await ways.connect(NOWHERE)
    past = BackfillFilter(await pool.fetchval("SELECT now() - interval '1 hour'"))
    async with pool.acquire() as conn, conn.transaction():
        await backfill(conn, ways.place(hook), past, AuditContext())

    await ways.hear(*old, cancelled(ways.workspace_id, run_id))  # the lane had not come to them

    for endpoint, rows in ((hook, [1] * len(old) + [1]), (other, [1] * DIGEST_THRESHOLD + [6])):
        found = await pool.fetch(
            "SELECT events FROM deliveries WHERE integration_id = $1 ORDER BY sequence", endpoint
        )
        assert [row["events"] for row in found] == rows


async def test_what_comes_after_an_endpoint_was_switched_off_and_on_is_in_a_digest_that_is_sent(
    ways: DeliveryWorld,
) -> None:
    async with receiver(answering(200)) as served:
        hook, run_id = await ways.connect(served.url), uuid4()
        for act in (integration_service.disable_integration, integration_service.enable_integration):
            await ways.hear(*(cancelled(ways.workspace_id, run_id, cause="run") for _ in range(10)))
            async with ways.pool.acquire() as conn, conn.transaction():
                await act(conn, ways.place(hook), AuditContext())
        await ways.hear(*(cancelled(ways.workspace_id, run_id, cause="run") for _ in range(7)))
        await ways.let_time_pass(hook)
        await ways.deliver(hook)

    assert [request.headers["runlane-events"] for request in served.received] == ["7"]


async def test_what_an_endpoint_was_given_is_looked_up_without_reading_its_log(
    ways: DeliveryWorld, pool: Pool
) -> None:
    hooks = [await ways.connect(NOWHERE) for _ in range(5)]
    await pool.execute(
        """INSERT INTO deliveries (workspace_id, integration_id, event_id, type, subject, sequence, body)
           SELECT $1, hook, gen_random_uuid(), 'job.cancelled', 'job/x', n, '{}'
           FROM unnest($2::uuid[]) hook, generate_series(1, 4000) n""",
        ways.workspace_id,
        hooks,
    )
    await pool.execute("ANALYZE deliveries")

    rows = await pool.fetch(f"EXPLAIN {EXISTING_DELIVERIES}", hooks, [uuid4() for _ in range(200)])

    plan = "\n".join(row[0] for row in rows)
    assert "deliveries_integration_id_event_id_replay_key" in plan
    assert "deliveries_list" not in plan
    assert "Seq Scan on deliveries" not in plan
