"""Port scans are shared by an address's names, split by port range, and inform the later steps."""

import json
from typing import Any
from uuid import UUID

import pytest

from runlane.bridge.bus.audit import AuditContext
from runlane.core.errors import Invalid
from runlane.db.connection import Record
from runlane.inventory.lists.queries import InventoryFilter
from runlane.inventory.merging import ports as port_merge
from runlane.registry.definitions.connectors import NewConnector, save_connector
from runlane.registry.definitions.service import read_definition
from runlane.registry.inspection.outcome import get_run_outcome
from runlane.registry.jobs import admission
from runlane.registry.runs.start import StartRun, start_run
from runlane.registry.scan_jobs import port_jobs
from runlane.registry.scan_jobs.scope import ScanOptions
from runlane.registry.scan_jobs.web_context import get_web_context
from runlane.registry.scans.rescans import plan_rescan, plan_retest
from runlane.reports.model import build_report
from runlane.scanning.catalog import TOOLS
from runlane.scanning.tools import Category
from runlane.scanning.tools.adapters.adapter import read_job
from runlane.scanning.tools.adapters.options import ToolOptions
from runlane.scanning.tools.connectors import read_manifest
from runlane.scanning.tools.connectors.records import job_line
from runlane.scanning.tools.portlists import parse_ports
from runlane.scanning.tools.workloads import scans_port_list
from tests.support.registry.merge_harness import MergeHarness
from tests.support.registry.rate_limits import set_rate
from tests.support.scanner.manifests import ECHO, MANIFEST
from tests.support.scanner.program_jobs import tools_of
from tests.support.scanner.scan_records import finding

pytestmark = pytest.mark.integration

PORT_SCANNERS = [name for name, tool in TOOLS.items() if scans_port_list(tool)]
HTTP_PROBES = tools_of(Category.HTTP_PROBE)
ADDRESS = "127.7.0.3"
WEB = {"address": ADDRESS, "port": 443, "protocol": "tcp", "service": "http", "tls": True}
COVER = """
WITH job AS (UPDATE jobs SET attempt = 1 WHERE id = $1 RETURNING *)
INSERT INTO job_attempts (workspace_id, job_id, attempt, dispatch_id, worker_id, incarnation, claim_key,
                          coverage)
SELECT workspace_id, id, 1, uuidv7(), uuidv7(), uuidv7(), 'k', $2 FROM job
"""
SERVICES = """
SELECT a.value, s.* FROM asset_services s JOIN assets a ON a.id = s.asset_id
WHERE s.workspace_id = $1 AND s.closed_at IS NULL ORDER BY 1, s.port
"""


@pytest.fixture(params=[*PORT_SCANNERS, "connector"])
async def scanner(request: pytest.FixtureRequest, merge_harness: MergeHarness) -> str:
    if request.param != "connector":
        return str(request.param)
    connector = NewConnector(merge_harness.workspace_id, read_manifest(MANIFEST))
    async with merge_harness.pool.acquire() as conn, conn.transaction():
        return (await save_connector(conn, connector, AuditContext())).slug


async def admit(site: MergeHarness, step: str) -> list[Record]:
    async with site.pool.acquire() as conn, conn.transaction():
        await admission.open_step(conn, site.run_id, step)
        while not (await admission.admit_chunk(conn, site.run_id, step)).is_done:
            pass
    jobs = await site.rows("SELECT * FROM jobs WHERE workspace_id = $1 AND step_id = $2 ORDER BY id", step)
    return [job for job in jobs if job["spec"]["address"]]


async def start(site: MergeHarness, scanner: str = "portprobe", **config: object) -> list[Record]:
    """Start a run over all targets, and return its port scans of known addresses."""
    later = {tool: {"run": tool, "needs": ["ports"]} for tool in (*HTTP_PROBES, "netcheck")}
    document = {"name": "t", "jobs": {"ports": {"run": scanner, "config": config}, **later}}
    targets = [row[0] for row in await site.rows("SELECT id FROM targets WHERE workspace_id = $1")]
    async with site.pool.acquire() as conn, conn.transaction():
        definition = await read_definition(conn, site.workspace_id, document)
        site.run_id = (
            await start_run(conn, StartRun(site.workspace_id, definition, ScanOptions(targets), "t"))
        ).run_id
    return await admit(site, "ports")


async def finish(site: MergeHarness, job: Record, *records: object, **changes: Any) -> None:
    result = site.job(
        Category.PORTS_SCANNER, *records, job_id=job["id"], target_id=job["target_id"], **changes
    )
    assert (await site.merge(Category.PORTS_SCANNER, result)).summaries[job["id"]].new == len(records)


async def add_domain(site: MergeHarness, domain: str) -> UUID:
    site.target_id = await site.add_target("domain", domain)
    await site.add_asset(f"www.{domain}", ADDRESS)
    return site.target_id


async def test_names_of_one_address_share_its_scan(
    merge_harness: MergeHarness, scanner: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(admission, "CHUNK_SIZE", 4)
    for number in range(9):
        await merge_harness.add_asset(f"n{number}.lab.test", ADDRESS)
    await add_domain(merge_harness, "other.test")
    await merge_harness.add_asset("apart.other.test", "127.7.0.4")

    shared, _ = await start(merge_harness, scanner)
    await finish(merge_harness, shared, WEB)

    assert len(await merge_harness.rows(SERVICES)) == len(await admit(merge_harness, "webprobe")) == 11
    for minute in (1, 2):
        await finish(merge_harness, shared, minute=minute, coverage={"address": ADDRESS, "ports": "443"})
    assert await merge_harness.rows(SERVICES) == []


@pytest.mark.parametrize(("last_seen", "sharing"), [("tomorrow", [3, 2, 1]), ("yesterday", [1] * 6)])
async def test_aliases_seen_in_the_run_share_the_scan_of_their_canonical_name(
    merge_harness: MergeHarness, last_seen: str, sharing: list[int]
) -> None:
    aliases = {
        "a": "app.lab.test.",
        "b": "A.lab.test",
        "c": "cdn.test.",
        "d": "cdn.test.",
        "e": "e.lab.test.",
    }
    for label, name in aliases.items():
        await merge_harness.pool.execute(
            "UPDATE assets SET addresses = '{}', records = $2, last_seen = $3::text::date WHERE id = $1",
            await merge_harness.add_asset(f"{label}.lab.test", ADDRESS),
            {"CNAME": [name]},
            last_seen,
        )

    await start(merge_harness)

    jobs = await merge_harness.rows(
        "SELECT * FROM jobs WHERE workspace_id = $1 AND spec ->> 'host' <> 'lab.test' ORDER BY id"
    )
    assert [1 + len(job["spec"].get("shared_with", ())) for job in jobs] == sharing
    for job in jobs:
        await finish(merge_harness, job, WEB, asset_id=job["asset_id"])
    assert len(await merge_harness.rows(SERVICES)) == 6


async def test_certificate_and_its_names_reach_only_the_hosts_that_they_belong_to(
    merge_harness: MergeHarness,
) -> None:
    for domain in ("one.test", "two.test"):
        await add_domain(merge_harness, domain)
    secure = WEB | {"certificate": {"san": ["*.one.test", "mail.one.test"]}}

    (job,) = await start(merge_harness)
    await finish(merge_harness, job, secure, secure | {"port": 993, "service": "imap"})

    with_certificate = [
        (row["value"], row["port"]) for row in await merge_harness.rows(SERVICES) if row["tls"]
    ]
    assert with_certificate == [("app.lab.test", 443), ("app.lab.test", 993), ("www.one.test", 993)]
    assert await merge_harness.pool.fetchval("SELECT count(*) FROM assets WHERE value LIKE 'mail.%'") == 1


@pytest.mark.parametrize(
    ("policy", "scope", "statuses"),
    [
        (
            "exclusions (workspace_id, scope) VALUES ($1, $2)",
            {"hosts": ["app.lab.test"]},
            ["skipped", "pending"],
        ),
        (
            "exclusions (workspace_id, scope) VALUES ($1, $2)",
            {"hosts": ["www.b.test"]},
            ["pending", "skipped"],
        ),
        ("exclusions (workspace_id, scope, port) VALUES ($1, $2, 22)", {"tags": ["shop"]}, ["pending"] * 2),
        (
            "rates (workspace_id, scope, per_second) VALUES ($1, $2, 50)",
            {"hosts": ["*.b.test"]},
            ["pending"] * 2,
        ),
        (
            "blackout_windows (workspace_id, scope, starts_at, ends_at) "
            "VALUES ($1, $2, now(), now() + '1 day')",
            {"tags": ["shop"]},
            ["pending"] * 2,
        ),
    ],
)
async def test_name_with_its_own_policy_shares_no_scan(
    merge_harness: MergeHarness, policy: str, scope: object, statuses: list[str]
) -> None:
    target_id = await add_domain(merge_harness, "b.test")
    await merge_harness.pool.execute("UPDATE targets SET tags = '{shop}' WHERE id = $1", target_id)
    await merge_harness.pool.execute(f"INSERT INTO {policy}", merge_harness.workspace_id, scope)

    jobs = await start(merge_harness)

    assert [job["status"] for job in jobs] == statuses
    assert not any("shared_with" in job["spec"] for job in jobs)


async def test_sharing_is_bounded(merge_harness: MergeHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(port_jobs, "MAX_SHARING_TARGETS", 2)
    monkeypatch.setattr(port_merge, "MAX_COPIED_RECORDS", 1)
    for domain in ("one.test", "two.test"):
        await add_domain(merge_harness, domain)

    first, _ = await start(merge_harness)

    with pytest.raises(ValueError, match="too many ports"):
        await finish(merge_harness, first, WEB, WEB | {"port": 444})


async def test_large_range_is_split_into_jobs_that_run_apart(
    merge_harness: MergeHarness, scanner: str
) -> None:
    jobs = await start(merge_harness, scanner, ports="1-65535")

    assert [job["isolated"] for job in jobs] == [True] * 16
    assert [port for job in jobs for port in parse_ports(job["spec"]["ports"])] == list(range(1, 65_536))


async def test_rescan_covers_the_ports_that_earlier_scans_found(
    merge_harness: MergeHarness, scanner: str
) -> None:
    site = merge_harness
    for minute, port in enumerate((8450, 80)):
        *_, job = await start(site, scanner, ports=str(port))
        await finish(site, job, WEB | {"port": port}, minute=minute)

    async with site.pool.acquire() as conn:
        rescan = await plan_rescan(conn, site.workspace_id, site.asset_id)

    (step,) = (each for each in rescan.definition.steps if each.step_id == "ports")
    assert (step.tool_name, step.config["ports"]) == (scanner, "80,8450")


@pytest.mark.parametrize("tool", PORT_SCANNERS)
async def test_rate_limit_that_is_too_low_for_one_part_is_refused(
    merge_harness: MergeHarness, tool: str
) -> None:
    await set_rate(merge_harness.pool, merge_harness.workspace_id, 10)
    with pytest.raises(Invalid, match="too low"):
        await start(merge_harness, tool, ports="1-65535")

    await merge_harness.pool.execute("UPDATE rates SET per_second = 100")
    assert len(await start(merge_harness, tool, ports="1-65535")) == 16


@pytest.mark.parametrize(
    ("reporter", "tool"),
    [*((name, name) for name in tools_of(Category.VULNERABILITIES)), ("nmap", "nmapcheck")],
)
async def test_retest_finds_the_port_and_then_repeats_the_check(
    merge_harness: MergeHarness, reporter: str, tool: str
) -> None:
    site, category = merge_harness, Category.VULNERABILITIES
    await start(site, tool)
    await site.merge(category, site.job(category, finding(), tool_id=reporter))
    (row,) = await site.rows("SELECT id FROM vulnerabilities WHERE workspace_id = $1")

    async with site.pool.acquire() as conn:
        *before, check = (await plan_retest(conn, site.workspace_id, row["id"])).definition.steps

    assert check.tool_id == tool
    needed = [] if TOOLS[tool].names_only else ["portprobe", "webprobe"]
    assert [step.tool_id for step in before if step.tool_id != "dnsprobe"] == needed


async def test_retest_also_runs_the_checks_whose_findings_it_includes(merge_harness: MergeHarness) -> None:
    site, category = merge_harness, Category.VULNERABILITIES
    await start(site, "webcheck")
    expected = {"django-debug": ["django-debug", "stack-trace"], "directory-listing": ["directory-listing"]}
    await site.merge(category, site.job(category, *map(finding, expected)))

    rows = await site.rows("SELECT id, check_id FROM vulnerabilities WHERE workspace_id = $1")
    async with site.pool.acquire() as conn:
        retests = {row["check_id"]: await plan_retest(conn, site.workspace_id, row["id"]) for row in rows}

    assert {name: each.definition.steps[-1].config["only"] for name, each in retests.items()} == expected


@pytest.mark.breaks_invariants  # Jobs are completed without an attempt.
async def test_silent_range_of_a_responding_host_is_only_counted(merge_harness: MergeHarness) -> None:
    await merge_harness.add_asset("www.lab.test", ADDRESS)
    complete = "UPDATE jobs SET status = 'completed', completed_at = now(), reason = $2 WHERE id = $1"
    for job, reason in zip(await start(merge_harness, ports="1-5000"), (None, "unreachable"), strict=True):
        await merge_harness.pool.execute(complete, job["id"], reason)

    async with merge_harness.pool.acquire() as conn:
        report = await build_report(
            conn, merge_harness.workspace_id, InventoryFilter(run_id=merge_harness.run_id)
        )

    assert report.summary is not None
    assert report.summary.gaps == []
    assert "Addresses with filtered ports, which did not respond: 1." in report.coverage


@pytest.mark.breaks_invariants  # Jobs are completed without an attempt.
async def test_examples_of_a_gap_name_every_host_before_repeating_one(merge_harness: MergeHarness) -> None:
    site = merge_harness
    for number in (1, 2):
        await site.add_asset(f"n{number}.lab.test", f"127.7.1.{number}")
    jobs = await start(site, ports="1-65535")
    complete = (
        "UPDATE jobs SET status = 'completed', completed_at = now(), reason = 'incomplete' WHERE id = $1"
    )
    await site.pool.executemany(complete, [(job["id"],) for job in jobs])
    hosts = {job["asset_id"] for job in jobs}

    async with site.pool.acquire() as conn:
        (gap,) = (await get_run_outcome(conn, site.workspace_id, site.run_id, len(hosts))).gaps

    assert (gap.jobs, len({each.subject for each in gap.subjects})) == (len(jobs), len(hosts))


async def test_connector_gets_only_its_protocols_and_learns_the_domain(merge_harness: MergeHarness) -> None:
    site, ports = merge_harness, Category.PORTS_SCANNER
    services = ((2222, "ssh"), (21, "ftp"), (22, "http"), (3003, None), (993, "imap"))
    await site.merge(ports, site.job(ports, *(WEB | {"port": n, "service": name} for n, name in services)))
    changes = {"category": "vulnerabilities", "services": ["ssh", "imaps"], "read_only": True}
    manifest = read_manifest(ECHO | changes | {"fans_out": "services"})
    async with site.pool.acquire() as conn, conn.transaction():
        await save_connector(conn, NewConnector(site.workspace_id, manifest), AuditContext())

    jobs = await start(site, manifest.slug)
    async with site.pool.acquire() as conn:
        context = await get_web_context(conn, site.workspace_id, manifest.tool(), [job["id"] for job in jobs])

    lines = (job_line(read_job("j", job["spec"] | context[job["id"]]), {}, ToolOptions()) for job in jobs)
    targets = [json.loads(line)["target"] for line in lines]
    assert {(each["port"], each["service"], each["domain"]) for each in targets} == {
        (2222, "ssh", "lab.test"),
        (993, "imap", "lab.test"),
    }
    with pytest.raises(Invalid):
        read_manifest(ECHO | changes | {"fans_out": "hosts"})


@pytest.mark.breaks_invariants  # The attempts have no worker.
async def test_report_counts_the_ports_that_jobs_have_covered(merge_harness: MergeHarness) -> None:
    site = merge_harness
    await site.add_asset("www.lab.test", ADDRESS)
    *jobs, _ = await start(site, ports="1-10000")
    for job, ports in zip(jobs, ("1-21,23-4096", "invalid"), strict=True):
        await site.pool.execute(COVER, job["id"], {"ports": ports})

    async with site.pool.acquire() as conn:
        report = await build_report(conn, site.workspace_id, InventoryFilter(run_id=site.run_id))

    assert report.coverage[0] == "TCP ports scanned: 4,095 of 65,535."


@pytest.mark.breaks_invariants  # The attempts have no worker.
async def test_report_says_once_that_scripts_compute_urls(merge_harness: MergeHarness) -> None:
    site = merge_harness
    await site.add_asset("www.lab.test", ADDRESS)
    for job in await start(site, ports="1-10000"):
        await site.pool.execute(COVER, job["id"], {"computed_urls": True})

    async with site.pool.acquire() as conn:
        report = await build_report(conn, site.workspace_id, InventoryFilter(run_id=site.run_id))

    assert sum("scripts compute URLs" in each for each in report.coverage) == 1


async def test_later_steps_use_the_identified_protocol(merge_harness: MergeHarness) -> None:
    redis = WEB | {"port": 1, "service": "redis", "product": "Redis"}
    await merge_harness.merge(
        Category.PORTS_SCANNER, merge_harness.job(Category.PORTS_SCANNER, redis | {"port": 2})
    )
    (job,) = await start(merge_harness)
    # An unidentified port below 1024 gets no data.
    unidentified = [WEB | {"port": port, "service": None} for port in (3, 3003)]
    await finish(merge_harness, job, redis, *unidentified, WEB)

    for tool in HTTP_PROBES:
        assert {job["spec"]["port"] for job in await admit(merge_harness, tool)} == {2, 443, 3003}
    specs = {job["spec"]["port"]: job["spec"] for job in await admit(merge_harness, "netcheck")}
    assert (specs[1]["service"], specs[1]["products"]) == ("redis", ["Redis"])
