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
