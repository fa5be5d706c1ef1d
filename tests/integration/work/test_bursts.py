"""Query plans cached on an idle queue stay efficient during a burst."""

from collections.abc import Sequence
from uuid import UUID

import pytest

from runlane.db.connection import Connection, Pool, open_pool
from runlane.local.embedded.supervisor import Stack
from runlane.work.claims import PLANNER_SETTINGS
from runlane.work.completion import complete_items
from runlane.work.dead_letters import fail_attempts
from runlane.work.leases import find_lost_claims, release_leases, renew_leases
from runlane.work.model import AttemptFailure, AttemptSuccess, LeaseRenewal, NewItem, WorkClaimRequest
from runlane_sdk.kinds import DEFAULT_LEASE
from tests.support.databases import Database, open_loader
from tests.support.work.single_claims import claim_items
from tests.support.work.work_queue_harness import LEASES, QueueHarness, item, time_until_due

# The rows are inserted without their events.
pytestmark = [pytest.mark.integration, pytest.mark.breaks_invariants, pytest.mark.slow]

BURST = 4_000

_ARCHIVED = """
INSERT INTO work_items (workspace_id, kind, lane, status, priority, ended_at, archived_at)
SELECT $1, 'old', 'general', 'done', 5, now(), now() FROM generate_series(1, $2::int)
"""

_READ = "SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class WHERE relname LIKE 'work\\_%'"


def pairs(count: int) -> Sequence[NewItem]:
    return [item(after=(index - 1,) if index % 2 else ()) for index in range(count)]


async def entries_read(conn: Connection) -> int:
    """Run every worker operation once and return the number of rows and index entries read."""
    async with conn.transaction():
        before = await conn.fetchval(_READ)
        for claim_lane in ("general", "extraction"):
            await time_until_due(conn, "w", claim_lane, list(LEASES), horizon=DEFAULT_LEASE)
        refs = [
            ref.ref
            for ref in await claim_items(conn, WorkClaimRequest("w", {"extraction": 1, "general": 3}, LEASES))
        ]
        await renew_leases(conn, [LeaseRenewal(ref, DEFAULT_LEASE, {"note": "half"}) for ref in refs])
        await find_lost_claims(conn, refs)
        follows = item(key=str(refs[0].id), after=(refs[1].id,))
        await complete_items(conn, [AttemptSuccess(refs[0], {"tokens": 1}, (follows,))])
        await fail_attempts(
            conn, [AttemptFailure(ref, "no", is_transient=False, max_attempts=1) for ref in refs[:2]]
        )
        await release_leases(conn, refs[2:])
        return int(await conn.fetchval(_READ) - before)


@pytest.mark.parametrize(
    ("done", "archived"),
    [(None, 0), (0, 0), (4, 0), (20, 0), (2_000, 0), (600, 80_000)],
    ids=["never analysed", "empty", "almost empty", "few", "many", "mostly archived"],
)
async def test_cached_plans_do_not_scan_the_backlog_of_a_burst(
    stack: Stack, pool: Pool, database: Database, workspace_id: UUID, done: int | None, archived: int
) -> None:
    queue = QueueHarness(pool, workspace_id)
    await queue.add(*pairs(done or 0))
    while claimed := await queue.claim(1_000):
        await queue.complete(*(claim.ref for claim in claimed))
    async with await open_loader(stack, database) as loader:
        await loader.execute(_ARCHIVED, workspace_id, archived)
    if done is not None:
        async with await open_pool(database.owner, size=1) as owner:
            await owner.execute(
                "VACUUM ANALYZE work_items, work_item_edges, work_item_details, work_attempts"
            )

    async with (
        await open_pool(database.system, size=1, planner=PLANNER_SETTINGS) as own,
        own.acquire() as conn,
    ):
        await queue.add(*pairs(6))
        await entries_read(conn)
        await queue.add(*pairs(BURST))
        read = await entries_read(conn)

    assert read < BURST / 8
