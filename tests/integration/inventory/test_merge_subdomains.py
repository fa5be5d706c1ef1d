"""Merging of subdomains into assets, and creation of a target's initial assets."""

from datetime import datetime
from uuid import UUID

import pytest
import pytest_asyncio

from runlane.db.connection import Pool, Record, open_pool
from runlane.inventory.merging.assets import ensure_primary_assets
from runlane.scanning.tools import Category
from tests.support.databases import Database
from tests.support.registry.merge_harness import START, MergeHarness, at, types

pytestmark = pytest.mark.integration

NAMES = Category.SUBDOMAINS
ZONE = {"zone": "lab.test", "method": ["axfr", "wordlist"]}
ASSETS = "SELECT * FROM (SELECT *, path IN (SELECT path FROM targets) AS is_primary FROM assets) a"
ASSET = f"{ASSETS} WHERE workspace_id = $1 AND value = $2"


@pytest_asyncio.fixture
async def merge_harness(pool: Pool) -> MergeHarness:
    return await MergeHarness.create(pool, host="old.lab.test")


def name(value: str, *addresses: str) -> dict[str, object]:
    return {"name": value, "records": {"A": list(addresses)}}


async def test_new_names_become_assets_with_one_event_each(merge_harness: MergeHarness) -> None:
    job = merge_harness.job(NAMES, name("a.lab.test", "127.7.0.9"), name("b.lab.test"), minute=1)

    merged = await merge_harness.merge(NAMES, job)

    summary = merged.summaries[job.job_id]
    assert (summary.records, summary.new, summary.updated, summary.outside) == (2, 2, 0, 0)
    row = await merge_harness.row(ASSET, "a.lab.test")
    assert (row["first_seen"], row["last_seen"], row["run_id"]) == (at(1), at(1), merge_harness.run_id)
    assert [str(address) for address in row["addresses"]] == ["127.7.0.9"]
    assert row["records"] == {"A": ["127.7.0.9"]}
    assert types(merged) == ["asset.discovered"] * 3  # includes the primary asset
    event = next(event for event in merged.envelopes if event.data["value"] == "a.lab.test")
    assert event.subject == f"asset/{row['id']}"
    assert event.data["run_id"] == str(merge_harness.run_id)


async def test_repeated_merge_updates_last_seen_without_an_event(merge_harness: MergeHarness) -> None:
    await merge_harness.merge(NAMES, merge_harness.job(NAMES, name("a.lab.test"), minute=1))
    again = merge_harness.job(NAMES, name("a.lab.test"), minute=5)

    merged = await merge_harness.merge(NAMES, again)

    assert merged.envelopes == []
    assert (merged.summaries[again.job_id].new, merged.summaries[again.job_id].updated) == (0, 1)
    row = await merge_harness.row(ASSET, "a.lab.test")
    assert (row["first_seen"], row["last_seen"]) == (at(1), at(5))


async def test_name_reported_by_two_jobs_counts_for_the_earlier(merge_harness: MergeHarness) -> None:
    late = merge_harness.job(NAMES, name("a.lab.test", "127.7.0.2"), minute=2)
    early = merge_harness.job(
        NAMES, name("a.lab.test", "127.7.0.1"), minute=1, run_id=await merge_harness.add_run()
    )

    merged = await merge_harness.merge(NAMES, late, early)

    assert (merged.summaries[early.job_id].new, merged.summaries[late.job_id].new) == (1, 0)
    row = await merge_harness.row(ASSET, "a.lab.test")
    assert row["run_id"] == early.run_id
    assert [str(address) for address in row["addresses"]] == ["127.7.0.2"]
    assert (row["first_seen"], row["last_seen"]) == (at(1), at(2))


@pytest.mark.core
async def test_name_outside_the_domain_is_skipped(merge_harness: MergeHarness) -> None:
    job = merge_harness.job(NAMES, name("evil.example"), name("notlab.test"), name("in.lab.test"))

    merged = await merge_harness.merge(NAMES, job)

    assert (merged.summaries[job.job_id].new, merged.summaries[job.job_id].outside) == (1, 2)
    values = {
        row["value"] for row in await merge_harness.rows("SELECT value FROM assets WHERE workspace_id = $1")
    }
    assert values == {"old.lab.test", "in.lab.test", "lab.test"}


async def test_job_of_a_deleted_target_merges_nothing(merge_harness: MergeHarness) -> None:
    gone = merge_harness.job(NAMES, name("a.lab.test"), target_id=UUID(int=5))
    unknown = merge_harness.job(NAMES, name("a.lab.test"), target_id=None)

    merged = await merge_harness.merge(NAMES, gone, unknown)

    assert {summary.outside for summary in merged.summaries.values()} == {1}
    assert merged.envelopes == []


async def test_target_of_another_workspace_is_not_touched(merge_harness: MergeHarness, pool: Pool) -> None:
    other = await MergeHarness.create(pool, host="other.lab.test")
    job = merge_harness.job(NAMES, name("a.lab.test"), target_id=other.target_id)

    merged = await merge_harness.merge(NAMES, job)

    assert merged.summaries[job.job_id].outside == 1
    assert len(await other.rows("SELECT FROM assets WHERE workspace_id = $1")) == 1


async def test_primary_asset_is_created_even_if_not_reported(merge_harness: MergeHarness) -> None:
    merged = await merge_harness.merge(NAMES, merge_harness.job(NAMES))

    assert (await merge_harness.row(ASSET, "lab.test"))["is_primary"]
    assert types(merged) == ["asset.discovered"]


async def test_reported_target_name_is_the_primary_asset(merge_harness: MergeHarness) -> None:
    await merge_harness.merge(
        NAMES, merge_harness.job(NAMES, name("lab.test", "127.7.0.1"), name("a.lab.test"))
    )

    primary = await merge_harness.rows(f"{ASSETS} WHERE workspace_id = $1 AND is_primary")
    assert [row["value"] for row in primary] == ["lab.test"]


async def test_primary_asset_keeps_its_records_if_not_reported(merge_harness: MergeHarness) -> None:
    await merge_harness.merge(NAMES, merge_harness.job(NAMES, name("lab.test", "127.7.0.1"), minute=1))

    await merge_harness.merge(NAMES, merge_harness.job(NAMES, name("a.lab.test"), minute=2))

    assert (await merge_harness.row(ASSET, "lab.test"))["records"] == {"A": ["127.7.0.1"]}


async def test_invalid_a_record_is_not_stored_as_an_address(merge_harness: MergeHarness) -> None:
    await merge_harness.merge(
        NAMES, merge_harness.job(NAMES, name("a.lab.test", "127.7.0.1", "}, {junk", "300.1.1.1"))
    )

    row = await merge_harness.row(ASSET, "a.lab.test")
    assert [str(address) for address in row["addresses"]] == ["127.7.0.1"]
    assert row["records"]["A"] == ["127.7.0.1", "300.1.1.1", "}, {junk"]


async def test_older_scan_does_not_overwrite_an_asset(merge_harness: MergeHarness) -> None:
    first_run, second_run = await merge_harness.add_run(), await merge_harness.add_run()
    await merge_harness.merge(
        NAMES, merge_harness.job(NAMES, name("a.lab.test", "127.7.0.2"), minute=9, run_id=second_run)
    )

    await merge_harness.merge(
        NAMES, merge_harness.job(NAMES, name("a.lab.test", "127.7.0.1"), minute=3, run_id=first_run)
    )

    row = await merge_harness.row(ASSET, "a.lab.test")
    assert [str(address) for address in row["addresses"]] == ["127.7.0.2"]
    assert (row["first_seen"], row["last_seen"], row["run_id"]) == (at(3), at(9), first_run)


@pytest.mark.core
async def test_name_missing_from_two_zone_transfers_is_marked_gone(merge_harness: MergeHarness) -> None:
    await merge_harness.merge(NAMES, merge_harness.job(NAMES, minute=1, coverage=ZONE))
    row = await merge_harness.row(ASSET, "old.lab.test")
    assert (row["missed"], row["gone_at"]) == (1, None)

    await merge_harness.merge(NAMES, merge_harness.job(NAMES, minute=2, coverage=ZONE))

    row = await merge_harness.row(ASSET, "old.lab.test")
    assert (row["missed"], row["gone_at"], row["last_seen"]) == (2, at(2), START)


async def test_observation_resets_the_miss_count(merge_harness: MergeHarness) -> None:
    await merge_harness.merge(NAMES, merge_harness.job(NAMES, minute=1, coverage=ZONE))
    await merge_harness.merge(NAMES, merge_harness.job(NAMES, name("old.lab.test"), minute=2, coverage=ZONE))
    await merge_harness.merge(NAMES, merge_harness.job(NAMES, minute=3, coverage=ZONE))

    row = await merge_harness.row(ASSET, "old.lab.test")
    assert (row["missed"], row["gone_at"]) == (1, None)


async def test_two_transfers_in_one_merge_count_as_two_misses(merge_harness: MergeHarness) -> None:
    jobs = [merge_harness.job(NAMES, minute=minute, coverage=ZONE) for minute in (1, 2)]

    await merge_harness.merge(NAMES, *jobs)

    assert (await merge_harness.row(ASSET, "old.lab.test"))["gone_at"] == at(2)


@pytest.mark.core
async def test_gone_asset_reappears_when_seen_again(merge_harness: MergeHarness) -> None:
    gone = await merge_harness.merge(
        NAMES, *(merge_harness.job(NAMES, minute=minute, coverage=ZONE) for minute in (1, 2))
    )

    merged = await merge_harness.merge(NAMES, merge_harness.job(NAMES, name("old.lab.test"), minute=3))

    row = await merge_harness.row(ASSET, "old.lab.test")
    assert (row["missed"], row["gone_at"]) == (0, None)
    assert types(gone) == ["asset.disappeared", "asset.discovered"]  # includes the primary asset
    assert types(merged) == ["asset.updated"]


async def test_older_observation_does_not_restore_an_asset(merge_harness: MergeHarness) -> None:
    await merge_harness.merge(
        NAMES, *(merge_harness.job(NAMES, minute=minute, coverage=ZONE) for minute in (5, 6))
    )

    await merge_harness.merge(NAMES, merge_harness.job(NAMES, name("old.lab.test"), minute=3))

    row = await merge_harness.row(ASSET, "old.lab.test")
    assert (row["missed"], row["gone_at"], row["last_seen"]) == (2, at(6), at(3))


@pytest.mark.parametrize(
    "changes",
    [
        {"complete": False},
        {"reachable": False},
        {"coverage": {"zone": "lab.test", "method": ["wordlist"]}},
        {"coverage": {"zone": "other.lab.test", "method": ["axfr"]}},
        {"coverage": {}},
    ],
)
async def test_scan_that_does_not_cover_a_name_counts_no_miss(
    merge_harness: MergeHarness, changes: dict[str, object]
) -> None:
    for minute in (1, 2, 3):
        await merge_harness.merge(
            NAMES,
            merge_harness.job(NAMES, **({"minute": minute, "coverage": ZONE} | changes)),  # type: ignore[arg-type]
        )

    row = await merge_harness.row(ASSET, "old.lab.test")
    assert (row["missed"], row["gone_at"]) == (0, None)


async def test_primary_asset_is_never_gone(merge_harness: MergeHarness) -> None:
    await merge_harness.merge(NAMES, merge_harness.job(NAMES, name("lab.test"), minute=0))

    await merge_harness.merge(
        NAMES, *(merge_harness.job(NAMES, minute=minute, coverage=ZONE) for minute in (1, 2, 3))
    )

    row = await merge_harness.row(ASSET, "lab.test")
    assert (row["last_seen"], row["missed"], row["gone_at"]) == (at(0), 0, None)


async def fetch_assets(merge_harness: MergeHarness, target_id: UUID) -> list[Record]:
    return await merge_harness.rows(
        f"{ASSETS} WHERE workspace_id = $1 AND target_id = $2 ORDER BY addresses", target_id
    )


async def test_address_target_is_its_own_primary_asset(merge_harness: MergeHarness) -> None:
    target_id = await merge_harness.add_target("ip", "2001:db8::7")
    async with merge_harness.pool.acquire() as conn, conn.transaction():
        events = await ensure_primary_assets(
            conn,
            merge_harness.workspace_id,
            [target_id, merge_harness.target_id],
            run_id=merge_harness.run_id,
        )
        again = await ensure_primary_assets(
            conn, merge_harness.workspace_id, [target_id], run_id=merge_harness.run_id
        )

    (row,) = await fetch_assets(merge_harness, target_id)
    assert (row["value"], row["is_primary"], row["run_id"]) == ("2001:db8::7", True, merge_harness.run_id)
    assert [str(address) for address in row["addresses"]] == ["2001:db8::7"]
    assert isinstance(row["first_seen"], datetime)
    assert [event.type for event in events] == ["asset.discovered"] * 2
    assert again == []


async def test_network_target_has_one_asset_for_each_address(merge_harness: MergeHarness) -> None:
    v4, v6 = (
        await merge_harness.add_target("cidr", "127.9.0.0/29"),
        await merge_harness.add_target("cidr", "fd00::/126"),
    )
    async with merge_harness.pool.acquire() as conn, conn.transaction():
        assert await ensure_primary_assets(conn, merge_harness.workspace_id, [v4, v6]) == []

    assert [row["value"] for row in await fetch_assets(merge_harness, v4)] == [
        f"127.9.0.{n}" for n in range(8)
    ]
    assert [row["value"] for row in await fetch_assets(merge_harness, v6)] == [
        "fd00::",
        "fd00::1",
        "fd00::2",
        "fd00::3",
    ]
    assert not any(row["is_primary"] for row in await fetch_assets(merge_harness, v4))


async def test_primary_asset_is_created_under_row_level_security(
    merge_harness: MergeHarness, database: Database
) -> None:
    api = await open_pool(database.api, size=1)
    async with api.acquire() as conn, conn.transaction():
        await conn.execute(
            "SELECT set_config('runlane.workspace', $1, true)", str(merge_harness.workspace_id)
        )
        events = await ensure_primary_assets(
            conn, merge_harness.workspace_id, [merge_harness.target_id], run_id=merge_harness.run_id
        )
    await api.close()

    assert len(events) == 1
