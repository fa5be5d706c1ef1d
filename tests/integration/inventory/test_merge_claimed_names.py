"""A finding remembers each name that could be claimed. `test_claimed_names.py` scans real servers."""

import pytest

from runlane.scanning.tools import Category
from tests.support.registry.merge_harness import MergeHarness, types

pytestmark = pytest.mark.integration

CHECK = "claimable-script"
URL = "http://app.lab.test/"
FINDING = {"check": CHECK, "name": "Claimable script", "severity": "high", "host": "app.lab.test", "url": URL}
COVERAGE = {"url": URL, "checks": [CHECK]}
NAMES = ["first.example", "second.example"]


@pytest.mark.parametrize("taken", NAMES)
async def test_name_from_either_of_two_scans_is_reported_as_claimed(
    merge_harness: MergeHarness, taken: str
) -> None:
    site, category = merge_harness, Category.VULNERABILITIES
    for minute, name in enumerate(NAMES):
        await site.merge(
            category, site.job(category, FINDING | {"claimable": [name]}, minute=minute, coverage=COVERAGE)
        )
    site.run_id = await site.add_run()
    coverage = COVERAGE | {"references": {CHECK: ["app.lab.test", f"cdn.{taken}"]}}

    merged = await site.merge(category, site.job(category, minute=2, coverage=coverage))

    assert types(merged) == ["vulnerability.claimed"]
    assert f"claimed {taken}," in str(merged.envelopes[0])
    assert (await site.row("SELECT status FROM vulnerabilities WHERE workspace_id = $1"))["status"] == "open"


async def scan(site: MergeHarness, *records: object, **coverage: object) -> list[str]:
    category, site.run_id = Category.VULNERABILITIES, await site.add_run()
    job = site.job(category, *records, minute=site.number, coverage=COVERAGE | coverage)
    return types(await site.merge(category, job))


async def test_only_a_removed_reference_is_a_fix_and_each_claim_is_announced(
    merge_harness: MergeHarness,
) -> None:
    site, (first, second) = merge_harness, NAMES
    claimed = {CHECK: [first]}
    await scan(site, FINDING | {"claimable": [first]})

    assert [await scan(site) for _ in range(2)] == [[], []], "These scans do not tell what is referred to."
    assert [await scan(site, references=claimed) for _ in range(2)] == [["vulnerability.claimed"], []]
    await scan(site, FINDING | {"claimable": [first]})
    assert await scan(site, references=claimed) == ["vulnerability.claimed"]

    on_another_page = claimed | {f"{CHECK} {URL}": [f"not{first}"]}
    assert [await scan(site, references=on_another_page) for _ in range(2)] == [
        [],
        ["vulnerability.resolved"],
    ]

    assert await scan(site, FINDING | {"claimable": [second]}) == ["vulnerability.reopened"]
    assert await scan(site, references=claimed) == [], "The first name belongs to the finding's past."


async def test_deleting_a_name_fixes_its_record_and_its_unclaimed_site_but_not_its_servers_pages(
    merge_harness: MergeHarness,
) -> None:
    site, claimable = merge_harness, FINDING | {"claimable": NAMES}
    record = claimable | {"check": "dangling-cname", "url": None}
    await scan(site, claimable, record, claimable | {"check": "unclaimed-site"})

    for minute in (10, 20):
        site.run_id = await site.add_run()
        deleted = {"name": "app.lab.test", "absent": True, "authoritative": True}
        await site.merge(Category.SUBDOMAINS, site.job(Category.SUBDOMAINS, deleted, minute=minute))

    rows = await site.rows("SELECT check_id, status FROM vulnerabilities WHERE workspace_id = $1")
    assert dict(map(tuple, rows)) == {
        CHECK: "open",
        "dangling-cname": "resolved",
        "unclaimed-site": "resolved",
    }
