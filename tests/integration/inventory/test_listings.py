"""A source's listing of hosts."""

from collections.abc import Iterable
from uuid import UUID, uuid4

import pytest
import pytest_asyncio

from runlane.db.connection import Pool
from runlane.inventory.merging.origins import Listing, ListingResult, record_listing
from tests.support.registry.merge_harness import MergeHarness

pytestmark = pytest.mark.integration

SOURCE = UUID(int=1)


@pytest_asyncio.fixture
async def merge_harness(pool: Pool) -> MergeHarness:
    return await MergeHarness.create(pool)


async def sync(
    harness: MergeHarness, hosts: Iterable[str], *, is_complete: bool = True, source: UUID = SOURCE
) -> ListingResult:
    listing = Listing(source, "dns", {host: {"A": ["127.7.0.9"]} for host in hosts}, is_complete)
    async with harness.pool.acquire() as conn, conn.transaction():
        return await record_listing(conn, harness.workspace_id, listing)


async def listed(harness: MergeHarness) -> list[str]:
    rows = await harness.rows(
        """SELECT value FROM assets a JOIN asset_origins o ON o.asset_id = a.id
           WHERE a.workspace_id = $1 AND withdrawn_at IS NULL ORDER BY value"""
    )
    return [row["value"] for row in rows]


async def test_listing_adds_only_hosts_that_a_target_contains(merge_harness: MergeHarness) -> None:
    await merge_harness.add_target("cidr", "127.8.0.0/30")
    hosts = ["app.lab.test", "new.lab.test", "127.8.0.1", "127.8.0.4", "evil-lab.test"]

    assert await sync(merge_harness, hosts) == ListingResult(3, 2, 0, ["127.8.0.4", "evil-lab.test"])
    assert await sync(merge_harness, hosts) == ListingResult(3, 0, 0, ["127.8.0.4", "evil-lab.test"])

    rows = await merge_harness.rows("SELECT value, addresses::text FROM assets WHERE workspace_id = $1")
    addresses = {"app.lab.test": "{127.7.0.3}", "new.lab.test": "{}", "127.8.0.1": "{127.8.0.1}"}
    assert dict(map(tuple, rows)) == addresses
    events = await merge_harness.rows("SELECT type FROM outbox WHERE workspace_id = $1")
    assert [event["type"] for event in events] == ["asset.discovered"] * 2


async def test_only_a_complete_listing_withdraws_its_own_hosts(merge_harness: MergeHarness) -> None:
    await sync(merge_harness, ["a.lab.test", "b.lab.test"])
    await sync(merge_harness, ["c.lab.test"], source=uuid4())

    assert (await sync(merge_harness, [], is_complete=False)).withdrawn == 0
    assert (await sync(merge_harness, ["a.lab.test"])).withdrawn == 1
    assert await listed(merge_harness) == ["a.lab.test", "c.lab.test"]
    assert await sync(merge_harness, ["b.lab.test"]) == ListingResult(1, 0, 1, [])
    assert await listed(merge_harness) == ["b.lab.test", "c.lab.test"]


async def test_listing_of_several_chunks_is_recorded_whole(merge_harness: MergeHarness) -> None:
    hosts = [f"h{number}.lab.test" for number in range(1_001)]

    assert await sync(merge_harness, hosts) == ListingResult(len(hosts), len(hosts), 0, [])
    assert await sync(merge_harness, hosts[1:]) == ListingResult(len(hosts) - 1, 0, 1, [])
