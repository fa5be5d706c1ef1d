"""Hostile values can invalidate their own record but never fail a merge."""

import pytest
import pytest_asyncio

from runlane.db.connection import Pool
from runlane.scanning.tools import Category, parse_records
from tests.support.registry.merge_harness import MergeHarness

pytestmark = pytest.mark.integration

SPECIAL = "\x00\ud800\U0010ffff'\"\\{},;--$1 %s\u202e\u2028"
LONG = SPECIAL + "x" * 3_000_000
DEEP: object = None
for _ in range(500):
    DEEP = [DEEP, {"a": DEEP}] if DEEP is None else [DEEP]

WEB = "http://app.lab.test:8080/"
RAWS: dict[Category, list[object]] = {
    Category.SUBDOMAINS: [
        {
            "name": "a" * 63 + "." + "b" * 63 + "." + "c" * 63 + ".lab.test",
            "records": {"TXT": [LONG, SPECIAL]},
        },
        {
            "name": "x.lab.test",
            "records": {"A": [LONG, "1.2.3.4", "::ffff:1.2.3.4"], "AAAA": ["fe80::1%eth0"]},
        },
    ],
    Category.PORTS_SCANNER: [
        {"port": 1, "protocol": "tcp", "address": "::ffff:127.0.0.1", "banner": LONG, "tls": None},
        {"port": 65_535, "protocol": "udp", "address": "2001:DB8::0:1", "banner": SPECIAL, "tls": True},
    ],
    Category.HTTP_PROBE: [
        {
            "url": WEB,
            "status": 999,
            "title": LONG,
            "server": SPECIAL,
            "content_type": LONG,
            "headers": {SPECIAL: LONG, "a" * 5_000: SPECIAL, "": ""},
            "redirects": [{"url": "x" * 4_000, "status": 301}],
            "technologies": [
                {"name": SPECIAL[:50], "version": LONG},
                {"name": "\U0001f600" * 100, "version": None},
            ],
            "tls": {"san": [LONG] * 500, "subject_cn": SPECIAL, "not_before": "0001-01-01T00:00:00+14:00"},
            "response_ms": 2**31 - 1,
            "content_length": 2**63 - 1,
            "extra": DEEP,
        }
    ],
    Category.URL_DISCOVERY: [
        {"url": WEB + "p" * 4_000, "status": 200, "content_type": LONG, "depth": 1_000, "found_in": "link"},
        {
            "url": WEB + "?q=" + "%00" * 1_200,
            "status": None,
            "content_type": None,
            "depth": 0,
            "found_in": "form",
        },
        {"url": WEB + "\u202e\ud800", "status": None, "depth": 0, "found_in": "form"},
    ],
    Category.VULNERABILITIES: [
        {
            "check": "c" * 200,
            "name": SPECIAL,
            "severity": "critical",
            "url": WEB + "y" * 4_000,
            "description": LONG,
            "evidence": LONG,
            "remediation": SPECIAL,
            "references": [LONG] * 100,
            "cwe": ["CWE-1"] * 100,
        }
    ],
}


@pytest_asyncio.fixture
async def merge_harness(pool: Pool) -> MergeHarness:
    harness = await MergeHarness.create(pool)
    await pool.execute("UPDATE assets SET addresses = '{127.7.0.3,127.0.0.1,2001:db8::1}'")
    return harness


@pytest.mark.parametrize("category", list(RAWS))
async def test_hostile_values_are_merged(merge_harness: MergeHarness, category: Category) -> None:
    parsed = parse_records(category, [*RAWS[category], DEEP, LONG, {SPECIAL: LONG}])
    job = merge_harness.job_from_records(category, parsed.records, minute=1)

    merged = await merge_harness.merge(category, job)

    summary = merged.summaries[job.job_id]
    assert summary.outside == 0
    assert summary.new == len(parsed.records) > 0
    assert sum(parsed.reasons.values()) >= 3
    assert merged.envelopes


@pytest.mark.parametrize("category", list(RAWS))
async def test_hostile_coverage_closes_nothing(merge_harness: MergeHarness, category: Category) -> None:
    await merge_harness.merge(
        category, merge_harness.job_from_records(category, parse_records(category, RAWS[category]).records)
    )
    values = [
        LONG,
        DEEP,
        [LONG] * 50,
        {"a": 1},
        1e308,
        True,
        -1,
        "1-",
        "-",
        "1-99999999999",
        [True],
        ["axfr"],
    ]
    jobs = [
        merge_harness.job(category, minute=index + 1, coverage=dict.fromkeys(KEYS, value))
        for index, value in enumerate(values)
    ]

    await merge_harness.merge(category, *jobs)

    for table in ("assets", "ports", "asset_services", "urls", "vulnerabilities"):
        assert not await merge_harness.rows(f"SELECT FROM {table} WHERE workspace_id = $1 AND missed > 0")


KEYS = ("address", "ports", "protocol", "zone", "method", "prefix", "url", "checks")


async def test_coverage_with_thousands_of_ranges_closes_ports(merge_harness: MergeHarness) -> None:
    port = {"port": 9, "protocol": "tcp", "address": "127.7.0.3", "banner": None, "tls": None}
    ports = Category.PORTS_SCANNER
    await merge_harness.merge(ports, merge_harness.job(ports, port))
    coverage = {"address": "127.7.0.3", "ports": ",".join(str(n) for n in range(65_535, 0, -2))}

    await merge_harness.merge(
        ports, *(merge_harness.job(ports, minute=minute, coverage=coverage) for minute in (1, 2))
    )

    row = await merge_harness.row("SELECT closed_at FROM ports WHERE workspace_id = $1")
    assert row["closed_at"] is not None
