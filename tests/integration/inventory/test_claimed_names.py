# SQL interpolates only constants; values are bound parameters.
"""Names that anyone can claim, on real servers: their takeover, and the removal of what refers to them."""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from runpy import run_path

import pytest
import pytest_asyncio

from runlane.bridge.bus.audit import AuditContext
from runlane.core.hosts import is_under
from runlane.db.connection import Record
from runlane.inventory.findings.lifecycle import FindingStatus
from runlane.inventory.findings.triage import update_findings
from runlane.registry.scans.rescans import retest_reported
from tests.integration.inventory.test_fixes_and_obstacles import FINDINGS, site, web
from tests.support.paths import ROOT
from tests.support.registry.real_estate import Host, RealEstate, build_definition, open_estate
from tests.support.registry.run_harness import RunHarness
from tests.support.time_travel import pass_days

pytestmark = [pytest.mark.integration, pytest.mark.slow]

MIGRATION = run_path(str(next(ROOT.glob("migrations/versions/*_add_evidence.py"))))
ELSEWHERE = "127.9.2.1"
UNCLAIMED = {"azurewebsites.net": f"own A {ELSEWHERE}", "example": ""}
CLAIMED = UNCLAIMED | {
    "azurewebsites.net": f"own A {ELSEWHERE}\ngone A {ELSEWHERE}",
    "lapsed.example": f'@ TXT "v=spf1 ip4:192.0.2.1 -all"\n* A {ELSEWHERE}\n* TXT "v=DKIM1"',
}
NO_BUCKET = "add_header x-amz-cf-id a always; return 404 '<Code>NoSuchBucket</Code>';"


@dataclass(frozen=True)
class Reference:
    """A host that refers to an unclaimed name, and the same host after a fix and after a takeover."""

    check: str
    weak: Host
    fixed: Host
    taken: Host | None = None
    """None if only the other zones change."""


def names(*records: str) -> Host:
    return Host(records=records)


def mail(*records: str) -> Host:
    return names("A {address}", "MX 1 own.azurewebsites.net.", *records)


def page(script: str) -> Host:
    return web(files={"index.html": f'<title>Shop</title><p>Hi</p><script src="//{script}/a.js"></script>'})


def dkim(label: str, target: str) -> Host:
    return mail(f"TXT a\ns1._domainkey.{label} CNAME {target}.")


def dmarc(label: str, domain: str) -> Host:
    return mail(f'TXT a\n_dmarc.{label} TXT "v=DMARC1; p=reject; rua=mailto:a@{domain}"')


def build_references(label: str) -> dict[str, Reference]:
    hosted = Host([site("return 404 '<title>No such app</title>';")])
    return {
        "alias": Reference("dangling-cname", names("CNAME gone.azurewebsites.net."), names()),
        "repointed": Reference(
            "dangling-cname", names("CNAME a.lapsed.example."), names("CNAME own.azurewebsites.net.")
        ),
        "mx": Reference("dangling-mx", mail("MX 2 mx.lapsed.example."), mail()),
        "sibling": Reference(
            "dangling-mx", mail("MX 2 mx1.lapsed.example."), mail(), mail("MX 2 mx2.lapsed.example.")
        ),
        "cdn": Reference(
            "claimable-script", page("a.lapsed.example"), page("lab.test"), page("b.lapsed.example")
        ),
        "spf": Reference(
            "spf-allows-anyone", mail('TXT "v=spf1 include:lapsed.example -all"'), mail('TXT "v=spf1 -all"')
        ),
        "dkim": Reference("dkim-claimable-key", dkim(label, "s1.lapsed.example"), mail()),
        "dmarc": Reference(
            "dmarc-claimable-reports", dmarc(label, "lapsed.example"), dmarc(label, "lab.test")
        ),
        "script": Reference("claimable-script", page("cdn.lapsed.example"), page("own.azurewebsites.net")),
        "site": Reference("unclaimed-site", hosted, Host(hosted.servers, records=[]), web(files={})),
        "bucket": Reference(
            "unclaimed-bucket",
            web(NO_BUCKET),
            Host([site(NO_BUCKET)], records=[]),
            web("add_header x-amz-cf-id a always;", {}),
        ),
    }


KINDS = list(build_references(""))
FIXED = {f"fixed-{kind}": build_references(f"fixed-{kind}")[kind] for kind in KINDS}
TAKEN = {f"taken-{kind}": build_references(f"taken-{kind}")[kind] for kind in KINDS}
CASES = FIXED | TAKEN
DNS_CHECKS = sorted({each.check for each in CASES.values() if not each.weak.servers})
WEB_CHECKS = sorted({each.check for each in CASES.values() if each.weak.servers})
CLAIMABLE = "SELECT id, claimable FROM finding_locations ORDER BY id"
ALERTS = "SELECT finding_id FROM finding_activity WHERE comment LIKE 'Somebody has claimed %'"


@pytest_asyncio.fixture
async def estate(run_harness: RunHarness, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[RealEstate]:
    async with open_estate(run_harness, monkeypatch) as estate:
        yield estate


async def scan_after(estate: RealEstate, days: int) -> dict[str, Record]:
    await pass_days(estate.harness.pool, days)
    definition = build_definition(
        *("dnsprobe", "dnscheck", "portprobe", "webprobe", "webcheck"),
        dnsprobe={"wordlist": list(CASES)},
        dnscheck={"only": DNS_CHECKS},
        portprobe={"ports": "80"},
        webcheck={"only": WEB_CHECKS, "max_applications": 0},
    )
    await estate.scan(definition)
    return await read_findings(estate)


async def read_findings(estate: RealEstate) -> dict[str, Record]:
    rows = await estate.harness.pool.fetch(FINDINGS, list(CASES), [each.check for each in CASES.values()])
    return {row["label"]: row for row in rows}


def get_statuses(findings: dict[str, Record]) -> dict[str, str]:
    return {label: row["status"] for label, row in findings.items()}


async def test_only_removing_the_reference_verifies_and_a_takeover_waits_for_the_owner(
    estate: RealEstate,
) -> None:
    pool, workspace_id = estate.harness.pool, estate.harness.workspace_id
    estate.other_zones = UNCLAIMED
    await estate.change({label: each.weak for label, each in CASES.items()})
    assert get_statuses(await scan_after(estate, 1)) == dict.fromkeys(CASES, "open")

    # For the findings of earlier versions, the migration recovers the names in the evidence.
    reported = await pool.fetch(CLAIMABLE)
    await pool.execute("UPDATE finding_locations SET claimable = '{}'")
    await pool.execute(MIGRATION["CLAIMABLE_NAMES"])
    for (_, [recovered]), (_, [name]) in zip(await pool.fetch(CLAIMABLE), reported, strict=True):
        assert recovered == name or (name == "lapsed.example" and is_under(recovered, name))
    await scan_after(estate, 1)
    for (_, known), (_, [name]) in zip(await pool.fetch(CLAIMABLE), reported, strict=True):
        assert name in known

    estate.other_zones = CLAIMED
    await estate.change({label: each.fixed for label, each in FIXED.items()})
    await estate.change({label: each.taken for label, each in TAKEN.items() if each.taken})
    await scan_after(estate, 1)
    expected = dict.fromkeys(FIXED, "resolved") | dict.fromkeys(TAKEN, "open")
    for days in (1, 7, 7):
        findings = await scan_after(estate, days)
        assert get_statuses(findings) == expected, {
            key: row["status_reason"] for key, row in findings.items()
        }
    taken_ids = sorted(findings[label]["id"] for label in TAKEN)
    assert sorted(row["finding_id"] for row in await pool.fetch(ALERTS)) == taken_ids

    async with pool.acquire() as conn, conn.transaction():
        await update_findings(
            conn, workspace_id, taken_ids, {"status": FindingStatus.RESOLVED}, AuditContext()
        )
        await retest_reported(conn, taken_ids)
    await estate.finish_runs()
    assert get_statuses(await read_findings(estate)) == expected | dict.fromkeys(TAKEN, "closed")
