"""The end of a run decides whether its unanswered tries count. `test_lost_route.py` scans real servers."""

from dataclasses import dataclass, field
from uuid import UUID

import pytest

from runlane.inventory.findings import silence
from runlane.inventory.merging.origins import Listing, record_listing
from runlane.scanning.tools import Category
from runlane.scanning.tools.outcomes import JobReason
from tests.support.factories import insert_pending_run
from tests.support.registry.merge_harness import MergeHarness
from tests.support.scanner.scan_records import finding

pytestmark = pytest.mark.integration

PORTS, FINDINGS = Category.PORTS_SCANNER, Category.VULNERABILITIES
DAY = 24 * 60
ADD_JOB = """
WITH j AS (
  INSERT INTO jobs (workspace_id, run_id, step_id, tool_id, toolset, category, subject_id, asset_id, spec,
                    status, reason, attempt, completed_at)
  VALUES ($1, $2, 'a', 'portprobe', 'probe', 'ports_scanner', $3, $3, $4, $5, $6, 1, now()) RETURNING id)
INSERT INTO job_attempts (job_id, attempt, workspace_id, dispatch_id, worker_id, incarnation, claim_key,
                          coverage, is_reachable)
SELECT id, 1, $1, id, id, id, 'key', $4, $6 IS NULL FROM j
"""
COUNTED = """
SELECT left(a.value, 1) FROM finding_locations l JOIN assets a ON a.id = l.asset_id
WHERE l.workspace_id = $1 AND l.rechecked_at IS NOT NULL ORDER BY 1
"""


@dataclass
class Estate:
    """Hosts that are named by one letter, each with a finding on port 80."""

    site: MergeHarness
    hosts: dict[str, tuple[UUID, str]] = field(default_factory=dict)
    day: int = 0

    async def add(self, **addresses: str) -> None:
        site, findings = self.site, []
        for label, address in addresses.items():
            self.hosts[label] = await site.add_asset(f"{label}.lab.test", address), address
            record = finding(url=f"http://{label}.lab.test/.git/HEAD")
            findings.append(site.job(FINDINGS, record, asset_id=self.hosts[label][0], minute=-1))
        await site.merge(PORTS, *(self.build_job(label, True, "80") for label in addresses))
        await site.merge(FINDINGS, *findings)

    def build_job(self, label: str, answers: bool, ports: str):
        asset_id, address = self.hosts[label]
        records = [{"address": address, "port": 80, "protocol": "tcp"}] * answers
        return self.site.job(
            PORTS,
            *records,
            minute=self.day * DAY,
            coverage={"address": address, "ports": ports},
            asset_id=asset_id,
            reachable=answers,
            reason=None if answers else JobReason.UNREACHABLE,
        )

    async def start(self) -> None:
        site, self.day = self.site, self.day + 1
        site.run_id = await insert_pending_run(site.pool, site.workspace_id, 0)
        add = "INSERT INTO run_targets (workspace_id, run_id, target_id) VALUES ($1, $2, $3)"
        await site.rows(add, site.run_id, site.target_id)

    async def end(self) -> str:
        """Return the hosts about which an alert is due."""
        site = self.site
        async with site.pool.acquire() as conn, conn.transaction():
            close = "UPDATE job_histories SET status = 'completed', closed_at = now() WHERE id = $1"
            await conn.execute(close, site.run_id)
            due = await silence.settle_tries(conn, site.workspace_id, site.run_id)
            # No worker has run these jobs, so they would break the invariants.
            await conn.execute("DELETE FROM jobs; DELETE FROM run_steps")
        return "".join(label for label, each in self.hosts.items() if each[1] in due.get("lab.test", ()))

    async def scan(self, silent: str, ports: str = "80") -> str:
        site = self.site
        await self.start()
        jobs = [self.build_job(label, label not in silent, ports) for label in self.hosts]
        own = (site.workspace_id, site.run_id)
        await site.pool.executemany(
            ADD_JOB, [(*own, each.asset_id, each.coverage, "completed", each.reason) for each in jobs]
        )
        await site.merge(PORTS, *jobs)
        return await self.end()

    async def list_counted(self) -> str:
        """Return the hosts against whose findings a try has counted."""
        return "".join(row[0] for row in await self.site.rows(COUNTED))

    async def warns(self) -> bool:
        async with self.site.pool.acquire() as conn:
            return bool(await silence.list_silent_targets(conn, self.site.workspace_id, self.site.run_id))


@pytest.fixture
async def estate(merge_harness: MergeHarness) -> Estate:
    estate = Estate(merge_harness)
    await estate.add(a="11.0.1.1", b="11.0.1.2", c="11.0.2.1")
    return estate


async def test_each_outage_of_a_subnet_alerts_once_and_only_a_lone_host_counts(estate: Estate) -> None:
    assert await estate.scan("abc", "22,81-90") == ""
    assert [await estate.scan("ab", ports) for ports in ("22,70-80", "80")] == ["ab", ""]
    assert (await estate.warns(), await estate.list_counted()) == (True, "")

    assert (await estate.scan(""), await estate.warns()) == ("", False)
    assert (await estate.scan("ab"), await estate.list_counted()) == ("ab", "")
    assert (await estate.scan("c"), await estate.list_counted()) == ("", "c")


async def test_turnover_counts_for_nothing_and_alerts_once_a_month(
    estate: Estate, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(silence, "MAX_TURNOVER_SHARE", 0.9)
    await estate.add(d="11.0.3.1", e="11.0.4.1", f="11.0.5.1")

    async def pass_days(days: int) -> None:
        await estate.site.rows(
            "UPDATE job_histories SET created_at = created_at - $2::int * interval '1 day' "
            "WHERE workspace_id = $1",
            days,
        )

    assert await estate.scan("cd") == "cd"
    await pass_days(29)
    assert (await estate.scan("cdef"), await estate.warns()) == ("", False)
    await pass_days(2)
    assert (await estate.scan("cdef"), await estate.list_counted()) == ("cdef", "")


async def test_silence_counts_once_every_source_has_removed_the_host(estate: Estate) -> None:
    async def sync(source: int, labels: str) -> None:
        listing = Listing(UUID(int=source), f"dns{source}", {f"{each}.lab.test": {} for each in labels}, True)
        async with estate.site.pool.acquire() as conn, conn.transaction():
            await record_listing(conn, estate.site.workspace_id, listing)

    for source, labels in ((1, "ab"), (2, "b"), (1, "")):
        await sync(source, labels)

    assert (await estate.scan("abc"), await estate.list_counted()) == ("bc", "a")


async def test_try_counts_if_a_name_has_moved_to_where_no_worker_may_go(estate: Estate) -> None:
    site = estate.site
    await estate.start()
    for label, address in {"a": "10.8.0.1", "b": estate.hosts["b"][1]}.items():
        asset_id = estate.hosts[label][0]
        await site.pool.execute(
            "UPDATE assets SET addresses = ARRAY[$2::text::inet] WHERE id = $1", asset_id, address
        )
        await site.rows(ADD_JOB, site.run_id, asset_id, {"address": address}, "skipped", "out_of_scope")

    assert (await estate.end(), await estate.list_counted()) == ("", "a")
