"""Present, absent and inconclusive observations, and the closures and staleness that follow from them."""

from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import UUID

import pytest
import pytest_asyncio

from runlane.inventory import staleness
from runlane.inventory.history import diff_run
from runlane.inventory.merging.assets import list_known_names
from runlane.scanning.tools import Category
from runlane.scanning.tools.outcomes import JobReason
from tests.support.registry.merge_harness import START, MergeHarness, types
from tests.support.scanner.scan_records import COVERAGE, ORIGIN, finding

pytestmark = pytest.mark.integration

NAMES, PORTS, WEB = Category.SUBDOMAINS, Category.PORTS_SCANNER, Category.HTTP_PROBE
URLS, FINDINGS = Category.URL_DISCOVERY, Category.VULNERABILITIES
HOST, ADDRESS, SECOND = "app.lab.test", "127.7.0.3", "::1"
PORT = {"port": 8080, "protocol": "tcp", "address": ADDRESS}
ALL_PORTS = {"address": ADDRESS, "ports": "1-65535"}
ABSENT = {"name": HOST, "absent": True}
PAGE = {"url": ORIGIN, "status": 200}
LINK = {"url": ORIGIN + "docs/a", "status": 200, "depth": 1, "found_in": "link"}
PROFILE = {"url": ORIGIN, "profile": "default"}

ON_HOST = {"asset", "dangling-cname"}
ALL_FINDINGS = {"dangling-cname", "old-tls", "exposed-git"}
ON_PORT = ALL_FINDINGS - ON_HOST
EVERYTHING = ON_HOST | ALL_FINDINGS | {"port", "service", "url", "PHP"}
OPEN = """
SELECT 'asset', stale_at FROM assets WHERE workspace_id = $1 AND value = 'app.lab.test' AND gone_at IS NULL
UNION SELECT 'port', NULL FROM ports WHERE closed_at IS NULL
UNION SELECT 'service', stale_at FROM asset_services WHERE closed_at IS NULL
UNION SELECT 'url', stale_at FROM urls WHERE gone_at IS NULL AND url LIKE '%docs%'
UNION SELECT name, NULL FROM technologies WHERE gone_at IS NULL
UNION SELECT check_id, stale_at FROM vulnerabilities WHERE ended_at IS NULL
"""
ADDRESSES = "SELECT addresses FROM assets WHERE workspace_id = $1 AND value = 'app.lab.test'"


async def scan(site: MergeHarness, category: Category, *raws: object, **job: Any) -> list[str]:
    return types(await site.merge(category, site.job(category, *raws, **job)))


async def see_everything(site: MergeHarness, minute: float) -> list[str]:
    findings = (
        finding(),
        finding("old-tls", "", host=HOST, port=8080),
        finding("dangling-cname", "", host=HOST),
    )
    return [
        *await scan(site, NAMES, {"name": HOST, "records": {"A": [ADDRESS]}}, minute=minute),
        *await scan(site, PORTS, PORT, minute=minute),
        *await scan(site, WEB, PAGE | {"technologies": [{"name": "PHP"}]}, minute=minute),
        *await scan(site, URLS, LINK, minute=minute),
        *await scan(site, FINDINGS, *findings, minute=minute, coverage=PROFILE),
    ]


async def open_entries(site: MergeHarness) -> set[str]:
    return {row[0] for row in await site.rows(OPEN)}


@pytest_asyncio.fixture
async def site(merge_harness: MergeHarness) -> MergeHarness:
    await see_everything(merge_harness, 0)
    return merge_harness


ZONE = {"zone": "lab.test", "method": ["axfr"]}
NOT_HTTP = {"host": HOST, "port": 8080, "is_http": False}
CHECKS = {"checks": sorted(ALL_FINDINGS)}
Scan = tuple[Category, list[object], dict[str, object]]
ABSENCES: dict[str, tuple[Scan, set[str]]] = {
    "nxdomain": ((NAMES, [ABSENT], {"complete": False}), EVERYTHING - ALL_FINDINGS),
    "zone transfer": ((NAMES, [], {"coverage": ZONE}), EVERYTHING - ON_PORT),
    "deleted record": ((NAMES, [ABSENT | {"authoritative": True}], {}), EVERYTHING - ON_PORT),
    "both count once": ((NAMES, [ABSENT, ABSENT], {"coverage": ZONE}), EVERYTHING - ON_PORT),
    "only port refused": ((PORTS, [], {"coverage": ALL_PORTS}), EVERYTHING - ON_HOST - ON_PORT),
    "header removed": ((WEB, [PAGE], {}), {"PHP"}),
    "no longer http": ((WEB, [], {"coverage": NOT_HTTP}), {"PHP", "url"}),
    "crawled as https": ((URLS, [], {"coverage": {"prefix": f"https://{HOST}:8080/"}}), {"url"}),
    "link removed": ((URLS, [], {"coverage": {"prefix": ORIGIN, "inconclusive": [ORIGIN + "x"]}}), {"url"}),
    "same profile": ((FINDINGS, [], {"coverage": PROFILE}), ALL_FINDINGS),
    "host checked": ((FINDINGS, [], {"coverage": {"host": HOST, **CHECKS}}), {"dangling-cname"}),
    "port checked": (
        (FINDINGS, [], {"coverage": {"host": HOST, "port": 8080, **CHECKS}}),
        ALL_FINDINGS - ON_HOST,
    ),
    "now https": ((FINDINGS, [], {"coverage": COVERAGE | {"url": f"https://{HOST}:8080/"}}), {"exposed-git"}),
}
INCONCLUSIVE: list[Scan] = [
    (NAMES, [], {"coverage": ZONE | {"method": ["wordlist"]}}),
    (PORTS, [], {"coverage": ALL_PORTS | {"inconclusive": "8000-8100"}}),
    (PORTS, [], {"coverage": ALL_PORTS, "reachable": False}),
    (PORTS, [], {"reason": JobReason.UNRESOLVED}),
    (WEB, [PAGE | {"status": 429}], {}),
    (WEB, [PAGE | {"status": 500}], {}),
    (WEB, [PAGE], {"tool_id": "httpx"}),
    (WEB, [PAGE], {"complete": False}),
    (WEB, [], {"coverage": {"host": HOST, "port": 8080}}),
    (WEB, [], {"coverage": NOT_HTTP, "reachable": False}),
    (WEB, [], {"coverage": NOT_HTTP | {"host": "other.lab.test"}}),
    (WEB, [], {"coverage": NOT_HTTP | {"port": 81}}),
    (URLS, [], {"coverage": {"prefix": f"https://{HOST}/"}}),
    (URLS, [LINK | {"url": ORIGIN, "status": 429}], {"coverage": {"prefix": ORIGIN}}),
    (URLS, [], {"coverage": {"prefix": ORIGIN, "inconclusive": [ORIGIN + "docs/"]}}),
    (URLS, [], {"coverage": {"prefix": ORIGIN, "inconclusive": [7]}}),
    (FINDINGS, [], {"coverage": COVERAGE | {"inconclusive": [ORIGIN + ".git/"]}}),
    (FINDINGS, [], {"coverage": PROFILE | {"profile": "critical only"}}),
    (FINDINGS, [], {"coverage": PROFILE | {"url": f"http://{HOST}:81/"}}),
    (FINDINGS, [], {"coverage": {"host": "other.lab.test", **CHECKS}}),
]


@pytest.mark.parametrize("case", ABSENCES)
async def test_second_absence_closes_and_presence_reopens(site: MergeHarness, case: str) -> None:
    (category, raws, job), closed = ABSENCES[case]

    assert await scan(site, category, *raws, minute=1, **job) == []
    assert await open_entries(site) == EVERYTHING

    closing = await scan(site, category, *raws, minute=2, **job)
    assert await open_entries(site) == EVERYTHING - closed
    assert len(closing) == len(closed - {"url"})

    assert len(await see_everything(site, 3)) == len(closing)
    assert await open_entries(site) == EVERYTHING


async def test_inconclusive_scans_close_nothing(site: MergeHarness) -> None:
    for category, raws, job in INCONCLUSIVE:
        for minute in (1, 2):
            await scan(site, category, *raws, minute=minute, **job)
        assert await open_entries(site) == EVERYTHING, (category, raws, job)


async def test_absence_drops_addresses_but_a_passive_source_does_not(site: MergeHarness) -> None:
    await scan(site, NAMES, {"name": HOST}, minute=1)
    assert len((await site.row(ADDRESSES))[0]) == 1

    await scan(site, NAMES, ABSENT, {"name": "unknown.lab.test", "absent": True}, minute=2)

    assert (await site.row(ADDRESSES))[0] == []
    async with site.pool.acquire() as conn:
        known = await list_known_names(conn, site.workspace_id, site.run_id, [site.target_id])
    assert set(known[site.target_id]) == {HOST, "lab.test"}


async def test_dangling_alias_stays_an_asset_and_loses_its_services(site: MergeHarness) -> None:
    for minute in (1, 2):
        await scan(site, NAMES, {"name": HOST, "records": {"CNAME": ["gone.cloud.test."]}}, minute=minute)
        await scan(site, PORTS, minute=minute, reachable=False, reason=JobReason.UNRESOLVED)

    assert await open_entries(site) == ON_HOST | ON_PORT


async def test_alias_keeps_its_services_on_an_address_that_was_not_scanned(site: MergeHarness) -> None:
    before = await open_entries(site)
    coverage = ALL_PORTS | {"address": "192.0.2.200", "unscanned": [ALL_PORTS["address"]]}
    for minute in (1, 2):
        await scan(site, NAMES, {"name": HOST, "records": {"CNAME": ["pool.cloud.test."]}}, minute=minute)
        await scan(site, PORTS, minute=minute, coverage=coverage)

    assert await open_entries(site) == before


async def test_open_port_revives_a_gone_primary_asset(site: MergeHarness) -> None:
    await site.add_target("domain", "app.lab.test")
    for minute in (1, 2):
        await scan(site, NAMES, ABSENT, minute=minute)

    assert "asset.updated" in await scan(site, PORTS, PORT, minute=3)
    assert await open_entries(site) == {"asset", "port", "service"} | ALL_FINDINGS


@pytest.mark.core
async def test_cascade_covers_late_results_but_not_newer_ones(site: MergeHarness) -> None:
    for minute in (2, 3):
        await scan(site, PORTS, minute=minute, coverage=ALL_PORTS)

    for name, minute in (("late", 1), ("newer", 4)):
        await scan(site, URLS, LINK | {"url": ORIGIN + name}, minute=minute)

    rows = await site.rows("SELECT url FROM urls WHERE workspace_id = $1 AND gone_at IS NULL")
    assert [row[0] for row in rows] == [ORIGIN + "newer"]


OTHER = PORT | {"port": 22}
FILTERED = ALL_PORTS | {"inconclusive": "8080"}
SILENT = {"ports": "1-65535", "addresses": [], "unscanned": [ADDRESS]}
PORT_SCANS: dict[str, tuple[list[object], dict[str, object], str]] = {
    "closed": ([OTHER], {"coverage": ALL_PORTS}, "closed"),
    "filtered": ([OTHER], {"coverage": FILTERED}, "closed"),
    "lossy": ([OTHER], {"coverage": FILTERED, "reason": JobReason.SILENT_PORTS}, "closed"),
    "nothing else answers": ([], {"coverage": ALL_PORTS}, "closed"),
    "silent host": ([], {"coverage": SILENT, "reachable": False, "reason": JobReason.UNREACHABLE}, "closed"),
    "no address": ([], {"reason": JobReason.UNRESOLVED}, "closed"),
    "still open": ([PORT, OTHER], {"coverage": ALL_PORTS}, "open"),
    "other ports": ([OTHER], {"coverage": ALL_PORTS | {"ports": "22"}}, "open"),
    "other protocol": ([OTHER], {"coverage": ALL_PORTS | {"protocol": "udp"}}, "open"),
    "another address": ([], {"coverage": ALL_PORTS | {"address": "192.0.2.9"}}, "open"),
    "out of time": (
        [OTHER],
        {"coverage": FILTERED | {"interrupted": True}, "reason": JobReason.INCOMPLETE},
        "open",
    ),
}


@pytest.mark.parametrize("case", PORT_SCANS)
async def test_port_scans_end_the_findings_of_a_port_that_they_miss(site: MergeHarness, case: str) -> None:
    raws, job, status = PORT_SCANS[case]

    for minute in (1, 2):
        await scan(site, PORTS, *raws, minute=minute, **job)
    assert await open_entries(site) >= ALL_FINDINGS
    await scan(site, PORTS, *raws, minute=7 * 1_440, **job)
    assert (await open_entries(site) >= ALL_FINDINGS) == (case not in ("closed", "filtered"))
    await scan(site, PORTS, *raws, minute=14 * 1_440, **job)

    rows = await site.rows("SELECT check_id, status FROM vulnerabilities WHERE workspace_id = $1")
    assert dict(map(tuple, rows)) == {"dangling-cname": "open", **dict.fromkeys(ON_PORT, status)}


async def test_findings_of_a_deleted_name_end_after_it_has_gone(site: MergeHarness) -> None:
    for day in (1, 2, 8):
        await scan(site, NAMES, ABSENT, minute=day * 1_440)

    assert await scan(site, NAMES, ABSENT, minute=15 * 1_440) == ["vulnerability.closed"] * 3


async def test_changes_say_that_the_findings_of_a_deleted_name_are_still_open(site: MergeHarness) -> None:
    site.run_id = await site.add_run()
    await scan(site, NAMES, ABSENT, minute=1_440)

    async with site.pool.acquire() as conn:
        changes = (await diff_run(conn, site.workspace_id, site.run_id)).changes

    found = {(each.change, str(each.detail)[:30]) for each in changes if each.kind == "finding"}
    assert found == {("gone", "The finding is still open. The")}


async def test_service_closes_with_its_last_address(site: MergeHarness) -> None:
    await scan(site, NAMES, {"name": HOST, "records": {"A": [ADDRESS], "AAAA": [SECOND]}}, minute=1)
    await scan(site, PORTS, PORT | {"address": SECOND}, minute=1)

    closed = [
        "asset.service.closed" in await scan(site, PORTS, minute=n, coverage=ALL_PORTS | {"address": address})
        for n, address in enumerate((SECOND, ADDRESS, SECOND, ADDRESS), start=2)
    ]

    assert closed == [False, False, False, True]


async def test_unconfirmed_entries_are_stale_until_seen_again(site: MergeHarness) -> None:
    async def sweep(days: int) -> set[str]:
        async with site.pool.acquire() as conn, conn.transaction():
            await staleness.mark_stale(
                conn, await staleness.find_unconfirmed(conn, UUID(int=0), 9, days), days
            )
        return {row[0] for row in await site.rows(OPEN) if row[1]}

    await site.add_asset("127.7.0.9", "127.7.0.9")
    for table in ("assets", "asset_services", "urls", "vulnerabilities"):
        age = f"UPDATE {table} SET first_seen = $1, last_seen = $1"  # noqa: S608
        await site.pool.execute(age, datetime.now(UTC) - timedelta(days=40))
    await site.pool.execute("DELETE FROM assets WHERE value = 'lab.test'")
    soon = (datetime.now(UTC) - START) / timedelta(minutes=1) + 60

    assert await sweep(41) == set()
    await site.pool.execute("UPDATE targets SET deleted_at = now()")
    assert await sweep(30) == set()
    await site.pool.execute("UPDATE targets SET deleted_at = NULL")
    assert await sweep(30) == await sweep(30) == EVERYTHING - {"port", "PHP"}
    assert (await site.row(ADDRESSES))[0] == []
    [data] = await site.row("SELECT data FROM outbox WHERE workspace_id = $1 AND type = 'asset.stale'")
    assert [data[key] for key in ("includes_asset", "services", "urls", "findings")] == [True, 1, 1, 3]
    await scan(site, PORTS, PORT, minute=soon)
    assert await sweep(30) == ALL_FINDINGS | {"url"}
    await see_everything(site, soon)
    assert await sweep(30) == set()


async def test_address_is_last_seen_when_it_last_answered(merge_harness: MergeHarness) -> None:
    asset_id = await merge_harness.add_asset("127.7.0.9", "127.7.0.9")
    port = PORT | {"address": "127.7.0.9"}

    for minute, records in ((20, [port]), (10, [port]), (30, [])):
        await scan(merge_harness, PORTS, *records, minute=minute, asset_id=asset_id)

    last_seen = await merge_harness.pool.fetchval("SELECT last_seen FROM assets WHERE id = $1", asset_id)
    assert last_seen == START + timedelta(minutes=20)


async def test_in_scope_names_in_certificates_and_links_become_assets(site: MergeHarness) -> None:
    san = ["Mail.lab.test.", "*.dev.lab.test", "notlab.test", "127.0.0.1", "a b.lab.test"]
    page = PAGE | {"tls": {"subject_cn": "cn.lab.test"}, "headers": {"Location": "//sso.lab.test/in"}}
    links = LINK | {"names": ["wiki.lab.test", "mail.lab.test"]}, LINK | {"url": "http://cdn.lab.test/"}

    emitted = await scan(site, PORTS, PORT | {"certificate": {"san": san}}, minute=1)
    emitted += await scan(site, WEB, page, minute=1) + await scan(site, URLS, *links, minute=1)

    rows = await site.rows("SELECT value FROM assets WHERE workspace_id = $1 AND value <> 'lab.test'")
    assert {row[0] for row in rows} == {f"{n}.lab.test" for n in ("app", "mail", "cn", "sso", "wiki", "cdn")}
    assert emitted == ["asset.discovered"] * 5


async def test_service_details_survive_a_scan_without_detection(site: MergeHarness) -> None:
    details = {"service": "imap", "product": "Dovecot", "version": "2.3", "cpe": ["cpe:/a:dovecot:dovecot"]}
    detected = PORT | details | {"tls": True, "certificate": {"not_after": "2020-01-01T00:00:00Z"}}
    service = "SELECT * FROM asset_services WHERE workspace_id = $1"

    assert await scan(site, PORTS, detected, minute=1) == ["asset.certificate.expired"]
    assert await scan(site, PORTS, detected, minute=2) == ["asset.technology.removed"]
    assert await scan(site, PORTS, PORT, minute=3) == []
    row = await site.row(service)
    assert {name: row[name] for name in details} == details
    assert row["is_tls"] is row["tls"]["expired"] is True

    await scan(site, PORTS, PORT | {"service": "ssh", "tls": False}, minute=4)
    row = await site.row(service)
    assert (row["service"], row["product"], row["cpe"], row["tls"]) == ("ssh", None, [], None)


async def test_port_that_changes_protocol_loses_the_former_details(site: MergeHarness) -> None:
    service = (
        "SELECT service, product, cpe, url, web_seen_at IS NULL FROM asset_services WHERE workspace_id = $1"
    )
    ssh = PORT | {"service": "ssh", "product": "OpenSSH", "cpe": ["cpe:/a:openbsd:openssh"], "tls": False}

    await scan(site, PORTS, ssh | {"banner": "SSH-2.0-OpenSSH"}, minute=1)
    await scan(site, WEB, PAGE, minute=2)
    assert (await site.row(service))["product"] == "OpenSSH"  # A multiplexer offers both protocols.

    await scan(site, WEB, minute=1, coverage=NOT_HTTP)
    assert (await site.row(service))["url"] == ORIGIN
    await scan(site, WEB, minute=3, coverage=NOT_HTTP)
    assert tuple(await site.row(service)) == ("ssh", "OpenSSH", ssh["cpe"], None, True)

    await scan(site, PORTS, PORT | {"tls": False}, minute=4)
    await scan(site, WEB, PAGE, minute=5)
    assert tuple(await site.row(service)) == ("http", None, [], ORIGIN, False)

    await scan(site, PORTS, ssh, minute=6)
    await scan(site, PORTS, PORT | {"tls": True}, minute=7)
    assert (await site.row(service))["product"] is None
