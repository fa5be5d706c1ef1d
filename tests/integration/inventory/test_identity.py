"""One asset, service and finding per workspace and network, however many targets contain it."""

import asyncio
from dataclasses import dataclass, field
from datetime import UTC, datetime
from ipaddress import ip_address, ip_network
from typing import Any
from uuid import UUID, uuid4

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from runlane.db import locks
from runlane.db.connection import Pool
from runlane.inventory.statistics import summaries
from runlane.inventory.statistics.model import AffectedResources
from runlane.registry.scan_jobs import subjects
from runlane.scanning.tools import Category
from tests.support.api_harness import ApiHarness, Caller, assert_problem
from tests.support.registry.importer import Importer
from tests.support.registry.merge_harness import MergeHarness, types
from tests.support.scanner.scan_samples import json_lines, nuclei_result
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow]

NAMES = ("dev.lab.test", "a.dev.lab.test", "xdev.lab.test")
ADDRESSES = ("127.3.0.1", "127.3.0.2")
CONTENTS = {
    "lab.test": NAMES,
    "dev.lab.test": NAMES[:2],
    "a.dev.lab.test": NAMES[1:2],
    "127.3.0.0/30": ADDRESSES,
    "127.3.0.0/31": ADDRESSES[:1],
    "127.3.0.1": ADDRESSES[:1],
}
"""The vulnerable hosts of each target."""


@dataclass
class Workspace:
    api: ApiHarness
    caller: Caller
    targets: dict[str, str] = field(default_factory=dict)

    async def post(self, path: str, **body: object) -> Any:
        response = await self.caller.http.post(f"/v1/{path}", json=body)
        assert response.is_success, response.text
        return response.json()

    async def items(self, path: str, **query: str) -> Any:
        return (await self.caller.http.get(f"/v1/{path}", params=query)).json()["items"]

    async def add(self, value: str) -> str:
        if value not in self.targets:
            self.targets[value] = (await self.post("targets", value=value))["id"]
        return self.targets[value]

    async def start(self, tool: str, *values: str, **options: object) -> UUID:
        definition = {"name": "test", "jobs": {"only": {"run": tool}}}
        targets = [await self.add(value) for value in values]
        return UUID(
            (await self.post("runs", definition=definition, scope={"targets": targets}, **options))["run_id"]
        )

    async def scan(self, value: str) -> int:
        """Merge what a scan of the target finds, and return the number of alerts."""
        run_id, alerts = await self.start("dnsprobe", value), 0
        site = MergeHarness(
            self.api.pool, self.caller.workspace_id, run_id, UUID(self.targets[value]), uuid4()
        )

        async def merge(category: Category, *records: object) -> list[str]:
            job = site.job(category, *records, observed_at=datetime.now(UTC))
            return types(await site.merge(category, job))

        await merge(Category.SUBDOMAINS, *({"name": host} for host in CONTENTS[value] if host in NAMES))
        for asset in await self.items("hosts", target=self.targets[value]):
            if asset["value"] in CONTENTS[value]:
                site.asset_id, url = UUID(asset["id"]), f"http://{asset['value']}/"
                await merge(Category.HTTP_PROBE, {"url": url, "status": 200})
                finding = {"check": "sample", "name": "Sample", "severity": "high", "url": url}
                alerts += len(await merge(Category.VULNERABILITIES, finding))
        await self.post(f"runs/{run_id}/cancel")
        return alerts

    async def statuses(self, **query: str) -> list[tuple[str, str]]:
        return sorted(
            [
                (row["host"], status)
                for status in ("open", "false_positive")
                for row in await self.items("findings", status=status, **query)
            ]
        )

    async def count_open(self, path: str) -> int:
        return int((await self.caller.http.get(f"/v1/{path}/summary")).json()["findings"]["high"])


@pytest.fixture
def workspace(api: ApiHarness, caller: Caller) -> Workspace:
    return Workspace(api, caller)


STEPS = st.tuples(
    st.sampled_from(("scan", "import", "delete")),
    st.lists(st.sampled_from(list(CONTENTS)), min_size=1, max_size=3, unique=True),
    st.sets(st.sampled_from(NAMES + ADDRESSES)),
)
"""An action, the targets to which it is applied concurrently, and the hosts to triage afterwards."""


@settings(max_examples=15, deadline=None, suppress_health_check=list(HealthCheck))
@given(steps=st.lists(STEPS, min_size=3, max_size=6))
@example(
    steps=[
        ("scan", ["lab.test", "127.3.0.1"], {"dev.lab.test", "127.3.0.1"}),
        ("scan", ["dev.lab.test", "127.3.0.0/30"], set()),
        ("delete", ["lab.test", "127.3.0.1"], set()),
        ("import", ["lab.test", "127.3.0.0/31"], set()),
    ]
)
async def test_triage_survives_any_order_of_scans_imports_and_deletions(
    api: ApiHarness, steps: list[tuple[str, list[str], set[str]]]
) -> None:
    async with api.caller(f"w{uuid4().hex}") as caller:
        workspace, expected = Workspace(api, caller), dict[str, str]()
        for action, values, triaged in steps:
            found = {host: "open" for value in values for host in CONTENTS[value]}
            await asyncio.gather(*map(workspace.add, values))
            if action == "scan":
                assert sum(await asyncio.gather(*map(workspace.scan, values))) == len(found.keys() - expected)
            elif action == "import":
                results = (nuclei_result(f"http://{host}/") for host in CONTENTS[values[0]])
                upload = Importer(api, caller).run(json_lines(*results))  # A workspace has one upload slot.
                await asyncio.gather(upload, *map(workspace.scan, values[1:]))
            else:
                paths, found = [f"/v1/targets/{workspace.targets.pop(value)}" for value in values], {}
                assert all(each.is_success for each in await asyncio.gather(*map(caller.http.delete, paths)))
            contained = {host for value in workspace.targets for host in CONTENTS[value]}
            expected = {host: status for host, status in (found | expected).items() if host in contained}
            assert await workspace.statuses() == sorted(expected.items())
            for row in await workspace.items("findings", status="open"):
                if row["host"] in triaged:
                    await workspace.post(
                        f"findings/{row['id']}/triage", status="false_positive", reason="Decoy"
                    )
                    expected[row["host"]] = "false_positive"

        for value, target_id in workspace.targets.items():
            own = sorted(item for item in expected.items() if item[0] in CONTENTS[value])
            assert await workspace.statuses(target=target_id) == own


async def test_summaries_and_reports_count_a_shared_finding_once(workspace: Workspace, pool: Pool) -> None:
    alerts = [await workspace.scan(value) for value in ("dev.lab.test", "lab.test")]
    await workspace.add("a.dev.lab.test")
    [asset] = await workspace.items("hosts", host="a.dev.lab.test")
    async with pool.acquire() as conn:
        changed = {(workspace.caller.workspace_id, UUID(asset["id"]))}
        await summaries.mark_stale(conn, AffectedResources(set(), changed, set(), set()))
        await summaries.refresh_stale(conn, 10)

    assert (alerts, asset["is_primary"]) == ([2, 1], True)
    assert await workspace.count_open("workspace") == len(await workspace.items("services")) == 3
    for value, target_id in workspace.targets.items():
        report = await workspace.caller.http.get("/v1/report", params={"target": target_id, "format": "csv"})
        assert await workspace.count_open(f"targets/{target_id}") == len(CONTENTS[value])
        assert report.text.count("Sample") == len(CONTENTS[value])


@pytest.mark.parametrize("max_listed", [1, 100])
async def test_run_scans_each_host_once_for_its_most_specific_target(
    workspace: Workspace, pool: Pool, monkeypatch: pytest.MonkeyPatch, max_listed: int
) -> None:
    monkeypatch.setattr(subjects, "MAX_LISTED_ASSETS", max_listed)
    await workspace.scan("lab.test")
    await workspace.scan("127.3.0.0/30")
    jobs = "SELECT spec ->> 'host', t.value FROM jobs j JOIN targets t ON t.id = target_id WHERE run_id = $1"
    values = ("127.3.0.1", "a.dev.lab.test", "dev.lab.test")

    for tool in ("udpcheck", "webprobe", "webcheck"):
        rows = await pool.fetch(jobs, await workspace.start(tool, *values))
        assert sorted(map(tuple, rows)) == [(value, value) for value in values]
    rows = await pool.fetch(jobs, await workspace.start("udpcheck", "dev.lab.test", exact=True))
    assert [row[0] for row in rows] == ["dev.lab.test"]


async def test_merges_of_nested_targets_wait_for_each_other(workspace: Workspace, pool: Pool) -> None:
    outer = UUID(await workspace.add("lab.test"))
    waiting = """SELECT count(*) FROM pg_stat_activity
                 WHERE datname = current_database() AND wait_event = 'advisory'"""
    async with pool.acquire() as conn, conn.transaction():
        await locks.lock_inventory(conn, [outer])
        scan = asyncio.create_task(workspace.scan("dev.lab.test"))
        await until(lambda: pool.fetchval(waiting))
    assert await scan == 2


async def test_asset_cannot_be_deleted_while_any_of_its_targets_is_scanned(workspace: Workspace) -> None:
    await workspace.scan("lab.test")
    await workspace.start("udpcheck", "dev.lab.test")
    [asset] = await workspace.items("hosts", host="dev.lab.test")

    assert_problem(await workspace.caller.http.delete(f"/v1/hosts/{asset['id']}"), 409, "target.busy")


@pytest.mark.parametrize("cidr", ["10.0.4.0/22", "10.0.4.8/29", "a00:400::/118", "2001:db8::2/127"])
async def test_paths_agree_with_address_ranges(pool: Pool, cidr: str) -> None:
    network = ip_network(cidr)
    sql = """SELECT a ^@ t, t = ANY (runlane_path_prefixes(a))
             FROM runlane_path(NULL, $1) t, runlane_path(NULL, $2) a"""
    for address in (network[0] - 1, network[0], network[-1], network[-1] + 1, ip_address("a00:400::")):
        [row] = await pool.fetch(sql, cidr, str(address))
        assert set(row) == {address in network}
