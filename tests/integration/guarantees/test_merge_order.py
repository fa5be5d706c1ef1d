"""A result that is merged late changes nothing that a newer scan has seen."""

from dataclasses import dataclass, field, replace
from unittest.mock import Mock
from uuid import UUID

import pytest

from runlane.db.connection import Pool
from runlane.inventory.findings import lifecycle
from runlane.inventory.merging.cascade import cascade_closures
from runlane.inventory.merging.observations import MergeTracker
from runlane.scanning.tools import Category
from tests.support.guards import (
    supposing,
    unchanged,
)
from tests.support.registry.merge_harness import MergeHarness, at, discard_events, screenshot

pytestmark = pytest.mark.integration

ADDRESS = "127.7.0.3"
FORMER_ADDRESS = "127.7.0.4"
SITE = "http://app.lab.test:8080/"
INVENTORY = (
    "assets",
    "ports",
    "asset_services",
    "technologies",
    "urls",
    "vulnerabilities",
    "finding_locations",
    "screenshots",
)


@dataclass(frozen=True)
class Scans:
    """A record, the fields in which an older one differs, and a coverage that includes both."""

    category: Category
    newer: dict[str, object]
    older: dict[str, object]
    coverage: dict[str, object] = field(default_factory=dict)
    count_ended: str = ""


CASES = [
    Scans(
        Category.SUBDOMAINS,
        {"name": "www.lab.test", "records": {"A": ["127.0.0.2"]}},
        {"records": {"A": ["127.0.0.1"]}},
        {"zone": "lab.test", "method": ["axfr"]},
        "SELECT count(gone_at) FROM assets WHERE value = 'www.lab.test'",
    ),
    Scans(
        Category.PORTS_SCANNER,
        {
            "port": 22,
            "protocol": "tcp",
            "address": ADDRESS,
            "banner": "new",
            "tls": True,
            "service": "ssh",
            "product": "OpenSSH",
            "certificate": {"sha256": "ab" * 32},
        },
        {"banner": "old", "tls": False, "service": "ftp", "product": "vsftpd", "certificate": None},
        {"address": ADDRESS, "ports": "1-65535"},
        "SELECT count(closed_at) FROM ports",
    ),
    Scans(
        Category.HTTP_PROBE,
        {
            "url": SITE,
            "status": 200,
            "title": "New",
            "technologies": [{"name": "nginx", "version": "2"}, {"name": "PHP"}],
        },
        {"title": "Old", "technologies": [{"name": "nginx", "version": "1"}]},
    ),
    Scans(
        Category.URL_DISCOVERY,
        {"url": f"{SITE}a", "status": 200, "depth": 1, "found_in": "link"},
        {"status": 403},
        {"prefix": SITE},
        "SELECT count(gone_at) FROM urls",
    ),
    Scans(
        Category.VULNERABILITIES,
        {"check": "exposed-git", "name": "New", "severity": "high", "url": f"{SITE}a"},
        {"name": "Old", "severity": "low"},
        {"url": SITE, "checks": ["exposed-git"]},
        "SELECT count(ended_at) FROM vulnerabilities",
    ),
    Scans(Category.SCREENSHOT, screenshot(SITE, b"newer"), screenshot(SITE, b"old")),
]


@pytest.mark.parametrize("scans", CASES, ids=lambda scans: scans.category)
async def test_older_result_neither_overwrites_nor_ends_nor_reopens(
    pool: Pool, merge_harness: MergeHarness, scans: Scans
) -> None:
    async def merge(minute: int, *records: object) -> None:
        job = merge_harness.job(
            scans.category, *records, minute=minute, coverage=scans.coverage, job_id=UUID(int=1)
        )
        await merge_harness.merge(scans.category, job)

    await merge_harness.merge(
        Category.HTTP_PROBE, merge_harness.job(Category.HTTP_PROBE, {"url": SITE, "status": 200})
    )
    if scans.category is Category.PORTS_SCANNER:
        await pool.execute("UPDATE assets SET addresses = addresses || $1::text::inet", FORMER_ADDRESS)
        await merge(5, scans.newer | {"address": FORMER_ADDRESS})
    await merge(1, scans.newer)  # An even older result would rightly change `first_seen`.
    await merge(10, scans.newer)
    await pool.execute("UPDATE urls SET stale_at = now()")
    async with unchanged(pool, *INVENTORY, "http_responses"):
        await merge(5, scans.newer | scans.older)
        await merge(6)
        if scans.category is Category.PORTS_SCANNER:
            await merge(5, scans.newer | {"address": FORMER_ADDRESS})
        if scans.category is Category.SUBDOMAINS:
            await merge(7, {"name": "www.lab.test", "absent": True})

    if scans.count_ended:
        await merge(20)
        async with unchanged(pool, *INVENTORY):  # The first miss still counts.
            await merge(8, scans.newer)
        await merge(21)
        await merge(15, scans.newer)
        assert await pool.fetchval(scans.count_ended) == 1


async def test_earlier_end_of_a_host_or_service_ends_nothing_that_was_seen_since(
    pool: Pool, merge_harness: MergeHarness
) -> None:
    for scans in CASES:
        await merge_harness.merge(scans.category, merge_harness.job(scans.category, scans.newer, minute=10))
    hosts = [(merge_harness.workspace_id, merge_harness.asset_id)]

    for statement in (
        "UPDATE assets SET gone_at = first_seen",
        "UPDATE asset_services SET closed_at = last_seen - interval '1 min'",
    ):
        async with supposing(pool, statement) as conn, unchanged(conn, *INVENTORY):
            await cascade_closures(conn, hosts, MergeTracker([], discard_events))


async def test_query_and_life_cycle_each_ignore_an_older_miss_of_a_finding(
    merge_harness: MergeHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    [scans] = [each for each in CASES if each.category is Category.VULNERABILITIES]
    add_evidence = Mock(wraps=lifecycle._add_evidence)
    monkeypatch.setattr(lifecycle, "_add_evidence", add_evidence)

    for minute, records in ((10, [scans.newer]), (5, []), (20, [])):
        job = merge_harness.job(scans.category, *records, minute=minute, coverage=scans.coverage)
        await merge_harness.merge(scans.category, job)

    add_evidence.assert_called_once()
    finding, location, miss = add_evidence.call_args.args
    assert add_evidence(finding, location, replace(miss, at=at(5))) == location


ROWS_WITH_NEWER_VALUES = {
    Category.SUBDOMAINS: "assets WHERE addresses = '{127.0.0.2}'",
    Category.PORTS_SCANNER: "asset_services WHERE product = 'OpenSSH'",
    Category.HTTP_PROBE: "asset_services WHERE title = 'New'",
    Category.URL_DISCOVERY: "urls WHERE status = 200",
    Category.VULNERABILITIES: "vulnerabilities WHERE name = 'New'",
}


@pytest.mark.parametrize("category", ROWS_WITH_NEWER_VALUES)
async def test_one_merge_gives_each_subject_its_newest_result_and_its_own_events(
    pool: Pool, merge_harness: MergeHarness, category: Category
) -> None:
    [scans] = [each for each in CASES if each.category is category]
    one, other = merge_harness, await MergeHarness.create(pool)
    newer, older = [scans.newer], [scans.newer | scans.older]

    async def merge(*results: tuple[MergeHarness, int, list[dict[str, object]]]) -> None:
        jobs = [
            owner.job(category, *records, minute=minute, coverage=scans.coverage, job_id=UUID(int=minute))
            for owner, minute, records in results
        ]
        events = (await one.merge(category, *jobs)).envelopes
        own = [event.type for event in events if event.workspace_id == one.workspace_id]
        assert sorted(event.type for event in events) == sorted(own * 2)
        assert len({event.id for event in events}) == len(events)

    await merge((one, 10, newer), (other, 15, older), (one, 5, older), (other, 20, newer))

    rows = await pool.fetch(f"SELECT workspace_id, last_seen FROM {ROWS_WITH_NEWER_VALUES[category]}")  # noqa: S608
    assert set(map(tuple, rows)) == {(one.workspace_id, at(10)), (other.workspace_id, at(20))}
    if scans.count_ended:
        for minute in (11, 12):
            await merge((one, minute, []), (other, minute + 10, []))
        assert await pool.fetchval(scans.count_ended) == 2
        await merge((one, 13, newer), (other, 23, newer))
        assert await pool.fetchval(scans.count_ended) == 0
