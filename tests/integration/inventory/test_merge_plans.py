"""The rows that a merge reads do not grow with the inventory, even with missing or outdated statistics."""

from collections.abc import Callable, Mapping

import pytest

from runlane.db.connection import Connection, Pool, open_connection
from runlane.inventory.merging.merge import merge
from runlane.scanning.tools import Category
from tests.support.databases import Database
from tests.support.registry.merge_harness import MergeHarness, discard_events
from tests.support.scanner.scan_records import ORIGIN, finding

pytestmark = pytest.mark.integration

HOST = "app.lab.test"
GROWTH = 800
SAMPLE = 200
JOBS = 40
MAX_ROWS_PER_RECORD = 50
"""A merge ends with a few passes over the entries of its subject. A bad plan reads hundreds per record."""
CUSTOM_PLANS = 5
"""PostgreSQL caches a statement's plan after this many executions."""

RECORDS: Mapping[Category, Callable[[int], object]] = {
    Category.SUBDOMAINS: lambda n: {"name": f"host-{n}.lab.test"},
    Category.PORTS_SCANNER: lambda n: {"port": 8_080 + n, "protocol": "tcp", "address": "127.7.0.3"},
    Category.HTTP_PROBE: lambda n: {"url": f"http://{HOST}:{8_080 + n}/", "status": 200},
    Category.URL_DISCOVERY: lambda n: {"url": f"{ORIGIN}{n}", "depth": 1, "found_in": "link"},
    Category.VULNERABILITIES: lambda n: finding(url=f"{ORIGIN}{n}"),
}

COVERAGES: Mapping[Category, Callable[[str], Mapping[str, object]]] = {
    Category.PORTS_SCANNER: lambda host: {"address": "127.7.0.3", "ports": "1-65535"},
    Category.URL_DISCOVERY: lambda host: {"prefix": f"http://{host}/"},
    Category.VULNERABILITIES: lambda host: {"host": host, "checks": ["any"]},
}

ROWS_READ = "SELECT sum(seq_tup_read + idx_tup_fetch) FROM pg_stat_xact_user_tables"
ENTRIES_READ = f"{ROWS_READ} WHERE relname IN ('urls', 'vulnerabilities')"


async def count_rows_read(
    conn: Connection, harness: MergeHarness, category: Category, start: int, count: int
) -> int:
    job = harness.job(category, *map(RECORDS[category], range(start, start + count)))
    async with conn.transaction():
        before = await conn.fetchval(ROWS_READ)
        await merge(conn, category, [job], discard_events)
        return int(await conn.fetchval(ROWS_READ) - before)


@pytest.mark.parametrize("is_analyzed", [False, pytest.param(True, marks=pytest.mark.slow)])
async def test_plans_cached_for_tiny_tables_are_not_used_on_large_ones(
    pool: Pool, database: Database, is_analyzed: bool
) -> None:
    harness = await MergeHarness.create(pool)
    async with pool.acquire() as conn, open_connection(database.owner) as owner:
        for number in range(CUSTOM_PLANS + 2):
            for category in RECORDS:
                await count_rows_read(conn, harness, category, number, 1)
            if is_analyzed and number == 0:
                await owner.execute("ANALYZE")
        for category in RECORDS:
            await count_rows_read(conn, harness, category, 0, GROWTH)

        rows_per_record = {
            category: await count_rows_read(conn, harness, category, GROWTH, SAMPLE) / SAMPLE
            for category in RECORDS
        }

    assert max(rows_per_record.values()) < MAX_ROWS_PER_RECORD, rows_per_record


async def test_one_large_asset_is_not_read_for_each_job_on_other_assets(pool: Pool) -> None:
    harness = await MergeHarness.create(pool)
    assets = {host: await harness.add_asset(host) for host in (f"host-{n}.lab.test" for n in range(JOBS))}
    rows_read, entries_read = {}, {}
    async with pool.acquire() as conn:
        for category in COVERAGES:
            await count_rows_read(conn, harness, category, 0, GROWTH)
        await conn.execute("ANALYZE assets, ports, asset_services, urls, vulnerabilities, run_observations")

        for category, cover in COVERAGES.items():
            records = [RECORDS[category](0)] if category is Category.PORTS_SCANNER else []
            jobs = [
                harness.job(category, *records, asset_id=asset_id, coverage=cover(host))
                for host, asset_id in assets.items()
            ]
            async with conn.transaction():
                rows, entries = await conn.fetchval(ROWS_READ), await conn.fetchval(ENTRIES_READ)
                await merge(conn, category, jobs, discard_events)
                rows_read[category] = await conn.fetchval(ROWS_READ) - rows
                entries_read[category] = await conn.fetchval(ENTRIES_READ) - entries

    assert max(rows_read.values()) < JOBS * GROWTH / 2, rows_read
    assert max(entries_read.values()) < GROWTH, entries_read


async def test_merge_does_not_wait_to_analyze_a_locked_table(pool: Pool) -> None:
    harness, category = await MergeHarness.create(pool), Category.SUBDOMAINS
    job = harness.job(category, *map(RECORDS[category], range(GROWTH)))

    async with pool.acquire() as other, other.transaction():
        await other.execute("ANALYZE assets")
        merged = await harness.merge(category, job)

    assert merged.summaries[job.job_id].new == GROWTH
