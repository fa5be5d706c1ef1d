"""Listing and filtering assets, services, URLs and findings through the API."""

from uuid import uuid4

import pytest

from runlane.scanning.tools import Category
from tests.support.api_harness import ApiHarness, assert_problem
from tests.support.registry.merge_harness import MergeHarness
from tests.support.scanner.scan_records import ORIGIN, finding

pytestmark = pytest.mark.integration

RECORDS = {
    Category.HTTP_PROBE: {"url": ORIGIN, "status": 200, "technologies": [{"name": "nginx", "version": "1"}]},
    Category.URL_DISCOVERY: {"url": ORIGIN, "status": 200, "depth": 0, "found_in": "start"},
    Category.VULNERABILITIES: finding(),
}


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("/v1/hosts", {"value": "app.lab.test", "addresses": ["127.7.0.3"]}),
        ("/v1/services", {"host": "app.lab.test", "port": 8080, "technologies": ["nginx 1"]}),
        ("/v1/urls", {"host": "app.lab.test", "url": ORIGIN, "found_in": "start"}),
        ("/v1/findings", {"host": "app.lab.test", "severity": "high", "cwe": ["CWE-527"]}),
    ],
)
async def test_list_returns_only_entries_that_match_the_filters(
    api: ApiHarness, merge_harness: MergeHarness, path: str, expected: dict[str, object]
) -> None:
    for category, record in RECORDS.items():
        await merge_harness.merge(category, merge_harness.job(category, record))
    matching = {"target": str(merge_harness.target_id), "host_id": str(merge_harness.asset_id)}

    async with api.caller_in(merge_harness.workspace_id) as owner:
        (item,) = (await owner.http.get(path, params=matching)).json()["items"]
        assert {name: item[name] for name in expected} == expected
        assert_problem(await owner.http.get(path, params={"target": str(uuid4())}), 404, "target.not_found")
        for name in ("host_id", "run"):
            assert (await owner.http.get(path, params={name: str(uuid4())})).json()["items"] == []
