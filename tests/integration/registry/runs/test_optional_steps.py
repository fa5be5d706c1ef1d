"""Optional steps, whose missing or failing tools never block a run."""

from dataclasses import replace
from uuid import UUID

import pytest

from runlane.clients.storage import Storage
from runlane.core.names import run_workflow_id
from runlane.core.outcomes import Outcome
from runlane.db.connection import Pool
from runlane.inventory.lists.queries import InventoryFilter
from runlane.registry.definitions.model import parse_definition
from runlane.registry.runs.run_states import load_steps
from runlane.registry.runs.service import RunBatches, resync_run
from runlane.registry.runs.start import StartRun, start_run
from runlane.registry.scan_jobs.finalization import BatchEnding
from runlane.registry.scan_jobs.scope import ScanOptions
from runlane.reports.model import Report, build_report
from runlane.scanning.tools import Category
from runlane.scanning.tools.portlists import parse_ports
from runlane.settings import Settings
from tests.support.factories import insert_target
from tests.support.registry.dispatched_run import OWNER
from tests.support.registry.merge_harness import MergeHarness
from tests.support.registry.run_changes import adopt_run, close_step
from tests.support.registry.run_driver import RunDriver
from tests.support.scanner.program_jobs import OWN_TEMPLATE
from tests.support.scanner.scan_host import FakeResult, enroll

pytestmark = [pytest.mark.integration, pytest.mark.ci]

NMAP = {"run": "nmap", "optional": True}
CHAIN = {
    "names": {"run": "dnsprobe"},
    "nmap": {**NMAP, "needs": ["names"]},
    "httpx": {"run": "httpx", "optional": True, "needs": ["nmap"]},
    "urls": {"run": "webcrawl", "needs": ["httpx"]},
}


async def start(pool: Pool, workspace_id: UUID, steps: object) -> RunBatches:
    definition = parse_definition({"name": "test", "jobs": steps})
    async with pool.acquire() as conn, conn.transaction():
        target_id = await insert_target(conn, workspace_id, "domain", "a.test")
        started = await start_run(conn, StartRun(workspace_id, definition, ScanOptions([target_id]), "test"))
        await adopt_run(conn, started.run_id, OWNER)
        return await resync_run(conn, started.run_id, run_workflow_id(started.run_id))


async def read_report(pool: Pool, run: RunBatches) -> Report:
    async with pool.acquire() as conn:
        return await build_report(conn, run.workspace_id, InventoryFilter(run_id=run.run_id))


async def close(pool: Pool, run: RunBatches) -> str:
    async with pool.acquire() as conn, conn.transaction():
        return await close_step(conn, run.run_id, "only")


@pytest.mark.parametrize(
    ("toolsets", "needs", "missing"),
    [
        (["probe"], {"urls": "names"}, ["httpx", "nmap"]),
        (["probe", "httpx"], {"httpx": "names", "urls": "httpx"}, ["nmap"]),
        ([], {"nmap": "names", "httpx": "nmap", "urls": "httpx"}, []),
    ],
)
async def test_steps_without_a_worker_are_left_out_and_reported(
    pool: Pool, workspace_id: UUID, toolsets: list[str], needs: dict[str, str], missing: list[str]
) -> None:
    for toolset in toolsets:
        await enroll(pool, workspace_id, toolset=toolset)

    run = await start(pool, workspace_id, CHAIN)

    summary = (await read_report(pool, run)).summary
    async with pool.acquire() as conn:
        steps = await load_steps(conn, run.run_id)
    assert {step.step_id: " ".join(step.needs) for step in steps} == {"names": "", **needs}
    assert summary is not None
    assert [each.name for each in summary.programs if each.status == "missing" and each.remedy] == missing


async def test_jobs_wait_for_a_restart_and_are_skipped_if_the_tool_is_gone_after_it(
    pool: Pool, workspace_id: UUID, settings: Settings
) -> None:
    await enroll(pool, workspace_id, toolset="nmap")
    run = await start(pool, workspace_id, {"only": NMAP})
    driver = RunDriver(pool, Storage(settings.storage), workspace_id, run.run_id)
    assert await driver.dispatch_due()

    await pool.execute("UPDATE workers SET status = 'offline'")
    await driver.dispatch_due()
    assert await close(pool, run) == "running"
    await pool.execute("UPDATE workers SET status = 'online', toolsets = '{probe}'")
    await driver.dispatch_due()

    summary = (await read_report(pool, run)).summary
    assert await close(pool, run) == "completed"
    assert summary is not None
    assert ([gap.reason for gap in summary.gaps], summary.programs[0].status) == (["no_worker"], "missing")


@pytest.mark.parametrize("outcome", [Outcome.TOOL_FAILED, Outcome.TIMED_OUT, Outcome.REJECTED])
async def test_failing_tool_is_tried_twice_and_only_warned_about(
    pool: Pool, workspace_id: UUID, settings: Settings, outcome: Outcome
) -> None:
    worker = await enroll(pool, workspace_id, toolset="nmap")
    run = await start(pool, workspace_id, {"only": NMAP})
    driver = RunDriver(pool, Storage(settings.storage), workspace_id, run.run_id)

    for _ in range(2):
        (batch,) = await driver.dispatch_due()
        (job,) = await driver.claim(worker, batch.dispatch_id)
        await worker.stage(
            await worker.delivery(batch.dispatch_id, [(job, FakeResult(outcome=outcome, error="Broken"))])
        )
        await driver.finalize([batch.dispatch_id], BatchEnding.ENDED)

    assert await close(pool, run) == "completed"
    assert any(text.startswith("nmap failed") for text in (await read_report(pool, run)).warnings)


@pytest.mark.parametrize("config", [{}, {"templates": [OWN_TEMPLATE], "intrusive": True}])
async def test_own_nuclei_templates_never_run_on_shared_workers(
    merge_harness: MergeHarness, config: dict[str, object]
) -> None:
    port = {"port": 22, "protocol": "tcp", "address": "127.7.0.3", "service": "ssh"}
    await merge_harness.merge(Category.PORTS_SCANNER, merge_harness.job(Category.PORTS_SCANNER, port))
    definition = parse_definition({"name": "test", "jobs": {"only": {"run": "nuclei", "config": config}}})

    async with merge_harness.pool.acquire() as conn, conn.transaction():
        await conn.execute("UPDATE assets SET addresses = '{}'")  # A private address has the same effect.
        await conn.execute("UPDATE asset_services SET first_seen = now(), last_seen = now()")
        await start_run(
            conn,
            StartRun(
                merge_harness.workspace_id,
                definition,
                ScanOptions([merge_harness.target_id], may_intrude=True),
                "test",
            ),
        )

    assert await merge_harness.pool.fetchval("SELECT workspace_workers_only FROM jobs") is bool(config)


@pytest.mark.parametrize(
    ("tool", "intrusive", "expected"),
    [
        ("netcheck", False, "222,8001,8002"),
        ("nuclei", False, "222,8001"),
        ("nmapprobe", False, "222,8001"),
        ("nuclei", True, "222,502,515,8001,8002"),
        ("nmapprobe", True, "222,502,515,8001,8002"),
    ],
)
async def test_unknown_and_fragile_services_are_left_to_intrusive_scans(
    merge_harness: MergeHarness, tool: str, intrusive: bool, expected: str
) -> None:
    services = {222: "ssh", 502: "modbus", 515: None, 8001: "http", 8002: None}
    records = [
        {"port": port, "protocol": "tcp", "address": "127.7.0.3", "service": service}
        | {"banner": "SSH-2.0-Test" if service == "ssh" else None}
        for port, service in services.items()
    ]
    await merge_harness.merge(Category.PORTS_SCANNER, merge_harness.job(Category.PORTS_SCANNER, *records))
    step = {"run": tool, "config": {"intrusive": intrusive}}
    definition = parse_definition({"name": "test", "jobs": {"only": step}})

    async with merge_harness.pool.acquire() as conn, conn.transaction():
        await conn.execute("UPDATE asset_services SET first_seen = now(), last_seen = now()")
        run = StartRun(merge_harness.workspace_id, definition, ScanOptions([merge_harness.target_id]), "test")
        await start_run(conn, replace(run, scan=replace(run.scan, may_intrude=intrusive)))

    ports = "SELECT string_agg(coalesce(spec ->> 'port', spec ->> 'open_ports'), ',') FROM jobs"
    assert parse_ports(await merge_harness.pool.fetchval(ports)) == parse_ports(expected)
