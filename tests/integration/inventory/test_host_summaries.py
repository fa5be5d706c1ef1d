"""No change to a host goes unnoticed by its summary."""

import pytest
import pytest_asyncio

from runlane.db.connection import Pool
from runlane.inventory.lists import host_summaries
from runlane.inventory.lists.facets import count_hosts_by, count_services_by
from runlane.inventory.lists.queries import InventoryFilter
from tests.support.api_harness import ApiHarness, Caller
from tests.support.bus.projections import refresh_hosts
from tests.support.registry.estate import ENV, REDIS, Estate

pytestmark = pytest.mark.integration

BLOCK_SHARED_PORT = "UPDATE service_checks SET reason = 'blocked' WHERE port = 6379"
CHANGES = (
    "UPDATE assets SET tags = '{a}'",
    "UPDATE assets SET addresses = '{127.3.0.9}'",
    *(
        f"UPDATE asset_services SET {name} = 'a'"  # noqa: S608
        for name in ("product", "version", "title", "banner", "server")
    ),
    """INSERT INTO technologies (workspace_id, service_id, name, first_seen, last_seen)
       SELECT workspace_id, id, 'a', now(), now() FROM asset_services""",
    "UPDATE technologies SET version = '2'",
    "UPDATE vulnerabilities SET name = 'a'",
    "UPDATE vulnerabilities SET cve = '{CVE-2021-44228}'",
    "UPDATE finding_locations SET address = '127.3.0.8'",
    BLOCK_SHARED_PORT,
    "DELETE FROM service_checks WHERE port = 6379",
    "UPDATE asset_services SET closed_at = now() WHERE port = 6379",
    "UPDATE assets SET gone_at = now()",
    "DELETE FROM assets",
)


@pytest_asyncio.fixture
async def estate(api: ApiHarness, caller: Caller) -> Estate:
    """Two names of one server, whose Redis is checked under only one of them."""
    estate = Estate(api, caller, servers={"127.3.0.1": {REDIS, ENV}})
    estate.names = {"a.lab.test": ["127.3.0.1"], "b.lab.test": ["127.3.0.1"]}
    await estate.scan("lab.test")
    await refresh(api.pool)
    return estate


async def refresh(pool: Pool) -> list[list[str]]:
    """Refresh the summaries that are out of date, and return the words of all."""
    await refresh_hosts(pool)
    rows = await pool.fetch("SELECT * FROM host_summaries ORDER BY asset_id")
    return [sorted(" ".join(map(str, row)).split()) for row in rows]


async def count_blocked(estate: Estate) -> int:
    async with estate.api.pool.acquire() as conn:
        states = await host_summaries.count_states(conn, estate.caller.workspace_id)
    return sum(each.hosts for each in states if each.state == "blocked")


@pytest.mark.usefixtures("estate")
async def test_refresh_after_each_change_equals_a_rebuild(pool: Pool) -> None:
    for change in CHANGES:
        before = await refresh(pool)
        await pool.execute(change)
        refreshed = await refresh(pool)
        async with pool.acquire() as conn:
            await host_summaries.request_all(conn)

        assert before != refreshed == await refresh(pool), change


async def test_block_counts_at_once_for_all_names_even_if_it_commits_during_a_refresh(
    estate: Estate, pool: Pool
) -> None:
    async with pool.acquire() as conn:
        await host_summaries.request_all(conn)
        async with conn.transaction():
            assert await conn.execute(BLOCK_SHARED_PORT) == "UPDATE 1"
            await refresh(pool)
            assert await count_blocked(estate) == 0

    assert await count_blocked(estate) == 2
    await refresh(pool)
    assert await count_blocked(estate) == 2


async def test_search_finds_tags_before_and_after_a_refresh(estate: Estate, pool: Pool) -> None:
    await estate.post("hosts/tags", scope={"hosts": ["b.lab.test"]}, add=["crown-jewel"])
    await estate.post("targets/tags", scope={"targets": ["lab.test"]}, add=["crown-estate"])

    for _ in range(2):
        for path, expected in (("hosts", "b.lab.test"), ("targets", "lab.test")):
            found = await estate.caller.http.get(f"/v1/{path}?search=Crown")
            assert [each["value"] for each in found.json()["items"]] == [expected]
        await refresh(pool)


async def test_product_counts_each_row_that_its_filter_lists_once(estate: Estate, pool: Pool) -> None:
    await pool.execute(
        "UPDATE asset_services SET product = CASE port WHEN 80 THEN 'Apache' ELSE 'Apache Kafka' END"
    )
    async with pool.acquire() as conn:
        args = conn, estate.caller.workspace_id, InventoryFilter(), "product"

        assert await count_hosts_by(*args) == {"Apache": 2, "Apache Kafka": 2}
        assert await count_services_by(*args) == {"Apache": 3, "Apache Kafka": 1}
