"""The demo fails if its records do not prove what it claims."""

from uuid import UUID

import pytest
from redis.asyncio import Redis

from runlane.cli.demo import records
from runlane.cli.demo.orders import OrderResult
from runlane.db.connection import Pool
from tests.support.bus.event_bus import cancelled
from tests.support.bus.inboxes import sequence_events

pytestmark = pytest.mark.integration


async def test_doubled_outcome_and_unread_events_are_problems(
    pool: Pool, redis: Redis, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(records, "SETTLE_TIMEOUT_S", 0)
    await sequence_events(pool, [cancelled(workspace_id)] * 2)

    async with pool.acquire() as conn:
        problems = (await records.check_records(conn, redis, workspace_id, jobs=1)).problems

    assert "1 jobs have 2 outcomes." in problems
    assert "Violated 5 times: Every lane has processed the newest event." in problems


def test_order_that_keeps_the_money_is_a_problem() -> None:
    entries = ["reserve tea", "invoice 40", "undo reserve tea"]

    assert OrderResult("1002", "", "failed", 9, entries).problems
    assert not OrderResult("1002", "", "failed", 9, [*entries, "undo invoice 40"]).problems
