"""Merges that run concurrently, out of order or in different groupings."""

import asyncio
import random
from collections.abc import Callable, Mapping, Sequence
from itertools import permutations
from uuid import UUID

import pytest

from runlane.db.connection import Connection
from runlane.inventory.merging.merge import merge
from runlane.inventory.merging.observations import MergeJob
from runlane.inventory.merging.subjects import lock_subjects
from runlane.scanning.tools import Category
from tests.support.registry.merge_harness import (
    TOOL_BY_CATEGORY,
    MergeHarness,
    at,
    discard_events,
    screenshot,
)

pytestmark = [pytest.mark.integration, pytest.mark.slow]

ROUNDS = 50
HOSTS = ("a.lab.test", "b.lab.test", "c.lab.test", "d.lab.test")
ADDRESS = "127.7.0.3"
Groups = Mapping[Category, Sequence[MergeJob]]

# The inventory's state, without generated IDs and write times.
STATE = (
    "SELECT value, records, addresses, run_id, first_seen, last_seen FROM assets"
    " WHERE workspace_id = $1 ORDER BY value",
    "SELECT a.value, p.address, p.port, p.run_id, p.first_seen, p.last_seen FROM ports p"
    " JOIN assets a ON a.id = p.asset_id WHERE p.workspace_id = $1 ORDER BY 1, 2, 3",
    "SELECT a.value, s.port, s.address, s.banner, s.is_tls, s.run_id, s.first_seen, s.last_seen"
    " FROM asset_services s JOIN assets a ON a.id = s.asset_id WHERE s.workspace_id = $1 ORDER BY 1, 2",
    "SELECT url, status, content_type, found_in, run_id, first_seen, last_seen FROM urls"
    " WHERE workspace_id = $1 ORDER BY url",
    "SELECT check_id, url, severity, name, evidence, run_id, first_seen, last_seen, status"
    " FROM vulnerabilities WHERE workspace_id = $1 ORDER BY 1, 2",
    "SELECT t.name, t.version, t.first_seen, t.last_seen FROM technologies t"
    " WHERE t.workspace_id = $1 ORDER BY 1, 2, 3, 4",
    "SELECT job_id, url, status, observed_at FROM http_responses WHERE workspace_id = $1 ORDER BY 1, 2",
    "SELECT o.run_id, u.url, o.job_id, o.status, o.depth FROM url_observations o"
    " JOIN urls u ON u.id = o.url_id WHERE o.workspace_id = $1 ORDER BY 1, 2",
    "SELECT run_id, job_id, url, size_bytes, observed_at FROM screenshots WHERE workspace_id = $1"
    " ORDER BY 1, 2, 3",
)


SEEN: Mapping[Category, dict[str, object]] = {
    Category.SUBDOMAINS: {"name": "new.lab.test", "records": {}},
    Category.PORTS_SCANNER: {
        "port": 443, "protocol": "tcp", "address": ADDRESS, "banner": None, "tls": None,
    },
    Category.URL_DISCOVERY: {
        "url": "http://app.lab.test:8080/a", "status": 200, "depth": 0, "found_in": "link",
    },
    Category.VULNERABILITIES: {
        "check": "exposed-git", "name": "n", "severity": "low", "url": "http://app.lab.test:8080/a",
    },
}  # fmt: skip
MISSES = """
SELECT coalesce(sum(missed), 0) FROM (
  SELECT workspace_id, last_seen, missed FROM assets
  UNION ALL SELECT workspace_id, last_seen, missed FROM ports
  UNION ALL SELECT workspace_id, last_seen, missed FROM asset_services
  UNION ALL SELECT workspace_id, last_seen, missed FROM urls
  UNION ALL SELECT workspace_id, last_seen, missed FROM vulnerabilities
) AS seen WHERE workspace_id = $1 AND last_seen = $2
"""


def random_record(rng: random.Random, category: Category, host: str) -> dict[str, object]:
    """Pick a record from a small set, so that jobs often report conflicting values."""
    origin = f"http://{host}:{rng.choice((8080, 8081))}/"
    status = rng.choice((200, 404, None))
    match category:
        case Category.SUBDOMAINS:
            name = rng.choice((*HOSTS, "lab.test", "e.lab.test"))
            return {"name": name, "records": {"A": [ADDRESS, f"127.0.0.{rng.randint(1, 9)}"]}}
        case Category.PORTS_SCANNER:
            address, port = rng.choice((ADDRESS, "127.7.0.4")), rng.choice((22, 80, 443, 8080))
            banner = rng.choice((None, "x", "y"))
            return {"port": port, "protocol": "tcp", "address": address, "banner": banner, "tls": None}
        case Category.HTTP_PROBE:
            technologies = [{"name": "nginx", "version": rng.choice(("1", "2", None))}]
            title = rng.choice(("x", "y"))
            return {"url": origin, "status": status or 500, "title": title, "technologies": technologies}
        case Category.URL_DISCOVERY:
            url = origin + rng.choice("abc")
            return {"url": url, "status": status, "depth": rng.randint(0, 3), "found_in": "link"}
        case Category.SCREENSHOT:
            return screenshot(origin, rng.choice((b"x", b"y")))
        case _:
            url, severity = origin + rng.choice("ab"), rng.choice(("low", "high"))
            return {"check": "exposed-git", "name": "n", "severity": severity, "url": url}


def make_coverage(category: Category, host: str) -> dict[str, object]:
    """Return a coverage that overlaps the records from `random_record`."""
    match category:
        case Category.SUBDOMAINS:
            return {"zone": "lab.test", "method": ["axfr"]}
        case Category.PORTS_SCANNER:
            return {"address": ADDRESS, "ports": "1-65535"}
        case Category.URL_DISCOVERY:
            return {"prefix": f"http://{host}:8080/"}
        case _:
            return {"url": f"http://{host}:8080/", "checks": ["exposed-git"]}


async def merge_all(conn: Connection, groups: Groups) -> None:
    """Merge several categories in one transaction, as job finalization does."""
    async with conn.transaction():
        await lock_subjects(conn, groups)
        for category, jobs in groups.items():
            await merge(conn, category, jobs, discard_events)


async def test_concurrent_merges_of_the_same_assets_do_not_deadlock(merge_harness: MergeHarness) -> None:
    """Three transactions at a time merge every ordered choice of three categories."""
    assets = {host: await merge_harness.add_asset(host, ADDRESS) for host in HOSTS}
    rng = random.Random(7)
    orders = list(permutations(TOOL_BY_CATEGORY, 3))
    rng.shuffle(orders)

    def random_groups(categories: Sequence[Category], minute: int) -> Groups:
        groups: dict[Category, list[MergeJob]] = {}
        for category in categories:
            for host in rng.sample(HOSTS, k=3):
                raws = [random_record(rng, category, host) for _ in range(rng.randint(0, 4))]
                coverage = make_coverage(category, host)
                job = merge_harness.job(
                    category, *raws, minute=minute, coverage=coverage, asset_id=assets[host]
                )
                groups.setdefault(category, []).append(job)
        return groups

    async with (
        merge_harness.pool.acquire() as first,
        merge_harness.pool.acquire() as second,
        merge_harness.pool.acquire() as third,
    ):
        for minute in range(len(orders) // 3):
            batches = [random_groups(orders.pop(), minute) for _ in range(3)]
            pairs = zip((first, second, third), batches, strict=True)
            await asyncio.gather(*(merge_all(conn, groups) for conn, groups in pairs))

    closed = await merge_harness.rows("SELECT FROM ports WHERE workspace_id = $1 AND closed_at IS NOT NULL")
    assert closed  # Confirms that the closing statements ran.


async def test_concurrent_inserts_in_opposite_order_do_not_deadlock(merge_harness: MergeHarness) -> None:
    async def merge_names(conn: Connection, names: Sequence[str], minute: int) -> None:
        raws = [{"name": f"{name}{minute}.lab.test"} for name in names]
        async with conn.transaction():
            for raw in raws:
                job = merge_harness.job(Category.SUBDOMAINS, raw, minute=minute)
                await merge(conn, Category.SUBDOMAINS, [job], discard_events)

    async with merge_harness.pool.acquire() as first, merge_harness.pool.acquire() as second:
        for minute in range(ROUNDS):
            await asyncio.gather(
                merge_names(first, ("x", "y", "z"), minute), merge_names(second, ("z", "y", "x"), minute)
            )

    assert len(await merge_harness.rows("SELECT FROM assets WHERE workspace_id = $1")) == 2 + 3 * ROUNDS


def one_by_one(jobs: Sequence[MergeJob]) -> list[Sequence[MergeJob]]:
    return [[job] for job in jobs]


def in_two_halves(jobs: Sequence[MergeJob]) -> list[Sequence[MergeJob]]:
    return [jobs[: len(jobs) // 2], jobs[len(jobs) // 2 :]]


@pytest.mark.parametrize("category", list(TOOL_BY_CATEGORY))
@pytest.mark.parametrize("grouping", [one_by_one, in_two_halves], ids=lambda grouping: grouping.__name__)
async def test_inventory_is_independent_of_merge_order(
    merge_harness: MergeHarness,
    category: Category,
    grouping: Callable[[Sequence[MergeJob]], list[Sequence[MergeJob]]],
) -> None:
    assets = {host: await merge_harness.add_asset(host, ADDRESS) for host in HOSTS[:2]}
    await merge_harness.add_asset("lab.test")
    rng = random.Random(f"{category} {grouping.__name__}")
    runs = [await merge_harness.add_run() for _ in range(3)]
    jobs: list[MergeJob] = []
    for minute in range(1, 15):
        host = rng.choice(HOSTS[:2])
        raws = [random_record(rng, category, host) for _ in range(rng.randint(0, 5))]
        jobs.append(
            merge_harness.job(category, *raws, minute=minute, asset_id=assets[host], run_id=rng.choice(runs))
        )

    states = set()
    for _ in range(4):
        transaction_states = await _state_after(merge_harness, category, grouping(jobs))
        states.add(transaction_states)
        rng.shuffle(jobs)

    assert len(states) == 1


async def _state_after(
    merge_harness: MergeHarness, category: Category, groups: Sequence[Sequence[MergeJob]]
) -> str:
    """Merge the groups, return the resulting state and roll back."""
    async with merge_harness.pool.acquire() as conn:
        transaction = conn.transaction()
        await transaction.start()
        for group in groups:
            await merge(conn, category, group, discard_events)
        state = [
            [tuple(row.values()) for row in await conn.fetch(sql, merge_harness.workspace_id)]
            for sql in STATE
        ]
        await transaction.rollback()
    return repr(state)


@pytest.mark.parametrize("category", list(SEEN))
async def test_older_scan_merged_late_counts_no_misses(
    merge_harness: MergeHarness, category: Category
) -> None:
    coverage = make_coverage(category, "app.lab.test")

    async def merge_scan(minute: int, *raws: Mapping[str, object]) -> int:
        await merge_harness.merge(
            category, merge_harness.job(category, *raws, minute=minute, coverage=coverage)
        )
        return int(await merge_harness.pool.fetchval(MISSES, merge_harness.workspace_id, at(9)))

    await merge_scan(9, SEEN[category])
    slow = [await merge_scan(minute) for minute in (1, 2, 3)]
    newer = await merge_scan(10)

    assert slow == [0, 0, 0]
    assert newer > 0


async def test_merge_is_idempotent(merge_harness: MergeHarness) -> None:
    rng = random.Random(3)
    jobs = [
        merge_harness.job(
            category, *(random_record(rng, category, "app.lab.test") for _ in range(6)), minute=index
        )
        for index, category in enumerate(TOOL_BY_CATEGORY)
    ]
    by_tool = {job.tool_id: job for job in jobs}
    states = []
    for _ in range(2):
        for category, tool in TOOL_BY_CATEGORY.items():
            await merge_harness.merge(category, by_tool[tool])
        states.append([await merge_harness.rows(sql) for sql in STATE])

    assert states[0] == states[1]
    assert all(states[0])


async def test_largest_uuid_is_a_valid_lock_key(merge_harness: MergeHarness) -> None:
    job = merge_harness.job(Category.PORTS_SCANNER, asset_id=UUID(int=(1 << 128) - 1))

    merged = await merge_harness.merge(Category.PORTS_SCANNER, job)

    assert merged.summaries.keys() == {job.job_id}
