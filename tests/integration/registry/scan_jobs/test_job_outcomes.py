"""The input that jobs get from the inventory, and the path of their outcomes from a probe to `job show`."""

from pathlib import Path

import orjson
import pytest
from temporalio.testing import ActivityEnvironment

from activities.results import EndedBatch, FinalizeInput, ResultActivities
from api.worker_protocol.schemas import JobOutcomeBody
from runlane.clients.storage import Storage
from runlane.db.connection import Pool
from runlane.inventory.merging.merge import merge
from runlane.registry.definitions.model import parse_definition
from runlane.registry.runs.start import StartRun, start_run
from runlane.registry.scan_jobs.scope import ScanOptions
from runlane.registry.scan_jobs.staging import ResultSubmission
from runlane.scanning.probes.job import ProbeResult
from runlane.scanning.protocol import ClaimedJob
from runlane.scanning.tools import Category
from runlane.scanning.tools.outcomes import OUTSIDE_SUBJECT, JobReason
from runlane.scanning.worker.lines import DoneLine, parse_line
from runlane.scanning.worker.spool import BatchIdentity, pack_results
from runlane.scanning.worker.tracker import ProbeTracker
from tests.support.api_harness import ApiHarness, served
from tests.support.cli import Terminal
from tests.support.registry.dispatched_run import RunShape, dispatched_run
from tests.support.registry.merge_harness import MergeHarness, discard_events
from tests.support.scanner.scan_host import enroll

pytestmark = pytest.mark.integration


async def test_job_shows_its_reason_and_accounts_for_every_record(
    api: ApiHarness, pool: Pool, tmp_path: Path
) -> None:
    results = {
        "a.test": ProbeResult(reason=JobReason.RATE_LIMITED, error="Slow down.", rejected={"Too long.": 2}),
        "b.test": ProbeResult(reachable=False, coverage={"zone": "b.test"}),
        "c.test": ProbeResult(reachable=True, coverage={"zone": "c.test"}),
    }
    async with api.caller("ours") as caller, served(api.app) as url:
        [dispatch] = (
            await dispatched_run(pool, caller.workspace_id, RunShape("dnsprobe", jobs_each=3))
        ).dispatches
        host = await enroll(pool, caller.workspace_id)
        claimed = (await host.claim(dispatch, "key", 3)).jobs
        jobs = {job.spec["host"]: ClaimedJob(str(job.job_id), job.attempt, job.spec) for job in claimed}
        first = jobs["a.test"]
        tracker = ProbeTracker(list(jobs.values()), 10_000, 60, 3)
        tracker.mark_unreadable(first.job_id, "Not JSON.")
        for name in ("a.test", "www.a.test", "WWW.a.test", "other.test", "not a name"):
            tracker.add_record(first.job_id, {"name": name})
        for name, result in results.items():
            line = parse_line(orjson.dumps({"job": jobs[name].job_id, "done": result.as_json()}))
            assert isinstance(line, DoneLine)
            tracker.on_done(line, 0)
        [package] = pack_results(BatchIdentity("", "", "", "1"), tracker.take_finished())
        members = [JobOutcomeBody(**member).staged for member in orjson.loads(package.header)["members"]]
        await host.stage(ResultSubmission(host.worker_id, host.incarnation, dispatch, members, package.body))
        finalize = ResultActivities(pool, Storage(api.settings.storage)).finalize_batches
        await ActivityEnvironment().run(finalize, FinalizeInput([EndedBatch(str(dispatch))]))

        shown = await Terminal(url, caller.key, tmp_path, api.settings).run("job", "show", first.job_id)

    assert first.target["known_names"] == ["a.test"]
    rows = await pool.fetch("SELECT reason FROM jobs WHERE status = 'completed' ORDER BY spec ->> 'host'")
    assert [row["reason"] for row in rows] == ["rate_limited", "unreachable", None]
    assert "8 read = 2 merged (1 new) + 1 duplicate + 5 rejected" in shown.out
    for text in ("Slow down.", "2: Too long.", "1: Not JSON.", f"1: {OUTSIDE_SUBJECT}", "1: Field 'name'"):
        assert text in shown.out


async def admit(site: MergeHarness, tool: str) -> list[tuple[str | None, str]]:
    """Start a one-step run, and return the address and status of each job for the harness's asset."""
    definition = parse_definition({"name": "test", "jobs": {"only": {"run": tool}}})
    async with site.pool.acquire() as conn, conn.transaction():
        run = await start_run(
            conn, StartRun(site.workspace_id, definition, ScanOptions([site.target_id]), "test")
        )
    jobs = """
    SELECT spec ->> 'address', status FROM jobs
    WHERE workspace_id = $1 AND run_id = $2 AND asset_id = $3 ORDER BY ordinal
    """
    return [(row[0], row[1]) for row in await site.rows(jobs, run.run_id, site.asset_id)]


async def test_host_with_many_addresses_gets_a_job_for_each(merge_harness: MergeHarness) -> None:
    addresses = [f"127.7.1.{number}" for number in range(10, 50)]
    record = {"name": "app.lab.test", "records": {"A": addresses}}
    await merge_harness.merge(Category.SUBDOMAINS, merge_harness.job(Category.SUBDOMAINS, record, minute=1))

    assert [address for address, _ in await admit(merge_harness, "portprobe")] == addresses


async def test_names_beyond_the_limit_of_a_job_are_flagged(merge_harness: MergeHarness) -> None:
    site, kind = merge_harness, Category.URL_DISCOVERY
    pages = [
        {"url": f"http://app.lab.test/{page}", "depth": 1, "found_in": "link"}
        | {"names": [f"{page}{number}.lab.test" for number in range(600)]}
        for page in "ab"
    ]
    fitting, exceeding = site.job(kind, pages[0], minute=1), site.job(kind, *pages, minute=2)

    async with site.pool.acquire() as conn, conn.transaction():
        summaries = await merge(conn, kind, [fitting, exceeding], discard_events)

    assert [summaries[job.job_id].has_omitted_names for job in (fitting, exceeding)] == [False, True]


async def test_linked_name_becomes_a_host_or_is_reported(merge_harness: MergeHarness) -> None:
    names = [f"{label}.lab.test" for label in ("my_app", "bücher", "app-", "_app", "_dmarc", "*", "so..")]
    page = {"url": "http://app.lab.test/", "depth": 1, "found_in": "link", "names": [*names, "a-.other.test"]}
    job = merge_harness.job(Category.URL_DISCOVERY, page)

    merged = await merge_harness.merge(Category.URL_DISCOVERY, job)

    assert merged.summaries[job.job_id].invalid_names == ("_app.lab.test", "app-.lab.test")
    rows = await merge_harness.rows("SELECT value FROM assets WHERE workspace_id = $1")
    assert {row["value"] for row in rows} == {"app.lab.test", "my_app.lab.test", "xn--bcher-kva.lab.test"}


async def test_jobs_go_to_every_current_address_and_no_former_one(merge_harness: MergeHarness) -> None:
    site, past = merge_harness, -1_000_000

    async def resolve(minute: int, **fields: object) -> None:
        job = site.job(Category.SUBDOMAINS, {"name": "app.lab.test", **fields}, minute=minute)
        await site.merge(Category.SUBDOMAINS, job)

    port = {"port": 80, "protocol": "tcp", "address": "127.7.0.3"}
    await site.merge(Category.PORTS_SCANNER, site.job(Category.PORTS_SCANNER, port, minute=past))
    await site.rows(
        """INSERT INTO exclusions (workspace_id, scope) VALUES ($1, '{"hosts": ["127.7.0.5"]}')"""
    )

    await resolve(1, records={"A": ["127.7.0.4", "127.7.0.5"], "AAAA": ["::1"]})
    assert await admit(site, "portprobe") == [
        ("127.7.0.4", "pending"),
        ("127.7.0.5", "skipped"),
        ("::1", "pending"),
    ]
    assert await admit(site, "webprobe") == [("127.7.0.4", "pending")]

    await resolve(2, absent=True)
    assert await admit(site, "portprobe") == await admit(site, "webprobe") == [(None, "pending")]

    await resolve(3, absent=True)
    assert await admit(site, "portprobe") == await admit(site, "webprobe") == []
