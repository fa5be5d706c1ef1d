"""A worker that only claims, and counts the items that each claim reads."""

from dataclasses import replace

from runlane.work import lines
from runlane.work.claims import claim
from runlane.work.limits import build_rules
from runlane.work.model import WorkClaimRequest
from runlane_sdk.kinds import Payload, WorkKind
from tests.support.work.work_queue_harness import KIND, LEASES

BACKLOG = 600
READ = """
SELECT sum(pg_stat_get_xact_tuples_fetched(indexrelid)) FROM pg_index WHERE indrelid = 'work_items'::regclass
"""


class Entry(Payload):
    n: int


class CountingWorker:
    def __init__(self, pool):
        self.pool = pool
        self.request = WorkClaimRequest("w1", {"general": 3}, LEASES, may_recover=False)
        self.read = 0

    def obey(self, **limit):
        rules = build_rules([WorkKind(name=KIND, payload=Entry, **limit)])
        self.request = replace(self.request, limits=rules)

    async def claim(self, **changes):
        async with self.pool.acquire() as conn, conn.transaction():
            before = await conn.fetchval(READ)
            found = await claim(conn, replace(self.request, **changes))
            self.read = await conn.fetchval(READ) - before
            await lines.set_aside(conn, found.obstructed, self.request.limits)
        return found.items

    async def assert_passes_over_backlog(self, queue, free):
        assert await self.claim() == []
        (added,) = await queue.add(free)
        claimed = await self.claim()
        assert [each.id for each in claimed] == [added]
        assert 0 < self.read < BACKLOG / 10
        await queue.complete(claimed[0].ref)
