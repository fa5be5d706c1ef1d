"""A JavaScript library that a crawl has read gets exposures, which end when it is upgraded."""

from pathlib import Path

import pytest

from runlane.knowledge.exposures import service as exposures
from tests.integration.knowledge.test_feeds import load
from tests.support.api_harness import ApiHarness, Caller
from tests.support.knowledge.advisories import CVE, kev, retirejs
from tests.support.knowledge.pipeline import Pipeline
from tests.support.registry.estate import ENV, Estate

pytestmark = pytest.mark.integration

ADDRESS = "127.3.0.1"
ROOT = Path(__file__).parents[3]


@pytest.fixture
def feeds(api: ApiHarness, caller: Caller, tmp_path: Path) -> Pipeline:
    return Pipeline(api.pool, caller.workspace_id, folder=tmp_path / "downloads")


@pytest.fixture
async def estate(api: ApiHarness, caller: Caller, feeds: Pipeline) -> Estate:
    await load(feeds, retirejs=retirejs())
    estate = Estate(api, caller, {"a.lab.test": [ADDRESS]}, {ADDRESS: {ENV}}, libraries={"jQuery": "1.12.4"})
    await estate.scan("lab.test")
    return estate


async def match(estate: Estate) -> None:
    async with Pipeline(estate.api.pool, estate.caller.workspace_id).session() as session:
        await exposures.match(session)


async def list_versions(estate: Estate) -> list[str]:
    rows = await estate.api.pool.fetch("SELECT version FROM technologies WHERE gone_at IS NULL")
    return [row["version"] for row in rows]


async def test_retest_reads_the_scripts_and_verifies_an_upgrade(estate: Estate) -> None:
    await match(estate)
    [exposure] = await estate.findings(CVE)
    estate.libraries = {"jQuery": "3.7.1"}

    await estate.retest(exposure["id"])
    await match(estate)

    assert (exposure["verdict"], exposure["upgrade"]) == ("affected", "Upgrade jquery 1.12.4 to 3.5.0")
    assert [each["status"] for each in await estate.findings(CVE)] == ["resolved"]


async def test_only_a_crawl_replaces_or_removes_a_version_from_a_script(estate: Estate) -> None:
    estate.pages["a.lab.test"] = {"technologies": [{"name": "jQuery", "version": "3.7.1"}]}
    estate.libraries = None
    await estate.scan("lab.test")
    assert await list_versions(estate) == ["1.12.4"]

    estate.libraries = {}
    await estate.scan("lab.test")
    assert await list_versions(estate) == []

    await estate.scan("lab.test")
    assert await list_versions(estate) == ["3.7.1"]


async def test_matching_does_not_take_a_hint_for_an_exposure(estate: Estate) -> None:
    await estate.api.pool.execute("UPDATE vulnerabilities SET verdict = 'possible' WHERE check_id = $1", ENV)

    await match(estate)

    assert [(each["status"], each["status_reason"]) for each in await estate.findings(ENV)] == [
        ("open", None)
    ]


async def count_exploited(estate: Estate) -> set[int | None]:
    paths = ("findings/counts", "findings/groups", "report")
    counts, groups, report = [(await estate.caller.http.get(f"/v1/{path}")).json() for path in paths]
    totals = (counts, groups["items"][0], report["overview"], report["overview"]["worst_machines"][0])
    return {each["exploited"] for each in totals}


async def test_exploited_findings_are_counted_only_with_data(estate: Estate, feeds: Pipeline) -> None:
    assert await count_exploited(estate) == {None}

    estate.libraries = {}
    await estate.scan("lab.test")
    await load(feeds, kev=kev(1))

    assert await count_exploited(estate) == {0}
