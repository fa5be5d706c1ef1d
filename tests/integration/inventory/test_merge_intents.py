"""A merge judges open pages by what is declared now. `test_declared_exposure.py` scans real servers."""

import pytest

from runlane.bridge.bus.audit import AuditContext
from runlane.inventory.intents import Rule, load_rules
from runlane.registry.policies import declarations
from runlane.registry.policies.declarations import Choice
from runlane.scanning.tools import Category
from runlane.scanning.tools.finding_identity import PER_SITE
from runlane.scanning.tools.intent import BYPASS_CHECK, LOGIN_CHECK
from runlane_sdk import Scope
from tests.support.registry.merge_harness import MergeHarness
from tests.support.scanner.scan_records import ORIGIN, finding

pytestmark = pytest.mark.integration

STATUSES = "SELECT port, status FROM vulnerabilities WHERE workspace_id = $1"
STAFF = Scope(tags=["staff"])


async def call(site: MergeHarness, function, *arguments):
    async with site.pool.acquire() as conn, conn.transaction():
        return await function(conn, site.workspace_id, *arguments, AuditContext())


async def merge(
    site: MergeHarness, category: Category, *records: object, **coverage: object
) -> dict[int, str]:
    """Merge a job of a new run, and return the status of the finding on each port."""
    site.run_id = await site.add_run()
    await site.merge(category, site.job(category, *records, minute=site.number, coverage=coverage))
    return dict(map(tuple, await site.rows(STATUSES)))


async def see_pages(site: MergeHarness, *paths: str, check: str = LOGIN_CHECK) -> dict[int, str]:
    tags = [PER_SITE] if check == LOGIN_CHECK else []
    records = (finding(check, ORIGIN + path, tags=tags) for path in paths)
    return await merge(site, Category.VULNERABILITIES, *records, url=ORIGIN, checks=[check])


async def see_access(site: MergeHarness, url: str, access: str | None) -> int | None:
    """Return the port of the main site, if that asks for a login."""
    await merge(site, Category.HTTP_PROBE, {"url": url, "status": 200, "access": access})
    async with site.pool.acquire() as conn:
        return (await load_rules(conn, [(site.workspace_id, site.asset_id)]))[site.asset_id].login_port


async def test_finding_lasts_while_one_of_its_pages_must_ask_for_a_login(merge_harness: MergeHarness) -> None:
    site = merge_harness

    async def declare(*paths: str) -> int:
        saved = await call(site, declarations.set_declaration, STAFF, None, Rule(None, True, paths))
        return saved.findings_ended

    await site.pool.execute("UPDATE assets SET tags = '{staff}'")
    await declare("/docs")
    assert await see_pages(site, "docs/") == {}
    assert await see_pages(site, "a", "b", "docs/") == {8080: "open"}
    await site.pool.execute("UPDATE assets SET tags = '{}'")
    assert await see_pages(site, "a") == {8080: "closed"}
    assert "Nothing was fixed" in await site.pool.fetchval("SELECT status_reason FROM vulnerabilities")

    await site.pool.execute("UPDATE assets SET tags = '{staff}'")
    assert await see_pages(site, "a", "b") == {8080: "open"}
    assert [await declare(path) for path in ("/b", "/a")] == [0, 0]
    assert [await see_pages(site, *paths) for paths in ("ab", "ba")] == [{8080: "open"}] * 2
    assert await declare("/a", "/b") == 1


async def test_hint_follows_the_login_of_the_main_site(merge_harness: MergeHarness) -> None:
    site, plain, secure = merge_harness, "http://app.lab.test/", "https://app.lab.test/"
    steps = [
        ("https://app.lab.test:8443/", "login", None),
        (plain, "login", 80),
        (secure, "none", 80),
        (secure, "open", None),
        (secure, "login", 443),
        (secure, None, 443),  # The scan had credentials.
    ]
    assert [(url, access, await see_access(site, url, access)) for url, access, _ in steps] == steps
    assert await see_pages(site, "", check=BYPASS_CHECK) == {8080: "open"}

    await site.pool.execute("UPDATE asset_services SET missed = 1 WHERE port = 443")
    assert await see_access(site, plain, "open") is None
    assert await see_pages(site, "", check=BYPASS_CHECK) == {8080: "closed"}
    reason = await site.pool.fetchval("SELECT status_reason FROM vulnerabilities")
    assert reason.startswith("The main site no longer asks for a login")


async def test_older_response_tells_about_a_login_only_if_no_newer_one_has(
    merge_harness: MergeHarness,
) -> None:
    site, seen = merge_harness, []
    for minute, access in ((9, None), (2, "login"), (1, "open")):
        record = {"url": ORIGIN, "status": 200, "access": access}
        await site.merge(Category.HTTP_PROBE, site.job(Category.HTTP_PROBE, record, minute=minute))
        seen.append(await site.pool.fetchval("SELECT access FROM asset_services"))

    assert seen == [None, "login", "login"]


async def test_unintended_port_is_resolved_only_by_closing_it(merge_harness: MergeHarness) -> None:
    site, address = merge_harness, "127.7.0.3"

    async def scan(*ports: int) -> dict[int, str]:
        records = [{"address": address, "port": port, "protocol": "tcp"} for port in ports]
        records.append({"address": address, "port": 161, "protocol": "udp"})
        return await merge(site, Category.PORTS_SCANNER, *records, address=address, ports="1-1000")

    saved = await call(site, declarations.set_declaration, Scope(), None, Rule("80", False, []))
    assert await scan(21, 22, 23, 80) == dict.fromkeys((21, 22, 23), "open")
    await scan(22, 23, 80)
    assert await scan(22, 23, 80) == {21: "resolved", 22: "open", 23: "open"}

    service_id = await site.pool.fetchval("SELECT id FROM asset_services WHERE port = 22")
    await call(site, declarations.decide, [service_id], Choice.INTENDED)
    assert dict(map(tuple, await site.rows(STATUSES))) == {21: "resolved", 22: "closed", 23: "open"}
    await call(site, declarations.delete_declaration, saved.id)
    assert dict(map(tuple, await site.rows(STATUSES))) == {21: "resolved", 22: "closed", 23: "closed"}
