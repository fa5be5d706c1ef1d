"""Merging of ports, services and URLs for IPv6 assets."""

import pytest

from runlane.db.connection import Pool
from runlane.scanning.tools import Category
from tests.support.registry.merge_harness import MergeHarness

pytestmark = pytest.mark.integration

ADDRESS = "2001:db8::7"
ORIGIN = f"http://[{ADDRESS}]:8080/"
OPEN = {"port": 8080, "protocol": "tcp", "address": "2001:DB8:0:0::7", "banner": None, "tls": False}
COVERAGE = {"ports": "1-9000", "address": "2001:db8:0::7", "protocol": "tcp"}


async def make_ipv6_harness(pool: Pool) -> MergeHarness:
    harness = await MergeHarness.create(pool, host="other.lab.test")
    harness.asset_id = await harness.add_asset(ADDRESS, ADDRESS)
    return harness


async def test_equivalent_ipv6_notations_merge_into_one_port(pool: Pool) -> None:
    harness = await make_ipv6_harness(pool)
    ports = Category.PORTS_SCANNER

    await harness.merge(ports, harness.job(ports, OPEN))
    await harness.merge(ports, harness.job(ports, OPEN | {"address": ADDRESS}, minute=1))

    row = await harness.row("SELECT host(address) AS address, port FROM ports WHERE workspace_id = $1")
    assert (row["address"], row["port"]) == (ADDRESS, 8080)


async def test_port_of_an_ipv6_address_is_closed_after_two_misses(pool: Pool) -> None:
    harness = await make_ipv6_harness(pool)
    ports = Category.PORTS_SCANNER
    await harness.merge(ports, harness.job(ports, OPEN, coverage=COVERAGE))

    for minute in (1, 2):
        await harness.merge(ports, harness.job(ports, minute=minute, coverage=COVERAGE))

    assert (await harness.row("SELECT closed_at FROM ports WHERE workspace_id = $1"))["closed_at"]


async def test_urls_with_an_ipv6_literal_belong_to_their_asset(pool: Pool) -> None:
    harness = await make_ipv6_harness(pool)
    web, urls = Category.HTTP_PROBE, Category.URL_DISCOVERY
    await harness.merge(web, harness.job(web, {"url": ORIGIN, "status": 200}))

    found = {"url": "http://[2001:DB8::0:7]:8080/x", "status": 200, "depth": 1, "found_in": "link"}
    merged = await harness.merge(urls, harness.job(urls, found, minute=1))

    assert sum(summary.outside for summary in merged.summaries.values()) == 0
    service = await harness.row("SELECT id, url FROM asset_services WHERE workspace_id = $1")
    row = await harness.row("SELECT url, service_id FROM urls WHERE workspace_id = $1")
    assert (service["url"], row["url"], row["service_id"]) == (ORIGIN, f"{ORIGIN}x", service["id"])
